//! Helpers for all tests that use real files.
#![expect(clippy::disallowed_methods, reason = "tests that wait for threads")]

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::DiskEngine;

/// Where an SSTable is in its tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    First,
    Middle,
    Last,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Block {
    Data,
    Index,
    Filter,
}

pub(crate) fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let limit = Instant::now() + Duration::from_mins(2);
    while !is_so() {
        assert!(Instant::now() < limit, "{what}: never");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Compacts the whole store, and returns the error if that fails.
pub(crate) fn compact(engine: &DiskEngine) -> Option<String> {
    let wish = engine.reader.compaction().fulfilled + 1;
    engine.reader.compact(wish);
    until("the compaction ends", || {
        engine.reader.compaction().fulfilled == wish
    });
    engine.reader.compaction().failure
}

pub(crate) fn find(bytes: &[u8], pattern: &[u8]) -> Option<usize> {
    (0..bytes.len()).find(|at| bytes[*at] == pattern[0] && bytes[*at..].starts_with(pattern))
}
