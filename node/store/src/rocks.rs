//! The adapter for RocksDB: the engine of large nodes.
//!
//! - **Lost commits.** Recovery stops at the first bad record of the WAL, and the mark reveals the loss. A
//!   truncated MANIFEST can instead lose commits in the middle, so every batch also adds to a counter.
//! - **Corruption.** RocksDB cannot drop a corrupt block, and stops all writes once a compaction meets one.
//!   So `repair` replaces the database by a copy without the file.
//! - **A full disk.** RocksDB refuses writes after `ENOSPC`, and resumes by itself when there is room. It
//!   does not if it was just starting a new WAL, and only then is the database reopened.
//! - **Space.** RocksDB compacts runs of deleted keys by itself; `garbage` covers scattered deletes.

mod adapter;
mod database;
mod fault;
#[cfg(test)]
mod full_disk_tests;
mod garbage;
mod maintenance;
mod manifest;
mod readable;
mod repair;
pub(crate) mod salvage;
mod settings;
#[cfg(test)]
pub(crate) mod tests;

use std::{path::Path, sync::Arc};

use self::{
    adapter::Rocks,
    database::{COUNTER_KEY, Database, file_number},
};
use crate::{
    directory::{Directory, OpenError},
    disk::{
        adapter::{ReadError, read_number},
        layout::SEQUENCE_KEY,
        lifecycle::{NotStarted, Started},
        sectors::BadSectors,
        wal::numbered_files,
    },
    options::DiskOptions,
};

/// Opens or creates the engine of a data directory. `marked` is the commit number in the mark.
pub(crate) fn open(
    directory: &Directory,
    options: DiskOptions,
    marked: u64,
) -> Result<Started, NotStarted> {
    let path = directory.engine();
    let is_bad_sector = |reason: &str| {
        fault::unreadable_file(reason).is_some_and(|name| {
            matches!(
                BadSectors::find(directory.path(), &path.join(name)),
                Ok(Some(_))
            )
        })
    };
    let not_started = |error| match error {
        ReadError::Io(reason) if !is_bad_sector(&reason) => {
            NotStarted::Error(OpenError::io(&path, &reason))
        }
        ReadError::Corrupt(reason) | ReadError::Io(reason) => NotStarted::corrupt(&reason, false),
    };
    let (sequence, finding) = inspect(&path, options, marked).map_err(not_started)?;
    let rocks = Arc::new(Rocks::new(directory, options, sequence));
    match finding.map_or_else(|| rocks.reopen(), Err) {
        Ok(()) => {}
        Err(error) if fault::needs_repair(&error) => drop(rocks.queue.suspect(&[], &error)),
        Err(error) => return Err(not_started(error)),
    }
    Ok(Started {
        adapter: rocks.clone(),
        maintain: Box::new(move |writer| maintenance::run(&rocks, writer)),
        sequence,
        hole: None,
        trimmed: None,
    })
}

/// Returns the number of the last commit, and the error of an SSTable that must be repaired first.
///
/// This changes no file. Opening the database for writing deletes the SSTables that the MANIFEST does not
/// list, which `salvage` needs if the MANIFEST is truncated.
fn inspect(
    engine: &Path,
    options: DiskOptions,
    marked: u64,
) -> Result<(u64, Option<ReadError>), ReadError> {
    let io = |error: std::io::Error| ReadError::Io(error.to_string());
    let corrupt = |reason: &str| Err(ReadError::Corrupt(reason.to_owned()));
    if !engine.try_exists().map_err(io)? {
        return Ok((0, None));
    }
    if !engine.join("CURRENT").try_exists().map_err(io)? {
        return corrupt("its CURRENT file is missing");
    }
    let database = Database::open_read_only(engine, options)?;
    let incomplete = database.incomplete_tables()?;
    let mut finding = incomplete
        .first()
        .map(|file| ReadError::Corrupt(format!("Corruption: missing or truncated: {}", file.name)));
    let mut read_or = |key: &[u8], assumed| match read_number(&database, key) {
        Err(error) if fault::needs_repair(&error) => {
            finding.get_or_insert(error);
            Ok(assumed)
        }
        number => number,
    };
    let sequence = read_or(&SEQUENCE_KEY, marked)?;
    let counted = read_or(&COUNTER_KEY, sequence)?;
    if counted != sequence {
        return corrupt(&format!(
            "the engine holds {counted} of its {sequence} commits"
        ));
    }
    let newest_listed = database.tables()?.iter().map(file_number).max();
    let newest_present = numbered_files(engine, "sst")
        .map_err(io)?
        .pop()
        .map(|(number, _)| number);
    let lacks_table = incomplete
        .iter()
        .any(|file| !engine.join(&file.name).exists());
    if newest_listed < newest_present && (sequence < marked || lacks_table) {
        return corrupt("data is missing, and its MANIFEST does not list the newest SSTables");
    }
    Ok((sequence, finding))
}
