//! Remembers the cursors of `HSCAN` and `SSCAN` in sorted buckets.

use std::{collections::VecDeque, sync::Mutex};

use bytes::Bytes;
use quorate_redis::resp::Reply;

/// How many cursors of `HSCAN` and `SSCAN` a node remembers.
const CURSORS_MAX: usize = 4_096;

/// The cursors of the last scans of collections. Redis clients need a number, which cannot hold a sort key.
#[derive(Debug, Default)]
pub(super) struct ScanCursors(Mutex<VecDeque<(u64, Bytes)>>);

impl ScanCursors {
    /// Remembers a cursor, and returns its number: not zero, and exact as a float.
    pub(super) fn keep(&self, random: u64, cursor: Bytes) -> u64 {
        let (mut kept, number) = (
            self.0.lock().expect("a panic ends the process"),
            random >> 11 | 1,
        );
        kept.truncate(CURSORS_MAX - 1);
        kept.push_front((number, cursor));
        number
    }

    pub(super) fn find(&self, number: u64) -> Result<Bytes, Reply> {
        let kept = self.0.lock().expect("a panic ends the process");
        let found = kept.iter().find(|(known, _)| *known == number);
        let unknown = || {
            Reply::error("invalid cursor: it is too old, or of another node; begin again with 0")
        };
        found.map(|(_, cursor)| cursor.clone()).ok_or_else(unknown)
    }
}
