//! The state that all handlers of HTTP requests share.

use std::{sync::Arc, time::Duration};

use axum::extract::State;
use futures_util::FutureExt as _;
use quorate_runtime::message::Principal;
use quorate_wire::{ErrorBody, Limit, Request};
use tokio::time::{Instant, timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{error::HttpError, public_bodies::PublicBodies};
use crate::{
    access::plaintext_policy::PlaintextPolicy,
    host::{Host, submit_request::PendingResponse},
    memory::pool::{FairSemaphore, Permit},
    net::{
        advertised_address::ClientFacingAddress,
        buffer_pools::{data_request_timeout_mut, overloaded_error},
    },
};

/// The maximum number of readers of `/events`.
const EVENT_STREAMS_MAX: usize = 32;
/// HTTP may use `1 / IN_FLIGHT_REQUEST_SHARE_DIVISOR` of the node's concurrent requests. Further requests
/// queue.
const IN_FLIGHT_REQUEST_SHARE_DIVISOR: usize = 4;

/// The HTTP settings from the node's configuration.
#[derive(Clone)]
pub(crate) struct HttpSettings {
    /// The host names that requests may use in their `Host` header.
    pub(crate) allowed_hosts: Vec<String>,
    /// The origins whose pages may use this node.
    pub(crate) origins: Vec<String>,
    pub(crate) plaintext: PlaintextPolicy,
    pub(crate) address: ClientFacingAddress,
}

/// A shard, and the limits of the HTTP connections that its threads serve.
pub(crate) struct HttpFrontend {
    pub(super) host: Arc<Host>,
    pub(super) settings: HttpSettings,
    pub(super) tasks: TaskTracker,
    pub(super) stop: CancellationToken,
    pub(super) stream_permits: FairSemaphore,
    /// Limits the measurements of buckets, because each holds thousands of keys.
    pub(super) size_permits: FairSemaphore,
    waiter_permits: FairSemaphore,
    in_flight: FairSemaphore,
    pub(super) public_bodies: PublicBodies,
}

pub(super) type HttpState = State<Arc<HttpFrontend>>;

impl HttpFrontend {
    pub(super) fn is_sorted(&self, bucket: &str) -> bool {
        self.host.find_bucket(bucket).is_some_and(|bucket| bucket.info.sorted)
    }

    pub(crate) fn new(
        host: Arc<Host>,
        settings: HttpSettings,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self {
            waiter_permits: FairSemaphore::new(
                host.connections.limits.http_polls_and_streams_max(),
            ),
            in_flight: FairSemaphore::new(
                host.buffers.budget.state_machine_memory_limits().requests_max
                    / IN_FLIGHT_REQUEST_SHARE_DIVISOR,
            ),
            public_bodies: PublicBodies::default(),
            host,
            settings,
            tasks,
            stop,
            stream_permits: FairSemaphore::new(EVENT_STREAMS_MAX),
            size_permits: FairSemaphore::new(2),
        }
    }

    /// Acquires a permit for a long poll or feed. Fails if the user's share or the memory is exhausted.
    pub(super) fn acquire_long_poll_permit(&self, from: &Principal) -> Result<Permit, HttpError> {
        if self
            .host
            .connections
            .is_at_low_memory_limit(self.waiter_permits.permits_held_by(&from.name))
        {
            return Err(self.reject_over_limit(Limit::Waiters).into());
        }
        self.waiter_permits
            .try_acquire(&from.name)
            .ok_or_else(|| self.reject_over_limit(Limit::Waiters).into())
    }

    /// Counts a request that a limit rejects, and returns its error.
    pub(super) fn reject_over_limit(&self, limit: Limit) -> ErrorBody {
        self.host.metrics.count_rejected(limit);
        overloaded_error(limit)
    }

    /// Waits for an in-flight permit, and deducts the wait from the request's timeout. Fails after half of
    /// the timeout, or if the node stops. Hold the permit until the response arrives.
    pub(super) async fn acquire_request_permit(
        &self,
        request: &mut Request,
        from: &Principal,
    ) -> Result<Option<Permit>, ErrorBody> {
        if self.stop.is_cancelled() {
            return Err(self.reject_over_limit(Limit::Draining));
        }
        let Some(timeout_ms) = data_request_timeout_mut(request) else {
            return Ok(None);
        };
        if let Some(permit) = self.in_flight.acquire(&from.name).now_or_never() {
            return Ok(Some(permit));
        }
        let began = Instant::now();
        let half_ms = *timeout_ms / 2;
        let queued =
            timeout(Duration::from_millis(half_ms.into()), self.in_flight.acquire(&from.name));
        let Some(Ok(permit)) = self.stop.run_until_cancelled(Box::pin(queued)).await else {
            return Err(self.reject_over_limit(Limit::RequestsInFlight));
        };
        *timeout_ms -=
            u32::try_from(began.elapsed().as_millis()).map_or(half_ms, |ms| ms.min(half_ms));
        Ok(Some(permit))
    }

    /// Waits for the node's response. `None` if the node stops without one.
    pub(super) async fn await_response(
        &self,
        pending: PendingResponse,
    ) -> Option<quorate_wire::Response> {
        // Biased: a stopping node's rejection is more useful to the client than an unknown outcome.
        tokio::select! {
            biased;
            response = pending => response.ok(),
            () = self.stop.cancelled() => None,
        }
    }

    /// Sends a request to the node on behalf of an HTTP client, and waits for the response.
    pub(super) async fn send_request(
        &self,
        mut request: Request,
        from: &Principal,
    ) -> Result<quorate_wire::Response, HttpError> {
        let _permit = self.acquire_request_permit(&mut request, from).await?;
        let waits = matches!(request, Request::Wait(_) | Request::Feed(_));
        let response = Box::pin(self.host.reserve_memory_and_submit(request, from));
        match self.stop.run_until_cancelled(response).await {
            None if waits => Err(self.reject_over_limit(Limit::Draining).into()),
            response => response_to_result(response.and_then(Result::ok)),
        }
    }
}

/// Separates the node's errors from its other responses. `None` means that the node has stopped.
pub(super) fn response_to_result(
    response: Option<quorate_wire::Response>,
) -> Result<quorate_wire::Response, HttpError> {
    match response {
        Some(quorate_wire::Response::Error(error)) => Err(HttpError::from_node_error(error)),
        Some(response) => Ok(response),
        None => Err(HttpError::node_stopping()),
    }
}
