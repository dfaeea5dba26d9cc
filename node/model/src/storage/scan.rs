//! Key ranges and limits for scans of the store.

use std::{cmp::Ordering, ops::RangeInclusive};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::key::{BucketId, RecordKey, store_key_successor};

/// The direction in which a range is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanOrder {
    /// From the lowest key upwards.
    Ascending,
    /// From the highest key downwards.
    Descending,
}

impl ScanOrder {
    /// Compares two store keys in scan order.
    pub fn compare(self, left: &[u8], right: &[u8]) -> Ordering {
        match self {
            Self::Ascending => left.cmp(right),
            Self::Descending => right.cmp(left),
        }
    }
}

/// A range of store keys. The default is a whole table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreRange {
    /// The lowest key, included.
    pub start: Bytes,
    /// The key to stop before; empty means the end of the table.
    pub end: Bytes,
}

impl StoreRange {
    /// Returns a range without any key.
    pub fn empty() -> Self {
        Self { start: store_key_successor(&[]), end: store_key_successor(&[]) }
    }

    /// Returns the range from `start` to the last record that has the token `last`.
    pub fn up_to_token_inclusive(start: Bytes, last: u64) -> Self {
        let end = last.checked_add(1).map(|token| RecordKey::token_lower_bound(token).store_key());
        Self { start, end: end.unwrap_or_default() }
    }

    /// Returns the tokens that records in this range may have.
    pub fn token_range(&self) -> RangeInclusive<u64> {
        let last = match token_of_store_key(&self.end) {
            _ if self.end.is_empty() => u64::MAX,
            token if self.end <= RecordKey::token_lower_bound(token).store_key() => {
                token.saturating_sub(1)
            }
            token => token,
        };
        token_of_store_key(&self.start)..=last
    }

    /// True if no key can lie in the range.
    pub fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    /// True if the key is at or after `start`, and before `end`. An empty `end` means no upper bound.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && (self.end.is_empty() || self.end > key)
    }

    /// Shrinks the range to the keys that a scan in this order visits after `key`.
    pub fn advance_past(&mut self, key: &Bytes, order: ScanOrder) {
        match order {
            ScanOrder::Ascending => self.start = store_key_successor(key).max(self.start.clone()),
            ScanOrder::Descending => self.truncate_before_key(key.clone()),
        }
    }

    /// Takes `key` and all higher keys out of the range.
    pub fn truncate_before_key(&mut self, key: Bytes) {
        if key.is_empty() {
            *self = Self::empty();
        } else if self.end.is_empty() || key < self.end {
            self.end = key;
        }
    }
}

/// Which part of a table to scan, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanBounds {
    /// The first key, included.
    pub start: Bytes,
    /// The key to stop before; empty means the end of the table.
    pub end: Bytes,
    /// The maximum number of key-value pairs that the scan returns.
    pub items_max: usize,
    /// The scan stops once its items add up to this many bytes. It always returns at least one item.
    pub bytes_max: usize,
    /// True to read from the end of the range downwards.
    pub reverse: bool,
    /// Restricts a scan of records to one bucket. The store then reads no others.
    pub only_bucket: Option<BucketId>,
    /// True if a client waits for this scan, and it is short.
    pub is_urgent: bool,
    /// Lets the scan stop after skipping about this many engine-level deletion markers. The last item may
    /// then be a deleted key with an empty value, which marks the position to resume from.
    pub delete_markers_max: Option<usize>,
}

impl ScanBounds {
    /// Returns the bounds of an ascending scan in the background.
    pub const fn new(start: Bytes, end: Bytes, items_max: usize, bytes_max: usize) -> Self {
        Self {
            start,
            end,
            items_max,
            bytes_max,
            reverse: false,
            only_bucket: None,
            is_urgent: false,
            delete_markers_max: None,
        }
    }

    /// Returns bounds that scan the whole table.
    pub const fn whole_table() -> Self {
        Self::new(Bytes::new(), Bytes::new(), usize::MAX, usize::MAX)
    }

    /// True if no key lies in the range.
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.end <= self.start
    }

    /// True if the scan includes the bucket of this key of the `Objects` table.
    pub fn includes_bucket_of_key(&self, object_key: &[u8]) -> bool {
        self.only_bucket.is_none_or(|only| only == bucket_of_store_key(object_key))
    }
}

/// Returns the token with which a key or scan bound of the `Objects` table begins.
#[must_use]
pub fn token_of_store_key(object_key: &[u8]) -> u64 {
    let mut token = [0; 8];
    token.iter_mut().zip(object_key).for_each(|(to, from)| *to = *from);
    u64::from_be_bytes(token)
}

/// Returns the bucket in a key of the `Objects` table.
#[must_use]
pub fn bucket_of_store_key(object_key: &[u8]) -> BucketId {
    BucketId(token_of_store_key(object_key.get(8..).unwrap_or_default()))
}
