//! Asks every node which hints it holds, for an operator.

use std::collections::BTreeMap;

use quorate_ring::NodeId;
use quorate_wire::{HintStatus, HintsReport, MaintenanceReply, Response};

use crate::{
    message::{
        Message, RpcId,
        hint::{HintMessage, HintTotals},
    },
    replica::OpHandle,
    runtime::{
        context::{Cx, Origin},
        operation::survey::{Question, Survey},
    },
    serve::admin::status,
};

#[derive(Debug)]
pub(crate) struct AllHints {
    origin: Origin,
}

impl AllHints {
    /// Asks all members, and the nodes that left the ring but may still hold hints.
    pub(crate) fn survey(cx: &mut Cx<'_>, key: OpHandle, origin: Origin) -> Survey<Self> {
        let members = status::admitted_members(cx.cluster);
        let nodes = members.iter().map(|member| member.id).collect();
        let message = Message::Hint {
            id: RpcId(key.0),
            body: HintMessage::Count,
        };
        let deadline = cx.now.mono + cx.limits.status_wait;
        Survey::start(cx, Self { origin }, nodes, &message, deadline)
    }
}

impl Question for AllHints {
    type Found = (bool, Vec<(NodeId, HintTotals)>);

    fn read_hint(answer: HintMessage) -> Option<Self::Found> {
        let HintMessage::Counted { complete, kept } = answer else {
            return None;
        };
        Some((complete, kept))
    }

    fn reply(self, cx: &mut Cx<'_>, asked: &[NodeId], found: BTreeMap<NodeId, Self::Found>) {
        let mut reply = HintsReport::default();
        for node in asked {
            let holder = cx.cluster.name(*node);
            let Some((complete, kept)) = found.get(node) else {
                reply.reasons.push(format!("{holder} does not answer"));
                reply.silent.push(holder);
                continue;
            };
            if !complete {
                let reason = format!("{holder} is still reading what it keeps");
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
        cx.reply(
            self.origin,
            Response::Maintenance(MaintenanceReply::Hints(reply)),
        );
    }
}
