//! Asks many nodes one question, and reduces their answers to one reply.
//!
//! A survey ends when all nodes that are up have answered, or at its deadline. A lost question is not
//! repeated, because the operator's CLI command asks again.

use std::{collections::BTreeMap, fmt};

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::NodeStatus;

use crate::{
    message::{
        Class, Message, hint::HintMessage, maintenance::MaintenanceMessage, sync::TreeMessage,
    },
    runtime::{
        context::Cx,
        operation::{Flow, Operation},
    },
};

/// The question of a survey: how to read one node's answer, and how to build the reply from all
/// answers.
pub(crate) trait Question: fmt::Debug + Send + Sized + 'static {
    /// One node's answer.
    type Found: fmt::Debug + Send;

    /// Extracts a node's answer from a status report, if the question asks for one.
    fn read_status(_: NodeStatus) -> Option<Self::Found> {
        None
    }

    /// Extracts a node's answer from an answer about hints, if the question asks for one.
    fn read_hint(_: HintMessage) -> Option<Self::Found> {
        None
    }

    /// Extracts a node's answer from an answer about Merkle trees, if the question asks for one.
    fn read_tree(_: TreeMessage) -> Option<Self::Found> {
        None
    }

    /// Extracts a node's answer from an answer about maintenance, if the question asks for one.
    fn read_maintenance(_: MaintenanceMessage) -> Option<Self::Found> {
        None
    }

    /// Sends the client a reply that is built from the nodes' answers.
    fn reply(self, cx: &mut Cx<'_>, asked: &[NodeId], found: BTreeMap<NodeId, Self::Found>);
}

/// An operation that asks several nodes one question.
#[derive(Debug)]
pub(crate) struct Survey<Q: Question> {
    question: Option<Q>,
    asked: Vec<NodeId>,
    found: BTreeMap<NodeId, Q::Found>,
    deadline: Instant,
}

impl<Q: Question> Survey<Q> {
    /// Starts a survey by sending the message to all these nodes. The message's id must be the survey's
    /// `OpHandle`.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        question: Q,
        asked: Vec<NodeId>,
        message: &Message,
        deadline: Instant,
    ) -> Self {
        for node in &asked {
            cx.out.send(*node, Class::Control, message.clone());
        }
        Self {
            question: Some(question),
            asked,
            found: BTreeMap::new(),
            deadline,
        }
    }

    /// Records a node's answer, and ends the survey if no node that is up is missing.
    fn take(&mut self, cx: &mut Cx<'_>, from: NodeId, found: Option<Q::Found>) -> Flow {
        if let Some(found) = found.filter(|_| self.asked.contains(&from)) {
            self.found.insert(from, found);
        }
        let silent = |node: &NodeId| cx.cluster.is_up(*node) && !self.found.contains_key(node);
        if self.asked.iter().any(silent) {
            return self.wait();
        }
        self.end(cx)
    }

    fn end(&mut self, cx: &mut Cx<'_>) -> Flow {
        if let Some(question) = self.question.take() {
            question.reply(cx, &self.asked, std::mem::take(&mut self.found));
        }
        Flow::Over
    }
}

impl<Q: Question> Operation for Survey<Q> {
    fn wait(&self) -> Flow {
        Flow::Until(self.deadline)
    }

    fn on_status(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: NodeStatus) -> Flow {
        self.take(cx, from, Q::read_status(answer))
    }

    fn on_hint(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: HintMessage) -> Flow {
        self.take(cx, from, Q::read_hint(answer))
    }

    fn on_tree(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: TreeMessage) -> Flow {
        self.take(cx, from, Q::read_tree(answer))
    }

    fn on_maintenance(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        answer: MaintenanceMessage,
    ) -> Flow {
        self.take(cx, from, Q::read_maintenance(answer))
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if cx.now.mono < self.deadline {
            return self.wait();
        }
        self.end(cx)
    }
}
