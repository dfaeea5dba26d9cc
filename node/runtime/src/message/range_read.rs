//! The call by which a node reads one page of a range from the store of a peer, or from its own.
//!
//! Listings, queries, feeds, transfers and `verify` all use it. They differ in their [`RangeReadPurpose`],
//! which says what the rows are, and in their [`EpochFence`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{
        BucketId, RecordKey,
        gc_epochs::slot_of_token,
        lost_range::LostTokenRange,
        scan::{ScanOrder, StoreRange},
    },
};
use quorate_ring::{ClusterConfig, Placement, RingEpoch, Token};
use serde::{Deserialize, Serialize};

use super::{
    change_feed::{LogPage, LogRequest},
    common::TrafficClass,
};

/// A page ends with the row that brings it to this many bytes.
pub const PAGE_BYTES: usize = 1 << 20;
/// Maximum number of records that a node scans for one page of a transfer.
pub const TRANSFER_PAGE_RECORDS: usize = 4_096;

/// Asks for the first rows of a range. The reply is a [`RangePage`] or a [`PageRejection`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRange {
    /// The kind of rows to return.
    pub kind: RangeReadPurpose,
    /// The range of store keys to read.
    pub keys: StoreRange,
    /// The order of the rows.
    pub order: ScanOrder,
    /// The maximum number of rows. The receiver may stop earlier.
    pub limit: usize,
    /// Which changes of the cluster configuration invalidate the read.
    pub fence: EpochFence,
}

impl ReadRange {
    /// Returns an ascending read that any change of the cluster configuration invalidates.
    #[must_use]
    pub const fn new(kind: RangeReadPurpose, keys: StoreRange, limit: usize) -> Self {
        Self { kind, keys, order: ScanOrder::Ascending, limit, fence: EpochFence::Ring }
    }
}

/// How closely the receiver's configuration must match the ring epoch of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EpochFence {
    /// No check: the sender wants the stored records, whichever nodes own them.
    Off,
    /// The owners of this token must not have changed since the request's epoch.
    Token(u64),
    /// The epochs must be equal.
    Ring,
}

impl EpochFence {
    /// True if a node with `config` may serve a request that was sent in `epoch`.
    pub fn allows_request_epoch(self, config: &ClusterConfig, epoch: RingEpoch) -> bool {
        match self {
            Self::Off => true,
            Self::Token(token) => config.accepts_request_epoch(epoch, Token::new(token)),
            Self::Ring => config.epoch == epoch,
        }
    }
}

/// The purpose of a range read, which determines the fields of each [`Row`]. Tombstones are always included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RangeReadPurpose {
    /// For a listing: a bucket's records without their values.
    Keys {
        /// The bucket.
        bucket: BucketId,
        /// Only the keys that begin with these bytes.
        prefix: Bytes,
    },
    /// For a listing with values: the digests of a bucket's records.
    Records {
        /// The bucket.
        bucket: BucketId,
        /// Only the keys that begin with these bytes.
        prefix: Bytes,
        /// True to get the live records too.
        values: bool,
    },
    /// For a query: the digests of the items of a collection.
    Items {
        /// The key of the collection, with an empty sort key.
        collection: RecordKey,
        /// True to get the records of live items too.
        values: bool,
    },
    /// For a query: the keys of the entries of the index with this id.
    Index(u64),
    /// For a feed: the digests of a bucket's records, and a [`PageExtra::Log`] that was read before them.
    Changes(LogRequest),
    /// For `verify`: the Merkle hashes of all records, and a [`PageExtra::Inspection`].
    Inspection,
    /// For a new owner: whole records, and a [`PageExtra::Transfer`].
    Transfer {
        /// The hashes of the records that the new owner has already. They are left out.
        #[serde(rename = "held")]
        existing_hashes: BTreeSet<u64>,
        /// The placements whose records the new owner does not need in this range. They are left out too.
        #[serde(rename = "unwanted")]
        skipped_placements: Vec<Placement>,
        /// Restricts the transfer to one bucket, when refetching records lost in a corrupt block.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "only")]
        only_bucket: Option<BucketId>,
        /// The source stops its scan after about this many bytes.
        bytes_max: usize,
    },
    /// For an operator: quarantined records, as they are stored.
    Quarantine,
    /// For a former owner: no rows, but a [`PageExtra::Digest`] of the records that the receiver owns and the
    /// sender does not. The receiver replies only once these records are on its disk.
    Digest {
        /// The sum of the hashes of the sender's records, modulo 2^64.
        expected: u64,
        /// The only bucket to read; `None` for all.
        #[serde(rename = "only")]
        only_bucket: Option<BucketId>,
    },
    /// For `ring plan`: no rows, but a [`PageExtra::Sizes`] of the whole store.
    Sizes {
        /// The number of equal token ranges to distinguish, which is a valid number of partitions.
        ranges: u32,
        /// The receiver stops reading after this many milliseconds.
        time_ms: u32,
    },
    /// For a listing: the keys of a bucket for which the receiver has hints.
    HintKeys {
        /// The bucket.
        bucket: BucketId,
    },
}

impl RangeReadPurpose {
    /// Returns the priority of the request and of its reply.
    pub const fn traffic_class(&self) -> TrafficClass {
        match self {
            Self::Keys { .. }
            | Self::Records { .. }
            | Self::Items { .. }
            | Self::Index(_)
            | Self::HintKeys { .. }
            | Self::Changes(_) => TrafficClass::Data,
            Self::Inspection
            | Self::Transfer { .. }
            | Self::Quarantine
            | Self::Digest { .. }
            | Self::Sizes { .. } => TrafficClass::Bulk,
        }
    }
}

/// One page of the result of a [`ReadRange`], from one node's store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangePage {
    /// The rows, in the requested order.
    pub rows: Vec<Row>,
    /// The last store key that the page covers; `None` if it covers the whole range. A page with few rows
    /// need not be the last.
    #[serde(rename = "stop")]
    pub last_key: Option<Bytes>,
    /// Additional data, depending on the [`RangeReadPurpose`].
    #[serde(rename = "annex")]
    pub extra: Option<PageExtra>,
}

impl RangePage {
    /// Returns the size of the rows' keys and records.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.rows.iter().map(Row::size_bytes).sum()
    }

    /// Returns the records that the page transfers. Pages of other kinds have none.
    #[must_use]
    pub fn transferred_records(&self) -> Vec<TransferredRecord> {
        let Some(PageExtra::Transfer { gc_epochs, .. }) = &self.extra else {
            return Vec::new();
        };
        let record_of = |row: &Row| {
            let key = RecordKey::parse_store_key(&row.key)?;
            let raised = gc_epochs.iter().find(|(slot, _)| *slot == slot_of_token(key.token));
            Some(TransferredRecord {
                key,
                record: row.record.clone(),
                gc_epoch: raised.map_or_default(|(_, gc_epoch)| *gc_epoch),
            })
        };
        self.rows.iter().filter_map(record_of).collect()
    }
}

/// A record or an index entry. Only the fields that its [`RangeReadPurpose`] names are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Row {
    /// The store key.
    #[serde(rename = "k")]
    pub key: Bytes,
    /// The record, in the format of `storage::format`. Empty if it is unreadable.
    #[serde(rename = "r", skip_serializing_if = "Bytes::is_empty")]
    pub record: Bytes,
    /// A hash of the versions and the version vector. `None` if the copy cannot be trusted, for example
    /// because it is corrupt.
    #[serde(rename = "d", skip_serializing_if = "Option::is_none")]
    pub digest: Option<u64>,
    /// True if the row is a collection item without a live value.
    #[serde(rename = "t", skip_serializing_if = "std::ops::Not::not")]
    pub is_deleted: bool,
    /// True if the node may have lost an earlier state of the key.
    #[serde(rename = "s", skip_serializing_if = "std::ops::Not::not")]
    pub is_suspect: bool,
}

impl Row {
    /// Returns the combined length of the key and the record.
    pub const fn size_bytes(&self) -> usize {
        self.key.len() + self.record.len()
    }
}

/// The data that some kinds of range reads return in addition to their rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageExtra {
    /// The next entries of the node's log.
    Log(LogPage),
    /// Details of a scan for `verify`.
    Inspection {
        /// The bytes that the node has read from its disk.
        bytes: u64,
        /// The part of the page that may lack rows, because of corruption.
        #[serde(rename = "unlisted")]
        unreadable_range: Option<StoreRange>,
    },
    /// The data that a new owner needs to merge the rows and to throttle its transfer.
    Transfer {
        /// The GC epoch of each slot in the range, taken before the scan. Slots at epoch zero are omitted.
        gc_epochs: Vec<(u8, GcEpoch)>,
        /// The share of its time that the source grants to background work, in thousandths.
        #[serde(rename = "share")]
        time_share: u32,
        /// The parts of the range in which the source may lack records.
        #[serde(default, skip_serializing_if = "MissingRanges::is_empty")]
        missing: MissingRanges,
    },
    /// The records that an owner has on disk.
    Digest {
        /// The hash of each record, or only the combined digest if it equals the request's `expected`.
        hashes: Vec<u64>,
        /// The share of its time that the owner grants to background work, in thousandths.
        #[serde(rename = "share")]
        time_share: u32,
    },
    /// The sizes of the node's buckets.
    Sizes(Vec<BucketSizeSample>),
}

/// The size of one bucket in one node's store, from the lowest token up to where the node stopped reading.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketSizeSample {
    /// The bucket.
    pub bucket: BucketId,
    /// The number of each token range that has records, in ascending order, with the bytes of their store
    /// keys and records. The token `stopped_in` is not included.
    pub range_bytes: Vec<(u32, u64)>,
    /// `None` if the node has read the whole bucket.
    pub stopped_in: Option<LastToken>,
}

/// The token at which a node stopped reading. It may have more records, since a collection has one token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastToken {
    /// The token.
    pub token: u64,
    /// The bytes that were read with this token.
    pub bytes: u64,
}

/// How many corrupt records of a bucket [`MissingRanges`] lists one by one.
const CORRUPT_KEYS_MAX: usize = 256;

/// The records that the source of a transfer may lack although it has acknowledged them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingRanges {
    /// The gaps that overlap the requested range, in any bucket, and the tokens of corrupt records.
    pub gaps: Vec<LostTokenRange>,
    /// True if any record may be missing: the source is rebuilding, or its directory is not yet accepted.
    pub is_incomplete: bool,
}

impl MissingRanges {
    /// True if the source knows of no records that it may lack.
    pub const fn is_empty(&self) -> bool {
        self.gaps.is_empty() && !self.is_incomplete
    }

    /// Adds what `other` may lack. The gaps end up sorted and without duplicates.
    pub fn merge(&mut self, other: Self) {
        self.is_incomplete |= other.is_incomplete;
        self.gaps.extend(other.gaps);
        self.gaps.sort_unstable();
        self.gaps.dedup();
        // A store may have any number of corrupt records, so many in one bucket count as one range.
        let mut keys: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for key in self.gaps.extract_if(.., |gap| gap.first == gap.last) {
            keys.entry(key.bucket).or_default().push(key);
        }
        for keys in keys.into_values() {
            if keys.len() > CORRUPT_KEYS_MAX {
                self.gaps.push(LostTokenRange { last: keys[keys.len() - 1].last, ..keys[0] });
            } else {
                self.gaps.extend(keys);
            }
        }
        self.gaps.sort_unstable();
    }
}

/// Combines record hashes into one digest. The hashes are keyed, so clients cannot construct collisions.
pub fn page_digest(hashes: impl Iterator<Item = u64>) -> u64 {
    hashes.fold(0, u64::wrapping_add)
}

/// A record on its way to a new owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferredRecord {
    /// The record's key.
    pub key: RecordKey,
    /// The record, in the format of `storage::format`.
    pub record: Bytes,
    /// The source's GC epoch from before it read the record.
    pub gc_epoch: GcEpoch,
}

/// Why a node rejects a range read. All reasons except `LogTrimmed` may be transient.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageRejection {
    /// The node has too many range reads of this kind in progress.
    Busy,
    /// The node is being rebuilt, or the members have not accepted its data directory.
    Incomplete,
    /// The node has lost records of the range in a corrupt block.
    Gap,
    /// The node may not vote on this strong key yet.
    NotVoting,
    /// The node has not built the index.
    IndexBuilding,
    /// The node has not started the bucket's change log.
    NoLog,
    /// Entries after the requested position of the log are gone.
    LogTrimmed,
    /// The store has failed to read the range, for this reason.
    Unreadable(String),
}

/// Formats the reason as a phrase that follows the node's name in an error message.
impl fmt::Display for PageRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Busy => "too many concurrent range reads",
            Self::Incomplete => "may be missing records",
            Self::Gap => "has lost records in a corrupt block",
            Self::NotVoting => "is not a voting replica yet",
            Self::IndexBuilding => "is still building the index",
            Self::NoLog => "has no feed log yet",
            Self::LogTrimmed => "has trimmed its feed log",
            Self::Unreadable(reason) => reason,
        })
    }
}
