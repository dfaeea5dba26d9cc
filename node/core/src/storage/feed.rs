//! The logs of feeds on disk.
//!
//! ```text
//! Feed:  bucket u64 | start u64 | number u64  ->   time u64 | digest u64 | token u64 | key
//! Meta:  "feed"                               ->   for each bucket: its id, and the position of its floor
//! ```

use std::collections::BTreeMap;

use bytes::{BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    command::{Table, Write},
    metadata::MetadataFormat,
};
use crate::model::{
    key::{BucketId, RecordKey},
    versions::{VersionSet, digest},
};

/// The key in [`Table::Meta`] of the floors.
pub const META_TRIM_POSITIONS_KEY: &[u8] = b"feed";

const TRIM_POSITIONS_FORMAT: MetadataFormat = MetadataFormat {
    magic: *b"QFED",
    version: 1,
};

/// A position in the logs of a data directory: how often it had been opened, and the number of a write. So no
/// position is used twice, whatever a power cut has taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition(pub u64, pub u64);

impl LogPosition {
    /// Returns the store key of a bucket's entry at this position.
    #[must_use]
    pub fn store_key(self, bucket: BucketId) -> Bytes {
        [bucket.0, self.0, self.1]
            .into_iter()
            .flat_map(u64::to_be_bytes)
            .collect()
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

/// The name of a record, and the [digest](state_digest) of a state that a node has held.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedChange(pub RecordKey, pub u64);

/// Returns a hash of a record's name and state. Zero if it has no state.
#[must_use]
pub fn state_digest(key: &RecordKey, state: Option<&VersionSet>) -> u64 {
    let state = state.filter(|state| !state.version_vector().is_empty());
    let seed = |state| u64::try_from(digest(state) >> 64).unwrap_or_default();
    state.map_or(0, |state| xxh3_64_with_seed(&key.key, seed(state)).max(1))
}

/// Returns the write that adds an entry at `now_ms`, in unix milliseconds.
pub(crate) fn put_log_entry(
    position: LogPosition,
    now_ms: u64,
    key: &RecordKey,
    digest: u64,
) -> Write {
    let mut value = BytesMut::with_capacity(24 + key.key.len());
    for word in [now_ms, digest, key.token] {
        value.put_u64(word);
    }
    value.put_slice(&key.key);
    let key = position.store_key(key.bucket);
    let value = value.freeze();
    Write::Put {
        table: Table::Feed,
        key,
        value,
    }
}

/// An entry of a log.
#[derive(Debug)]
pub struct LogEntry {
    /// Where it is.
    pub position: LogPosition,
    /// When it was written, in unix milliseconds.
    pub at_ms: u64,
    /// What has changed.
    pub change: LoggedChange,
}

impl LogEntry {
    /// Reads a pair of [`Table::Feed`].
    #[must_use]
    pub fn parse(store_key: &[u8], value: &[u8]) -> Option<Self> {
        let (bucket, position) = LogPosition::parse(store_key)?;
        let (words, key) = value.split_first_chunk::<24>()?;
        let [at_ms, digest, token] =
            std::array::from_fn(|at| u64::from_be_bytes(words.as_chunks().0[at]));
        let change = LoggedChange(
            RecordKey::new(token, bucket, Bytes::copy_from_slice(key)),
            digest,
        );
        Some(Self {
            position,
            at_ms,
            change,
        })
    }
}

/// For each bucket, the last position whose entry may be gone.
pub type TrimPositions = BTreeMap<BucketId, LogPosition>;

/// Returns the write that stores the floors.
pub(crate) fn store_trim_positions(positions: &TrimPositions) -> Write {
    let keys = positions
        .iter()
        .flat_map(|(bucket, position)| position.store_key(*bucket));
    Write::meta(
        META_TRIM_POSITIONS_KEY,
        TRIM_POSITIONS_FORMAT.encode(|out| out.extend(keys)),
    )
}

/// Reads the floors. `None` if they are damaged.
#[must_use]
pub fn parse_trim_positions(value: &[u8]) -> Option<TrimPositions> {
    TRIM_POSITIONS_FORMAT
        .decode(value)
        .ok()?
        .chunks(24)
        .map(LogPosition::parse)
        .collect()
}
