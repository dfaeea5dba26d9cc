//! Reads the store from any thread: completes records with their chunks, merges buckets, and retries.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock},
    thread,
    time::Duration,
};

use bytes::{Buf as _, Bytes};
use quorate_model::{
    key::store_key_successor,
    storage::{
        BucketId, CompactionProgress, Table, UnreadableError, lost_range::LostTokenRange,
        record_chunks, scan::bucket_of_store_key,
    },
};

use super::{
    cross_bucket_scan::{BucketsWithRecords, MergedScanPage, entry_bytes},
    engine_adapter::{EngineAdapter, EngineReadView, Entries, Entry, ReadError},
    key_layout::{
        engine_key, engine_key_in_bucket, engine_key_to_store_key, engine_range_for_scan,
        table_of_engine_key,
    },
    maintenance::SharedMaintenanceState,
    statistics::Statistics,
};
use crate::{
    engine::{self, ScanBounds, StoreScanPage},
    options::EngineKind,
};

/// The pause before a failed read is repeated.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// One read, or one start of the store, waits for at most this many repairs.
pub(super) const REPAIRS_PER_READ_MAX: usize = 16;

/// A handle for reads, also while the writer commits. Clones share everything.
#[derive(Clone)]
pub struct DiskReader {
    pub(crate) adapter: Arc<dyn EngineAdapter>,
    engine: EngineKind,
    buckets: Arc<Mutex<BucketsWithRecords>>,
    /// True if this handle waits for repairs, and repeats the reads that the operating system has failed.
    waits_for_repair: bool,
    pub(super) gaps: Arc<RwLock<Vec<LostTokenRange>>>,
}

impl fmt::Debug for DiskReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskReader").finish_non_exhaustive()
    }
}

impl DiskReader {
    pub(crate) fn new(adapter: Arc<dyn EngineAdapter>, engine: EngineKind) -> Self {
        Self {
            adapter,
            engine,
            buckets: Arc::default(),
            waits_for_repair: false,
            gaps: Arc::default(),
        }
    }

    pub(super) const fn with_wait_for_repairs(mut self) -> Self {
        self.waits_for_repair = true;
        self
    }

    /// Reads one key, like [`Engine::get`](crate::Engine::get).
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, UnreadableError> {
        match self.get_entry(table, key)? {
            Some(head) if table == Table::Objects => {
                record_chunks::reassemble(key, head, |table, key| self.get_entry(table, key))
            }
            value => Ok(value),
        }
    }

    fn get_entry(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, UnreadableError> {
        let full_key = &engine_key(table, key)[..];

        let value = self.read_or_request_repair(full_key, |view| view.get(full_key))?;
        if value.is_none() && table == Table::Objects {
            let gaps = self.gaps.read().unwrap_or_else(PoisonError::into_inner);
            gaps.iter().try_for_each(|gap| gap.check_key_not_lost(key))?;
        }
        Ok(value)
    }

    /// Reads a range of keys in order, like [`Engine::scan`](crate::Engine::scan).
    pub fn scan(
        &self,
        table: Table,
        bounds: &ScanBounds,
    ) -> Result<StoreScanPage, UnreadableError> {
        if bounds.is_empty() || bounds.items_max == 0 {
            return Ok(StoreScanPage::default());
        }
        if table == Table::Objects && bounds.only_bucket.is_none() {
            return self.scan_across_buckets(bounds);
        }
        let Some(markers_max) = bounds.delete_markers_max else {
            return self.scan_without_tombstone_limit(table, bounds);
        };
        let range = engine_range_for_scan(table, bounds);
        // Most pages fill after a few entries, so start with a close stopping key and widen in steps.
        let mut entries = bounds.items_max.saturating_add(1).saturating_mul(2);
        loop {
            entries = entries.min(markers_max);
            let horizon = self.adapter.read_view().tombstone_limited_scan_end(
                &range,
                bounds.reverse,
                entries,
                markers_max,
            );
            let Some(last) =
                horizon.map(|key| Bytes::copy_from_slice(engine_key_to_store_key(&key)))
            else {
                return self.scan_without_tombstone_limit(table, bounds);
            };
            let mut near = bounds.clone();
            if bounds.reverse {
                near.start = last.clone();
            } else {
                near.end = store_key_successor(&last);
            }
            let StoreScanPage { mut items, more } =
                self.scan_without_tombstone_limit(table, &near)?;
            if more || items.len() >= bounds.items_max {
                return Ok(StoreScanPage { items, more: true });
            }
            if entries == markers_max {
                if items.last().is_none_or(|(key, _)| *key != last) {
                    items.push((last, Bytes::new()));
                }
                return Ok(StoreScanPage { items, more: true });
            }
            entries = entries.saturating_mul(8);
        }
    }

    /// Scans one page, with no limit on the number of deletion markers skipped.
    fn scan_without_tombstone_limit(
        &self,
        table: Table,
        bounds: &ScanBounds,
    ) -> Result<StoreScanPage, UnreadableError> {
        let commits = self.lock_known_buckets().commit_count();
        let page = self.read_range(table, bounds, |view, entries| {
            engine::fill_key_value_page(bounds, entries, |entry| {
                read_entry_with_chunks(view, table, entry)
            })
        })?;
        let is_whole = table == Table::Objects && bounds.start.is_empty() && bounds.end.is_empty();
        if let Some(bucket) = bounds.only_bucket.filter(|_| is_whole && page.items.is_empty()) {
            self.lock_known_buckets().remove_bucket_if_still_empty(bucket, commits);
        }
        Ok(page)
    }

    /// Scans the records of all buckets.
    fn scan_across_buckets(&self, bounds: &ScanBounds) -> Result<StoreScanPage, UnreadableError> {
        let table = Table::Objects;
        loop {
            let merge = self.merge_bucket_scans(bounds)?;
            let mut page =
                self.read_or_request_repair(&engine_key(Table::Chunks, &bounds.start), |view| {
                    engine::fill_key_value_page(
                        bounds,
                        merge.entries.iter().cloned().map(Ok),
                        |entry| read_entry_with_chunks(view, table, entry),
                    )
                })?;
            page.more |= merge.more;
            // Retry if all these records were deleted meanwhile: the caller needs a key to resume from.
            if !(page.more && page.items.is_empty()) {
                return Ok(page);
            }
        }
    }

    /// Returns the first records of the range, without their chunks.
    fn merge_bucket_scans(&self, bounds: &ScanBounds) -> Result<MergedScanPage, UnreadableError> {
        let buckets = self.list_buckets()?;
        let density = self.lock_known_buckets().density;
        let likely_end = density.and_then(|density| density.estimate_page_end_key(bounds));
        let mut merge = MergedScanPage::new(bounds.clone());
        for end in likely_end.into_iter().chain([bounds.end.clone()]) {
            let complete = merge.entries.len();
            merge.bounds.end = end.clone();
            for bucket in &buckets {
                // A trim may have ended the page before this part of the range.
                if merge.bounds.is_empty() {
                    break;
                }
                merge.bounds.only_bucket = Some(*bucket);
                let read = self.read_range(Table::Objects, &merge.bounds, |_, entries| {
                    engine::fill_page(bounds, entries, |entry| Ok(Some(entry)), entry_bytes)
                });
                match read {
                    Ok((entries, more)) => merge.add_bucket_records(entries, more),
                    Err(error) => {
                        // Only the records before this part of the range are complete.
                        merge.entries.truncate(complete);
                        merge.more = true;
                        return if complete == 0 { Err(error) } else { Ok(merge) };
                    }
                }
            }
            merge.sort_and_trim_to_page(None);
            if merge.more {
                let density = merge.page_density();
                self.lock_known_buckets().density = density;
                break;
            }
            merge.bounds.start = end;
        }
        Ok(merge)
    }

    /// Returns the buckets that may have records. The first call finds them, with one seek for each.
    pub(super) fn list_buckets(&self) -> Result<Vec<BucketId>, UnreadableError> {
        if let Some(buckets) = self.lock_known_buckets().buckets_densest_first() {
            return Ok(buckets);
        }
        let mut found = Vec::new();
        let mut next = Some(0);
        while let Some(id) = next {
            let start = engine_key_in_bucket(Table::Objects, BucketId(id), &[]);
            let first = self.read_or_request_repair(&start, |view| {
                let mut rest = view.range(start.clone()..vec![Table::Objects as u8 + 1], false);
                rest.next().transpose()
            })?;
            let bucket = first.map(|(key, _)| bucket_of_store_key(engine_key_to_store_key(&key)));
            found.extend(bucket);
            next = bucket.and_then(|bucket| bucket.0.checked_add(1));
        }
        let mut buckets = self.lock_known_buckets();
        buckets.add_discovered_buckets(found);
        Ok(buckets.buckets_densest_first().unwrap_or_default())
    }

    pub(crate) fn lock_known_buckets(&self) -> MutexGuard<'_, BucketsWithRecords> {
        self.buckets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes the entries of a table or of one bucket to `read`, in the order of the scan.
    fn read_range<T>(
        &self,
        table: Table,
        bounds: &ScanBounds,
        read: impl Fn(&dyn EngineReadView, Entries<'_>) -> Result<T, ReadError>,
    ) -> Result<T, UnreadableError> {
        let range = engine_range_for_scan(table, bounds);
        let first = if bounds.reverse { &range.end } else { &range.start };
        self.read_or_request_repair(first, |view| {
            read(view, view.range(range.clone(), bounds.reverse))
        })
    }

    /// Returns the engine of this store.
    pub const fn engine_kind(&self) -> EngineKind {
        self.engine
    }

    /// Returns the engine's current statistics, without reading the disk.
    pub fn statistics(&self) -> Statistics {
        self.adapter.statistics()
    }

    /// Returns the reason if the store rejects all further commits. The node must then restart. A read or a
    /// compaction can cause this, so an idle node has to poll.
    pub fn fatal_error(&self) -> Option<String> {
        self.maintenance_state().lock_state().failure.clone()
    }

    /// Returns the disk space in use, like [`Engine::disk_bytes`](crate::Engine::disk_bytes).
    pub fn disk_bytes(&self) -> u64 {
        self.adapter.disk_bytes()
    }

    /// Returns the ranges of tokens in which records may be missing, because corrupt blocks were
    /// dropped.
    pub fn lost_token_ranges(&self) -> Vec<LostTokenRange> {
        let gaps = self.gaps.read().unwrap_or_else(PoisonError::into_inner);
        gaps.clone()
    }

    /// Asks the maintenance thread for a compaction. `request_seq` numbers the request; a number that is not
    /// higher than all earlier ones has no effect.
    pub fn request_compaction(&self, request_seq: u64) {
        self.maintenance_state().update_and_notify(|state| {
            state.requested_compaction = state.requested_compaction.max(request_seq);
        });
    }

    /// While `is_deferred`, the store pauses to reclaim space only on request, or on a nearly full disk.
    pub fn defer_space_reclaim(&self, is_deferred: bool) {
        self.maintenance_state().lock_state().reclaim_policy.only_on_request = is_deferred;
    }

    /// Sets whether the store may reopen (pausing requests) to reclaim space. Ignored on a nearly full disk.
    pub fn allow_reopen_for_reclaim(&self, is_allowed: bool) {
        self.maintenance_state().lock_state().reclaim_policy.defers_reopen = !is_allowed;
    }

    /// Returns the free bytes that the engine needs for its next compaction.
    pub fn compaction_headroom(&self) -> u64 {
        self.adapter.compaction_headroom()
    }

    /// Returns the progress of the compactions requested with
    /// [`request_compaction`](Self::request_compaction).
    pub fn compaction_progress(&self) -> CompactionProgress {
        self.maintenance_state().lock_state().compaction.clone()
    }

    pub(crate) fn maintenance_state(&self) -> &SharedMaintenanceState {
        self.adapter.maintenance_state()
    }

    /// Runs a read that begins at `key`, and requests a repair if it fails.
    ///
    /// The node overwrites an unreadable record with other replicas' copies, which may be older. So if an
    /// error may be transient, or repairable without loss, the read waits and retries instead of failing.
    fn read_or_request_repair<T>(
        &self,
        key: &[u8],
        read: impl Fn(&dyn EngineReadView) -> Result<T, ReadError>,
    ) -> Result<T, UnreadableError> {
        let queue = self.maintenance_state();
        let mut repairs_before = None;
        let mut waits = 0..REPAIRS_PER_READ_MAX;
        loop {
            let error = match read(&*self.adapter.read_view()) {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            // The error may come from a file that has been replaced since the read began.
            let repairs = queue.lock_state().repairs;
            if repairs_before.replace(repairs) != Some(repairs) {
                continue;
            }
            if self.adapter.needs_repair(&error) {
                queue.request_repair(key, &error);
            }
            let may_succeed = self.waits_for_repair
                && match error {
                    // Do not retry reads of Merkle hashes: only the error tells the node that some are lost.
                    ReadError::Corrupt(_) => {
                        table_of_engine_key(key) != Some(Table::Trees)
                            && waits.next().is_some()
                            && queue.await_repair().is_ok()
                    }
                    ReadError::Io(_) => {
                        thread::sleep(RETRY_PAUSE);
                        self.fatal_error().is_none()
                    }
                };
            if !may_succeed {
                let reason = error.to_string();
                return Err(UnreadableError { reason });
            }
        }
    }
}

/// Returns the store key and the whole value of a scanned entry. `None` if it has been deleted since.
fn read_entry_with_chunks(
    view: &dyn EngineReadView,
    table: Table,
    (mut key, head): Entry,
) -> Result<Option<(Bytes, Bytes)>, ReadError> {
    key.advance(key.len() - engine_key_to_store_key(&key).len());
    if table != Table::Objects {
        return Ok(Some((key, head)));
    }
    let get = |table, key: &[u8]| view.get(&engine_key(table, key));
    let record = record_chunks::reassemble(&key, head, get)?;
    Ok(record.map(|record| (key, record)))
}
