//! The engine of real nodes: fjall, an LSM tree with a journal, in one directory per node.
//!
//! The observed behaviour of fjall determines how it is used:
//! - There is one keyspace; a table is a one-byte prefix of the key. An idle keyspace would keep
//!   every journal alive, and each keyspace has its own memtables. Compaction is leveled, and
//!   values are not stored separately.
//! - There is one writer. A commit is one batch with one `fdatasync`. Other threads read through a
//!   [`FjallReader`].
//! - Every batch carries the number of its commit, for the mark and for the audit of the journals.
//!   Otherwise damage in a journal would silently drop acknowledged batches, and a mere power cut
//!   could keep the engine from opening.
//! - An insert costs a search of the memtable. So the sums of leaves go to a log first (`tree_log`).
//! - Files that do not open are quarantined, never deleted, and the node starts empty.
//!
//! A panic inside the engine, on any thread, leaves locks poisoned. The process must not continue
//! after it, so its panic hook should abort. Install that hook after [`FjallEngine::open`], which
//! catches a panic during opening and quarantines the engine.
//!
//! Damage in a table is found by the checksum of a block when it is read, and reported as
//! unreadable. If a compaction finds it, the engine refuses further writes: the worker is poisoned,
//! and the node stops.

#[cfg(test)]
mod damage;
mod tree_log;

use std::{
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard},
};

use bytes::Bytes;
use fjall::{
    Database, Guard, Keyspace, KeyspaceCreateOptions, PersistMode, Slice, compaction::Leveled,
};
use quorate_core::storage::{AMNESIA_KEY, Table, Unreadable, Write};

use self::tree_log::{Item, TreeLog};
use crate::{
    directory::{Directory, OpenError},
    engine::{Amnesia, Bounds, CommitError, Engine, Opened, Page, Persist, Refused, Trimmed},
    journal::{self, Audit, Keys},
    mark::{Found, Mark},
};

/// The key that stores the number of the last commit. No table has this prefix.
const SEQUENCE_KEY: [u8; 1] = [0];

const MIB: u64 = 1024 * 1024;

/// The engine's threads for flushes and compactions. It starts one for each processor, and with two,
/// one waits busily while the other compacts. That took half of the time of a machine with two.
const WORKERS: usize = 4;

/// How many memtables are written to disk before they are compacted together. With the engine's
/// default of four, memtables of this size would rewrite the first level twice as often.
const MEMTABLES_PER_COMPACTION: u8 = 8;
/// The size of a compacted table. The first level has room for one for each of these memtables.
const TABLE_BYTES: u64 = 32 * MIB;

/// Settings of the engine.
#[derive(Clone, Copy, Debug)]
pub struct FjallOptions {
    /// The size of the block cache. 48 MiB.
    pub cache_bytes: u64,
    /// The size at which a memtable is written to disk. 16 MiB, because about five are in memory at
    /// once: the engine frees one only when the next is full, and each running compaction keeps
    /// another. The engine stores this size when it is created, and ignores it later.
    pub memtable_bytes_max: u64,
    /// The maximum size of all journals together. It also bounds the time to reopen. 256 MiB.
    pub journal_bytes_max: u64,
    /// Below this free disk space, puts of objects and hints are refused, so that compaction,
    /// deletes and the node's own metadata still have room. 512 MiB.
    pub disk_reserve_bytes: u64,
    /// The maximum number of table files kept open. 900.
    pub open_files_max: usize,
}

impl Default for FjallOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 48 * MIB,
            memtable_bytes_max: 16 * MIB,
            journal_bytes_max: 256 * MIB,
            disk_reserve_bytes: 512 * MIB,
            open_files_max: 900,
        }
    }
}

/// An open engine, and its only writer.
pub struct FjallEngine {
    reader: FjallReader,
    db: Database,
    mark: Mark,
    sequence: u64,
    unsynced: bool,
    dead: Option<String>,
    disk_reserve_bytes: u64,
    // The last field, so that the lock is released after the engine is closed.
    directory: Directory,
}

/// A handle for reads, also while the writer commits. Clones share everything.
#[derive(Clone)]
pub struct FjallReader {
    keyspace: Keyspace,
    tree_log: Arc<RwLock<TreeLog>>,
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallEngine")
            .field("directory", &self.directory.path())
            .field("sequence", &self.sequence)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for FjallReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallReader").finish_non_exhaustive()
    }
}

/// An engine that has opened.
struct Start {
    db: Database,
    reader: FjallReader,
    sequence: u64,
    refused: Option<Refused>,
}

impl FjallEngine {
    /// Opens the data directory `dir`, or creates it.
    ///
    /// [`Opened`] reports every loss; the node decides what follows. After an error the directory
    /// cannot be used now, but nothing in it was given up.
    pub fn open(dir: &Path, options: FjallOptions) -> Result<(Self, Opened), OpenError> {
        let directory = Directory::open(dir)?;
        let existed = directory.engine().exists();
        let mark_path = directory.mark();
        let mark_io = |error: io::Error| OpenError::io(&mark_path, &error);
        let (mut mark, found) = if mark_path.exists() {
            Mark::open(&mark_path).map_err(mark_io)?
        } else {
            let mark = Mark::create(&mark_path).map_err(mark_io)?;
            directory.sync().map_err(mark_io)?;
            (
                mark,
                if existed {
                    Found::Damaged
                } else {
                    Found::Sequence(0)
                },
            )
        };

        let (audit, trimmed) = if existed {
            audit(&directory)?
        } else {
            Default::default()
        };
        let any = existed && found != Found::Sequence(0);
        let expected = Expected {
            in_journals: audit.last,
            any,
        };
        let Start {
            db,
            reader,
            sequence,
            refused,
        } = start(&directory, options, expected)?;
        // A crash while the engine was being created leaves one that does not open. It never had a
        // commit, so nothing is lost. Otherwise, a power cut during the first start of a cluster
        // could leave several nodes that wait for each other to be rebuilt.
        let unused = found == Found::Sequence(0) && audit.last.is_none() && audit.tail.is_none();
        let refused = refused.filter(|_| !unused);
        let (reason, last) = match found {
            Found::Damaged => (Some("its mark is unreadable".to_owned()), sequence),
            Found::Sequence(mark) if sequence < mark => (
                Some(format!(
                    "the engine is at commit {sequence}, its mark at {mark}"
                )),
                mark,
            ),
            Found::Sequence(_) => (None, sequence),
        };
        if reason.is_none() {
            mark.write(sequence).map_err(mark_io)?;
        }
        let mut engine = Self {
            reader,
            db,
            mark,
            sequence: last,
            unsynced: false,
            dead: None,
            disk_reserve_bytes: options.disk_reserve_bytes,
            directory,
        };
        if let Some(reason) = reason.or(audit.hole) {
            engine.remember_amnesia(reason)?;
        }
        let opened = Opened {
            sequence: engine.sequence,
            amnesia: engine.amnesia()?,
            refused,
            trimmed,
        };
        Ok((engine, opened))
    }

    /// A read-only handle for other threads.
    pub fn reader(&self) -> FjallReader {
        self.reader.clone()
    }

    /// Stores the loss in the engine, so that every start reports it until the node has dealt with
    /// it.
    fn remember_amnesia(&mut self, reason: String) -> Result<(), OpenError> {
        let write = Write::Put {
            table: Table::Meta,
            key: Bytes::from_static(AMNESIA_KEY),
            value: Bytes::from(reason),
        };
        self.commit(&[write], Persist::Now)
            .and_then(|()| self.flush())
            .map_err(|error| OpenError::io(&self.directory.engine(), &error))
    }

    fn amnesia(&self) -> Result<Option<Amnesia>, OpenError> {
        let reason = self
            .get(Table::Meta, AMNESIA_KEY)
            .map_err(|error| OpenError::io(&self.directory.engine(), &error))?;
        Ok(reason.map(|reason| Amnesia {
            reason: String::from_utf8_lossy(&reason).into_owned(),
        }))
    }

    fn check_space(&self, writes: &[Write]) -> Result<(), CommitError> {
        let spends = |write: &Write| match write {
            Write::Put { table, .. } => matches!(table, Table::Objects | Table::Hints),
            Write::Delete { .. } => false,
        };
        if self.disk_reserve_bytes == 0 || !writes.iter().any(spends) {
            return Ok(());
        }
        let left = fs4::available_space(self.directory.path())
            .map_err(|error| CommitError::Failed(format!("cannot ask for disk space: {error}")))?;
        if left < self.disk_reserve_bytes {
            Err(CommitError::Full)
        } else {
            Ok(())
        }
    }

    fn apply(&mut self, writes: &[Write], mode: PersistMode) -> Result<(), String> {
        let keyspace = &self.reader.keyspace;
        let sequence = self.sequence + 1;
        let mut batch = fjall::OwnedWriteBatch::with_capacity(self.db.clone(), writes.len() + 1)
            .durability(Some(mode));
        // Sorted writes are faster to insert. If a key is written several times, only its last
        // write has to be in the journal.
        let direct = writes.iter().filter(|write| write.table() != Table::Trees);
        let mut sorted: Vec<_> = direct.map(|w| ((w.table(), w.key()), w)).collect();
        sorted.sort_by_key(|(place, _)| *place);
        let mut full_key = Vec::new();
        for of_key in sorted.chunk_by(|(a, _), (b, _)| a == b) {
            let (_, write) = of_key[of_key.len() - 1];
            full_key.clear();
            full_key.push(write.table() as u8);
            full_key.extend_from_slice(write.key());
            let key = Slice::from(&full_key[..]);
            match write {
                // Copy the value: it may be a slice of a large frame.
                Write::Put { value, .. } => batch.insert(keyspace, key, Slice::from(&value[..])),
                Write::Delete { .. } => batch.remove(keyspace, key),
            }
        }
        let log = self.reader.tree_log();
        let entry = log.write((&mut batch, keyspace), sequence, writes);
        drop(log);
        batch.insert(keyspace, SEQUENCE_KEY, sequence.to_le_bytes());
        batch.commit().map_err(|error| error.to_string())?;
        let log = self.reader.tree_log.write();
        log.unwrap_or_else(PoisonError::into_inner).append(entry);
        self.sequence = sequence;
        Ok(())
    }

    fn check(&self) -> Result<(), CommitError> {
        self.dead
            .clone()
            .map_or(Ok(()), |reason| Err(CommitError::Failed(reason)))
    }

    fn die(&mut self, what: &str, error: &impl fmt::Display) -> CommitError {
        let reason = format!("{what} failed: {error}");
        self.dead = Some(reason.clone());
        CommitError::Failed(reason)
    }
}

impl Engine for FjallEngine {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        self.reader.get(table, key)
    }

    fn scan(&self, table: Table, bounds: &Bounds) -> Result<Page, Unreadable> {
        self.reader.scan(table, bounds)
    }

    fn commit(&mut self, writes: &[Write], persist: Persist) -> Result<(), CommitError> {
        self.check()?;
        self.check_space(writes)?;
        let mode = match persist {
            Persist::Now => PersistMode::SyncData,
            // Write to the operating system, so that `kill -9` loses nothing.
            Persist::Later => PersistMode::Buffer,
        };
        self.apply(writes, mode)
            .map_err(|error| self.die("commit", &error))?;
        match persist {
            Persist::Now => {
                self.unsynced = false;
                self.mark
                    .write(self.sequence)
                    .map_err(|error| self.die("mark", &error))
            }
            Persist::Later => {
                self.unsynced = true;
                Ok(())
            }
        }
    }

    fn flush(&mut self) -> Result<(), CommitError> {
        self.check()?;
        if self.unsynced {
            self.db
                .persist(PersistMode::SyncData)
                .map_err(|error| self.die("sync", &error))?;
            self.unsynced = false;
            self.mark
                .write(self.sequence)
                .map_err(|error| self.die("mark", &error))?;
        }
        self.mark
            .sync()
            .map_err(|error| self.die("sync of the mark", &error))
    }

    fn disk_bytes(&self) -> u64 {
        // Without the journals, which reserve more than they use.
        self.reader.keyspace.disk_space() + self.db.write_buffer_size()
    }
}

impl FjallReader {
    /// As [`Engine::get`].
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        let key = &prefixed(table as u8, key)[..];
        if table == Table::Trees
            && let Some(value) = self.tree_log().latest(key..=key).get(key)
        {
            return Ok(value.map(Bytes::copy_from_slice));
        }
        let value = self.keyspace.get(key).map_err(unreadable)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// As [`Engine::scan`].
    pub fn scan(&self, table: Table, bounds: &Bounds) -> Result<Page, Unreadable> {
        if bounds.is_empty() {
            return Ok(Page::default());
        }
        let start = prefixed(table as u8, &bounds.start);
        let end = if bounds.end.is_empty() {
            prefixed(table as u8 + 1, &[])
        } else {
            prefixed(table as u8, &bounds.end)
        };
        let keys = &start[..]..&end[..];
        // The lock comes first: a checkpoint must not empty the log after the table was looked at.
        let log = (table == Table::Trees).then(|| self.tree_log());
        let items = self.keyspace.range(keys.clone()).map(Guard::into_inner);
        match &log {
            Some(log) => page(tree_log::apply(log.latest(keys), items), bounds),
            None => page(items, bounds),
        }
    }

    fn tree_log(&self) -> RwLockReadGuard<'_, TreeLog> {
        self.tree_log.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The first items, as many as the bounds allow.
fn page(items: impl Iterator<Item = Item>, bounds: &Bounds) -> Result<Page, Unreadable> {
    let (mut page, mut bytes) = (Page::default(), 0);
    for item in items {
        if bounds.items_max <= page.items.len() || bounds.bytes_max <= bytes {
            page.more = true;
            break;
        }
        match item {
            Ok((key, value)) => {
                bytes += key.len() - 1 + value.len();
                let key = Bytes::copy_from_slice(&key[1..]);
                page.items.push((key, Bytes::copy_from_slice(&value)));
            }
            Err(error) if page.items.is_empty() => return Err(unreadable(error)),
            Err(_) => {
                page.more = true;
                break;
            }
        }
    }
    Ok(page)
}

/// The number of the last commit.
fn sequence(keyspace: &Keyspace) -> Result<u64, Unreadable> {
    let Some(value) = keyspace.get(SEQUENCE_KEY).map_err(unreadable)? else {
        return Ok(0);
    };
    let bytes = value[..].try_into().map_err(|_| Unreadable {
        reason: "the number of the last commit has a wrong length".into(),
    })?;
    Ok(u64::from_le_bytes(bytes))
}

/// Checks the journals for holes, and cuts off the torn end of the newest one.
fn audit(directory: &Directory) -> Result<(Audit, Option<Trimmed>), OpenError> {
    let skip = prefixed(Table::Meta as u8, AMNESIA_KEY);
    let keys = Keys {
        sequence: &SEQUENCE_KEY,
        skip: &skip,
    };
    let engine = directory.engine();
    let io = |error: io::Error| OpenError::io(&engine, &error);
    let audit = journal::audit(&engine, keys).map_err(io)?;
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

/// Opens the engine. If its files are damaged, quarantines them and creates an empty engine.
fn start(
    directory: &Directory,
    options: FjallOptions,
    expected: Expected,
) -> Result<Start, OpenError> {
    let engine = directory.engine();
    let reason = match try_start(&engine, options, expected) {
        Ok(start) => return Ok(start),
        Err(reason) => reason?,
    };
    let io = |error: io::Error| OpenError::io(&engine, &error);
    let quarantined = directory.quarantine_engine().map_err(io)?;
    let again = try_start(&engine, options, Expected::default());
    let mut start = again.map_err(|again| match again {
        Ok(reason) => OpenError::Io {
            path: engine.clone(),
            reason,
        },
        Err(error) => error,
    })?;
    directory.sync().map_err(io)?;
    start.refused = Some(Refused {
        moved_to: quarantined.display().to_string(),
        reason,
    });
    Ok(start)
}

/// `Ok` with a reason if the files are damaged; `Err` if the machine is at fault.
type NotStarted = Result<String, OpenError>;

fn try_start(
    engine: &Path,
    options: FjallOptions,
    expected: Expected,
) -> Result<Start, NotStarted> {
    // Without its version file, the engine would create itself anew among the old files.
    if engine.exists() && !engine.join("version").exists() {
        return Err(Ok("its version file is missing".into()));
    }
    let open = || {
        let db = Database::builder(engine)
            .cache_size(options.cache_bytes)
            .max_journaling_size(options.journal_bytes_max)
            .max_cached_files(Some(options.open_files_max))
            .worker_threads(WORKERS)
            .open()?;
        let keyspace = db.keyspace("quorate", || {
            let compaction = Leveled::default()
                .with_l0_threshold(MEMTABLES_PER_COMPACTION)
                .with_table_target_size(TABLE_BYTES);
            KeyspaceCreateOptions::default()
                .max_memtable_size(options.memtable_bytes_max)
                .compaction_strategy(Arc::new(compaction))
        })?;
        Ok((db, keyspace))
    };
    let (db, keyspace) = match catch_unwind(AssertUnwindSafe(open)) {
        Ok(Ok(opened)) => opened,
        Ok(Err(error)) if is_damage(&error) => return Err(Ok(error.to_string())),
        Ok(Err(error)) => return Err(Err(OpenError::io(engine, &error))),
        Err(_) => return Err(Ok("it panicked while opening".into())),
    };
    let sequence = sequence(&keyspace).map_err(|damage| Ok(damage.to_string()))?;
    let tree_log = Arc::new(RwLock::new(TreeLog::read(&keyspace, sequence)));
    let reader = FjallReader { keyspace, tree_log };
    // If some of its files are missing, the engine opens as if it were new and numbers its entries
    // from the beginning. After the next start it would prefer the old entries to newer ones.
    match expected.in_journals {
        Some(last) if last != sequence => Err(Ok(format!(
            "it opened at commit {sequence}, its journals end at {last}"
        ))),
        None if expected.any && sequence == 0 => Err(Ok("it opened empty".into())),
        Some(_) | None => Ok(Start {
            db,
            reader,
            sequence,
            refused: None,
        }),
    }
}

/// What an undamaged engine has to contain.
#[derive(Clone, Copy, Debug, Default)]
struct Expected {
    /// The last commit in its journals, after their torn end was cut off.
    in_journals: Option<u64>,
    /// Whether there was any commit.
    any: bool,
}

/// Whether the error means that files are damaged. A lack of file descriptors, permissions or disk
/// space is no reason to give up a data directory.
fn is_damage(error: &fjall::Error) -> bool {
    if let fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) = error {
        return matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::InvalidData
                | io::ErrorKind::InvalidInput
                | io::ErrorKind::NotFound
                | io::ErrorKind::AlreadyExists
                | io::ErrorKind::Other
        );
    }
    !matches!(error, fjall::Error::Locked)
}

#[expect(clippy::needless_pass_by_value, reason = "fits map_err")]
fn unreadable(error: fjall::Error) -> Unreadable {
    Unreadable {
        reason: error.to_string(),
    }
}

fn prefixed(prefix: u8, key: &[u8]) -> Vec<u8> {
    let mut prefixed = Vec::with_capacity(1 + key.len());
    prefixed.push(prefix);
    prefixed.extend_from_slice(key);
    prefixed
}
