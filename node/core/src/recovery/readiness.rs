//! Decides when a node reports that it is ready after its start.
//!
//! A node is ready when it knows the buckets and quorum reads can succeed: its own copies and those of a
//! majority of the ring count towards read quorums, and it has compared clocks with a majority. The node does
//! not wait for members that are down. Without a majority, it reports ready after `registration_wait`.
//! A node is never ready before its cluster has formed, because its list of initial members may be wrong.
//!
//! Not decided here: whether a process is registered (`registration`).

use quorate_ring::MemberId;
use quorate_runtime::{cluster::has_formed, context::Cx};

use crate::recovery::state::Recovery;

/// If a majority is up but its copies do not count for reads yet, the node reports ready after this
/// many times `registration_wait`. It cannot wait for rebuilds of members, which may take much longer.
const READY_TIMEOUT_FACTOR: u32 = 5;

impl Recovery {
    /// True if the starting node may report that it is ready: quorum reads can succeed, or its wait
    /// has timed out.
    pub(crate) fn may_report_ready(&self, cx: &Cx<'_>) -> bool {
        if !has_formed(&cx.cluster.config) {
            return false;
        }
        let wait = cx.limits.registration_wait;
        let waited = |wait| self.registration.started_at + wait <= cx.now.mono;
        let copies = cx.copies();
        let is_registered =
            copies.is_registered_in_site() && (!copies.awaits_naming() || copies.must_rebuild());
        let registration = &self.registration;
        let counts = |node: &MemberId| registration.serving_reads.contains(node);
        let has_quorum = is_registered
            && cx.has_sampled_clock_majority()
            && Self::is_ring_or_site_majority(cx, counts, cx.copies().is_directory_current());
        let has_confirmed = |node: &MemberId| registration.confirmed_by.contains(node);
        let lacks_majority =
            waited(wait) && !Self::is_ring_or_site_majority(cx, has_confirmed, true);
        // The buckets are part of the cluster configuration, so ours must be as new as any member's.
        let knows_buckets = cx.cluster.config.epoch >= registration.newest_epoch;
        (knows_buckets && (has_quorum || lacks_majority)) || waited(wait * READY_TIMEOUT_FACTOR)
    }

    /// True if this node should send its ring to the initial member `node`, although it is not ready. After a
    /// total loss, the operator lets one node create the cluster anew, and the others wait for its ring. The
    /// delay lets a running cluster reject this node first.
    pub(crate) fn needs_member_to_form(&self, cx: &Cx<'_>, node: MemberId) -> bool {
        !has_formed(&cx.cluster.config)
            && cx.cluster.config.ring.member(node).is_some()
            && self.registration.started_at + cx.limits.registration_wait <= cx.now.mono
    }

    /// True if the members that satisfy `counts_peer` are a majority of the ring, or of a site that can work
    /// alone. `counts_self` says whether to count this node.
    fn is_ring_or_site_majority(
        cx: &Cx<'_>,
        counts_peer: impl Fn(&MemberId) -> bool,
        counts_self: bool,
    ) -> bool {
        let members = cx.cluster.config.ring.members();
        let counts = |node| {
            if node == cx.cluster.me { counts_self } else { counts_peer(&node) }
        };
        let counted = members.iter().filter(|member| counts(member.id));
        members.len() < 2 * counted.count() || cx.cluster.has_local_site_majority(counts)
    }

    /// Returns true if this node should ask `node` again: this node is not ready, and `node` last
    /// reported that its copies do not count towards quorums.
    pub(crate) fn should_poll_peer_readiness(&self, cx: &Cx<'_>, node: MemberId) -> bool {
        !cx.cluster.ready && !self.registration.serving_reads.contains(&node)
    }
}
