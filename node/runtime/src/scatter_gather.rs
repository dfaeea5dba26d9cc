//! Scatter and gather: sends requests to several nodes, and collects their replies.
//!
//! A [`ScatterGather`] does the bookkeeping, so that a protocol only decides which nodes to call, which
//! replies count, and how many are enough. It works in *rounds*, each with its own request id. A called node
//! is *pending* until its response is recorded. Only a pending node's reply in the current round reaches the
//! protocol, so late, duplicate and unrequested replies never count.
//!
//! A request is resent when the timer is due, or immediately if it was rejected for a stale ring epoch.
//! Restarting or dropping a `ScatterGather` cancels its requests locally; the recipients may still execute
//! them.

use std::time::Duration;

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::{node_map::NodeMap, quorum::Quorum};
use quorate_ring::MemberId;

use super::{
    context::Cx,
    operation_inputs::{Reply, ReplyBody, StepOutcome},
    resend_timer::ResendTimer,
};
use crate::{
    message::{RpcId, rpc::RpcRequest},
    replica::OpHandle,
};

/// A request that has no response yet.
#[derive(Debug)]
pub struct PendingCall<C> {
    /// What the node was asked.
    pub call: C,
    /// When the request was first sent. Resending does not change it.
    pub sent_at: Instant,
}

#[derive(Debug)]
enum CallState<C, A> {
    Pending(PendingCall<C>),
    Responded(A),
}

/// The calls of type `C` that an operation has made in its current round. `A` is the *response*: the part of
/// each reply that the operation stores.
#[derive(Debug)]
pub struct ScatterGather<C: RpcRequest, A = <C as RpcRequest>::Reply> {
    id: RpcId,
    nodes: NodeMap<CallState<C, A>>,
    timer: Option<ResendTimer>,
}

impl<C: RpcRequest, A> ScatterGather<C, A> {
    /// Creates a `ScatterGather` with no calls. Replies will be routed to `operation`.
    pub fn new(operation: OpHandle) -> Self {
        Self { id: operation.first_rpc_id(), nodes: NodeMap::default(), timer: None }
    }

    /// Creates a second `ScatterGather` for an operation that makes two kinds of calls concurrently. Its ids
    /// differ from the first one's, so [`is_current_rpc`](Self::is_current_rpc) distinguishes their replies.
    pub fn new_with_separate_rpc_ids(operation: OpHandle) -> Self {
        Self { id: operation.first_rpc_id().id_of_most_distant_round(), ..Self::new(operation) }
    }

    /// Begins the next round: discards all requests and responses, and stops the timer.
    pub fn begin_next_round(&mut self) {
        self.id = self.id.next_round_id();
        self.nodes.clear();
        self.timer = None;
    }

    /// Sends a request to a node, which may be this one, replacing the node's earlier request or response. A
    /// reply to the earlier request may still be accepted, since both have the round's id.
    pub fn call(&mut self, cx: &mut Cx<'_>, node: MemberId, call: C) {
        self.send(cx, node, &call);
        self.mark_pending(cx, node, call);
    }

    /// Sends the same request to each of the nodes.
    pub fn call_all(&mut self, cx: &mut Cx<'_>, nodes: impl IntoIterator<Item = MemberId>, call: &C)
    where
        C: Clone,
    {
        for node in nodes {
            self.call(cx, node, call.clone());
        }
    }

    /// Marks a node as pending whose request was sent by other means. `call` is used only for resends.
    pub fn mark_pending(&mut self, cx: &Cx<'_>, node: MemberId, call: C) {
        let sent_at = cx.now.mono;
        self.nodes.insert(node, CallState::Pending(PendingCall { call, sent_at }));
    }

    fn send(&self, cx: &mut Cx<'_>, node: MemberId, call: &C) {
        let message = call.message(self.id, cx.cluster.ring.epoch());
        cx.out.send(node, call.class(), message);
    }

    /// Returns the sender and body of a reply, if the current round awaits it. The sender stays pending until
    /// its response is [recorded](Self::record_response).
    pub fn unpack_awaited_reply(
        &self,
        cx: &mut Cx<'_>,
        reply: Reply,
    ) -> Option<(MemberId, C::Reply)> {
        let from = reply.from;
        let pending = self.pending_request(from).filter(|_| self.is_current_rpc(reply.id))?;
        if matches!(reply.body, ReplyBody::StaleEpoch) {
            self.send(cx, from, &pending.call);
        }
        Some((from, reply.into_typed_reply::<C>()?))
    }

    /// Stores a node's response. No prior call is required: the local replica responds without a message.
    pub fn record_response(&mut self, node: MemberId, response: A) {
        self.nodes.insert(node, CallState::Responded(response));
    }

    /// Starts the timer of this round.
    pub fn start_resend_timer(&mut self, cx: &Cx<'_>, timer: ResendTimer) {
        self.timer.insert(timer).start(cx.now.mono);
    }

    /// Returns the timer's current pause; zero without a timer.
    pub fn resend_interval(&self) -> Duration {
        self.timer.map_or(Duration::ZERO, |timer| timer.current_pause())
    }

    /// Returns when the timer is due, or `deadline` if that is earlier.
    pub fn next_timeout(&self, deadline: Instant) -> Instant {
        self.timer.map_or(deadline, |timer| timer.due_at().min(deadline))
    }

    /// Lets the operation sleep until the [next timeout](Self::next_timeout).
    pub fn next_wakeup(&self, deadline: Instant) -> StepOutcome {
        StepOutcome::WaitUntil(self.next_timeout(deadline))
    }

    /// Returns true if the timer is due, and then sets it again with backoff.
    pub fn back_off_if_due(&mut self, cx: &Cx<'_>) -> bool {
        let now = cx.now.mono;
        let Some(timer) = self.timer.as_mut().filter(|timer| timer.is_due(now)) else {
            return false;
        };
        timer.back_off(now);
        true
    }

    /// Sends each pending node its request again.
    pub fn resend(&self, cx: &mut Cx<'_>) {
        for (node, pending) in self.pending_requests() {
            self.send(cx, node, &pending.call);
        }
    }

    /// Sends one node its request again, if it is pending.
    pub fn resend_to(&self, cx: &mut Cx<'_>, node: MemberId) {
        if let Some(pending) = self.pending_request(node) {
            self.send(cx, node, &pending.call);
        }
    }

    /// Handles a timeout of the operation: [resends](Self::resend) if the timer is due.
    pub fn resend_if_due(&mut self, cx: &mut Cx<'_>) {
        if self.back_off_if_due(cx) {
            self.resend(cx);
        }
    }

    /// True if `id` is that of the current round.
    pub fn is_current_rpc(&self, id: RpcId) -> bool {
        id == self.id
    }

    /// True if the node is pending or has responded.
    pub fn was_called(&self, node: MemberId) -> bool {
        self.nodes.contains_key(node)
    }

    /// True if the node's response in this round has been recorded.
    pub fn has_responded(&self, node: MemberId) -> bool {
        self.response(node).is_some()
    }

    /// True if the nodes that have responded meet the quorum.
    pub fn meets_quorum(&self, quorum: &Quorum) -> bool {
        quorum.is_met(|node| self.has_responded(node))
    }

    /// True if no node is pending.
    pub fn is_complete(&self) -> bool {
        self.pending_nodes().next().is_none()
    }

    /// Returns the nodes that are pending or have responded. All iterators are in the order of node ids.
    pub fn called_nodes(&self) -> impl Iterator<Item = MemberId> {
        self.nodes.keys().copied()
    }

    /// Returns the nodes that were called and have not responded.
    pub fn pending_nodes(&self) -> impl Iterator<Item = MemberId> {
        self.pending_requests().map(|(node, _)| node)
    }

    /// Returns the request to a node, if that node is pending.
    pub fn pending_request(&self, node: MemberId) -> Option<&PendingCall<C>> {
        match self.nodes.get(node)? {
            CallState::Pending(pending) => Some(pending),
            CallState::Responded(_) => None,
        }
    }

    /// Returns the pending nodes with their requests.
    pub fn pending_requests(&self) -> impl Iterator<Item = (MemberId, &PendingCall<C>)> {
        self.nodes.iter().filter_map(|(node, progress)| match progress {
            CallState::Pending(pending) => Some((*node, pending)),
            CallState::Responded(_) => None,
        })
    }

    /// Returns the node's response. `None` if it is pending or was not called.
    pub fn response(&self, node: MemberId) -> Option<&A> {
        match self.nodes.get(node)? {
            CallState::Pending(_) => None,
            CallState::Responded(response) => Some(response),
        }
    }

    /// Returns the responses of this round so far, in the order of node ids.
    pub fn responses(&self) -> impl Iterator<Item = (MemberId, &A)> {
        self.nodes.iter().filter_map(|(node, progress)| match progress {
            CallState::Pending(_) => None,
            CallState::Responded(response) => Some((*node, response)),
        })
    }

    /// Returns the responses so far, for modification.
    pub fn responses_mut(&mut self) -> impl Iterator<Item = &mut A> {
        self.nodes.iter_mut().filter_map(|(_, progress)| match progress {
            CallState::Pending(_) => None,
            CallState::Responded(response) => Some(response),
        })
    }

    /// Ends the round, and returns its responses. The id is unchanged until
    /// [`begin_next_round`](Self::begin_next_round).
    pub fn take_responses(&mut self) -> LiteMap<MemberId, A> {
        self.timer = None;
        let nodes = self.nodes.drain();
        let responses = nodes.filter_map(|(node, progress)| match progress {
            CallState::Pending(_) => None,
            CallState::Responded(response) => Some((node, response)),
        });
        responses.collect()
    }
}

impl<C: RpcRequest> ScatterGather<C> {
    /// [Accepts](Self::unpack_awaited_reply) a reply, and records it as it is.
    pub fn unpack_and_record_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) {
        if let Some((from, response)) = self.unpack_awaited_reply(cx, reply) {
            self.record_response(from, response);
        }
    }
}

#[cfg(test)]
mod tests;
