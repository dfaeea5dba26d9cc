//! Decides when a node reports that it is ready after its start.
//!
//! A ready node knows the buckets, and reads of a quorum succeed: its own copies count, and so do
//! those of a majority of the ring, whose clocks it has heard. The node does not wait for members
//! that are down. If there is no majority after `ready_wait`, it serves what it can.
//!
//! Not decided here: whether a process is registered (`registration`).

use quorate_ring::{NodeId, NodeUuid};

use crate::{lifecycle::directory::Directory, runtime::context::Cx};

/// If a majority is up but does not count yet, the node waits this many times `ready_wait`. Members
/// that are being rebuilt may take much longer.
const PATIENCE: u32 = 5;

impl Directory {
    /// True if the node is ready, or if it has waited long enough.
    pub(crate) fn has_waited_enough(&self, cx: &Cx<'_>) -> bool {
        let wait = cx.limits.ready_wait;
        let waited = |wait| self.registration.began + wait <= cx.now.mono;
        let founding = cx.cluster.config.directory(cx.cluster.me) == Some(NodeUuid::ANY);
        let known = self.registration.is_accepted() && (!founding || cx.must_rebuild());
        let registration = &self.registration;
        let counts = |node: &NodeId| registration.counting.contains(node);
        let has_quorum =
            known && cx.has_compared_clocks() && Self::is_majority(cx, counts, cx.replica.counts());
        let heard = |node: &NodeId| registration.heard.contains(node);
        let lacks_majority = waited(wait) && !Self::is_majority(cx, heard, true);
        // The buckets are part of the configuration, and members answer with their epoch.
        let knows_buckets = cx.cluster.config.epoch >= registration.newest;
        (knows_buckets && (has_quorum || lacks_majority)) || waited(wait * PATIENCE)
    }

    /// True if the matching members are a majority of the ring. `one` is the answer for this node.
    fn is_majority(cx: &Cx<'_>, is_one: impl Fn(&NodeId) -> bool, one: bool) -> bool {
        let members = cx.cluster.config.ring.members();
        let counted = members.iter().filter(|member| match member.id {
            id if id == cx.cluster.me => one,
            id => is_one(&id),
        });
        members.len() < 2 * counted.count()
    }

    /// Returns true if this node should ask `node` again: this node is not ready, and `node` last
    /// reported that its copies do not count towards quorums.
    pub(crate) fn is_asked_whether_it_counts(&self, cx: &Cx<'_>, node: NodeId) -> bool {
        !cx.cluster.ready && !self.registration.counting.contains(&node)
    }
}
