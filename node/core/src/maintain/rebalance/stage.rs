//! Decides when an operator's request to stage ring changes is complete: once every live member and a
//! majority of all members have the changes on disk. If a majority is down, the live members suffice;
//! otherwise an operator could not stage the removal of the dead members.
//!
//! The operator's next request then sees the staged changes through any live member.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{ErrorBody, ErrorCode, Response, RingStatus};

use crate::{
    message::{Class, Message, RpcId, ring::RingMessage},
    replica::OpHandle,
    runtime::{
        context::{Cx, Origin},
        operation::{Flow, Operation},
    },
};

#[derive(Debug)]
pub(crate) struct StageOp {
    key: OpHandle,
    origin: Origin,
    answer: RingStatus,
    staged: Bytes,
    members: Vec<NodeId>,
    stored: BTreeSet<NodeId>,
    again: Instant,
    deadline: Instant,
}

impl StageOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpHandle,
        origin: Origin,
        staged: Bytes,
        answer: RingStatus,
        deadline: Instant,
    ) -> Self {
        let mut op = Self {
            key,
            origin,
            answer,
            staged,
            members: cx.cluster.ring.members().iter().map(|m| m.id).collect(),
            stored: BTreeSet::new(),
            again: cx.now.mono,
            deadline,
        };
        op.send(cx);
        op
    }

    fn send(&mut self, cx: &mut Cx<'_>) {
        for node in &self.members {
            if *node != cx.cluster.me && !self.stored.contains(node) {
                let message = RingMessage::Staged(self.staged.clone());
                let id = RpcId(self.key.0);
                cx.out
                    .send(*node, Class::Control, Message::Ring { id, message });
            }
        }
        self.again = cx.now.mono + cx.limits.replica_limit_max / 2;
    }

    /// Counts this node as having stored the staged changes.
    pub(crate) fn stored_here(&mut self, cx: &mut Cx<'_>) -> Flow {
        self.stored.insert(cx.cluster.me);
        self.check(cx)
    }

    fn check(&self, cx: &mut Cx<'_>) -> Flow {
        let held = self.members.iter().filter(|id| self.stored.contains(id));
        let up = self.members.iter().filter(|id| cx.cluster.is_up(**id));
        let all = self.members.len();
        let enough = all < 2 * held.count() || 2 * up.count() <= all;
        let missing = |id: &&NodeId| cx.cluster.is_up(**id) && !self.stored.contains(id);
        if !enough || self.members.iter().find(missing).is_some() {
            return self.wait();
        }
        let answer = Response::RingChange(Box::new(self.answer.clone()));
        cx.reply(self.origin, answer);
        Flow::Over
    }
}

impl Operation for StageOp {
    fn wait(&self) -> Flow {
        Flow::Until(self.again.min(self.deadline))
    }

    fn on_ring(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: RingMessage) -> Flow {
        if let RingMessage::StagedIs(_) = answer {
            self.stored.insert(from);
        }
        self.check(cx)
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.deadline <= cx.now.mono {
            let silent = self.members.iter().filter(|id| !self.stored.contains(id));
            let message = format!(
                "what is staged is not confirmed by {}; it may spread later. Try the same command \
                 again",
                cx.cluster.names(silent.copied()).join(", "),
            );
            let error = ErrorBody::new(ErrorCode::UnknownOutcome, message);
            cx.reply(self.origin, Response::Error(error));
            return Flow::Over;
        }
        if self.again <= cx.now.mono {
            self.send(cx);
            return self.check(cx);
        }
        self.wait()
    }
}
