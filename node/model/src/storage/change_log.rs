//! The on-disk format of the change logs from which feeds are served.
//!
//! ```text
//! Feed:  bucket u64 | start u64 | number u64  ->   time u64 | digest u64 | token u64 | key
//! Meta:  "feed"                               ->   for each bucket: its id, and its trim position
//! ```

use std::collections::BTreeMap;

use bytes::{BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    command::{Table, Write},
    metadata_framing::MetadataFormat,
};
use crate::{
    key::{BucketId, RecordKey},
    versions::{VersionSet, digest},
};

/// The key in [`Table::Meta`] of the positions up to which the change logs were trimmed.
pub const META_TRIM_POSITIONS_KEY: &[u8] = b"feed";

const TRIM_POSITIONS_FORMAT: MetadataFormat = MetadataFormat { magic: *b"QFED", version: 1 };

/// The number of low bits of a start count that count starts. The high bits are the Unix time, in seconds, of
/// the data directory's last restore from a snapshot, or zero.
const START_COUNTER_BITS: u32 = 24;

/// Returns the start count of a data directory that is restored from a snapshot at the Unix time `now_ms`.
/// It invalidates all earlier positions, including those that the snapshot does not know.
#[must_use]
pub fn start_count_after_restore(starts: u64, now_ms: u64) -> u64 {
    (now_ms / 1_000).max((starts >> START_COUNTER_BITS) + 1) << START_COUNTER_BITS
}

/// A position in a change log: the data directory's start count, and a write's sequence number. The start
/// count ensures that no position is reused, even if a power failure has lost entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition(pub u64, pub u64);

impl LogPosition {
    /// True if a restore from a snapshot separates this position from the start count `starts`, so that a
    /// consumer may have seen changes that were rolled back. The beginning of a log is always valid.
    #[must_use]
    pub fn is_invalidated_by_restore(self, starts: u64) -> bool {
        self != Self::default() && self.0 >> START_COUNTER_BITS != starts >> START_COUNTER_BITS
    }

    /// Returns the store key of a bucket's entry at this position.
    #[must_use]
    pub fn store_key(self, bucket: BucketId) -> Bytes {
        [bucket.0, self.0, self.1].into_iter().flat_map(u64::to_be_bytes).collect()
    }

    /// Reverses [`store_key`](Self::store_key).
    #[must_use]
    pub fn parse(store_key: &[u8]) -> Option<(BucketId, Self)> {
        let ([bucket, start, number], []) = store_key.as_chunks() else {
            return None;
        };
        let [bucket, start, number] =
            [bucket, start, number].map(|bytes| u64::from_be_bytes(*bytes));
        Some((BucketId(bucket), Self(start, number)))
    }
}

/// A change log entry's payload: the record's key, and the [digest](state_digest) of its new state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedChange(pub RecordKey, pub u64);

/// Hashes a record's key and state. Returns zero if the record is absent or empty.
#[must_use]
pub fn state_digest(key: &RecordKey, state: Option<&VersionSet>) -> u64 {
    let state = state.filter(|state| !state.version_vector().is_empty());
    let seed = |state| u64::try_from(digest(state) >> 64).unwrap_or_default();
    state.map_or(0, |state| xxh3_64_with_seed(&key.key, seed(state)).max(1))
}

/// Returns the write that adds an entry at `now_ms`, in Unix milliseconds.
pub fn put_log_entry(position: LogPosition, now_ms: u64, key: &RecordKey, digest: u64) -> Write {
    let mut value = BytesMut::with_capacity(24 + key.key.len());
    for word in [now_ms, digest, key.token] {
        value.put_u64(word);
    }
    value.put_slice(&key.key);
    let key = position.store_key(key.bucket);
    let value = value.freeze();
    Write::Put { table: Table::Feed, key, value }
}

/// A decoded entry of a bucket's change log.
#[derive(Debug)]
pub struct LogEntry {
    /// The entry's position in the log.
    pub position: LogPosition,
    /// When it was written, in Unix milliseconds.
    pub at_ms: u64,
    /// The changed record's key and digest.
    pub change: LoggedChange,
}

impl LogEntry {
    /// Decodes a row of [`Table::Feed`]. Returns `None` if it is malformed.
    #[must_use]
    pub fn parse(store_key: &[u8], value: &[u8]) -> Option<Self> {
        let (bucket, position) = LogPosition::parse(store_key)?;
        let (words, key) = value.split_first_chunk::<24>()?;
        let [at_ms, digest, token] =
            std::array::from_fn(|at| u64::from_be_bytes(words.as_chunks().0[at]));
        let change =
            LoggedChange(RecordKey::new(token, bucket, Bytes::copy_from_slice(key)), digest);
        Some(Self { position, at_ms, change })
    }
}

/// For each bucket, the position up to which its change log may have been trimmed.
pub type TrimPositions = BTreeMap<BucketId, LogPosition>;

/// Returns the write that stores how far each change log was trimmed.
pub fn store_trim_positions(positions: &TrimPositions) -> Write {
    let keys = positions.iter().flat_map(|(bucket, position)| position.store_key(*bucket));
    Write::put_meta(META_TRIM_POSITIONS_KEY, TRIM_POSITIONS_FORMAT.encode(|out| out.extend(keys)))
}

/// Decodes the stored trim positions. `None` if they are corrupt.
#[must_use]
pub fn parse_trim_positions(value: &[u8]) -> Option<TrimPositions> {
    TRIM_POSITIONS_FORMAT.decode(value).ok()?.chunks(24).map(LogPosition::parse).collect()
}
