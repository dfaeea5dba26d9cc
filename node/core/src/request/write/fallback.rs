//! Sloppy quorums: decides which nodes store hints in place of replicas that are down or silent.
//!
//! A replica that is out of this node's reach gets a fallback at once. A silent replica gets one after
//! its time limit, if the quorum still needs it. A replica that answers never gets one, even if it
//! answers that it is overloaded. Each fallback replaces only one replica at a time, and counts
//! when it has the hint on disk. Towards W, each replica counts once, whether it has the write
//! itself or a fallback holds a hint for it. Towards PW, only replicas count.

use bytes::Bytes;
use quorate_ring::NodeId;
use quorate_wire::ErrorBody;

use super::{Plan, WriteOp};
use crate::{
    cluster::takes_part,
    message::{Message, RpcId, hint::HintMessage},
    quorum,
    runtime::{context::Cx, event::Event},
    storage::RecordKey,
};

/// The error if too few nodes are within reach for this write; None if there are enough.
pub(super) fn out_of_reach(cx: &Cx<'_>, plan: &Plan) -> Option<ErrorBody> {
    let sets = [&plan.replicas, &plan.others];
    for set in sets.into_iter().filter(|set| !set.is_empty()) {
        let up = set.iter().filter(|node| cx.cluster.reaches(**node)).count();
        let [w, pw] = [plan.w, plan.pw].map(|wanted| quorum::needed(wanted, set.len()));
        if up < usize::from(pw) {
            return Some(cx.cluster.unavailable("pw", pw, set));
        }
        if usize::from(w) <= up {
            continue;
        }
        let mut reached = up;
        if plan.sloppy {
            let fallbacks = cx.cluster.fallbacks_in_reach(&plan.address);
            reached += fallbacks.len().min(set.len() - up);
        }
        if reached < usize::from(w) {
            return Some(cx.cluster.unavailable("w", w, set));
        }
    }
    None
}

pub(super) fn store_hint(
    cx: &Cx<'_>,
    address: &RecordKey,
    id: RpcId,
    owner: NodeId,
    (record, generation): (&Bytes, u64),
) -> Message {
    let body = HintMessage::Store {
        epoch: cx.cluster.ring.epoch(),
        key: address.clone(),
        owner,
        record: record.clone(),
        generation,
    };
    Message::Hint { id, body }
}

impl WriteOp {
    /// A replica is down or silent: asks a fallback, unless this replica already has one.
    pub(super) fn is_away(&mut self, cx: &mut Cx<'_>, owner: NodeId) {
        if !self.fallbacks.values().any(|known| *known == owner) {
            self.use_fallback(cx, owner);
        }
    }

    /// Asks the next free fallback to store a hint for this replica.
    fn use_fallback(&mut self, cx: &mut Cx<'_>, owner: NodeId) {
        let fallbacks = cx.cluster.fallbacks_in_reach(&self.plan.address);
        let free = |node: &NodeId| !self.fallbacks.contains_key(node) && *node != cx.cluster.me;
        if let Some(holder) = fallbacks.into_iter().find(free) {
            self.ask_fallback(cx, holder, owner);
        }
    }

    fn ask_fallback(&mut self, cx: &mut Cx<'_>, holder: NodeId, owner: NodeId) {
        cx.out.event(Event::FallbackUsed { owner, holder });
        self.fallbacks.insert(holder, owner);
        self.dispatch(cx, holder);
    }

    /// A fallback refused the hint: asks the next one, if the hint is still needed.
    pub(super) fn fallback_refused(&mut self, cx: &mut Cx<'_>, holder: NodeId) {
        self.waiting.remove(&holder);
        if let Some(owner) = self.fallbacks.get(&holder).copied()
            && !self.is_kept(owner)
        {
            self.use_fallback(cx, owner);
        }
    }

    /// Asks fallbacks in place of nodes that have been silent for too long.
    pub(super) fn give_up_the_silent(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let mut silent = Vec::new();
        for (node, copy) in &mut self.waiting {
            if copy.given_up.take_if(|at| *at <= now).is_some() {
                silent.push(*node);
            }
        }
        let (held, _) = self.counted();
        if usize::from(self.plan.w) <= held {
            return;
        }
        for node in silent {
            match self.fallbacks.get(&node).copied() {
                None => self.is_away(cx, node),
                Some(owner) if self.stored.contains(&owner) || self.is_kept(owner) => {}
                Some(owner) => self.use_fallback(cx, owner),
            }
        }
        self.reuse_fallback(cx);
    }

    /// Gives a silent replica that has run out of fallbacks the fallback of a replica that has
    /// answered after all.
    fn reuse_fallback(&mut self, cx: &mut Cx<'_>) {
        let is_spare = |(holder, owner): &(&NodeId, &NodeId)| {
            // A node that has left the ring since still delivers its hint, but takes no new one.
            let takes_hints = **holder != cx.cluster.me && takes_part(&cx.cluster.config, **holder);
            takes_hints && self.hinted.contains(holder) && self.stored.contains(owner)
        };
        let Some((&holder, _)) = self.fallbacks.iter().find(is_spare) else {
            return;
        };
        // The replicas that may still answer, themselves or through a fallback.
        let awaited: Vec<NodeId> = self
            .waiting
            .iter()
            .filter(|(_, copy)| copy.given_up.is_some())
            .map(|(node, _)| *self.fallbacks.get(node).unwrap_or(node))
            .collect();
        let lacking = self.waiting.iter().find(|(node, copy)| {
            let is_silent = self.is_owned_by(**node) && copy.limit.is_none();
            is_silent && !awaited.contains(node) && !self.is_kept(**node)
        });
        let Some((&owner, _)) = lacking else {
            return;
        };
        // A repeated receipt for the first hint must not count for the second.
        self.round = self.round.wrapping_add(1);
        for node in self.waiting.keys() {
            self.send(cx, *node);
        }
        self.hinted.remove(&holder);
        self.durable.remove(&holder);
        self.ask_fallback(cx, holder, owner);
    }

    /// After a ring change, forgets the fallbacks that no longer count: their replica is no owner
    /// any more, they are owners themselves, or they may have lost their hints. Those that have not
    /// answered yet are forgotten too, so that they are asked again in the new round.
    pub(super) fn forget_fallbacks(&mut self, cx: &Cx<'_>, holders: &[NodeId]) {
        let useful = |holder: &NodeId, owner: &mut NodeId| {
            let has_hint = self.hinted.contains(holder) && !cx.cluster.config.suspends(*holder);
            let keeps = *holder == cx.cluster.me || has_hint;
            keeps && holders.contains(owner) && !holders.contains(holder)
        };
        self.fallbacks.retain(useful);
        let fallbacks = &self.fallbacks;
        self.hinted.retain(|node| fallbacks.contains_key(node));
        let (stored, hinted) = (&self.stored, &self.hinted);
        self.durable
            .retain(|node| stored.contains(node) || hinted.contains(node));
    }

    fn is_kept(&self, owner: NodeId) -> bool {
        let mut kept = self
            .hinted
            .iter()
            .filter_map(|node| self.fallbacks.get(node));
        kept.any(|kept| *kept == owner)
    }

    /// (replicas that have the write or a hint for it, replicas that have it themselves). During a
    /// ring change both rings need a quorum of their own, so each number is the lower one of the
    /// two rings. In a ring with fewer than n nodes, all replicas together count as n.
    pub(super) fn counted(&self) -> (usize, usize) {
        let sets = [&self.plan.replicas, &self.plan.others];
        let (mut held, mut primaries) = (usize::MAX, usize::MAX);
        for set in sets.into_iter().filter(|set| !set.is_empty()) {
            let own = set.iter().filter(|node| self.stored.contains(node)).count();
            let kept = set
                .iter()
                .filter(|node| !self.stored.contains(node) && self.is_kept(**node));
            let n = usize::from(self.plan.bucket.info.n);
            let worth = |count: usize| if count == set.len() { n } else { count };
            held = held.min(worth(own + kept.count()));
            primaries = primaries.min(worth(own));
        }
        (held, primaries)
    }

    /// All nodes that have the write, or a hint with it.
    pub(super) fn everywhere(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.stored.union(&self.hinted).copied()
    }
}
