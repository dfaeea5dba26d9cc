//! Hedged reads, which limit the effect of a slow replica on latency (Dean and Barroso, "The Tail at
//! Scale", 2013).
//!
//! Dynamo and Riak send each read to all replicas. That hides the slowest replica, but makes every
//! replica do the work. Quorate initially contacts only as many replicas as the quorum requires, and
//! sends an extra request when one of them is unusually slow. A budget limits the load that these extra
//! requests add.
//!
//! After a much longer delay, the likely cause is a lost message or a failed node, so the coordinator
//! contacts other replicas even if the budget is exhausted.

use quorate_gossip::Instant;
use quorate_ring::NodeId;

use super::{ReadOp, ReadPhase};
use crate::runtime::{
    context::Cx,
    operation_table::{Operation as _, StepOutcome},
};

impl ReadOp {
    /// Returns each pending node whose request has not been hedged yet, with the time its hedge is due.
    fn hedge_deadlines(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        let requests = self.calls.pending_requests();
        let hedges = requests.filter_map(|(node, request)| Some((node, request.call.hedge_at?)));
        hedges.filter(|(_, at)| self.hedged_until < Some(*at))
    }

    /// Returns when the read must next check for unresponsive nodes.
    fn next_hedge_or_retry_at(&self, now: Instant) -> Instant {
        let hedges = self.hedge_deadlines().map(|(_, at)| at);
        hedges.fold(self.next_retry_or_fallback_at(now), Instant::min)
    }

    /// Returns when the read must next repeat a request, or stop waiting for the replicas.
    pub(super) fn next_retry_or_fallback_at(&self, now: Instant) -> Instant {
        if now < self.fallback_at { self.retry_at.min(self.fallback_at) } else { self.retry_at }
    }

    pub(super) fn on_timeout(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if let Some(outcome) = self.finish_if_repair_is_blocked(cx) {
            return outcome;
        }
        let now = cx.now.mono;
        if self.deadline <= now {
            cx.replica.cancel_queued_jobs(&self.record_key, self.handle);
            return self.fail_without_quorum(cx);
        }
        match self.phase {
            ReadPhase::Gathering => {
                self.send_hedged_fetches(cx);
                if self.retry_at <= now {
                    self.retry_timed_out_fetches(cx);
                }
                self.resend_after_stale_gc_epoch(cx);
                self.wake_at = self.next_hedge_or_retry_at(now);
                // Check the quorum again: if a replica has now been unresponsive for too long, a fallback
                // node's response counts in its place.
                return self.advance_toward_quorum(cx);
            }
            ReadPhase::Repairing { .. } => {
                if self.retry_at <= now && !self.fetch_from_next_replica(cx) {
                    self.resend_repairs(cx);
                }
                self.resend_after_stale_gc_epoch(cx);
                self.wake_at = self.next_retry_or_fallback_at(now);
            }
        }
        self.wait_for_next_timeout()
    }

    /// Asks one more replica for each replica that takes longer than usual, if the hedging budget
    /// allows it.
    fn send_hedged_fetches(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let slow: Vec<_> = self.hedge_deadlines().filter(|(_, at)| *at <= now).collect();
        self.hedged_until = Some(now);
        for (node, _) in slow {
            if node != cx.cluster.me {
                cx.latencies.raise_tail_after_slow_read(node, cx.limits);
            }
            if let Some(another) = self.fastest_uncalled_replica(cx)
                && cx.latencies.hedging.try_hedge()
            {
                self.fetch_from(cx, another, !self.has_full_record());
            }
        }
    }

    fn retry_timed_out_fetches(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        for (node, request) in self.calls.pending_requests() {
            cx.latencies.record_timeout(node, now.since(request.sent_at));
        }
        if !self.fetch_from_uncalled_node(cx) {
            self.resend_to_unresponsive(cx);
        }
    }

    /// Returns the fastest replica that has not been asked yet. None if the read recovers a corrupt
    /// record, because such a read asks all replicas from the start.
    pub(super) fn fastest_uncalled_replica(&self, cx: &Cx<'_>) -> Option<NodeId> {
        cx.reachable_by_latency(self.quorum.owners())
            .into_iter()
            .find(|node| !self.calls.was_called(*node))
            .filter(|_| !self.is_corruption_recovery())
    }

    /// Asks the best replica that has not been asked yet, or else a fallback. False if there is
    /// none.
    pub(super) fn fetch_from_uncalled_node(&mut self, cx: &mut Cx<'_>) -> bool {
        let mut next = self.fastest_uncalled_replica(cx);
        if next.is_none() {
            next = self.next_fallback(cx);
            self.fallbacks.extend(next);
        }
        if let Some(node) = next {
            self.fetch_from(cx, node, !self.has_full_record());
        }
        next.is_some()
    }

    /// Resends the request to the nodes that have had time to adopt this node's GC epoch. A normal retry is
    /// not enough: it prefers a new node, whose response may not complete the quorum.
    fn resend_after_stale_gc_epoch(&mut self, cx: &mut Cx<'_>) {
        self.resend_at.retain(|node, at| {
            let is_due = *at <= cx.now.mono;
            if is_due {
                self.calls.resend_to(cx, *node);
            }
            !is_due
        });
    }

    /// Repeats the request to every unresponsive node, since messages may have been lost.
    pub(super) fn resend_to_unresponsive(&mut self, cx: &mut Cx<'_>) {
        let requests = self.calls.pending_requests();
        let unresponsive: Vec<_> =
            requests.map(|(node, request)| (node, request.call.wants_full_record())).collect();
        let rpc_timeout = unresponsive.iter().map(|(node, _)| cx.rpc_timeout(*node)).max();
        for (node, full) in unresponsive {
            if node != cx.cluster.me {
                self.fetch_from(cx, node, full);
            }
        }
        let pause = rpc_timeout.unwrap_or(cx.limits.replica_timeout_max) * 2;
        self.retry_at = cx.now.mono + pause + cx.jitter(pause);
    }

    /// Returns when to send a hedged request if `node` has not responded. The local replica gets a fixed
    /// delay: it mostly responds from memory, so a delay based on its latency would cause needless hedges.
    pub(super) fn hedge_deadline(&self, cx: &Cx<'_>, node: NodeId) -> Option<Instant> {
        if self.is_corruption_recovery() || !self.quorum.owners().contains(&node) {
            return None;
        }
        let delay = if node == cx.cluster.me {
            cx.limits.replica_timeout_min.max(cx.limits.hedge_min)
        } else {
            cx.latencies.tail_latency(node, cx.limits)
        };
        Some(cx.now.mono + delay)
    }

    /// Records the latency of a response. It counts as fast if it arrived before its hedge was due.
    pub(super) fn record_latency(&self, cx: &mut Cx<'_>, node: NodeId) {
        if let Some(request) = self.calls.pending_request(node) {
            let elapsed = cx.now.mono.since(request.sent_at);
            cx.latencies.record_reply(node, request.sent_at, cx.now.mono);
            if self.hedge_deadlines().any(|(unhedged, _)| unhedged == node) {
                cx.latencies.lower_tail_after_fast_read(node, elapsed, cx.limits);
            }
        }
    }
}
