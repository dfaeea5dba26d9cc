//! Asks many nodes one question, and reduces their answers to one reply.
//!
//! A survey ends when all nodes that are up have answered, or at its deadline. A lost question is not
//! repeated, because the operator's command asks again.

use std::{collections::BTreeMap, fmt};

use quorate_gossip::Instant;
use quorate_ring::NodeId;

use crate::{
    message::{Class, Message},
    runtime::{
        context::Cx,
        operation::{Answer, Flow, Operation},
    },
};

/// What is asked, and what becomes of the answers.
pub(crate) trait Question: fmt::Debug + Send + Sized + 'static {
    /// One node's answer.
    type Found: fmt::Debug + Send;

    /// Reads an answer. None if the message answers something else.
    fn read(&self, message: Message) -> Option<Self::Found>;

    /// Replies with what was found.
    fn reply(self, cx: &mut Cx<'_>, asked: &[NodeId], found: BTreeMap<NodeId, Self::Found>);
}

/// A question in progress.
#[derive(Debug)]
pub(crate) struct Survey<Q: Question> {
    question: Option<Q>,
    asked: Vec<NodeId>,
    found: BTreeMap<NodeId, Q::Found>,
    deadline: Instant,
}

impl<Q: Question> Survey<Q> {
    /// Sends the message to all these nodes. Its id must be the operation's key.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        question: Q,
        (asked, message): (Vec<NodeId>, &Message),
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

    fn answer(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: Answer) -> Flow {
        if let Answer::Other(message) = answer
            && self.asked.contains(&from)
            && let Some(found) = self.question.as_ref().and_then(|q| q.read(*message))
        {
            self.found.insert(from, found);
        }
        let silent = |node: &NodeId| cx.cluster.is_up(*node) && !self.found.contains_key(node);
        if self.asked.iter().any(silent) {
            return self.wait();
        }
        self.end(cx)
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if cx.now.mono < self.deadline {
            return self.wait();
        }
        self.end(cx)
    }
}
