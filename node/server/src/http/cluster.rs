//! The read-only `/v1` endpoints about the cluster, with the same JSON as the command line.
//!
//! The ring can be changed only on the command line, where the operator sees the plan first.

use axum::{
    Extension, Json,
    extract::{Request, State},
    http::{HeaderMap, Uri, header},
    response::Response,
};
use quorate_ring::{Phase, Ring};
use quorate_view::{
    cluster::{BucketsView, StatusView, SyncView},
    cluster_health::ClusterHealth,
    data::ExplainView,
    ring::{MovingView, PlanView, RingView, TransfersView, moving_partitions},
    top_and_slow::{DEFAULT_SLOW_LIMIT, SlowView, TopView},
};
use quorate_wire::{
    BucketInfo, BucketRequest, ExplainRequest, MaintenanceReply, MaintenanceRequest, RingRequest,
    by_node::ClusterReport,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::Value;

use super::{
    error::HttpError,
    shared_state::{HttpFrontend, HttpState},
    url_params::{KeyPath, parse_query},
};
use crate::{
    access::plaintext_policy::{PlaintextPolicy, TransportSecurity},
    net::advertised_address::is_loopback,
};

const TIMEOUT_MS: u32 = 5_000;

type JsonResult = Result<Json<Value>, HttpError>;

async fn authenticate_and_send(
    web: &HttpFrontend,
    headers: &HeaderMap,
    request: quorate_wire::Request,
) -> Result<quorate_wire::Response, HttpError> {
    web.send_request(request, &web.principal_from_token(headers)?).await
}

#[derive(Serialize, JsonSchema)]
pub(super) struct StatusBody<'a> {
    #[serde(flatten)]
    status: StatusView<'a>,
    #[serde(rename = "answered_by")]
    responded_by: &'a str,
}

/// `/v1/status`: the output of `cluster status`, and the name of this node.
pub(super) async fn get_cluster_status(State(web): HttpState, headers: HeaderMap) -> JsonResult {
    let quorate_wire::Response::Status(reply) =
        authenticate_and_send(&web, &headers, quorate_wire::Request::Status).await?
    else {
        return Err(HttpError::unexpected_response());
    };
    let ring = web.host.cluster_config().ring_for_reads();
    let buckets = fetch_bucket_infos(&web, &headers).await.ok();
    let mut change = None;
    let request = RingRequest::Transfers.with_timeout(TIMEOUT_MS);
    if reply.ring_state != Phase::Stable
        && let Ok(quorate_wire::Response::RingChange(status)) =
            authenticate_and_send(&web, &headers, request).await
    {
        change = Some(status);
    }
    let layout = buckets.as_deref().map(|buckets| (&ring, buckets));
    let report = ClusterReport::new(reply, Some(&ring));
    let health = ClusterHealth::assess(&report, layout, change.as_deref());
    Ok(Json(quorate_view::to_json_value(StatusBody {
        status: StatusView::new(&report, &health, false),
        responded_by: web.host.node_name(),
    })))
}

#[derive(Serialize, JsonSchema)]
pub(super) struct NodesBody {
    /// The site of the responding node.
    site: String,
    nodes: Vec<NodeAddress>,
}

#[derive(Serialize, JsonSchema)]
struct NodeAddress {
    name: String,
    site: String,
    /// The node's HTTP address, `HOST:PORT`.
    http: String,
}

/// `/v1/nodes`: where the members of the ring serve HTTP. Asks no other node.
pub(super) async fn get_node_addresses(
    State(web): HttpState,
    Extension(transport): Extension<TransportSecurity>,
    headers: HeaderMap,
) -> JsonResult {
    web.principal_from_token(&headers)?;
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    // Return loopback addresses only to local callers; a remote caller would connect to itself.
    let is_local_caller = host.is_some_and(is_loopback);
    // Hide remote addresses from a plaintext caller, which would expose its token and be rejected.
    let may_leave_host = transport == TransportSecurity::Tls
        || web.settings.plaintext == PlaintextPolicy::FromAnywhere;
    let members = web.host.process.lead().http_addresses().into_iter();
    let nodes = members.filter_map(|(member, advertised)| {
        let http = if member.name == web.host.node_name() {
            web.settings.address.advertised()?
        } else {
            advertised?
        };
        let is_usable = if is_loopback(&http) { is_local_caller } else { may_leave_host };
        is_usable.then_some(NodeAddress { name: member.name, site: member.site, http })
    });
    Ok(Json(quorate_view::to_json_value(NodesBody {
        site: web.host.site.clone(),
        nodes: nodes.collect(),
    })))
}

/// `/v1/repair`: reports whether the replicas agree, in the JSON of `repair --wait`. Does not start a repair.
pub(super) async fn get_repair_status(State(web): HttpState, headers: HeaderMap) -> JsonResult {
    let request =
        MaintenanceRequest::Repair { bucket: None, start: false }.with_timeout(TIMEOUT_MS);
    let quorate_wire::Response::Maintenance(MaintenanceReply::Repair(reply)) =
        authenticate_and_send(&web, &headers, request).await?
    else {
        return Err(HttpError::unexpected_response());
    };
    Ok(Json(quorate_view::to_json_value(SyncView::new(&reply))))
}

/// `/v1/top`: the output of `top --once`.
pub(super) async fn get_top_activity(State(web): HttpState, headers: HeaderMap) -> JsonResult {
    let request = MaintenanceRequest::Top.with_timeout(TIMEOUT_MS);
    let quorate_wire::Response::Maintenance(MaintenanceReply::Top(report)) =
        authenticate_and_send(&web, &headers, request).await?
    else {
        return Err(HttpError::unexpected_response());
    };
    Ok(Json(quorate_view::to_json_value(TopView::new(&report))))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SlowQuery {
    /// The maximum number of requests to list; 20 by default.
    #[schemars(range(min = 1, max = 1_000))]
    limit: Option<u32>,
}

/// `/v1/slow`: the output of `slow`.
pub(super) async fn get_slow_requests(
    State(web): HttpState,
    uri: Uri,
    headers: HeaderMap,
) -> JsonResult {
    let principal = web.principal_from_token(&headers)?;
    let limit = parse_query::<SlowQuery>(&uri)?.limit.unwrap_or(DEFAULT_SLOW_LIMIT);
    let request = MaintenanceRequest::Slow { limit }.with_timeout(TIMEOUT_MS);
    let quorate_wire::Response::Maintenance(MaintenanceReply::Slow(report)) =
        web.send_request(request, &principal).await?
    else {
        return Err(HttpError::unexpected_response());
    };
    Ok(Json(quorate_view::to_json_value(SlowView::new(&report))))
}

#[derive(Serialize, JsonSchema)]
pub(super) struct RingBody<'a> {
    #[serde(flatten)]
    ring: RingView<'a>,
    n: u8,
    moving: Vec<MovingView>,
}

/// `/v1/ring`: the output of `ring show`, the highest replica count of any bucket in this site, and the
/// partitions that are being moved.
pub(super) async fn get_ring(State(web): HttpState, headers: HeaderMap) -> JsonResult {
    let quorate_wire::Response::Ring(reply) =
        authenticate_and_send(&web, &headers, quorate_wire::Request::Ring).await?
    else {
        return Err(HttpError::unexpected_response());
    };
    let ring = Ring::from_bytes(&reply.ring);
    let ring = ring.map_err(|error| HttpError::bad_request(error.to_string()))?;
    // Report the largest n of any bucket, because the ring's preference lists may be longer than that.
    let buckets = fetch_bucket_infos(&web, &headers).await?;
    let mut placements: Vec<_> = buckets.iter().map(BucketInfo::placement).collect();
    placements.sort_unstable();
    placements.dedup();
    let counts = placements.iter().flat_map(|placement| ring.replicas_per_site(*placement));
    let here = counts.filter(|(site, _)| *site == web.host.site);
    let n = here.map(|(_, count)| count).max().unwrap_or(1);
    Ok(Json(quorate_view::to_json_value(RingBody {
        ring: RingView::new(&ring.by_node(), reply.state),
        n,
        moving: moving_partitions(&web.host.cluster_config(), &placements),
    })))
}

async fn fetch_bucket_infos(
    web: &HttpFrontend,
    headers: &HeaderMap,
) -> Result<Vec<BucketInfo>, HttpError> {
    let request = BucketRequest::List.with_timeout(TIMEOUT_MS);
    let quorate_wire::Response::Buckets(list) =
        authenticate_and_send(web, headers, request).await?
    else {
        return Err(HttpError::unexpected_response());
    };
    Ok(list)
}

/// `/v1/buckets`: the output of `bucket list`, without sizes.
pub(super) async fn get_bucket_list(State(web): HttpState, headers: HeaderMap) -> JsonResult {
    let buckets = &fetch_bucket_infos(&web, &headers).await?;
    Ok(Json(quorate_view::to_json_value(BucketsView { buckets })))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ExplainQuery {
    /// The item's sort key, in a sorted bucket.
    // `KeyPath` parses it, because it need not be UTF-8.
    #[schemars(with = "String")]
    #[serde(default, rename = "sort")]
    _sort: IgnoredAny,
    /// The key, if the path ends with the bucket. Proxies and browsers leave this form unchanged.
    #[schemars(with = "String")]
    #[serde(default, rename = "key")]
    _key: IgnoredAny,
}

/// `/v1/explain/BUCKET/KEY`: the output of `explain`.
pub(super) async fn explain_key_replicas(
    State(web): HttpState,
    request: Request,
) -> Result<Response, HttpError> {
    parse_query::<ExplainQuery>(request.uri())?;
    let target = KeyPath::from_uri(request.uri(), "/v1/explain/")?;
    let key = target.require_key()?;
    let explain = quorate_wire::Request::Explain(ExplainRequest {
        bucket: target.bucket.clone(),
        key: key.key.clone(),
        sort: target.sort.clone(),
        timeout_ms: TIMEOUT_MS,
    });
    let principal = web.principal_from_token(request.headers())?;
    let quorate_wire::Response::Explained(reply) = web.send_request(explain, &principal).await?
    else {
        return Err(HttpError::unexpected_response());
    };
    web.json_response(&principal.name, &ExplainView::new(&target.bucket, &key, &reply))
}

#[derive(Serialize, JsonSchema)]
pub(super) struct TransfersBody<'a> {
    #[serde(flatten)]
    transfers: TransfersView<'a>,
    staged: &'a [String],
}

/// `/v1/transfers`: the output of `ring transfers`, and the staged changes.
pub(super) async fn get_ring_transfers(State(web): HttpState, headers: HeaderMap) -> JsonResult {
    let request = RingRequest::Transfers.with_timeout(TIMEOUT_MS);
    let quorate_wire::Response::RingChange(response) =
        authenticate_and_send(&web, &headers, request).await?
    else {
        return Err(HttpError::unexpected_response());
    };
    let response = response.by_node();
    Ok(Json(quorate_view::to_json_value(TransfersBody {
        transfers: TransfersView::new(&response),
        staged: &response.staged,
    })))
}

/// `/v1/plan`: the output of `ring plan`.
pub(super) async fn get_ring_plan(State(web): HttpState, headers: HeaderMap) -> JsonResult {
    let request = RingRequest::Plan.with_timeout(TIMEOUT_MS);
    let quorate_wire::Response::Plan(plan) = authenticate_and_send(&web, &headers, request).await?
    else {
        return Err(HttpError::unexpected_response());
    };
    Ok(Json(quorate_view::to_json_value(PlanView::new(&plan.by_node()))))
}
