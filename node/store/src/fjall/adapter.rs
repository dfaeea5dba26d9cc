//! Reads and writes fjall's database, paces commits, and reopens the database for the maintenance thread.

use std::{
    io, iter, mem,
    ops::Range,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, Weak,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use bytes::Bytes;
use fjall::{AbstractTree as _, Database, Keyspace, PersistMode, Readable as _, Snapshot};

use super::{
    database::{self, is_corruption},
    rebuild_sstable_index, tombstone_scan_limit,
};
use crate::{
    data_directory::free_bytes,
    disk::{
        deleted_wal_detector::DeletedWalDetector,
        engine_adapter::{CommitBatch, EngineAdapter, EngineReadView, Entries, ReadError},
        key_layout::LAST_COMMIT_NUMBER_KEY,
        maintenance::{SharedMaintenanceState, WriteError},
        statistics::{Statistics, WriteStallTracker},
        writer::Writer,
    },
    engine::{self, CommitError, SyncMode},
    options::{DiskOptions, MIB},
};

/// How often the writer checks whether a memtable has been written to disk.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Commits slow down when level 0 has more runs than this.
const L0_WRITE_SLOWDOWN_TRIGGER: usize = 16;
/// Commits wait while level 0 has this many runs. At 30, fjall would wait by itself, and possibly for ever:
/// only a flush starts its compactions.
const L0_WRITE_STOP_TRIGGER: usize = 27;
/// The delay for each byte, times the square of the runs above `L0_WRITE_SLOWDOWN_TRIGGER`.
const THROTTLE_NANOS_PER_BYTE: usize = 2;
const THROTTLE_DELAY_MAX: Duration = Duration::from_millis(250);

/// A fjall database, which the maintenance thread may close and reopen.
pub(super) struct FjallAdapter {
    /// The handles for writes. None after closing, or if reopening has failed.
    write_handles: Mutex<Option<(Database, Keyspace)>>,
    /// The handle for reads. Every read holds this lock until it ends.
    read_handle: RwLock<Option<Keyspace>>,
    reads: Mutex<ReadsInProgress>,
    /// The number of the last commit that the database holds.
    pub(super) last_commit: AtomicU64,
    /// True if commits were already missing from the journals at startup. That loss has been reported.
    pub(super) had_missing_commits: bool,
    path: PathBuf,
    wal: Mutex<DeletedWalDetector>,
    pub(super) options: DiskOptions,
    pub(super) queue: SharedMaintenanceState,
    stalls: WriteStallTracker,
}

/// The reads in progress, grouped by when they began. Each read holds a reference to its group.
#[derive(Default)]
struct ReadsInProgress {
    current: Arc<()>,
    earlier: Vec<Weak<()>>,
    /// While a batch is being written, the snapshot that new reads use. One taken meanwhile could include
    /// a part of the batch, because a flush or compaction that ends makes its sequence number visible.
    before_batch: Option<Snapshot>,
}

/// One read in progress.
struct ReadGuard<'a> {
    /// `None` if the database is closed, so that no batch can be written during the read.
    snapshot: Option<Snapshot>,
    keyspace: RwLockReadGuard<'a, Option<Keyspace>>,
    _group: Arc<()>,
}

impl FjallAdapter {
    pub(super) fn new(handles: (Database, Keyspace), path: PathBuf, options: DiskOptions) -> Self {
        Self {
            read_handle: RwLock::new(Some(handles.1.clone())),
            write_handles: Mutex::new(Some(handles)),
            reads: Mutex::default(),
            last_commit: AtomicU64::default(),
            had_missing_commits: false,
            wal: DeletedWalDetector::new(path.clone(), "jnl").into(),
            path,
            options,
            queue: SharedMaintenanceState::default(),
            stalls: WriteStallTracker::default(),
        }
    }

    fn lock_write_handles(&self) -> MutexGuard<'_, Option<(Database, Keyspace)>> {
        self.write_handles.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Only the writer and the maintenance thread may call this: a handle keeps the database from reopening.
    pub(super) fn database_and_keyspace(&self) -> Result<(Database, Keyspace), WriteError> {
        let closed = || WriteError::Error(CommitError::Failed("the store is closed".to_owned()));
        self.lock_write_handles().clone().ok_or_else(closed)
    }

    fn begin_read(&self) -> ReadGuard<'_> {
        // This lock comes first, so that the snapshot belongs to the same database.
        let keyspace = self.read_handle.read().unwrap_or_else(PoisonError::into_inner);
        let reads = self.lock_reads_in_progress();
        let latest = || self.lock_write_handles().as_ref().map(|(db, _)| db.snapshot());
        let snapshot = reads.before_batch.clone().or_else(latest);
        ReadGuard { snapshot, keyspace, _group: reads.current.clone() }
    }

    pub(super) fn read_with_keyspace<T>(
        &self,
        read: impl FnOnce(&Keyspace) -> T,
    ) -> Result<T, ReadError> {
        self.begin_read().keyspace().map(read)
    }

    /// Returns a predicate that becomes true once all reads now in progress have ended. Blocks no reads.
    pub(super) fn active_reads_barrier(&self) -> impl Fn() -> bool + use<> {
        let mut reads = self.lock_reads_in_progress();
        let batch = Arc::downgrade(&mem::take(&mut reads.current));
        reads.earlier.push(batch);
        reads.earlier.retain(|batch| batch.strong_count() > 0);
        let present = reads.earlier.clone();
        move || present.iter().all(|batch| batch.strong_count() == 0)
    }

    fn lock_reads_in_progress(&self) -> MutexGuard<'_, ReadsInProgress> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// True if a compaction or a flush has failed.
    pub(super) fn has_background_error(&self) -> bool {
        self.database_and_keyspace().is_ok_and(|(db, _)| db.persist(PersistMode::Buffer).is_err())
    }

    /// Fails, and requests a repair, if a compaction or a flush has failed.
    pub(super) fn check_background_error(&self) -> Result<(), WriteError> {
        if self.has_background_error() {
            Err(self.queue.request_repair(&[], &WriteError::NeedsRepair))
        } else {
            Ok(())
        }
    }

    /// Returns whether the disk has space to journal this many bytes, and to flush the memtables. fjall
    /// cannot recover from a failed write to its journal.
    pub(super) fn has_disk_space(&self, bytes: usize) -> bool {
        let buffered = self.database_and_keyspace().map_or(0, |(db, _)| db.write_buffer_size());
        !free_bytes(&self.path).is_ok_and(|free| free < 2 * bytes as u64 + buffered + MIB)
    }

    pub(super) fn lock_wal_detector(&self) -> MutexGuard<'_, DeletedWalDetector> {
        self.wal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the database, calls `change` while nobody uses its files, and opens it with this many
    /// threads. Reads wait meanwhile. The caller holds the writer, and no handle of the database or its
    /// tables.
    pub(super) fn reopen(
        &self,
        writer: &Writer,
        workers: usize,
        change: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), WriteError> {
        self.queue.check_not_failed()?;
        // A closed store stays closed.
        self.database_and_keyspace()?;
        self.try_reopen(writer, workers, change)
            .map_err(|error| self.queue.mark_store_failed("reopening", &error))
    }

    fn try_reopen(
        &self,
        writer: &Writer,
        workers: usize,
        change: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        // Closing the database waits for running compactions. Reads continue meanwhile.
        self.close();
        // Check the journals first: fjall would silently drop everything after corruption in one. Fail
        // instead, so that the next start reports the loss.
        let audit = database::audit_journals(&self.path)?;
        let last_commit = self.last_commit.load(Ordering::Relaxed);
        let is_short = audit.last_commit.is_some_and(|last| last != last_commit);
        if is_short
            || audit.torn_tail.is_some()
            || (audit.missing_commits.is_some() && !self.had_missing_commits)
        {
            return Err(io::Error::other("a journal is corrupt"));
        }
        let mut read_handle = self.read_handle.write().unwrap_or_else(PoisonError::into_inner);
        *read_handle = None;
        change()?;
        let opened = rebuild_sstable_index::open_and_rebuild_bad_indexes(
            &writer.directory,
            self.options,
            workers,
        );
        let opened = opened.ok_or_else(|| io::Error::other("the engine panicked"))?;
        let (db, keyspace) = opened.map_err(io::Error::other)?;
        let number = last_commit.to_le_bytes();
        if last_commit > 0
            && keyspace
                .get(LAST_COMMIT_NUMBER_KEY)
                .is_ok_and(|found| found.as_deref() != Some(&number))
        {
            return Err(io::Error::other("a journal is missing"));
        }
        *read_handle = Some(keyspace.clone());
        *self.lock_write_handles() = Some((db, keyspace));
        Ok(())
    }

    /// Compacts until level 0 has fewer than `L0_WRITE_STOP_TRIGGER` runs.
    fn compact_l0_below_stop_trigger(
        &self,
        db: &Database,
        keyspace: &Keyspace,
    ) -> Result<(), WriteError> {
        while keyspace.tree.l0_run_count() >= L0_WRITE_STOP_TRIGGER {
            self.check_background_error()?;
            match database::compact_once(db, keyspace).map_err(fjall::Error::Storage) {
                Ok(()) => thread::sleep(FLUSH_POLL_INTERVAL),
                Err(error) if is_corruption(&error) => {
                    return Err(self.queue.request_repair(&[], &error));
                }
                Err(error) => return Err(self.queue.mark_store_failed("a compaction", &error)),
            }
        }
        Ok(())
    }

    fn await_flush(&self, keyspace: &Keyspace) -> Result<(), WriteError> {
        while keyspace.sealed_memtable_count() > 0 {
            self.check_background_error()?;
            thread::sleep(FLUSH_POLL_INTERVAL);
        }
        Ok(())
    }

    fn on_write_error(&self, operation: &str, error: &fjall::Error) -> WriteError {
        if matches!(error, fjall::Error::Poisoned) {
            return self.queue.request_repair(&[], &WriteError::NeedsRepair);
        }
        self.queue.mark_store_failed(operation, error)
    }
}

impl EngineAdapter for FjallAdapter {
    fn read_view(&self) -> Box<dyn EngineReadView + '_> {
        Box::new(self.begin_read())
    }

    fn throttle_write(&self, bytes: usize) -> Result<(), WriteError> {
        let (db, keyspace) = self.database_and_keyspace()?;
        if !self.has_disk_space(bytes) {
            return Err(WriteError::Error(CommitError::Full));
        }
        // Slow commits down gradually as level 0 grows, to avoid one long write stall.
        let excess = keyspace.tree.l0_run_count().saturating_sub(L0_WRITE_SLOWDOWN_TRIGGER);
        if excess > 0 {
            let nanos = bytes.saturating_mul(excess * excess * THROTTLE_NANOS_PER_BYTE);
            self.stalls.time_write_stall(|| {
                thread::sleep(Duration::from_nanos(nanos as u64).min(THROTTLE_DELAY_MAX));
                self.compact_l0_below_stop_trigger(&db, &keyspace)
            })?;
        }
        if keyspace.tree.active_memtable().size() < self.options.memtable_bytes_max {
            return Ok(());
        }
        // Wait for the previous memtable, so that memtables do not pile up in memory.
        if keyspace.sealed_memtable_count() > 0 {
            self.stalls.time_write_stall(|| self.await_flush(&keyspace))?;
        }
        let replaced = keyspace.rotate_memtable().map(drop);
        replaced.map_err(|error| self.on_write_error("replacing a memtable", &error))
    }

    fn write(&self, batch: &CommitBatch<'_>, persist: SyncMode) -> Result<(), WriteError> {
        let (db, keyspace) = self.database_and_keyspace()?;
        let mode = match persist {
            SyncMode::Now => PersistMode::SyncData,
            SyncMode::Later => PersistMode::Buffer,
        };
        self.lock_reads_in_progress().before_batch = Some(db.snapshot());
        let mut native =
            fjall::OwnedWriteBatch::with_capacity(db, batch.changes.len()).durability(Some(mode));
        for (key, value) in &batch.changes {
            match value {
                Some(value) => native.insert(&keyspace, &key[..], *value),
                None => native.remove(&keyspace, &key[..]),
            }
        }
        let committed = native.commit();
        self.lock_reads_in_progress().before_batch = None;
        committed.map_err(|error| self.on_write_error("commit", &error))?;
        self.last_commit.store(batch.sequence, Ordering::Relaxed);
        Ok(())
    }

    fn position(&self) -> Option<u64> {
        let (_, keyspace) = self.database_and_keyspace().ok()?;
        // The memtables have the newest entries, so a commit need not look at every SSTable.
        let tree = &keyspace.tree;
        tree.get_highest_memtable_seqno().or_else(|| tree.get_highest_persisted_seqno())
    }

    fn sync(&self) -> Result<(), WriteError> {
        let synced = self.database_and_keyspace()?.0.persist(PersistMode::SyncData);
        synced.map_err(|error| self.on_write_error("sync", &error))
    }

    fn disk_bytes(&self) -> u64 {
        // Leave out the journals, because their files are preallocated and mostly unused.
        let bytes = |space: &Keyspace| space.disk_space() + space.tree.active_memtable().size();
        self.read_with_keyspace(bytes).unwrap_or(0)
    }

    fn statistics(&self) -> Statistics {
        let mut statistics = self.stalls.statistics();
        if let Some((db, keyspace)) = &*self.lock_write_handles() {
            let tree = &keyspace.tree;
            statistics.tables_by_level =
                (0..).map_while(|level| tree.level_table_count(level)).collect();
            statistics.memory_bytes = db.write_buffer_size() + tree.tree_config().cache.size();
        }
        statistics
    }

    fn maintenance_state(&self) -> &SharedMaintenanceState {
        &self.queue
    }

    fn close(&self) {
        let mut wal = self.lock_wal_detector();
        let is_wal_deleted = wal.is_deleted();
        if is_wal_deleted && let Ok((_, keyspace)) = self.database_and_keyspace() {
            // Older journals may be gone too, and only the newest one can be restored.
            if let Err(error) = keyspace.tree.flush_active_memtable(0) {
                self.queue.mark_store_failed("saving the deleted write-ahead log", &error);
            }
        }
        // Release the lock before the wait for compactions.
        let handles = self.lock_write_handles().take();
        drop(handles);
        if is_wal_deleted && let Err(error) = wal.restore_deleted_wal() {
            self.queue.mark_store_failed("saving the deleted write-ahead log", &error);
        }
    }
}

impl ReadGuard<'_> {
    fn keyspace(&self) -> Result<&Keyspace, ReadError> {
        let closed = || ReadError::Corrupt("the store could not be reopened".to_owned());
        self.keyspace.as_ref().ok_or_else(closed)
    }
}

impl EngineReadView for ReadGuard<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        let keyspace = self.keyspace()?;
        let value = match &self.snapshot {
            Some(snapshot) => snapshot.get(keyspace, key)?,
            None => keyspace.get(key)?,
        };
        Ok(value.as_deref().map(Bytes::copy_from_slice))
    }

    fn range(&self, range: Range<Vec<u8>>, reverse: bool) -> Entries<'_> {
        let copy = |entry: fjall::Guard| {
            let (key, value) = entry.into_inner()?;
            Ok((Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)))
        };
        let entries = match (self.keyspace(), &self.snapshot) {
            (Ok(keyspace), Some(snapshot)) => snapshot.range(keyspace, range),
            (Ok(keyspace), None) => keyspace.range(range),
            (Err(error), _) => return Box::new(iter::once(Err(error))),
        };
        Box::new(engine::reverse_if_descending_scan(entries, reverse).map(copy))
    }

    fn tombstone_limited_scan_end(
        &self,
        range: &Range<Vec<u8>>,
        reverse: bool,
        entries: usize,
        markers_max: usize,
    ) -> Option<Bytes> {
        let key = tombstone_scan_limit::scan_stop_key(
            self.keyspace.as_ref()?,
            range,
            reverse,
            entries,
            markers_max,
        )?;
        Some(Bytes::copy_from_slice(&key))
    }
}

impl From<fjall::Error> for ReadError {
    fn from(error: fjall::Error) -> Self {
        if is_corruption(&error) {
            Self::Corrupt(error.to_string())
        } else {
            Self::Io(error.to_string())
        }
    }
}
