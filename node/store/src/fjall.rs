//! The engine of real nodes: fjall, an LSM tree with a journal, in one directory per node.
//!
//! The observed behaviour of fjall determines how it is used:
//! - There is one keyspace; a table is a one-byte prefix of the key (`layout`). An idle keyspace would keep
//!   every journal alive, and each keyspace has its own memtables. Compaction is leveled, and
//!   values are not stored separately.
//! - There is one writer. A commit is one batch with one `fdatasync`. Other threads read through a
//!   [`FjallReader`].
//! - Every batch carries the number of its commit, for the mark and for the audit of the journals.
//!   Otherwise damage in a journal would silently drop acknowledged batches, and a mere power cut
//!   could keep the engine from opening.
//! - Files that do not open are quarantined, never deleted, and the node starts empty.
//!
//! A panic inside the engine, on any thread, leaves locks poisoned. The process must not continue
//! after it, so its panic hook should abort. Install that hook after [`FjallEngine::open`], which
//! catches a panic during opening and quarantines the engine.
//!
//! Damage in a table is found by the checksum of a block when it is read, and reported as unreadable. The
//! engine's maintenance thread then replaces the table by what can be read of it (`repair`). If a compaction
//! finds the damage, commits wait for that. The maintenance thread also gives back the space of dead values
//! (`space`).

mod buckets;
#[cfg(test)]
mod damage;
mod database;
mod draft;
mod layout;
mod maintenance;
mod maintenance_queue;
mod markers;
mod reader;
mod repair;
mod space;

#[cfg(test)]
mod maintenance_tests;
mod writer;

use std::{fmt, io, path::Path};

use bytes::Bytes;
use fjall::{Database, Keyspace};
use quorate_core::storage::{DATA_LOSS_KEY, Table, Unreadable, Write};

pub use self::{database::FjallOptions, reader::FjallReader};
use self::{
    database::{SEQUENCE_KEY, WORKERS, is_damage},
    maintenance::MaintenanceThread,
    writer::{Halt, SharedWriter, Writer},
};
use crate::{
    directory::{Directory, OpenError},
    engine::{Bounds, CommitError, Engine, LostWrites, Opened, Page, Persist, Refused, Trimmed},
    journal::Audit,
    mark::{Mark, MarkContent},
};

/// At most this many damaged SSTables are repaired at startup, in order to read the `Meta` table.
const REPAIRS_MAX: usize = 16;

/// An open engine, and its only writer.
pub struct FjallEngine {
    // Must be the first field, so that the maintenance thread has ended before the database is dropped.
    _maintenance: MaintenanceThread,
    reader: FjallReader,
    writer: SharedWriter,
}

impl fmt::Debug for FjallEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallEngine").finish_non_exhaustive()
    }
}

/// A fjall database that has just been opened, with the number of its last commit.
struct Start {
    db: Database,
    keyspace: Keyspace,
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
                    MarkContent::Damaged
                } else {
                    MarkContent::Sequence(0)
                },
            )
        };

        let (audit, trimmed) = if existed {
            audit(&directory)?
        } else {
            Default::default()
        };
        let any = existed && found != MarkContent::Sequence(0);
        let expected = Expected {
            in_journals: audit.last,
            any,
        };
        let Start {
            db,
            keyspace,
            sequence,
            refused,
        } = start(&directory, options, expected)?;
        // A crash during the engine's creation leaves files that do not open. If they never had a
        // commit, report no loss of data. Otherwise a power cut during a cluster's first start could
        // leave several nodes waiting to be rebuilt from each other.
        let unused =
            found == MarkContent::Sequence(0) && audit.last.is_none() && audit.tail.is_none();
        let refused = refused.filter(|_| !unused);
        let (reason, last) = match found {
            MarkContent::Damaged => (Some("its commit marker is unreadable".to_owned()), sequence),
            MarkContent::Sequence(mark) if sequence < mark => (
                Some(format!(
                    "the engine is at commit {sequence}, but its commit marker is at {mark}"
                )),
                mark,
            ),
            MarkContent::Sequence(_) => (None, sequence),
        };
        if reason.is_none() {
            mark.write(sequence).map_err(mark_io)?;
        }
        let writer = Writer {
            reader: FjallReader::new(keyspace.clone()),
            open: Some((db, keyspace)),
            mark,
            sequence: last,
            journaled: sequence,
            had_hole: audit.hole.is_some(),
            unsynced: false,
            dead: None,
            meta: None,
            written_bytes: 0,
            options,
            directory,
        };
        let (engine, amnesia) = Self::begin(writer, reason.or(audit.hole))?;
        let opened = Opened {
            sequence: engine.writer.lock().sequence,
            amnesia,
            refused,
            trimmed,
        };
        Ok((engine, opened))
    }

    /// A read-only handle for other threads. If the operating system fails one of its reads, it repeats the
    /// read until that succeeds, or the maintenance thread has replaced the file.
    pub fn reader(&self) -> FjallReader {
        self.reader.clone().waiting_for_repair()
    }

    /// Starts the maintenance thread, and loads the `Meta` table. Stores `loss`, the reason for
    /// a loss of data, so that every start reports it until the node has dealt with it.
    fn begin(
        writer: Writer,
        loss: Option<String>,
    ) -> Result<(Self, Option<LostWrites>), OpenError> {
        let path = writer.directory.engine();
        let reader = writer.reader.clone();
        let writer = SharedWriter::new(writer);
        let maintenance =
            MaintenanceThread::start(writer.clone(), reader.maintenance_queue.clone());
        let mut engine = Self {
            _maintenance: maintenance.map_err(|error| OpenError::io(&path, &error))?,
            reader,
            writer,
        };
        if let Some(reason) = loss {
            let write = Write::Put {
                table: Table::Meta,
                key: Bytes::from_static(DATA_LOSS_KEY),
                value: Bytes::from(reason),
            };
            let stored = engine
                .commit(&[write], Persist::Now)
                .and_then(|()| engine.flush());
            stored.map_err(|error| OpenError::io(&path, &error))?;
        }
        let reason = engine
            .load_meta()
            .and_then(|()| engine.get(Table::Meta, DATA_LOSS_KEY));
        let reason = reason.map_err(|error| OpenError::io(&path, &error))?;
        let amnesia = reason.map(|reason| LostWrites {
            reason: String::from_utf8_lossy(&reason).into_owned(),
        });
        Ok((engine, amnesia))
    }

    fn load_meta(&self) -> Result<(), Unreadable> {
        for _ in 0..REPAIRS_MAX {
            if self.writer.lock().load_meta().is_ok() {
                return Ok(());
            }
            self.reader.maintenance_queue.await_repair();
        }
        self.writer.lock().load_meta()
    }

    /// Calls `write`, and repeats it while a failed compaction blocks the database. Before each
    /// repetition, waits for the maintenance thread to repair a damaged SSTable or stop the writer for
    /// good.
    fn write(&self, write: impl Fn(&mut Writer) -> Result<(), Halt>) -> Result<(), CommitError> {
        loop {
            let outcome = write(&mut self.writer.lock());
            match outcome {
                Ok(()) => return Ok(()),
                Err(Halt::Error(error)) => return Err(error),
                Err(Halt::Poisoned) => self.reader.maintenance_queue.await_repair(),
            }
        }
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
        self.write(|writer| {
            writer.check_space(writes)?;
            writer
                .directory
                .raise_format_for(writes)
                .map_err(Halt::Error)?;
            writer.keep_pace_with_compactions(writes)?;
            writer.replace_full_memtable()?;
            writer.commit(writes, persist)
        })
    }

    fn flush(&mut self) -> Result<(), CommitError> {
        self.write(Writer::flush)
    }

    fn disk_bytes(&self) -> u64 {
        self.reader.disk_bytes()
    }
}

/// The number of the last commit.
fn sequence(keyspace: &Keyspace) -> Result<u64, Unreadable> {
    let Some(value) = keyspace.get(SEQUENCE_KEY).map_err(unreadable)? else {
        return Ok(0);
    };
    let bytes = value[..].try_into().map_err(|_| Unreadable {
        reason: "the last commit number has an invalid length".into(),
    })?;
    Ok(u64::from_le_bytes(bytes))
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

/// Why an engine did not start: `Ok` with a reason if its files are damaged, `Err` if the operating
/// system reported an error.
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
    let (db, keyspace) = match database::open(engine, options, WORKERS) {
        Some(Ok(opened)) => opened,
        Some(Err(error)) if is_damage(&error) => return Err(Ok(error.to_string())),
        Some(Err(error)) => return Err(Err(OpenError::io(engine, &error))),
        None => return Err(Ok("it panicked while opening".into())),
    };
    let sequence = sequence(&keyspace).map_err(|damage| Ok(damage.to_string()))?;
    // Check that the engine opened at the expected commit. With files missing, fjall opens as if it were new,
    // and restarts its sequence numbers. After the next start, old entries would then hide newer ones.
    match expected.in_journals {
        Some(last) if last != sequence => Err(Ok(format!(
            "it opened at commit {sequence}, but its journals end at {last}"
        ))),
        None if expected.any && sequence == 0 => Err(Ok("it opened empty".into())),
        Some(_) | None => Ok(Start {
            db,
            keyspace,
            sequence,
            refused: None,
        }),
    }
}

/// What an undamaged engine has to contain.
#[derive(Clone, Copy, Debug, Default)]
struct Expected {
    /// The number of the last commit in the engine's journals, after a partly written batch was cut off.
    in_journals: Option<u64>,
    /// Whether the data directory has ever had a commit.
    any: bool,
}

#[expect(clippy::needless_pass_by_value, reason = "fits map_err")]
fn unreadable(error: fjall::Error) -> Unreadable {
    Unreadable {
        reason: error.to_string(),
    }
}
