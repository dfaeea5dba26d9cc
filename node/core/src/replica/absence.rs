//! Proves that keys are absent, so that a transfer can store them without reading each one.
//!
//! A *watch* on a range begins before a scan of that range, and notes every key that is written from then on.
//! A key is *known absent* if the scan has covered its place without finding it, and the watch has not noted
//! it. So an earlier write is in the scan or in the watch. A later one finds the key active, and merges.
//!
//! Likewise, the cleanup deletes a record that its scan has found without reading it again, unless the watch
//! has noted its key.
//!
//! Keys are noted by their hashes. A collision only costs a read.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::location::Location;
use crate::storage::{RecordKey, gap::Gap, scan::StoreRange};

/// A watch ends when it has noted more keys than this.
pub(crate) const WATCHED_KEYS_MAX: usize = 4_096;

/// The handle of a watch. The watch ends with the last clone, so a cancelled operation leaves none behind.
#[derive(Clone, Debug)]
pub(crate) struct Watch(Arc<()>);

/// What a watch knows.
#[derive(Debug)]
struct Watched {
    handle: Weak<()>,
    keys: StoreRange,
    /// Nothing is known up to this key. So the transfer's own writes need not be noted.
    passed: Bytes,
    written: BTreeSet<u64>,
    /// The keys that the scan has found, sorted. `None` until it has succeeded.
    found: Option<Vec<u64>>,
}

impl Watched {
    fn covers(&self, store_key: &[u8]) -> bool {
        self.passed < store_key && self.keys.contains(store_key)
    }

    /// Notes a write. Returns false if the watch has ended.
    fn note_write(&mut self, store_key: &[u8]) -> bool {
        if self.covers(store_key) {
            if self.written.len() >= WATCHED_KEYS_MAX {
                return false;
            }
            self.written.insert(xxh3_64(store_key));
        }
        self.handle.strong_count() > 0
    }
}

/// The watches of a replica: at most three for each running transfer, and one for each page of writes.
#[derive(Debug, Default)]
pub(crate) struct Watches(Vec<Watched>);

impl Watches {
    /// Begins a watch. `in_progress` are the store keys that are being written, which a scan may miss.
    pub(super) fn begin(&mut self, keys: StoreRange, in_progress: &[Bytes]) -> Watch {
        self.0.retain(|watched| watched.handle.strong_count() > 0);
        let watch = Watch(Arc::new(()));
        let mut watched = Watched {
            handle: Arc::downgrade(&watch.0),
            keys,
            passed: Bytes::new(),
            written: BTreeSet::new(),
            found: None,
        };
        let has_room = in_progress.iter().all(|key| watched.note_write(key));
        self.0.extend(has_room.then_some(watched));
        watch
    }

    /// Tells a watch that its scan has found exactly these records in `covered`, the start of its range.
    pub(crate) fn on_watch_scanned(
        &mut self,
        watch: &Watch,
        covered: &StoreRange,
        records: &[(Bytes, Bytes)],
    ) {
        if let Some(watched) = self.watched_mut(watch) {
            let mut found: Vec<u64> = records.iter().map(|(key, _)| xxh3_64(key)).collect();
            found.sort_unstable();
            watched.found = Some(found);
            watched.keys.end = covered.end.clone();
        }
    }

    /// True if the watch can still prove something: its scan has succeeded, and it has not overflowed.
    pub(crate) fn is_watching(&mut self, watch: &Watch) -> bool {
        self.watched_mut(watch)
            .is_some_and(|watched| watched.found.is_some())
    }

    /// True if the key is known absent. That holds until the next job, and only if keys are asked for in
    /// ascending order.
    pub(crate) fn prove_absent(
        &mut self,
        watch: &Watch,
        gaps: &[Gap],
        key: &RecordKey,
        store_key: &Bytes,
    ) -> bool {
        let Some(watched) = self
            .watched_mut(watch)
            .filter(|watched| watched.covers(store_key))
        else {
            return false;
        };
        watched.passed = store_key.clone();
        let hash = xxh3_64(store_key);
        let is_missed = |found: &Vec<u64>| found.binary_search(&hash).is_err();
        // Only a point read reports that a record may have been lost.
        let is_in_gap = gaps.iter().any(|gap| gap.overlaps(key.token, key.token));
        let is_written = watched.written.contains(&hash);
        watched.found.as_ref().is_some_and(is_missed) && !is_written && !is_in_gap
    }

    /// True if the key has not been written since before the scan. The conditions of
    /// [`prove_absent`](Self::prove_absent) apply.
    pub(crate) fn prove_unchanged(&mut self, watch: &Watch, store_key: Bytes) -> bool {
        let Some(watched) = self
            .watched_mut(watch)
            .filter(|watched| watched.covers(&store_key))
        else {
            return false;
        };
        let is_unchanged = !watched.written.contains(&xxh3_64(&store_key));
        watched.passed = store_key;
        is_unchanged
    }

    pub(super) fn on_write(&mut self, location: &Location, store_key: &[u8]) {
        if !location.is_hint() {
            self.0.retain_mut(|watched| watched.note_write(store_key));
        }
    }

    fn watched_mut(&mut self, watch: &Watch) -> Option<&mut Watched> {
        let mut watches = self.0.iter_mut();
        watches.find(|watched| watched.handle.as_ptr() == Arc::as_ptr(&watch.0))
    }
}
