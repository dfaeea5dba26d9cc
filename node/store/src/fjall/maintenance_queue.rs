//! The requests that readers and the writer make of the maintenance thread, and its answers.

use std::{
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_core::effect::api::Compaction;

/// The state that the maintenance thread shares with other threads, and its condition variable.
#[derive(Debug, Default)]
pub(super) struct MaintenanceQueue {
    state: Mutex<MaintenanceState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "another thread sets each")]
pub(super) struct MaintenanceState {
    /// True once the engine closes.
    pub(super) stop: bool,
    /// The key at which a read or scan has failed. The search for a damaged SSTable starts there.
    pub(super) suspect: Option<Vec<u8>>,
    /// True while the writer waits for the maintenance thread to look for damage.
    pub(super) is_awaited: bool,
    /// True while only an operator or a nearly full disk may cause a compaction.
    pub(super) is_deferred: bool,
    /// True while it is another node's turn to reopen its store.
    pub(super) must_not_reopen: bool,
    /// Compaction requests are numbered; this is the number of the latest one.
    pub(super) wished: u64,
    pub(super) compaction: Compaction,
}

impl MaintenanceState {
    /// True if the maintenance thread must interrupt its compaction: the engine closes, or the writer
    /// waits.
    pub(super) const fn is_urgent(&self) -> bool {
        self.stop || self.is_awaited
    }
}

impl MaintenanceQueue {
    pub(super) fn state(&self) -> MutexGuard<'_, MaintenanceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and wakes the threads that wait for that.
    pub(super) fn change(&self, change: impl FnOnce(&mut MaintenanceState)) {
        change(&mut self.state());
        self.changed.notify_all();
    }

    /// Blocks until the maintenance thread has looked for damaged SSTables, and has repaired what it could.
    pub(super) fn await_repair(&self) {
        self.change(|state| state.is_awaited = true);
        drop(
            self.changed
                .wait_while(self.state(), |state| state.is_awaited),
        );
    }

    /// Puts the maintenance thread to sleep for `time`, or until the engine closes or the writer needs it.
    pub(super) fn sleep(&self, time: Duration) {
        let is_idle = |state: &mut MaintenanceState| !state.is_urgent();
        drop(self.changed.wait_timeout_while(self.state(), time, is_idle));
    }
}
