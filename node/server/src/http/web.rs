//! The state that all handlers of HTTP requests share.

use std::sync::Arc;

use axum::{
    extract::State,
    http::header,
    response::{IntoResponse as _, Response},
};
use quorate_core::message::Principal;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::refusal::HttpError;
use crate::{host::Host, token::Tokens};

/// The maximum number of readers of `/events`.
const STREAMS_MAX: usize = 32;

/// The node, and the limits of its HTTP interface.
pub(crate) struct Web {
    pub(super) host: Arc<Host>,
    pub(super) tokens: Tokens,
    /// The host names that requests may use in their `Host` header.
    pub(super) names: Vec<String>,
    pub(super) tasks: TaskTracker,
    pub(super) stop: CancellationToken,
    pub(super) streams: Arc<Semaphore>,
}

pub(super) type WebState = State<Arc<Web>>;

impl Web {
    pub(crate) fn new(
        host: Arc<Host>,
        tokens: Tokens,
        names: Vec<String>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self {
            host,
            tokens,
            names,
            tasks,
            stop,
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

    /// Sends a request to the node on behalf of an HTTP client, and waits for the answer.
    pub(super) async fn ask(
        &self,
        request: quorate_wire::Request,
        from: &Principal,
    ) -> Result<quorate_wire::Response, HttpError> {
        match self.host.ask_paced(request, from).await {
            Ok(quorate_wire::Response::Error(error)) => Err(HttpError::from(error)),
            Ok(response) => Ok(response),
            Err(_) => Err(HttpError::stopping()),
        }
    }
}
