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
use quorate_ring::MemberId;
use quorate_runtime::context::Cx;

use super::coordinator_state::ReadCoordinator;

impl ReadCoordinator {
    /// Returns when to send a hedged request if `node` has not responded. The local replica gets a fixed
    /// delay: it mostly responds from memory, so a delay based on its latency would cause needless hedges.
    pub(super) fn hedge_deadline(&self, cx: &Cx<'_>, node: MemberId) -> Option<Instant> {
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

    /// Returns each pending node whose request has not been hedged yet, with the time its hedge is due.
    pub(super) fn hedge_deadlines(&self) -> impl Iterator<Item = (MemberId, Instant)> {
        let requests = self.calls.pending_requests();
        let hedges = requests.filter_map(|(node, request)| Some((node, request.call.hedge_at?)));
        hedges.filter(|(_, at)| !self.timers.is_hedge_handled(*at))
    }

    /// Asks one more replica for each replica that takes longer than usual, if the hedging budget
    /// allows it.
    pub(super) fn send_hedged_fetches(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let slow: Vec<_> = self.hedge_deadlines().filter(|(_, at)| *at <= now).collect();
        self.timers.mark_hedges_handled(now);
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

    /// Records the latency of a response. It counts as fast if it arrived before its hedge was due.
    pub(super) fn record_latency(&self, cx: &mut Cx<'_>, node: MemberId) {
        if let Some(request) = self.calls.pending_request(node) {
            let elapsed = cx.now.mono.since(request.sent_at);
            cx.latencies.record_reply(node, request.sent_at, cx.now.mono);
            if self.hedge_deadlines().any(|(unhedged, _)| unhedged == node) {
                cx.latencies.lower_tail_after_fast_read(node, elapsed, cx.limits);
            }
        }
    }
}
