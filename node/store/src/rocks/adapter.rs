//! Reads and writes RocksDB's database, and turns its errors and write stalls into those of the store.

use std::{
    mem,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use rocksdb::{DB, ErrorKind, WriteBatch, WriteOptions};

use super::{
    database::{COMMIT_COUNT_KEY, Database},
    error_class::{self, ErrorClass},
    garbage_estimate::GarbageEstimate,
    settings::{level_0_trigger, level_0_trigger_range},
};
use crate::{
    data_directory::DataDirectory,
    disk::{
        deleted_wal_detector::DeletedWalDetector,
        engine_adapter::{
            CommitBatch, EngineAdapter, EngineReadView, ReadError, read_commit_number,
        },
        key_layout::LAST_COMMIT_NUMBER_KEY,
        maintenance::{SharedMaintenanceState, WriteError},
        statistics::{Statistics, WriteStallTracker},
    },
    engine::{CommitError, SyncMode},
    options::{DiskOptions, MIB},
};

/// How often the writer checks whether a write stop has ended.
const WRITE_STALL_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The RocksDB database of a store, which the maintenance thread may close and reopen.
pub(super) struct RocksAdapter {
    database: RwLock<Database>,
    /// The value of [`COMMIT_COUNT_KEY`].
    last_commit: AtomicU64,
    /// The number of files at which the open database merges level 0.
    level_0_trigger: AtomicU64,
    garbage: Mutex<GarbageEstimate>,
    wal: Mutex<DeletedWalDetector>,
    /// The data directory.
    pub(super) dir: PathBuf,
    pub(super) engine_dir: PathBuf,
    pub(super) options: DiskOptions,
    pub(super) queue: SharedMaintenanceState,
    pub(super) stalls: WriteStallTracker,
}

impl RocksAdapter {
    /// Returns the adapter of a closed database, whose last commit has the number `sequence`.
    pub(super) fn new(directory: &DataDirectory, options: DiskOptions, sequence: u64) -> Self {
        let engine_dir = directory.engine_path();
        Self {
            database: RwLock::default(),
            last_commit: sequence.into(),
            level_0_trigger: AtomicU64::default(),
            garbage: GarbageEstimate::read(&engine_dir).into(),
            wal: DeletedWalDetector::new(engine_dir.clone(), "log").into(),
            dir: directory.path().to_owned(),
            engine_dir,
            options,
            queue: SharedMaintenanceState::default(),
            stalls: WriteStallTracker::default(),
        }
    }

    /// Returns the number of the last commit that the database holds.
    pub(super) fn last_commit_number(&self) -> u64 {
        self.last_commit.load(Ordering::Relaxed)
    }

    pub(super) fn database(&self) -> Database {
        self.database.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn replace_database(&self, new: Database) -> Database {
        self.level_0_trigger.store(*level_0_trigger_range(self.options).start(), Ordering::Relaxed);
        mem::replace(&mut self.database.write().unwrap_or_else(PoisonError::into_inner), new)
    }

    /// Returns the database if it is writable.
    pub(super) fn writable_db(&self) -> Result<Arc<DB>, WriteError> {
        match self.database() {
            Database::Writable(db) => Ok(db),
            _ if self.queue.lock_state().repair_request.is_some() => Err(WriteError::NeedsRepair),
            Database::ReadOnly(_) | Database::Closed => Err(WriteError::Error(CommitError::Full)),
        }
    }

    /// Closes the database once the running reads have ended. Further reads wait until it is reopened.
    pub(super) fn close_database(&self) {
        self.replace_deleted_wal();
        let old = self.replace_database(Database::Closed);
        while old.rocksdb_handle().is_ok_and(|db| Arc::strong_count(db) > 1) {
            thread::sleep(WRITE_STALL_POLL_INTERVAL);
        }
    }

    pub(super) fn reopen_read_only(&self) -> Result<(), ReadError> {
        self.close_database();
        let database = Database::open_read_only(&self.engine_dir, self.options)?;
        if read_commit_number(&database, &LAST_COMMIT_NUMBER_KEY)
            .is_ok_and(|found| found != self.last_commit_number())
        {
            return Err(self.fail_on_lost_commits());
        }
        self.replace_database(database);
        Ok(())
    }

    /// Opens the database for writing, which clears a background error. If that fails, opens it read-only.
    /// The caller must prevent concurrent commits.
    pub(super) fn reopen(&self) -> Result<(), ReadError> {
        self.queue.check_store_running().map_err(|error| ReadError::Io(error.to_string()))?;
        self.close_database();
        let opened = Database::open(&self.engine_dir, self.options).and_then(|database| {
            for key in [&LAST_COMMIT_NUMBER_KEY[..], &COMMIT_COUNT_KEY] {
                if read_commit_number(&database, key)? != self.last_commit_number() {
                    return Err(self.fail_on_lost_commits());
                }
            }
            self.replace_database(database);
            Ok(())
        });
        if opened.is_err() && self.queue.check_not_failed().is_ok() {
            // The first error is the more informative one.
            let _ = self.reopen_read_only();
        }
        // Start to watch the new WAL for deletion.
        self.replace_deleted_wal();
        opened
    }

    /// Fails the store, so that the next start reports the loss.
    fn fail_on_lost_commits(&self) -> ReadError {
        let failure =
            self.queue.mark_store_failed("reopening", &"the WAL does not end at the last commit");
        ReadError::Io(failure.to_string())
    }

    /// If the WAL has been deleted, flushes the memtable, which starts a new one.
    pub(super) fn replace_deleted_wal(&self) {
        let mut wal = self.wal.lock().unwrap_or_else(PoisonError::into_inner);
        if !wal.is_deleted() {
            return;
        }
        // Write a no-op first, because RocksDB does not flush an empty memtable.
        let flush =
            |db: Arc<DB>| db.merge(COMMIT_COUNT_KEY, [0; 8]).and_then(|()| db.flush()).is_ok();
        // A database that cannot flush accepts no commits either, so a copy of its WAL stays complete.
        if !self.writable_db().is_ok_and(flush)
            && let Err(error) = wal.restore_deleted_wal()
        {
            tracing::error!(%error, "cannot save the deleted write-ahead log; do not stop this node");
        }
    }

    /// Writes the batch that `build` returns, and waits if flushes or compactions are behind.
    fn write_batch_blocking(
        &self,
        build: impl Fn() -> WriteBatch,
        persist: SyncMode,
    ) -> Result<(), WriteError> {
        let mut options = WriteOptions::new();
        options.set_sync(persist == SyncMode::Now);
        options.set_no_slowdown(true);
        match self.writable_db()?.write_opt(build(), &options) {
            Err(error) if error.kind() == ErrorKind::Incomplete => {}
            outcome => {
                return outcome.map_err(|error| self.on_write_error("commit", error.as_ref()));
            }
        }
        self.stalls.time_write_stall(|| {
            let errors = self.int_property("background-errors");
            // Wait here, because RocksDB would wait for ever if its compactions lack disk space.
            while self.int_property("is-write-stopped") > 0 {
                self.check_background_error()?;
                if self.int_property("background-errors") > errors {
                    return Err(WriteError::Error(CommitError::Full));
                }
                thread::sleep(WRITE_STALL_POLL_INTERVAL);
            }
            options.set_no_slowdown(false);
            let outcome = self.writable_db()?.write_opt(build(), &options);
            outcome.map_err(|error| self.on_write_error("commit", error.as_ref()))
        })
    }

    /// Fails if an error in the background has stopped writes. Only a write reveals that error.
    pub(super) fn check_background_error(&self) -> Result<(), WriteError> {
        self.queue.check_not_failed()?;
        let mut options = WriteOptions::new();
        options.disable_wal(true);
        options.set_no_slowdown(true);
        match self.writable_db()?.write_opt(WriteBatch::new(), &options) {
            Err(error) if error.kind() != ErrorKind::Incomplete => {
                Err(self.on_write_error("a compaction or a flush", error.as_ref()))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Classifies a write error. The store fails permanently, unless the disk is full or a repair can help.
    pub(super) fn on_write_error(&self, operation: &str, error: &str) -> WriteError {
        match ErrorClass::from_message(error) {
            ErrorClass::NoSpace => WriteError::Error(CommitError::Full),
            ErrorClass::Other => self.queue.mark_store_failed(operation, &error),
            ErrorClass::Corrupt | ErrorClass::BadSector => self.queue.request_repair(&[], error),
        }
    }

    fn property(&self, name: &str) -> Option<String> {
        self.database().rocksdb_handle().ok()?.property_value(&format!("rocksdb.{name}")).ok()?
    }

    pub(super) fn int_property(&self, name: &str) -> u64 {
        self.property(name).and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Returns the number of SSTables and their bytes, rounded to MiB, for each level.
    fn lsm_level_sizes(&self) -> Vec<(usize, u64)> {
        let table = self.property("levelstats");
        let level = |row: &str| {
            let mut cells = row.split_whitespace().skip(1);
            Some((cells.next()?.parse().ok()?, cells.next()?.parse::<u64>().ok()? * MIB))
        };
        table.unwrap_or_default().lines().filter_map(level).collect()
    }

    /// Adapts the size of level 0 to that of the store. On a nearly full disk, keeps it small, because
    /// merging it needs as much free space.
    pub(super) fn adjust_level_0_trigger(&self, is_disk_low: bool) {
        let trigger = if is_disk_low {
            Some(*level_0_trigger_range(self.options).start())
        } else {
            level_0_trigger(self.options, &self.lsm_level_sizes())
        };
        if let Some(trigger) = trigger
            && let Ok(db) = self.writable_db()
            && self.level_0_trigger.swap(trigger, Ordering::Relaxed) != trigger
        {
            // An error only means that RocksDB could not save the option in a file that is never read.
            let _ = db.set_options(&[("level0_file_num_compaction_trigger", &trigger.to_string())]);
        }
    }

    pub(super) fn lock_garbage_estimate(&self) -> MutexGuard<'_, GarbageEstimate> {
        self.garbage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EngineAdapter for RocksAdapter {
    fn read_view(&self) -> Box<dyn EngineReadView + '_> {
        Box::new(self.database())
    }

    fn needs_repair(&self, error: &ReadError) -> bool {
        error_class::needs_repair(error)
    }

    fn write(&self, batch: &CommitBatch<'_>, persist: SyncMode) -> Result<(), WriteError> {
        // The commit number rises by one, except that a commit recording a loss skips the lost numbers.
        let step = batch.sequence.wrapping_sub(self.last_commit_number());
        let sizes =
            batch.changes.iter().map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len) + 16);
        let bytes = sizes.sum();
        let build = || {
            let mut native = WriteBatch::with_capacity_bytes(bytes);
            for (key, value) in &batch.changes {
                match value {
                    Some(value) => native.put(key, value),
                    None => native.delete(key),
                }
            }
            native.merge(COMMIT_COUNT_KEY, step.to_le_bytes());
            native
        };
        let freed = self.lock_garbage_estimate().estimate_freed_bytes(&*self.writable_db()?, batch);
        self.write_batch_blocking(build, persist)?;
        self.last_commit.store(batch.sequence, Ordering::Relaxed);
        self.lock_garbage_estimate().record_batch_garbage(freed, bytes);
        Ok(())
    }

    fn position(&self) -> Option<u64> {
        self.writable_db().ok().map(|db| db.latest_sequence_number())
    }

    fn sync(&self) -> Result<(), WriteError> {
        // A synced write covers all earlier ones. `flush_wal` would turn a full disk into a fatal error.
        self.write_batch_blocking(WriteBatch::new, SyncMode::Now)
    }

    fn compaction_headroom(&self) -> u64 {
        // Deletes free nothing until they leave level 0, which is merged with the whole base level.
        let base = self.int_property("base-level");
        let merged = (0..).zip(self.lsm_level_sizes()).take_while(|(level, _)| *level <= base);
        merged.map(|(_, (_, bytes))| bytes).sum()
    }

    fn disk_bytes(&self) -> u64 {
        self.int_property("live-sst-files-size") + self.int_property("cur-size-all-mem-tables")
    }

    fn statistics(&self) -> Statistics {
        Statistics {
            tables_by_level: self.lsm_level_sizes().into_iter().map(|(tables, _)| tables).collect(),
            pending_compaction_bytes: self.int_property("estimate-pending-compaction-bytes"),
            // The memtables are charged to the cache.
            memory_bytes: self.int_property("block-cache-usage"),
            ..self.stalls.statistics()
        }
    }

    fn maintenance_state(&self) -> &SharedMaintenanceState {
        &self.queue
    }

    fn close(&self) {
        self.replace_deleted_wal();
        if let Ok(db) = self.writable_db() {
            db.cancel_all_background_work(true);
        }
    }
}
