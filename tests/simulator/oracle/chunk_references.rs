//! Checks that a disk holds exactly the chunks that its records reference, with none missing or orphaned.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_model::storage::{Table, record_chunks};

use super::{CheckResult, Violation};
use crate::simulated_node::Process;

pub(super) const GUARANTEE: &str = "chunks (P1)";

/// Checks the chunks on the disk of a process. `is_exempt` receives the key of each missing or stray chunk.
pub fn match_records(
    process: &Process,
    is_exempt: impl Fn(&Bytes) -> bool,
    at: u64,
) -> CheckResult {
    let records = process.disk.readable(Table::Objects);
    let listed = records.iter().flat_map(|(key, record)| record_chunks::chunk_keys(key, record));
    let listed: BTreeSet<_> = listed.collect();
    let stored: BTreeSet<_> = process.disk.keys(Table::Chunks).into_iter().collect();
    if listed.symmetric_difference(&stored).all(is_exempt) {
        return Ok(());
    }
    let missing = listed.difference(&stored).count();
    let stray = stored.difference(&listed).count();
    let detail = format!("{}: {missing} chunks are missing, {stray} have no record", process.name);
    Err(Violation::new(GUARANTEE, at, detail))
}
