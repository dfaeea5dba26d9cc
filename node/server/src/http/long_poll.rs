//! Long polls, which are reads that wait for a change: `?wait=60s`.

use std::time::Duration;

use quorate_runtime::message::Principal;
use quorate_wire::{Limit, Request, Response, WaitRequest, WatchedRead};
use tokio::time::{Instant, sleep};

use super::{error::HttpError, shared_state::HttpFrontend};

/// The backoff of a long poll after a transient rejection.
const BACKOFF: Duration = Duration::from_millis(100);

impl HttpFrontend {
    /// Returns the result of a read as soon as it changes, or `Unchanged` after `wait`. The token is checked
    /// again before returning.
    pub(super) async fn long_poll(
        &self,
        principal: impl Fn() -> Result<Principal, HttpError>,
        watched: WatchedRead,
        wait: Duration,
        timeout_ms: u32,
    ) -> Result<Response, HttpError> {
        let from = principal()?;
        let _permit =
            (!wait.is_zero()).then(|| self.acquire_long_poll_permit(&from)).transpose()?;
        let response = Box::pin(self.wait_for_change(&from, watched, wait, timeout_ms)).await;
        principal().and(response)
    }

    /// Waits for a change, retrying overload rejections until `wait` has elapsed. Thousands of waiters may
    /// wake together and briefly overload the node.
    async fn wait_for_change(
        &self,
        from: &Principal,
        watched: WatchedRead,
        wait: Duration,
        timeout_ms: u32,
    ) -> Result<Response, HttpError> {
        let began = Instant::now();
        let left = || wait.saturating_sub(began.elapsed());
        let mut lacks_memory = false;
        loop {
            // A request that does not wait for a change reserves memory, and so waits for its turn instead.
            let left_ms = if lacks_memory { 0 } else { left().as_micros().div_ceil(1_000) };
            let wait_ms = u32::try_from(left_ms).unwrap_or(u32::MAX);
            let request = Request::Wait(Box::new(WaitRequest {
                watched: watched.clone(),
                wait_ms,
                timeout_ms: timeout_ms.saturating_add(wait_ms),
            }));
            let response = self.send_request(request, from).await;
            let limit = response.as_ref().err().and_then(|error| error.limit);
            lacks_memory = matches!(limit, Some(Limit::AnswerBytes | Limit::RequestBytesInFlight));
            match response {
                _ if left().is_zero() => return response,
                Ok(Response::Unchanged) => {}
                _ if lacks_memory || limit == Some(Limit::RequestsInFlight) => sleep(BACKOFF).await,
                response => return response,
            }
        }
    }
}
