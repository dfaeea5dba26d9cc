//! The adapter for RocksDB: the engine of large nodes.
//!
//! - **Lost commits.** Recovery stops at the first bad record of the WAL, and the commit marker reveals the
//!   loss. A truncated MANIFEST can instead lose commits in the middle, so every batch also adds to a
//!   counter.
//! - **Corruption.** RocksDB cannot drop a corrupt block, and stops all writes once a compaction meets one.
//!   So `repair` replaces the database by a copy without the file.
//! - **A full disk.** RocksDB rejects writes after `ENOSPC`, and resumes by itself when there is space. It
//!   does not if it was just starting a new WAL, and only then is the database reopened.
//! - **Space.** RocksDB compacts runs of deleted keys by itself; `garbage_estimate` covers scattered deletes.

mod adapter;
mod corruption_tolerant_scan;
mod database;
mod error_class;
#[cfg(test)]
mod full_disk_tests;
mod garbage_estimate;
mod maintenance;
mod manifest;
mod repair;
pub(crate) mod salvage;
mod settings;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use self::{
    adapter::RocksAdapter,
    database::{COMMIT_COUNT_KEY, Database, file_number},
};
use crate::{
    data_directory::{DataDirectory, OpenError},
    disk::{
        bad_sectors::BadSectors,
        deleted_wal_detector::numbered_files,
        engine_adapter::{ReadError, read_commit_number},
        key_layout::LAST_COMMIT_NUMBER_KEY,
        lifecycle::{EngineOpenError, OpenedEngine},
    },
    last_commit_marker::MarkedCommit,
    options::DiskOptions,
};

/// Opens or creates the engine of a data directory.
pub(crate) fn open(
    directory: &DataDirectory,
    options: DiskOptions,
    marked: MarkedCommit,
) -> Result<OpenedEngine, EngineOpenError> {
    let path = directory.engine_path();
    let is_bad_sector = |reason: &str| {
        error_class::file_named_in_eio_error(reason).is_some_and(|name| {
            matches!(BadSectors::find(directory.path(), &path.join(name)), Ok(Some(_)))
        })
    };
    let open_error = |error| match error {
        ReadError::Io(reason) if !is_bad_sector(&reason) => {
            EngineOpenError::Error(OpenError::io(&path, &reason))
        }
        ReadError::Corrupt(reason) | ReadError::Io(reason) => {
            EngineOpenError::corrupt(&reason, false)
        }
    };
    let (sequence, table_error) =
        inspect_before_open(&path, options, marked).map_err(open_error)?;
    let rocks = Arc::new(RocksAdapter::new(directory, options, sequence));
    match table_error.map_or_else(|| rocks.reopen(), Err) {
        Ok(()) => {}
        Err(error) if error_class::needs_repair(&error) => {
            drop(rocks.queue.request_repair(&[], &error));
        }
        Err(error) => return Err(open_error(error)),
    }
    Ok(OpenedEngine {
        adapter: rocks.clone(),
        maintain: Box::new(move |writer| maintenance::run(&rocks, writer)),
        sequence,
        missing_commits: None,
        trimmed_journal: None,
    })
}

/// Returns the number of the last commit, and the error of an SSTable that must be repaired first.
///
/// This changes no file. Opening the database for writing deletes the SSTables that the MANIFEST does not
/// list, which `salvage` needs if the MANIFEST is truncated.
fn inspect_before_open(
    engine: &Path,
    options: DiskOptions,
    marked: MarkedCommit,
) -> Result<(u64, Option<ReadError>), ReadError> {
    let io = |error: io::Error| ReadError::Io(error.to_string());
    let corrupt = |reason: &str| Err(ReadError::Corrupt(reason.to_owned()));
    if !engine.try_exists().map_err(io)? {
        return Ok((0, None));
    }
    if !engine.join("CURRENT").try_exists().map_err(io)? {
        return corrupt("its CURRENT file is missing");
    }
    let database = match Database::open_read_only(engine, options) {
        // The file may only have been moved, so the operator decides whether to give up its commits.
        Err(ReadError::Corrupt(reason))
            if numbered_files(engine, "log").map_err(io)?.is_empty() =>
        {
            return corrupt(&format!(
                "{reason}. Put the write-ahead log back. If it is lost, create the empty file {} and restart \
                 the node, which then keeps its older records and fetches the others",
                unused_wal_path(engine).map_err(io)?.display()
            ));
        }
        opened => opened?,
    };
    let incomplete = database.missing_or_truncated_sstables()?;
    let mut table_error = incomplete
        .first()
        .map(|file| ReadError::Corrupt(format!("Corruption: missing or truncated: {}", file.name)));
    let mut read_if_intact = |key: &[u8]| match read_commit_number(&database, key) {
        Err(error) if error_class::needs_repair(&error) => {
            table_error.get_or_insert(error);
            Ok(None)
        }
        number => number.map(Some),
    };
    let position = Some(database.rocksdb_handle()?.latest_sequence_number());
    let sequence = read_if_intact(&LAST_COMMIT_NUMBER_KEY)?
        .unwrap_or_else(|| marked.assume_commit_number(position));
    let counted = read_if_intact(&COMMIT_COUNT_KEY)?.unwrap_or(sequence);
    if counted != sequence {
        return corrupt(&format!("the engine holds {counted} of its {sequence} commits"));
    }
    let newest_listed = database.live_sstables()?.iter().map(file_number).max();
    let newest_present = numbered_files(engine, "sst").map_err(io)?.pop().map(|(number, _)| number);
    let lacks_table = incomplete.iter().any(|file| !engine.join(&file.name).exists());
    if newest_listed < newest_present && (sequence < marked.sequence || lacks_table) {
        return corrupt("data is missing, and its MANIFEST does not list the newest SSTables");
    }
    Ok((sequence, table_error))
}

/// Returns a name for a WAL whose number is above those of all files that the engine has deleted.
fn unused_wal_path(engine: &Path) -> io::Result<PathBuf> {
    /// Far more than the numbers that an engine uses up without leaving an SSTable or a MANIFEST.
    const SKIPPED_FILE_NUMBERS: u64 = 1_000_000_000;
    let mut highest = 0;
    for entry in engine.read_dir()? {
        let name = entry?.file_name();
        let number = name.to_string_lossy().trim_matches(|c: char| !c.is_ascii_digit()).parse();
        highest = number.unwrap_or(0_u64).max(highest);
    }
    Ok(engine.join(format!("{}.log", highest.saturating_add(SKIPPED_FILE_NUMBERS))))
}
