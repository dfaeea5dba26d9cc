//! The state that both phases of a read share: what was requested, and which nodes have responded.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_model::{
    gc_epoch::GcEpoch,
    quorum::{Nodes, Quorum, Threshold},
    storage::RecordKey,
    versions::{VersionSet, VersionVector},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::key_owners::QuorumSiteScope,
    context::{Cx, Origin},
    message::RecordHash,
    operation_table::StepOutcome,
    replica::OpHandle,
    scatter_gather::ScatterGather,
};
use quorate_wire::BucketInfo;

use super::{
    replica_call::{FetchResult, FetchedCopy, ReadCall},
    timers::ReadTimers,
};

/// Maximum age of the quorum read that precedes a write. An older read proves nothing: this process
/// may have been suspended since, and another coordinator may have applied the write meanwhile.
pub const PRE_READ_AGE_MAX: Duration = Duration::from_secs(1);

/// The recipient of a read's result.
#[derive(Debug)]
pub(crate) enum ReadRequester {
    Client {
        origin: Origin,

        /// The versions that the client's session has seen. The result must include them.
        seen: VersionVector,
        /// For a feed: the nodes that logged a change of the key, which need not be owners. The result must
        /// include their copies. Empty for all other reads.
        notifiers: Nodes,
    },
    /// Another operation of this node waits for the result.
    ParentOp {
        parent: OpHandle,
        /// The memory that the read has reserved, initially 0. A client's read tracks this in its `Origin`.
        reserved_bytes: usize,
    },
    /// This node recovers its own record, which is unreadable or suspect (it may lack versions).
    /// The read asks all other replicas for their records, and the fallbacks for their hints.
    Recovery,
}

/// The quorum requirements and options of a read.
#[derive(Clone, Copy, Debug)]
pub struct ReadRules {
    /// How many owners of the key must respond.
    pub threshold: Threshold,
    /// The sites in which the read must meet its quorum.
    pub scope: QuorumSiteScope,
    /// True for a sloppy quorum: fallback nodes may substitute for replicas that do not respond.
    pub sloppy: bool,
    /// True if the caller relies on a "not found" result. At least one owner of the key must then
    /// respond, because fallback nodes hold only hints of recent writes.
    pub must_prove_absence: bool,
    /// True if the client has asked for the conflicts that are normally omitted.
    pub all_conflicts: bool,
}

impl ReadRules {
    /// Returns the rules for a read of `count` sites.
    pub(crate) fn with_site_count(mut self, count: u8, bucket: &BucketInfo) -> Self {
        self.scope.count = count;
        // A multi-site read must see the owners' data in each site, so it cannot use fallbacks.
        self.sloppy &= count == 1 || bucket.site_count() == 1;
        self
    }
}

/// The record that the local replica is expected to return. It is fixed for a round of requests, so every
/// `NotModified` of that round refers to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpectedRecord {
    pub(super) hash: RecordHash,
    /// Until when confirmations wait for the local read. `None` once they must not wait any more.
    pub(super) awaited_until: Option<Instant>,
}

/// The part of a read that outlasts its phases and its restarts.
#[derive(Debug)]
pub(super) struct ReadCoordinator {
    pub(super) handle: OpHandle,
    pub(super) requester: ReadRequester,
    pub(super) record_key: RecordKey,
    pub(super) rules: ReadRules,
    /// The replicas that must respond.
    pub(super) quorum: Quorum,
    /// The replicas that must store a majority read's result, so that every later majority read overlaps
    /// them. During a ring change, a client's read needs this quorum in both rings.
    pub(super) repair_quorum: Quorum,
    /// The nodes that count as fallbacks in a sloppy quorum: actual fallbacks whose hints were requested, and
    /// replicas that are not registered yet or whose disks are too full or too slow for a repair.
    pub(super) counted_as_fallbacks: Vec<MemberId>,
    pub(super) calls: ScatterGather<ReadCall, FetchResult>,
    pub(super) timers: ReadTimers,
    /// The record that replicas may confirm instead of sending it.
    pub(super) expected: Option<ExpectedRecord>,
    /// True if a replica has reported an unreadable record. It changes the advice in an error.
    pub(super) saw_corruption: bool,
    /// True once no hint holds the session's versions that the replicas lack.
    pub(super) has_ruled_out_hints: bool,
    /// This node's GC epoch when the read began, or was last restarted.
    pub(super) gc_epoch: GcEpoch,
    pub(super) local_repairs: LocalRepairs,
}

impl ReadCoordinator {
    pub(super) fn new(
        cx: &Cx<'_>,
        handle: OpHandle,
        requester: ReadRequester,
        record_key: RecordKey,
        rules: ReadRules,
        deadline: Instant,
    ) -> Self {
        Self {
            handle,
            rules,
            quorum: cx.cluster.quorum_for_sites(&record_key, rules.threshold, rules.scope),
            repair_quorum: Quorum::requiring_all([]),
            counted_as_fallbacks: Vec::new(),
            calls: ScatterGather::new(handle),
            timers: ReadTimers::new(deadline),
            expected: None,
            saw_corruption: false,
            has_ruled_out_hints: false,
            gc_epoch: cx.replica.gc_epoch(record_key.token),
            local_repairs: LocalRepairs::default(),
            requester,
            record_key,
        }
    }

    /// Forgets all responses, so that the read can start again.
    pub(super) fn begin_next_round(&mut self, cx: &mut Cx<'_>) {
        self.gc_epoch = cx.replica.gc_epoch(self.record_key.token);
        // Repairs that are under way carry the old result, so they must not count for the restarted read.
        cx.repairs.remove_waiter(self.handle);
        self.local_repairs.mark_all_outdated();
        self.calls.begin_next_round();
    }

    pub(super) fn next_wakeup(&self) -> StepOutcome {
        StepOutcome::WaitUntil(self.timers.next_timeout())
    }

    pub(super) const fn is_corruption_recovery(&self) -> bool {
        matches!(self.requester, ReadRequester::Recovery)
    }

    pub(super) fn nodes_that_reported_change(&self) -> &[MemberId] {
        match &self.requester {
            ReadRequester::Client { notifiers, .. } => notifiers,
            ReadRequester::ParentOp { .. } | ReadRequester::Recovery => &[],
        }
    }

    /// Returns the replicas that must store the result. During a ring change, a sloppy read ignores the
    /// second ring if the joint quorum is unreachable.
    pub(super) fn current_repair_quorum(&self, cx: &Cx<'_>) -> Quorum {
        if cx.cluster.second_ring.is_none() && self.rules.scope.count == 1 {
            return self.quorum.with_threshold(Threshold::Half);
        }
        let joint = cx.cluster.write_quorum_in_both_rings(
            &self.record_key,
            Threshold::Half,
            self.rules.scope,
        );
        let needs_both_rings = matches!(self.requester, ReadRequester::Client { .. })
            && (!self.rules.sloppy
                || !joint.is_joint()
                || joint.is_met(|node| cx.cluster.can_reach(node)));
        if needs_both_rings { joint } else { joint.for_read_ring_only() }
    }

    pub(super) fn has_responded(&self, node: MemberId) -> bool {
        matches!(self.calls.response(node), Some(FetchResult::Copy { .. }))
    }

    pub(super) fn has_node_failed(&self, node: MemberId) -> bool {
        matches!(self.calls.response(node), Some(FetchResult::Failed))
    }

    /// True if `node` has sent a response that counts towards the quorum.
    pub(super) fn counts_for_quorum(&self, node: MemberId) -> bool {
        matches!(self.calls.response(node), Some(FetchResult::Copy { counts: true, .. }))
    }

    /// True if `node` has responded, and counts towards the quorum as an owner rather than a fallback.
    pub(super) fn counts_as_replica(&self, node: MemberId) -> bool {
        self.counts_for_quorum(node) && !self.counted_as_fallbacks.contains(&node)
    }

    /// Returns the number of responses that count towards the quorum.
    pub(super) fn quorum_response_count(&self) -> usize {
        self.calls.called_nodes().filter(|node| self.counts_for_quorum(*node)).count()
    }

    /// Returns the number of responses from fallbacks that count towards the quorum.
    pub(super) fn fallback_response_count(&self) -> usize {
        self.counted_as_fallbacks.iter().filter(|node| self.counts_for_quorum(**node)).count()
    }

    /// Returns the number of responses from replicas that count towards the quorum.
    pub(super) fn replica_response_count(&self) -> usize {
        self.quorum_response_count() - self.fallback_response_count()
    }

    /// Returns the copies that the nodes have sent.
    pub(super) fn fetched_copies(&self) -> impl Iterator<Item = (MemberId, &FetchedCopy)> {
        let responses = self.calls.responses();
        responses.filter_map(|(node, response)| Some((node, response.fetched_copy()?)))
    }

    /// Returns the version sets of the copies received so far.
    pub(super) fn fetched_version_sets(&self) -> impl Iterator<Item = &VersionSet> {
        self.fetched_copies().filter_map(|(_, copy)| copy.version_set())
    }
}

/// Counts a read's pending repairs of the local record. A job's result does not identify the job, so only
/// these counts distinguish a repair with the current result from one that began before a restart.
#[derive(Debug, Default)]
pub(super) struct LocalRepairs {
    /// A rejected repair stays counted, because the rejection may be that of another job. Overcounting only
    /// causes extra repairs.
    pending: u32,
    /// How many of the pending repairs began before the read was restarted.
    outdated: u32,
}

impl LocalRepairs {
    pub(super) const fn on_submitted(&mut self) {
        self.pending += 1;
    }

    const fn mark_all_outdated(&mut self) {
        self.outdated = self.pending;
    }

    /// Counts off the oldest repair. Returns true if it has stored the read's current result.
    pub(super) fn on_stored(&mut self) -> bool {
        assert!(self.outdated <= self.pending, "outdated repairs are among the pending ones");
        let is_current = self.outdated == 0;
        self.pending = self.pending.saturating_sub(1);
        self.outdated = self.outdated.saturating_sub(1);
        is_current
    }
}
