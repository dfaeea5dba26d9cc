//! The identity of a data directory: its UUID, its boot counter, and the actor epochs that a process may use.
//!
//! The identity is one record in the same transaction domain as the objects. A directory that loses
//! its objects loses its identity too, and a new identity cannot reuse a dot. At every start the
//! boot counter rises, and the lease of epochs moves past everything that an earlier process may
//! have used. The caller commits that durably before it creates the node.
//!
//! A directory also remembers its last incarnations, each with a random nonce. An incarnation begins
//! at each start, and every few seconds while the directory is written to. If another member knows
//! a later incarnation than the directory itself, the directory was restored, rolled back or
//! copied.
//!
//! The caller determines whether the store has lost data. `member_incarnations` and `peer_registration`
//! decide how the members treat a rolled-back or copied directory.

mod incarnation_history;
pub mod member_incarnations;

use bytes::{BufMut as _, Bytes};
use quorate_ring::{MemberId, NodeUuid};
use quorate_wire::QuarantineReason;

use crate::{
    storage::{
        DATA_LOSS_MARKER_KEY, Table, Write, merkle_format,
        metadata_framing::{MetadataDecodeError, MetadataFormat},
        stale_record_quarantine,
    },
    versions::ACTOR_EPOCHS_PER_RESERVATION,
};

pub use self::incarnation_history::{INCARNATIONS_MAX, IncarnationHistory};

/// The key in [`Table::Meta`] that stores the data directory's identity.
pub const META_IDENTITY_KEY: &[u8] = b"identity";

/// A restart skips a random number of actor epochs below this limit. Two processes that start on copies of
/// one directory then use different dots, even if no member notices the copy. Each 128-fold increase would
/// add a byte to the version vectors.
const SKIPPED_EPOCHS_LIMIT: u32 = 1 << 27;

const VERSION: u16 = 1;
const FORMAT: MetadataFormat = MetadataFormat { magic: *b"QIDN", version: VERSION };

/// The identity of a data directory. It also reserves a range of epochs for the running process:
/// numbers that, together with the UUID, form new actor ids in version vectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster that this data directory belongs to.
    pub cluster: u128,
    /// The cluster member that this data directory belongs to.
    pub node: MemberId,
    /// UUID of the data directory. It names the node in dots and version vectors.
    pub uuid: NodeUuid,
    /// How many times a process has started on this data directory under its present UUID.
    pub boot_count: u64,
    /// How many times a process has started on these files, under any UUID. Change log positions begin with
    /// this count, so that new entries sort after old ones even if the UUID changes. The count jumps at a
    /// restore from a snapshot.
    pub total_starts: u64,
    /// The first epoch that this process may use for a new version vector actor. Earlier processes
    /// may have used lower ones.
    pub lease_start: u64,
    /// The exclusive end of the epochs that this process may use for new version vector actors.
    pub lease_end: u64,
    /// True if the data directory may lack writes that its node has acknowledged. Its copies then do not
    /// count towards read quorums, until the cluster configuration lists the directory's UUID.
    pub rebuilding: bool,
    /// The latest checkpoints of the data directory's history, by which peers detect a rollback or a copy.
    pub incarnations: IncarnationHistory,
}

/// Why a node cannot start on a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The data directory was created by a node of another cluster.
    #[error(
        "this data directory belongs to cluster {found:032x}, not to {expected:032x}; no data was changed. \
         Attach this node's own volume, or restore the certificates that belong to the directory. If its \
         data is no longer needed, start on an empty directory"
    )]
    ForeignCluster {
        /// The cluster id stored in the data directory.
        found: u128,
        /// The cluster id in the node's certificates.
        expected: u128,
    },
    /// The data directory was created by another member of the cluster.
    #[error("this data directory belongs to node {found}, not to {expected}")]
    ForeignMember {
        /// The member stored in the data directory.
        found: MemberId,
        /// The member that starts.
        expected: MemberId,
    },
    /// The stored identity is corrupt.
    #[error("the identity record of this data directory is corrupt")]
    Corrupt,
    /// A newer release wrote the stored identity, in this format version.
    #[error("this data directory has identity format {0}; this release supports {VERSION}")]
    NewerFormat(u16),
}

/// Returns the identity for a process that starts on a data directory, and the writes that store it.
///
/// `stored` is the value under [`META_IDENTITY_KEY`], if any; `node` is the member that starts. A
/// new directory gets `fresh_uuid`. So does a directory after `lost_data`, which has to be rebuilt.
/// `fresh_uuid` must be random at every start. The returned writes must be durable, as one batch,
/// before a node is created with the identity.
///
/// # Errors
///
/// If the record is corrupt, newer than this release, or of another cluster or member.
pub fn identity_for_startup(
    stored: Option<&[u8]>,
    cluster: u128,
    node: MemberId,
    lost_data: bool,
    fresh_uuid: NodeUuid,
) -> Result<(Identity, Vec<Write>), IdentityError> {
    let before = stored.map(decode).transpose()?;
    if let Some(before) = before {
        before.check_owner(cluster, node)?;
    }
    let nonce = incarnation_nonce(fresh_uuid);
    let total_starts = before.map_or(1, |before| before.total_starts + 1);
    let identity = match before {
        Some(before) if !lost_data => {
            let lease_start = before.lease_end + nonce % u64::from(SKIPPED_EPOCHS_LIMIT);
            Identity {
                boot_count: before.boot_count + 1,
                total_starts,
                lease_start,
                lease_end: lease_start + ACTOR_EPOCHS_PER_RESERVATION,
                incarnations: before.incarnations.with_next_incarnation(nonce),
                ..before
            }
        }
        _ => Identity {
            rebuilding: lost_data,
            total_starts,
            ..Identity::for_first_boot(cluster, node, fresh_uuid)
        },
    };
    let mut writes = vec![identity.to_store_write()];
    if lost_data {
        // The stored records are outdated, so set them aside (quarantine) before serving.
        writes.push(stale_record_quarantine::put_in_progress_marker(QuarantineReason::LostWrites));
        // Any write may be among the lost ones, so the stored Merkle trees may not match the records.
        writes.push(merkle_format::invalidate_trees());
        // The store has lost data, but under the new UUID no dot can be issued twice. So delete the
        // store's data-loss marker; the identity's `rebuilding` flag now records the loss.
        writes.push(Write::Delete {
            table: Table::Meta,
            key: Bytes::from_static(DATA_LOSS_MARKER_KEY),
        });
    }
    Ok((identity, writes))
}

fn incarnation_nonce(random: NodeUuid) -> u64 {
    (random.get() >> 64) as u64
}

impl Identity {
    fn for_first_boot(cluster: u128, node: MemberId, uuid: NodeUuid) -> Self {
        Self {
            cluster,
            node,
            uuid,
            boot_count: 1,
            total_starts: 1,
            lease_start: 1,
            lease_end: 1 + ACTOR_EPOCHS_PER_RESERVATION,
            rebuilding: false,
            incarnations: IncarnationHistory::default()
                .with_next_incarnation(incarnation_nonce(uuid)),
        }
    }

    /// Decodes the stored identity of a data directory, as the last process left it.
    ///
    /// # Errors
    ///
    /// If the record is corrupt or newer than this release.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, IdentityError> {
        decode(bytes)
    }

    /// Checks that the data directory belongs to the member `node` of `cluster`.
    ///
    /// # Errors
    ///
    /// If it does not. The directory may be its owner's only one, so the caller must not change it.
    pub fn check_owner(&self, cluster: u128, node: MemberId) -> Result<(), IdentityError> {
        if self.cluster != cluster {
            Err(IdentityError::ForeignCluster { found: self.cluster, expected: cluster })
        } else if self.node != node {
            Err(IdentityError::ForeignMember { found: self.node, expected: node })
        } else {
            Ok(())
        }
    }

    /// Returns this identity with a new UUID, for a data directory that must not continue under its old
    /// one.
    #[must_use]
    pub fn with_new_uuid(&self, uuid: NodeUuid) -> Self {
        Self {
            rebuilding: true,
            total_starts: self.total_starts,
            ..Self::for_first_boot(self.cluster, self.node, uuid)
        }
    }

    /// Prepares a data directory that was restored from a snapshot, together with those of all other members.
    /// Returns writes that must be durable before a node is created. `now_ms` is the Unix time.
    ///
    /// The node forgets the other members' incarnations, so that it accepts those with older snapshots.
    #[must_use]
    pub fn resume_from_snapshot(&mut self, now_ms: u64) -> [Write; 2] {
        // Newer snapshots and the contexts of clients contain epochs that were leased after this snapshot.
        // A node uses less than one epoch per microsecond, so this skips them, even in a repeated restore.
        self.lease_start = self.lease_start.max(now_ms * 1_000);
        self.lease_end = self.lease_start + ACTOR_EPOCHS_PER_RESERVATION;
        self.total_starts = super::change_log::start_count_after_restore(self.total_starts, now_ms);
        let forget = Write::Delete {
            table: Table::Meta,
            key: Bytes::from_static(member_incarnations::META_INCARNATIONS_KEY),
        };
        [self.to_store_write(), forget]
    }

    /// The write that makes this identity durable.
    #[must_use]
    pub fn to_store_write(&self) -> Write {
        Write::Put {
            table: Table::Meta,
            key: Bytes::from_static(META_IDENTITY_KEY),
            value: encode(self),
        }
    }
}

fn encode(identity: &Identity) -> Bytes {
    FORMAT.encode(|out| {
        out.put_u128_le(identity.cluster);
        out.put_u128_le(identity.uuid.get());
        out.put_u64_le(identity.boot_count);
        out.put_u64_le(identity.total_starts);
        out.put_u64_le(identity.lease_end);
        out.put_u8(u8::from(identity.rebuilding));
        out.put_u64_le(identity.node.get());
        identity.incarnations.encode_into(out);
    })
}

fn decode(bytes: &[u8]) -> Result<Identity, IdentityError> {
    let mut rest = FORMAT.decode(bytes).map_err(|bad| match bad {
        MetadataDecodeError::Corrupt => IdentityError::Corrupt,
        MetadataDecodeError::NewerVersion(version) => IdentityError::NewerFormat(version),
    })?;
    let cluster = u128::from_le_bytes(take_bytes(&mut rest)?);
    let uuid = NodeUuid::new(u128::from_le_bytes(take_bytes(&mut rest)?));
    let boot_count = u64::from_le_bytes(take_bytes(&mut rest)?);
    let total_starts = u64::from_le_bytes(take_bytes(&mut rest)?);
    let lease_end = u64::from_le_bytes(take_bytes(&mut rest)?);
    let [rebuilding] = take_bytes::<1>(&mut rest)?;
    let identity = Identity {
        cluster,
        node: MemberId::new(u64::from_le_bytes(take_bytes(&mut rest)?)),
        uuid,
        boot_count,
        total_starts,
        lease_start: lease_end,
        lease_end,
        rebuilding: rebuilding != 0,
        incarnations: IncarnationHistory::decode_from(&mut rest).ok_or(IdentityError::Corrupt)?,
    };
    if rest.is_empty() && (1..=u64::MAX / 2).contains(&lease_end) {
        Ok(identity)
    } else {
        Err(IdentityError::Corrupt)
    }
}

fn take_bytes<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], IdentityError> {
    let (head, tail) = bytes.split_first_chunk().ok_or(IdentityError::Corrupt)?;
    *bytes = tail;
    Ok(*head)
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    const ME: MemberId = MemberId::new(3);
    const UUID: NodeUuid = NodeUuid::new(7);
    const OTHER: NodeUuid = NodeUuid::new(8);

    fn stored(writes: &[Write]) -> Bytes {
        match &writes[0] {
            Write::Put { value, .. } => value.clone(),
            Write::Delete { .. } => unreachable!("an identity is never deleted"),
        }
    }

    #[test]
    fn identity_with_invalid_actor_id_reservation_is_corrupt() {
        for lease_end in [0, u64::MAX] {
            let bytes = encode(&Identity { lease_end, ..Identity::for_first_boot(1, ME, UUID) });
            assert_eq!(
                identity_for_startup(Some(&bytes), 1, ME, false, OTHER),
                Err(IdentityError::Corrupt)
            );
        }
    }

    #[test]
    fn restart_keeps_uuid_and_reserves_next_range_of_actor_ids() {
        let (first, write) = identity_for_startup(None, 1, ME, false, UUID).unwrap();
        let (second, _) = identity_for_startup(Some(&stored(&write)), 1, ME, false, OTHER).unwrap();
        assert_eq!(second.uuid, UUID);
        assert_eq!(second.boot_count, first.boot_count + 1);
        assert_eq!(second.lease_start, first.lease_end);
        assert!(second.lease_start < second.lease_end);
    }

    #[test]
    fn copies_of_directory_reserve_different_actor_ids() {
        let (_, write) = identity_for_startup(None, 1, ME, false, UUID).unwrap();
        let [one, other] = [0x1234_5678_9abc << 64, 0xcba9_8765_4321 << 64].map(|random| {
            let random = NodeUuid::new(random);
            identity_for_startup(Some(&stored(&write)), 1, ME, false, random).unwrap().0
        });
        assert!(one.lease_end <= other.lease_start || other.lease_end <= one.lease_start);
    }

    #[test]
    fn data_loss_causes_new_uuid_and_rebuild() {
        let (_, write) = identity_for_startup(None, 1, ME, false, UUID).unwrap();
        let (identity, write) =
            identity_for_startup(Some(&stored(&write)), 1, ME, true, OTHER).unwrap();
        assert_eq!(identity.uuid, OTHER);
        assert!(identity.rebuilding);
        let (later, _) = identity_for_startup(Some(&stored(&write)), 1, ME, false, UUID).unwrap();
        assert!(later.rebuilding, "rebuilding survives a restart");
    }

    #[test]
    fn directory_of_other_member_is_rejected_even_after_data_loss() {
        let (_, write) = identity_for_startup(None, 1, ME, false, UUID).unwrap();
        let expected = MemberId::new(4);
        for lost_data in [false, true] {
            assert_eq!(
                identity_for_startup(Some(&stored(&write)), 1, expected, lost_data, OTHER),
                Err(IdentityError::ForeignMember { found: ME, expected })
            );
        }
    }

    #[test]
    fn start_count_survives_uuid_change() {
        let (_, write) = identity_for_startup(None, 1, ME, false, UUID).unwrap();
        let (lost, _) = identity_for_startup(Some(&stored(&write)), 1, ME, true, OTHER).unwrap();
        let renamed = stored(&[lost.with_new_uuid(UUID).to_store_write()]);
        let (next, _) = identity_for_startup(Some(&renamed), 1, ME, false, OTHER).unwrap();
        assert_eq!(
            [(lost.boot_count, lost.total_starts), (next.boot_count, next.total_starts)],
            [(1, 2), (2, 3)]
        );
    }

    #[test]
    fn identity_matches_golden_bytes() {
        let (identity, write) = identity_for_startup(None, 1, ME, false, UUID).unwrap();
        let later = Identity {
            incarnations: identity.incarnations.with_next_incarnation(0x0102),
            ..identity
        };
        let hex = |bytes: &[u8]| {
            bytes.iter().fold(String::new(), |mut out, byte| {
                write!(out, "{byte:02x}").unwrap();
                out
            })
        };
        assert_eq!(hex(&stored(&write)), GOLDEN[0]);
        assert_eq!(hex(&stored(&[later.to_store_write()])), GOLDEN[1]);
    }

    const GOLDEN: [&str; 2] = [
        "5149444e0100010000000000000000000000000000000700000000000000000000000000000001000000\
         000000000100000000000000112700000000000000030000000000000001000000000000000000000000\
         00000047b0ac07",
        "5149444e0100010000000000000000000000000000000700000000000000000000000000000001000000\
         000000000100000000000000112700000000000000030000000000000002000000000000000201000000\
         00000000000000000000004b2a2096",
    ];

    #[test]
    fn directory_of_other_cluster_is_rejected() {
        let (_, write) = identity_for_startup(None, 1, ME, false, UUID).unwrap();
        assert!(matches!(
            identity_for_startup(Some(&stored(&write)), 2, ME, false, OTHER),
            Err(IdentityError::ForeignCluster { found: 1, expected: 2 })
        ));
    }

    #[test]
    fn corrupt_identity_fails_startup() {
        let (_, write) = identity_for_startup(None, 1, ME, false, UUID).unwrap();
        let good = stored(&write);
        for at in 0..good.len() {
            let mut bad = good.to_vec();
            bad[at] ^= 0x10;
            assert!(identity_for_startup(Some(&bad), 1, ME, false, OTHER).is_err(), "byte {at}");
            assert!(identity_for_startup(Some(&good[..at]), 1, ME, false, OTHER).is_err());
        }
    }
}
