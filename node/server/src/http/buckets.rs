//! Shows, creates, changes and drops a bucket and its indexes: `/v1/buckets/NAME`.
//!
//! A `PUT` may be repeated, so an application can declare its buckets each time it starts.

use axum::{
    Json,
    extract::{Path, Request, State, rejection::PathRejection},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse as _, Response},
};
use quorate_runtime::{cluster::authorization::AccessRight, message::Principal};
use quorate_view::{cluster::BucketView, text_formats::check_ttl_ms};
use quorate_wire::{
    BucketChange, BucketInfo, BucketOptions, BucketRequest, IndexInfo, TermKind, error::shorten,
};
use schemars::JsonSchema;
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    error::HttpError,
    request_body::receive,
    shared_state::{HttpFrontend, HttpState},
};
use crate::memory::pool::ByteLease;

/// A change needs a majority of the members, and may wait for another change.
const TIMEOUT_MS: u32 = 10_000;

pub(super) type PathParams<T> = Result<Path<T>, PathRejection>;

/// The definition of an index.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct IndexBody {
    /// The JSON pointer (RFC 6901) to the indexed field, such as `/address/city`.
    pointer: String,
    #[serde(default)]
    kind: TermKind,
}

pub(super) async fn get_bucket(
    State(web): HttpState,
    name: PathParams<String>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let principal = web.principal_from_token(&headers)?;
    let bucket =
        send_bucket_request(&web, &principal, BucketRequest::Show { name: path_params(name)? })
            .await?;
    Ok(bucket_response(StatusCode::OK, bucket))
}

/// Creates the bucket, or changes the given settings if it exists.
pub(super) async fn create_or_update_bucket(
    State(web): HttpState,
    name: PathParams<String>,
    request: Request,
) -> Result<Response, HttpError> {
    let principal = web.principal_from_token(request.headers())?;
    let name = path_params(name)?;
    web.require_permission(&principal, AccessRight::ADMIN)?;
    let (options, _lease): (BucketOptions, _) = read_json_body(&web, request).await?;
    if options.ttl_ms.is_some_and(|ms| ms > 0 && check_ttl_ms(ms).is_err()) {
        let rejection = HttpError::bad_request("`ttl_ms` is too long to be honoured");
        return Err(rejection.with_not_applied_note(Some("Write 0 for no expiry")));
    }
    let create = BucketChange::Create(options.clone()).for_bucket(&name);
    let error = match send_bucket_request(&web, &principal, create).await {
        Ok(bucket) => return Ok(bucket_response(StatusCode::CREATED, bucket)),
        Err(error) if error.is_conflict() || error.is_transient() => error,
        Err(error) => return Err(error),
    };
    let show = BucketRequest::Show { name: name.clone() };
    let bucket = match send_bucket_request(&web, &principal, show).await {
        // A no-op needs no majority, so an application can also start on the minority side of a partition.
        Ok(bucket) if bucket_has_requested_settings(&bucket, &options) => bucket,
        Ok(_) if error.is_conflict() => {
            send_bucket_request(&web, &principal, BucketChange::Set(options).for_bucket(name))
                .await?
        }
        Ok(_) | Err(_) => return Err(error),
    };
    Ok(bucket_response(StatusCode::OK, bucket))
}

pub(super) async fn drop_bucket(
    State(web): HttpState,
    name: PathParams<String>,
    headers: HeaderMap,
) -> Result<StatusCode, HttpError> {
    let principal = web.principal_from_token(&headers)?;
    let request = BucketChange::Drop.for_bucket(path_params(name)?).with_timeout(TIMEOUT_MS);
    web.send_request(request, &principal).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Creates the index, unless the same one exists.
pub(super) async fn put_index(
    State(web): HttpState,
    path: PathParams<(String, String)>,
    request: Request,
) -> Result<Response, HttpError> {
    let principal = web.principal_from_token(request.headers())?;
    let (bucket, name) = path_params(path)?;
    web.require_permission(&principal, AccessRight::ADMIN)?;
    let (IndexBody { pointer, kind }, _lease) = read_json_body(&web, request).await?;
    let index = IndexInfo { name, pointer, kind, id: 0 };
    let create = BucketChange::CreateIndex(index.clone()).for_bucket(&bucket);
    let error = match send_bucket_request(&web, &principal, create).await {
        Ok(bucket) => return Ok(bucket_response(StatusCode::CREATED, bucket)),
        Err(error) if error.is_conflict() || error.is_transient() => error,
        Err(error) => return Err(error),
    };
    let bucket =
        send_bucket_request(&web, &principal, BucketRequest::Show { name: bucket }).await?;
    let is_same = |other: &IndexInfo| IndexInfo { id: 0, ..other.clone() } == index;
    if bucket.indexes.iter().any(is_same) {
        Ok(bucket_response(StatusCode::OK, bucket))
    } else {
        Err(error)
    }
}

pub(super) async fn remove_index(
    State(web): HttpState,
    path: PathParams<(String, String)>,
    headers: HeaderMap,
) -> Result<StatusCode, HttpError> {
    let principal = web.principal_from_token(&headers)?;
    let (bucket, name) = path_params(path)?;
    send_bucket_request(&web, &principal, BucketChange::DropIndex(name).for_bucket(bucket)).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn bucket_has_requested_settings(bucket: &BucketInfo, options: &BucketOptions) -> bool {
    let mut current = quorate_view::to_json_value(BucketView::new(bucket));
    let requested = quorate_view::to_json_value(options);
    // The view omits these settings when they are disabled.
    current["sorted"] = bucket.sorted.into();
    current["feed_ms"] = bucket.feed_ms.into();
    let mut requested = requested.as_object().into_iter().flatten();
    requested.all(|(setting, value)| value.is_null() || current[setting] == *value)
}

pub(super) fn path_params<T>(path: PathParams<T>) -> Result<T, HttpError> {
    path.map(|path| path.0).map_err(|error| HttpError::bad_request(error.body_text()))
}

/// Reads a JSON body. An empty one counts as `{}`. The lease covers the result.
async fn read_json_body<T: DeserializeOwned>(
    web: &HttpFrontend,
    request: Request,
) -> Result<(T, ByteLease), HttpError> {
    let (head, body) = request.into_parts();
    let principal = web.principal_from_token(&head.headers)?;
    let (body, lease) = receive(web, &principal, &head.headers, body).await?;
    let json = if body.is_empty() { b"{}" } else { &body[..] };
    serde_json::from_slice(json).map(|parsed| (parsed, lease)).map_err(|error| {
        HttpError::bad_request(format!("invalid request body: {}", shorten(error)))
    })
}

async fn send_bucket_request(
    web: &HttpFrontend,
    principal: &Principal,
    request: BucketRequest,
) -> Result<BucketInfo, HttpError> {
    let quorate_wire::Response::Bucket(bucket) =
        web.send_request(request.with_timeout(TIMEOUT_MS), principal).await?
    else {
        return Err(HttpError::unexpected_response());
    };
    Ok(bucket)
}

fn bucket_response(status: StatusCode, bucket: BucketInfo) -> Response {
    let public = BucketInfo { id: None, version_bound: None, ..bucket };
    (status, Json(quorate_view::to_json_value(BucketView::new(&public)))).into_response()
}
