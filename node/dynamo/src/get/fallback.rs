//! Sloppy quorums for reads: lets a fallback node respond in place of an unavailable replica.
//!
//! A fallback can substitute for a replica that is unreachable, has been unresponsive for a long time,
//! or has returned but may still be missing records. It cannot substitute for a replica whose record is
//! corrupt, and it never counts towards the primary read quorum, PR.
//!
//! Fallbacks store only the writes that replicas missed, so they can prove that a value exists but not
//! that a key is absent. If only fallbacks respond and none has a value, the read fails with
//! `unavailable` instead of reporting "not found".

use quorate_model::{quorum::Quorum, versions::VersionSet};
use quorate_ring::MemberId;
use quorate_runtime::context::Cx;
use quorate_wire::{ErrorBody, ErrorCode};

use super::{coordinator_state::ReadCoordinator, replica_call::FetchResult};

/// True if the merged responses contain a value that is neither deleted nor expired.
pub(super) fn has_live_value(cx: &Cx<'_>, merged: &VersionSet) -> bool {
    let now_ms = cx.cluster_time_ms().unwrap_or(0);
    merged.live_values(now_ms).next().is_some()
}

impl ReadCoordinator {
    /// True if a node is unreachable, has timed out, or sent a response that does not count for the quorum.
    pub(super) fn is_node_unavailable(&self, cx: &Cx<'_>, node: MemberId) -> bool {
        match self.calls.response(node) {
            Some(FetchResult::Copy { counts, .. } | FetchResult::Confirmed { counts }) => !counts,
            Some(FetchResult::Failed) => false,
            None if self.calls.was_called(node)
                && self.timers.are_replicas_overdue(cx.now.mono) =>
            {
                true
            }
            None => !cx.cluster.can_reach(node),
        }
    }

    /// Returns how many fallback responses may count: at most one for each unavailable replica, and only as
    /// many as the other replicas cannot supply.
    fn usable_fallback_count(&self, cx: &Cx<'_>) -> usize {
        if !self.rules.sloppy {
            return 0;
        }
        // A replica listed in `fallbacks` has responded, but its data is not trusted. Treat it as
        // unavailable; its response counts as a fallback's.
        let is_replaceable =
            |node| self.counted_as_fallbacks.contains(&node) || self.is_node_unavailable(cx, node);
        let replaceable = self
            .quorum
            .voters()
            .filter(|node| !self.has_node_failed(*node) && is_replaceable(*node));
        let allowed = self
            .quorum
            .fallbacks_needed(|node| !self.has_node_failed(node) && !is_replaceable(node));
        allowed.min(replaceable.count())
    }

    /// If this node reaches no majority, counts a replica's untrusted response as a fallback's, and returns
    /// true. Otherwise reads would fail on the minority side of a network partition after a restart, because
    /// the replica cannot register its data directory until the partition heals.
    pub(super) fn count_untrusted_copy_in_minority(&mut self, cx: &Cx<'_>, node: MemberId) -> bool {
        let is_taken = self.rules.sloppy
            && !self.counted_as_fallbacks.contains(&node)
            && !cx.cluster.can_reach_majority();
        if is_taken {
            self.counted_as_fallbacks.push(node);
        }
        is_taken
    }

    /// Returns how many more responses the read needs.
    pub(super) fn responses_still_needed(&self, cx: &Cx<'_>) -> usize {
        if self.is_corruption_recovery() {
            let everybody = self.quorum.voters().chain(self.counted_as_fallbacks.iter().copied());
            return Quorum::requiring_all(everybody)
                .votes_missing(|node| node == cx.cluster.me || self.counts_for_quorum(node));
        }
        let lacking = self.quorum.votes_missing(|node| self.counts_as_replica(node));
        if self.counted_as_fallbacks.is_empty() {
            return lacking;
        }
        let usable_fallbacks = self.fallback_response_count().min(self.usable_fallback_count(cx));
        lacking.saturating_sub(usable_fallbacks).max(usize::from(self.needs_value_from_fallback()))
    }

    /// True if only fallbacks have responded, and the caller relies on a "not found" result. Fallbacks cannot
    /// prove that a key is absent, so the read then succeeds only if one of them has a value.
    pub(super) fn cannot_prove_absence(&self) -> bool {
        self.rules.must_prove_absence && self.replica_response_count() == 0
    }

    /// True if the read can succeed only with a value from a fallback, and no node has sent a value.
    pub(super) fn needs_value_from_fallback(&self) -> bool {
        let has_value = |versions: &VersionSet| versions.live_values(0).next().is_some();
        self.cannot_prove_absence() && !self.fetched_version_sets().any(has_value)
    }

    /// Returns the reachable fallbacks in the sites that this read covers.
    pub(super) fn reachable_fallbacks(&self, cx: &Cx<'_>) -> Vec<MemberId> {
        cx.cluster.reachable_fallbacks(&self.record_key, self.quorum.owners())
    }

    /// Returns the next fallback to contact, if another fallback response could count.
    pub(super) fn next_fallback(&self, cx: &Cx<'_>) -> Option<MemberId> {
        let needed = match self.usable_fallback_count(cx) {
            0 => 0,
            // A write uses up to one fallback for each owner, and any of these fallbacks may hold a value.
            _ if self.needs_value_from_fallback() => self.quorum.owners().len(),
            usable_fallbacks => usable_fallbacks,
        };
        if self.fallback_response_count() >= needed {
            return None;
        }
        let mut fallbacks = self.reachable_fallbacks(cx).into_iter();
        fallbacks.find(|node| !self.calls.was_called(*node))
    }

    /// Returns the error for a read to which only fallbacks responded, none of them with a value.
    pub(super) fn no_value_on_fallbacks_error(&self, cx: &Cx<'_>) -> ErrorBody {
        let message = format!(
            "no replica of key {} responded to {} (replicas: {}), so it is unknown whether the \
             key exists. Try again later, or try another node. A blind write, without a context, \
             is still possible",
            self.record_key,
            cx.cluster.member_name(cx.cluster.me),
            cx.cluster.node_names(self.quorum.owners().iter().copied()).join(", "),
        );
        ErrorBody::new(ErrorCode::Unavailable, message)
    }
}
