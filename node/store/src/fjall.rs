//! The adapter for fjall, an LSM tree with a journal: the engine of small nodes.
//!
//! The observed behaviour of fjall determines how it is used:
//! - There is one keyspace; a table is a one-byte prefix of the key. An idle keyspace would keep
//!   every journal alive, and each keyspace has its own memtables. Compaction is leveled, and
//!   values are not stored separately.
//! - Every batch carries the number of its commit, for the mark and for the audit of the journals.
//!   Otherwise damage in a journal would silently drop acknowledged batches, and a mere power cut
//!   could keep the engine from opening.
//!
//! The maintenance thread replaces a corrupt SSTable by its readable parts (`repair`), and gives back the
//! space of dead values (`space`).

mod adapter;
#[cfg(test)]
mod damage;
mod database;
mod draft;
mod journal;
mod maintenance;
#[cfg(test)]
pub(crate) mod maintenance_tests;
mod markers;
mod reindex;
mod repair;
mod space;

use std::{io, sync::Arc};

use self::{
    adapter::Fjall,
    database::{WORKERS, is_damage},
    journal::Audit,
};
use crate::{
    directory::{Directory, OpenError},
    disk::{
        adapter::{Adapter as _, ReadError, read_number},
        layout::SEQUENCE_KEY,
        lifecycle::{NotStarted, Started},
    },
    engine::Trimmed,
    options::DiskOptions,
};

/// Opens or creates the engine of a data directory. `marked` is the commit number in the mark.
pub(crate) fn open(
    directory: &Directory,
    options: DiskOptions,
    marked: u64,
) -> Result<Started, NotStarted> {
    let path = directory.engine();
    let existed = path.exists();
    let (audit, trimmed) = if existed {
        audit(directory).map_err(NotStarted::Error)?
    } else {
        Default::default()
    };
    let has_commits = audit.last.is_some() || audit.tail.is_some();
    let corrupt = |reason: &str| NotStarted::corrupt(reason, has_commits);
    // Without its version file, the engine would create itself anew among the old files.
    if existed && !path.join("version").exists() {
        return Err(corrupt("its version file is missing"));
    }
    let handles = match reindex::open(directory, options, WORKERS) {
        Some(Ok(handles)) => handles,
        Some(Err(error)) if is_damage(&error) => return Err(corrupt(&error.to_string())),
        Some(Err(error)) => return Err(NotStarted::Error(OpenError::io(&path, &error))),
        None => return Err(corrupt("it panicked while opening")),
    };
    let mut fjall = Fjall::new(handles, path.clone(), options);
    let sequence = match read_number(&*fjall.view(), &SEQUENCE_KEY) {
        Ok(sequence) => sequence,
        // The commit of the repair stores a new number.
        Err(ReadError::Corrupt(reason)) => {
            fjall.queue.suspect(&SEQUENCE_KEY, &reason);
            audit.last.unwrap_or(marked)
        }
        Err(ReadError::Io(reason)) => return Err(NotStarted::Error(OpenError::io(&path, &reason))),
    };
    // With files missing, fjall opens as if it were new, and restarts its sequence numbers. After the next
    // start, old entries would then hide newer ones.
    if let Some(last) = audit.last.filter(|last| *last != sequence) {
        return Err(corrupt(&format!(
            "it opened at commit {sequence}, but its journals end at {last}"
        )));
    }
    fjall.journaled = sequence.into();
    fjall.had_hole = audit.hole.is_some();
    let fjall = Arc::new(fjall);
    Ok(Started {
        adapter: fjall.clone(),
        maintain: Box::new(move |writer| maintenance::run(&fjall, writer)),
        sequence,
        hole: audit.hole,
        trimmed,
    })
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

/// Returns the adapter of a store on fjall.
#[cfg(test)]
fn adapter(engine: &crate::DiskEngine) -> Arc<Fjall> {
    let adapter: Arc<dyn std::any::Any + Send + Sync> = engine.reader.adapter.clone();
    adapter.downcast().unwrap()
}
