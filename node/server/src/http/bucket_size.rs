//! Serves the size of a bucket.

use axum::{Json, extract::State, http::HeaderMap};
use quorate_runtime::message::Principal;
use quorate_view::bucket_size::{SizeView, measure_bucket};
use quorate_wire::{Request, Response};

use super::{
    buckets::{PathParams, path_params},
    error::HttpError,
    shared_state::{HttpFrontend, HttpState},
};
use crate::observe::metrics::Op;

/// `/v1/buckets/NAME/size`: the keys, items and bytes of a bucket, each marked as exact or approximate.
pub(super) async fn get_bucket_size(
    State(web): HttpState,
    name: PathParams<String>,
    headers: HeaderMap,
) -> Result<Json<SizeView>, HttpError> {
    let principal = web.principal_from_token(&headers)?;
    let bucket = path_params(name)?;
    let permit = web.stop.run_until_cancelled(web.size_permits.acquire(&principal.name)).await;
    let _permit = permit.ok_or_else(HttpError::node_stopping)?;
    let token_seed = web.host.cluster_config().ring.seed();
    let send = |request| send_request(&web, &principal, request);
    Ok(Json(measure_bucket(&bucket, token_seed, send).await?))
}

async fn send_request(
    web: &HttpFrontend,
    principal: &Principal,
    request: Request,
) -> Result<Response, HttpError> {
    let host = &web.host;
    let expected = host.buffers.response_sizes.estimate(&request);
    let submit = |request| host.submit_with_metric_label(Op::Admin, request, principal);
    let response = host
        .buffers
        .read_with_reserved_memory(&principal.name, request, expected, &host.metrics, submit)
        .await;
    let response = response.map_err(|_| HttpError::node_stopping())?;
    if let Response::Error(error) = response {
        return Err(error.into());
    }
    Ok(response)
}
