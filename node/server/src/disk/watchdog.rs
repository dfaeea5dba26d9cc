//! Notices a disk that hangs, for the health checks.

use std::{
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

/// A read or a commit that takes longer than this hangs.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(10);

/// Knows when each running call of the store has begun. There is at most one for each thread.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    call_starts: Mutex<Vec<Instant>>,
}

impl Watchdog {
    fn call_starts(&self) -> MutexGuard<'_, Vec<Instant>> {
        self.call_starts.lock().expect("a panic ends the process")
    }

    /// Runs a call that may block on the disk.
    pub(crate) fn watch<T>(&self, call: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        self.call_starts().push(start);
        let result = call();
        let mut call_starts = self.call_starts();
        if let Some(own) = call_starts.iter().position(|at| *at == start) {
            call_starts.swap_remove(own);
        }
        result
    }

    /// True while a call hangs.
    pub(crate) fn has_hanging_call(&self) -> bool {
        self.call_starts()
            .iter()
            .any(|at| at.elapsed() > HANG_TIMEOUT)
    }
}
