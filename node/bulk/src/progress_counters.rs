//! Counts the progress and the failures of a bulk command.

use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicU64, Ordering},
};

use crate::error::BulkError;

/// The maximum number of failures reported individually.
const FAILURES_SHOWN: usize = 10;

/// The progress of a long step.
pub struct Progress {
    /// What has been done so far.
    pub counters: Arc<ProgressCounters>,
    /// The name of the counted items, such as "keys".
    pub unit: &'static str,
    /// Returns the finished and the total amount of work, if the total is known.
    pub completion: Box<dyn Fn() -> Option<(u64, u64)> + Send>,
}

/// The counters that the tasks of one command share.
#[derive(Debug, Default)]
pub struct ProgressCounters {
    done: AtomicU64,
    /// The number of imported lines whose key also appeared in an earlier line.
    replaced: AtomicU64,
    /// The number of imported lines whose values had all expired.
    expired: AtomicU64,
    failed: AtomicU64,
    /// The first failures, each with the number of its line.
    failures: Mutex<Vec<(u64, BulkError)>>,
    /// Why the last failed request failed, for the progress display. Cleared by a success.
    last_error: Mutex<Option<String>>,
}

impl ProgressCounters {
    /// The number of finished items.
    pub fn done_count(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    pub(crate) fn failed_count(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    pub(crate) fn replaced_count(&self) -> u64 {
        self.replaced.load(Ordering::Relaxed)
    }

    pub(crate) fn expired_count(&self) -> u64 {
        self.expired.load(Ordering::Relaxed)
    }

    pub(crate) fn failures(&self) -> Vec<(u64, BulkError)> {
        let failures = self.failures.lock();
        let mut failures = failures.unwrap_or_else(PoisonError::into_inner).clone();
        failures.sort_by_key(|(line, _)| *line);
        failures
    }

    /// Why the last request failed, unless an item was finished since.
    pub fn last_error(&self) -> Option<String> {
        let last_error = self.last_error.lock();
        last_error.unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_last_error(&self, why: Option<String>) {
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = why;
    }

    /// Counts finished items.
    pub fn add_done(&self, count: u64) {
        self.done.fetch_add(count, Ordering::Relaxed);
        self.set_last_error(None);
    }

    pub(crate) fn add_replaced(&self) {
        self.replaced.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add_expired(&self) {
        self.expired.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add_failure(&self, line: u64, failure: &BulkError) {
        self.add_failures(1, line, failure);
    }

    /// Counts several lines that failed alike, and reports only `line`.
    pub(crate) fn add_failures(&self, count: u64, line: u64, failure: &BulkError) {
        self.failed.fetch_add(count, Ordering::Relaxed);
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        if failures.len() < FAILURES_SHOWN {
            failures.push((line, failure.clone()));
        }
    }
}
