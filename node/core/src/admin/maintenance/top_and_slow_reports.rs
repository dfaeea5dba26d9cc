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
use quorate_wire::{
    MaintenanceReply, Response, SlowReport,
    by_node::{node_names, rename_to_node},
};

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
    let mut requests = slow_log::merge_node_logs(&requests, limit);
    for request in &mut requests {
        rename_to_node(&mut request.node);
        request.forwarded_by.iter_mut().for_each(rename_to_node);
        request.waited_for = node_names(&request.waited_for).into_owned();
    }
    Response::Maintenance(MaintenanceReply::Slow(SlowReport {
        requests,
        silent: unresponsive_nodes(cx, responses),
    }))
}

fn unresponsive_nodes<C: RpcRequest>(cx: &Cx<'_>, responses: &ScatterGather<C>) -> Vec<String> {
    let mut names = cx.cluster.node_names(responses.pending_nodes());
    names.sort_unstable();
    names
}
