//! Notices a disk that hangs, for the health checks.

use std::{
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

/// A read or commit that takes longer than this is considered hung.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks the start times of the store calls in progress, at most one per thread.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    call_starts: Mutex<Vec<Instant>>,
}

impl Watchdog {
    fn lock_call_start_times(&self) -> MutexGuard<'_, Vec<Instant>> {
        self.call_starts.lock().expect("a panic ends the process")
    }

    /// Runs a call that may block on the disk.
    pub(crate) fn run_monitored<T>(&self, call: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        self.lock_call_start_times().push(start);
        let result = call();
        let mut call_starts = self.lock_call_start_times();
        if let Some(own) = call_starts.iter().position(|at| *at == start) {
            call_starts.swap_remove(own);
        }
        result
    }

    /// True while any call has been running for longer than [`HANG_TIMEOUT`].
    pub(crate) fn has_hanging_call(&self) -> bool {
        self.lock_call_start_times().iter().any(|at| at.elapsed() > HANG_TIMEOUT)
    }
}
