//! The state that all handlers of HTTP requests share.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::State,
    http::header,
    response::{IntoResponse as _, Response},
};
use quorate_core::message::Principal;
use quorate_wire::{Limit, WaitRequest, Watched, feed::WAIT_MS_MAX};
use serde_json::Value;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{connections::CONNECTIONS_MAX, refusal::HttpError};
use crate::{address::OwnAddress, host::Host, token::Tokens};

/// The maximum number of readers of `/events`.
const STREAMS_MAX: usize = 32;
/// Requests that wait, and streams of feeds, leave a quarter of the connections to the others.
const WAITING_MAX: usize = CONNECTIONS_MAX / 4 * 3 - STREAMS_MAX;

/// What the node's configuration says about HTTP.
pub(crate) struct HttpSettings {
    /// The host names that requests may use in their `Host` header.
    pub(crate) names: Vec<String>,
    /// The origins whose pages may use this node.
    pub(crate) origins: Vec<String>,
    pub(crate) address: OwnAddress,
}

/// The node, and the limits of its HTTP interface.
pub(crate) struct Web {
    pub(super) host: Arc<Host>,
    pub(super) tokens: Tokens,
    pub(super) settings: HttpSettings,
    pub(super) tasks: TaskTracker,
    pub(super) stop: CancellationToken,
    pub(super) streams: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
}

pub(super) type WebState = State<Arc<Web>>;

impl Web {
    pub(crate) fn new(
        host: Arc<Host>,
        tokens: Tokens,
        settings: HttpSettings,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self {
            host,
            tokens,
            settings,
            tasks,
            stop,
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
        }
    }

    /// Returns an answer that may contain large values. It counts as memory until it is sent.
    pub(super) fn json(&self, json: &Value) -> Response {
        let body = serde_json::to_vec(json).expect("a JSON value can be written");
        // A boxed slice has no spare capacity, which would not be counted.
        let body = self.host.buffers.hold(body.into_boxed_slice().into());
        ([(header::CONTENT_TYPE, "application/json")], body).into_response()
    }

    /// Takes a place for a request that waits.
    pub(super) fn waiting(&self) -> Result<OwnedSemaphorePermit, HttpError> {
        self.waiting.clone().try_acquire_owned().map_err(|_| {
            self.host.metrics.refused(Limit::Waiters);
            HttpError::overloaded(Limit::Waiters)
        })
    }

    /// Returns the answer to a read as soon as it differs, or `Unchanged` after `wait`. The token is checked
    /// again every few seconds, and before the answer.
    pub(super) async fn wait_for(
        &self,
        principal: impl Fn() -> Result<Principal, HttpError>,
        watched: Watched,
        wait: Duration,
        timeout_ms: u32,
    ) -> Result<quorate_wire::Response, HttpError> {
        let (_place, began) = (
            (!wait.is_zero()).then(|| self.waiting()).transpose()?,
            Instant::now(),
        );
        loop {
            let left_ms = wait
                .saturating_sub(began.elapsed())
                .as_micros()
                .div_ceil(1_000);
            let wait_ms = u32::try_from(left_ms).map_or(WAIT_MS_MAX, |ms| ms.min(WAIT_MS_MAX));
            let request = WaitRequest {
                watched: watched.clone(),
                wait_ms,
                timeout_ms: timeout_ms.saturating_add(wait_ms),
            };
            let answer = self
                .ask(
                    quorate_wire::Request::Wait(Box::new(request)),
                    &principal()?,
                )
                .await?;
            if answer != quorate_wire::Response::Unchanged || wait <= began.elapsed() {
                return principal().map(|_| answer);
            }
        }
    }

    /// Sends a request to the node on behalf of an HTTP client, and waits for the answer.
    pub(super) async fn ask(
        &self,
        request: quorate_wire::Request,
        from: &Principal,
    ) -> Result<quorate_wire::Response, HttpError> {
        answered(self.host.ask_paced(request, from).await.ok())
    }
}

/// Separates the node's errors from its other answers. `None` means that the node has stopped.
pub(super) fn answered(
    answer: Option<quorate_wire::Response>,
) -> Result<quorate_wire::Response, HttpError> {
    match answer {
        Some(quorate_wire::Response::Error(error)) => Err(HttpError::from(error)),
        Some(response) => Ok(response),
        None => Err(HttpError::stopping()),
    }
}
