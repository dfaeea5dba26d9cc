//! Counts the progress and the failures of a bulk command.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicU64, Ordering},
};

use crate::failure::Failure;

/// The maximum number of failures reported individually.
const FAILURES_SHOWN: usize = 10;

/// The counters that the tasks of one command share.
#[derive(Debug, Default)]
pub(crate) struct ProgressCounters {
    done: AtomicU64,
    /// The number of imported lines whose key also appeared in an earlier line.
    replaced: AtomicU64,
    /// The number of imported lines whose values had all expired.
    expired: AtomicU64,
    failed: AtomicU64,
    /// The first failures, each with the number of its line.
    failures: Mutex<Vec<(u64, Failure)>>,
    /// Why the last failed request failed, for the progress display. Cleared by a success.
    last_error: Mutex<Option<String>>,
}

impl ProgressCounters {
    pub(crate) fn done_count(&self) -> u64 {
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

    pub(crate) fn failures(&self) -> Vec<(u64, Failure)> {
        let failures = self.failures.lock();
        let mut failures = failures.unwrap_or_else(PoisonError::into_inner).clone();
        failures.sort_by_key(|(line, _)| *line);
        failures
    }

    pub(crate) fn last_error(&self) -> Option<String> {
        let last_error = self.last_error.lock();
        last_error.unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_last_error(&self, why: Option<String>) {
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = why;
    }

    pub(crate) fn add_done(&self, count: u64) {
        self.done.fetch_add(count, Ordering::Relaxed);
        self.set_last_error(None);
    }

    pub(crate) fn add_replaced(&self) {
        self.replaced.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add_expired(&self) {
        self.expired.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add_failure(&self, line: u64, failure: &Failure) {
        self.add_failures(1, line, failure);
    }

    /// Counts several lines that failed alike, and reports only `line`.
    pub(crate) fn add_failures(&self, count: u64, line: u64, failure: &Failure) {
        self.failed.fetch_add(count, Ordering::Relaxed);
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        if failures.len() < FAILURES_SHOWN {
            failures.push((line, failure.clone()));
        }
    }
}
