//! The requests that readers and the writer make of the maintenance thread, and the failure of the store.
#![expect(clippy::disallowed_methods, reason = "the pause after a failed repair needs a clock")]

use std::{
    fmt, fs, io,
    path::Path,
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use quorate_model::storage::CompactionProgress;

use crate::{data_directory::corruption_report_path, engine::CommitError, options::MIB};

/// How often the maintenance thread looks for work while a fjall store changes.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The pause after a failed repair is this, plus four times the duration of the attempt.
const REPAIR_RETRY_PAUSE: Duration = Duration::from_secs(2);

/// If two repairs within this time find no corruption, the second counts as failed, which causes a backoff.
const REPEATED_NOOP_REPAIR_WINDOW: Duration = Duration::from_mins(10);

/// A request to check and repair the SSTables, with the error that prompted it.
#[derive(Clone, Debug)]
pub(crate) struct RepairRequest {
    /// The engine's key at which a read has failed. Empty if something else has failed.
    pub(crate) key: Vec<u8>,
    pub(crate) error: String,
}

/// Why a repair has failed. It has discarded nothing, and is repeated unless the store is unrepairable.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum RepairError {
    #[error("the disk is too full to repair the store; free some space")]
    NoSpace,
    #[error("no file is corrupt")]
    NothingFound,
    #[error("{0}")]
    Io(String),
    #[error("{0}")]
    Unrepairable(String),
}

impl From<io::Error> for RepairError {
    fn from(error: io::Error) -> Self {
        if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            Self::NoSpace
        } else {
            Self::Io(error.to_string())
        }
    }
}

impl From<WriteError> for RepairError {
    fn from(error: WriteError) -> Self {
        Self::Io(error.to_string())
    }
}

/// Why an engine did not write or sync.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    /// The engine rejects everything until the maintenance thread has repaired it. Nothing was written.
    #[error("a compaction or a flush has failed")]
    NeedsRepair,
    #[error(transparent)]
    Error(CommitError),
}

/// A compaction is worth its cost if it frees `bytes_min` bytes, and 1/`divisor` of the bytes that it reads.
#[derive(Clone, Copy)]
pub(crate) struct ReclaimThreshold {
    pub(crate) bytes_min: u64,
    pub(crate) divisor: u64,
}

impl ReclaimThreshold {
    pub(crate) const fn new(is_disk_low: bool, is_busy: bool) -> Self {
        let (bytes_min, divisor) = if is_disk_low {
            (MIB, 50)
        } else if is_busy {
            // Under heavy writes an engine compacts by itself.
            (256 * MIB, 2)
        } else {
            (4 * MIB, 10)
        };
        Self { bytes_min, divisor }
    }
}

/// The state that the maintenance thread shares with other threads, and its condition variable.
#[derive(Debug, Default)]
pub(crate) struct SharedMaintenanceState {
    state: Mutex<MaintenanceState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(crate) struct MaintenanceState {
    /// True once the engine closes.
    pub(crate) stop: bool,
    /// Set from a failed read or compaction until a repair has succeeded.
    pub(crate) repair_request: Option<RepairRequest>,
    /// Why the last attempt at that repair has failed, and when the next one is due.
    pub(crate) failed_repair: Option<(RepairError, Instant)>,
    /// When the last repair began, if it found no corrupt file.
    noop_repair_at: Option<Instant>,
    /// How many repairs have succeeded.
    pub(crate) repairs: u64,
    /// Why the store rejects all further commits.
    pub(crate) failure: Option<String>,
    /// Compaction requests are numbered; this is the number of the latest one.
    pub(crate) requested_compaction: u64,
    pub(crate) compaction: CompactionProgress,
    pub(crate) reclaim_policy: SpaceReclaimPolicy,
}

/// The limits on pausing the store to reclaim space. A nearly full disk overrides them.
#[derive(Debug, Default)]
pub(crate) struct SpaceReclaimPolicy {
    pub(crate) only_on_request: bool,
    pub(crate) defers_reopen: bool,
}

impl MaintenanceState {
    /// True if the maintenance thread must interrupt its compaction: the engine closes, or reads and
    /// commits wait for a repair.
    pub(crate) const fn must_interrupt_compaction(&self) -> bool {
        self.stop || (self.repair_request.is_some() && self.failed_repair.is_none())
    }
}

impl SharedMaintenanceState {
    pub(crate) fn lock_state(&self) -> MutexGuard<'_, MaintenanceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and wakes the threads that wait for that.
    pub(crate) fn update_and_notify(&self, change: impl FnOnce(&mut MaintenanceState)) {
        change(&mut self.lock_state());
        self.changed.notify_all();
    }

    /// Rejects all further commits.
    pub(crate) fn mark_store_failed(
        &self,
        operation: &str,
        error: &impl fmt::Display,
    ) -> WriteError {
        let mut state = self.lock_state();
        let reason = state.failure.get_or_insert_with(|| format!("{operation} failed: {error}"));
        WriteError::Error(CommitError::Failed(reason.clone()))
    }

    /// Returns the error of the first call of [`mark_store_failed`](Self::mark_store_failed), if there was
    /// one.
    pub(crate) fn check_not_failed(&self) -> Result<(), WriteError> {
        let failed = |reason| Err(WriteError::Error(CommitError::Failed(reason)));
        self.lock_state().failure.clone().map_or(Ok(()), failed)
    }

    /// Fails if the engine is closing or has failed, in which case a repair must stop.
    pub(crate) fn check_store_running(&self) -> Result<(), RepairError> {
        if self.lock_state().stop {
            return Err(RepairError::Io("the store is closing".to_owned()));
        }
        Ok(self.check_not_failed()?)
    }

    /// Asks the maintenance thread for a repair, unless one is pending. See [`RepairRequest`].
    pub(crate) fn request_repair(
        &self,
        key: &[u8],
        error: &(impl fmt::Display + ?Sized),
    ) -> WriteError {
        let (key, error) = (key.to_vec(), error.to_string());
        self.update_and_notify(|state| {
            _ = state.repair_request.get_or_insert(RepairRequest { key, error });
        });
        WriteError::NeedsRepair
    }

    /// Blocks during the first attempt at a pending repair. Fails if the repair is still pending afterwards.
    pub(crate) fn await_repair(&self) -> Result<(), RepairError> {
        let waited = self.changed.wait_while(self.lock_state(), |state| {
            // Also wait out the backoff after a repair that found nothing: the record may well be readable.
            let is_paused = matches!(state.failed_repair, Some((RepairError::NothingFound, _)));
            (state.must_interrupt_compaction() || is_paused && state.failure.is_none())
                && !state.stop
        });
        let failed = waited.unwrap_or_else(PoisonError::into_inner).failed_repair.clone();
        failed.map_or_else(|| self.check_store_running(), |(error, _)| Err(error))
    }

    /// Runs `repair`, which returns whether it has found a corrupt file, if that is due. An unrepairable
    /// store fails, and leaves a report in the data directory `dir` for the next start.
    pub(crate) fn run_repair(
        &self,
        dir: &Path,
        repair: impl FnOnce(&RepairRequest) -> Result<bool, RepairError>,
    ) {
        let began = Instant::now();
        let state = self.lock_state();
        let is_due = state
            .failed_repair
            .as_ref()
            .is_none_or(|(_, due)| *due <= began && state.failure.is_none());
        let Some(request) = state.repair_request.clone().filter(|_| is_due) else {
            return;
        };
        let was_failing = state.failed_repair.is_some();
        let was_noop =
            state.noop_repair_at.is_some_and(|since| began < since + REPEATED_NOOP_REPAIR_WINDOW);
        drop(state);
        let error = match self.check_store_running().and_then(|()| repair(&request)) {
            Ok(false) if was_noop && !was_failing => RepairError::NothingFound,
            Ok(has_found) => {
                return self.update_and_notify(|state| {
                    (state.repair_request, state.failed_repair) = (None, None);
                    state.noop_repair_at = (!has_found).then_some(began);
                    state.repairs += 1;
                });
            }
            Err(error) => error,
        };
        if matches!(error, RepairError::Unrepairable(_)) {
            // If the report is lost, a later read finds the corruption again.
            let _ = fs::write(corruption_report_path(dir), &request.error);
            self.mark_store_failed("a repair", &error);
        } else if !was_failing {
            tracing::error!(cause = request.error, %error, "the store cannot be repaired yet; retrying");
        }
        let due = Instant::now() + REPAIR_RETRY_PAUSE + began.elapsed() * 4;
        self.update_and_notify(|state| state.failed_repair = Some((error, due)));
    }

    /// Like [`sleep`](Self::sleep), but also ends when a compaction is requested.
    pub(crate) fn sleep_until_work_requested(&self, time: Duration) {
        let is_idle = |state: &mut MaintenanceState| {
            !state.must_interrupt_compaction()
                && state.requested_compaction <= state.compaction.completed_request
        };
        drop(self.changed.wait_timeout_while(self.lock_state(), time, is_idle));
    }

    /// Puts the maintenance thread to sleep for `time`, or until the engine closes or needs a repair.
    pub(crate) fn sleep(&self, time: Duration) {
        let is_idle = |state: &mut MaintenanceState| !state.must_interrupt_compaction();
        drop(self.changed.wait_timeout_while(self.lock_state(), time, is_idle));
    }
}
