//! Chooses the nodes that a read asks for their copies, and sends the requests.

use quorate_model::quorum::SloppyFallbacks;
use quorate_ring::MemberId;
use quorate_runtime::{context::Cx, message::fetch_record::Fetch, replica::Job};

use super::{
    coordinator_state::{PRE_READ_AGE_MAX, ReadCoordinator, ReadRequester},
    replica_call::ReadCall,
};

impl ReadCoordinator {
    /// Sends the request to just enough nodes for the quorum. False if too few are reachable.
    pub(super) fn fetch_initial_quorum(&mut self, cx: &mut Cx<'_>) -> bool {
        let reaches = |node| cx.cluster.can_reach(node);
        let lacking = self.quorum.votes_missing(reaches);
        self.counted_as_fallbacks.clear();
        if lacking > 0 {
            let mut fallbacks = self.reachable_fallbacks(cx);
            fallbacks.truncate(lacking);
            if !self.rules.sloppy
                || !self.quorum.is_met_with_fallbacks(reaches, SloppyFallbacks::Spare(&fallbacks))
            {
                return false;
            }
            self.counted_as_fallbacks = fallbacks;
        }
        self.repair_quorum = self.current_repair_quorum(cx);
        let mut order = cx.reachable_by_latency(self.quorum.owners());
        order.sort_by_key(|node| !self.nodes_that_reported_change().contains(node));
        let mut order = self.quorum.shortest_prefix_with_quorum(order);
        let chosen = order.len();
        for node in self.nodes_that_reported_change() {
            if !order[..chosen].contains(node) {
                order.push(*node);
            }
        }
        order.extend(&self.counted_as_fallbacks);
        let wait_max = match self.requester {
            // A write discards the result of a read that took too long, and would start all over again.
            ReadRequester::ParentOp { .. } => PRE_READ_AGE_MAX / 2,
            ReadRequester::Client { .. } | ReadRequester::Recovery => cx.limits.replica_timeout_max,
        };
        self.timers.begin_round(cx.now.mono, wait_max);
        self.expect_local_record(cx, &order);
        let mut full = true;
        for node in order {
            if node != cx.cluster.me || !self.is_corruption_recovery() {
                self.fetch_from(cx, node, full);
                full = self.is_corruption_recovery();
            }
        }
        if self.is_corruption_recovery() {
            self.fetch_hints(cx);
        }
        true
    }

    /// Asks the fallbacks for their hints. If this node and a fallback were the only nodes to
    /// acknowledge a write, no other replica has it, so recovery needs the hints as well.
    fn fetch_hints(&mut self, cx: &mut Cx<'_>) {
        self.counted_as_fallbacks = self.reachable_fallbacks(cx);
        self.counted_as_fallbacks.retain(|node| *node != cx.cluster.me);
        for node in self.counted_as_fallbacks.clone() {
            self.fetch_from(cx, node, true);
        }
    }

    /// Asks a node for its record. Large values are left out unless `full` is set.
    pub(super) fn fetch_from(&mut self, cx: &mut Cx<'_>, node: MemberId, full: bool) {
        let sent = cx.now.mono;
        let hedge_at = self.hedge_deadline(cx, node);
        self.timers.on_request_sent(node, hedge_at, sent + cx.rpc_timeout(node));
        let mut call = ReadCall {
            fetch: Fetch {
                key: self.record_key.clone(),
                // A write may continue with the records of a failed read, so they must be complete.
                digest_threshold: (!full && self.rules.must_prove_absence)
                    .then_some(cx.limits.digest_threshold),
                cached_hash: None,
            },
            is_fallback: self.counted_as_fallbacks.contains(&node),
            hedge_at,
        };
        if call.is_fallback {
            self.calls.call(cx, node, call);
        } else if node == cx.cluster.me {
            // Read locally with a job, because a loopback message would have to be decoded again.
            cx.submit_replica_job(self.handle, &self.record_key, Job::Read);
            self.calls.mark_pending(cx, node, call);
        } else {
            if cx.replica.corruption_id(&self.record_key).is_some() {
                call.fetch.digest_threshold = Fetch::FOR_RECOVERY;
            }
            call.fetch.cached_hash = self.hash_to_confirm(cx);
            cx.latencies.record_request_sent(node, sent);
            self.calls.call(cx, node, call);
        }
    }

    /// Returns the fastest replica that has not been asked yet. None if the read recovers a corrupt
    /// record, because such a read asks all replicas from the start.
    pub(super) fn fastest_uncalled_replica(&self, cx: &Cx<'_>) -> Option<MemberId> {
        cx.reachable_by_latency(self.quorum.owners())
            .into_iter()
            .find(|node| !self.calls.was_called(*node))
            .filter(|_| !self.is_corruption_recovery())
    }

    /// Asks the best replica that has not been asked yet. False if there is none.
    pub(super) fn fetch_from_next_replica(&mut self, cx: &mut Cx<'_>) -> bool {
        let next = self.fastest_uncalled_replica(cx);
        if let Some(node) = next {
            self.fetch_from(cx, node, false);
        }
        next.is_some()
    }

    /// Asks the best replica that has not been asked yet, or else a fallback. False if there is
    /// none.
    pub(super) fn fetch_from_uncalled_node(&mut self, cx: &mut Cx<'_>) -> bool {
        let mut next = self.fastest_uncalled_replica(cx);
        if next.is_none() {
            next = self.next_fallback(cx);
            self.counted_as_fallbacks.extend(next);
        }
        if let Some(node) = next {
            self.fetch_from(cx, node, !self.has_full_record());
        }
        next.is_some()
    }

    /// Asks one more node because the pending requests have timed out, or else repeats those requests.
    pub(super) fn retry_timed_out_fetches(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        for (node, request) in self.calls.pending_requests() {
            cx.latencies.record_timeout(node, now.since(request.sent_at));
        }
        if !self.fetch_from_uncalled_node(cx) {
            self.resend_to_unresponsive(cx);
        }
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
        self.timers.set_retry_at(cx.now.mono + pause + cx.jitter(pause));
    }

    /// Resends the request to the nodes that have had time to adopt this node's GC epoch. A normal retry is
    /// not enough: it prefers a new node, whose response may not complete the quorum.
    pub(super) fn resend_after_stale_gc_epoch(&mut self, cx: &mut Cx<'_>) {
        self.timers.drain_due_resends(cx.now.mono, |node| self.calls.resend_to(cx, node));
    }
}
