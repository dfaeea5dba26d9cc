//! Tracks which nodes outside the ring hold no records or hints. Tombstone GC waits for all others.
//!
//! A node reports that it is empty only while it runs, and an operator stops it soon after it has left the
//! ring. Members therefore store the fact in their member list, and pass it on to each other.
//!
//! An empty node stays empty until it enters the ring, because it merges nothing before then. So the fact is
//! dated with an epoch, and holds for as long as the node cannot have been in the ring since. If its
//! directory is restored from a backup, it holds only data that it has already handed off.

use quorate_ring::{ClusterConfig, MemberId, Ring, RingEpoch};

use super::{Cluster, is_ring_member};
use crate::{effect::outbox::Outbox, message::ring_change::RingChangeProgress};

/// True if a node that was outside the ring at `epoch` has certainly stayed outside up to `config`.
fn has_stayed_outside(config: &ClusterConfig, node: MemberId, epoch: RingEpoch) -> bool {
    let may_have_missed_a_change =
        epoch.get().saturating_add(1) < config.epoch.get() && epoch <= config.base_epoch;
    epoch <= config.epoch && !may_have_missed_a_change && !is_ring_member(config, node)
}

impl Cluster {
    /// True if `node` is outside the ring, and is known to hold no records or hints.
    pub fn is_empty_nonmember(&self, node: MemberId) -> bool {
        self.empty_nonmembers.contains(&node)
    }

    /// Returns any node outside the ring that may still hold records or hints.
    pub fn nonmember_with_data(&self) -> Option<MemberId> {
        let config = &self.config;
        let pending = self.pending_members.keys().copied();
        // An unadmitted node cannot report, and must not be able to block tombstone GC by asking to join.
        let pending = pending.filter(|node| !self.is_unadmitted(*node));
        let former = config.old_ring.iter().flat_map(Ring::members);
        let former = former.map(|member| member.id);
        let mut outside = pending.chain(former.filter(|node| !config.dead.contains(node)));
        outside.find(|node| !is_ring_member(config, *node) && !self.is_empty_nonmember(*node))
    }

    /// Records whether a node outside the ring is empty, according to its own report.
    pub fn record_whether_empty(
        &mut self,
        out: &mut Outbox,
        node: MemberId,
        report: &RingChangeProgress,
    ) {
        if report.epoch != self.config.epoch.get() || !self.is_known_node(node) {
            return;
        }
        let has_changed = if report.is_cleaned_up {
            !is_ring_member(&self.config, node) && self.empty_nonmembers.insert(node)
        } else {
            self.empty_nonmembers.remove(&node)
        };
        if has_changed {
            self.persist_member_list(out);
        }
    }

    /// Merges the statement of a stored or received member list that `node` was empty at `epoch`. Returns
    /// true if that is news. For a running node, only its own reports count.
    pub(super) fn merge_empty_nonmember(&mut self, node: MemberId, epoch: RingEpoch) -> bool {
        node != self.me
            && self.is_known_node(node)
            && !self.is_confirmed_alive_by_gossip(node)
            && has_stayed_outside(&self.config, node, epoch)
            && self.empty_nonmembers.insert(node)
    }

    /// Forgets the nodes that may have entered the ring since the configuration `before`.
    pub(super) fn revalidate_empty_nonmembers(&mut self, before: &ClusterConfig) {
        self.empty_nonmembers.retain(|node| has_stayed_outside(&self.config, *node, before.epoch));
    }
}
