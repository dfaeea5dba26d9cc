//! Reads the engine from any thread, and reports damage to the maintenance thread.

use std::{
    fmt, mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard, Weak},
    thread,
    time::Duration,
};

use bytes::Bytes;
use fjall::{AbstractTree as _, Keyspace, Slice};
use quorate_core::{
    effect::api::Compaction,
    model::key::successor,
    storage::{BucketId, Table, Unreadable, gap::Gap, pieces, scan::bucket_of},
};

use super::{
    buckets::{Buckets, Merge, entry_bytes},
    database::is_damage,
    layout::{engine_key, engine_range, key_in_bucket, store_key},
    maintenance_queue::MaintenanceQueue,
    markers,
};
use crate::engine::{self, Bounds, Page};

/// The pause before a failed read is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// One of fjall's keys, and its value.
type Entry = (Slice, Slice);

/// A handle for reads, also while the writer commits. Clones share everything.
#[derive(Clone)]
pub struct FjallReader {
    /// The open fjall keyspace; none if reopening the database has failed. Every read holds this lock
    /// until it ends.
    keyspace: Arc<RwLock<Option<Keyspace>>>,
    reads: Arc<Mutex<OpenReads>>,
    buckets: Arc<Mutex<Buckets>>,
    /// True if this handle repeats the reads that the operating system has failed.
    waits_for_repair: bool,
    pub(super) gaps: Arc<RwLock<Vec<Gap>>>,
    pub(super) maintenance_queue: Arc<MaintenanceQueue>,
}

/// The reads in progress, in batches by their start. Each read holds a reference to its batch.
#[derive(Default)]
struct OpenReads {
    current: Arc<()>,
    earlier: Vec<Weak<()>>,
}

impl fmt::Debug for FjallReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallReader").finish_non_exhaustive()
    }
}

impl FjallReader {
    pub(super) fn new(keyspace: Keyspace) -> Self {
        Self {
            keyspace: Arc::new(RwLock::new(Some(keyspace))),
            reads: Arc::default(),
            buckets: Arc::default(),
            waits_for_repair: false,
            gaps: Arc::default(),
            maintenance_queue: Arc::default(),
        }
    }

    pub(super) const fn waiting_for_repair(mut self) -> Self {
        self.waits_for_repair = true;
        self
    }

    /// Reads one key, like [`Engine::get`](crate::Engine::get).
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        match self.get_entry(table, key)? {
            Some(head) if table == Table::Objects => {
                pieces::complete(key, head, |table, key| self.get_entry(table, key))
            }
            value => Ok(value),
        }
    }

    fn get_entry(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        let full_key = &engine_key(table, key)[..];

        let value = self.read_at(full_key, |keyspace| keyspace.get(full_key))?;
        if value.is_none() && table == Table::Objects {
            let gaps = self.gaps.read().unwrap_or_else(PoisonError::into_inner);
            gaps.iter().try_for_each(|gap| gap.check_absent(key))?;
        }
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Reads a range of keys in order, like [`Engine::scan`](crate::Engine::scan).
    pub fn scan(&self, table: Table, bounds: &Bounds) -> Result<Page, Unreadable> {
        if bounds.is_empty() || bounds.items_max == 0 {
            return Ok(Page::default());
        }
        if table == Table::Objects && bounds.only.is_none() {
            return self.scan_buckets(bounds);
        }
        let Some(markers_max) = bounds.markers_max else {
            return self.scan_all(table, bounds);
        };
        let range = engine_range(table, bounds);
        // Most scans are full after a few entries, so the horizon begins near and moves out in steps.
        let mut entries = bounds.items_max.saturating_add(1).saturating_mul(2);
        loop {
            entries = entries.min(markers_max);
            let horizon = self.read(|keyspace| {
                markers::horizon(keyspace, &range, bounds.reverse, entries, markers_max)
            })?;
            let Some(last) = horizon.map(|key| Bytes::copy_from_slice(store_key(&key))) else {
                return self.scan_all(table, bounds);
            };
            let mut near = bounds.clone();
            if bounds.reverse {
                near.start = last.clone();
            } else {
                near.end = successor(&last);
            }
            let Page { mut items, more } = self.scan_all(table, &near)?;
            if more || items.len() >= bounds.items_max {
                return Ok(Page { items, more: true });
            }
            if entries == markers_max {
                if items.last().is_none_or(|(key, _)| *key != last) {
                    items.push((last, Bytes::new()));
                }
                return Ok(Page { items, more: true });
            }
            entries = entries.saturating_mul(8);
        }
    }

    /// Scans, however many markers of deleted keys are in the way.
    fn scan_all(&self, table: Table, bounds: &Bounds) -> Result<Page, Unreadable> {
        let commits = self.buckets().commits();
        let page = self.read_range(table, bounds, |keyspace, entries| {
            engine::load_page(bounds, entries, |entry| load(keyspace, table, &entry))
        })?;
        let is_whole = table == Table::Objects && bounds.start.is_empty() && bounds.end.is_empty();
        if let Some(bucket) = bounds.only.filter(|_| is_whole && page.items.is_empty()) {
            self.buckets().forget(bucket, commits);
        }
        Ok(page)
    }

    /// Scans the records of all buckets.
    fn scan_buckets(&self, bounds: &Bounds) -> Result<Page, Unreadable> {
        let table = Table::Objects;
        loop {
            let merge = self.merge_buckets(bounds)?;
            let mut page = self.read_at(&engine_key(Table::Pieces, &bounds.start), |keyspace| {
                engine::load_page(bounds, merge.entries.iter().map(Ok), |entry| {
                    load(keyspace, table, entry)
                })
            })?;
            page.more |= merge.more;
            // If all these records were deleted meanwhile, the caller would have no key to go on from.
            if !(page.more && page.items.is_empty()) {
                return Ok(page);
            }
        }
    }

    /// Returns the first records of the range, without their pieces.
    fn merge_buckets(&self, bounds: &Bounds) -> Result<Merge, Unreadable> {
        let buckets = self.list_buckets()?;
        let density = self.buckets().density;
        let likely_end = density.and_then(|density| density.likely_end(bounds));
        let mut merge = Merge::new(bounds.clone());
        for end in likely_end.into_iter().chain([bounds.end.clone()]) {
            let complete = merge.entries.len();
            merge.bounds.end = end.clone();
            for bucket in &buckets {
                // A trim may have ended the page before this part of the range.
                if merge.bounds.is_empty() {
                    break;
                }
                merge.bounds.only = Some(*bucket);
                let read = self.read_range(Table::Objects, &merge.bounds, |_, entries| {
                    engine::fill_page(bounds, entries, |entry| Ok(Some(entry)), entry_bytes)
                });
                match read {
                    Ok((entries, more)) => merge.add(entries, more),
                    Err(error) => {
                        // Only the records before this part of the range are complete.
                        merge.entries.truncate(complete);
                        merge.more = true;
                        return if complete == 0 { Err(error) } else { Ok(merge) };
                    }
                }
            }
            merge.trim(None);
            if merge.more {
                let density = merge.density();
                self.buckets().density = density;
                break;
            }
            merge.bounds.start = end;
        }
        Ok(merge)
    }

    /// Returns the buckets that may have records. The first call finds them, with one seek for each.
    fn list_buckets(&self) -> Result<Vec<BucketId>, Unreadable> {
        if let Some(buckets) = self.buckets().list() {
            return Ok(buckets);
        }
        let mut found = Vec::new();
        let mut next = Some(0);
        while let Some(id) = next {
            let start = key_in_bucket(Table::Objects, BucketId(id), &[]);
            let first = self.read_at(&start, |keyspace| {
                let mut rest = keyspace.range(start.clone()..vec![Table::Objects as u8 + 1]);
                rest.next().map(fjall::Guard::key).transpose()
            })?;
            let bucket = first.map(|key| bucket_of(store_key(&key)));
            found.extend(bucket);
            next = bucket.and_then(|bucket| bucket.0.checked_add(1));
        }
        let mut buckets = self.buckets();
        buckets.complete(found);
        Ok(buckets.list().unwrap_or_default())
    }

    pub(super) fn buckets(&self) -> MutexGuard<'_, Buckets> {
        self.buckets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes the entries of a table or of one bucket to `read`, in the order of the scan.
    fn read_range<T>(
        &self,
        table: Table,
        bounds: &Bounds,
        read: impl Fn(&Keyspace, &mut dyn Iterator<Item = fjall::Result<Entry>>) -> fjall::Result<T>,
    ) -> Result<T, Unreadable> {
        let range = engine_range(table, bounds);
        let first = if bounds.reverse {
            &range.end
        } else {
            &range.start
        };
        self.read_at(first, |keyspace| {
            let entries = engine::in_order(keyspace.range(range.clone()), bounds.reverse);
            read(keyspace, &mut entries.map(fjall::Guard::into_inner))
        })
    }

    /// Returns the number of SSTables in each level, from level 0 on.
    pub fn tables_by_level(&self) -> Vec<usize> {
        let count = |keyspace: &Keyspace| {
            (0..)
                .map_while(|level| keyspace.tree.level_table_count(level))
                .collect()
        };
        self.read(count).unwrap_or_default()
    }

    /// Returns the bytes that compacted SSTables keep in memory beside the block cache: the top levels of
    /// their indexes and filters. They grow with the data.
    pub fn resident_index_bytes(&self) -> u64 {
        let sum = |keyspace: &Keyspace| {
            let version = keyspace.tree.current_version();
            let sizes = version.iter_tables().filter_map(|table| {
                Some(u64::from(
                    table.regions.filter_tli?.size() + table.regions.tli.size(),
                ))
            });
            sizes.sum()
        };
        self.read(sum).unwrap_or(0)
    }

    /// Returns the disk space in use, like [`Engine::disk_bytes`](crate::Engine::disk_bytes).
    pub fn disk_bytes(&self) -> u64 {
        // Leave out the journals, because their files are preallocated and mostly unused.
        let bytes = |space: &Keyspace| space.disk_space() + space.tree.active_memtable().size();
        self.read(bytes).unwrap_or(0)
    }

    /// Returns the ranges of tokens in which records may be missing, because damaged blocks were
    /// dropped.
    pub fn gaps(&self) -> Vec<Gap> {
        let gaps = self.gaps.read().unwrap_or_else(PoisonError::into_inner);
        gaps.clone()
    }

    /// Asks the maintenance thread for a compaction. `wish` numbers the request; a number that is not
    /// higher than all earlier ones has no effect.
    pub fn compact(&self, wish: u64) {
        self.maintenance_queue
            .change(|state| state.wished = state.wished.max(wish));
    }

    /// While `is_deferred`, the store reclaims space only on request, or on a nearly full disk. Reclaiming
    /// may reopen the store, and reads and writes then wait for seconds.
    pub fn defer_reclaiming(&self, is_deferred: bool) {
        self.maintenance_queue.state().is_deferred = is_deferred;
    }

    /// Unless `is_allowed`, a large store waits before it reopens to reclaim space. A nearly full disk does
    /// not wait. At first it is allowed.
    pub fn set_reopen_allowed(&self, is_allowed: bool) {
        self.maintenance_queue.state().must_not_reopen = !is_allowed;
    }

    /// Returns the progress of the compactions requested with [`compact`](Self::compact).
    pub fn compaction(&self) -> Compaction {
        self.maintenance_queue.state().compaction.clone()
    }

    /// Returns a test of whether all reads that are in progress now have ended. It holds up no read.
    pub(super) fn present_reads(&self) -> impl Fn() -> bool + use<> {
        let mut reads = self.reads();
        let batch = Arc::downgrade(&mem::take(&mut reads.current));
        reads.earlier.push(batch);
        reads.earlier.retain(|batch| batch.strong_count() > 0);
        let present = reads.earlier.clone();
        move || present.iter().all(|batch| batch.strong_count() == 0)
    }

    fn reads(&self) -> MutexGuard<'_, OpenReads> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the end of all reads, and keeps new ones waiting.
    pub(super) fn exclude_reads(&self) -> RwLockWriteGuard<'_, Option<Keyspace>> {
        self.keyspace
            .write()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Keyspace) -> T) -> Result<T, Unreadable> {
        let _batch = self.reads().current.clone();
        let keyspace = self.keyspace.read().unwrap_or_else(PoisonError::into_inner);
        keyspace.as_ref().map(read).ok_or_else(|| Unreadable {
            reason: "the store could not be reopened".to_owned(),
        })
    }

    /// Runs a read that begins at `key`, and tells the maintenance thread if it fails.
    fn read_at<T>(
        &self,
        key: &[u8],
        read: impl Fn(&Keyspace) -> fjall::Result<T>,
    ) -> Result<T, Unreadable> {
        loop {
            let error = match self.read(&read)? {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            self.maintenance_queue
                .change(|state| state.suspect = Some(key.to_vec()));
            // The node overwrites an unreadable record with the copies of other replicas, which may be
            // older. So an error that may pass must look like a slow disk, not like damage.
            if is_damage(&error) || !self.waits_for_repair {
                let reason = error.to_string();
                return Err(Unreadable { reason });
            }
            thread::sleep(RETRY_PAUSE);
        }
    }
}

/// Returns the store key and the whole value of a scanned entry. `None` if it has been deleted since.
fn load(
    keyspace: &Keyspace,
    table: Table,
    (key, value): &Entry,
) -> fjall::Result<Option<(Bytes, Bytes)>> {
    let key = store_key(key);
    let value = with_pieces(keyspace, table, key, value)?;
    Ok(value.map(|value| (Bytes::copy_from_slice(key), value)))
}

/// Returns a scanned value, with its pieces if it is a record. `None` if the record has been deleted since.
fn with_pieces(
    keyspace: &Keyspace,
    table: Table,
    key: &[u8],
    value: &[u8],
) -> fjall::Result<Option<Bytes>> {
    let head = Bytes::copy_from_slice(value);
    if table != Table::Objects {
        return Ok(Some(head));
    }
    let get = |table, key: &[u8]| {
        let value = keyspace.get(&engine_key(table, key)[..])?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    };
    match pieces::complete(key, head.clone(), get) {
        // The head alone tells the node which record is damaged. Its read of that key calls the maintenance
        // thread.
        Err(error) if is_damage(&error) => Ok(Some(head)),
        record => record,
    }
}
