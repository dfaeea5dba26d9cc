//! Proves that keys are absent, so that a transfer can store them without reading each one.
//!
//! A [`RangeWriteTracker`] starts before a scan of its range, and records every key that is written from then
//! on. A key is *known absent* if the scan passed its position without finding it, and the tracker has not
//! recorded it. Any earlier write shows up in one of the two; a later write finds the key active, and merges.
//!
//! Likewise, the cleanup after a ring change deletes a scanned record without reading it again, unless the
//! tracker has recorded its key.
//!
//! Keys are recorded by hash. A collision only costs a read.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use quorate_model::storage::scan::StoreRange;
use xxhash_rust::xxh3::xxh3_64;

use super::record_location::Location;

/// A range tracker is abandoned when more than this many keys are written in its range.
pub const TRACKED_KEYS_MAX: usize = 4_096;

/// A handle for tracking writes to a key range. Dropping the last clone, as on cancellation, ends tracking.
#[derive(Clone, Debug)]
pub struct RangeWriteTracker(Arc<()>);

/// The keys of a range that a scan has found, and those written since the scan began.
#[derive(Debug)]
struct TrackedRange {
    handle: Weak<()>,
    keys: StoreRange,
    /// The last key checked. Keys up to here are no longer tracked, which excludes the transfer's own writes.
    cursor: Bytes,
    written_hashes: BTreeSet<u64>,
    /// The sorted hashes of the keys that the scan found. `None` until the scan has succeeded.
    scanned_hashes: Option<Vec<u64>>,
}

impl TrackedRange {
    fn covers_key(&self, store_key: &[u8]) -> bool {
        self.cursor < store_key && self.keys.contains(store_key)
    }

    /// Records a write. Returns false if the tracker has overflowed or was dropped.
    fn note_write(&mut self, store_key: &[u8]) -> bool {
        if self.covers_key(store_key) {
            if self.written_hashes.len() >= TRACKED_KEYS_MAX {
                return false;
            }
            self.written_hashes.insert(xxh3_64(store_key));
        }
        self.handle.strong_count() > 0
    }
}

/// A replica's active range trackers: at most three per running transfer, and one per write batch.
#[derive(Debug, Default)]
pub struct RangeWriteTrackers(Vec<TrackedRange>);

impl RangeWriteTrackers {
    /// Starts tracking `keys`. `in_progress` lists the store keys being written, which a scan may miss.
    pub(super) fn start_tracking(
        &mut self,
        keys: StoreRange,
        in_progress: &[Bytes],
    ) -> RangeWriteTracker {
        self.0.retain(|range| range.handle.strong_count() > 0);
        let tracker = RangeWriteTracker(Arc::new(()));
        let mut range = TrackedRange {
            handle: Arc::downgrade(&tracker.0),
            keys,
            cursor: Bytes::new(),
            written_hashes: BTreeSet::new(),
            scanned_hashes: None,
        };
        let fits = in_progress.iter().all(|key| range.note_write(key));
        self.0.extend(fits.then_some(range));
        tracker
    }

    /// Records that the scan found exactly `records` in `covered`, a prefix of the tracker's range.
    pub fn on_range_scanned(
        &mut self,
        tracker: &RangeWriteTracker,
        covered: &StoreRange,
        records: &[(Bytes, Bytes)],
    ) {
        if let Some(range) = self.tracked_range_mut(tracker) {
            let mut found: Vec<u64> = records.iter().map(|(key, _)| xxh3_64(key)).collect();
            found.sort_unstable();
            range.scanned_hashes = Some(found);
            range.keys.end = covered.end.clone();
        }
    }

    /// True if the tracker is usable: its scan has succeeded, and it has not overflowed.
    pub fn is_tracking(&mut self, tracker: &RangeWriteTracker) -> bool {
        self.tracked_range_mut(tracker).is_some_and(|range| range.scanned_hashes.is_some())
    }

    /// True if the scan has not found the key, and it has not been written since. The result is valid only
    /// until the next job runs. Keys must be checked in ascending order.
    pub(super) fn is_unseen(&mut self, tracker: &RangeWriteTracker, store_key: &Bytes) -> bool {
        let Some(range) =
            self.tracked_range_mut(tracker).filter(|range| range.covers_key(store_key))
        else {
            return false;
        };
        range.cursor = store_key.clone();
        let hash = xxh3_64(store_key);
        let is_missed = |found: &Vec<u64>| found.binary_search(&hash).is_err();
        let is_written = range.written_hashes.contains(&hash);
        range.scanned_hashes.as_ref().is_some_and(is_missed) && !is_written
    }

    /// True if the key has not been written since before the scan. The result is valid only until the next
    /// job runs. Keys must be checked in ascending order.
    pub fn is_unchanged_since_scan(
        &mut self,
        tracker: &RangeWriteTracker,
        store_key: Bytes,
    ) -> bool {
        let Some(range) =
            self.tracked_range_mut(tracker).filter(|range| range.covers_key(&store_key))
        else {
            return false;
        };
        let is_unchanged = !range.written_hashes.contains(&xxh3_64(&store_key));
        range.cursor = store_key;
        is_unchanged
    }

    pub(super) fn on_write(&mut self, location: &Location, store_key: &[u8]) {
        if !location.is_hint() {
            self.0.retain_mut(|range| range.note_write(store_key));
        }
    }

    fn tracked_range_mut(&mut self, tracker: &RangeWriteTracker) -> Option<&mut TrackedRange> {
        let mut ranges = self.0.iter_mut();
        ranges.find(|range| range.handle.as_ptr() == Arc::as_ptr(&tracker.0))
    }
}
