//! Removes corrupt SSTables from the database, and keeps everything in them that is readable.
//!
//! 1. The database is reopened read-only. It serves reads, while commits wait.
//! 2. A *draft* of the database is made from hard links, without the corrupt files.
//! 3. The two are compared over the key ranges of those files, and the differences are written to the draft.
//!    This restores the files' readable values and deletions.
//! 4. The [loss](block_loss) of the unreadable ranges is recorded in the draft.
//! 5. The draft replaces the database, atomically.
//!
//! A crash or a full disk before the last step leaves the database unchanged. A repair writes about as much
//! as the corrupt files held, and reads their key ranges twice. In level 0, that is nearly the whole store.

use std::{fs, mem, path::Path};

use quorate_model::{key::store_key_successor, storage::Write};
use rocksdb::{DB, LiveFile, WriteBatch};

use super::{
    adapter::RocksAdapter,
    corruption_tolerant_scan::{self, RowOrUnreadableRange},
    database::{COMMIT_COUNT_KEY, Database},
    error_class::{ErrorClass, sstable_named_in_error},
    manifest, settings,
};
use crate::{
    data_directory::free_bytes,
    disk::{
        bad_sectors::BadSectors,
        block_loss,
        engine_adapter::{EngineReadView as _, Entries, Entry, ReadError},
        key_layout::{KeyRange, LAST_COMMIT_NUMBER_KEY, engine_key},
        maintenance::RepairError,
        writer::{SharedWriter, Writer},
    },
    options::MIB,
};

/// The repaired copy of the database is written in batches of this size.
const BATCH_BYTES: usize = 1 << 20;
/// A repair invalidates at most this many SSTables' worth of older rows. An entirely unreadable file in level
/// 0 may have superseded nearly any row, and it is then better to rebuild the node.
const INVALIDATION_LIMIT_IN_SSTABLES: u64 = 32;
/// A long repair logs its progress after every so many rows.
const ROWS_PER_PROGRESS_LOG: u64 = 5_000_000;

/// Repairs the SSTable that `error` names, and any others that turn out to be corrupt. Afterwards, the
/// database is writable again. Returns whether a file was corrupt.
pub(super) fn repair(
    rocks: &RocksAdapter,
    writer: &SharedWriter,
    error: &str,
) -> Result<bool, RepairError> {
    let mut repair = SstableRepairJob {
        rocks,
        corrupt_files: Vec::new(),
        errors_without_file: Vec::new(),
        bad_sectors: Vec::new(),
        has_installed: false,
    };
    if matches!(rocks.database(), Database::Closed) {
        rocks.reopen_read_only()?;
    }
    let is_confirmed = repair.add_corrupt_file(error)?;
    if sstable_named_in_error(error).is_some()
        && !is_confirmed
        && rocks.check_background_error().is_ok()
    {
        return Ok(false);
    }
    let needed: u64 = repair.corrupt_files.iter().map(|file| file.size as u64).sum();
    if free_bytes(&rocks.dir)? < needed + MIB {
        return Err(RepairError::NoSpace);
    }
    tracing::warn!(error, "repairing the store; its writes wait meanwhile");
    let mut writer = writer.lock();
    rocks.queue.check_store_running()?;
    let outcome = rocks.stalls.time_write_stall(|| repair.run(&mut writer, error));
    // A draft that is left over only wastes space until the next repair or start.
    let _ = writer.directory.remove_repair_staging();
    if outcome.is_err() {
        // Reopen so that deletes can free space for the next attempt, which will report any error here.
        let _ = rocks.reopen();
    }
    outcome.map(|()| repair.has_installed)
}

struct SstableRepairJob<'a> {
    rocks: &'a RocksAdapter,
    /// The SSTables to remove.
    corrupt_files: Vec<LiveFile>,
    /// The errors from opening corrupt SSTables whose messages do not name the file.
    errors_without_file: Vec<String>,
    bad_sectors: Vec<BadSectors>,
    has_installed: bool,
}

/// Why an attempt at a repair has ended early.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
enum RepairAttemptError {
    /// The error may reveal a further corrupt file.
    Read(#[from] ReadError),
    Repair(#[from] RepairError),
}

impl SstableRepairJob<'_> {
    /// Makes attempts until one finds no further corrupt file. `error` is the cause of the repair.
    fn run(&mut self, writer: &mut Writer, error: &str) -> Result<(), RepairError> {
        self.rocks.reopen_read_only()?;
        // A compaction may have moved or removed the file before the database closed.
        let mut names: Vec<_> = self.corrupt_files.drain(..).map(|file| file.name).collect();
        names.extend(
            self.rocks
                .database()
                .missing_or_truncated_sstables()?
                .into_iter()
                .map(|file| file.name),
        );
        self.corrupt_files = self.rocks.database().live_sstables()?;
        self.corrupt_files.retain(|file| names.contains(&file.name));
        let mut must_search = sstable_named_in_error(error).is_none()
            && !self.add_unopenable_sstables(error, writer)?;
        loop {
            match self.attempt_repair_once(writer, mem::take(&mut must_search)) {
                Ok(()) => return Ok(()),
                Err(RepairAttemptError::Read(error))
                    if self.add_corrupt_file(&error.to_string())? => {}
                Err(RepairAttemptError::Read(ReadError::Corrupt(error)))
                    if self.add_unopenable_sstables(&error, writer)? => {}
                Err(RepairAttemptError::Read(error)) => return Err(error.into()),
                Err(RepairAttemptError::Repair(error)) => return Err(error),
            }
        }
    }

    fn attempt_repair_once(
        &mut self,
        writer: &mut Writer,
        must_search: bool,
    ) -> Result<(), RepairAttemptError> {
        if must_search {
            let all = Vec::new()..vec![u8::MAX];
            self.rocks.database().range(all, false).try_for_each(|entry| entry.map(drop))?;
        }
        if !self.corrupt_files.is_empty() {
            let (changes, lost_ranges) = self.write_repaired_copy(writer)?;
            self.install_repaired_copy(writer, &changes, lost_ranges)?;
        }
        Ok(self.rocks.reopen()?)
    }

    /// Adds the SSTable that `error` names. Returns false if the error reveals no further corruption.
    fn add_corrupt_file(&mut self, error: &str) -> Result<bool, RepairError> {
        let mut tables = self.rocks.database().live_sstables()?.into_iter();
        let Some(file) = tables.find(|file| Some(&file.name[..]) == sstable_named_in_error(error))
        else {
            return Ok(false);
        };
        let is_known = self.is_known_corrupt_file(&file.name);
        match ErrorClass::from_message(error) {
            ErrorClass::Corrupt if !is_known => {}
            ErrorClass::BadSector if !self.has_bad_sectors(&file.name) => {
                let Some(found) =
                    BadSectors::find(&self.rocks.dir, &self.rocks.engine_dir.join(&file.name))?
                else {
                    return Ok(false);
                };
                self.bad_sectors.push(found);
            }
            ErrorClass::Corrupt
            | ErrorClass::BadSector
            | ErrorClass::NoSpace
            | ErrorClass::Other => return Ok(false),
        }
        self.corrupt_files.extend((!is_known).then_some(file));
        Ok(true)
    }

    /// Adds the SSTables that fail to open with `error`, and returns whether there are any. RocksDB parses a
    /// file's properties before it verifies their checksum, and the parser's errors do not name the file.
    fn add_unopenable_sstables(
        &mut self,
        error: &str,
        writer: &Writer,
    ) -> Result<bool, RepairError> {
        writer.directory.remove_repair_staging()?;
        let scratch = Database::open(&writer.directory.repair_staging_path(), self.rocks.options)?;
        let count_before = self.corrupt_files.len();
        for file in self.rocks.database().live_sstables()? {
            // Ingestion is the only API that opens a single file. Intact files fail with a different error.
            let opened = scratch
                .rocksdb_handle()?
                .ingest_external_file(vec![self.rocks.engine_dir.join(&file.name)]);
            if let Err(found) = opened.map_err(rocksdb::Error::into_string)
                && error.contains(&found)
            {
                self.errors_without_file.push(found);
                if !self.is_known_corrupt_file(&file.name) {
                    self.corrupt_files.push(file);
                }
            }
        }
        Ok(self.corrupt_files.len() > count_before)
    }

    fn has_bad_sectors(&self, name: &str) -> bool {
        self.bad_sectors.iter().any(|found| found.file.ends_with(name))
    }

    fn is_known_corrupt_file(&self, name: &str) -> bool {
        self.corrupt_files.iter().any(|file| file.name == name)
    }

    /// Passes `error` on, unless it means that a block of the corrupt files is unreadable.
    fn ignore_known_corruption(&self, error: ReadError) -> Result<(), ReadError> {
        let message = error.to_string();
        let is_loss = match (ErrorClass::from_message(&message), sstable_named_in_error(&message)) {
            (ErrorClass::Corrupt, Some(name)) => self.is_known_corrupt_file(name),
            (ErrorClass::Corrupt, None) => self.errors_without_file.contains(&message),
            (ErrorClass::BadSector, Some(name)) => self.has_bad_sectors(name),
            _ => false,
        };
        is_loss.then_some(()).ok_or(error)
    }

    /// Returns the key ranges of the corrupt files, in ascending order and without overlaps.
    fn corrupt_key_ranges(&self) -> Vec<KeyRange> {
        let range_of = |file: &LiveFile| {
            let last = file.end_key.as_deref().unwrap_or(&[u8::MAX]);
            file.start_key.clone().unwrap_or_default()..store_key_successor(last).into()
        };
        let ranges: Vec<KeyRange> = self.corrupt_files.iter().map(range_of).collect();
        let mut bounds: Vec<_> =
            ranges.iter().flat_map(|range| [&range.start, &range.end]).collect();
        bounds.sort();
        let parts = bounds.windows(2).map(|pair| pair[0].clone()..pair[1].clone());
        parts.filter(|part| ranges.iter().any(|range| range.contains(&part.start))).collect()
    }

    /// Writes a complete and durable draft. Returns the writes that record the loss, and the number of lost
    /// key ranges.
    fn write_repaired_copy(
        &self,
        writer: &Writer,
    ) -> Result<(Vec<Write>, usize), RepairAttemptError> {
        let path = writer.directory.repair_staging_path();
        let linked =
            writer.directory.remove_repair_staging().and_then(|()| self.link_intact_files(&path));
        linked.map_err(RepairError::from)?;
        let corrupt = self.rocks.database();
        let database = self.open_repaired_copy(&path)?;
        let mut draft = RepairedCopyWriter {
            database: &database,
            batch: WriteBatch::new(),
            invalidated_bytes: 0,
        };
        // Create all iterators before writing, so that they do not see the rows added to the quarantine.
        let with_rows = |range: KeyRange| (range.clone(), database.range(range, false));
        let ranges: Vec<_> = self.corrupt_key_ranges().into_iter().map(with_rows).collect();
        let mut blocks = Vec::new();
        for (range, remaining) in ranges {
            self.copy_readable_rows(&corrupt, range, remaining, &mut draft, &mut blocks)?;
        }
        let adjacent = blocks.chunk_by(|first, second| first.end == second.start);
        let lost: Vec<_> =
            adjacent.map(|run| run[0].start.clone()..run[run.len() - 1].end.clone()).collect();
        draft.write_batch()?;
        let changes = block_loss::data_loss_marker_writes(writer, &corrupt, &database, &lost)?;
        self.check_still_unreadable(&corrupt, blocks)?;
        draft.apply(&changes)?;
        for key in [&LAST_COMMIT_NUMBER_KEY[..], &COMMIT_COUNT_KEY] {
            if lost.iter().any(|range| range.contains(&key.to_vec())) {
                draft.put_or_delete(key, Some(&self.rocks.last_commit_number().to_le_bytes()))?;
            }
        }
        draft.finish()?;
        Ok((changes, lost.len()))
    }

    /// Fills the folder `draft` with a database that lacks the corrupt files.
    fn link_intact_files(&self, draft: &Path) -> std::io::Result<()> {
        fs::create_dir(draft)?;
        for entry in fs::read_dir(&self.rocks.engine_dir)? {
            let entry = entry?;
            let (name, from) = (entry.file_name(), entry.path());
            if !entry.file_type()?.is_file()
                || self.corrupt_files.iter().any(|file| *file.name == name)
            {
                continue;
            }
            if from.extension().is_some_and(|extension| extension == "sst") {
                fs::hard_link(from, draft.join(name))?;
            } else {
                fs::copy(from, draft.join(name))?;
            }
        }
        manifest::remove_sstables(draft, &self.corrupt_files)
    }

    fn open_repaired_copy(&self, path: &Path) -> Result<Database, ReadError> {
        let mut settings = settings::db_options(self.rocks.options)?;
        settings.create_if_missing(false);
        settings.set_disable_auto_compactions(true);
        Ok(Database::Writable(DB::open(&settings, path)?.into()))
    }

    /// Makes the draft equal to the corrupt database in `range`, and adds the unreadable parts to `lost`.
    /// `remaining` has the rows that the draft has there without the corrupt files.
    fn copy_readable_rows(
        &self,
        corrupt: &Database,
        range: KeyRange,
        remaining: Entries<'_>,
        draft: &mut RepairedCopyWriter<'_>,
        lost: &mut Vec<KeyRange>,
    ) -> Result<(), RepairAttemptError> {
        let mut remaining = remaining.peekable();
        let mut next_before = |end: &[u8]| {
            remaining
                .next_if(|entry| !entry.as_ref().is_ok_and(|(key, _)| &key[..] >= end))
                .transpose()
        };
        for (rows, part) in (1..u64::MAX)
            .zip(corruption_tolerant_scan::scan_skipping_corrupt_blocks(corrupt, range.clone()))
        {
            self.rocks.queue.check_store_running()?;
            if rows.is_multiple_of(ROWS_PER_PROGRESS_LOG) {
                tracing::info!(rows, "still repairing the store");
            }
            match part {
                RowOrUnreadableRange::Row((key, value)) => {
                    while let Some((deleted, _)) = next_before(&key)? {
                        draft.put_or_delete(&deleted, None)?;
                    }
                    if next_before(&store_key_successor(&key))?
                        .is_none_or(|(_, other)| other != value)
                    {
                        draft.put_or_delete(&key, Some(&value))?;
                    }
                }
                RowOrUnreadableRange::Unreadable(block, error) => {
                    self.ignore_known_corruption(error)?;
                    while let Some(row) = next_before(&block.end)? {
                        self.keep_or_invalidate_row(corrupt, &row, draft)?;
                    }
                    lost.push(block);
                }
            }
        }
        while let Some((deleted, _)) = next_before(&range.end)? {
            draft.put_or_delete(&deleted, None)?;
        }
        Ok(())
    }

    /// Keeps or invalidates another file's row in the key range of a corrupt block. A lookup avoids the
    /// block if the row is newer, or if the Bloom filter shows that the block lacks the key.
    fn keep_or_invalidate_row(
        &self,
        corrupt: &Database,
        (key, value): &Entry,
        draft: &mut RepairedCopyWriter<'_>,
    ) -> Result<(), RepairAttemptError> {
        match corrupt.get(key) {
            Ok(current) if current.as_ref() == Some(value) => {}
            Ok(current) => draft.put_or_delete(key, current.as_deref())?,
            Err(error) => {
                self.ignore_known_corruption(error)?;
                let changes = block_loss::stale_row_cleanup_writes(draft.database, key, value);
                draft.invalidated_bytes +=
                    changes.iter().map(Write::size_bytes).sum::<usize>() as u64;
                if draft.invalidated_bytes
                    > INVALIDATION_LIMIT_IN_SSTABLES * self.rocks.options.table_bytes
                {
                    self.check_still_unreadable(corrupt, Vec::new())?;
                    let reason =
                        "an unreadable SSTable may have superseded a large part of the store";
                    return Err(RepairError::Unrepairable(reason.to_owned()).into());
                }
                draft.apply(&changes)?;
            }
        }
        Ok(())
    }

    /// Checks that no block has failed only because of a transient error.
    fn check_still_unreadable(
        &self,
        corrupt: &Database,
        blocks: Vec<KeyRange>,
    ) -> Result<(), RepairAttemptError> {
        let transient = || RepairError::Io("the disk fails intermittently".to_owned());
        for block in blocks {
            self.ignore_known_corruption(
                corruption_tolerant_scan::seek_error(corrupt, block).ok_or_else(transient)?,
            )?;
        }
        let checked = self.bad_sectors.iter().try_for_each(BadSectors::check_still_unreadable);
        Ok(checked.map_err(RepairError::from)?)
    }

    /// Replaces the database by the draft, which has recorded the loss with `changes`.
    fn install_repaired_copy(
        &mut self,
        writer: &mut Writer,
        changes: &[Write],
        lost_ranges: usize,
    ) -> Result<(), RepairError> {
        let mut saved = Vec::new();
        for file in mem::take(&mut self.corrupt_files) {
            let path = self.rocks.engine_dir.join(file.name);
            saved.push((writer.directory.preserve_corrupt_sstable(&path)?, path));
        }
        self.rocks.close_database();
        let replaced = writer.directory.install_repaired_engine();
        // After an error it is unknown which database is in place, so the store fails until it is restarted.
        replaced.map_err(|error| self.rocks.queue.mark_store_failed("a repair", &error))?;
        self.bad_sectors.clear();
        self.has_installed = true;
        // Publish the lost ranges before reopening, or a read could report a lost key as absent.
        writer.on_loss_recorded(changes);
        writer.save_metadata_backup()?;
        for (saved, path) in saved {
            block_loss::log_repair(&path, &saved, lost_ranges);
        }
        Ok(())
    }
}

/// Writes to the draft. It needs no WAL, because an unfinished draft is discarded.
struct RepairedCopyWriter<'a> {
    database: &'a Database,
    batch: WriteBatch,
    invalidated_bytes: u64,
}

impl RepairedCopyWriter<'_> {
    fn put_or_delete(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), ReadError> {
        match value {
            Some(value) => self.batch.put(key, value),
            None => self.batch.delete(key),
        }
        if self.batch.size_in_bytes() >= BATCH_BYTES {
            self.write_batch()?;
        }
        Ok(())
    }

    fn write_batch(&mut self) -> Result<(), ReadError> {
        Ok(self.database.rocksdb_handle()?.write_without_wal(mem::take(&mut self.batch))?)
    }

    fn apply(&mut self, changes: &[Write]) -> Result<(), ReadError> {
        changes.iter().try_for_each(|write| match write {
            Write::Put { table, key, value } => {
                self.put_or_delete(&engine_key(*table, key), Some(value))
            }
            Write::Delete { table, key } => self.put_or_delete(&engine_key(*table, key), None),
        })
    }

    fn finish(mut self) -> Result<(), ReadError> {
        self.write_batch()?;
        Ok(self.database.rocksdb_handle()?.flush()?)
    }
}

impl From<ReadError> for RepairError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Corrupt(reason) => Self::Unrepairable(reason),
            ReadError::Io(reason) if ErrorClass::from_message(&reason) == ErrorClass::NoSpace => {
                Self::NoSpace
            }
            ReadError::Io(reason) => Self::Io(reason),
        }
    }
}
