//! Starts the maintenance requests of operators, and decides which role each one needs.
//!
//! Most requests are a [`Survey`], which asks every member. The reply names the nodes that did not answer.

mod compact;
mod hints;
mod pairs;
mod salvage;
mod verify;

use std::collections::BTreeMap;

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{
    ErrorBody, ErrorCode, MaintenanceReply, MaintenanceRequest, QuarantinePage, Response,
    ScrubStatus, Timed,
};

use self::{compact::Compactions, hints::AllHints, pairs::RepairStatus, verify::VerifyOp};
use crate::{
    message::{
        Message, RpcId,
        maintenance::{MaintenanceMessage, QUARANTINE_ITEMS_MAX, ScrubProgress},
    },
    replica::OpHandle,
    runtime::{
        context::{Cx, Origin},
        operation::{
            Operations,
            survey::{Question, Survey},
        },
    },
};

/// Starts the operation that answers a maintenance request.
pub(crate) fn begin(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    request: Timed<MaintenanceRequest>,
) -> Result<(), ErrorBody> {
    let key = cx.out.op_key();
    let deadline = cx.cluster.deadline(request.timeout_ms);
    match request.action {
        MaintenanceRequest::Hints => operations.run(key, AllHints::survey(cx, key, origin)),
        MaintenanceRequest::Scrub { start } => {
            operations.run(key, Scrubs::survey(cx, key, origin, start));
        }
        MaintenanceRequest::Compact { start } => {
            operations.run(key, Compactions::survey(cx, key, origin, start));
        }
        MaintenanceRequest::Verify { after } => {
            let op = VerifyOp::start(cx, key, origin, after.unwrap_or_default(), deadline);
            operations.run(key, op);
        }
        MaintenanceRequest::Repair { bucket, start } => {
            let bucket = bucket.map(|name| cx.cluster.catalogue.find(&name));
            let placement = bucket.transpose()?.map(|bucket| bucket.info.placement());
            operations.run(key, RepairStatus::survey(cx, key, origin, placement, start));
        }
        MaintenanceRequest::Quarantine { node, after } => {
            let node = known_node(cx, &node)?;
            // The listing shows each value's remaining time to live, so fail if the cluster's time is
            // unknown.
            cx.cluster_time_ms()
                .ok_or_else(crate::cluster::hybrid_clock::no_time)?;
            let body = MaintenanceMessage::ListQuarantine {
                first: after.unwrap_or_default(),
            };
            operations.run(key, OneNode { origin }.ask(cx, key, node, body, deadline));
        }
        MaintenanceRequest::Discard { node, ids } => {
            let node = known_node(cx, &node)?;
            if ids.len() > QUARANTINE_ITEMS_MAX {
                return Err(invalid(format!(
                    "at most {QUARANTINE_ITEMS_MAX} records are dropped at one time"
                )));
            }
            let body = MaintenanceMessage::Discard { keys: ids };
            operations.run(key, OneNode { origin }.ask(cx, key, node, body, deadline));
        }
        MaintenanceRequest::Drain { node, on } => {
            let node = known_node(cx, &node)?;
            let body = MaintenanceMessage::Drain { on };
            let deadline = cx.now.mono + cx.limits.status_wait;
            operations.run(key, OneNode { origin }.ask(cx, key, node, body, deadline));
        }
    }
    Ok(())
}

fn known_node(cx: &Cx<'_>, name: &str) -> Result<NodeId, ErrorBody> {
    let node = NodeId::of_name(name);
    if node != cx.cluster.me && !cx.cluster.knows(node) {
        return Err(invalid(format!(
            "there is no node {name:?}; see quorate cluster status"
        )));
    }
    Ok(node)
}

fn invalid(message: String) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}

#[derive(Debug)]
struct Scrubs {
    origin: Origin,
}

impl Scrubs {
    /// Asks all members for the progress of their scrubs (scans for disk damage). `begin` starts a new scrub.
    fn survey(cx: &mut Cx<'_>, key: OpHandle, origin: Origin, begin: bool) -> Survey<Self> {
        let members = cx.cluster.ring.members().iter().map(|member| member.id);
        let members = members.collect();
        let message = Message::Maintenance {
            id: RpcId(key.0),
            body: MaintenanceMessage::Scrub { begin },
        };
        let deadline = cx.now.mono + cx.limits.status_wait;
        Survey::start(cx, Self { origin }, members, &message, deadline)
    }
}

impl Question for Scrubs {
    type Found = ScrubProgress;

    fn read_maintenance(answer: MaintenanceMessage) -> Option<ScrubProgress> {
        let MaintenanceMessage::Scrubbing(progress) = answer else {
            return None;
        };
        Some(progress)
    }

    fn reply(self, cx: &mut Cx<'_>, asked: &[NodeId], found: BTreeMap<NodeId, ScrubProgress>) {
        let rows = asked.iter().map(|node| {
            let name = cx.cluster.name(*node);
            found.get(node).map_or_else(
                || ScrubStatus {
                    node: name.clone(),
                    silent: true,
                    ..ScrubStatus::default()
                },
                |progress| row(name.clone(), progress),
            )
        });
        let mut scrubs: Vec<ScrubStatus> = rows.collect();
        scrubs.sort_by(|a, b| a.node.cmp(&b.node));
        let reply = MaintenanceReply::Scrub(scrubs);
        cx.reply(self.origin, Response::Maintenance(reply));
    }
}

/// A maintenance request that concerns only one node, and fails if that node does not answer.
#[derive(Debug)]
struct OneNode {
    origin: Origin,
}

impl OneNode {
    fn ask(
        self,
        cx: &mut Cx<'_>,
        key: OpHandle,
        node: NodeId,
        body: MaintenanceMessage,
        deadline: Instant,
    ) -> Survey<Self> {
        let id = RpcId(key.0);
        let message = Message::Maintenance { id, body };
        Survey::start(cx, self, vec![node], &message, deadline)
    }
}

/// Converts the node's answer into the reply to the operator. Returns `None` for other messages.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "only three messages are such answers"
)]
fn reply_of(cx: &Cx<'_>, answer: &MaintenanceMessage) -> Option<MaintenanceReply> {
    match answer {
        MaintenanceMessage::QuarantinePage { records, next } => {
            Some(MaintenanceReply::Quarantine(QuarantinePage {
                rows: records
                    .iter()
                    .filter_map(|(id, value)| salvage::row(cx, id, value))
                    .collect(),
                next: (!next.is_empty()).then(|| next.clone()),
            }))
        }
        MaintenanceMessage::Discarded { count } => Some(MaintenanceReply::Discard(*count)),
        MaintenanceMessage::Drained { .. } => Some(MaintenanceReply::Drain),
        _ => None,
    }
}

impl Question for OneNode {
    type Found = MaintenanceMessage;

    fn read_maintenance(answer: MaintenanceMessage) -> Option<MaintenanceMessage> {
        Some(answer)
    }

    fn reply(self, cx: &mut Cx<'_>, asked: &[NodeId], found: BTreeMap<NodeId, MaintenanceMessage>) {
        let answer = found.values().next();
        let response = match answer.and_then(|answer| reply_of(cx, answer)) {
            Some(reply) => Response::Maintenance(reply),
            None => {
                let names = cx.cluster.names(asked.iter().copied()).join(", ");
                let message = format!("{names} does not answer; ask again");
                Response::Error(ErrorBody::new(ErrorCode::Unavailable, message))
            }
        };
        cx.reply(self.origin, response);
    }
}

fn row(node: String, progress: &ScrubProgress) -> ScrubStatus {
    ScrubStatus {
        node,
        silent: false,
        wished: progress.wished,
        fulfilled: progress.fulfilled,
        passes: progress.passes,
        running: progress.running,
        reached_millionths: progress.reached_millionths,
        records: progress.records,
        bytes: progress.bytes,
        damaged: progress.damaged,
        ended_ms_ago: progress.ended_ms_ago,
    }
}
