//! The adapter for RocksDB: the engine of large nodes.
//!
//! - **Lost commits.** Recovery stops at the first bad record of the WAL, and the mark reveals the loss. A
//!   truncated MANIFEST can instead lose commits in the middle, so every batch also adds to a counter.
//! - **Corruption.** RocksDB cannot drop a corrupt block without uncovering older values, and stops all
//!   writes once a compaction meets one. So the store fails, and the next start sets its files aside
//!   (`fault`).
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
    let not_started = |error: ReadError| match error {
        ReadError::Corrupt(reason) => NotStarted::corrupt(&reason, false),
        ReadError::Io(reason) => NotStarted::Error(OpenError::io(&path, &reason)),
    };
    if let Some(reason) = fault::confirm_report(directory).map_err(io)? {
        return Err(NotStarted::corrupt(&reason, true));
    }
    // Without this file, RocksDB would create a new database and delete the old SSTables.
    if path.try_exists().map_err(io)? && !path.join("CURRENT").try_exists().map_err(io)? {
        return Err(NotStarted::corrupt("its CURRENT file is missing", false));
    }
    let (rocks, [sequence, counted]) = Rocks::open(directory, options).map_err(not_started)?;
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
