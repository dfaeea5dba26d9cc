//! Remembers the cursors of `HSCAN` and `SSCAN` in sorted buckets.

use std::sync::Mutex;

use bytes::Bytes;
use quorate_redis::resp::Reply;

use super::per_user_lru::FairCache;

/// How many cursors of `HSCAN` and `SSCAN` a node remembers.
const CURSORS_MAX: usize = 4_096;

/// Maps numbers to recent scan positions. Redis cursors must be numeric, so they cannot hold a sort key.
pub(super) struct ScanCursors(Mutex<FairCache<u64, Bytes>>);

impl ScanCursors {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(FairCache::new(CURSORS_MAX)))
    }

    /// Stores a cursor, and returns its number, which is non-zero and exactly representable as an `f64`.
    pub(super) fn insert(&self, user: &str, random: u64, cursor: Bytes) -> u64 {
        let number = random >> 11 | 1;
        let mut cache = self.0.lock().expect("a panic ends the process");
        cache.put(user, number, cursor, 1);
        number
    }

    pub(super) fn find(&self, user: &str, number: u64) -> Result<Bytes, Reply> {
        let mut cache = self.0.lock().expect("a panic ends the process");
        let unknown = || {
            Reply::error(
                "invalid cursor: it has expired or belongs to another node; start again with 0",
            )
        };
        cache.get(user, &number).ok_or_else(unknown)
    }
}
