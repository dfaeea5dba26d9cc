//! Reads and writes RocksDB's database, and turns its errors and write stalls into those of the store.

use std::{
    iter, mem,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use bytes::Bytes;
use rocksdb::{DB, ErrorKind, ReadOptions, WriteBatch, WriteOptions};

use super::{
    fault::{self, Fault},
    garbage::Garbage,
    settings,
};
use crate::{
    directory::Directory,
    disk::{
        adapter::{Adapter, Batch, Entries, ReadError, View, read_number},
        layout::SEQUENCE_KEY,
        maintenance::{Halt, MaintenanceQueue},
        statistics::{Stalls, Statistics},
        writer::SharedWriter,
    },
    engine::{CommitError, Persist},
    options::{DiskOptions, MIB},
};

/// Each batch adds to this key with a merge operand. The sum equals the last commit number unless a batch is
/// missing.
const COUNTER_KEY: [u8; 2] = [0, 0];
/// How often the writer checks whether a write stop has ended.
const STOP_POLL: Duration = Duration::from_millis(2);
/// How long the disk must fail a read before the store fails.
pub(super) const BAD_SECTOR_WAIT: Duration = Duration::from_secs(20);

/// An open RocksDB database.
pub(super) struct Rocks {
    /// `None` while the database is being reopened after a full disk.
    db: RwLock<Option<Arc<DB>>>,
    /// The value of [`COUNTER_KEY`].
    counted: AtomicU64,
    garbage: Mutex<Garbage>,
    /// The data directory.
    pub(super) dir: PathBuf,
    pub(super) options: DiskOptions,
    pub(super) queue: MaintenanceQueue,
    stalls: Stalls,
    is_corrupt: bool,
}

/// One read in progress.
struct Read(Option<Arc<DB>>);

/// Returns the database, with the values of [`SEQUENCE_KEY`] and [`COUNTER_KEY`].
fn open_database(
    path: &Path,
    options: DiskOptions,
    is_corrupt: bool,
) -> Result<(Read, [u64; 2]), ReadError> {
    let mut settings = settings::derive(options)?;
    // A compaction that met the corrupt block would stop all writes.
    settings.set_disable_auto_compactions(is_corrupt);
    let read = Read(Some(Arc::new(DB::open(&settings, path)?)));
    let numbers = [
        read_number(&read, &SEQUENCE_KEY)?,
        read_number(&read, &COUNTER_KEY)?,
    ];
    Ok((read, numbers))
}

impl Rocks {
    /// Opens the database. Also returns the number of its last commit, and how many commits it holds.
    pub(super) fn open(
        directory: &Directory,
        options: DiskOptions,
        is_corrupt: bool,
    ) -> Result<(Self, [u64; 2]), ReadError> {
        let (read, [sequence, counted]) = open_database(&directory.engine(), options, is_corrupt)?;
        let rocks = Self {
            db: RwLock::new(read.0),
            counted: counted.into(),
            garbage: Mutex::default(),
            dir: directory.path().to_owned(),
            options,
            queue: MaintenanceQueue::default(),
            stalls: Stalls::default(),
            is_corrupt,
        };
        Ok((rocks, [sequence, counted]))
    }

    pub(super) fn db(&self) -> Result<Arc<DB>, Halt> {
        let db = self.db.read().unwrap_or_else(PoisonError::into_inner);
        db.clone().ok_or(Halt::Error(CommitError::Full))
    }

    /// Clears an `ENOSPC` from which RocksDB has not recovered. Reads wait meanwhile. If the disk is full
    /// again, the database stays closed until the next call.
    pub(super) fn reopen(&self, writer: &SharedWriter) {
        let writer = writer.lock();
        if self.queue.state().stop {
            return;
        }
        let slot = || self.db.write().unwrap_or_else(PoisonError::into_inner);
        let mut old = slot().take();
        while let Some(Err(in_use)) = old.map(Arc::try_unwrap) {
            old = Some(in_use);
            thread::sleep(STOP_POLL);
        }
        match open_database(&writer.directory.engine(), self.options, self.is_corrupt) {
            Ok((read, numbers)) if numbers == [writer.sequence; 2] => {
                *slot() = read.0;
                tracing::info!("reopened the store, because the disk has room again");
            }
            // The next start reports the loss.
            Ok(_) => drop(
                self.queue
                    .fail("reopening", &"the WAL does not end at the last commit"),
            ),
            Err(error) => drop(self.halt("reopening", &error.to_string())),
        }
    }

    /// Writes the batch that `build` returns, and waits if flushes or compactions are behind.
    fn submit(&self, build: impl Fn() -> WriteBatch, persist: Persist) -> Result<(), Halt> {
        let mut options = WriteOptions::new();
        options.set_sync(persist == Persist::Now);
        options.set_no_slowdown(true);
        match self.db()?.write_opt(build(), &options) {
            Err(error) if error.kind() == ErrorKind::Incomplete => {}
            outcome => return outcome.map_err(|error| self.halt("commit", error.as_ref())),
        }
        self.stalls.during(|| {
            let errors = self.number("background-errors");
            // Wait here, because RocksDB would wait for ever if its compactions lack disk space.
            while self.number("is-write-stopped") > 0 {
                self.check_background()?;
                if self.number("background-errors") > errors {
                    return Err(Halt::Error(CommitError::Full));
                }
                thread::sleep(STOP_POLL);
            }
            options.set_no_slowdown(false);
            let outcome = self.db()?.write_opt(build(), &options);
            outcome.map_err(|error| self.halt("commit", error.as_ref()))
        })
    }

    /// Fails if an error in the background has stopped writes. Only a write reveals that error.
    pub(super) fn check_background(&self) -> Result<(), Halt> {
        self.queue.check()?;
        let mut options = WriteOptions::new();
        options.disable_wal(true);
        options.set_no_slowdown(true);
        match self.db()?.write_opt(WriteBatch::new(), &options) {
            Err(error) if error.kind() != ErrorKind::Incomplete => {
                Err(self.halt("a compaction or a flush", error.as_ref()))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Fails the store for good, unless the disk is merely full.
    fn halt(&self, what: &str, error: &str) -> Halt {
        match Fault::of(error) {
            Fault::NoSpace => Halt::Error(CommitError::Full),
            Fault::Other => self.queue.fail(what, &error),
            Fault::Corrupt | Fault::BadSector => {
                fault::report(&self.dir, error);
                self.queue.fail(what, &error)
            }
        }
    }

    fn property(&self, name: &str) -> Option<String> {
        self.db()
            .ok()?
            .property_value(&format!("rocksdb.{name}"))
            .ok()?
    }

    pub(super) fn number(&self, name: &str) -> u64 {
        self.property(name)
            .and_then(|text| text.parse().ok())
            .unwrap_or(0)
    }

    /// Returns the number of SSTables and their bytes, rounded to MiB, for each level.
    fn levels(&self) -> Vec<(usize, u64)> {
        let table = self.property("levelstats");
        let level = |row: &str| {
            let mut cells = row.split_whitespace().skip(1);
            Some((
                cells.next()?.parse().ok()?,
                cells.next()?.parse::<u64>().ok()? * MIB,
            ))
        };
        table
            .unwrap_or_default()
            .lines()
            .filter_map(level)
            .collect()
    }

    pub(super) fn garbage(&self) -> MutexGuard<'_, Garbage> {
        self.garbage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Adapter for Rocks {
    fn view(&self) -> Box<dyn View + '_> {
        Box::new(Read(self.db().ok()))
    }

    fn report_failed_read(&self, _: &[u8], error: &ReadError, retried: Duration) {
        let error = error.to_string();
        let fault = Fault::of(&error);
        if (fault == Fault::Corrupt && !self.is_corrupt)
            || (fault == Fault::BadSector && retried >= BAD_SECTOR_WAIT)
        {
            self.halt("a read", &error);
        }
    }

    fn write(&self, batch: &Batch<'_>, persist: Persist) -> Result<(), Halt> {
        // The step is one, except in the commit that records a loss.
        let step = batch
            .sequence
            .wrapping_sub(self.counted.load(Ordering::Relaxed));
        let sizes = batch
            .changes
            .iter()
            .map(|(key, value)| key.len() + value.map_or(0, <[u8]>::len) + 16);
        let bytes = sizes.sum();
        let build = || {
            let mut native = WriteBatch::with_capacity_bytes(bytes);
            for (key, value) in &batch.changes {
                match value {
                    Some(value) => native.put(key, value),
                    None => native.delete(key),
                }
            }
            native.merge(COUNTER_KEY, step.to_le_bytes());
            native
        };
        let freed = self.garbage().sample(&*self.db()?, batch);
        self.submit(build, persist)?;
        self.counted.store(batch.sequence, Ordering::Relaxed);
        self.garbage().add(freed, bytes);
        Ok(())
    }

    fn sync(&self) -> Result<(), Halt> {
        // A synced write covers all earlier ones. `flush_wal` would turn a full disk into a fatal error.
        self.submit(WriteBatch::new, Persist::Now)
    }

    fn is_corrupt(&self) -> bool {
        self.is_corrupt
    }

    fn compaction_room(&self) -> u64 {
        // Deletes free nothing until they leave level 0, which is merged with the whole base level.
        let base = self.number("base-level");
        let merged = (0..)
            .zip(self.levels())
            .take_while(|(level, _)| *level <= base);
        merged.map(|(_, (_, bytes))| bytes).sum()
    }

    fn disk_bytes(&self) -> u64 {
        self.number("live-sst-files-size") + self.number("cur-size-all-mem-tables")
    }

    fn statistics(&self) -> Statistics {
        Statistics {
            tables_by_level: self
                .levels()
                .into_iter()
                .map(|(tables, _)| tables)
                .collect(),
            pending_compaction_bytes: self.number("estimate-pending-compaction-bytes"),
            // The memtables are charged to the cache.
            memory_bytes: self.number("block-cache-usage"),
            ..self.stalls.statistics()
        }
    }

    fn queue(&self) -> &MaintenanceQueue {
        &self.queue
    }

    fn close(&self) {
        if let Ok(db) = self.db() {
            db.cancel_all_background_work(true);
        }
    }
}

impl Read {
    fn db(&self) -> Result<&DB, ReadError> {
        let closed = || ReadError::Io("the store is reopening after a full disk".to_owned());
        self.0.as_deref().ok_or_else(closed)
    }
}

impl View for Read {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        Ok(self
            .db()?
            .get_pinned(key)?
            .as_deref()
            .map(Bytes::copy_from_slice))
    }

    fn range(&self, range: Range<Vec<u8>>, reverse: bool) -> Entries<'_> {
        if range.is_empty() {
            return Box::new(iter::empty());
        }
        let mut options = ReadOptions::default();
        options.set_iterate_range(range);
        let mut cursor = match self.db() {
            Ok(db) => db.raw_iterator_opt(options),
            Err(error) => return Box::new(iter::once(Err(error))),
        };
        let mut is_first = true;
        Box::new(iter::from_fn(move || {
            match (mem::take(&mut is_first), reverse) {
                (true, false) => cursor.seek_to_first(),
                (true, true) => cursor.seek_to_last(),
                (false, false) => cursor.next(),
                (false, true) => cursor.prev(),
            }
            // An error looks like the end of the range, except for the status.
            if let Err(error) = cursor.status() {
                return Some(Err(error.into()));
            }
            let (key, value) = cursor.item()?;
            Some(Ok((
                Bytes::copy_from_slice(key),
                Bytes::copy_from_slice(value),
            )))
        }))
    }
}
