//! Turns errors into HTTP responses: a status, a JSON body and headers.
//!
//! The body is the same as on the command line, so that scripts need to know only one form. Status
//! 503 means that the client may try again. The code in the body tells whether the request may have
//! been applied: only `unknown_outcome` means that it may.

use std::fmt::Display;

use axum::{
    http::{HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use quorate_view::{error::error_json, escape::escape_text};
use quorate_wire::{ErrorBody, ErrorCode, Limit, error::shorten};
use serde_json::{Value, json};

use crate::net::buffer_pools::overloaded_error;

/// Marks the response to a request that failed before reaching the node, so the load metrics still lack it.
#[derive(Clone, Copy)]
pub(super) struct NeedsErrorMetricMarker;

/// Marks a rejection that has not reached the node, and so is not in the audit log yet. Holds its message.
#[derive(Clone)]
pub(super) struct NeedsAuditLogMarker(pub(super) String);

/// An error as an HTTP response.
#[derive(Debug)]
pub(super) struct HttpError {
    status: StatusCode,
    json: Value,
    headers: Vec<(HeaderName, HeaderValue)>,
    /// The limit that has rejected the request.
    pub(super) limit: Option<Limit>,
    is_from_node: bool,
}

impl HttpError {
    pub(super) fn new(status: StatusCode, code: &str, message: &str) -> Self {
        Self {
            status,
            json: json!({ "error": { "code": code, "message": shorten(message) } }),
            limit: None,
            is_from_node: false,
            headers: Vec::new(),
        }
    }

    /// Appends "nothing was applied" and any advice to the message, as [`ErrorBody`] does.
    pub(super) fn with_not_applied_note(mut self, advice: Option<&str>) -> Self {
        let error = &mut self.json["error"];
        let problem = error["message"].as_str().unwrap_or_default();
        // The code is a placeholder: only the formatted texts are copied.
        let mut texts = ErrorBody::new(ErrorCode::InvalidArgument, problem).not_applied();
        if let Some(advice) = advice {
            texts = texts.with_advice(advice);
            error["advice"] = json!(advice);
        }
        error["problem"] = json!(texts.problem);
        error["message"] = json!(texts.message);
        self
    }

    /// Returns the error for an invalid request, which would fail again if repeated.
    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        // Escape before shortening, or JSON would expand the quoted control characters sixfold afterwards.
        let message = escape_text(shorten(message.into()), usize::MAX);
        Self::from(ErrorBody::new(ErrorCode::InvalidArgument, shorten(message)))
    }

    /// Returns the error for a request that exceeds `limit` of the HTTP interface.
    pub(super) fn overloaded(limit: Limit) -> Self {
        Self::from(overloaded_error(limit))
    }

    /// Converts an error response of the node, which has already been counted and audited.
    pub(super) fn from_node_error(error: ErrorBody) -> Self {
        Self { is_from_node: true, ..Self::from(error) }
    }

    /// Returns the error for a request that was still pending when the node stopped.
    pub(super) fn node_stopping() -> Self {
        let message = "the node stopped before it knew the outcome";
        Self::from(ErrorBody::new(ErrorCode::UnknownOutcome, message))
    }

    /// Returns the error for a response of the wrong kind from the node, which is a bug.
    pub(super) fn unexpected_response() -> Self {
        let message = "unexpected response type from the node";
        Self::from(ErrorBody::new(ErrorCode::Internal, message))
    }

    pub(super) const fn json(&self) -> &Value {
        &self.json
    }

    /// True if the consumer of a feed must restart from a snapshot.
    pub(super) fn needs_feed_resync(&self) -> bool {
        self.status == StatusCode::GONE
    }

    pub(super) fn is_unavailable(&self) -> bool {
        self.json["error"]["code"] == "unavailable"
    }

    pub(super) fn is_conflict(&self) -> bool {
        self.status == StatusCode::CONFLICT
    }

    /// True if the same request may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
    }

    pub(super) fn with_header(mut self, name: HeaderName, value: &str) -> Self {
        if let Ok(value) = HeaderValue::from_str(value) {
            self.headers.push((name, value));
        }
        self
    }

    /// Turns a 409 conflict into 412, the status that HTTP defines for a failed condition in the headers.
    pub(super) fn conflict_to_412(mut self) -> Self {
        if self.status == StatusCode::CONFLICT && self.json["error"]["code"] == "conflict" {
            self.status = StatusCode::PRECONDITION_FAILED;
        }
        self
    }

    /// Turns a 400 into 413 if the request's value `is_too_large`.
    pub(super) fn with_413_if_too_large(mut self, is_too_large: impl FnOnce() -> bool) -> Self {
        if self.status == StatusCode::BAD_REQUEST && is_too_large() {
            self.status = StatusCode::PAYLOAD_TOO_LARGE;
        }
        self
    }
}

/// Returns the error for an invalid input.
pub(super) fn invalid_argument(why: impl Display) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, format!("{why}"))
}

pub(super) const fn http_status(code: ErrorCode) -> StatusCode {
    match code {
        ErrorCode::InvalidArgument | ErrorCode::BadContext => StatusCode::BAD_REQUEST,
        ErrorCode::UnknownBucket | ErrorCode::UnknownIndex | ErrorCode::NotFound => {
            StatusCode::NOT_FOUND
        }
        ErrorCode::UnknownOutcome
        | ErrorCode::Unavailable
        | ErrorCode::Overloaded
        | ErrorCode::Stale
        | ErrorCode::IndexBuilding => StatusCode::SERVICE_UNAVAILABLE,
        ErrorCode::Conflict
        | ErrorCode::TooManySiblings
        | ErrorCode::OpIdReused
        | ErrorCode::CounterFull => StatusCode::CONFLICT,
        ErrorCode::Resync => StatusCode::GONE,
        ErrorCode::Denied => StatusCode::FORBIDDEN,
        ErrorCode::Internal | _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl From<ErrorBody> for HttpError {
    fn from(error: ErrorBody) -> Self {
        let status = http_status(error.code);
        let rejection = Self {
            status,
            limit: error.limit,
            json: error_json(error),
            is_from_node: false,
            headers: Vec::new(),
        };
        if status == StatusCode::SERVICE_UNAVAILABLE {
            rejection.with_header(header::RETRY_AFTER, "1")
        } else {
            rejection
        }
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let mut response = (self.status, axum::Json(&self.json)).into_response();
        if !self.is_from_node && self.json["error"]["code"] == "denied" {
            let message = self.json["error"]["message"].as_str().unwrap_or_default();
            response.extensions_mut().insert(NeedsAuditLogMarker(message.to_owned()));
        }
        response.headers_mut().extend(self.headers);
        // Do not count 404s, because browsers request missing files such as icons on their own.
        if !self.is_from_node
            && self.status.is_client_error()
            && self.status != StatusCode::NOT_FOUND
        {
            response.extensions_mut().insert(NeedsErrorMetricMarker);
        }
        response
    }
}
