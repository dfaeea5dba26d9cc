//! Helpers for all tests that use real files.
#![expect(clippy::disallowed_methods, reason = "tests that wait for threads")]

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use crate::DiskEngine;

/// Where an SSTable is in its tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LsmLevel {
    First,
    Middle,
    Last,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SstableBlockKind {
    Data,
    Index,
    Filter,
}

pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let limit = Instant::now() + Duration::from_mins(2);
    while !condition() {
        assert!(Instant::now() < limit, "{description}: never");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Compacts the whole store, and returns the error if that fails.
pub(crate) fn compact(engine: &DiskEngine) -> Option<String> {
    let request_seq = engine.reader.compaction_progress().completed_request + 1;
    engine.reader.request_compaction(request_seq);
    wait_until("the compaction ends", || {
        engine.reader.compaction_progress().completed_request == request_seq
    });
    engine.reader.compaction_progress().failure
}

/// Returns whether `path`, or any file below it, contains `pattern`. Skips files that disappear meanwhile.
pub(crate) fn any_file_contains(path: &Path, pattern: &[u8]) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| any_file_contains(&entry.path(), pattern)),
        Err(_) => fs::read(path).is_ok_and(|bytes| find_bytes(&bytes, pattern).is_some()),
    }
}

pub(crate) fn find_bytes(bytes: &[u8], pattern: &[u8]) -> Option<usize> {
    (0..bytes.len()).find(|at| bytes[*at] == pattern[0] && bytes[*at..].starts_with(pattern))
}
