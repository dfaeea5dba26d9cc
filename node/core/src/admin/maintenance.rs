//! Starts the maintenance requests of operators.
//!
//! Most requests poll every member with [`poll_nodes`]. The reply lists the nodes that did not respond.
//! Requests and replies name whole nodes, however many shards they have.

mod hint_report;
pub(crate) mod quarantine_listing;
mod repair_status;
mod top_and_slow_reports;
pub(crate) mod transfer_share;
mod verify;

use quorate_dynamo::interface::validate::invalid_argument_error;
use quorate_gossip::Instant;
use quorate_ring::{MemberId, Phase, ShardCount};
use quorate_runtime::{
    cluster::{hybrid_clock::cluster_time_unknown_error, is_ring_member},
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
    CompactionStatus, ErrorBody, ErrorCode, LossReport, MaintenanceReply, MaintenanceRequest,
    Response, ScrubStatus, WithTimeout,
    by_node::{check_is_whole_node, merge_progress, merge_rows, node_of},
    traffic_reports::SLOW_REQUESTS_MAX,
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
            let shards = find_shards_of_node(cx, &node)?;
            // The listing shows each value's remaining time to live, which needs the cluster's time.
            cx.cluster_time_ms().ok_or_else(cluster_time_unknown_error)?;
            quarantine_listing::list_page(cx, origin, &shards, after.unwrap_or_default(), deadline);
        }
        MaintenanceRequest::Discard { node, ids } => {
            let shards = find_shards_of_node(cx, &node)?;
            if ids.len() > QUARANTINE_ITEMS_MAX {
                return Err(invalid_argument_error(format!(
                    "at most {QUARANTINE_ITEMS_MAX} records can be discarded per request"
                )));
            }
            let call = DiscardQuarantined { keys: ids };
            call_shards(cx, origin, shards, &call, deadline, |_, counts| {
                Some(MaintenanceReply::Discard(counts.into_iter().sum()))
            });
        }
        MaintenanceRequest::TransferShare { percent } => {
            transfer_share::show_or_set_share(cx, origin, percent, short_deadline)?;
        }
        MaintenanceRequest::Drain { node, on } => {
            check_is_whole_node(&node)?;
            let shards = find_shards_of_node(cx, &node)?;
            call_shards(cx, origin, shards, &Drain { on }, short_deadline, |_, _| {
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
    let shards = find_shards_of_node(cx, name)?;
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
    call_shards(cx, origin, shards, call, deadline, |_, reports| {
        let lost = reports.iter().flat_map(|report| &report.lost);
        Some(MaintenanceReply::AcceptLoss(LossReport {
            lost: lost.take(LOST_RANGES_MAX).cloned().collect(),
            is_pending: reports.iter().any(|report| report.is_pending),
        }))
    });
    Ok(())
}

/// Returns the shards of a node that are in the ring or up, in order. A further shard's name selects only
/// that shard.
fn find_shards_of_node(cx: &Cx<'_>, name: &str) -> Result<Vec<MemberId>, ErrorBody> {
    let (cluster, node) = (&cx.cluster, MemberId::from_name(name));
    if node != cluster.me && !cluster.is_known_node(node) {
        return Err(invalid_argument_error(format!(
            "there is no node {name:?}; see quorate cluster status"
        )));
    }
    let further = ShardCount::MAX.iter().skip(1).filter(|_| node_of(name) == name);
    let further = further.map(|shard| MemberId::from_name(&shard.member_name(name))).filter(|id| {
        is_ring_member(&cluster.config, *id) || (cluster.is_known_node(*id) && cluster.is_up(*id))
    });
    Ok([node].into_iter().chain(further).collect())
}

/// Makes a call to shards of one node. The request fails if one does not respond, or `report` returns `None`.
fn call_shards<C: RpcRequest + Clone>(
    cx: &mut Cx<'_>,
    origin: Origin,
    shards: Vec<MemberId>,
    call: &C,
    deadline: Instant,
    report: impl Fn(&Cx<'_>, Vec<&C::Reply>) -> Option<MaintenanceReply> + Send + 'static,
) {
    let first = shards[0];
    poll_nodes(cx, origin, shards, call, deadline, move |cx, responses| {
        let replies: Vec<_> = responses.responses().map(|(_, reply)| reply).collect();
        let silent = responses.pending_nodes().next().filter(|_| !replies.is_empty());
        let Some(reply) = responses.is_complete().then(|| report(cx, replies)).flatten() else {
            let name = cx.cluster.member_name(silent.unwrap_or(first));
            let others = silent.map_or("", |_| ", but the node's other shards have done as asked");
            let message = format!("{name} is not responding{others}; try again");
            return Response::Error(ErrorBody::new(ErrorCode::Unavailable, message));
        };
        Response::Maintenance(reply)
    });
}

/// Merges the numbers of requested and of fulfilled jobs of two shards. The shards count separately, so the
/// node is as many requests behind as its slowest shard.
fn merge_request_numbers(a: (u64, u64), b: (u64, u64)) -> (u64, u64) {
    let requested = a.0.max(b.0);
    (requested, requested - a.0.saturating_sub(a.1).max(b.0.saturating_sub(b.1)))
}

fn report_compactions(cx: &Cx<'_>, responses: &ScatterGather<AskCompaction>) -> Response {
    let row = |node| CompactionStatus {
        node: cx.cluster.node_name(node),
        silent: !responses.has_responded(node),
        ..responses.response(node).cloned().unwrap_or_default()
    };
    let add = |node: &mut CompactionStatus, shard: CompactionStatus| {
        let step = |it: &CompactionStatus| (it.wished <= it.fulfilled, !it.scrubbing, it.percent);
        if step(&shard) < step(node) {
            (node.scrubbing, node.percent) = (shard.scrubbing, shard.percent);
        }
        (node.wished, node.fulfilled) =
            merge_request_numbers((node.wished, node.fulfilled), (shard.wished, shard.fulfilled));
        node.silent |= shard.silent;
        node.disk_bytes += shard.disk_bytes;
        node.failure = node.failure.take().or(shard.failure);
    };
    let mut rows = merge_rows(responses.called_nodes().map(row), |row| row.node.clone(), add);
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
    let add = |node: &mut ScrubStatus, shard: ScrubStatus| {
        if shard.running && (!node.running || shard.reached_millionths < node.reached_millionths) {
            (node.running, node.reached_millionths) = (true, shard.reached_millionths);
        }
        (node.wished, node.fulfilled) =
            merge_request_numbers((node.wished, node.fulfilled), (shard.wished, shard.fulfilled));
        node.silent |= shard.silent;
        node.passes = node.passes.min(shard.passes);
        node.records += shard.records;
        node.bytes += shard.bytes;
        node.damaged += shard.damaged;
        node.ended_ms_ago = node.ended_ms_ago.zip(shard.ended_ms_ago).map(|(a, b)| a.max(b));
        node.progress = merge_progress(node.progress, shard.progress);
    };
    let mut rows = merge_rows(responses.called_nodes().map(row), |row| row.node.clone(), add);
    rows.sort_by(|a, b| a.node.cmp(&b.node));
    Response::Maintenance(MaintenanceReply::Scrub(rows))
}
