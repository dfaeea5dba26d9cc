//! Retries a failed request of a bulk command, with exponential backoff.

use std::time::Duration;

use quorate_wire::{Cause, ErrorCode};
use tokio::time::{Instant, sleep};

use super::progress_counters::ProgressCounters;
use crate::error::BulkError;

/// The shortest pause between attempts. The client library also retries within each attempt.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A request fails permanently after this many `internal` errors.
const INTERNAL_ERRORS_MAX: u32 = 8;
/// A request fails permanently after this many `unknown_bucket` errors, which take about 1.5 seconds. A node
/// that has just returned needs up to a second to learn of a bucket that was created meanwhile.
const UNKNOWN_BUCKET_ERRORS_MAX: u32 = 6;

/// The state of the retries of one request.
pub(crate) struct Backoff<'a> {
    tally: &'a ProgressCounters,
    retry_for: Option<Duration>,
    began: Instant,
    pause: Duration,
    internal_errors: u32,
    unknown_bucket_errors: u32,
}

impl<'a> Backoff<'a> {
    /// Starts retries that end after `retry_for`. If it is `None`, only a permanent error ends
    /// them.
    pub(crate) fn new(tally: &'a ProgressCounters, retry_for: Option<Duration>) -> Self {
        Self {
            tally,
            retry_for,
            began: Instant::now(),
            pause: PAUSE_MIN,
            internal_errors: 0,
            unknown_bucket_errors: 0,
        }
    }

    /// Waits before the next attempt, or returns the failure if another attempt is pointless.
    pub(crate) async fn on_error(&mut self, failure: BulkError) -> Result<(), BulkError> {
        let code = failure.code();
        self.internal_errors += u32::from(code == ErrorCode::Internal);
        self.unknown_bucket_errors += u32::from(code == ErrorCode::UnknownBucket);
        let is_retryable = matches!(
            code,
            ErrorCode::Unavailable | ErrorCode::Overloaded | ErrorCode::UnknownOutcome
        ) || (code == ErrorCode::Internal
            && self.internal_errors < INTERNAL_ERRORS_MAX)
            || (code == ErrorCode::UnknownBucket
                && self.unknown_bucket_errors < UNKNOWN_BUCKET_ERRORS_MAX);
        if is_retryable { self.wait_before_retry(failure).await } else { Err(failure) }
    }

    /// Waits before the next attempt, whatever the error code. Returns the failure if the time is
    /// up.
    pub(crate) async fn wait_before_retry(
        &mut self,
        mut failure: BulkError,
    ) -> Result<(), BulkError> {
        let spent = self.began.elapsed() + self.pause;
        if self.retry_for.is_some_and(|retry_for| spent > retry_for) {
            // Keep the advice to lower the read quorum, because some bulk commands have `--r`.
            if failure.cause != Some(Cause::ReadQuorum) {
                failure.message = strip_retry_advice(&failure).to_owned();
            }
            return Err(failure);
        }
        self.tally.set_last_error(Some(strip_retry_advice(&failure).to_owned()));
        sleep(self.pause).await;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        Ok(())
    }
}

/// Removes the advice for single requests from an error message. A bulk command retries by itself,
/// and has no options for quorums or operation ids.
fn strip_retry_advice(failure: &BulkError) -> &str {
    let is_for_single_requests = failure.code() == ErrorCode::UnknownOutcome
        || matches!(failure.cause, Some(Cause::ReadQuorum | Cause::Quorum));
    let problem = failure.problem().filter(|_| is_for_single_requests);
    problem.unwrap_or(&failure.message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unknown_bucket_is_retried_only_briefly() {
        let tally = ProgressCounters::default();
        let mut backoff = Backoff::new(&tally, None);
        for attempt in 1..=UNKNOWN_BUCKET_ERRORS_MAX {
            let result = backoff.on_error(BulkError::new(crate::ErrorKind::NoBucket, "")).await;
            assert_eq!(result.is_ok(), attempt < UNKNOWN_BUCKET_ERRORS_MAX);
        }
    }

    #[test]
    fn bulk_error_keeps_cause_and_drops_retry_advice() {
        let error = |code| quorate_wire::ErrorBody::new(code, "n2 is down").with_advice("Wait");
        for (error, shown) in [
            (error(ErrorCode::Unavailable).with_cause(Cause::Quorum), "n2 is down"),
            (error(ErrorCode::UnknownOutcome), "n2 is down"),
            (error(ErrorCode::Unavailable), "n2 is down. Wait"),
        ] {
            assert_eq!(strip_retry_advice(&error.into()), shown);
        }
    }
}
