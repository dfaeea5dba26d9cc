//! Starts the maintenance requests of operators.
//!
//! Most requests poll every member with [`poll_nodes`]. The reply lists the nodes that did not respond.

mod hint_report;
mod quarantine_listing;
mod repair_status;
mod top_and_slow_reports;
pub(crate) mod transfer_share;
mod verify;

use quorate_dynamo::interface::validate::invalid_argument_error;
use quorate_gossip::Instant;
use quorate_ring::{NodeId, Phase};
use quorate_runtime::{
    cluster::hybrid_clock::cluster_time_unknown_error,
    context::{Cx, Origin},
    message::{
        anti_entropy::AskRoots,
        maintenance::{
            AcceptDataLoss, AskCompaction, AskScrub, AskSlowLog, DiscardQuarantined, Drain,
            LOST_RANGES_MAX, QUARANTINE_ITEMS_MAX,
        },
        rpc::{AskTopKeys, CountHints, RpcRequest},
    },
    poll_nodes::poll_nodes,
    scatter_gather::ScatterGather,
};
use quorate_wire::{
    CompactionStatus, ErrorBody, ErrorCode, MaintenanceReply, MaintenanceRequest, Response,
    ScrubStatus, WithTimeout, traffic_reports::SLOW_REQUESTS_MAX,
};

use self::verify::VerifyOp;
use crate::admin::status;

/// Starts the operation that serves a maintenance request.
pub(crate) fn start_maintenance_request(
    cx: &mut Cx<'_>,
    origin: Origin,
    request: WithTimeout<MaintenanceRequest>,
) -> Result<(), ErrorBody> {
    let deadline = cx.cluster.request_deadline(request.timeout_ms);
    // Most maintenance requests are served from memory, so they get a shorter deadline.
    let short_deadline = cx.now.mono + cx.limits.status_wait;
    let ring = cx.cluster.ring.members().iter().map(|member| member.id);
    match request.action {
        MaintenanceRequest::Hints => {
            // Nodes that have left the ring may still hold hints.
            let nodes = status::nodes_to_poll(cx.cluster);
            let report = hint_report::build_hints_report;
            poll_nodes(cx, origin, nodes, &CountHints, short_deadline, report);
        }
        MaintenanceRequest::Scrub { start } => {
            let call = AskScrub { begin: start };
            poll_nodes(cx, origin, ring, &call, short_deadline, report_scrubs);
        }
        MaintenanceRequest::Compact { start } => {
            let call = AskCompaction { begin: start };
            poll_nodes(cx, origin, ring, &call, short_deadline, report_compactions);
        }
        MaintenanceRequest::Verify { after } => {
            let handle = cx.out.new_op_handle();
            let op = VerifyOp::start(cx, handle, origin, after.unwrap_or_default(), deadline);
            cx.spawn(handle, op);
        }
        MaintenanceRequest::Repair { bucket, start } => {
            let bucket = bucket.map(|name| cx.cluster.catalogue.find(&name));
            let placement = bucket.transpose()?.map(|bucket| bucket.info.placement());
            let call = AskRoots { compare: start };
            poll_nodes(cx, origin, ring, &call, short_deadline, move |cx, responses| {
                repair_status::build_sync_report(cx, responses, placement)
            });
        }
        MaintenanceRequest::Quarantine { node, after } => {
            let node = find_node_by_name(cx, &node)?;
            // The listing shows each value's remaining time to live, which needs the cluster's time.
            cx.cluster_time_ms().ok_or_else(cluster_time_unknown_error)?;
            let call = quarantine_listing::page_request(after.unwrap_or_default());
            let report = quarantine_listing::build_listing_response;
            call_node(cx, origin, node, &call, deadline, report);
        }
        MaintenanceRequest::Discard { node, ids } => {
            let node = find_node_by_name(cx, &node)?;
            if ids.len() > QUARANTINE_ITEMS_MAX {
                return Err(invalid_argument_error(format!(
                    "at most {QUARANTINE_ITEMS_MAX} records can be discarded per request"
                )));
            }
            let call = DiscardQuarantined { keys: ids };
            call_node(cx, origin, node, &call, deadline, |_, count| {
                Some(MaintenanceReply::Discard(*count))
            });
        }
        MaintenanceRequest::TransferShare { percent } => {
            transfer_share::show_or_set_share(cx, origin, percent, short_deadline)?;
        }
        MaintenanceRequest::Drain { node, on } => {
            let node = find_node_by_name(cx, &node)?;
            call_node(cx, origin, node, &Drain { on }, short_deadline, |_, ()| {
                Some(MaintenanceReply::Drain)
            });
        }
        MaintenanceRequest::AcceptLoss { node, ranges } => {
            accept_data_loss(cx, origin, &node, &AcceptDataLoss { ranges }, short_deadline)?;
        }
        MaintenanceRequest::Finalize => unreachable!("the node routes this request to the ring"),
        MaintenanceRequest::Top => {
            let nodes = status::nodes_to_poll(cx.cluster);
            let report = top_and_slow_reports::report_top_keys;
            poll_nodes(cx, origin, nodes, &AskTopKeys, short_deadline, report);
        }
        MaintenanceRequest::Slow { limit } => {
            if !(1..=SLOW_REQUESTS_MAX).contains(&limit) {
                return Err(invalid_argument_error(format!(
                    "the limit must be 1 to {SLOW_REQUESTS_MAX}, not {limit}"
                )));
            }
            let nodes = status::nodes_to_poll(cx.cluster);
            let call = AskSlowLog { limit };
            poll_nodes(cx, origin, nodes, &call, short_deadline, move |cx, responses| {
                top_and_slow_reports::report_slow_requests(cx, responses, limit)
            });
        }
    }
    Ok(())
}

fn accept_data_loss(
    cx: &mut Cx<'_>,
    origin: Origin,
    name: &str,
    call: &AcceptDataLoss,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    let node = find_node_by_name(cx, name)?;
    if call.ranges.len() > LOST_RANGES_MAX {
        return Err(invalid_argument_error(format!(
            "at most {LOST_RANGES_MAX} ranges can be accepted per request"
        )));
    }
    if !call.ranges.is_empty() && cx.cluster.config.phase != Phase::Stable {
        let message = "a loss cannot be accepted while the ring is changing. Run `quorate ring wait`, and \
                       then see `quorate cluster status`, because the loss may move to another node";
        return Err(ErrorBody::new(ErrorCode::Conflict, message));
    }
    call_node(cx, origin, node, call, deadline, |_, report| {
        Some(MaintenanceReply::AcceptLoss(report.clone()))
    });
    Ok(())
}

fn find_node_by_name(cx: &Cx<'_>, name: &str) -> Result<NodeId, ErrorBody> {
    let node = NodeId::from_name(name);
    if node != cx.cluster.me && !cx.cluster.is_known_node(node) {
        return Err(invalid_argument_error(format!(
            "there is no node {name:?}; see quorate cluster status"
        )));
    }
    Ok(node)
}

/// Makes a call to one node. The request fails if that node does not respond, or `report` returns `None`.
fn call_node<C: RpcRequest + Clone>(
    cx: &mut Cx<'_>,
    origin: Origin,
    node: NodeId,
    call: &C,
    deadline: Instant,
    report: fn(&Cx<'_>, &C::Reply) -> Option<MaintenanceReply>,
) {
    poll_nodes(cx, origin, [node], call, deadline, move |cx, responses| {
        let Some(reply) = responses.response(node).and_then(|response| report(cx, response)) else {
            let message = format!("{} is not responding; try again", cx.cluster.node_name(node));
            return Response::Error(ErrorBody::new(ErrorCode::Unavailable, message));
        };
        Response::Maintenance(reply)
    });
}

fn report_compactions(cx: &Cx<'_>, responses: &ScatterGather<AskCompaction>) -> Response {
    let row = |node| CompactionStatus {
        node: cx.cluster.node_name(node),
        silent: !responses.has_responded(node),
        ..responses.response(node).cloned().unwrap_or_default()
    };
    let mut rows: Vec<_> = responses.called_nodes().map(row).collect();
    rows.sort_by(|a, b| a.node.cmp(&b.node));
    Response::Maintenance(MaintenanceReply::Compact(rows))
}

fn report_scrubs(cx: &Cx<'_>, responses: &ScatterGather<AskScrub>) -> Response {
    let row = |node| {
        let progress = responses.response(node).copied().unwrap_or_default();
        ScrubStatus {
            node: cx.cluster.node_name(node),
            silent: !responses.has_responded(node),
            wished: progress.requested,
            fulfilled: progress.fulfilled,
            passes: progress.passes,
            running: progress.running,
            reached_millionths: progress.progress_ppm,
            records: progress.records,
            bytes: progress.bytes,
            damaged: progress.corrupt,
            ended_ms_ago: progress.ended_ms_ago,
            progress: progress.job,
        }
    };
    let mut rows: Vec<_> = responses.called_nodes().map(row).collect();
    rows.sort_by(|a, b| a.node.cmp(&b.node));
    Response::Maintenance(MaintenanceReply::Scrub(rows))
}
