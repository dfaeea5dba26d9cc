//! The store of real nodes, on either engine.
//!
//! Everything that does not depend on the engine is here: the key layout, record chunks, commit numbers and
//! the commit marker, the disk reserve, and quarantining files that do not open. An engine is accessed only
//! through its `EngineAdapter`. There is one writer, and a commit is one batch with one `fdatasync`. Other
//! threads read through a [`DiskReader`].
//!
//! Both engines handle a corrupt SSTable alike. The read or compaction that meets it reports to the
//! maintenance thread, and waits. That thread drops the unreadable key ranges, and records them as gaps
//! (`block_loss`), which the node refills from other replicas.
//!
//! A panic inside an engine, on any thread, leaves locks poisoned. The process must not continue
//! after it, so its panic hook should abort. Install that hook after [`DiskEngine::open`], which
//! catches a panic during opening and quarantines the engine.

pub(crate) mod bad_sectors;
pub(crate) mod block_loss;
mod cross_bucket_scan;
pub(crate) mod deleted_wal_detector;
pub(crate) mod engine_adapter;
pub(crate) mod key_layout;
pub(crate) mod lifecycle;
pub(crate) mod maintenance;
mod metadata_backup;
mod reader;
pub(crate) mod statistics;
pub(crate) mod writer;

use std::{collections::BTreeMap, error::Error, fmt, fs, io, path::Path, thread};

use bytes::Bytes;
use quorate_model::storage::{DATA_LOSS_MARKER_KEY, Table, UnreadableError, Write, lost_log_tail};

use self::{
    lifecycle::{EngineOpenError, MaintenanceFn, MaintenanceThread, OpenedEngine},
    maintenance::{RepairError, WriteError},
    metadata_backup::MetaRows,
    reader::{REPAIRS_PER_READ_MAX, RETRY_PAUSE},
    writer::{SharedWriter, Writer},
};
pub use self::{reader::DiskReader, statistics::Statistics};
use crate::{
    data_directory::{
        COMMIT_MARKER_FILE, DataDirectory, METADATA_BACKUP_FILE, OpenError, corruption_report_path,
    },
    engine::{
        CommitError, Engine, EngineQuarantineReport, LostWritesReport, OpenReport, ScanBounds,
        StoreScanPage, SyncMode,
    },
    last_commit_marker::{CommitMarker, MarkedCommit, MarkerReadResult},
    options::{DiskOptions, EngineKind},
};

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
    /// [`OpenReport`] describes any data loss, which the caller must handle. An [`OpenError`] means that the
    /// directory is locked, incompatible, corrupt or inaccessible; no data has been discarded.
    pub fn open(dir: &Path, options: DiskOptions) -> Result<(Self, OpenReport), OpenError> {
        Self::open_if(dir, options, &mut |_| true)
    }

    /// Like [`open`](Self::open), but first lets `is_accepted` examine the engine. If it returns false, this
    /// fails with [`OpenError::Rejected`] before it has committed anything, or recorded the engine's state in
    /// the directory. The engine may belong to another directory.
    pub fn open_if(
        dir: &Path,
        options: DiskOptions,
        is_accepted: &mut dyn FnMut(&DiskReader) -> bool,
    ) -> Result<(Self, OpenReport), OpenError> {
        let reason = match Self::try_open(dir, options, is_accepted) {
            Err(OpenError::Corrupt { reason, .. }) if options.may_quarantine => reason,
            opened => return opened,
        };
        let moved_to = DataDirectory::open(dir, options)?.quarantine_engine();
        let moved_to = moved_to.map_err(|error| OpenError::io(dir, &error))?.display().to_string();
        let (engine, mut opened) = Self::try_open(dir, options, is_accepted)?;
        opened.quarantined = Some(EngineQuarantineReport { moved_to, reason });
        Ok((engine, opened))
    }

    /// Returns whether the store in `dir` has failed on corruption that it could not repair. If the error
    /// recurs, the next [`open`](Self::open) fails with [`OpenError::Corrupt`].
    pub fn is_marked_corrupt(dir: &Path) -> bool {
        corruption_report_path(dir).exists()
    }

    /// Returns the node's metadata (the `Meta` table) without opening the store in `dir`, or changing any
    /// file. This works even if the store is corrupt. `None` if `dir` has no current copy of the metadata.
    pub fn peek_metadata(dir: &Path) -> Option<BTreeMap<Bytes, Bytes>> {
        let (marker, _) = CommitMarker::open(&dir.join(COMMIT_MARKER_FILE)).ok()?;
        let (rows, _) = metadata_backup::read(&dir.join(METADATA_BACKUP_FILE), marker.meta_hash?)?;
        Some(rows)
    }

    /// Returns whether `dir` contains a quarantined engine (`engine.refused-N`).
    pub fn has_quarantined_engine(dir: &Path) -> bool {
        let mut entries = dir.read_dir().into_iter().flatten().flatten();
        entries.any(|entry| crate::data_directory::is_quarantined_engine_path(&entry.path()))
    }

    fn try_open(
        dir: &Path,
        options: DiskOptions,
        is_accepted: &mut dyn FnMut(&DiskReader) -> bool,
    ) -> Result<(Self, OpenReport), OpenError> {
        let directory = DataDirectory::open(dir, options)?;
        let existed = directory.engine_path().exists();
        let marker_path = directory.commit_marker_path();
        let marker_io = |error: io::Error| OpenError::io(&marker_path, &error);
        if !marker_path.try_exists().map_err(marker_io)? {
            // An empty commit marker reads as corrupt, so the loss is still reported if this start fails.
            let created = if existed {
                fs::write(&marker_path, "")
            } else {
                CommitMarker::create(&marker_path).map(drop)
            };
            created.and_then(|()| directory.sync()).map_err(marker_io)?;
        }
        let (mut marker, content) = CommitMarker::open(&marker_path).map_err(marker_io)?;
        // A missing engine may only have been moved, so it needs the same permission as a corrupt one.
        let must_exist = existed || !options.may_quarantine && content != MarkerReadResult::Corrupt;
        let started = open_engine(
            &directory,
            options,
            must_exist.then_some(content),
            marker.engine_position,
        )?;
        let reader = DiskReader::new(started.adapter, directory.engine_kind());
        if !is_accepted(&reader) {
            return Err(OpenError::Rejected { dir: dir.to_owned() });
        }
        directory.raise_old_format().map_err(|error| OpenError::io(dir, &error))?;
        // The engine may have created its directory.
        directory.sync().map_err(|error| OpenError::io(dir, &error))?;
        let sequence = started.sequence;
        let (reason, last) = match content {
            MarkerReadResult::Corrupt => {
                (Some("its commit marker is unreadable".to_owned()), sequence)
            }
            MarkerReadResult::Sequence(marker) if sequence < marker => (
                Some(format!(
                    "the engine is at commit {sequence}, but its commit marker is at {marker}"
                )),
                marker,
            ),
            MarkerReadResult::Sequence(_) => (None, sequence),
        };
        if content != MarkerReadResult::Sequence(sequence) {
            marker.engine_position = None;
        }
        let mut saved = None;
        if reason.is_none() {
            marker.write(sequence).map_err(marker_io)?;
        } else if let Some(hash) = marker.meta_hash.take()
            && started.missing_commits.is_none()
        {
            saved = metadata_backup::read(&directory.metadata_backup_path(), hash)
                .map(|(rows, _)| rows);
        }
        let writer = Writer::new(reader, marker, last, options, directory);
        let (engine, lost_writes) = Self::finish_open(
            writer,
            started.maintain,
            reason.or(started.missing_commits).as_deref(),
            saved.as_ref(),
        )?;
        let opened = OpenReport {
            sequence: engine.writer.lock().sequence,
            lost_writes,
            quarantined: None,
            trimmed_journal: started.trimmed_journal,
        };
        Ok((engine, opened))
    }

    /// A read-only handle for other threads. A read that meets a corrupt block waits for the repair. A read
    /// that the operating system fails is repeated until it succeeds or the store has failed.
    pub fn reader(&self) -> DiskReader {
        self.reader.clone().with_wait_for_repairs()
    }

    /// Starts the maintenance thread, and reads the `Meta` table. Stores `loss`, the reason for
    /// a loss of data, so that every start reports it until the node has dealt with it.
    /// `saved` is the node's metadata as of the last commit, if the loss is only of the last commits.
    fn finish_open(
        writer: Writer,
        maintain: MaintenanceFn,
        loss: Option<&str>,
        saved: Option<&MetaRows>,
    ) -> Result<(Self, Option<LostWritesReport>), OpenError> {
        let path = writer.directory.engine_path();
        let dir = writer.directory.path().to_owned();
        let reader = writer.reader.clone();
        if let Ok(report) = fs::read_to_string(corruption_report_path(&dir)) {
            reader.maintenance_state().request_repair(&[], &report);
        }
        let writer = SharedWriter::new(writer);
        let maintenance = MaintenanceThread::start(maintain, writer.clone());
        let mut engine = Self {
            _maintenance: maintenance.map_err(|error| OpenError::io(&path, &error))?,
            reader,
            writer,
        };
        let lost_writes = engine.init_meta_table(loss, saved).map_err(|error| {
            match engine.reader.maintenance_state().await_repair() {
                Err(RepairError::Unrepairable(reason)) => {
                    OpenError::Corrupt { dir: dir.clone(), reason }
                }
                Ok(()) | Err(_) => OpenError::io(&path, &error),
            }
        })?;
        // Ignore the error: the file usually does not exist.
        let _ = fs::remove_file(corruption_report_path(&dir));
        Ok((engine, lost_writes))
    }

    /// Stores `loss`, and reads the `Meta` table after any necessary repairs. Returns the stored loss, unless
    /// the `saved` metadata reduces it to a gap.
    fn init_meta_table(
        &mut self,
        loss: Option<&str>,
        saved: Option<&MetaRows>,
    ) -> Result<Option<LostWritesReport>, Box<dyn Error>> {
        if let Some(reason) = loss {
            let write = Write::Put {
                table: Table::Meta,
                key: Bytes::from_static(DATA_LOSS_MARKER_KEY),
                value: Bytes::from(reason.to_owned()),
            };
            self.commit(&[write], SyncMode::Now)?;
        }
        for repairs in 0..=REPAIRS_PER_READ_MAX {
            self.reader.maintenance_state().await_repair()?;
            match self.writer.lock().cache_meta_table() {
                Ok(()) => break,
                Err(error) if repairs == REPAIRS_PER_READ_MAX => return Err(error.into()),
                Err(_) => {}
            }
        }
        let recovery = saved.and_then(|saved| {
            lost_log_tail::recovery_writes(self.writer.lock().meta.as_ref()?, saved)
        });
        if let Some(writes) = recovery {
            self.commit(&writes, SyncMode::Now)?;
            tracing::error!(
                reason = loss,
                "the store has lost acknowledged writes: this node does not count towards read quorums \
                 until it has fetched them from the other replicas. The disk may be failing"
            );
        }
        self.writer.lock().save_metadata_backup()?;
        self.flush()?;
        Ok(self.get(Table::Meta, DATA_LOSS_MARKER_KEY)?.map(|reason| LostWritesReport {
            reason: String::from_utf8_lossy(&reason).into_owned(),
        }))
    }

    /// Calls `write`, and repeats it after the repair if a failed compaction blocks the database.
    fn write_retrying_after_repair(
        &self,
        write: impl Fn(&mut Writer) -> Result<(), WriteError>,
    ) -> Result<(), CommitError> {
        loop {
            let outcome = write(&mut self.writer.lock());
            match outcome {
                Ok(()) => return Ok(()),
                Err(WriteError::Error(error)) => return Err(error),
                Err(WriteError::NeedsRepair) => {
                    match self.reader.maintenance_state().await_repair() {
                        Ok(()) => {}
                        Err(RepairError::NoSpace) => return Err(CommitError::Full),
                        Err(_) => thread::sleep(RETRY_PAUSE),
                    }
                }
            }
        }
    }
}

impl Engine for DiskEngine {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, UnreadableError> {
        self.reader.get(table, key)
    }

    fn scan(&self, table: Table, bounds: &ScanBounds) -> Result<StoreScanPage, UnreadableError> {
        self.reader.scan(table, bounds)
    }

    fn commit(&mut self, writes: &[Write], persist: SyncMode) -> Result<(), CommitError> {
        self.write_retrying_after_repair(|writer| {
            writer.check_space(writes)?;
            writer.directory.bump_format_if_needed(writes).map_err(WriteError::Error)?;
            writer.reader.adapter.throttle_write(writes.iter().map(Write::size_bytes).sum())?;
            writer.commit(writes, persist)
        })
    }

    fn flush(&mut self) -> Result<(), CommitError> {
        self.write_retrying_after_repair(Writer::flush)
    }

    fn disk_bytes(&self) -> u64 {
        self.reader.disk_bytes()
    }
}

/// Opens or creates the engine. `marker` is `None` if the engine does not exist yet.
fn open_engine(
    directory: &DataDirectory,
    options: DiskOptions,
    marker: Option<MarkerReadResult>,
    engine_position: Option<u64>,
) -> Result<OpenedEngine, OpenError> {
    let was_used = marker.is_some_and(|marker| marker != MarkerReadResult::Sequence(0));
    let last_commit = match marker {
        Some(MarkerReadResult::Sequence(sequence)) => MarkedCommit { sequence, engine_position },
        Some(MarkerReadResult::Corrupt) | None => MarkedCommit::default(),
    };
    let open = || match directory.engine_kind() {
        EngineKind::Fjall => crate::fjall::open(directory, options, last_commit),
        #[cfg(feature = "rocksdb")]
        EngineKind::RocksDb => crate::rocks::open(directory, options, last_commit),
        #[cfg(not(feature = "rocksdb"))]
        EngineKind::RocksDb => unreachable!("a directory opens only with an engine of this build"),
    };
    let corrupt = |reason| OpenError::Corrupt { dir: directory.path().to_owned(), reason };
    match open() {
        Ok(started) if was_used && started.sequence == 0 => {
            return Err(corrupt("it opened empty".to_owned()));
        }
        Ok(started) => return Ok(started),
        Err(EngineOpenError::Corrupt { reason, has_commits }) if was_used || has_commits => {
            return Err(corrupt(reason));
        }
        Err(EngineOpenError::Corrupt { .. }) => {}
        Err(EngineOpenError::Error(error)) => return Err(error),
    }
    // A crash during the engine's creation leaves files that do not open. They never had a commit, so report
    // no loss of data. Otherwise a power cut during a cluster's first start could leave several nodes waiting
    // to be rebuilt from each other.
    let engine = directory.engine_path();
    fs::rename(&engine, directory.unused_numbered_path("engine.unfinished-"))
        .map_err(|error| OpenError::io(&engine, &error))?;
    open().map_err(|again| match again {
        EngineOpenError::Corrupt { reason, .. } => OpenError::io(&engine, &reason),
        EngineOpenError::Error(error) => error,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::EngineKind;

    #[test]
    fn store_is_intact_after_start_without_its_engine_directory() {
        for kind in EngineKind::ALL.into_iter().filter(|kind| kind.is_compiled_in()) {
            let dir = tempfile::tempdir().unwrap();
            let options = DiskOptions { engine: Some(kind), ..DiskOptions::default() };
            let (mut engine, _) = DiskEngine::open(dir.path(), options).unwrap();
            engine.commit(&[Write::put_meta(b"key", "value".into())], SyncMode::Now).unwrap();
            drop(engine);
            let (path, moved) = (dir.path().join("engine"), dir.path().join("engine.moved"));
            fs::rename(&path, &moved).unwrap();
            let error = DiskEngine::open(dir.path(), options).unwrap_err();
            assert!(matches!(error, OpenError::Corrupt { .. }), "{kind}: {error}");
            // The operator needs the folder to abandon the store.
            fs::remove_dir_all(&path).unwrap();
            fs::rename(&moved, &path).unwrap();
            let (engine, opened) = DiskEngine::open(dir.path(), options).unwrap();
            assert!(
                opened.lost_writes.is_none() && engine.reader().lost_token_ranges().is_empty(),
                "{kind}"
            );
        }
    }
}
