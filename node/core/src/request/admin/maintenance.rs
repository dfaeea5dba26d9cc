//! Starts the requests of operators: which verbs there are, who may use them, and who is asked.
//!
//! Most of them are a [`Survey`]. Silent nodes are reported as silent.

mod compact;
mod hints;
mod pairs;
mod salvage;
mod verify;

use std::collections::BTreeMap;

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{
    ErrorBody, ErrorCode, MaintenanceReply, MaintenanceRequest, Response, ScrubStatus,
};

use self::{compact::Compactions, hints::AllHints, pairs::RepairStatus, verify::VerifyOp};
use crate::{
    message::{
        Message, Role, RpcId,
        maintenance::{MaintenanceMessage, QUARANTINE_ITEMS_MAX, ScrubProgress},
    },
    replica::OpKey,
    runtime::{
        context::{Cx, Origin},
        operation::{
            Operations,
            survey::{Question, Survey},
        },
    },
};

pub(crate) fn needed_role(request: &MaintenanceRequest) -> Role {
    match request.verb.as_str() {
        "roots" | "hints" | "scrubs" | "compactions" => Role::Read,
        _ => Role::Admin,
    }
}

pub(crate) fn begin(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    request: MaintenanceRequest,
) -> Result<(), ErrorBody> {
    let key = cx.out.op_key();
    let deadline = cx.cluster.deadline(request.timeout_ms);
    let verb = request.verb.as_str();
    match verb {
        "hints" => operations.run(key, AllHints::survey(cx, key, origin)),
        "scrub" | "scrubs" => operations.run(key, Scrubs::survey(cx, key, origin, verb == "scrub")),
        "compact" | "compactions" => {
            operations.run(key, Compactions::survey(cx, key, origin, verb == "compact"));
        }
        "verify" => {
            let op = VerifyOp::start(cx, key, origin, request.after, deadline);
            operations.run(key, op);
        }
        "compare" | "roots" => {
            let placement = match request.bucket.as_str() {
                "" => None,
                bucket => Some(cx.cluster.catalogue.find(bucket)?.info.placement()),
            };
            let op = RepairStatus::survey(cx, key, origin, placement, verb == "compare");
            operations.run(key, op);
        }
        "salvage" | "salvage-discard" => {
            let node = known_node(cx, &request.node)?;
            let body = if verb == "salvage" {
                // The rows say how long each value has left to live.
                cx.cluster_time_ms()
                    .ok_or_else(crate::cluster::hybrid_clock::no_time)?;
                MaintenanceMessage::ListQuarantine {
                    first: request.after,
                }
            } else if request.ids.len() <= QUARANTINE_ITEMS_MAX {
                MaintenanceMessage::Discard { keys: request.ids }
            } else {
                return Err(invalid(format!(
                    "at most {QUARANTINE_ITEMS_MAX} records are dropped at one time"
                )));
            };
            let op = Order::survey(cx, key, origin, (node, body), (salvage::page, deadline));
            operations.run(key, op);
        }
        _ => return Err(invalid(format!("maintenance knows no verb {verb:?}"))),
    }
    Ok(())
}

/// Makes a node refuse requests of clients, or accept them again.
pub(crate) fn drain_node(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    name: &str,
    on: bool,
) -> Result<(), ErrorBody> {
    let order = (known_node(cx, name)?, MaintenanceMessage::Drain { on });
    let key = cx.out.op_key();
    let deadline = cx.now.mono + cx.limits.status_wait;
    let op = Order::survey(cx, key, origin, order, (drained, deadline));
    operations.run(key, op);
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
    /// Asks all members for the progress of their scrubs; `begin` starts a new pass.
    fn survey(cx: &mut Cx<'_>, key: OpKey, origin: Origin, begin: bool) -> Survey<Self> {
        let members = cx.cluster.ring.members().iter().map(|member| member.id);
        let members = members.collect();
        let message = Message::Maintenance {
            id: RpcId(key.0),
            body: MaintenanceMessage::Scrub { begin },
        };
        let deadline = cx.now.mono + cx.limits.status_wait;
        Survey::start(cx, Self { origin }, (members, &message), deadline)
    }
}

impl Question for Scrubs {
    type Found = ScrubProgress;

    fn read(&self, message: Message) -> Option<ScrubProgress> {
        if let Message::Maintenance {
            body: MaintenanceMessage::Scrubbing(progress),
            ..
        } = message
        {
            return Some(progress);
        }
        None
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
        let reply = MaintenanceReply {
            scrubs,
            ..MaintenanceReply::default()
        };
        cx.reply(self.origin, Response::Maintenance(reply));
    }
}

/// Turns an answer into a reply. None if the message answers something else.
type Read = fn(&Cx<'_>, &MaintenanceMessage) -> Option<MaintenanceReply>;

/// A request to one node, which has to answer it.
#[derive(Debug)]
struct Order {
    origin: Origin,
    read: Read,
}

impl Order {
    fn survey(
        cx: &mut Cx<'_>,
        key: OpKey,
        origin: Origin,
        (node, body): (NodeId, MaintenanceMessage),
        (read, deadline): (Read, Instant),
    ) -> Survey<Self> {
        let id = RpcId(key.0);
        let message = Message::Maintenance { id, body };
        let order = Self { origin, read };
        Survey::start(cx, order, (vec![node], &message), deadline)
    }
}

fn drained(_: &Cx<'_>, answer: &MaintenanceMessage) -> Option<MaintenanceReply> {
    let is_one = matches!(answer, MaintenanceMessage::Drained { .. });
    is_one.then(MaintenanceReply::default)
}

impl Question for Order {
    type Found = MaintenanceMessage;

    fn read(&self, message: Message) -> Option<MaintenanceMessage> {
        if let Message::Maintenance { body, .. } = message {
            return Some(body);
        }
        None
    }

    fn reply(self, cx: &mut Cx<'_>, asked: &[NodeId], found: BTreeMap<NodeId, MaintenanceMessage>) {
        let answer = found.values().next();
        let response = match answer.and_then(|answer| (self.read)(cx, answer)) {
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
