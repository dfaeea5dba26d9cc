//! Sloppy quorums for writes: chooses fallback nodes for unavailable replicas (Dynamo, section 4.6).
//!
//! A fallback stores the write as a *hint*, which `maintain::hints` later delivers to the intended
//! replica.
//!
//! The coordinator assigns a fallback immediately if it knows that a replica is unreachable. If a
//! replica times out, or its disk is full or not registered, a fallback is assigned if the quorum still
//! needs one. Overload alone never causes a replica to be replaced.
//!
//! A fallback substitutes for one replica at a time, and counts once the hint is on its disk. A replica
//! and its fallback together contribute at most one acknowledgement to W. Fallbacks never count towards
//! the primary write quorum, PW.
//!
//! Fallbacks are chosen from the zones that have the fewest copies. If a hint must share a zone with another
//! copy, the write briefly waits for a reachable node in a further zone, but never fails for lack of one.

use bytes::Bytes;
use litemap::LiteMap;
use quorate_ring::NodeId;
use quorate_wire::{ErrorBody, Limit};

use super::WriteOp;
use crate::{
    cluster::is_ring_member,
    effect::event::Event,
    message::{Message, RpcId, hint::HintMessage},
    model::{
        gc_epoch::GcEpoch,
        quorum::{Nodes, Quorum, SloppyFallbacks},
    },
    runtime::context::Cx,
    serve::validate::EventualWrite,
    storage::RecordKey,
};

/// True if a replica's refusal passes soon, so that a fallback would only add load. A full disk lasts, and a
/// new data directory stays unregistered for as long as a network partition does.
pub(super) const fn is_overload(limit: Limit) -> bool {
    !matches!(limit, Limit::DiskFull | Limit::Unregistered)
}

/// Fails if the nodes within reach cannot make up the quorum of a write.
pub(super) fn check_quorum_reachable(
    cx: &Cx<'_>,
    write: &EventualWrite,
    quorum: &Quorum,
) -> Result<(), ErrorBody> {
    let reaches = |node| cx.cluster.reaches(node);
    // Finding the fallbacks walks along the ring, so do it only if the owners are too few.
    let voters: Nodes = quorum.voters().collect();
    let mut fallbacks: LiteMap<&str, Vec<NodeId>> = LiteMap::new();
    if write.sloppy && !quorum.is_met(reaches) {
        for node in cx.cluster.reachable_fallbacks(&write.record_key, &voters) {
            fallbacks
                .entry(cx.cluster.site_of(node))
                .or_default()
                .push(node);
        }
    }
    let usable_fallbacks = |owners: &[NodeId]| {
        let spare = owners
            .first()
            .and_then(|owner| fallbacks.get(cx.cluster.site_of(*owner)));
        spare.map_or(SloppyFallbacks::NONE, |spare| SloppyFallbacks::Spare(spare))
    };
    let Some(short) = quorum.shortfall_by(reaches, usable_fallbacks) else {
        return Ok(());
    };
    let option = if short.of_primaries { "pw" } else { "w" };
    Err(cx
        .cluster
        .unavailable_error(write.record_key.bucket, option, short.needed, short.owners))
}

/// Returns the message that asks a fallback to keep a record for `owner`.
pub(super) fn store_hint_message(
    cx: &Cx<'_>,
    record_key: &RecordKey,
    id: RpcId,
    owner: NodeId,
    record: &Bytes,
    gc_epoch: GcEpoch,
) -> Message {
    let body = HintMessage::Store {
        epoch: cx.cluster.ring.epoch(),
        key: record_key.clone(),
        owner,
        record: record.clone(),
        gc_epoch,
    };
    Message::Hint { id, body }
}

impl WriteOp {
    /// Asks a fallback for an owner that is down or silent, unless that owner has a fallback already.
    pub(super) fn ensure_fallback(&mut self, cx: &mut Cx<'_>, owner: NodeId) {
        if !self.fallbacks.values().any(|known| *known == owner) {
            self.ask_next_fallback(cx, owner);
        }
    }

    /// Asks the next free fallback to store a hint for this replica.
    fn ask_next_fallback(&mut self, cx: &mut Cx<'_>, owner: NodeId) {
        let fallbacks = cx
            .cluster
            .reachable_fallbacks(&self.write.record_key, &[owner]);
        let free = |node: &NodeId| !self.fallbacks.contains_key(node) && *node != cx.cluster.me;
        // Unlike the order of `fallbacks`, this count leaves out nodes that are silent but seem reachable.
        let copies_beside = |node: &NodeId| {
            let zone = cx.cluster.zone_of(*node);
            let awaited = self
                .waiting
                .iter()
                .filter(|(other, copy)| copy.fallback_at.is_some() && cx.cluster.reaches(**other));
            let copies = awaited.map(|(other, _)| *other).chain(self.stored_on());
            let copies = copies
                .filter(|other| *other != cx.cluster.me)
                .chain([cx.cluster.me]);
            copies
                .filter(|other| cx.cluster.zone_of(*other) == zone)
                .count()
        };
        if let Some(holder) = fallbacks.into_iter().filter(free).min_by_key(copies_beside) {
            self.ask_fallback(cx, holder, owner);
        }
    }

    fn ask_fallback(&mut self, cx: &mut Cx<'_>, holder: NodeId, owner: NodeId) {
        cx.out.event(Event::FallbackUsed { owner, holder });
        self.fallbacks.insert(holder, owner);
        self.await_ack(cx, holder);
        self.send_record(cx, holder);
    }

    /// Asks the next fallback after `holder` has refused the hint, if the hint is still needed.
    pub(super) fn on_hint_refused(&mut self, cx: &mut Cx<'_>, holder: NodeId) {
        self.waiting.remove(&holder);
        if let Some(owner) = self.fallbacks.get(&holder).copied()
            && !self.has_hint_for(owner)
        {
            self.ask_next_fallback(cx, owner);
        }
    }

    /// Asks fallbacks in place of nodes that have been silent for too long.
    pub(super) fn replace_silent_nodes(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let mut silent = Vec::new();
        for (node, copy) in &mut self.waiting {
            if copy.fallback_at.take_if(|at| *at <= now).is_some() {
                silent.push(*node);
            }
        }
        // Once W is reached, only PW can be lacking, and no fallback helps with that.
        if self.meets_quorum(&self.quorum.without_primaries()) && self.zone_deadline.is_none() {
            return;
        }
        for node in silent {
            match self.fallbacks.get(&node).copied() {
                None => self.ensure_fallback(cx, node),
                Some(owner) if self.stored.contains(&owner) || self.has_hint_for(owner) => {}
                Some(owner) => self.ask_next_fallback(cx, owner),
            }
        }
        self.reuse_fallback(cx);
    }

    /// If no fallback node is left for a silent owner, reuses one whose own owner has stored the write
    /// after all.
    fn reuse_fallback(&mut self, cx: &mut Cx<'_>) {
        let is_spare = |(holder, owner): &(&NodeId, &NodeId)| {
            // A fallback that has left the ring still delivers its old hint, but accepts no new hint.
            let takes_hints =
                **holder != cx.cluster.me && is_ring_member(&cx.cluster.config, **holder);
            takes_hints && self.hinted.contains(holder) && self.stored.contains(owner)
        };
        let Some((&holder, _)) = self.fallbacks.iter().find(is_spare) else {
            return;
        };
        // Collect the replicas for which an acknowledgement may still come, from them or from their
        // fallback node.
        let awaited: Vec<NodeId> = self
            .waiting
            .iter()
            .filter(|(_, copy)| copy.fallback_at.is_some())
            .map(|(node, _)| *self.fallbacks.get(node).unwrap_or(node))
            .collect();
        let lacking = self.waiting.iter().find(|(node, copy)| {
            let is_overloaded = copy.limit.is_some_and(is_overload);
            let is_silent = self.quorum.has_voter(**node) && !is_overloaded;
            let is_near = cx.cluster.site_of(**node) == cx.cluster.site_of(holder);
            is_silent && is_near && !awaited.contains(node) && !self.has_hint_for(**node)
        });
        let Some((&owner, _)) = lacking else {
            return;
        };
        // Change the message id, so that a duplicate acknowledgement of the fallback's first hint
        // does not count for the second. The pending copies are resent with the new id.
        self.rpc = self.rpc.next_round();
        for node in self.waiting.keys() {
            self.send_record(cx, *node);
        }
        self.hinted.remove(&holder);
        self.durable.remove(&holder);
        self.ask_fallback(cx, holder, owner);
    }

    /// After a ring change, stops counting a fallback node if its hint is for a former owner, if it is
    /// now an owner itself, or if it may have lost its hints. Also forgets fallbacks that have not
    /// answered yet, so that they are asked again with the new message id.
    pub(super) fn drop_outdated_fallbacks(&mut self, cx: &Cx<'_>, holders: &[NodeId]) {
        let useful = |holder: &NodeId, owner: &NodeId| {
            let has_hint = self.hinted.contains(holder) && !cx.cluster.config.suspends(*holder);
            let keeps = *holder == cx.cluster.me || has_hint;
            keeps && holders.contains(owner) && !holders.contains(holder)
        };
        self.fallbacks.retain(useful);
        let fallbacks = &self.fallbacks;
        self.hinted.retain(|node| fallbacks.contains_key(node));
        let stored = &self.stored;
        let hinted = &self.hinted;
        self.durable
            .retain(|node| stored.contains(node) || hinted.contains(node));
    }

    /// Returns the owners for which a fallback has the hint on disk.
    fn hinted_owners(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.hinted
            .iter()
            .filter_map(|holder| self.fallbacks.get(holder).copied())
    }

    fn has_hint_for(&self, owner: NodeId) -> bool {
        self.hinted_owners().any(|kept| kept == owner)
    }

    /// True if the copies and hints that were acknowledged so far meet `quorum`.
    pub(super) fn meets_quorum(&self, quorum: &Quorum) -> bool {
        let kept: Nodes = self.hinted_owners().collect();
        quorum.is_met_with(
            |node| self.stored.contains(&node),
            SloppyFallbacks::For(&kept),
        )
    }

    /// True if a write that has met its quorum should wait for a copy in another zone. It waits at most
    /// `replica_limit_max`, or a quarter of its remaining time.
    pub(super) fn awaits_another_zone(&mut self, cx: &Cx<'_>) -> bool {
        if self.hinted.is_empty() || self.quorum.is_met(|node| self.stored.contains(&node)) {
            return false;
        }
        let cluster = cx.cluster;
        let mut zones: Vec<_> = self.stored_on().map(|node| cluster.zone_of(node)).collect();
        zones.sort_unstable();
        zones.dedup();
        let awaited = self.waiting.iter().filter(|(node, copy)| {
            // A node that has refused the copy matters only until its fallback is asked.
            cluster.reaches(**node) && (copy.limit.is_none() || copy.fallback_at.is_some())
        });
        // The coordinator's own disk may be the slow one.
        let mut awaited = awaited.map(|(node, _)| *node).chain([cluster.me]);
        let adds_zone = |node| {
            let zone = cluster.zone_of(node);
            let has_hint = self
                .hinted
                .iter()
                .any(|holder| cluster.site_of(*holder) == zone.site);
            has_hint && !zones.contains(&zone)
        };
        if self.quorum.needed() <= zones.len() || !awaited.any(adds_zone) {
            return false;
        }
        let now = cx.now.mono;
        let wait = (self.deadline.since(now) / 4).min(cx.limits.replica_limit_max);
        now < *self.zone_deadline.get_or_insert(now + wait)
    }

    /// Returns all nodes that have stored the write, as a record or as a hint.
    pub(super) fn stored_on(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.stored.union(&self.hinted).copied()
    }
}
