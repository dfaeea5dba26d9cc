//! The adapter for fjall, an LSM tree with a journal: the engine of small nodes.
//!
//! The observed behaviour of fjall determines how it is used:
//! - There is one keyspace; a table is a one-byte prefix of the key. An idle keyspace would keep
//!   every journal alive, and each keyspace has its own memtables. Compaction is leveled, and
//!   values are not stored separately.
//! - Every batch carries the number of its commit, for the mark and for the audit of the journals.
//!   Otherwise damage in a journal would silently drop acknowledged batches, and a mere power cut
//!   could keep the engine from opening.
//!
//! Damage in a table is found by the checksum of a block when it is read, and reported as unreadable. The
//! engine's maintenance thread then replaces the table by what can be read of it (`repair`). If a compaction
//! finds the damage, commits wait for that. The maintenance thread also gives back the space of dead values
//! (`space`).

#[cfg(test)]
mod damage;
mod database;
mod draft;
mod journal;
mod maintenance;
#[cfg(test)]
mod maintenance_tests;
mod markers;
mod repair;
mod space;

use std::{
    fs, io, iter, mem,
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
use fjall::{AbstractTree as _, Database, Keyspace, PersistMode};

use self::{
    database::{WORKERS, is_damage},
    journal::Audit,
};
use crate::{
    directory::{Directory, OpenError},
    disk::{
        adapter::{
            Adapter, Batch, Entries, Halt, NotStarted, ReadError, Started, View, read_number,
        },
        layout::SEQUENCE_KEY,
        maintenance::MaintenanceQueue,
        statistics::{Stalls, Statistics},
        writer::{SharedWriter, Writer},
    },
    engine::{self, CommitError, Persist, Trimmed},
    options::DiskOptions,
};

/// How often the writer checks whether a memtable has been written to disk.
const FLUSH_POLL: Duration = Duration::from_millis(1);

/// Commits slow down when level 0 has more runs than this.
const RUNS_UNHURRIED: usize = 16;
/// Commits wait while level 0 has this many runs. At 30, fjall would wait by itself, and possibly for ever:
/// only a flush starts its compactions.
const RUNS_MAX: usize = 27;
/// The delay for each byte, times the square of the runs above `RUNS_UNHURRIED`.
const DELAY_NANOS: usize = 2;
const DELAY_MAX: Duration = Duration::from_millis(250);

/// A fjall database, which the maintenance thread may close and reopen.
struct Fjall {
    /// The handles for writes. None after closing, or if reopening has failed.
    open: Mutex<Option<(Database, Keyspace)>>,
    /// The handle for reads. Every read holds this lock until it ends.
    readable: RwLock<Option<Keyspace>>,
    reads: Mutex<OpenReads>,
    /// The number of the last commit that the database holds.
    journaled: AtomicU64,
    /// True if commits were already missing from the journals at startup. That loss has been reported.
    had_hole: bool,
    path: PathBuf,
    options: DiskOptions,
    queue: MaintenanceQueue,
    stalls: Stalls,
}

/// The reads in progress, in batches by their start. Each read holds a reference to its batch.
#[derive(Default)]
struct OpenReads {
    current: Arc<()>,
    earlier: Vec<Weak<()>>,
}

/// One read in progress.
struct Read<'a> {
    keyspace: RwLockReadGuard<'a, Option<Keyspace>>,
    _batch: Arc<()>,
}

/// Opens or creates the engine of a data directory.
pub(crate) fn open(directory: &Directory, options: DiskOptions) -> Result<Started, NotStarted> {
    let path = directory.engine();
    let drafts = directory.drafts();
    if drafts.exists() {
        fs::remove_dir_all(&drafts)
            .map_err(|error| NotStarted::Error(OpenError::io(&drafts, &error)))?;
    }
    let existed = path.exists();
    let (audit, trimmed) = if existed {
        audit(directory).map_err(NotStarted::Error)?
    } else {
        Default::default()
    };
    let has_commits = audit.last.is_some() || audit.tail.is_some();
    let corrupt = |reason: &str| NotStarted::corrupt(reason, has_commits);
    // Without its version file, the engine would create itself anew among the old files.
    if existed && !path.join("version").exists() {
        return Err(corrupt("its version file is missing"));
    }
    let handles = match database::open(&path, options, WORKERS) {
        Some(Ok(handles)) => handles,
        Some(Err(error)) if is_damage(&error) => return Err(corrupt(&error.to_string())),
        Some(Err(error)) => return Err(NotStarted::Error(OpenError::io(&path, &error))),
        None => return Err(corrupt("it panicked while opening")),
    };
    let mut fjall = Fjall::new(handles, path, options);
    let sequence =
        read_number(&*fjall.view(), &SEQUENCE_KEY).map_err(|error| corrupt(&error.to_string()))?;
    // With files missing, fjall opens as if it were new, and restarts its sequence numbers. After the next
    // start, old entries would then hide newer ones.
    if let Some(last) = audit.last.filter(|last| *last != sequence) {
        return Err(corrupt(&format!(
            "it opened at commit {sequence}, but its journals end at {last}"
        )));
    }
    fjall.journaled = sequence.into();
    fjall.had_hole = audit.hole.is_some();
    Ok(Started {
        adapter: Arc::new(fjall),
        sequence,
        hole: audit.hole,
        trimmed,
    })
}

/// Checks the journals for missing commits, and cuts a partly written batch off the end of the newest one.
fn audit(directory: &Directory) -> Result<(Audit, Option<Trimmed>), OpenError> {
    let engine = directory.engine();
    let io = |error: io::Error| OpenError::io(&engine, &error);
    let audit = database::audit_journals(&engine).map_err(io)?;
    let Some(tail) = &audit.tail else {
        return Ok((audit, None));
    };
    let mut trimmed = None;
    if tail.worth_saving {
        let copy = directory.unused("engine.tail-");
        tail.save(&copy)
            .and_then(|()| directory.sync())
            .map_err(io)?;
        let saved_as = copy.display().to_string();
        trimmed = Some(Trimmed {
            saved_as,
            reason: tail.reason.to_owned(),
        });
    }
    tail.cut().map_err(io)?;
    Ok((audit, trimmed))
}

impl Fjall {
    fn new(handles: (Database, Keyspace), path: PathBuf, options: DiskOptions) -> Self {
        Self {
            readable: RwLock::new(Some(handles.1.clone())),
            open: Mutex::new(Some(handles)),
            reads: Mutex::default(),
            journaled: AtomicU64::default(),
            had_hole: false,
            path,
            options,
            queue: MaintenanceQueue::default(),
            stalls: Stalls::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Database, Keyspace)>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Only the writer and the maintenance thread may call this: a handle keeps the database from reopening.
    fn handles(&self) -> Result<(Database, Keyspace), Halt> {
        let closed = || Halt::Error(CommitError::Failed("the store is closed".to_owned()));
        self.lock().clone().ok_or_else(closed)
    }

    fn begin_read(&self) -> Read<'_> {
        let batch = self.reads().current.clone();
        Read {
            keyspace: self.readable.read().unwrap_or_else(PoisonError::into_inner),
            _batch: batch,
        }
    }

    fn read<T>(&self, read: impl FnOnce(&Keyspace) -> T) -> Result<T, ReadError> {
        self.begin_read().keyspace().map(read)
    }

    /// Returns a test of whether all reads that are in progress now have ended. It holds up no read.
    fn present_reads(&self) -> impl Fn() -> bool + use<> {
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

    /// True if a compaction or a flush has failed.
    fn is_poisoned(&self) -> bool {
        self.handles()
            .is_ok_and(|(db, _)| db.persist(PersistMode::Buffer).is_err())
    }

    /// Closes the database, calls `change` while nobody uses its files, and opens it with this many
    /// threads. Reads wait meanwhile. The caller holds the writer, and no handle of the database or its tables.
    fn reopen(
        &self,
        _writer: &Writer,
        workers: usize,
        change: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), Halt> {
        self.queue.check()?;
        // A closed store stays closed.
        self.handles()?;
        self.try_reopen(workers, change)
            .map_err(|error| self.queue.fail("reopening", &error))
    }

    fn try_reopen(
        &self,
        workers: usize,
        change: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        // Closing the database waits for running compactions. Reads continue meanwhile.
        self.close();
        // Check the journals first: fjall would silently drop everything after damage in one. Fail
        // instead, so that the next start reports the loss.
        let audit = database::audit_journals(&self.path)?;
        let journaled = self.journaled.load(Ordering::Relaxed);
        let is_short = audit.last.is_some_and(|last| last != journaled);
        if is_short || audit.tail.is_some() || (audit.hole.is_some() && !self.had_hole) {
            return Err(io::Error::other("a journal is corrupt"));
        }
        let mut readable = self
            .readable
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        *readable = None;
        change()?;
        let opened = database::open(&self.path, self.options, workers);
        let opened = opened.ok_or_else(|| io::Error::other("the engine panicked"))?;
        let (db, keyspace) = opened.map_err(io::Error::other)?;
        *readable = Some(keyspace.clone());
        *self.lock() = Some((db, keyspace));
        Ok(())
    }

    /// Compacts until level 0 has room for another run.
    fn drain_level_0(&self, db: &Database, keyspace: &Keyspace) -> Result<(), Halt> {
        while keyspace.tree.l0_run_count() >= RUNS_MAX {
            if self.is_poisoned() {
                return Err(Halt::Poisoned);
            }
            match database::compact_once(db, keyspace).map_err(fjall::Error::Storage) {
                Ok(()) => thread::sleep(FLUSH_POLL),
                Err(error) if is_damage(&error) => {
                    self.queue.state().suspect.get_or_insert_default();
                    return Err(Halt::Poisoned);
                }
                Err(error) => return Err(self.queue.fail("a compaction", &error)),
            }
        }
        Ok(())
    }

    fn await_flush(&self, keyspace: &Keyspace) -> Result<(), Halt> {
        while keyspace.sealed_memtable_count() > 0 {
            if self.is_poisoned() {
                return Err(Halt::Poisoned);
            }
            thread::sleep(FLUSH_POLL);
        }
        Ok(())
    }

    fn halt(&self, what: &str, error: &fjall::Error) -> Halt {
        if matches!(error, fjall::Error::Poisoned) {
            return Halt::Poisoned;
        }
        self.queue.fail(what, error)
    }
}

impl Adapter for Fjall {
    fn view(&self) -> Box<dyn View + '_> {
        Box::new(self.begin_read())
    }

    fn report_failed_read(&self, key: &[u8], _: &ReadError, _: Duration) {
        self.queue
            .change(|state| state.suspect = Some(key.to_vec()));
    }

    fn throttle(&self, bytes: usize) -> Result<(), Halt> {
        let (db, keyspace) = self.handles()?;
        // Many short delays spare clients one long stop.
        let excess = keyspace.tree.l0_run_count().saturating_sub(RUNS_UNHURRIED);
        if excess > 0 {
            let nanos = bytes.saturating_mul(excess * excess * DELAY_NANOS);
            self.stalls.during(|| {
                thread::sleep(Duration::from_nanos(nanos as u64).min(DELAY_MAX));
                self.drain_level_0(&db, &keyspace)
            })?;
        }
        if keyspace.tree.active_memtable().size() < self.options.memtable_bytes_max {
            return Ok(());
        }
        // Wait for the previous memtable, so that memtables do not pile up in memory.
        if keyspace.sealed_memtable_count() > 0 {
            self.stalls.during(|| self.await_flush(&keyspace))?;
        }
        let replaced = keyspace.rotate_memtable().map(drop);
        replaced.map_err(|error| self.halt("replacing a memtable", &error))
    }

    fn write(&self, batch: &Batch<'_>, persist: Persist) -> Result<(), Halt> {
        let (db, keyspace) = self.handles()?;
        let mode = match persist {
            Persist::Now => PersistMode::SyncData,
            Persist::Later => PersistMode::Buffer,
        };
        let mut native =
            fjall::OwnedWriteBatch::with_capacity(db, batch.changes.len()).durability(Some(mode));
        for (key, value) in &batch.changes {
            match value {
                Some(value) => native.insert(&keyspace, &key[..], *value),
                None => native.remove(&keyspace, &key[..]),
            }
        }
        native
            .commit()
            .map_err(|error| self.halt("commit", &error))?;
        self.journaled.store(batch.sequence, Ordering::Relaxed);
        Ok(())
    }

    fn sync(&self) -> Result<(), Halt> {
        let synced = self.handles()?.0.persist(PersistMode::SyncData);
        synced.map_err(|error| self.halt("sync", &error))
    }

    fn disk_bytes(&self) -> u64 {
        // Leave out the journals, because their files are preallocated and mostly unused.
        let bytes = |space: &Keyspace| space.disk_space() + space.tree.active_memtable().size();
        self.read(bytes).unwrap_or(0)
    }

    fn statistics(&self) -> Statistics {
        let mut statistics = self.stalls.statistics();
        if let Some((db, keyspace)) = &*self.lock() {
            let tree = &keyspace.tree;
            statistics.tables_by_level = (0..)
                .map_while(|level| tree.level_table_count(level))
                .collect();
            statistics.memory_bytes = db.write_buffer_size() + tree.tree_config().cache.size();
        }
        statistics
    }

    fn queue(&self) -> &MaintenanceQueue {
        &self.queue
    }

    fn maintain(&self, writer: &SharedWriter) {
        maintenance::run(self, writer);
    }

    fn close(&self) {
        // Release the lock before the wait for compactions.
        let handles = self.lock().take();
        drop(handles);
    }
}

impl Read<'_> {
    fn keyspace(&self) -> Result<&Keyspace, ReadError> {
        let closed = || ReadError::Corrupt("the store could not be reopened".to_owned());
        self.keyspace.as_ref().ok_or_else(closed)
    }
}

impl View for Read<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        let value = self.keyspace()?.get(key)?;
        Ok(value.as_deref().map(Bytes::copy_from_slice))
    }

    fn range(&self, range: Range<Vec<u8>>, reverse: bool) -> Entries<'_> {
        let copy = |entry: fjall::Guard| {
            let (key, value) = entry.into_inner()?;
            Ok((Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)))
        };
        match self.keyspace() {
            Ok(keyspace) => Box::new(engine::in_order(keyspace.range(range), reverse).map(copy)),
            Err(error) => Box::new(iter::once(Err(error))),
        }
    }

    fn horizon(
        &self,
        range: &Range<Vec<u8>>,
        reverse: bool,
        entries: usize,
        markers_max: usize,
    ) -> Option<Bytes> {
        let key = markers::horizon(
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
        if is_damage(&error) {
            Self::Corrupt(error.to_string())
        } else {
            Self::Io(error.to_string())
        }
    }
}

/// Returns the adapter of a store on fjall.
#[cfg(test)]
fn adapter(engine: &crate::DiskEngine) -> Arc<Fjall> {
    let adapter: Arc<dyn std::any::Any + Send + Sync> = engine.reader.adapter.clone();
    adapter.downcast().unwrap()
}
