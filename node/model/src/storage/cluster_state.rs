//! Reads and writes a node's persistent cluster state: the configuration, GC epochs and maintenance progress.

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_ring::{ClusterConfig, ClusterVersion, Ring, RingDecodeError, StagedChanges};
use quorate_wire::QuarantineReason;

use crate::{
    storage::{
        Table, Write,
        data_dir_identity::member_incarnations::META_INCARNATIONS_KEY,
        gc_epochs::{GcEpochs, META_GC_EPOCHS_KEY},
        metadata_framing::{MetadataFormat, verify_checksum},
        stale_record_quarantine::{self, META_IN_PROGRESS_KEY},
    },
    transfer_time_share::TransferShare,
};

/// Key of the configuration in force in [`Table::Meta`].
pub const META_CONFIG_KEY: &[u8] = b"decree";

/// The key of this node's Paxos acceptor state for the agreement on the next configuration.
pub const META_PAXOS_ACCEPTOR_KEY: &[u8] = b"decree-vote";

/// The key of the ring changes that an admin has staged.
pub const META_STAGED_CHANGES_KEY: &[u8] = b"decree-staged";

/// The key of the checkpoint from which transfers resume after a restart.
pub const META_TRANSFER_CHECKPOINT_KEY: &[u8] = b"decree-pulled-by";

/// The key of the ring epoch in which this node last finished removing the records that it does not own.
pub const META_UNOWNED_CLEANUP_KEY: &[u8] = b"decree-clean";

/// The key of the times at which anti-entropy last found this node in sync with each other site.
pub const META_SITE_SYNC_TIMES_KEY: &[u8] = b"sites-agreed";

/// The key of the scrub's progress.
pub const META_SCRUB_KEY: &[u8] = b"scrub";

/// The key of the data directory's version, a little-endian `u16`. It is absent at version 1.
pub const META_DATA_DIR_VERSION_KEY: &[u8] = b"directory-version";

/// The checksummed metadata whose corruption a node can recover from, each with its name for the log.
const RECOVERABLE_META_KEYS: [(&[u8], &str); 8] = [
    (META_PAXOS_ACCEPTOR_KEY, "the vote on the next configuration"),
    (META_TRANSFER_CHECKPOINT_KEY, "the progress of transfers"),
    (META_TRANSFER_SHARE_KEY, "the transfer share"),
    (META_SITE_SYNC_TIMES_KEY, "the lag of other sites"),
    (META_SCRUB_KEY, "the progress of the scrub"),
    (META_INCARNATIONS_KEY, "the table of peers' data directories"),
    (super::change_log::META_TRIM_POSITIONS_KEY, "the start of the feed logs"),
    (super::secondary_index::META_BUILT_INDEXES_KEY, "the list of built indexes"),
];

const META_TRANSFER_SHARE_KEY: &[u8] = b"transfer-share";
const TRANSFER_SHARE_FORMAT: MetadataFormat = MetadataFormat { magic: *b"QSHR", version: 1 };

/// The cluster configuration and maintenance state that a node reads from its data directory at startup.
#[derive(Clone, Debug, Default)]
pub struct StoredClusterState {
    pub(crate) config: Option<ClusterConfig>,
    /// The encoded Paxos acceptor state for the agreement on configurations, if any was stored.
    pub acceptor: Option<Bytes>,
    /// The ring changes that an admin has staged, if any were stored.
    pub staged: Option<StagedChanges>,
    /// The encoded progress of the transfers of a ring change or a rebuild, if any was stored.
    pub transfer_checkpoint: Option<Bytes>,
    /// The ring epoch of the last finished cleanup of unowned records, as a little-endian `u64`.
    pub cleanup_state: Option<Bytes>,
    /// The setting for the minimum share of a node's time that transfers get.
    pub transfer_share: TransferShare,
    pub(crate) gc_epochs: GcEpochs,
    /// The list of built indexes, if this node has ever had an index.
    pub built_indexes: Option<Bytes>,
    /// The positions up to which the change logs were trimmed, if any ever was.
    pub feed_trim_positions: Option<Bytes>,
    /// When this node was last in sync with each other site, if there are any.
    pub site_sync_times: Option<Bytes>,
    /// Which records may lack their rows in the table of due work.
    pub due_work_state: Option<Bytes>,
    /// The encoded progress of the scrub, if any was stored.
    pub scrub_progress: Option<Bytes>,
    pub(crate) quarantine: Option<QuarantineReason>,
    /// The format version of the data directory. Releases that do not know it cannot open the directory.
    pub directory_version: ClusterVersion,
    /// The names of the `RECOVERABLE_META_KEYS` that failed their checksum.
    pub unreadable: Vec<&'static str>,
}

impl StoredClusterState {
    /// Reads the stored state. `get` looks up a key in
    /// [`Table::Meta`].
    ///
    /// # Errors
    ///
    /// If the configuration, the staged changes or the GC epochs are corrupt or of a newer
    /// release, or if `get` fails.
    pub fn read<E: From<RingDecodeError>>(
        mut get: impl FnMut(&'static [u8]) -> Result<Option<Bytes>, E>,
    ) -> Result<Self, E> {
        let config = get(META_CONFIG_KEY)?;
        let staged = get(META_STAGED_CHANGES_KEY)?;
        let gc_epochs = get(META_GC_EPOCHS_KEY)?;
        let gc_epochs = gc_epochs.map(|bytes| GcEpochs::from_bytes(&bytes));
        // If this key exists, the node was still moving its records into quarantine. That holds even if
        // the key's value, the reason, is corrupt.
        let quarantine = get(META_IN_PROGRESS_KEY)?;
        let why = |bytes| {
            stale_record_quarantine::decode_reason_and_record(&bytes)
                .map_or(QuarantineReason::LostWrites, |(why, _)| why)
        };
        let mut unreadable = Vec::new();
        for (key, name) in RECOVERABLE_META_KEYS {
            if get(key)?.is_some_and(|bytes| verify_checksum(&bytes).is_none()) {
                unreadable.push(name);
            }
        }
        Ok(Self {
            unreadable,
            directory_version: match get(META_DATA_DIR_VERSION_KEY)? {
                Some(bytes) => parse_data_dir_version(&bytes).ok_or(RingDecodeError::Corrupt)?,
                None => ClusterVersion::V1,
            },
            quarantine: quarantine.map(why),
            config: config.map(|bytes| ClusterConfig::from_bytes(&bytes)).transpose()?,
            staged: staged.map(|bytes| StagedChanges::from_bytes(&bytes)).transpose()?,
            acceptor: get(META_PAXOS_ACCEPTOR_KEY)?,
            transfer_checkpoint: get(META_TRANSFER_CHECKPOINT_KEY)?,
            cleanup_state: get(META_UNOWNED_CLEANUP_KEY)?,
            transfer_share: get(META_TRANSFER_SHARE_KEY)?
                .and_then(|bytes| parse_transfer_share(&bytes))
                .unwrap_or_default(),
            site_sync_times: get(META_SITE_SYNC_TIMES_KEY)?,
            due_work_state: get(super::expiry_gc_schedule::META_BUILD_STATE_KEY)?,
            scrub_progress: get(META_SCRUB_KEY)?,
            feed_trim_positions: get(super::change_log::META_TRIM_POSITIONS_KEY)?,
            built_indexes: get(super::secondary_index::META_BUILT_INDEXES_KEY)?,
            gc_epochs: gc_epochs.transpose()?.unwrap_or_default(),
        })
    }

    /// Returns the stored GC epochs.
    pub fn gc_epochs(&self) -> GcEpochs {
        self.gc_epochs.clone()
    }

    /// Why the node is moving all its records into quarantine; `None` if it is not.
    pub const fn quarantine_reason(&self) -> Option<QuarantineReason> {
        self.quarantine
    }

    /// Returns the stored cluster configuration, or else the one that follows from the `initial` ring.
    pub fn stored_or_initial_config(&self, initial: &Ring) -> Arc<ClusterConfig> {
        let stored = self.config.clone();
        Arc::new(stored.unwrap_or_else(|| ClusterConfig::initial(initial.clone())))
    }

    /// The stored cluster configuration; `None` if it has not changed since the cluster was created.
    #[must_use]
    pub const fn config(&self) -> Option<&ClusterConfig> {
        self.config.as_ref()
    }
}

/// Returns the write that raises the data directory to `version`; `None` for version 1, which needs none.
///
/// Before it commits this write, the store marks the directory so that older releases do not open it.
#[must_use]
pub fn store_data_dir_version(version: ClusterVersion) -> Option<Write> {
    let value = Bytes::copy_from_slice(&version.get().to_le_bytes());
    (version > ClusterVersion::V1).then(|| Write::put_meta(META_DATA_DIR_VERSION_KEY, value))
}

/// Returns the version in a write from [`store_data_dir_version`]; `None` for any other write.
#[must_use]
pub fn data_dir_version_in_write(write: &Write) -> Option<ClusterVersion> {
    match write {
        Write::Put { table: Table::Meta, key, value } if key == META_DATA_DIR_VERSION_KEY => {
            parse_data_dir_version(value)
        }
        Write::Put { .. } | Write::Delete { .. } => None,
    }
}

fn parse_data_dir_version(bytes: &[u8]) -> Option<ClusterVersion> {
    Some(ClusterVersion::new(u16::from_le_bytes(bytes.try_into().ok()?)))
}

/// Returns the write that persists the setting for the transfers' share of time.
pub fn store_transfer_share(share: TransferShare) -> Write {
    let value = TRANSFER_SHARE_FORMAT.encode(|out| {
        out.put_u64_le(share.timestamp);
        out.put_u8(share.percent);
    });
    Write::put_meta(META_TRANSFER_SHARE_KEY, value)
}

/// Returns `None` if the setting is corrupt. The node then learns it from its peers.
fn parse_transfer_share(bytes: &[u8]) -> Option<TransferShare> {
    let mut body = TRANSFER_SHARE_FORMAT.decode(bytes).ok()?;
    Some(TransferShare { timestamp: body.try_get_u64_le().ok()?, percent: body.try_get_u8().ok()? })
}
