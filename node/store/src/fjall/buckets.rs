//! Knows which buckets have records, and merges them for a scan in the order of tokens.
//!
//! A merge reads one bucket after the other, each only as far as the page reaches by then. It begins with the
//! bucket that had most records in the last page. A heap of iterators would instead look for the next record
//! of every bucket, for each page, and in an emptied bucket that passes millions of deletion markers.

use std::collections::BTreeMap;

use bytes::Bytes;
use fjall::Slice;
use quorate_core::{
    model::key::successor,
    storage::{Bounds, BucketId, Table, Write, scan::bucket_of},
};

use super::layout::store_key;

/// The buckets that may have records. The list is not stored, so it cannot differ from the records.
#[derive(Debug, Default)]
pub(super) struct Buckets {
    /// For each bucket, the number of the last commit that put a record. Zero if that was before the start.
    last_put: BTreeMap<BucketId, u64>,
    /// How many commits have begun. All but the last have ended.
    commits: u64,
    /// True once the buckets from before the start are in the list.
    is_complete: bool,
    pub(super) densest: Option<BucketId>,
}

impl Buckets {
    /// Adds the buckets of a commit, before any read can see it.
    pub(super) fn begin_commit(&mut self, writes: &[Write]) {
        self.commits += 1;
        for write in writes {
            if let Write::Put {
                table: Table::Objects,
                key,
                ..
            } = write
            {
                self.last_put.insert(bucket_of(key), self.commits);
            }
        }
    }

    pub(super) const fn commits(&self) -> u64 {
        self.commits
    }

    /// Adds the buckets that a search of the whole store has found.
    pub(super) fn complete(&mut self, found: Vec<BucketId>) {
        for bucket in found {
            self.last_put.entry(bucket).or_default();
        }
        self.is_complete = true;
    }

    /// Forgets a bucket that a scan has found empty, unless the scan may have missed a put. `commits` had
    /// begun before the scan.
    pub(super) fn forget(&mut self, bucket: BucketId, commits: u64) {
        if self.last_put.get(&bucket).is_some_and(|put| *put < commits) {
            self.last_put.remove(&bucket);
        }
    }

    /// Returns all buckets, the densest first. `None` until the list is complete.
    pub(super) fn list(&self) -> Option<Vec<BucketId>> {
        let mut buckets: Vec<_> = self.last_put.keys().copied().collect();
        buckets.sort_by_key(|bucket| Some(*bucket) != self.densest);
        self.is_complete.then_some(buckets)
    }
}

/// The first records of a range, among the buckets that were read so far.
pub(super) struct Merge {
    /// The part of the range in which another bucket may have records for the page.
    pub(super) bounds: Bounds,
    /// fjall's keys and values, in the order of the scan.
    pub(super) entries: Vec<(Slice, Slice)>,
    /// True if the range has more records, or damage.
    pub(super) more: bool,
}

impl Merge {
    pub(super) const fn new(bounds: Bounds) -> Self {
        Self {
            bounds,
            entries: Vec::new(),
            more: false,
        }
    }

    /// Adds the first records that a bucket has within `bounds`. `more` is true if it may have others.
    pub(super) fn add(&mut self, entries: Vec<(Slice, Slice)>, more: bool) {
        let Some((last, _)) = entries.last().cloned() else {
            return;
        };
        self.entries.extend(entries);
        let reverse = self.bounds.reverse;
        // A stable sort merges two sorted runs in linear time.
        self.entries.sort_by(|(left, _), (right, _)| {
            let order = store_key(left).cmp(store_key(right));
            if reverse { order.reverse() } else { order }
        });
        let mut bytes = 0;
        let end = self
            .entries
            .iter()
            .enumerate()
            .position(|(at, (key, value))| {
                bytes += store_key(key).len() + value.len();
                let is_full = at + 1 >= self.bounds.items_max || bytes >= self.bounds.bytes_max;
                // Nothing is known of this bucket after its last record, so the page must not go beyond it.
                let is_cut_off = more && *key == last;
                is_cut_off || (is_full && at + 1 < self.entries.len())
            });
        let Some(end) = end else { return };
        self.entries.truncate(end + 1);
        self.more = true;
        let key = store_key(&self.entries[end].0);
        if reverse {
            self.bounds.start = Bytes::copy_from_slice(key);
        } else {
            self.bounds.end = successor(key);
        }
    }

    /// Returns the bucket with most records in the page, if the page is full.
    pub(super) fn densest(&self) -> Option<BucketId> {
        let mut counts = BTreeMap::<BucketId, usize>::new();
        for (key, _) in self.entries.iter().filter(|_| self.more) {
            *counts.entry(bucket_of(store_key(key))).or_default() += 1;
        }
        let most = counts.into_iter().max_by_key(|(_, count)| *count);
        most.map(|(bucket, _)| bucket)
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::storage::RecordKey;

    use super::*;

    #[test]
    fn a_bucket_is_not_forgotten_while_its_put_may_be_in_progress() {
        let bucket = BucketId(1);
        let mut buckets = Buckets::default();
        buckets.complete(Vec::new());
        buckets.begin_commit(&[Write::Put {
            table: Table::Objects,
            key: RecordKey::new(7, bucket, "k".into()).store_key(),
            value: Bytes::new(),
        }]);
        buckets.forget(bucket, buckets.commits());
        assert_eq!(buckets.list(), Some(vec![bucket]));
        buckets.begin_commit(&[]);
        buckets.forget(bucket, buckets.commits());
        assert_eq!(buckets.list(), Some(Vec::new()));
    }
}
