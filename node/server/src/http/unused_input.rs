//! Refuses input that a request does not use. Ignoring it would do something else than the client has meant.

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

/// How long a chunked body may take to turn out empty. It is short, because no token has been checked yet.
const EMPTY_BODY_TIMEOUT: Duration = Duration::from_secs(2);

/// Refuses the first input that is marked as unused. `operation` begins the message.
pub(super) fn reject_inputs(operation: &str, inputs: &[(&str, bool)]) -> Result<(), ErrorBody> {
    let Some((name, _)) = inputs.iter().find(|(_, is_unused)| *is_unused) else {
        return Ok(());
    };
    let message = format!("{operation} does not accept `{name}`");
    Err(ErrorBody::new(ErrorCode::InvalidArgument, message).not_applied())
}

/// Refuses every query parameter.
pub(super) async fn reject_params(request: Request) -> Result<Request, HttpError> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct NoParameters {}

    parse_query::<NoParameters>(request.uri())?;
    Ok(request)
}

/// Refuses the body of a `GET`, `HEAD` or `DELETE`.
pub(super) async fn reject_body(request: Request) -> Result<Request, HttpError> {
    if matches!(
        *request.method(),
        Method::GET | Method::HEAD | Method::DELETE
    ) {
        return reject_any_body(request).await;
    }
    Ok(request)
}

/// Refuses the body of a read or delete, whatever its method.
pub(super) async fn reject_any_body(mut request: Request) -> Result<Request, HttpError> {
    let body: Body = std::mem::take(request.body_mut());
    let read = timeout(EMPTY_BODY_TIMEOUT, to_bytes(body, 0)).await;
    reject_inputs("a read or delete", &[("body", !matches!(read, Ok(Ok(_))))])?;
    Ok(request)
}
