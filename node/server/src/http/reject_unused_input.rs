//! Rejects parameters, headers and bodies that do not apply to a request. Ignoring them would hide client
//! mistakes.

use std::time::Duration;

use axum::{
    body::{Body, to_bytes},
    extract::Request,
    http::{HeaderName, HeaderValue, Method, StatusCode, header},
};
use quorate_wire::{ErrorBody, ErrorCode};
use serde::Deserialize;
use tokio::time::timeout;

use super::{
    error::HttpError,
    url_params::{parse_query, query_param_bytes},
};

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

/// Rejects the headers that a request's route would ignore, and the body of a `GET`, `HEAD` or `DELETE`.
pub(super) async fn reject_headers_and_body(request: Request) -> Result<Request, HttpError> {
    for (name, value) in request.headers() {
        check_header(&request, name, value)?;
    }
    if matches!(*request.method(), Method::GET | Method::HEAD | Method::DELETE) {
        return reject_any_body(request).await;
    }
    Ok(request)
}

/// Fails if a header changes what a request means, and the request's handler would not honour it.
///
/// As RFC 9110 allows, a read may ignore `Range`, `If-Range` and `If-Modified-Since`.
fn check_header(
    request: &Request,
    name: &HeaderName,
    value: &HeaderValue,
) -> Result<(), HttpError> {
    let path = request.uri().path();
    let reads = request.method().is_safe();
    let writes_key = || !reads && is_key_request(request);
    let is = |text: &str| value.as_bytes().eq_ignore_ascii_case(text.as_bytes());
    let advice = match name.as_str() {
        // The handlers honour every occurrence of these.
        "x-quorate-site" => return Ok(()),
        "x-quorate-context" if reads && is_key_request(request) => return Ok(()),
        "content-type" if reads => return Ok(()),
        "authorization" | "content-type" => None,
        "x-quorate-context" | "x-quorate-op-id" | "x-quorate-keep-ttl" | "x-quorate-edit"
        | "if-match" => (!writes_key())
            .then_some("Send it only with the write of one key; in a batch, use fields"),
        "x-quorate-expect" => (!reads || value != "one" || !is_key_request(request))
            .then_some("Send it only with the read of one key, and with the value `one`"),
        "x-quorate-version" => Some("To require a version, use the parameter `if_version`"),
        // No tag matches a response that has none, so the full response is correct.
        "if-none-match" => ((!reads || is("*")) && !is_key_request(request))
            .then_some("Send it only with a request for one key; in a batch, use `if_absent`"),
        "last-event-id" => (path != "/events" && !path.starts_with("/feed/"))
            .then_some("Send it only to /events or to a feed"),
        "if-unmodified-since" => Some("Use If-Match with the key's ETag"),
        "if-modified-since" | "if-range" if !reads => Some("Use If-Match with the key's ETag"),
        "content-range" | "range" if !reads => Some("Write the whole value, or use `op=append`"),
        "content-encoding" if !reads && !is("identity") => {
            let error =
                header_error(name, StatusCode::UNSUPPORTED_MEDIA_TYPE, "Send the body unencoded");
            return Err(error.with_header(header::ACCEPT_ENCODING, "identity"));
        }
        "transfer-encoding" if !is("chunked") => Some("Use no other coding than chunked"),
        "content-md5" | "content-digest" | "repr-digest" | "digest" if !reads => {
            Some("Omit it, because the node does not verify digests")
        }
        "idempotency-key" | "x-idempotency-key" if !reads => {
            Some("To make a write safe to retry, send a UUID in X-Quorate-Op-Id")
        }
        "x-http-method-override" | "x-http-method" | "x-method-override" => {
            Some("Use the method itself, or POST with the parameter `op`")
        }
        other if other.starts_with("x-quorate-") => Some("Check its spelling, or omit it"),
        _ => return Ok(()),
    };
    let is_repeated = || request.headers().get_all(name).iter().nth(1).is_some();
    match advice.or_else(|| is_repeated().then_some("Send it only once")) {
        Some(advice) => Err(header_error(name, StatusCode::BAD_REQUEST, advice)),
        None => Ok(()),
    }
}

/// True for a request about one key, rather than a listing, a batch or any other route.
fn is_key_request(request: &Request) -> bool {
    let uri = request.uri();
    let has_key_param = || !matches!(query_param_bytes(uri, "key"), Ok(None));
    uri.path().strip_prefix("/kv/").is_some_and(|rest| rest.contains('/') || has_key_param())
}

fn header_error(name: &HeaderName, status: StatusCode, advice: &str) -> HttpError {
    let message = format!("this request cannot honour the header `{name}`");
    HttpError::new(status, "invalid_argument", &message).with_not_applied_note(Some(advice))
}

/// Rejects the body of a read or delete, whatever its method.
pub(super) async fn reject_any_body(mut request: Request) -> Result<Request, HttpError> {
    let body: Body = std::mem::take(request.body_mut());
    let read = timeout(EMPTY_BODY_TIMEOUT, to_bytes(body, 0)).await;
    reject_inapplicable_inputs("a read or delete", &[("body", !matches!(read, Ok(Ok(_))))])?;
    Ok(request)
}
