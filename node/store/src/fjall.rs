//! The adapter for fjall, an LSM tree with a journal: the engine of small nodes.
//!
//! The observed behaviour of fjall determines how it is used:
//! - There is one keyspace; a table is a one-byte prefix of the key. An idle keyspace would keep
//!   every journal alive, and each keyspace has its own memtables. Compaction is leveled, and
//!   values are not stored separately.
//! - Every batch carries the number of its commit, for the commit marker and for the audit of the journals.
//!   Otherwise corruption in a journal would silently drop acknowledged batches, and a mere power cut
//!   could keep the engine from opening.
//! - A batch enters the memtable item by item, so every read uses a snapshot from between two batches.
//!
//! The maintenance thread replaces a corrupt SSTable by its readable parts (`repair`), and reclaims the
//! space of dead values (`reclaim_space`).

mod adapter;
#[cfg(test)]
mod corruption_tests;
mod database;
mod journal_audit;
mod maintenance;
mod rebuild_sstable_index;
mod reclaim_space;
mod repair;
#[cfg(test)]
pub(crate) mod repair_and_reclaim_tests;
mod sstable_rewrite;
mod tombstone_scan_limit;

use std::{io, sync::Arc};

use self::{
    adapter::FjallAdapter,
    database::{BACKGROUND_THREADS, is_corruption},
    journal_audit::JournalAuditResult,
};
use crate::{
    data_directory::{DataDirectory, OpenError},
    disk::{
        engine_adapter::{EngineAdapter as _, ReadError, read_commit_number},
        key_layout::LAST_COMMIT_NUMBER_KEY,
        lifecycle::{EngineOpenError, OpenedEngine},
    },
    engine::JournalTrimReport,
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
    let existed = path.exists();
    let (audit, trimmed) = if existed {
        audit_and_trim_journals(directory).map_err(EngineOpenError::Error)?
    } else {
        Default::default()
    };
    let has_commits = audit.last_commit.is_some() || audit.torn_tail.is_some();
    let corrupt = |reason: &str| EngineOpenError::corrupt(reason, has_commits);
    // Without its version file, the engine would create itself anew among the old files.
    if existed && !path.join("version").exists() {
        return Err(corrupt("its version file is missing"));
    }
    let handles = match rebuild_sstable_index::open_and_rebuild_bad_indexes(
        directory,
        options,
        BACKGROUND_THREADS,
    ) {
        Some(Ok(handles)) => handles,
        Some(Err(error)) if is_corruption(&error) => return Err(corrupt(&error.to_string())),
        Some(Err(error)) => return Err(EngineOpenError::Error(OpenError::io(&path, &error))),
        None => return Err(corrupt("it panicked while opening")),
    };
    let mut fjall = FjallAdapter::new(handles, path.clone(), options);
    let sequence = match read_commit_number(&*fjall.read_view(), &LAST_COMMIT_NUMBER_KEY) {
        Ok(sequence) => sequence,
        // Assume a commit number for now. The repair's own commit stores a new one.
        Err(ReadError::Corrupt(reason)) => {
            fjall.queue.request_repair(&LAST_COMMIT_NUMBER_KEY, &reason);
            audit.last_commit.unwrap_or_else(|| marked.assume_commit_number(fjall.position()))
        }
        Err(ReadError::Io(reason)) => {
            return Err(EngineOpenError::Error(OpenError::io(&path, &reason)));
        }
    };
    // With files missing, fjall opens as if it were new.
    if let Some(last) = audit.last_commit.filter(|last| *last != sequence) {
        return Err(corrupt(&format!(
            "it opened at commit {sequence}, but its journals end at {last}"
        )));
    }
    fjall.last_commit = sequence.into();
    fjall.had_missing_commits = audit.missing_commits.is_some();
    let fjall = Arc::new(fjall);
    Ok(OpenedEngine {
        adapter: fjall.clone(),
        maintain: Box::new(move |writer| maintenance::run(&fjall, writer)),
        sequence,
        missing_commits: audit.missing_commits,
        trimmed_journal: trimmed,
    })
}

/// Checks the journals for missing commits, and cuts a partly written batch off the end of the newest one.
fn audit_and_trim_journals(
    directory: &DataDirectory,
) -> Result<(JournalAuditResult, Option<JournalTrimReport>), OpenError> {
    let engine = directory.engine_path();
    let io = |error: io::Error| OpenError::io(&engine, &error);
    let audit = database::audit_journals(&engine).map_err(io)?;
    let Some(tail) = &audit.torn_tail else {
        return Ok((audit, None));
    };
    let mut trimmed = None;
    if tail.has_later_batch {
        let copy = directory.unused_numbered_path("engine.tail-");
        tail.save_torn_tail(&copy).and_then(|()| directory.sync()).map_err(io)?;
        let saved_as = copy.display().to_string();
        trimmed = Some(JournalTrimReport { saved_as, reason: tail.reason.to_owned() });
    }
    tail.truncate_torn_tail().map_err(io)?;
    Ok((audit, trimmed))
}

/// Returns the adapter of a store on fjall.
#[cfg(test)]
fn downcast_to_fjall_adapter(engine: &crate::DiskEngine) -> Arc<FjallAdapter> {
    let adapter: Arc<dyn std::any::Any + Send + Sync> = engine.reader.adapter.clone();
    adapter.downcast().unwrap()
}
