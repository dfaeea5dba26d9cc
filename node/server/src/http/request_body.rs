//! Receives the body of a request within the limits of size, time and memory.

use std::time::Duration;

use axum::{
    body::Body,
    http::{HeaderMap, StatusCode, header},
};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use quorate_runtime::message::Principal;
use quorate_wire::{Limit, frame};
use tokio::{
    task::yield_now,
    time::{timeout, timeout_at},
};

use super::{error::HttpError, shared_state::HttpFrontend};
use crate::{
    memory::pool::{ALWAYS_GRANTED_LEASE_BYTES, ByteLease},
    net::{
        buffer_pools::{MEMORY_WAIT_TIMEOUT, count_and_build_overload_error},
        frames::UploadDeadline,
    },
};

/// The maximum size of a request body, which equals the maximum size of a value.
const BODY_BYTES_MAX: usize = frame::VALUE_BYTES_MAX;
/// How far a body may fall behind the minimum rate of an [`UploadDeadline`].
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

fn too_long_error() -> HttpError {
    let message = format!("the request body must be at most {BODY_BYTES_MAX} bytes");
    HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, "invalid_argument", &message)
        .with_header(header::CONNECTION, "close")
}

fn too_slow_error() -> HttpError {
    HttpError::new(StatusCode::REQUEST_TIMEOUT, "unavailable", "the body took too long to arrive")
        .with_not_applied_note(None)
        .with_header(header::CONNECTION, "close")
}

/// Receives the body of a request, and reserves memory for it.
pub(super) async fn receive(
    web: &HttpFrontend,
    principal: &Principal,
    headers: &HeaderMap,
    body: Body,
) -> Result<(Bytes, ByteLease), HttpError> {
    let length = headers.get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    let length = length.unwrap_or(BODY_BYTES_MAX);
    if length > BODY_BYTES_MAX {
        return Err(too_long_error());
    }
    let pool = web.host.buffers.requests.sub_pool_for_user(&principal.name);
    let received = read_within_limits(web, pool.reserve_without_waiting(0), body, length);
    let Some(received) = web.stop.run_until_cancelled(Box::pin(received)).await else {
        return Err(web.reject_over_limit(Limit::Draining).into());
    };
    received
}

/// Reads the body. `lease` grows with the received bytes, not `Content-Length`. Small bodies never wait.
async fn read_within_limits(
    web: &HttpFrontend,
    mut lease: ByteLease,
    mut body: Body,
    length: usize,
) -> Result<(Bytes, ByteLease), HttpError> {
    let reject = |_| {
        HttpError::from(count_and_build_overload_error(
            Limit::RequestBytesInFlight,
            &web.host.metrics,
        ))
    };
    let mut buffer = Vec::new();
    let mut deadline = UploadDeadline::new(BODY_TIMEOUT);
    while let Some(frame) =
        timeout_at(deadline.at, body.frame()).await.map_err(|_| too_slow_error())?
    {
        let frame = frame.map_err(|_| HttpError::bad_request("the request body is truncated"))?;
        // Ignore trailers.
        let Ok(data) = frame.into_data() else {
            continue;
        };
        if BODY_BYTES_MAX < buffer.len() + data.len() {
            return Err(too_long_error());
        }
        deadline.record_arrival(data.len());
        let arrived = buffer.len() + data.len();
        if ALWAYS_GRANTED_LEASE_BYTES < arrived {
            timeout(MEMORY_WAIT_TIMEOUT, lease.grow_to_at_least(arrived, length))
                .await
                .map_err(reject)?;
        }
        if buffer.capacity() < arrived {
            buffer.reserve_exact((4 * arrived).min(length).max(arrived) - buffer.len());
        }
        buffer.extend_from_slice(&data);
    }
    lease.grow_to_cover(buffer.len());
    Ok((buffer.into(), lease))
}

/// Ends the request here if its client has already disconnected, as far as the node can tell.
///
/// After a process stall, the sockets may hold requests whose clients timed out long ago. Reading a request
/// does not reveal that its connection is closed. The next poll of the sockets does, and the connection then
/// drops this future. A separate task waits for that poll, because the current task is also woken by chunks
/// of its body.
pub(super) async fn yield_to_detect_disconnect(web: &HttpFrontend) {
    // Ignore a join error, which only means that the node is stopping.
    let _ = web.tasks.spawn(yield_now()).await;
}
