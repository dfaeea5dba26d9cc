//! The figures that an engine reports for metrics, and the stopwatch for write stalls.
#![expect(clippy::disallowed_methods, reason = "stalls are measured with a clock")]

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// The state of an engine. Counters start at zero when the store opens.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The number of SSTables in each level, from level 0 on.
    pub tables_by_level: Vec<usize>,
    /// How often a commit was delayed because flushes or compactions were behind.
    pub write_stalls: u64,
    /// The total duration of those delays, including the current one.
    pub write_stall_time: Duration,
    /// Whether a commit is being delayed now.
    pub is_stalled: bool,
    /// The estimated bytes that compactions must rewrite to catch up. Always zero on fjall.
    pub pending_compaction_bytes: u64,
    /// The bytes of memtables and of the block cache, with the indexes and filters in it.
    pub memory_bytes: u64,
}

/// Counts the write stalls of an engine's only writer.
#[derive(Default)]
pub(crate) struct WriteStallTracker(Mutex<WriteStallTimer>);

#[derive(Default)]
struct WriteStallTimer {
    count: u64,
    total: Duration,
    since: Option<Instant>,
}

impl WriteStallTracker {
    /// Runs `wait`, and counts it as one stall.
    pub(crate) fn time_write_stall<T>(&self, wait: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        self.lock().since = Some(began);
        let outcome = wait();
        let mut watch = self.lock();
        watch.since = None;
        watch.count += 1;
        watch.total += began.elapsed();
        outcome
    }

    /// Returns statistics in which only the stalls are filled in.
    pub(crate) fn statistics(&self) -> Statistics {
        let watch = self.lock();
        let current = watch.since.map(|since| since.elapsed());
        Statistics {
            write_stalls: watch.count + u64::from(current.is_some()),
            write_stall_time: watch.total + current.unwrap_or_default(),
            is_stalled: current.is_some(),
            ..Statistics::default()
        }
    }

    fn lock(&self) -> MutexGuard<'_, WriteStallTimer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
