//! Scatter and gather: sends requests to several nodes, and collects their replies.
//!
//! A [`Gather`] keeps the books, so that a protocol holds only its rule: whom to ask, which replies count,
//! and when they are enough. It works in *rounds*, each with its own request id. In a round, a node is first
//! unasked, then *pending*, and then has *answered*. Only the reply of a pending node to the current round
//! reaches the protocol. So a late, duplicate or unrequested reply never counts.
//!
//! A request is sent again when the timer is due, and at once if it was refused for a stale ring epoch.
//! Restarting or dropping a `Gather` cancels its requests. The nodes are not told, and may still serve them.

use std::time::Duration;

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_ring::NodeId;

use super::{
    context::Cx,
    operation_step::{Flow, Reply, ReplyBody},
    resend::ResendTimer,
};
use crate::{
    message::{RpcId, call::Call},
    model::quorum::Quorum,
    replica::OpHandle,
};

/// A request that has no answer yet.
#[derive(Debug)]
pub(crate) struct PendingCall<C> {
    pub(crate) call: C,
    /// When the node was asked. Resending does not change it.
    pub(crate) sent_at: Instant,
}

#[derive(Debug)]
enum CallState<C, A> {
    Pending(PendingCall<C>),
    Responded(A),
}

/// The calls of type `C` that an operation has made in its current round. An *answer*, of type `A`, is what
/// the operation keeps of a reply.
#[derive(Debug)]
pub(crate) struct Gather<C: Call, A = <C as Call>::Reply> {
    id: RpcId,
    nodes: LiteMap<NodeId, CallState<C, A>>,
    timer: Option<ResendTimer>,
}

impl<C: Call, A> Gather<C, A> {
    /// Returns a first round in which nobody is asked. Replies go to `operation`.
    pub(crate) const fn new(operation: OpHandle) -> Self {
        Self {
            id: operation.first_rpc_id(),
            nodes: LiteMap::new(),
            timer: None,
        }
    }

    /// Returns a second `Gather` for an operation that makes two kinds of calls at once. Its ids differ from
    /// the first one's, so [`is_current_rpc`](Self::is_current_rpc) tells their replies apart.
    pub(crate) fn secondary(operation: OpHandle) -> Self {
        Self {
            id: operation.first_rpc_id().farthest_round(),
            ..Self::new(operation)
        }
    }

    /// Begins the next round: forgets all requests and answers, and stops the timer.
    pub(crate) fn restart(&mut self) {
        self.id = self.id.next_round();
        self.nodes.clear();
        self.timer = None;
    }

    /// Sends a request to a node, which may be this one. Replaces the node's earlier request or answer. A
    /// reply to that request may still be accepted, since both are of one round.
    pub(crate) fn call(&mut self, cx: &mut Cx<'_>, node: NodeId, call: C) {
        self.send(cx, node, &call);
        self.mark_pending(cx, node, call);
    }

    /// Sends the same request to each of the nodes.
    pub(crate) fn call_all(
        &mut self,
        cx: &mut Cx<'_>,
        nodes: impl IntoIterator<Item = NodeId>,
        call: &C,
    ) where
        C: Clone,
    {
        for node in nodes {
            self.call(cx, node, call.clone());
        }
    }

    /// Like [`call`](Self::call) for a node that was asked in another way. `call` is sent only as a repetition.
    pub(crate) fn mark_pending(&mut self, cx: &Cx<'_>, node: NodeId, call: C) {
        let sent_at = cx.now.mono;
        self.nodes
            .insert(node, CallState::Pending(PendingCall { call, sent_at }));
    }

    fn send(&self, cx: &mut Cx<'_>, node: NodeId, call: &C) {
        let message = call.message(self.id, cx.cluster.ring.epoch());
        cx.out.send(node, call.class(), message);
    }

    /// Returns the sender and the content of a reply, if this round waits for it. The sender stays pending
    /// until its answer is [recorded](Self::record).
    pub(crate) fn accept(&self, cx: &mut Cx<'_>, reply: Reply) -> Option<(NodeId, C::Reply)> {
        let from = reply.from;
        let pending = self
            .pending_request(from)
            .filter(|_| self.is_current_rpc(reply.id))?;
        if matches!(reply.body, ReplyBody::StaleEpoch) {
            self.send(cx, from, &pending.call);
        }
        Some((from, reply.into_reply_to::<C>()?))
    }

    /// Sets a node's answer. The node need not have been asked: the local replica answers without a message.
    pub(crate) fn record(&mut self, node: NodeId, response: A) {
        self.nodes.insert(node, CallState::Responded(response));
    }

    /// Starts the timer of this round.
    pub(crate) fn set_timer(&mut self, cx: &Cx<'_>, timer: ResendTimer) {
        self.timer.insert(timer).start(cx.now.mono);
    }

    /// Returns the timer's current pause; zero without a timer.
    pub(crate) fn resend_interval(&self) -> Duration {
        self.timer.map_or(Duration::ZERO, |timer| timer.pause())
    }

    /// Returns when the timer is due, or `deadline` if that is earlier.
    pub(crate) fn next_timeout(&self, deadline: Instant) -> Instant {
        self.timer
            .map_or(deadline, |timer| timer.due().min(deadline))
    }

    /// Lets the operation sleep until the [next timeout](Self::next_timeout).
    pub(crate) fn wait(&self, deadline: Instant) -> Flow {
        Flow::WaitUntil(self.next_timeout(deadline))
    }

    /// Returns true if the timer is due, and then sets it again with backoff.
    pub(crate) fn back_off_if_due(&mut self, cx: &Cx<'_>) -> bool {
        let now = cx.now.mono;
        let Some(timer) = self.timer.as_mut().filter(|timer| timer.is_due(now)) else {
            return false;
        };
        timer.back_off(now);
        true
    }

    /// Sends each pending node its request again.
    pub(crate) fn resend(&self, cx: &mut Cx<'_>) {
        for (node, pending) in self.pending_requests() {
            self.send(cx, node, &pending.call);
        }
    }

    /// Sends one node its request again, if it is pending.
    pub(crate) fn resend_to(&self, cx: &mut Cx<'_>, node: NodeId) {
        if let Some(pending) = self.pending_request(node) {
            self.send(cx, node, &pending.call);
        }
    }

    /// Handles a timeout of the operation: [resends](Self::resend) if the timer is due.
    pub(crate) fn resend_if_due(&mut self, cx: &mut Cx<'_>) {
        if self.back_off_if_due(cx) {
            self.resend(cx);
        }
    }

    /// True if `id` is that of the current round.
    pub(crate) fn is_current_rpc(&self, id: RpcId) -> bool {
        id == self.id
    }

    /// True if the node is pending or has answered.
    pub(crate) fn was_called(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    pub(crate) fn has_responded(&self, node: NodeId) -> bool {
        self.response(node).is_some()
    }

    /// True if the nodes that have answered meet the quorum.
    pub(crate) fn meets_quorum(&self, quorum: &Quorum) -> bool {
        quorum.is_met(|node| self.has_responded(node))
    }

    /// True if no node is pending.
    pub(crate) fn is_complete(&self) -> bool {
        self.pending().next().is_none()
    }

    /// Returns the nodes that are pending or have answered. All iterators are in the order of node ids.
    pub(crate) fn called_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// Returns the nodes that were asked, and have not answered.
    pub(crate) fn pending(&self) -> impl Iterator<Item = NodeId> {
        self.pending_requests().map(|(node, _)| node)
    }

    /// Returns the request to a node, if that node is pending.
    pub(crate) fn pending_request(&self, node: NodeId) -> Option<&PendingCall<C>> {
        match self.nodes.get(&node)? {
            CallState::Pending(pending) => Some(pending),
            CallState::Responded(_) => None,
        }
    }

    /// Returns the pending nodes with their requests.
    pub(crate) fn pending_requests(&self) -> impl Iterator<Item = (NodeId, &PendingCall<C>)> {
        self.nodes
            .iter()
            .filter_map(|(node, progress)| match progress {
                CallState::Pending(pending) => Some((*node, pending)),
                CallState::Responded(_) => None,
            })
    }

    pub(crate) fn response(&self, node: NodeId) -> Option<&A> {
        match self.nodes.get(&node)? {
            CallState::Pending(_) => None,
            CallState::Responded(response) => Some(response),
        }
    }

    pub(crate) fn responses(&self) -> impl Iterator<Item = (NodeId, &A)> {
        self.nodes
            .iter()
            .filter_map(|(node, progress)| match progress {
                CallState::Pending(_) => None,
                CallState::Responded(response) => Some((*node, response)),
            })
    }

    /// Ends the round, and returns its answers. The id stays until the next [`restart`](Self::restart).
    pub(crate) fn take_responses(&mut self) -> LiteMap<NodeId, A> {
        self.timer = None;
        let nodes = std::mem::take(&mut self.nodes).into_iter();
        let responses = nodes.filter_map(|(node, progress)| match progress {
            CallState::Pending(_) => None,
            CallState::Responded(response) => Some((node, response)),
        });
        responses.collect()
    }
}

impl<C: Call> Gather<C> {
    /// [Accepts](Self::accept) a reply, and records it as it is.
    pub(crate) fn record_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) {
        if let Some((from, response)) = self.accept(cx, reply) {
            self.record(from, response);
        }
    }
}

#[cfg(test)]
mod tests;
