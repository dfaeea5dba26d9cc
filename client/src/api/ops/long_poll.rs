//! Long polling: waits until a key or a page of items differs from an earlier result.

use std::time::Duration;

use quorate_wire::{Request, Response, WaitRequest, WatchedRead};
use tokio::time::{Instant, sleep};

use super::{CommonOpFields, millis_ceil};
use crate::{
    error::{Error, Result, Retry},
    policy::{backpressure::OperationTimeout, retry::Backoff},
    routing::retry_loop::Idempotency,
};

/// The minimum pause before retrying after a transient error, such as a missed read quorum.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The longest wait of one request. Each new request costs a read.
const POLL_WAIT_MAX: Duration = Duration::from_mins(1);

/// Returns the wait of one request in milliseconds, and its timeout.
pub(super) fn long_poll_timeouts(
    scope: &CommonOpFields,
    wait: Duration,
) -> (u32, OperationTimeout) {
    let wait_ms = u32::try_from(millis_ceil(wait)).unwrap_or(u32::MAX);
    let limit = scope.client.effective_timeout(scope.timeout);
    (wait_ms, limit.with_duration(limit.duration() + Duration::from_millis(wait_ms.into())))
}

/// Returns the read's result as soon as it changes, or `None` after `wait`. Retries transient errors.
pub(super) async fn poll_until_changed(
    scope: &CommonOpFields,
    watched: WatchedRead,
    wait: Duration,
) -> Result<Option<Response>> {
    let began = Instant::now();
    let mut backoff = Backoff::new(scope.client.pool.next_rng_seed());
    loop {
        let (wait_ms, timeout) =
            long_poll_timeouts(scope, wait.saturating_sub(began.elapsed()).min(POLL_WAIT_MAX));
        let mut request = Request::Wait(Box::new(WaitRequest {
            watched: watched.clone(),
            wait_ms,
            timeout_ms: 0,
        }));
        let result =
            scope.client.admit_and_send_request(&mut request, Idempotency::Read, timeout).await;
        let has_time_left = began.elapsed() < wait;
        match result.map_err(Error::from_failed_read) {
            Ok(Response::Unchanged) if has_time_left => {}
            Ok(Response::Unchanged) => return Ok(None),
            Err(error) if has_time_left && error.retry() == Retry::AfterPause => {
                let left = wait.saturating_sub(began.elapsed());
                sleep(RETRY_PAUSE + backoff.next_delay().min(left)).await;
            }
            result => return result.map(Some),
        }
    }
}
