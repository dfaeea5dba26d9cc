//! The acknowledgements of a write, at most one from each node.

use quorate_model::{
    node_map::NodeMap,
    quorum::{Nodes, Quorum, SloppyFallbacks},
};
use quorate_ring::MemberId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ack {
    /// A replica has stored the record, and has synced it if `durable`.
    Replica { durable: bool },
    /// A fallback has synced a hint for the replica `owner`.
    Hint { owner: MemberId },
}

#[derive(Debug, Default)]
pub(crate) struct Acks(NodeMap<Ack>);

impl Acks {
    /// Whether the acknowledgements satisfy both W and PW.
    pub(super) fn satisfy_quorum(&self, quorum: &Quorum) -> bool {
        debug_assert!(
            self.acknowledging_nodes()
                .all(|node| self.has_replica_ack(node) == quorum.has_voter(node)),
            "only replicas count as replicas, and only other nodes as fallbacks"
        );
        let stored = |node| self.has_replica_ack(node);
        let hinted: Nodes = self.hint_holders().map(|(_, owner)| owner).collect();
        let is_met = quorum.is_met_with_fallbacks(stored, SloppyFallbacks::Replacing(&hinted));
        debug_assert!(!is_met || quorum.has_enough_primaries(stored), "a hint never satisfies PW");
        is_met
    }

    pub(super) fn insert(&mut self, node: MemberId, ack: Ack) {
        let earlier = self.0.insert(node, ack);
        assert!(earlier.is_none(), "a node counts once");
    }

    pub(super) fn retain(&mut self, keep: impl Fn(MemberId, Ack) -> bool) {
        self.0.retain(|node, ack| keep(*node, *ack));
    }

    pub(crate) fn has_replica_ack(&self, node: MemberId) -> bool {
        matches!(self.0.get(node), Some(Ack::Replica { .. }))
    }

    pub(super) fn is_hint_holder(&self, node: MemberId) -> bool {
        matches!(self.0.get(node), Some(Ack::Hint { .. }))
    }

    pub(crate) fn has_hint_for_owner(&self, owner: MemberId) -> bool {
        self.0.values().any(|ack| *ack == Ack::Hint { owner })
    }

    /// Returns each fallback that has a hint, with the replica for which the hint is meant.
    pub(crate) fn hint_holders(&self) -> impl Iterator<Item = (MemberId, MemberId)> {
        self.0.iter().filter_map(|(node, ack)| match ack {
            Ack::Replica { .. } => None,
            Ack::Hint { owner } => Some((*node, *owner)),
        })
    }

    /// Returns all nodes that have stored the write, as a record or as a hint.
    pub(crate) fn acknowledging_nodes(&self) -> impl Iterator<Item = MemberId> {
        self.0.keys().copied()
    }

    pub(crate) fn durable_nodes(&self) -> impl Iterator<Item = MemberId> {
        let acks = self.0.iter();
        acks.filter_map(|(node, ack)| (*ack != Ack::Replica { durable: false }).then_some(*node))
    }
}
