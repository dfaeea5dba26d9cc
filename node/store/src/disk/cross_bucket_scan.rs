//! Tracks which buckets have records, and merges the buckets' records into token order for a scan.
//!
//! A merge reads the buckets one after another, each only up to the page's current last key. It begins with
//! the bucket that had the most records in the last page. A heap of iterators would instead seek every
//! bucket's next record for each page, which in an emptied bucket skips millions of deletion markers.
//!
//! Tokens are spread evenly, so the last page also tells where the next one will end. The merge reads up to
//! there first. Otherwise the first buckets would read many records that later ones push out of the page.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{
        BucketId, RecordKey, ScanBounds, Table, Write,
        scan::{bucket_of_store_key, token_of_store_key},
    },
};

use super::{engine_adapter::Entry, key_layout::engine_key_to_store_key};

/// The buckets that may have records. The list is not stored, so it cannot differ from the records.
#[derive(Debug, Default)]
pub(crate) struct BucketsWithRecords {
    /// For each bucket, the number of the last commit that put a record. Zero if that was before startup.
    last_put: BTreeMap<BucketId, u64>,
    /// How many commits have begun. All but the last have ended.
    commits: u64,
    /// True once the buckets that existed at startup have been added.
    is_complete: bool,
    pub(crate) density: Option<KeyDensityEstimate>,
}

/// The record density of the last full page, used to predict where the next one ends. It affects only speed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyDensityEstimate {
    densest_bucket: BucketId,
    tokens_per_record: u64,
    tokens_per_byte: u64,
}

impl KeyDensityEstimate {
    /// Returns a store key within the bounds, a little beyond the likely end of the page.
    pub(crate) fn estimate_page_end_key(self, bounds: &ScanBounds) -> Option<Bytes> {
        let by_records = self.tokens_per_record.saturating_mul(bounds.items_max as u64);
        let tokens = by_records.min(self.tokens_per_byte.saturating_mul(bounds.bytes_max as u64));
        let token =
            token_of_store_key(&bounds.start).checked_add(tokens)?.checked_add(tokens / 4 + 1)?;
        let end = RecordKey::token_lower_bound(token).store_key();
        (!bounds.reverse && (bounds.end.is_empty() || end < bounds.end)).then_some(end)
    }
}

impl BucketsWithRecords {
    /// Adds the buckets of a commit, before any read can see it. Returns whether one of them is new.
    pub(crate) fn add_buckets_of_commit(&mut self, writes: &[Write]) -> bool {
        let count_before = self.last_put.len();
        self.commits += 1;
        for write in writes {
            if let Write::Put { table: Table::Objects, key, .. } = write {
                self.last_put.insert(bucket_of_store_key(key), self.commits);
            }
        }
        self.last_put.len() > count_before
    }

    pub(crate) const fn commit_count(&self) -> u64 {
        self.commits
    }

    /// Adds the buckets that a search of the whole store has found.
    pub(crate) fn add_discovered_buckets(&mut self, found: Vec<BucketId>) {
        for bucket in found {
            self.last_put.entry(bucket).or_default();
        }
        self.is_complete = true;
    }

    /// Removes a bucket that a scan has found empty, unless the scan may have missed a put. `commits` is the
    /// number of commits begun before the scan.
    pub(crate) fn remove_bucket_if_still_empty(&mut self, bucket: BucketId, commits: u64) {
        if self.last_put.get(&bucket).is_some_and(|put| *put < commits) {
            self.last_put.remove(&bucket);
        }
    }

    /// Returns all buckets, the densest first. `None` until the list is complete.
    pub(crate) fn buckets_densest_first(&self) -> Option<Vec<BucketId>> {
        let mut buckets: Vec<_> = self.last_put.keys().copied().collect();
        buckets.sort_by_key(|bucket| {
            self.density.is_none_or(|density| density.densest_bucket != *bucket)
        });
        self.is_complete.then_some(buckets)
    }
}

/// The first records of a range, among the buckets that were read so far.
pub(crate) struct MergedScanPage {
    /// The part of the range in which another bucket may have records for the page.
    pub(crate) bounds: ScanBounds,
    /// The engine's keys and values, in the order of the scan after a trim.
    pub(crate) entries: Vec<Entry>,
    /// The bytes of the store keys and values in `entries`.
    bytes: usize,
    /// True if the range has more records, or the page ends early because of corruption.
    pub(crate) more: bool,
}

impl MergedScanPage {
    pub(crate) const fn new(bounds: ScanBounds) -> Self {
        Self { bounds, entries: Vec::new(), bytes: 0, more: false }
    }

    /// Adds the first records that a bucket has within `bounds`. `more` is true if it may have others.
    pub(crate) fn add_bucket_records(&mut self, entries: Vec<Entry>, more: bool) {
        let cut_off = entries.last().filter(|_| more).map(|(key, _)| key.clone());
        self.bytes += entries.iter().map(entry_bytes).sum::<usize>();
        self.entries.extend(entries);
        if more
            || self.entries.len() / 2 > self.bounds.items_max
            || self.bytes / 2 > self.bounds.bytes_max
        {
            self.sort_and_trim_to_page(cut_off.as_ref());
        }
    }

    /// Sorts the records, and drops those beyond one page or after the key `cut_off`.
    pub(crate) fn sort_and_trim_to_page(&mut self, cut_off: Option<&Bytes>) {
        let reverse = self.bounds.reverse;
        // A stable sort makes use of the sorted runs.
        self.entries.sort_by(|(left, _), (right, _)| {
            let order = engine_key_to_store_key(left).cmp(engine_key_to_store_key(right));
            if reverse { order.reverse() } else { order }
        });
        let mut bytes = 0;
        let end = self.entries.iter().enumerate().position(|(at, (key, value))| {
            bytes += engine_key_to_store_key(key).len() + value.len();
            let is_full = at + 1 >= self.bounds.items_max || bytes >= self.bounds.bytes_max;
            // This bucket was read only up to `cut_off`, so the page must end there.
            let is_cut_off = cut_off == Some(key);
            is_cut_off || (is_full && at + 1 < self.entries.len())
        });
        let Some(end) = end else { return };
        self.entries.truncate(end + 1);
        self.bytes = bytes;
        self.more = true;
        let key = engine_key_to_store_key(&self.entries[end].0);
        if reverse {
            self.bounds.start = Bytes::copy_from_slice(key);
        } else {
            self.bounds.end = store_key_successor(key);
        }
    }

    /// Returns the density of the page, if it is full.
    pub(crate) fn page_density(&self) -> Option<KeyDensityEstimate> {
        let mut counts = BTreeMap::<BucketId, usize>::new();
        for (key, _) in self.entries.iter().filter(|_| self.more) {
            *counts.entry(bucket_of_store_key(engine_key_to_store_key(key))).or_default() += 1;
        }
        let (densest_bucket, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        let token = |(key, _): &Entry| token_of_store_key(engine_key_to_store_key(key));
        let tokens = token(self.entries.first()?).abs_diff(token(self.entries.last()?));
        Some(KeyDensityEstimate {
            densest_bucket,
            tokens_per_record: tokens / self.entries.len() as u64,
            tokens_per_byte: tokens.checked_div(self.bytes as u64)?,
        })
    }
}

/// Returns the size of an entry's store key and value.
pub(crate) fn entry_bytes((key, value): &Entry) -> usize {
    engine_key_to_store_key(key).len() + value.len()
}

#[cfg(test)]
mod tests {
    use quorate_model::storage::RecordKey;

    use super::*;

    #[test]
    fn bucket_is_not_treated_as_empty_while_put_may_be_in_flight() {
        let bucket = BucketId(1);
        let mut buckets = BucketsWithRecords::default();
        buckets.add_discovered_buckets(Vec::new());
        buckets.add_buckets_of_commit(&[Write::Put {
            table: Table::Objects,
            key: RecordKey::new(7, bucket, "k".into()).store_key(),
            value: Bytes::new(),
        }]);
        buckets.remove_bucket_if_still_empty(bucket, buckets.commit_count());
        assert_eq!(buckets.buckets_densest_first(), Some(vec![bucket]));
        buckets.add_buckets_of_commit(&[]);
        buckets.remove_bucket_if_still_empty(bucket, buckets.commit_count());
        assert_eq!(buckets.buckets_densest_first(), Some(Vec::new()));
    }
}
