//! Reports to an operator which hints each node holds.

use quorate_wire::{HintStatus, HintsReport, MaintenanceReply, Response};

use crate::{
    message::{call::CountHints, hint::HintCounts},
    runtime::{context::Cx, gather::Gather},
};

pub(super) fn report(cx: &Cx<'_>, answers: &Gather<CountHints>) -> Response {
    let mut reply = HintsReport::default();
    for node in answers.asked() {
        let holder = cx.cluster.name(node);
        let Some(HintCounts { complete, kept }) = answers.answer(node) else {
            reply.reasons.push(format!("{holder} is not responding"));
            reply.silent.push(holder);
            continue;
        };
        if !complete {
            let reason = format!("{holder} is still loading its hints");
            reply.reasons.push(reason);
        }
        for (owner, kept) in kept {
            reply.kept.push(HintStatus {
                holder: holder.clone(),
                owner: cx.cluster.name(*owner),
                count: kept.count,
                bytes: kept.bytes,
                oldest_ms: kept.oldest_ms,
                per_minute: kept.per_minute,
                trouble: Some(kept.trouble.clone()).filter(|why| !why.is_empty()),
            });
        }
    }
    reply
        .kept
        .sort_by(|a, b| (&a.holder, &a.owner).cmp(&(&b.holder, &b.owner)));
    Response::Maintenance(MaintenanceReply::Hints(reply))
}
