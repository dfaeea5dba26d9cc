//! The store of real nodes, on either engine.
//!
//! Everything that does not depend on the engine is here: the key layout, pieces, commit numbers and the
//! mark, the disk reserve, and setting aside files that do not open. An engine is reached only through its
//! `Adapter`. There is one writer, and a commit is one batch with one `fdatasync`. Other threads read through
//! a [`DiskReader`].
//!
//! A panic inside an engine, on any thread, leaves locks poisoned. The process must not continue
//! after it, so its panic hook should abort. Install that hook after [`DiskEngine::open`], which
//! catches a panic during opening and quarantines the engine.

pub(crate) mod adapter;
mod buckets;
pub(crate) mod layout;
pub(crate) mod lifecycle;
pub(crate) mod maintenance;
mod reader;
pub(crate) mod statistics;
pub(crate) mod writer;

use std::{fmt, io, path::Path};

use bytes::Bytes;
use quorate_core::storage::{DATA_LOSS_KEY, Table, Unreadable, Write};

use self::{
    lifecycle::{Maintain, MaintenanceThread, NotStarted, Started},
    maintenance::Halt,
    writer::{SharedWriter, Writer},
};
pub use self::{reader::DiskReader, statistics::Statistics};
use crate::{
    directory::{Directory, OpenError, corruption_report},
    engine::{Bounds, CommitError, Engine, LostWrites, Opened, Page, Persist, Refused},
    mark::{Mark, MarkContent},
    options::{DiskOptions, EngineKind},
};

/// At most this many damaged SSTables are repaired at startup, in order to read the `Meta` table.
const REPAIRS_MAX: usize = 16;

/// An open engine, and its only writer.
pub struct DiskEngine {
    // Must be the first field, so that the maintenance thread has ended before the database is dropped.
    _maintenance: MaintenanceThread,
    pub(crate) reader: DiskReader,
    pub(crate) writer: SharedWriter,
}

impl fmt::Debug for DiskEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskEngine").finish_non_exhaustive()
    }
}

impl DiskEngine {
    /// Opens the data directory `dir`, or creates it.
    ///
    /// [`Opened`] reports every loss; the node decides what follows. After an error the directory
    /// cannot be used now, but nothing in it was given up.
    pub fn open(dir: &Path, options: DiskOptions) -> Result<(Self, Opened), OpenError> {
        let was_marked = Self::is_marked_corrupt(dir);
        let opened = Self::try_open(dir, options);
        #[cfg(feature = "rocksdb")]
        if let Err(error @ OpenError::Io { .. }) = &opened {
            crate::rocks::report_failed_start(dir, &error.to_string());
        }
        match opened {
            // The first reads have found corruption. The second attempt checks that finding.
            Err(OpenError::Io { .. }) if !was_marked && Self::is_marked_corrupt(dir) => {
                Self::try_open(dir, options)
            }
            opened => opened,
        }
    }

    /// Returns whether the store in `dir` has failed on corruption or a bad sector. The next
    /// [`open`](Self::open) sets it aside if the error recurs and [`DiskOptions::may_set_aside`] is set.
    pub fn is_marked_corrupt(dir: &Path) -> bool {
        corruption_report(dir).exists()
    }

    /// Returns whether `dir` contains a store that was set aside.
    pub fn has_set_aside(dir: &Path) -> bool {
        let mut entries = dir.read_dir().into_iter().flatten().flatten();
        entries.any(|entry| crate::directory::is_quarantined(&entry.path()))
    }

    /// Deletes the stores that were set aside in `dir`, with any data that only they hold.
    pub fn delete_set_aside(dir: &Path) -> io::Result<()> {
        crate::directory::delete_quarantined(dir)
    }

    fn try_open(dir: &Path, options: DiskOptions) -> Result<(Self, Opened), OpenError> {
        let directory = Directory::open(dir, options)?;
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

        let was_used = existed && found != MarkContent::Sequence(0);
        let (started, refused) = start(&directory, options, was_used)?;
        // The engine may have created its directory.
        directory
            .sync()
            .map_err(|error| OpenError::io(dir, &error))?;
        let sequence = started.sequence;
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
            reader: DiskReader::new(started.adapter, directory.kind()),
            mark,
            sequence: last,
            unsynced: false,
            meta: None,
            earlier_gaps: <_>::default(),
            written_bytes: 0,
            options,
            directory,
        };
        let (engine, amnesia) = Self::begin(writer, started.maintain, reason.or(started.hole))?;
        let opened = Opened {
            sequence: engine.writer.lock().sequence,
            amnesia,
            refused,
            trimmed: started.trimmed,
        };
        Ok((engine, opened))
    }

    /// A read-only handle for other threads. If the operating system fails one of its reads, it repeats the
    /// read until that succeeds, the file has been replaced, or the store has failed.
    pub fn reader(&self) -> DiskReader {
        self.reader.clone().waiting_for_repair()
    }

    /// Starts the maintenance thread, and loads the `Meta` table. Stores `loss`, the reason for
    /// a loss of data, so that every start reports it until the node has dealt with it.
    fn begin(
        writer: Writer,
        maintain: Maintain,
        loss: Option<String>,
    ) -> Result<(Self, Option<LostWrites>), OpenError> {
        let path = writer.directory.engine();
        let reader = writer.reader.clone();
        let writer = SharedWriter::new(writer);
        let maintenance = MaintenanceThread::start(maintain, writer.clone());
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
            self.reader.queue().await_repair();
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
                Err(Halt::Poisoned) => self.reader.queue().await_repair(),
            }
        }
    }
}

impl Engine for DiskEngine {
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
            writer
                .reader
                .adapter
                .throttle(writes.iter().map(Write::bytes).sum())?;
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

/// Opens the engine. If its files are corrupt, quarantines them and creates an empty engine. `was_used` is
/// true if the files should hold a commit.
fn start(
    directory: &Directory,
    options: DiskOptions,
    was_used: bool,
) -> Result<(Started, Option<Refused>), OpenError> {
    let open = || match directory.kind() {
        EngineKind::Fjall => crate::fjall::open(directory, options),
        #[cfg(feature = "rocksdb")]
        EngineKind::RocksDb => crate::rocks::open(directory, options),
        #[cfg(not(feature = "rocksdb"))]
        EngineKind::RocksDb => unreachable!("a directory opens only with an engine of this build"),
    };
    let (reason, has_commits) = match open() {
        Ok(started) if was_used && started.sequence == 0 => ("it opened empty".to_owned(), true),
        Ok(started) => return Ok((started, None)),
        Err(NotStarted::Corrupt {
            reason,
            has_commits,
        }) => (reason, has_commits),
        Err(NotStarted::Error(error)) => return Err(error),
    };
    if (was_used || has_commits) && !options.may_set_aside {
        let dir = directory.path().to_owned();
        return Err(OpenError::Corrupt { dir, reason });
    }
    let engine = directory.engine();
    let io = |error: io::Error| OpenError::io(&engine, &error);
    let moved_to = directory
        .quarantine_engine()
        .map_err(io)?
        .display()
        .to_string();
    let started = open().map_err(|again| match again {
        NotStarted::Corrupt { reason, .. } => OpenError::io(&engine, &reason),
        NotStarted::Error(error) => error,
    })?;
    // A crash during the engine's creation leaves files that do not open. If they never had a
    // commit, report no loss of data. Otherwise a power cut during a cluster's first start could
    // leave several nodes waiting to be rebuilt from each other.
    let refused = (was_used || has_commits).then_some(Refused { moved_to, reason });
    Ok((started, refused))
}
