//! The requests that readers and the writer make of the maintenance thread, and the failure of the store.

use std::{
    fmt,
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_core::effect::api::Compaction;

use crate::{engine::CommitError, options::MIB};

/// How often the maintenance thread looks for work while a fjall store changes.
pub(crate) const TICK: Duration = Duration::from_millis(250);

/// Why an engine did not write or sync.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Halt {
    /// The engine refuses everything until the maintenance thread has repaired it. Nothing was written.
    #[error("a compaction or a flush has failed")]
    Poisoned,
    #[error(transparent)]
    Error(CommitError),
}

/// A compaction is worth its cost if it frees `least` bytes, and 1/`parts` of the bytes that it reads.
#[derive(Clone, Copy)]
pub(crate) struct Threshold {
    pub(crate) least: u64,
    pub(crate) parts: u64,
}

impl Threshold {
    pub(crate) const fn new(is_disk_low: bool, is_busy: bool) -> Self {
        let (least, parts) = if is_disk_low {
            (MIB, 50)
        } else if is_busy {
            // Under heavy writes an engine compacts by itself.
            (256 * MIB, 2)
        } else {
            (4 * MIB, 10)
        };
        Self { least, parts }
    }
}

/// The state that the maintenance thread shares with other threads, and its condition variable.
#[derive(Debug, Default)]
pub(crate) struct MaintenanceQueue {
    state: Mutex<MaintenanceState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(crate) struct MaintenanceState {
    /// True once the engine closes.
    pub(crate) stop: bool,
    /// The key at which a read or scan has failed. The search for a damaged SSTable starts there.
    pub(crate) suspect: Option<Vec<u8>>,
    /// True while the writer waits for the maintenance thread to look for damage.
    pub(crate) is_awaited: bool,
    /// Why the store refuses all further commits.
    pub(crate) failure: Option<String>,
    /// Compaction requests are numbered; this is the number of the latest one.
    pub(crate) wished: u64,
    pub(crate) compaction: Compaction,
    pub(crate) pauses: Pauses,
}

/// The limits on pausing the store to reclaim space. A nearly full disk overrides them.
#[derive(Debug, Default)]
pub(crate) struct Pauses {
    pub(crate) only_on_request: bool,
    pub(crate) must_wait: bool,
}

impl MaintenanceState {
    /// True if the maintenance thread must interrupt its compaction: the engine closes, or the writer
    /// waits.
    pub(crate) const fn is_urgent(&self) -> bool {
        self.stop || self.is_awaited
    }
}

impl MaintenanceQueue {
    pub(crate) fn state(&self) -> MutexGuard<'_, MaintenanceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and wakes the threads that wait for that.
    pub(crate) fn change(&self, change: impl FnOnce(&mut MaintenanceState)) {
        change(&mut self.state());
        self.changed.notify_all();
    }

    /// Refuses all further commits.
    pub(crate) fn fail(&self, what: &str, error: &impl fmt::Display) -> Halt {
        let mut state = self.state();
        let reason = state
            .failure
            .get_or_insert_with(|| format!("{what} failed: {error}"));
        Halt::Error(CommitError::Failed(reason.clone()))
    }

    /// Returns the error of the first call of [`fail`](Self::fail), if there was one.
    pub(crate) fn check(&self) -> Result<(), Halt> {
        let failed = |reason| Err(Halt::Error(CommitError::Failed(reason)));
        self.state().failure.clone().map_or(Ok(()), failed)
    }

    /// Blocks until the maintenance thread has looked for damaged SSTables, and has repaired what it could.
    pub(crate) fn await_repair(&self) {
        self.change(|state| state.is_awaited = true);
        drop(
            self.changed
                .wait_while(self.state(), |state| state.is_awaited),
        );
    }

    /// Like [`sleep`](Self::sleep), but also ends when a compaction is requested or a read has failed.
    pub(crate) fn sleep_until_needed(&self, time: Duration) {
        let is_idle = |state: &mut MaintenanceState| {
            !state.is_urgent()
                && state.suspect.is_none()
                && state.wished <= state.compaction.fulfilled
        };
        drop(self.changed.wait_timeout_while(self.state(), time, is_idle));
    }

    /// Puts the maintenance thread to sleep for `time`, or until the engine closes or the writer needs it.
    pub(crate) fn sleep(&self, time: Duration) {
        let is_idle = |state: &mut MaintenanceState| !state.is_urgent();
        drop(self.changed.wait_timeout_while(self.state(), time, is_idle));
    }
}
