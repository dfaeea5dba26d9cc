//! Reports to an operator which hints each node holds.

use quorate_runtime::{
    context::Cx,
    message::{hint::HintCounts, rpc::CountHints},
    scatter_gather::ScatterGather,
};
use quorate_wire::{HintStatus, HintsReport, MaintenanceReply, Response, by_node::merge_rows};

pub(super) fn build_hints_report(cx: &Cx<'_>, responses: &ScatterGather<CountHints>) -> Response {
    let mut reply = HintsReport::default();
    for node in responses.called_nodes() {
        let holder = cx.cluster.node_name(node);
        let Some(HintCounts { complete, by_owner: totals }) = responses.response(node) else {
            reply.reasons.push(format!("{holder} is not responding"));
            reply.silent.push(holder);
            continue;
        };
        if !complete {
            let reason = format!("{holder} is still reading its hints");
            reply.reasons.push(reason);
        }
        for (owner, totals) in totals {
            reply.kept.push(HintStatus {
                holder: holder.clone(),
                owner: cx.cluster.node_name(*owner),
                count: totals.count,
                bytes: totals.bytes,
                oldest_ms: totals.oldest_ms,
                per_minute: totals.per_minute,
                trouble: Some(totals.last_error.clone()).filter(|why| !why.is_empty()),
            });
        }
    }
    let add = |node: &mut HintStatus, shard: HintStatus| {
        node.count += shard.count;
        node.bytes += shard.bytes;
        node.oldest_ms = node.oldest_ms.max(shard.oldest_ms);
        node.per_minute += shard.per_minute;
        node.trouble = node.trouble.take().or(shard.trouble);
    };
    reply.kept = merge_rows(reply.kept, |row| (row.holder.clone(), row.owner.clone()), add);
    reply.reasons.dedup();
    reply.silent.dedup();
    reply.kept.sort_by(|a, b| (&a.holder, &a.owner).cmp(&(&b.holder, &b.owner)));
    Response::Maintenance(MaintenanceReply::Hints(reply))
}
