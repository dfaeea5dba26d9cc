//! Read repair, the second phase of a read: sends the merged result to the replicas that returned stale
//! data (Dynamo, section 5).
//!
//! Replicas merge a repair into their own record, so a repair cannot overwrite a newer write.
//!
//! A majority read waits for repair if a later majority read could otherwise miss its result. Any
//! sufficiently large set of replicas will do. If one replica is unresponsive or rejects the repair,
//! for example because its disk is full, the coordinator tries another, which may already have the
//! result. If full or slow disks leave too few replicas, a sloppy read responds without this guarantee.
//!
//! A read can also recover the coordinator's own corrupt record, but only if every other replica has
//! responded since the corruption was detected.

use std::collections::BTreeSet;

use bytes::Bytes;
use litemap::LiteMap;
use quorate_model::{
    quorum::SloppyFallbacks,
    storage::format::{self, Record},
    versions::{VersionSet, VersionVector},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::{
        internal_message::RepairFailure,
        observability_event::{CoveragePoint, Event},
    },
    operation_table::StepOutcome,
    read_repair::MergedRecordForRepair,
    replica::{CorruptionId, IncomingMerge, Job, JobRequester},
};
use quorate_wire::{ErrorBody, ErrorCode, Limit};

use super::{
    coordinator_state::ReadCoordinator, fallback::has_live_value, replica_call::FetchResult,
};

/// Which replicas a read repairs, and whether it waits for them.
#[derive(Debug, Default)]
pub(super) struct RepairPlan {
    /// The replicas that already have the merged record.
    up_to_date: BTreeSet<MemberId>,
    /// The replicas that need the merged record.
    stale: Vec<MemberId>,
    /// The corruption of the local record that the merged record replaces.
    corruption: Option<CorruptionId>,
    /// True if a later majority read could miss the result, unless this read waits for its repairs.
    pub(super) is_blocking: bool,
}

impl RepairPlan {
    pub(super) fn new(
        cx: &Cx<'_>,
        read: &ReadCoordinator,
        merged: &VersionSet,
        corruption: Option<CorruptionId>,
    ) -> Self {
        let Self { mut up_to_date, mut stale, .. } =
            compare_responses(read.replica_responses(merged), merged);
        if corruption.is_some() && !stale.contains(&cx.cluster.me) {
            up_to_date.remove(&cx.cluster.me);
            stale.push(cx.cluster.me);
        }
        // Only a read served by a majority of the owners guarantees that later reads see its result. A read
        // that needed fallback nodes does not, so it need not wait for its repairs.
        let majority =
            read.quorum.is_majority() && read.quorum.is_met(|node| read.counts_as_replica(node));
        let is_blocking = majority
            && !merged.version_vector().is_empty()
            && !read.repair_quorum.is_met(|node| up_to_date.contains(&node));
        if is_blocking {
            stale.extend(
                read.replicas_only_in_second_ring(cx)
                    .filter(|node| !up_to_date.contains(node) && !read.has_responded(*node)),
            );
        }
        debug_assert!(
            stale.iter().all(|node| !up_to_date.contains(node)),
            "a replica that needs repair does not count as having the result"
        );
        Self { up_to_date, stale, corruption, is_blocking }
    }

    /// Sends the merged record to the stale replicas.
    pub(super) fn send(&self, cx: &mut Cx<'_>, read: &mut ReadCoordinator, merged: &VersionSet) {
        if !self.stale.is_empty() {
            let repair =
                Repair { merged, is_blocking: self.is_blocking, corruption: self.corruption };
            repair.send(cx, read, &self.stale);
        }
    }
}

/// Compares each replica's response with `merged`, the merge of all responses. A response of `None` means
/// that the replica has no record.
fn compare_responses<'a>(
    responses: impl IntoIterator<Item = (MemberId, Option<&'a VersionSet>)>,
    merged: &VersionSet,
) -> RepairPlan {
    let mut plan = RepairPlan::default();
    for (node, response) in responses {
        let is_current = match response {
            Some(versions) => same_versions_and_vector(versions, merged),
            None => merged.version_vector().is_empty(),
        };
        if is_current {
            plan.up_to_date.insert(node);
        } else {
            plan.stale.push(node);
        }
    }
    plan
}

/// True if two states have the same versions and the same version vector.
fn same_versions_and_vector(a: &VersionSet, b: &VersionSet) -> bool {
    let dots = |(dot, _)| dot;
    a.version_vector() == b.version_vector() && a.siblings().map(dots).eq(b.siblings().map(dots))
}

/// The result of a read, on its way to stale replicas.
#[derive(Debug)]
struct Repair<'a> {
    merged: &'a VersionSet,
    /// True if the read is notified when a replica has stored or rejected the repair.
    is_blocking: bool,
    /// The corruption of the local record that the repair replaces.
    corruption: Option<CorruptionId>,
}

impl Repair<'_> {
    fn send(&self, cx: &mut Cx<'_>, read: &mut ReadCoordinator, nodes: &[MemberId]) {
        let bytes =
            format::encode(&read.record_key, &Record::from_version_set(self.merged.clone()));
        for &node in nodes {
            if node == cx.cluster.me {
                self.submit_locally(cx, read, &bytes);
            } else {
                self.send_to_peer(cx, read, node, &bytes);
            }
        }
    }

    fn send_to_peer(&self, cx: &mut Cx<'_>, read: &ReadCoordinator, node: MemberId, bytes: &Bytes) {
        let record = MergedRecordForRepair {
            record_key: &read.record_key,
            merged: self.merged,
            bytes,
            gc_epoch: read.gc_epoch,
        };
        let waiter = self.is_blocking.then_some(read.handle);
        let rpc_timeout = cx.rpc_timeout(node);
        cx.repairs.start_replica_repair(cx.cluster, cx.out, node, record, waiter, rpc_timeout);
    }

    fn submit_locally(&self, cx: &mut Cx<'_>, read: &mut ReadCoordinator, bytes: &Bytes) {
        let job = Job::Merge(IncomingMerge {
            incoming: self.merged.clone(),
            base: VersionVector::new(),
            bytes: Some(bytes.clone()),
            repairs_corruption: self.corruption,
            gc_epoch: read.gc_epoch,
            may_vote: false,
            is_known_absent: false,
            overwrite: None,
        });
        cx.out.emit_event(Event::ReadRepair { replica: cx.cluster.me, blocking: self.is_blocking });
        let caller = if self.is_blocking {
            read.local_repairs.on_submitted();
            JobRequester::Op(read.handle)
        } else {
            JobRequester::Nobody
        };
        cx.submit_job_for_requester(caller, &read.record_key, job);
    }
}

/// A read whose result is fixed, and that waits until enough replicas have stored the result.
#[derive(Debug)]
pub(super) struct RepairPhase {
    merged: VersionSet,
    /// The replicas that are known to have `merged`.
    up_to_date: BTreeSet<MemberId>,
    /// Replicas that rejected the repair, and why.
    rejections: LiteMap<MemberId, RepairFailure>,
}

impl RepairPhase {
    /// Sends the repairs of a blocking plan, and begins to wait for them.
    pub(super) fn start(
        cx: &mut Cx<'_>,
        read: &mut ReadCoordinator,
        plan: RepairPlan,
        merged: VersionSet,
    ) -> Self {
        let RepairPlan { up_to_date, stale, .. } = &plan;
        // A replica is often stale because its disk is slow. Another one may already have the record.
        let wait_for = |node: &MemberId| {
            if cx.should_avoid_node(*node) && read.fastest_uncalled_replica(cx).is_some() {
                cx.limits.replica_timeout_min
            } else {
                cx.rpc_timeout(*node)
            }
        };
        let rpc_timeout = stale.iter().map(wait_for).max();
        let rpc_timeout = rpc_timeout.unwrap_or(cx.limits.replica_timeout_max);
        let is_enough =
            read.repair_quorum.is_met(|node| up_to_date.contains(&node) || stale.contains(&node));
        plan.send(cx, read, &merged);
        if !read.counted_as_fallbacks.is_empty() {
            cx.out.emit_event(Event::Covered(CoveragePoint::ReadOutranFallback));
        }
        read.timers.set_retry_at(cx.now.mono + rpc_timeout);
        read.timers.schedule_check(cx.now.mono, None);
        // During a ring change, the second ring's quorum may need a replica that was not read.
        if !is_enough {
            read.fetch_from_next_replica(cx);
        }
        Self { merged, up_to_date: plan.up_to_date, rejections: LiteMap::new() }
    }

    /// Records that a replica holds the result, and responds if enough replicas do.
    pub(super) fn on_stored(
        &mut self,
        cx: &mut Cx<'_>,
        read: &mut ReadCoordinator,
        node: MemberId,
    ) -> StepOutcome {
        self.up_to_date.insert(node);
        if read.repair_quorum.is_met(|node| self.up_to_date.contains(&node)) {
            return read.finish(cx, Ok(&self.merged));
        }
        self.finish_if_blocked(cx, read).unwrap_or_else(|| read.next_wakeup())
    }

    /// Handles a rejected repair by asking another replica, which may hold the result instead.
    pub(super) fn on_rejected(
        &mut self,
        cx: &mut Cx<'_>,
        read: &mut ReadCoordinator,
        node: MemberId,
        why: RepairFailure,
    ) -> StepOutcome {
        self.rejections.insert(node, why);
        read.fetch_from_next_replica(cx);
        self.finish_if_blocked(cx, read).unwrap_or_else(|| read.next_wakeup())
    }

    /// Handles a response that is too late to change the result. Its replica either holds the result
    /// already, or is repaired too.
    pub(super) fn on_late_response(
        &mut self,
        cx: &mut Cx<'_>,
        read: &mut ReadCoordinator,
        node: MemberId,
    ) -> StepOutcome {
        let Some(copy) = read.calls.response(node).and_then(FetchResult::fetched_copy) else {
            read.fetch_from_next_replica(cx);
            return read.next_wakeup();
        };
        if !read.is_repairable_replica(node) {
            return read.next_wakeup();
        }
        let holds = |versions: &VersionSet| {
            versions.subsumes_state(&self.merged)
                && !read.replica_has_expired_value(versions, &self.merged)
        };
        if copy.version_set().is_some_and(holds) {
            return self.on_stored(cx, read, node);
        }
        self.send_repairs(cx, read, &[node]);
        read.next_wakeup()
    }

    /// Tries another replica if the repairs are overdue.
    pub(super) fn on_timeout(&self, cx: &mut Cx<'_>, read: &mut ReadCoordinator) {
        let now = cx.now.mono;
        if read.timers.is_retry_due(now) && !read.fetch_from_next_replica(cx) {
            self.resend_repairs(cx, read);
        }
        read.resend_after_stale_gc_epoch(cx);
        read.timers.schedule_check(now, None);
    }

    /// Resends the repairs once all replicas have been tried. Messages may have been lost, and a replica that
    /// rejected a repair may now have capacity.
    fn resend_repairs(&self, cx: &mut Cx<'_>, read: &mut ReadCoordinator) {
        read.resend_to_unresponsive(cx);
        let lacks =
            |node: &&MemberId| read.has_responded(**node) && !self.up_to_date.contains(node);
        let mut lacking: Vec<MemberId> =
            read.quorum.owners().iter().filter(lacks).copied().collect();
        lacking.extend(
            read.replicas_only_in_second_ring(cx).filter(|node| !self.up_to_date.contains(node)),
        );
        let pause = lacking.iter().map(|node| cx.rpc_timeout(*node) * 2).max();
        if let Some(pause) = pause {
            read.timers.set_retry_at(cx.now.mono + pause + cx.jitter(pause));
        }
        self.send_repairs(cx, read, &lacking);
    }

    fn send_repairs(&self, cx: &mut Cx<'_>, read: &mut ReadCoordinator, nodes: &[MemberId]) {
        Repair { merged: &self.merged, is_blocking: true, corruption: None }.send(cx, read, nodes);
    }

    /// Ends a sloppy read whose result cannot be stored on enough replicas: their disks are full, or their
    /// repairs are overdue while another replica is unreachable or full. Sloppy writes succeed in these
    /// states, so their values must be readable too. The blocked replicas count as fallbacks, which tells the
    /// client that a later read may return older data. Returns `None` if enough other replicas may still
    /// store the result, or if the read needs a blocked replica for PR or to report "not found".
    pub(super) fn finish_if_blocked(
        &self,
        cx: &mut Cx<'_>,
        read: &mut ReadCoordinator,
    ) -> Option<StepOutcome> {
        let Self { merged, up_to_date, rejections } = self;
        let is_full = |node| {
            let rejection = rejections.get(&node);
            matches!(rejection, Some(RepairFailure::Limit(Limit::DiskFull)))
        };
        let is_overdue = read.timers.are_replicas_overdue(cx.now.mono)
            && read.quorum.voters().any(|node| !cx.cluster.can_reach(node) || is_full(node));
        let blocked: Vec<MemberId> = read
            .fetched_copies()
            .map(|(node, _)| node)
            .filter(|node| read.counts_as_replica(*node) && !up_to_date.contains(node))
            .filter(|node| is_overdue || is_full(*node))
            .collect();
        // The read may end before a failure is detected, so an overdue response also rules a node out.
        let is_away = |node| {
            !cx.cluster.can_reach(node)
                || read.calls.response(node).is_none() && read.is_node_unavailable(cx, node)
        };
        let may_hold =
            |node| up_to_date.contains(&node) || !blocked.contains(&node) && !is_away(node);
        let is_primary = |node| read.counts_as_replica(node) && !blocked.contains(&node);
        let needs_primary = read.rules.must_prove_absence && !has_live_value(cx, merged);
        // If the other replicas meet the quorum, the response would still promise a monotonic read.
        if !read.rules.sloppy
            || needs_primary && !read.quorum.voters().any(is_primary)
            || read.repair_quorum.is_met(may_hold)
            || read.quorum.is_met(is_primary)
            || !read.quorum.is_met_with_fallbacks(is_primary, SloppyFallbacks::Replacing(&blocked))
        {
            return None;
        }
        read.counted_as_fallbacks.extend(blocked);
        Some(read.finish(cx, Ok(merged)))
    }

    /// Returns the error for a result that too few replicas had stored by the deadline.
    pub(super) fn timeout_error(&self, cx: &Cx<'_>, read: &ReadCoordinator) -> ErrorBody {
        let rejected = self
            .rejections
            .iter()
            .map(|(node, why)| format!("{}: {why}", cx.cluster.member_name(*node)));
        let mut errors: Vec<String> = rejected.collect();
        let down = read.repair_quorum.missing_voters(|node| cx.cluster.can_reach(node));
        errors.extend(down.map(|node| format!("{}: unreachable", cx.cluster.member_name(node))));
        let message = format!(
            "replicas of key {} differ, and fewer than {} of {} could be brought up to date in time \
             ({}). Check these replicas, and try again. A lower r may return stale data",
            read.record_key,
            read.repair_quorum.votes_needed(),
            read.quorum.owners().len(),
            errors.join(", "),
        );
        ErrorBody::new(ErrorCode::Unavailable, message)
    }
}

impl ReadCoordinator {
    /// Returns the reachable replicas that are only in the second ring of a ring change, and serve no reads.
    fn replicas_only_in_second_ring(&self, cx: &Cx<'_>) -> impl Iterator<Item = MemberId> {
        self.repair_quorum
            .voters()
            .filter(|node| !self.quorum.has_voter(*node) && cx.cluster.can_reach(*node))
    }

    /// Returns the responses of repairable nodes, which excludes fallbacks. For a feed, a record that still
    /// has an expired value removed from `merged` is treated as missing, so that it gets repaired.
    fn replica_responses(
        &self,
        merged: &VersionSet,
    ) -> impl Iterator<Item = (MemberId, Option<&VersionSet>)> {
        let of_replicas =
            self.fetched_copies().filter(|(node, _)| self.is_repairable_replica(*node));
        of_replicas.map(move |(node, copy)| {
            let is_usable = |found: &&VersionSet| !self.replica_has_expired_value(found, merged);
            (node, copy.version_set().filter(is_usable))
        })
    }

    fn is_repairable_replica(&self, node: MemberId) -> bool {
        !self.counted_as_fallbacks.contains(&node) && self.repair_quorum.has_voter(node)
    }

    /// True if the read is for a feed, and a replica still has an expired value that `merged` has removed.
    /// A feed shows such values, so a later page could bring it back.
    fn replica_has_expired_value(&self, versions: &VersionSet, merged: &VersionSet) -> bool {
        let is_removed = |dot| merged.sibling(dot).is_some_and(|sibling| sibling.value.is_none());
        !self.nodes_that_reported_change().is_empty()
            && versions.siblings().any(|(dot, sibling)| sibling.value.is_some() && is_removed(dot))
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::versions::fixtures::{dot_allocator, put};

    use super::*;

    /// Returns for each response whether its replica is repaired.
    fn repaired<const N: usize>(responses: [Option<&VersionSet>; N]) -> [bool; N] {
        let mut merged = VersionSet::new();
        for response in responses.into_iter().flatten() {
            merged.merge(response);
        }
        let nodes: [_; N] = std::array::from_fn(|at| MemberId::new(at.try_into().unwrap()));
        let plan = compare_responses(nodes.into_iter().zip(responses), &merged);
        let stale = nodes.map(|node| plan.stale.contains(&node));
        assert_eq!(stale, nodes.map(|node| !plan.up_to_date.contains(&node)));
        stale
    }

    #[test]
    fn read_repair_updates_replicas_that_missed_a_put_or_delete() {
        let old = put(None, &mut dot_allocator(1), 1, &[], Some("old"));
        for value in [Some("new"), None] {
            let new = put(Some(&old), &mut dot_allocator(2), 2, &[&old], value);
            assert_eq!(repaired([Some(&old), Some(&new), None]), [true, false, true]);
        }
    }

    #[test]
    fn read_repair_updates_both_replicas_of_concurrent_versions() {
        let [a, b] =
            [1, 2].map(|node| put(None, &mut dot_allocator(node), node.into(), &[], Some("v")));
        assert_eq!(repaired([Some(&a), Some(&b)]), [true, true]);
    }

    #[test]
    fn read_repair_skips_equal_replicas_and_absent_keys() {
        let record = put(None, &mut dot_allocator(1), 1, &[], Some("v"));
        assert_eq!(repaired([Some(&record), Some(&record)]), [false, false]);
        assert_eq!(repaired([None, None]), [false, false]);
    }
}
