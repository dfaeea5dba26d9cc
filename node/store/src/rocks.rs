//! The adapter for RocksDB: the engine of large nodes.
//!
//! - **Lost commits.** Recovery stops at the first bad record of the WAL, and the mark reveals the loss. A
//!   truncated MANIFEST can instead lose commits in the middle, so every batch also adds to a counter.
//! - **Corruption.** RocksDB cannot drop a corrupt block without uncovering older values, and stops all
//!   writes once a compaction meets one. So the store fails, and the next start checks the finding
//!   (`fault`). It sets the files aside if it may, and else serves what is readable, without compactions.
//! - **A full disk.** RocksDB refuses writes after `ENOSPC`, and resumes by itself when there is room. It
//!   does not if it was just starting a new WAL, and only then is the database reopened.
//! - **Space.** RocksDB compacts runs of deleted keys by itself; `garbage` covers scattered deletes.

mod adapter;
mod fault;
mod garbage;
mod maintenance;
mod settings;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use self::adapter::Rocks;
pub(crate) use self::fault::report_failed_start;
use crate::{
    directory::{Directory, OpenError},
    disk::{
        adapter::ReadError,
        lifecycle::{NotStarted, Started},
    },
    options::DiskOptions,
};

/// Opens or creates the engine of a data directory.
pub(crate) fn open(directory: &Directory, options: DiskOptions) -> Result<Started, NotStarted> {
    let path = directory.engine();
    let io = |error: std::io::Error| NotStarted::Error(OpenError::io(&path, &error));
    let corruption = fault::confirm_report(directory, options).map_err(io)?;
    match &corruption {
        Some(reason) if options.may_set_aside => return Err(NotStarted::corrupt(reason, true)),
        // Reads of a bad sector would hang, because they cannot tell it from an outage.
        Some(reason) if fault::unreadable_file(reason).is_some() => {
            return Err(NotStarted::Error(OpenError::io(&path, reason)));
        }
        Some(_) | None => {}
    }
    let is_corrupt = corruption.is_some();
    let not_started = |error: ReadError| match error {
        ReadError::Corrupt(reason) if !is_corrupt => NotStarted::corrupt(&reason, false),
        ReadError::Corrupt(reason) | ReadError::Io(reason) => {
            NotStarted::Error(OpenError::io(&path, &reason))
        }
    };
    // Without this file, RocksDB would create a new database and delete the old SSTables.
    if path.try_exists().map_err(io)? && !path.join("CURRENT").try_exists().map_err(io)? {
        return Err(NotStarted::corrupt("its CURRENT file is missing", false));
    }
    let (rocks, [sequence, counted]) =
        Rocks::open(directory, options, is_corrupt).map_err(not_started)?;
    let rocks = Arc::new(rocks);
    Ok(Started {
        adapter: rocks.clone(),
        maintain: Box::new(move |writer| maintenance::run(&rocks, writer)),
        sequence,
        hole: (counted != sequence)
            .then(|| format!("the engine holds {counted} of its {sequence} commits")),
        trimmed: None,
    })
}
