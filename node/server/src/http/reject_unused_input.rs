//! Rejects parameters and bodies that do not apply to a request. Ignoring them would hide client mistakes.

use std::time::Duration;

use axum::{
    body::{Body, to_bytes},
    extract::Request,
    http::Method,
};
use quorate_wire::{ErrorBody, ErrorCode};
use serde::Deserialize;
use tokio::time::timeout;

use super::{error::HttpError, url_params::parse_query};

/// How long to wait for the end of a body that must be empty. Short, as no token has been checked yet.
const EMPTY_BODY_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails for the first `(name, is_unused)` pair that is unused. `operation` starts the error message.
pub(super) fn reject_inapplicable_inputs(
    operation: &str,
    inputs: &[(&str, bool)],
) -> Result<(), ErrorBody> {
    let Some((name, _)) = inputs.iter().find(|(_, is_unused)| *is_unused) else {
        return Ok(());
    };
    let message = format!("{operation} does not accept `{name}`");
    Err(ErrorBody::new(ErrorCode::InvalidArgument, message).not_applied())
}

/// Rejects every query parameter.
pub(super) async fn reject_params(request: Request) -> Result<Request, HttpError> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct NoParameters {}

    parse_query::<NoParameters>(request.uri())?;
    Ok(request)
}

/// Rejects the body of a `GET`, `HEAD` or `DELETE`.
pub(super) async fn reject_get_or_delete_body(request: Request) -> Result<Request, HttpError> {
    if matches!(*request.method(), Method::GET | Method::HEAD | Method::DELETE) {
        return reject_any_body(request).await;
    }
    Ok(request)
}

/// Rejects the body of a read or delete, whatever its method.
pub(super) async fn reject_any_body(mut request: Request) -> Result<Request, HttpError> {
    let body: Body = std::mem::take(request.body_mut());
    let read = timeout(EMPTY_BODY_TIMEOUT, to_bytes(body, 0)).await;
    reject_inapplicable_inputs("a read or delete", &[("body", !matches!(read, Ok(Ok(_))))])?;
    Ok(request)
}
