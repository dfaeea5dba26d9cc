//! Asks all members to compact their stores, or for the progress of their compactions.

use std::collections::BTreeMap;

use quorate_ring::NodeId;
use quorate_wire::{CompactionStatus, MaintenanceReply, Response};

use crate::{
    message::{Message, RpcId, maintenance::MaintenanceMessage},
    replica::OpHandle,
    runtime::{
        context::{Cx, Origin},
        operation::survey::{Question, Survey},
    },
};

#[derive(Debug)]
pub(super) struct Compactions {
    origin: Origin,
}

impl Compactions {
    /// Asks all members for the progress of their compactions; `begin` starts a new one.
    pub(super) fn survey(
        cx: &mut Cx<'_>,
        key: OpHandle,
        origin: Origin,
        begin: bool,
    ) -> Survey<Self> {
        let members = cx.cluster.ring.members().iter().map(|member| member.id);
        let members = members.collect();
        let message = Message::Maintenance {
            id: RpcId(key.0),
            body: MaintenanceMessage::Compact { begin },
        };
        let deadline = cx.now.mono + cx.limits.status_wait;
        Survey::start(cx, Self { origin }, members, &message, deadline)
    }
}

impl Question for Compactions {
    type Found = CompactionStatus;

    fn read_maintenance(answer: MaintenanceMessage) -> Option<CompactionStatus> {
        let MaintenanceMessage::Compacting(status) = answer else {
            return None;
        };
        Some(*status)
    }

    fn reply(self, cx: &mut Cx<'_>, asked: &[NodeId], mut found: BTreeMap<NodeId, Self::Found>) {
        let rows = asked.iter().map(|node| CompactionStatus {
            node: cx.cluster.name(*node),
            silent: !found.contains_key(node),
            ..found.remove(node).unwrap_or_default()
        });
        let mut compactions: Vec<CompactionStatus> = rows.collect();
        compactions.sort_by(|a, b| a.node.cmp(&b.node));
        let reply = MaintenanceReply::Compact(compactions);
        cx.reply(self.origin, Response::Maintenance(reply));
    }
}
