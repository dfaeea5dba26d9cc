//! Waiting until a key, or a page of items, differs from what the caller has seen.

use std::time::Duration;

use quorate_wire::{Request, Response, WaitRequest, Watched};
use tokio::time::{Instant, sleep};

use super::{Target, millis};
use crate::{
    call::Effect,
    error::{Error, Result, Retry},
    retry::Backoff,
};

/// The pause after a read that too few replicas have answered.
pub(crate) const PAUSE: Duration = Duration::from_millis(250);

/// The longest wait of one request. Each new request costs a read.
const LONG_WAIT: Duration = Duration::from_mins(1);

/// Returns the wait of one request in milliseconds, and its timeout.
pub(super) fn one_wait(target: &Target, wait: Duration) -> (u32, Option<Duration>) {
    let wait_ms = u32::try_from(millis(wait)).unwrap_or(u32::MAX);
    let timeout = target.client.timeout(target.timeout) + Duration::from_millis(wait_ms.into());
    (wait_ms, Some(timeout))
}

/// Returns the answer to the read once it differs, or `None` after `wait`. Outlasts failures that pass.
pub(super) async fn until_changed(
    target: &Target,
    watched: Watched,
    wait: Duration,
) -> Result<Option<Response>> {
    let began = Instant::now();
    let mut backoff = Backoff::new(target.client.pool.seed());
    loop {
        let (wait_ms, timeout) =
            one_wait(target, wait.saturating_sub(began.elapsed()).min(LONG_WAIT));
        let request = Request::Wait(Box::new(WaitRequest {
            watched: watched.clone(),
            wait_ms,
            timeout_ms: 0,
        }));
        let answer = target.client.call(request, Effect::Read, timeout).await;
        let goes_on = began.elapsed() < wait;
        match answer.map_err(Error::of_read) {
            Ok(Response::Unchanged) if goes_on => {}
            Ok(Response::Unchanged) => return Ok(None),
            Err(error) if goes_on && error.retry() == Retry::AfterPause => {
                let left = wait.saturating_sub(began.elapsed());
                sleep(PAUSE + backoff.pause().min(left)).await;
            }
            answer => return answer.map(Some),
        }
    }
}
