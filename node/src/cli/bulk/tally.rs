//! Counts what a long command has done, and repeats what may succeed later.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_wire::ErrorCode;
use tokio::time::{Instant, sleep};

use crate::cli::failure::Failure;

/// The maximum number of failures reported individually.
const FAILURES_TOLD: usize = 10;
/// The pauses between attempts, in addition to the client's own retries.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// After this many `internal` errors, an attempt is the last one.
const DEFECTS_MAX: u32 = 8;

/// The results so far.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    done: AtomicU64,
    /// The imported lines whose key had an earlier line.
    replaced: AtomicU64,
    /// The imported lines whose values had all expired.
    expired: AtomicU64,
    failed: AtomicU64,
    /// The first failures, each with the number of its line.
    failures: Mutex<Vec<(u64, Failure)>>,
    /// Why the last attempt failed. Cleared by a success.
    trouble: Mutex<Option<String>>,
}

impl Tally {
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

    pub(crate) fn trouble(&self) -> Option<String> {
        let trouble = self.trouble.lock();
        trouble.unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_trouble(&self, why: Option<String>) {
        *self.trouble.lock().unwrap_or_else(PoisonError::into_inner) = why;
    }

    pub(crate) fn done(&self, count: u64) {
        self.done.fetch_add(count, Ordering::Relaxed);
        self.set_trouble(None);
    }

    pub(crate) fn replaced(&self) {
        self.replaced.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn expired(&self) {
        self.expired.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn failed(&self, line: u64, failure: &Failure) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        if failures.len() < FAILURES_TOLD {
            failures.push((line, failure.clone()));
        }
    }
}

/// The attempts to do one thing.
pub(crate) struct Tries<'a> {
    tally: &'a Tally,
    patience: Option<Duration>,
    began: Instant,
    pause: Duration,
    defects: u32,
}

impl<'a> Tries<'a> {
    /// Attempts that end after `patience`; without it, only an error that stays ends them.
    pub(crate) fn new(tally: &'a Tally, patience: Option<Duration>) -> Self {
        Self {
            tally,
            patience,
            began: Instant::now(),
            pause: PAUSE_MIN,
            defects: 0,
        }
    }

    /// Waits before the next attempt, or returns the failure if another attempt is pointless.
    pub(crate) async fn again(&mut self, failure: Failure) -> Result<(), Failure> {
        self.defects += u32::from(failure.code == ErrorCode::Internal);
        let code = failure.code;
        let hope = matches!(
            code,
            ErrorCode::Unavailable | ErrorCode::Overloaded | ErrorCode::UnknownOutcome
        ) || (code == ErrorCode::Internal && self.defects < DEFECTS_MAX);
        if hope {
            self.pause(failure).await
        } else {
            Err(failure)
        }
    }

    /// Waits, whatever the failure is.
    pub(crate) async fn pause(&mut self, failure: Failure) -> Result<(), Failure> {
        let spent = self.began.elapsed() + self.pause;
        if self.patience.is_some_and(|patience| patience < spent) {
            return Err(failure);
        }
        self.tally
            .set_trouble(Some(without_advice(&failure.message).to_owned()));
        sleep(self.pause).await;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        Ok(())
    }
}

/// An error without the advice for single requests: a long command repeats them by itself, and has
/// no options for their quorums or ids.
fn without_advice(message: &str) -> &str {
    match message.rsplit_once(". ") {
        Some((cause, last)) if last.contains("with --") || last.starts_with("Retry") => cause,
        Some(_) | None => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_of_an_error_stays_and_advice_that_cannot_be_followed_goes() {
        for advice in [
            "Start them, or ask for fewer with --r",
            "Retry with the same operation id",
        ] {
            let message = format!("n2 is down. {advice}");
            assert_eq!(without_advice(&message), "n2 is down");
        }
        let message = "key \"a. b\" is damaged";
        assert_eq!(without_advice(message), message);
    }
}
