//! Sloppy quorums for writes: chooses fallback nodes for unavailable replicas (Dynamo, section 4.6).
//!
//! A fallback stores the write as a *hint*, which `hinted_handoff` later delivers to the intended
//! replica.
//!
//! The coordinator assigns a fallback immediately if it knows that a replica is unreachable. If a
//! replica times out, or its disk is full or not registered, a fallback is assigned if the quorum still
//! needs one. Overload alone never causes a replica to be replaced. No hint is stored if the write completes
//! before a failure is noticed, or if there is no spare node. Read repair or anti-entropy then updates the
//! replica.
//!
//! A fallback substitutes for one replica at a time, and counts once the hint is on its disk. A replica
//! and its fallback together contribute at most one acknowledgement to W. Fallbacks never count towards
//! the primary write quorum, PW.

use quorate_gossip::Instant;
use quorate_model::quorum::Nodes;
use quorate_ring::MemberId;
use quorate_runtime::{cluster::is_ring_member, context::Cx, effect::observability_event::Event};

use super::{ReplicationPhase, is_transient_rejection, send::may_get_ack_from_new_zone};

impl ReplicationPhase {
    /// Sends a hint for the replica `owner` to an unused fallback, in the zone with the fewest copies.
    fn send_to_next_fallback(&mut self, cx: &mut Cx<'_>, owner: MemberId) {
        // A write that outlasts a change of the number of shards is offered other shards of the same nodes.
        let free = |node: &MemberId| {
            *node != cx.cluster.me
                && !self.fallbacks.keys().any(|used| used.shares_node_with(*node))
        };
        let copies = self.nodes_expected_to_store(cx);
        if let Some(holder) = self.sender.best_fallback(cx.cluster, owner, &copies, free) {
            self.send_to_fallback(cx, holder, owner);
        }
    }

    fn send_to_fallback(&mut self, cx: &mut Cx<'_>, holder: MemberId, owner: MemberId) {
        cx.out.emit_event(Event::FallbackUsed { owner, fallback: holder });
        self.assign_fallback(holder, owner);
        self.start_ack_timers(cx, holder);
        self.send_record(cx, holder);
    }

    /// Makes the acknowledgement of `holder` count in place of the replica `owner`.
    pub(crate) fn assign_fallback(&mut self, holder: MemberId, owner: MemberId) {
        assert!(self.sloppy, "a strict quorum has no fallbacks");
        self.fallbacks.insert(holder, owner);
    }

    /// Assigns a fallback to an owner that is down or unresponsive, unless it already has one.
    pub(super) fn ensure_owner_has_fallback(&mut self, cx: &mut Cx<'_>, owner: MemberId) {
        if !self.fallbacks.values().any(|known| *known == owner) {
            self.send_to_next_fallback(cx, owner);
        }
    }

    /// Assigns fallbacks in place of the nodes that have timed out.
    pub(crate) fn replace_unresponsive_nodes(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let mut unresponsive = Vec::new();
        for (node, copy) in self.pending.iter_mut() {
            if copy.fallback_at.take_if(|at| *at <= now).is_some() {
                unresponsive.push(*node);
            }
        }
        // Once W is reached, only PW can be lacking, and no fallback helps with that.
        if self.acks.satisfy_quorum(&self.quorum.without_required_primaries())
            && self.zone_deadline.is_none()
        {
            return;
        }
        for node in unresponsive {
            match self.fallbacks.get(&node).copied() {
                None => self.ensure_owner_has_fallback(cx, node),
                Some(owner)
                    if self.acks.has_replica_ack(owner) || self.acks.has_hint_for_owner(owner) => {}
                Some(owner) => self.send_to_next_fallback(cx, owner),
            }
        }
        self.reassign_unneeded_fallback(cx);
    }

    /// Asks the next fallback after `holder` has rejected the hint, if the hint is still needed.
    pub(super) fn on_hint_rejected(&mut self, cx: &mut Cx<'_>, holder: MemberId) {
        self.pending.remove(holder);
        let Some(&owner) = self.fallbacks.get(&holder) else {
            return;
        };
        let limit = self.pending.get(owner).and_then(|copy| copy.limit);
        let is_responsive =
            self.acks.has_replica_ack(owner) || limit.is_some_and(is_transient_rejection);
        if holder == cx.cluster.me && is_responsive {
            // The coordinator took this owner's place before asking it. The owner gets a fallback only if it
            // stops responding.
            self.fallbacks.remove(&holder);
        } else if !self.acks.has_hint_for_owner(owner) {
            self.send_to_next_fallback(cx, owner);
        }
    }

    /// If an unresponsive owner has no fallback, reuses one whose hint does not count, because its owner or
    /// another fallback for that owner has acknowledged too. This may be the coordinator, which then sends
    /// the second hint to itself.
    fn reassign_unneeded_fallback(&mut self, cx: &mut Cx<'_>) {
        let is_spare = |&(holder, owner): &(MemberId, MemberId)| {
            // A fallback that has left the ring still delivers its old hint, but accepts no new hint.
            let takes_hints = is_ring_member(&cx.cluster.config, holder);
            let has_twin =
                self.acks.hint_holders().any(|other| other.0 != holder && other.1 == owner);
            takes_hints && (self.acks.has_replica_ack(owner) || has_twin)
        };
        let spare: Nodes =
            self.acks.hint_holders().filter(is_spare).map(|(holder, _)| holder).collect();
        if spare.is_empty() {
            return;
        }
        // Collect the replicas for which an acknowledgement may still come, from them or from their
        // fallback node.
        let awaited: Vec<MemberId> = self
            .pending
            .iter()
            .filter(|(_, copy)| copy.fallback_at.is_some())
            .map(|(node, _)| *self.fallbacks.get(node).unwrap_or(node))
            .collect();
        let lacking = self.pending.iter().filter(|(node, copy)| {
            let is_overloaded = copy.limit.is_some_and(is_transient_rejection);
            let is_unresponsive = self.quorum.has_voter(**node) && !is_overloaded;
            is_unresponsive && !awaited.contains(node) && !self.acks.has_hint_for_owner(**node)
        });
        let with_holder = |owner: MemberId| {
            let is_near = |node: &MemberId| cx.cluster.site_of(*node) == cx.cluster.site_of(owner);
            Some((spare.iter().copied().find(is_near)?, owner))
        };
        let Some((holder, owner)) = lacking.map(|(node, _)| *node).find_map(with_holder) else {
            return;
        };
        // A duplicate acknowledgement of the fallback's first hint must not count for the second.
        self.resend_with_new_id(cx);
        self.forget_ack(holder);
        self.send_to_fallback(cx, holder, owner);
    }

    /// Returns the nodes that have the record or should soon have it. Nodes that have timed out are omitted,
    /// even if they seem reachable.
    fn nodes_expected_to_store(&self, cx: &Cx<'_>) -> Nodes {
        let awaited = self.pending.iter().filter_map(|(&node, copy)| {
            (copy.fallback_at.is_some() && cx.cluster.can_reach(node)).then_some(node)
        });
        let stored = self.acks.acknowledging_nodes().filter(|node| *node != cx.cluster.me);
        awaited.chain(stored).chain([cx.cluster.me]).collect()
    }

    /// True if a write that has met its quorum should wait for a copy in another zone. It waits at most
    /// `replica_timeout_max`, or a quarter of its remaining time.
    pub(super) fn awaits_ack_from_another_zone(&mut self, cx: &Cx<'_>) -> bool {
        if self.fallbacks.is_empty() || self.quorum.is_met(|node| self.acks.has_replica_ack(node)) {
            return false;
        }
        let awaited = self.pending.iter().filter(|(node, copy)| {
            // Wait for a node that rejected the write only until a fallback replaces it.
            cx.cluster.can_reach(**node) && (copy.limit.is_none() || copy.fallback_at.is_some())
        });
        // Include this node, whose own disk write may still be pending.
        let awaited = awaited.map(|(node, _)| *node).chain([cx.cluster.me]);
        if !may_get_ack_from_new_zone(cx.cluster, &self.acks, self.quorum.votes_needed(), awaited) {
            return false;
        }
        let now = cx.now.mono;
        let wait = (self.deadline.since(now) / 4).min(cx.limits.replica_timeout_max);
        now < *self.zone_deadline.get_or_insert(now + wait)
    }

    pub(crate) fn is_zone_wait_over(&self, now: Instant) -> bool {
        self.zone_deadline.is_some_and(|at| at <= now)
    }
}
