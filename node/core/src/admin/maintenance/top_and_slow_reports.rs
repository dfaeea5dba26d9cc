//! Merges the nodes' reports for `quorate top` and `quorate slow`.

use quorate_runtime::{
    context::Cx,
    effect::request_tracking::{slow_log, top_keys},
    message::{
        maintenance::AskSlowLog,
        rpc::{AskTopKeys, RpcRequest},
    },
    scatter_gather::ScatterGather,
};
use quorate_wire::{MaintenanceReply, Response, SlowReport};

pub(super) fn report_top_keys(cx: &Cx<'_>, responses: &ScatterGather<AskTopKeys>) -> Response {
    let reports: Vec<_> = responses.responses().map(|(_, report)| report).collect();
    let report = top_keys::merge_node_reports(&reports, unresponsive_nodes(cx, responses));
    Response::Maintenance(MaintenanceReply::Top(Box::new(report)))
}

pub(super) fn report_slow_requests(
    cx: &Cx<'_>,
    responses: &ScatterGather<AskSlowLog>,
    limit: u32,
) -> Response {
    let requests: Vec<_> = responses.responses().flat_map(|(_, requests)| requests).collect();
    Response::Maintenance(MaintenanceReply::Slow(SlowReport {
        requests: slow_log::merge_node_logs(&requests, limit),
        silent: unresponsive_nodes(cx, responses),
    }))
}

fn unresponsive_nodes<C: RpcRequest>(cx: &Cx<'_>, responses: &ScatterGather<C>) -> Vec<String> {
    let mut names = cx.cluster.node_names(responses.pending_nodes());
    names.sort_unstable();
    names
}
