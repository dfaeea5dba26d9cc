//! Notices a disk that hangs, for the health checks.

use std::{
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

/// A read or a commit that takes longer than this hangs.
pub(crate) const HANGS_AFTER: Duration = Duration::from_secs(10);

/// Knows when each running call of the store has begun. There is at most one for each thread.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    begun: Mutex<Vec<Instant>>,
}

impl Watchdog {
    fn begun(&self) -> MutexGuard<'_, Vec<Instant>> {
        self.begun.lock().expect("a panic ends the process")
    }

    /// Runs a call that may block on the disk.
    pub(crate) fn watch<T>(&self, call: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        self.begun().push(start);
        let result = call();
        let mut begun = self.begun();
        if let Some(own) = begun.iter().position(|at| *at == start) {
            begun.swap_remove(own);
        }
        result
    }

    /// True while a call hangs.
    pub(crate) fn has_hanging_call(&self) -> bool {
        self.begun().iter().any(|at| at.elapsed() > HANGS_AFTER)
    }
}
