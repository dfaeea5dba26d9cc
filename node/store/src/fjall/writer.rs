//! Commits batches, and closes and reopens the database for the maintenance thread.
//!
//! The writer keeps a copy of the node's own state in memory. No other replica has that state, so the
//! copy is the only way to repair it.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use bytes::Bytes;
use fjall::{AbstractTree as _, Database, Keyspace, PersistMode, Slice};
use quorate_core::storage::{
    Table, Unreadable, Write,
    gap::Gap,
    quarantine::{QUARANTINE_END, QUARANTINE_PREFIX},
};

use super::{
    database::{self, FjallOptions, SEQUENCE_KEY, is_damage},
    layout::engine_key,
    reader::FjallReader,
};
use crate::{
    directory::Directory,
    engine::{Bounds, CommitError, Persist},
    mark::Mark,
};

/// On a full disk, a record may still grow by this many bytes, so that deletes work. A tombstone has a
/// larger clock, and may replace a tiny value. Deleting a strong key first adds a Paxos vote.
const GROWTH_BYTES_MAX: usize = 256;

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

/// The only writer of an engine. The commit thread and the maintenance thread share it under a mutex.
pub(super) struct Writer {
    /// The open fjall database and its keyspace. None if reopening the database has failed.
    pub(super) open: Option<(Database, Keyspace)>,
    pub(super) reader: FjallReader,
    pub(super) mark: Mark,
    /// The number of the last commit ever made. The next commit gets the following number.
    pub(super) sequence: u64,
    /// The number of the last commit that the database holds. Lower than `sequence` after a loss of data.
    pub(super) journaled: u64,
    /// True if commits were already missing from the journals at startup. That loss has been reported.
    pub(super) had_hole: bool,
    pub(super) unsynced: bool,
    pub(super) dead: Option<String>,
    /// An in-memory copy of the `Meta` table, without quarantined records. None until the table has
    /// been read.
    pub(super) meta: Option<BTreeMap<Bytes, Bytes>>,
    /// The bytes of keys and values committed since the engine was opened, not counting Merkle tree hashes.
    pub(super) written_bytes: u64,
    pub(super) options: FjallOptions,
    // Must be the last field, so that the data directory stays locked until the database is closed.
    pub(super) directory: Directory,
}

/// Why the writer did not commit or sync.
#[derive(Debug)]
pub(super) enum Halt {
    /// A compaction or a flush has failed, and the database refuses everything until it is reopened.
    /// Nothing was written.
    Poisoned,
    Error(CommitError),
}

impl fmt::Display for Halt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Poisoned => f.write_str("a compaction or a flush has failed"),
            Self::Error(error) => error.fmt(f),
        }
    }
}

/// A handle for the writer. Clones share it.
#[derive(Clone)]
pub(super) struct SharedWriter(Arc<Mutex<Writer>>);

impl SharedWriter {
    pub(super) fn new(writer: Writer) -> Self {
        Self(Arc::new(Mutex::new(writer)))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Writer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Writer {
    /// Applies all writes or none, whatever the free space.
    pub(super) fn commit(&mut self, writes: &[Write], persist: Persist) -> Result<(), Halt> {
        self.check()?;
        let mode = match persist {
            Persist::Now => PersistMode::SyncData,
            // Write to the operating system, so that `kill -9` loses nothing.
            Persist::Later => PersistMode::Buffer,
        };
        self.apply(writes, mode)
            .map_err(|error| self.halt("commit", &error))?;
        self.unsynced = persist == Persist::Later;
        match persist {
            Persist::Now => self.write_mark(),
            Persist::Later => Ok(()),
        }
    }

    /// Delays a commit if compactions are behind. Many short delays spare clients one long stop.
    pub(super) fn keep_pace_with_compactions(&mut self, writes: &[Write]) -> Result<(), Halt> {
        let Some((db, keyspace)) = &self.open else {
            return Ok(());
        };
        let excess = keyspace.tree.l0_run_count().saturating_sub(RUNS_UNHURRIED);
        if excess == 0 {
            return Ok(());
        }
        let bytes: usize = writes.iter().map(Write::bytes).sum();
        let nanos = bytes.saturating_mul(excess * excess * DELAY_NANOS);
        thread::sleep(Duration::from_nanos(nanos as u64).min(DELAY_MAX));
        while keyspace.tree.l0_run_count() >= RUNS_MAX {
            if self.is_poisoned() {
                return Err(Halt::Poisoned);
            }
            match database::compact_once(db, keyspace).map_err(fjall::Error::Storage) {
                Ok(()) => thread::sleep(FLUSH_POLL),
                Err(error) if is_damage(&error) => {
                    self.reader
                        .maintenance_queue
                        .state()
                        .suspect
                        .get_or_insert_default();
                    return Err(Halt::Poisoned);
                }
                Err(error) => return Err(self.die("a compaction", &error)),
            }
        }
        Ok(())
    }

    /// Starts to write the memtable to disk if it is full. Waits for the previous one first, so that
    /// memtables do not pile up in memory.
    pub(super) fn replace_full_memtable(&mut self) -> Result<(), Halt> {
        let Some((_, keyspace)) = &self.open else {
            return Ok(());
        };
        if keyspace.tree.active_memtable().size() < self.options.memtable_bytes_max {
            return Ok(());
        }
        while keyspace.sealed_memtable_count() > 0 {
            if self.is_poisoned() {
                return Err(Halt::Poisoned);
            }
            thread::sleep(FLUSH_POLL);
        }
        let replaced = keyspace.rotate_memtable().map(drop);
        replaced.map_err(|error| self.halt("replacing a memtable", &error))
    }

    /// Makes every earlier commit durable.
    pub(super) fn flush(&mut self) -> Result<(), Halt> {
        self.check()?;
        if self.unsynced
            && let Some((db, _)) = &self.open
        {
            db.persist(PersistMode::SyncData)
                .map_err(|error| self.halt("sync", &error))?;
            self.unsynced = false;
            self.write_mark()?;
        }
        self.mark
            .sync()
            .map_err(|error| self.die("sync of the commit marker", &error))
    }

    /// Refuses writes that the disk has no room for.
    pub(super) fn check_space(&self, writes: &[Write]) -> Result<(), Halt> {
        self.check()?;
        let puts = writes.iter().filter_map(|write| match write {
            Write::Put { table, key, value } if table.holds_records() => Some((*table, key, value)),
            Write::Put { .. } | Write::Delete { .. } => None,
        });
        let mut puts = puts.peekable();
        let reserve = self.options.disk_reserve_bytes;
        if reserve == 0 || puts.peek().is_none() {
            return Ok(());
        }
        let left = fs4::available_space(self.directory.path()).map_err(|error| {
            Halt::Error(CommitError::Failed(format!(
                "cannot determine free disk space: {error}"
            )))
        })?;
        let size_of = |table: Table, key: &Bytes| {
            let (_, keyspace) = self.open.as_ref()?;
            let size = keyspace.size_of(engine_key(table, key)).ok()??;
            Some(size as usize)
        };
        // Bytes move between a record's head and its pieces, so only their sum counts.
        let replaces = || {
            let mut added = 0;
            let mut freed = 0;
            for (table, key, value) in puts {
                freed += size_of(table, key)? + GROWTH_BYTES_MAX;
                added += value.len();
            }
            for write in writes.iter().filter(|write| write.table() == Table::Pieces) {
                freed += size_of(Table::Pieces, write.key()).unwrap_or(0);
                added += write.bytes() - write.key().len();
            }
            Some(added <= freed)
        };
        if left >= reserve || (left >= reserve / 2 && replaces() == Some(true)) {
            Ok(())
        } else {
            Err(Halt::Error(CommitError::Full))
        }
    }

    /// Loads the `Meta` table, except quarantined records, into memory.
    pub(super) fn load_meta(&mut self) -> Result<(), Unreadable> {
        let mut meta = BTreeMap::new();
        for (start, end) in [(&b""[..], QUARANTINE_PREFIX), (QUARANTINE_END, b"")] {
            let mut bounds = Bounds {
                start: Bytes::from_static(start),
                end: Bytes::from_static(end),
                ..Bounds::everything()
            };
            loop {
                let page = self.reader.scan(Table::Meta, &bounds)?;
                let next = page.items.last().map(|(key, _)| [key, &[0][..]].concat());
                meta.extend(page.items);
                match next {
                    Some(next) if page.more => bounds.start = next.into(),
                    Some(_) | None => break,
                }
            }
        }
        self.meta = Some(meta);
        self.publish_gaps();
        Ok(())
    }

    /// True if a compaction or a flush has failed.
    pub(super) fn is_poisoned(&self) -> bool {
        let refuses = |(db, _): &(Database, _)| db.persist(PersistMode::Buffer).is_err();
        self.open.as_ref().is_some_and(refuses)
    }

    /// Closes the database, calls `change` while nobody uses its files, and opens it with this many
    /// threads. Reads wait meanwhile. The caller must hold no handle of the database or its tables.
    pub(super) fn reopen(
        &mut self,
        workers: usize,
        change: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), Halt> {
        self.check()?;
        self.try_reopen(workers, change)
            .map_err(|error| self.die("reopening", &error))
    }

    fn try_reopen(
        &mut self,
        workers: usize,
        change: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        // Closing the database waits for running compactions. Reads continue meanwhile.
        self.open = None;
        let engine = self.directory.engine();
        // Check the journals first: fjall would silently drop everything after damage in one. Fail
        // instead, so that the next start reports the loss.
        let audit = database::audit_journals(&engine)?;
        let is_short = audit.last.is_some_and(|last| last != self.journaled);
        if is_short || audit.tail.is_some() || (audit.hole.is_some() && !self.had_hole) {
            return Err(io::Error::other("a journal is corrupt"));
        }
        let mut readable = self.reader.exclude_reads();
        *readable = None;
        change()?;
        let opened = database::open(&engine, self.options, workers);
        let opened = opened.ok_or_else(|| io::Error::other("the engine panicked"))?;
        let (db, keyspace) = opened.map_err(io::Error::other)?;
        *readable = Some(keyspace.clone());
        self.open = Some((db, keyspace));
        Ok(())
    }

    fn apply(&mut self, writes: &[Write], mode: PersistMode) -> fjall::Result<()> {
        let (db, keyspace) = self.open.as_ref().ok_or(fjall::Error::Unrecoverable)?;
        let sequence = self.sequence + 1;
        let mut batch = fjall::OwnedWriteBatch::with_capacity(db.clone(), writes.len() + 1)
            .durability(Some(mode));
        // Sorted writes are faster to insert. If a key is written several times, only its last
        // write has to be in the journal.
        let mut sorted: Vec<_> = writes
            .iter()
            .map(|write| (engine_key(write.table(), write.key()), write))
            .collect();
        sorted.sort_by(|(a, _), (b, _)| a.cmp(b));
        for of_key in sorted.chunk_by(|(a, _), (b, _)| a == b) {
            let (key, write) = &of_key[of_key.len() - 1];
            let key = Slice::from(&key[..]);
            match write {
                // Copy the value: it may be a slice that would keep a large network frame in memory.
                Write::Put { value, .. } => batch.insert(keyspace, key, Slice::from(&value[..])),
                Write::Delete { .. } => batch.remove(keyspace, key),
            }
        }

        batch.insert(keyspace, SEQUENCE_KEY, sequence.to_le_bytes());
        self.reader.buckets().begin_commit(writes);
        batch.commit()?;

        self.sequence = sequence;
        self.journaled = sequence;
        self.update_meta_copy(writes);
        Ok(())
    }

    /// Applies a commit to the copy of the `Meta` table, and counts its bytes.
    fn update_meta_copy(&mut self, writes: &[Write]) {
        let mut has_gap = false;
        for write in writes.iter().filter(|write| write.table() != Table::Trees) {
            self.written_bytes += write.bytes() as u64;
            if write.table() == Table::Meta
                && !write.key().starts_with(QUARANTINE_PREFIX)
                && let Some(meta) = &mut self.meta
            {
                has_gap |= Gap::parse(write.key()).is_some();
                match write {
                    Write::Put { key, value, .. } => {
                        meta.insert(key.clone(), Bytes::copy_from_slice(value))
                    }
                    Write::Delete { key, .. } => meta.remove(key),
                };
            }
        }
        if has_gap {
            self.publish_gaps();
        }
    }

    fn publish_gaps(&self) {
        let keys = self.meta.iter().flat_map(BTreeMap::keys);
        let gaps = keys.filter_map(|key| Gap::parse(key)).collect();
        *self
            .reader
            .gaps
            .write()
            .unwrap_or_else(PoisonError::into_inner) = gaps;
    }

    fn write_mark(&mut self) -> Result<(), Halt> {
        // After a power cut, such a mark would report lost writes, and the node would quarantine its records.
        assert!(!self.unsynced, "the mark names only a durable commit");
        self.mark
            .write(self.sequence)
            .map_err(|error| self.die("mark", &error))
    }

    fn check(&self) -> Result<(), Halt> {
        let failed = |reason| Err(Halt::Error(CommitError::Failed(reason)));
        self.dead.clone().map_or(Ok(()), failed)
    }

    fn halt(&mut self, what: &str, error: &fjall::Error) -> Halt {
        if matches!(error, fjall::Error::Poisoned) {
            return Halt::Poisoned;
        }
        self.die(what, error)
    }

    /// Refuses all further commits.
    pub(super) fn die(&mut self, what: &str, error: &impl fmt::Display) -> Halt {
        let reason = self
            .dead
            .get_or_insert_with(|| format!("{what} failed: {error}"));
        Halt::Error(CommitError::Failed(reason.clone()))
    }
}
