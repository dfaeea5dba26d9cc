//! The HTTP interface, for operators with curl, monitoring and browsers.
//!
//! Health and metrics need no token. Data and everything about the cluster need a bearer token,
//! even on loopback, because the machine may have other users. These requests, and those for the
//! dashboard and the metrics, are rejected if their `Host` is a name that is not allowed. Otherwise a
//! malicious page could point its own name at this node, and read from it through somebody's browser.
//! With TLS, the browser checks the name itself.
//!
//! This module limits the number and size of requests. The node decides what they mean, and treats them
//! like any other client's requests. The port serves HTTP and HTTPS alike.

mod access;
mod batch;
mod bucket_size;
mod buckets;
mod change_feed;
mod cluster;
mod cluster_load;
mod content_negotiation;
mod cors;
mod dashboard;
mod error;
mod event_stream;
mod graceful_close;
mod headers;
mod long_poll;
mod metrics;
mod openapi;
mod public_bodies;
mod range_query;
mod read;
mod reject_unused_input;
mod request_body;
mod response_body;
mod reverse_proxy;
mod server;
mod shared_state;
mod url_params;
mod write;
mod write_timeout;
mod write_validation;

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::{DefaultBodyLimit, Request, State},
    http::{HeaderName, HeaderValue, Method, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{any, get, post, put},
};
use quorate_runtime::cluster::authorization::AccessRight;
use quorate_wire::{ConditionKind, ErrorCode, Limit};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;

pub(super) use self::shared_state::{HttpFrontend, HttpSettings};
use self::{
    error::{HttpError, NeedsAuditLogMarker, NeedsErrorMetricMarker},
    metrics::{SharedRendering, get_metrics},
    shared_state::HttpState,
    url_params::KeyPath,
};
use crate::{
    access::{
        ConnectionHandle,
        plaintext_policy::{TLS_ADVICE, TLS_REQUIRED_MESSAGE, TransportSecurity},
    },
    config::files::FrontendTls,
    host::{Host, Process},
    observe::traces,
};

/// The dashboard's content security policy: only resources from this node, no conversion of strings to
/// markup, and no embedding in another page's frame.
const DASHBOARD_CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src 'self' data:; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types 'none'";
/// The content security policy for stored values, whose content type the writer chooses. A stored HTML page
/// gets an isolated origin, and can neither run scripts nor fetch resources.
const STORED_VALUE_CSP: &str = "sandbox; default-src 'none'; frame-ancestors 'none'";

/// Accepts connections until `stop` is cancelled. `frontend` creates the front end of a shard.
pub(super) async fn serve(
    process: Arc<Process>,
    frontend: impl Fn(Arc<Host>) -> HttpFrontend + Sync,
    listener: TcpListener,
    tls: watch::Receiver<FrontendTls>,
    stop: CancellationToken,
) {
    let rendering = SharedRendering::new();
    let routed = |host| {
        let web = Arc::new(frontend(host));
        (web.clone(), router(web, rendering.clone()))
    };
    server::serve(&process, routed, listener, tls, stop).await;
}

fn router(web: Arc<HttpFrontend>, rendering: SharedRendering) -> Router {
    let open = Router::new()
        .route("/health/live", get(|| async { "live\n" }))
        .route("/health/quorum", get(health_quorum))
        .route("/metrics", get(get_metrics).with_state((web.clone(), rendering)))
        .route("/openapi.json", get(openapi::serve_document))
        .route_layer(middleware::map_request(reject_unused_input::reject_params))
        .route("/health/ready", get(health_ready))
        .route_layer(middleware::from_fn_with_state(web.clone(), check_monitoring_host))
        .route_layer(middleware::map_request(reject_unused_input::reject_headers_and_body));
    dashboard::routes(Router::new())
        .route("/v1/status", get(cluster::get_cluster_status))
        .route("/v1/nodes", get(cluster::get_node_addresses))
        .route("/v1/ring", get(cluster::get_ring))
        .route("/v1/plan", get(cluster::get_ring_plan))
        .route("/v1/transfers", get(cluster::get_ring_transfers))
        .route("/v1/repair", get(cluster::get_repair_status))
        .route("/v1/buckets", get(cluster::get_bucket_list))
        .route(
            "/v1/buckets/{bucket}",
            get(buckets::get_bucket)
                .put(buckets::create_or_update_bucket)
                .delete(buckets::drop_bucket)
                .fallback(|| async { method_not_allowed("GET, HEAD, PUT, DELETE") }),
        )
        .route(
            "/v1/buckets/{bucket}/indexes/{index}",
            put(buckets::put_index)
                .delete(buckets::remove_index)
                .fallback(|| async { method_not_allowed("PUT, DELETE") }),
        )
        .route("/v1/buckets/{bucket}/size", get(bucket_size::get_bucket_size))
        .route("/v1/load", get(cluster_load::get_recent_load))
        .route("/v1/top", get(cluster::get_top_activity))
        .route("/v1/events", get(event_stream::get_recent_events))
        .route("/events", get(event_stream::stream_events))
        .route_layer(middleware::map_request(reject_unused_input::reject_params))
        // The handlers below check their own parameters.
        .route("/kv/_batch", post(batch::handle_batch).fallback(handle_kv))
        .route("/items/{*path}", get(range_query::query_collection))
        .route("/index/{*path}", get(range_query::query_index))
        .route("/feed/{*path}", get(change_feed::handle_feed_request))
        .route("/v1/slow", get(cluster::get_slow_requests))
        .route("/v1/explain/{*path}", get(cluster::explain_key_replicas))
        .route_layer(middleware::map_request(reject_unused_input::reject_headers_and_body))
        .fallback(not_found)
        .layer(DefaultBodyLimit::disable())
        .layer(middleware::from_fn_with_state(web.clone(), check_request_middleware))
        .merge(open)
        .method_not_allowed_fallback(only_get_or_head_allowed)
        .layer(middleware::from_fn_with_state(web.clone(), common_headers_middleware))
        // The layers above do not apply to this route.
        .route("/kv/{*path}", any(handle_kv_with_middleware))
        .with_state(web)
}

/// Calls the middleware of the other routes directly, because their layers allocate over 30 times per
/// request.
async fn handle_kv_with_middleware(
    State(web): HttpState,
    Extension(handle): Extension<Arc<ConnectionHandle>>,
    Extension(transport): Extension<TransportSecurity>,
    request: Request,
) -> Response {
    // Boxed, or the future of each middleware would reserve space for several copies of it.
    let respond = |request| {
        Box::pin(async {
            match reject_unused_input::reject_headers_and_body(request).await {
                Ok(request) => handle_kv(State(web.clone()), request).await.into_response(),
                Err(rejection) => rejection.into_response(),
            }
        })
    };
    let check = |request| check_request(&web, &handle, transport, request, respond);
    add_common_headers(&web, request, check).await
}

/// Handles every HTTP method on a key or a bucket under `/kv`.
async fn handle_kv(State(web): HttpState, request: Request) -> Result<Response, HttpError> {
    let user = web.authenticate(request.headers())?;
    let principal = &user.principal;
    let target = KeyPath::from_uri(request.uri(), "/kv/")?;
    if !request.method().is_safe() {
        web.require_permission(principal, AccessRight::write(&target.bucket))?;
    }
    // Box the write future, so that its size does not inflate the futures of thousands of long polls.
    match *request.method() {
        Method::GET | Method::HEAD if target.key.is_none() => {
            read::list_keys(&web, principal, target.bucket, request.uri()).await
        }
        Method::GET | Method::HEAD => read::get(&web, principal, target, request).await,
        Method::PUT | Method::POST | Method::PATCH | Method::DELETE => {
            Box::pin(write::handle_write(&web, principal, target, request)).await
        }
        _ => Err(method_not_allowed("GET, HEAD, PUT, POST, PATCH, DELETE")),
    }
}

/// Returns the response to a health check if this node is not ready, apart from the `tolerated` condition.
fn not_ready_response(
    web: &HttpFrontend,
    tolerated: Option<ConditionKind>,
) -> Option<(StatusCode, String)> {
    let text = if web.host.process.serving_hosts().all(|shard| shard.is_ready()) {
        let condition = web.host.critical_condition();
        let kind = condition.filter(|found| Some(found.kind) != tolerated)?.kind;
        format!("not ready: {}\n", kind.summary())
    } else {
        "not ready\n".to_owned()
    };
    Some((StatusCode::SERVICE_UNAVAILABLE, text))
}

/// `/health/ready`. A node that waits to be staged counts as ready, although it cannot serve clients. Load
/// balancers exclude it by adding `?admitted`. That also excludes a node that is rebuilding or lacks a shard,
/// and so is no complete replica: Kubernetes would otherwise consider it safe to stop a second one.
async fn health_ready(
    State(web): HttpState,
    request: Request,
) -> Result<(StatusCode, String), HttpError> {
    let must_be_admitted = request.uri().query() == Some("admitted");
    if !must_be_admitted {
        reject_unused_input::reject_params(request).await?;
    }
    let tolerated = (!must_be_admitted).then_some(ConditionKind::NotAdmitted);
    let process = &web.host.process;
    let limitation = if process.lacks_shard() {
        Some("waiting for a shard")
    } else {
        process.serving_hosts().any(|shard| shard.is_rebuilding()).then_some("rebuilding")
    };
    Ok(not_ready_response(&web, tolerated).unwrap_or_else(|| match limitation {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(why) if must_be_admitted => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {why}\n"))
        }
        Some(why) => (StatusCode::OK, format!("ready, {why}\n")),
    }))
}

/// `/health/quorum`: whether this node is ready and can reach a majority of the ring, or of its site if the
/// site can operate alone.
async fn health_quorum(State(web): HttpState) -> (StatusCode, String) {
    if let Some(rejection) = not_ready_response(&web, None) {
        return rejection;
    }
    let (members, unreachable) = web.host.process.lead().member_reachability();
    let reachable = members - unreachable.len();
    let (status, summary) = if reachable > members / 2 {
        (StatusCode::OK, "quorum")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "no quorum")
    };
    let unreachable = if unreachable.is_empty() {
        String::new()
    } else {
        format!(" (unreachable: {})", unreachable.join(", "))
    };
    let text = format!("{summary}: reaches {reachable} of {members} members{unreachable}\n");
    (status, text)
}

/// Keeps a page that has pointed its own name at this node from reading the metrics, or the text of a health
/// check. A health check keeps its status, because load balancers send all kinds of names.
async fn check_monitoring_host(
    State(web): HttpState,
    Extension(transport): Extension<TransportSecurity>,
    request: Request,
    next: Next,
) -> Response {
    // A browser always sends a `Host`, but a simple probe may not.
    if transport == TransportSecurity::Tls
        || !request.headers().contains_key(header::HOST)
        || access::has_allowed_host(&request, &web.settings.allowed_hosts)
    {
        next.run(request).await
    } else if request.uri().path().starts_with("/health/") {
        next.run(request).await.status().into_response()
    } else {
        unknown_host_error().into_response()
    }
}

fn unknown_host_error() -> HttpError {
    let message = "this host name is not allowed: use the node's address, or add the name to \
        http_allowed_hosts in node.toml";
    HttpError::new(StatusCode::FORBIDDEN, "denied", message)
}

async fn not_found() -> HttpError {
    HttpError::new(StatusCode::NOT_FOUND, "not_found", "there is no such page")
}

async fn only_get_or_head_allowed() -> HttpError {
    method_not_allowed("GET, HEAD")
}

fn method_not_allowed(allowed: &str) -> HttpError {
    let message = format!("this method is not supported here, only {allowed}");
    HttpError::new(StatusCode::METHOD_NOT_ALLOWED, "invalid_argument", &message)
        .with_header(header::ALLOW, allowed)
}

async fn check_request_middleware(
    State(web): HttpState,
    Extension(handle): Extension<Arc<ConnectionHandle>>,
    Extension(transport): Extension<TransportSecurity>,
    request: Request,
    next: Next,
) -> Response {
    check_request(&web, &handle, transport, request, |request| next.run(request)).await
}

/// Checks every request except those for health and metrics.
async fn check_request<F: Future<Output = Response>>(
    web: &HttpFrontend,
    handle: &ConnectionHandle,
    transport: TransportSecurity,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    // Reject even the dashboard's static files, because the page would then send its token in plaintext.
    if transport == TransportSecurity::UntrustedPlaintext {
        return HttpError::new(StatusCode::FORBIDDEN, "denied", TLS_REQUIRED_MESSAGE)
            .with_not_applied_note(Some(TLS_ADVICE))
            .into_response();
    }
    if transport == TransportSecurity::TrustedPlaintext
        && !access::has_allowed_host(&request, &web.settings.allowed_hosts)
    {
        return unknown_host_error().into_response();
    }
    if let Err(rejection) = web.check_site_header(request.headers()) {
        return rejection.into_response();
    }
    if web.host.tracer.is_some()
        && let Some(parent) = traces::parse_traceparent(request.headers())
    {
        let work = web.run_until_token_invalid(handle, request, next);
        return Box::pin(traces::with_parent_span(parent, work)).await;
    }
    web.run_until_token_invalid(handle, request, next).await
}

async fn common_headers_middleware(
    State(web): HttpState,
    request: Request,
    next: Next,
) -> Response {
    add_common_headers(&web, request, |request| next.run(request)).await
}

/// Adds the cluster's time, the site and security headers to every response. While the node drains, also
/// closes the connection.
async fn add_common_headers<F: Future<Output = Response>>(
    web: &HttpFrontend,
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    let is_value = request.uri().path().starts_with("/kv/");
    let policy = if is_value { STORED_VALUE_CSP } else { DASHBOARD_CSP };
    let is_feed_stream = change_feed::wants_event_stream(&request);
    let authorization = request.headers().get(header::AUTHORIZATION).cloned();
    let method = request.method().clone();
    // Only bucket paths are safe to audit: other paths contain keys, and a query may contain a token.
    let path = request.uri().path();
    let path = path.starts_with("/v1/buckets/").then(|| path.to_owned());
    let handle = request.extensions().get::<Arc<ConnectionHandle>>().cloned();
    let mut response = next(request).await;
    // Any other method may have had effects, so its handler must reserve memory before it begins.
    if method.is_safe() && handle.is_some_and(|handle| web.lacks_memory_for(&response, &handle)) {
        response = HttpError::from(web.reject_over_limit(Limit::AnswerBytes)).into_response();
    }
    if let Some(NeedsAuditLogMarker(why)) = response.extensions().get() {
        let token =
            authorization.as_ref().and_then(|given| Some(given.to_str().ok()?.split_once(' ')?.1));
        let action = format!("HTTP {method} {}", path.unwrap_or_default());
        web.host.audit_rejection(token.unwrap_or_default(), action.trim_end(), why);
    }
    web.host.metrics.count_http_response(response.status().as_u16());
    if response.extensions().get::<NeedsErrorMetricMarker>().is_some() {
        web.host.metrics.load.count_error(ErrorCode::InvalidArgument);
    }
    // This changes the status to 200, so it must follow the metrics, which count the real status.
    if is_feed_stream && response.status().is_server_error() {
        response = change_feed::error_as_event_stream(response).await;
    }
    if let Some(time_ms) = web.host.cluster_time_ms() {
        headers::set(response.headers_mut(), headers::CLUSTER_TIME, time_ms.to_string());
    }
    headers::set(response.headers_mut(), headers::SITE, &web.host.site);
    if web.host.is_draining() {
        // Closing the connection makes the client reconnect, so that a load balancer can send it to
        // another node.
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ] {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    reverse_proxy::disable_buffering(response.headers_mut());
    response
}
