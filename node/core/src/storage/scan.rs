//! Says which part of a table a scan reads.

use std::{cmp::Ordering, collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::key::{BucketId, RecordKey, successor};

/// The direction in which a range is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanOrder {
    /// From the lowest key upwards.
    Ascending,
    /// From the highest key downwards.
    Descending,
}

impl ScanOrder {
    /// Compares two store keys. The one that a scan meets first is the lesser.
    pub(crate) fn compare(self, left: &[u8], right: &[u8]) -> Ordering {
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
    pub(crate) fn empty() -> Self {
        Self {
            start: successor(&[]),
            end: successor(&[]),
        }
    }

    /// Returns the range from `start` to the last record that has the token `last`.
    pub(crate) fn through_token(start: Bytes, last: u64) -> Self {
        let end = last
            .checked_add(1)
            .map(|token| RecordKey::first(token).store_key());
        Self {
            start,
            end: end.unwrap_or_default(),
        }
    }

    /// Returns the tokens that records in this range may have.
    pub(crate) fn tokens(&self) -> RangeInclusive<u64> {
        let last = match token_of(&self.end) {
            _ if self.end.is_empty() => u64::MAX,
            token if self.end <= RecordKey::first(token).store_key() => token.saturating_sub(1),
            token => token,
        };
        token_of(&self.start)..=last
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && (self.end.is_empty() || self.end > key)
    }

    /// Takes `key` out of the range, with all that a scan in this order meets before it.
    pub(crate) fn advance_past(&mut self, key: &Bytes, order: ScanOrder) {
        match order {
            ScanOrder::Ascending => self.start = successor(key).max(self.start.clone()),
            ScanOrder::Descending => self.end_before(key.clone()),
        }
    }

    /// Takes `key` and all higher keys out of the range.
    pub(crate) fn end_before(&mut self, key: Bytes) {
        if key.is_empty() {
            *self = Self::empty();
        } else if self.end.is_empty() || key < self.end {
            self.end = key;
        }
    }
}

/// Which part of a table to scan, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bounds {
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
    /// Lets an ascending scan of records pass over other buckets. It may still return some of their keys,
    /// without values, to show how far it has come.
    pub only: Option<BucketFilter>,
    /// True if a client waits for this scan, and it is short.
    pub is_urgent: bool,
    /// Lets the engine stop after about this many of its own markers for deleted keys. The last item may then
    /// be a deleted key with an empty value, which shows how far the scan has come.
    pub markers_max: Option<usize>,
}

impl Bounds {
    /// Returns the bounds of an ascending scan in the background.
    pub const fn new(start: Bytes, end: Bytes, items_max: usize, bytes_max: usize) -> Self {
        Self {
            start,
            end,
            items_max,
            bytes_max,
            reverse: false,
            only: None,
            is_urgent: false,
            markers_max: None,
        }
    }

    /// Returns bounds that scan the whole table.
    pub const fn everything() -> Self {
        Self::new(Bytes::new(), Bytes::new(), usize::MAX, usize::MAX)
    }

    /// True if no key lies in the range.
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.end <= self.start
    }
}

/// How many leading bits of a token name its *stretch*.
const STRETCH_BITS: u32 = 16;

/// A bitmap with a bit for each stretch of the token space.
type Stretches = [u64; (1 << STRETCH_BITS) / 64];

const fn token_bitmap_index(token: u64) -> usize {
    (token >> (64 - STRETCH_BITS)) as usize
}

/// Knows in which stretches of the token space each bucket may have records on this node.
///
/// Records lie in the order of their tokens, so those of all buckets are mixed. This map lets a scan of a
/// small bucket jump. It lives in memory: writes fill it, and after a start the first pass of the scrub.
#[derive(Debug, Default)]
pub(crate) struct Occupancy {
    buckets: BTreeMap<BucketId, Arc<Stretches>>,
    /// All records in the stretches below this one are in the map.
    known: usize,
}

impl Occupancy {
    /// Adds a record that is stored, or may be soon.
    pub(crate) fn insert(&mut self, key: &RecordKey) {
        let stretch = token_bitmap_index(key.token);
        let word = stretch / 64;
        let bit = 1 << (stretch % 64);
        let none = || Arc::new([0; _]);
        let stretches = self.buckets.entry(key.bucket).or_insert_with(none);
        if stretches[word] & bit == 0 {
            Arc::make_mut(stretches)[word] |= bit;
        }
    }

    /// Records that a scan has shown all records with tokens below `end` to [`insert`](Self::insert). `None`
    /// stands for the end of the token space.
    pub(crate) fn mark_scanned_below(&mut self, end: Option<u64>) {
        self.known = self
            .known
            .max(end.map_or(1 << STRETCH_BITS, token_bitmap_index));
    }

    /// Forgets the buckets that `is_dropped`.
    pub(crate) fn forget_buckets(&mut self, is_dropped: impl Fn(BucketId) -> bool) {
        self.buckets.retain(|bucket, _| !is_dropped(*bucket));
    }

    /// Returns the filter for a scan of the records that a bucket has now.
    pub(crate) fn filter_for_bucket(&self, bucket: BucketId) -> BucketFilter {
        BucketFilter {
            bucket,
            stretches: self.buckets.get(&bucket).cloned(),
            known: self.known,
        }
    }
}

/// The bucket whose records a scan is for, and where they may be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketFilter {
    bucket: BucketId,
    stretches: Option<Arc<Stretches>>,
    known: usize,
}

impl BucketFilter {
    /// Returns the filter for a bucket whose records may be anywhere.
    #[must_use]
    pub const fn anywhere(bucket: BucketId) -> Self {
        Self {
            bucket,
            stretches: None,
            known: 0,
        }
    }

    /// True if this is the store key of one of the bucket's records.
    #[must_use]
    pub fn wants(&self, store_key: &[u8]) -> bool {
        store_key.get(8..16) == Some(&self.bucket.0.to_be_bytes())
    }

    /// Returns the lowest store key from `from` on at which the bucket may have a record, if there is one.
    #[must_use]
    pub fn next(&self, from: &Bytes) -> Option<Bytes> {
        let key = RecordKey::parse(from).unwrap_or(RecordKey::first(0));
        let token = key.token.checked_add((key.bucket > self.bucket).into())?;
        let may_hold = |stretch: &usize| {
            let is_set = |bits: &Arc<Stretches>| bits[stretch / 64] >> (stretch % 64) & 1 == 1;
            self.known <= *stretch || self.stretches.as_ref().is_some_and(is_set)
        };
        let stretch = (token_bitmap_index(token)..1 << STRETCH_BITS).find(may_hold)?;
        let token = token.max((stretch as u64) << (64 - STRETCH_BITS));
        let first = RecordKey::new(token, self.bucket, Bytes::new()).store_key();
        Some(first.max(from.clone()))
    }
}

/// Returns the token with which a key or scan bound of the `Objects` table begins.
#[must_use]
pub fn token_of(object_key: &[u8]) -> u64 {
    let mut token = [0; 8];
    token
        .iter_mut()
        .zip(object_key)
        .for_each(|(to, from)| *to = *from);
    u64::from_be_bytes(token)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_jump_passes_no_record_of_the_bucket(
            records in prop::collection::btree_set((0..6_u64, 0..3_u64, 0..3_u64), 0..12),
            known in 0..7_u64,
        ) {
            let key = |&(stretch, low, bucket): &(u64, u64, u64)| {
                RecordKey::new(stretch << 48 | low, BucketId(bucket), "k".into())
            };
            let mut occupancy = Occupancy::default();
            for record in records.iter().filter(|record| record.0 < known) {
                occupancy.insert(&key(record));
            }
            occupancy.mark_scanned_below(Some(known << 48));
            let only = occupancy.filter_for_bucket(BucketId(1));
            let keys: Vec<Bytes> = records.iter().map(|record| key(record).store_key()).collect();
            for (at, from) in keys.iter().enumerate() {
                let next = only.next(from).unwrap();
                prop_assert!(*from <= next);
                prop_assert!(keys[at..].iter().all(|key| next <= *key || !only.wants(key)));
            }
        }
    }

    #[test]
    fn a_small_bucket_is_found_by_jumps() {
        let mut occupancy = Occupancy::default();
        let record = RecordKey::new(7 << 60, BucketId(1), Bytes::new());
        occupancy.insert(&record);
        occupancy.mark_scanned_below(None);
        let only = occupancy.filter_for_bucket(BucketId(1));
        assert_eq!(only.next(&Bytes::new()), Some(record.store_key()));
        assert_eq!(only.next(&RecordKey::first(8 << 60).store_key()), None);
    }
}
