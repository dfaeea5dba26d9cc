//! Read repair: sends the merged result of a read to the replicas that returned stale data (Dynamo,
//! section 5).
//!
//! Replicas merge a repair into their own record, so a repair cannot overwrite a newer write.
//!
//! A majority read waits for repair if a later majority read could otherwise miss its result. Any
//! sufficiently large set of replicas will do. If one replica is unresponsive or rejects the repair,
//! for example because its disk is full, the coordinator tries another, which may already have the
//! result. If full or slow disks leave too few replicas, a sloppy read responds without this guarantee
//! (`fallback`).
//!
//! A read can also recover the coordinator's own corrupt record, but only if every other replica has
//! responded since the corruption was detected.

use std::collections::BTreeSet;

use bytes::Bytes;
use litemap::LiteMap;
use quorate_ring::NodeId;
use quorate_wire::{ErrorBody, ErrorCode};

use super::{FetchResult, FetchedCopy, ReadOp, ReadPhase};
use crate::{
    effect::{
        internal_message::RepairFailure,
        observability_event::{CoveragePoint, Event},
    },
    model::{
        quorum::Quorum,
        versions::{VersionSet, VersionVector},
    },
    replica::{IncomingMerge, Job, JobRequester},
    runtime::{
        context::Cx,
        operation_table::{Operation as _, StepOutcome},
        read_repair::MergedRecordForRepair,
    },
    storage::format::{self, Record},
};

/// Compares each replica's response with `merged`, the merge of all responses. A response of `None` means
/// that the replica has no record.
fn plan_repair<'a>(
    responses: impl IntoIterator<Item = (NodeId, Option<&'a VersionSet>)>,
    merged: &VersionSet,
) -> RepairPlan {
    let mut plan = RepairPlan::default();
    for (node, response) in responses {
        let is_current = match response {
            Some(versions) => same_versions_and_vector(versions, merged),
            None => merged.version_vector().is_empty(),
        };
        if is_current {
            plan.holders.insert(node);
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

#[derive(Debug, Default)]
struct RepairPlan {
    /// The replicas that already have the merged record.
    holders: BTreeSet<NodeId>,
    /// The replicas that need the merged record.
    stale: Vec<NodeId>,
}

impl ReadOp {
    /// Repairs the replicas whose responses lack part of `merged`. The read waits for these repairs
    /// if a later majority read might otherwise miss its result.
    pub(super) fn repair_and_reply(&mut self, cx: &mut Cx<'_>, merged: VersionSet) -> StepOutcome {
        let RepairPlan { mut holders, mut stale } =
            plan_repair(self.replica_responses(&merged), &merged);
        let recovery = self.can_recover_local_record(cx);
        if recovery && !stale.contains(&cx.cluster.me) {
            holders.remove(&cx.cluster.me);
            stale.push(cx.cluster.me);
        }
        // Only a read served by a majority of the owners guarantees that later reads see its result. A read
        // that needed fallback nodes does not, so it need not wait for its repairs.
        let majority =
            self.quorum.is_majority() && self.quorum.is_met(|node| self.counts_as_replica(node));
        let blocking = majority
            && !merged.version_vector().is_empty()
            && !self.repair_quorum.is_met(|node| holders.contains(&node));
        if blocking {
            stale.extend(
                self.replicas_only_in_second_ring(cx)
                    .filter(|node| !holders.contains(node) && !self.has_responded(*node)),
            );
        }
        debug_assert!(
            stale.iter().all(|node| !holders.contains(node)),
            "a replica that needs repair does not count as having the result"
        );
        if stale.is_empty() && !blocking {
            return self.finish_read(cx, Ok(&merged));
        }
        let record = Record::from_version_set(merged.clone());
        let bytes = format::encode(&self.record_key, &record);
        // A replica is often stale because its disk is slow. Another one may already have the record.
        let wait_for = |node: &NodeId| {
            if cx.should_avoid_node(*node) && self.fastest_uncalled_replica(cx).is_some() {
                cx.limits.replica_timeout_min
            } else {
                cx.rpc_timeout(*node)
            }
        };
        let rpc_timeout = stale.iter().map(wait_for).max();
        let rpc_timeout = rpc_timeout.unwrap_or(cx.limits.replica_timeout_max);
        let is_enough =
            self.repair_quorum.is_met(|node| holders.contains(&node) || stale.contains(&node));
        for node in stale {
            self.repair_one_replica(cx, node, &merged, &bytes, blocking, recovery);
        }
        if blocking {
            if !self.fallbacks.is_empty() {
                cx.out.emit_event(Event::Covered(CoveragePoint::ReadOutranFallback));
            }
            self.phase = ReadPhase::Repairing { merged, holders, rejections: LiteMap::new() };
            self.retry_at = cx.now.mono + rpc_timeout;
            self.wake_at = self.next_retry_or_fallback_at(cx.now.mono);
            // During a ring change, the second ring's quorum may need a replica that was not read.
            if !is_enough {
                self.fetch_from_next_replica(cx);
            }
            return self.wait_for_next_timeout();
        }
        self.finish_read(cx, Ok(&merged))
    }

    /// Sends the merged record to one replica. If `blocking`, this read is notified when the repair
    /// succeeds or fails.
    pub(super) fn repair_one_replica(
        &mut self,
        cx: &mut Cx<'_>,
        node: NodeId,
        merged: &VersionSet,
        bytes: &Bytes,
        blocking: bool,
        recovery: bool,
    ) {
        if node != cx.cluster.me {
            let record = MergedRecordForRepair {
                record_key: &self.record_key,
                merged,
                bytes,
                gc_epoch: self.gc_epoch,
            };
            let waiter = blocking.then_some(self.handle);
            let rpc_timeout = cx.rpc_timeout(node);
            cx.repairs.start_replica_repair(cx.cluster, cx.out, node, record, waiter, rpc_timeout);
            return;
        }
        let job = Job::Merge(IncomingMerge {
            incoming: merged.clone(),
            base: VersionVector::new(),
            bytes: Some(bytes.clone()),
            repairs_corruption: self.corruption_id.filter(|_| recovery),
            gc_epoch: self.gc_epoch,
            may_vote: false,
            is_known_absent: false,
        });
        cx.out.emit_event(Event::ReadRepair { replica: node, blocking });
        let caller = if blocking {
            self.local_repairs += 1;
            JobRequester::Op(self.handle)
        } else {
            JobRequester::Nobody
        };
        cx.submit_job_for_requester(caller, &self.record_key, job);
    }

    /// Returns the reachable replicas that are only in the second ring of a ring change, and serve no reads.
    fn replicas_only_in_second_ring(&self, cx: &Cx<'_>) -> impl Iterator<Item = NodeId> {
        self.repair_quorum
            .voters()
            .filter(|node| !self.quorum.has_voter(*node) && cx.cluster.can_reach(*node))
    }

    /// Returns the responses of repairable nodes, which excludes fallbacks. For a feed, a record that still
    /// has an expired value removed from `merged` is treated as missing, so that it gets repaired.
    fn replica_responses(
        &self,
        merged: &VersionSet,
    ) -> impl Iterator<Item = (NodeId, Option<&VersionSet>)> {
        let of_replicas =
            self.fetched_copies().filter(|(node, _)| self.is_repairable_replica(*node));
        of_replicas.map(move |(node, copy)| {
            let is_usable = |found: &&VersionSet| !self.replica_has_expired_value(found, merged);
            (node, copy.version_set().filter(is_usable))
        })
    }

    fn is_repairable_replica(&self, node: NodeId) -> bool {
        !self.fallbacks.contains(&node) && self.repair_quorum.has_voter(node)
    }

    /// True if the read is for a feed, and a replica still has an expired value that `merged` has removed.
    /// A feed shows such values, so a later page could bring it back.
    fn replica_has_expired_value(&self, versions: &VersionSet, merged: &VersionSet) -> bool {
        let is_removed =
            |dot| merged.siblings().any(|(of, sibling)| of == dot && sibling.value.is_none());
        !self.nodes_that_reported_change().is_empty()
            && versions.siblings().any(|(dot, sibling)| sibling.value.is_some() && is_removed(dot))
    }

    /// True if the local record is corrupt, and every other replica, in every site, has responded since.
    fn can_recover_local_record(&self, cx: &Cx<'_>) -> bool {
        // A former owner's cleanup may have ended, and nothing would then remove a recovered record.
        self.is_local_suspect
            && self.corruption_id.is_some()
            && cx.cluster.is_owned_here(&self.record_key)
            && Quorum::requiring_all(cx.cluster.owners(&self.record_key))
                .is_met(|node| node == cx.cluster.me || self.counts_as_replica(node))
    }

    /// Handles the completion of a repair of the local record.
    pub(super) fn on_local_repair_done(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        assert!(
            self.outdated_repairs <= self.local_repairs,
            "outdated repairs are among the pending ones"
        );
        self.local_repairs = self.local_repairs.saturating_sub(1);
        if self.outdated_repairs > 0 {
            self.outdated_repairs -= 1;
            return self.wait_for_next_timeout();
        }
        self.on_repair_done(cx, cx.cluster.me)
    }

    /// Records that a replica holds the result, and replies if enough replicas do.
    pub(super) fn on_repair_done(&mut self, cx: &mut Cx<'_>, node: NodeId) -> StepOutcome {
        let ReadPhase::Repairing { merged, holders, .. } = &mut self.phase else {
            return self.wait_for_next_timeout();
        };
        holders.insert(node);
        if !self.repair_quorum.is_met(|node| holders.contains(&node)) {
            return self
                .finish_if_repair_is_blocked(cx)
                .unwrap_or_else(|| self.wait_for_next_timeout());
        }
        let merged = std::mem::take(merged);
        self.finish_read(cx, Ok(&merged))
    }

    /// Handles a rejected repair by asking another replica, which may hold the result instead.
    pub(super) fn on_repair_rejected(
        &mut self,
        cx: &mut Cx<'_>,
        node: NodeId,
        why: RepairFailure,
    ) -> StepOutcome {
        if let ReadPhase::Repairing { rejections, .. } = &mut self.phase {
            rejections.insert(node, why);
            self.fetch_from_next_replica(cx);
        }
        self.finish_if_repair_is_blocked(cx).unwrap_or_else(|| self.wait_for_next_timeout())
    }

    /// Asks the best replica that has not been asked yet. False if there is none.
    pub(super) fn fetch_from_next_replica(&mut self, cx: &mut Cx<'_>) -> bool {
        let next = self.fastest_uncalled_replica(cx);
        if let Some(node) = next {
            self.fetch_from(cx, node, false);
        }
        next.is_some()
    }

    /// Handles a replica's response that arrives while the read waits for read repairs. If that replica
    /// lacks the read's result, it is repaired too.
    pub(super) fn on_copy_while_repairing(&mut self, cx: &mut Cx<'_>, node: NodeId) -> StepOutcome {
        let ReadPhase::Repairing { merged, .. } = &self.phase else {
            return self.wait_for_next_timeout();
        };
        if !self.is_repairable_replica(node) {
            return self.wait_for_next_timeout();
        }
        let copy = self.calls.response(node).and_then(FetchResult::fetched_copy);
        let versions = copy.and_then(FetchedCopy::version_set);
        let holds = |versions: &VersionSet| {
            versions.subsumes_state(merged) && !self.replica_has_expired_value(versions, merged)
        };
        if versions.is_some_and(holds) {
            return self.on_repair_done(cx, node);
        }
        self.send_repairs(cx, &[node]);
        self.wait_for_next_timeout()
    }

    /// Resends the repairs once all replicas have been tried. Messages may have been lost, and a replica that
    /// rejected a repair may now have capacity.
    pub(super) fn resend_repairs(&mut self, cx: &mut Cx<'_>) {
        self.resend_to_unresponsive(cx);
        let ReadPhase::Repairing { holders, .. } = &self.phase else {
            return;
        };
        let lacks = |node: &&NodeId| self.has_responded(**node) && !holders.contains(node);
        let mut lacking: Vec<NodeId> = self.quorum.owners().iter().filter(lacks).copied().collect();
        lacking
            .extend(self.replicas_only_in_second_ring(cx).filter(|node| !holders.contains(node)));
        let pause = lacking.iter().map(|node| cx.rpc_timeout(*node) * 2).max();
        if let Some(pause) = pause {
            self.retry_at = cx.now.mono + pause + cx.jitter(pause);
        }
        self.send_repairs(cx, &lacking);
    }

    /// Sends the read's merged result to these replicas as a repair.
    fn send_repairs(&mut self, cx: &mut Cx<'_>, nodes: &[NodeId]) {
        let ReadPhase::Repairing { merged, .. } = &self.phase else {
            return;
        };
        let record = Record::from_version_set(merged.clone());
        let bytes = format::encode(&self.record_key, &record);
        for node in nodes {
            self.repair_one_replica(cx, *node, &record.version_set, &bytes, true, false);
        }
    }

    /// Returns the error for a result that too few replicas had stored by the deadline.
    pub(super) fn repair_timeout_error(
        &self,
        cx: &Cx<'_>,
        rejections: &LiteMap<NodeId, RepairFailure>,
    ) -> ErrorBody {
        let rejected =
            rejections.iter().map(|(node, why)| format!("{}: {why}", cx.cluster.node_name(*node)));
        let mut errors: Vec<String> = rejected.collect();
        let down = self.repair_quorum.missing_voters(|node| cx.cluster.can_reach(node));
        errors.extend(down.map(|node| format!("{}: unreachable", cx.cluster.node_name(node))));
        let message = format!(
            "replicas of key {} differ, and fewer than {} of {} could be brought up to date in time \
             ({}). Check these replicas, and try again. A lower r may return stale data",
            &self.record_key,
            self.repair_quorum.votes_needed(),
            self.quorum.owners().len(),
            errors.join(", "),
        );
        ErrorBody::new(ErrorCode::Unavailable, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::versions::tests::fixtures::{dot_allocator, put};

    /// Returns for each response whether its replica is repaired.
    fn repaired<const N: usize>(responses: [Option<&VersionSet>; N]) -> [bool; N] {
        let mut merged = VersionSet::new();
        for response in responses.into_iter().flatten() {
            merged.merge(response).unwrap();
        }
        let nodes: [_; N] = std::array::from_fn(|at| NodeId::new(at.try_into().unwrap()));
        let plan = plan_repair(nodes.into_iter().zip(responses), &merged);
        let stale = nodes.map(|node| plan.stale.contains(&node));
        assert_eq!(stale, nodes.map(|node| !plan.holders.contains(&node)));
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
