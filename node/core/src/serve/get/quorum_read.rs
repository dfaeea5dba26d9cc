//! Coordinates a quorum read (Dynamo, section 4.5).
//!
//! 1. The coordinator requests the record from just enough replicas to reach the read quorum, R. It
//!    prefers its own copy and tries slow replicas last. Only one replica is asked to include large
//!    values (`digest`).
//! 2. If a replica is slow (`hedge`), has a corrupt record or may have lost the key, the coordinator
//!    contacts an additional replica. With a sloppy quorum, fallback nodes can substitute for
//!    unavailable replicas (`fallback`).
//! 3. Once enough responses count towards the quorum (`responses`), the coordinator merges them. Version
//!    vectors distinguish superseded versions from concurrent ones.
//! 4. Stale replicas receive the merged record (`repair`).
//!
//! A majority read delays its response until enough replicas have been repaired, so that a later
//! majority read cannot return older data. Other reads respond immediately and repair in the
//! background.

mod digest;
mod fallback;
mod hedge;
mod repair;
mod replica_call;
mod responses;
mod session;

use std::{collections::BTreeSet, sync::Arc};

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{BucketInfo, Cause, ErrorBody, ErrorCode, GetReply, Response};

use self::replica_call::{FetchResult, FetchedCopy, ReadCall};
use crate::{
    cluster::{hybrid_clock::cluster_time_unknown_error, key_owners::QuorumSiteScope},
    effect::{
        internal_message::{LocalWorkResult, ReadOutcome, RepairFailure, RepairOutcome},
        observability_event::Event,
    },
    message::fetch_record::Fetch,
    model::{
        gc_epoch::GcEpoch,
        quorum::{Nodes, Quorum, SloppyFallbacks, Threshold},
        versions::{VersionSet, VersionVector},
    },
    replica::{CorruptionId, Job, JobResult, LocalRecord, OpHandle, Rejection, StoredRecord},
    runtime::{
        context::{Cx, Origin},
        operation_table::{
            ExclusiveKeyRole, Input, Operation, OperationFlags, StepOutcome, WatchedGcSlots,
            cancelled_error,
        },
        scatter_gather::ScatterGather,
    },
    serve::{
        PRE_READ_AGE_MAX, add_conflicts_that_fit_frame, latency_probe::probe_slow_replica,
        to_version_with_conflicts, validate::check_bucket_not_dropped,
    },
    storage::{
        RecordKey, change_log::state_digest,
        data_dir_identity::process_state::ProcessLifecycleState, lost_range::CORRUPTION_ADVICE,
    },
};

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
    ParentOp(OpHandle),
    /// This node recovers its own record, which is unreadable or suspect (it may lack versions).
    /// The read asks all other replicas for their records, and the fallbacks for their hints.
    Recovery,
}

/// The quorum requirements and options of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadRules {
    pub(crate) threshold: Threshold,
    pub(crate) scope: QuorumSiteScope,
    /// True for a sloppy quorum: fallback nodes may substitute for replicas that do not respond.
    pub(crate) sloppy: bool,
    /// True if the caller relies on a "not found" result. At least one owner of the key must then
    /// respond, because fallback nodes hold only hints of recent writes.
    pub(crate) must_prove_absence: bool,
    /// True if the client has asked for the conflicts that are normally omitted.
    pub(crate) all_conflicts: bool,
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

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
enum ReadPhase {
    Gathering,
    /// The read waits until enough replicas have stored its result.
    Repairing {
        merged: VersionSet,
        holders: BTreeSet<NodeId>,
        /// Replicas that rejected the repair, and why.
        rejections: LiteMap<NodeId, RepairFailure>,
    },
}

/// A read of an eventually consistent key, coordinated by this node.
#[derive(Debug)]
pub(crate) struct ReadOp {
    handle: OpHandle,
    reader: ReadRequester,
    record_key: RecordKey,
    rules: ReadRules,
    quorum: Quorum,
    /// The replicas that must store a majority read's result, so that every later majority read overlaps
    /// them. During a ring change, a client's read needs this quorum in both rings.
    repair_quorum: Quorum,
    /// The nodes that count as fallbacks in a sloppy quorum: actual fallbacks whose hints were requested, and
    /// replicas that are not registered yet or whose disks are too full or too slow for a repair.
    fallbacks: Vec<NodeId>,
    calls: ScatterGather<ReadCall, FetchResult>,
    /// The hedges that were due up to this instant have been handled.
    hedged_until: Option<Instant>,
    /// The locally cached record. A replica with an identical record responds with `NotModified`.
    cached: Option<Arc<StoredRecord>>,
    phase: ReadPhase,
    /// When to try one more node if responses are still missing. Unlike a hedge, this is not rate-limited.
    retry_at: Instant,
    /// The nodes that responded under an old GC epoch, and when to resend the request to each.
    resend_at: LiteMap<NodeId, Instant>,
    /// When to check next for unresponsive nodes. Other nodes' responses do not postpone the check.
    wake_at: Instant,
    /// From this instant, fallbacks substitute for replicas that are reachable but have not responded.
    fallback_at: Instant,
    deadline: Instant,
    is_local_suspect: bool,
    saw_corruption: bool,
    /// Identifies the corruption of the local record, if it was detected before the requests were sent.
    corruption_id: Option<CorruptionId>,
    /// This node's GC epoch when the read began.
    gc_epoch: GcEpoch,
    /// The number of this read's pending repairs of the local record. A rejected repair stays counted,
    /// because the rejection does not identify it. Overcounting only causes extra repairs.
    local_repairs: u32,
    /// How many of the pending repairs of the local record (`local_repairs`) began before the read was
    /// restarted, and so carry an outdated result.
    outdated_repairs: u32,
    /// The memory reserved by a read that precedes a write. A client's read tracks this in its `Origin`.
    reserved_bytes: usize,
}

/// True if the merged responses contain a value that is neither deleted nor expired.
fn has_live_value(cx: &Cx<'_>, merged: &VersionSet) -> bool {
    let now_ms = cx.cluster_time_ms().unwrap_or(0);
    merged.live_values(now_ms).next().is_some()
}

impl ReadOp {
    /// Starts to recover the corrupt local record from all other replicas. `None` if there are no others, or
    /// any of them is unreachable.
    pub(crate) fn start_corruption_recovery(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        record_key: RecordKey,
        deadline: Instant,
    ) -> Option<Self> {
        if cx.cluster.owners(&record_key).len() < 2 {
            return None;
        }
        let rules = ReadRules {
            threshold: Threshold::All,
            scope: QuorumSiteScope { entry_node: cx.cluster.me, count: u8::MAX },
            sloppy: false,
            must_prove_absence: true,
            all_conflicts: false,
        };
        Self::start(cx, handle, ReadRequester::Recovery, record_key, rules, deadline).ok()
    }

    /// Starts a read. Fails if too few nodes are reachable.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        reader: ReadRequester,
        record_key: RecordKey,
        rules: ReadRules,
        deadline: Instant,
    ) -> Result<Self, ErrorBody> {
        let gc_epoch = cx.replica.gc_epoch(record_key.token);
        let mut op = Self {
            handle,
            reader,
            quorum: cx.cluster.quorum_for_sites(&record_key, rules.threshold, rules.scope),
            repair_quorum: Quorum::requiring_all([]),
            record_key,
            rules,
            fallbacks: Vec::new(),
            calls: ScatterGather::new(handle),
            hedged_until: None,
            cached: None,
            phase: ReadPhase::Gathering,
            retry_at: deadline,
            resend_at: LiteMap::new(),
            wake_at: deadline,
            fallback_at: deadline,
            deadline,
            is_local_suspect: false,
            saw_corruption: false,
            corruption_id: None,
            gc_epoch,
            local_repairs: 0,
            outdated_repairs: 0,
            reserved_bytes: 0,
        };
        op.corruption_id = cx.replica.corruption_id(&op.record_key);
        op.is_local_suspect = op.is_corruption_recovery();
        op.cached = cx
            .replica
            .record_for_conditional_read(&op.record_key)
            .filter(|_| !op.is_corruption_recovery());
        cx.latencies.hedging.add_credit_for_read();
        if !op.fetch_initial_quorum(cx) {
            return Err(cx.cluster.unavailable_error(
                op.record_key.bucket,
                "r",
                op.quorum.votes_needed(),
                op.quorum.owners(),
            ));
        }
        probe_slow_replica(cx, &op.record_key, &op.quorum);
        Ok(op)
    }

    /// Sends the request to just enough nodes for the quorum. False if too few are reachable.
    fn fetch_initial_quorum(&mut self, cx: &mut Cx<'_>) -> bool {
        let reaches = |node| cx.cluster.can_reach(node);
        let lacking = self.quorum.votes_missing(reaches);
        self.fallbacks.clear();
        if lacking > 0 {
            let mut fallbacks = self.reachable_fallbacks(cx);
            fallbacks.truncate(lacking);
            if !self.rules.sloppy
                || !self.quorum.is_met_with_fallbacks(reaches, SloppyFallbacks::Spare(&fallbacks))
            {
                return false;
            }
            self.fallbacks = fallbacks;
        }
        self.repair_quorum = self.current_repair_quorum(cx);
        let mut order = cx.reachable_by_latency(self.quorum.owners());
        order.sort_by_key(|node| !self.nodes_that_reported_change().contains(node));
        let mut order = self.quorum.shortest_prefix_with_quorum(order);
        let others: Nodes = self
            .nodes_that_reported_change()
            .iter()
            .filter(|node| !order.contains(node))
            .copied()
            .collect();
        order.extend(others);
        order.extend_from_slice(&self.fallbacks);
        // Wait for the replicas for at most a quarter of the remaining time. The rest is for fallback
        // nodes, which may be slow to respond too.
        let share = self.deadline.since(cx.now.mono) / 4;
        let wait_max = match self.reader {
            // A write discards the result of a read that took too long, and would start all over again.
            ReadRequester::ParentOp(_) => PRE_READ_AGE_MAX / 2,
            ReadRequester::Client { .. } | ReadRequester::Recovery => cx.limits.replica_timeout_max,
        };
        self.fallback_at = cx.now.mono + share.min(wait_max);
        self.wake_at = self.fallback_at;
        let mut full = true;
        for node in order {
            if node != cx.cluster.me || !self.is_corruption_recovery() {
                self.fetch_from(cx, node, full);
                full = self.is_corruption_recovery();
            }
        }
        if self.is_corruption_recovery() {
            self.fetch_hints(cx);
        }
        true
    }

    /// Asks the fallbacks for their hints. If this node and a fallback were the only nodes to
    /// acknowledge a write, no other replica has it, so recovery needs the hints as well.
    fn fetch_hints(&mut self, cx: &mut Cx<'_>) {
        self.fallbacks = self.reachable_fallbacks(cx);
        self.fallbacks.retain(|node| *node != cx.cluster.me);
        for node in self.fallbacks.clone() {
            self.fetch_from(cx, node, true);
        }
    }

    fn nodes_that_reported_change(&self) -> &[NodeId] {
        match &self.reader {
            ReadRequester::Client { notifiers, .. } => notifiers,
            ReadRequester::ParentOp(_) | ReadRequester::Recovery => &[],
        }
    }

    /// Returns the replicas that must store the result. During a ring change, a sloppy read ignores the
    /// second ring if the joint quorum is unreachable.
    fn current_repair_quorum(&self, cx: &Cx<'_>) -> Quorum {
        let joint = cx.cluster.write_quorum_in_both_rings(
            &self.record_key,
            Threshold::Half,
            self.rules.scope,
        );
        let needs_both_rings = matches!(self.reader, ReadRequester::Client { .. })
            && (!self.rules.sloppy
                || !joint.is_joint()
                || joint.is_met(|node| cx.cluster.can_reach(node)));
        if needs_both_rings { joint } else { joint.for_read_ring_only() }
    }

    const fn is_corruption_recovery(&self) -> bool {
        matches!(self.reader, ReadRequester::Recovery)
    }

    /// Asks a node for its record. Large values are left out unless `full` is set.
    fn fetch_from(&mut self, cx: &mut Cx<'_>, node: NodeId, full: bool) {
        self.resend_at.remove(&node);
        let sent = cx.now.mono;
        let hedge_at = self.hedge_deadline(cx, node);
        self.retry_at = sent + cx.rpc_timeout(node);
        self.wake_at = hedge_at.map_or(self.retry_at, |at| at.min(self.retry_at)).min(self.wake_at);
        let mut call = ReadCall {
            fetch: Fetch {
                key: self.record_key.clone(),
                digest_threshold: (!full).then_some(cx.limits.digest_threshold),
                cached_hash: None,
            },
            is_fallback: self.fallbacks.contains(&node),
            hedge_at,
        };
        if call.is_fallback {
            self.calls.call(cx, node, call);
        } else if node == cx.cluster.me {
            // Read locally with a job, because a loopback message would have to be decoded again.
            cx.submit_replica_job(self.handle, &self.record_key, Job::Read);
            self.calls.mark_pending(cx, node, call);
        } else {
            call.fetch.cached_hash = self.cached.as_deref().map(StoredRecord::encoded_bytes_hash);
            cx.latencies.record_request_sent(node, sent);
            self.calls.call(cx, node, call);
        }
    }

    /// Records the response of a node. `counts` says whether it may count towards the quorum.
    fn record_fetched_copy(
        &mut self,
        cx: &mut Cx<'_>,
        node: NodeId,
        copy: FetchedCopy,
        counts: bool,
    ) -> StepOutcome {
        if let FetchedCopy::Full(stored) = &copy {
            let reserved = match &mut self.reader {
                ReadRequester::Client { origin, .. } => cx.reserve_record_memory(origin, stored),
                ReadRequester::ParentOp(_) => {
                    cx.reserve_pre_read_memory(&mut self.reserved_bytes, stored)
                }
                ReadRequester::Recovery => Ok(()),
            };
            if let Err(error) = reserved {
                return self.finish_read(cx, Err(error));
            }
        }
        let counts = counts || self.count_untrusted_copy_in_minority(cx, node);
        self.calls.record_response(node, FetchResult::Copy { copy, counts });
        match self.phase {
            ReadPhase::Gathering => self.advance_toward_quorum(cx),
            ReadPhase::Repairing { .. } => self.on_copy_while_repairing(cx, node),
        }
    }

    /// Records that a node has no usable copy of the key.
    fn record_failed_fetch(&mut self, cx: &mut Cx<'_>, node: NodeId) -> StepOutcome {
        self.calls.record_response(node, FetchResult::Failed);
        match self.phase {
            ReadPhase::Gathering => self.advance_toward_quorum(cx),
            ReadPhase::Repairing { .. } => {
                self.fetch_from_next_replica(cx);
                self.wait_for_next_timeout()
            }
        }
    }

    /// True if `node` has sent a response that counts towards the quorum.
    fn counts_for_quorum(&self, node: NodeId) -> bool {
        matches!(self.calls.response(node), Some(FetchResult::Copy { counts: true, .. }))
    }

    /// True if `node` has responded, and counts towards the quorum as an owner rather than a fallback.
    fn counts_as_replica(&self, node: NodeId) -> bool {
        self.counts_for_quorum(node) && !self.fallbacks.contains(&node)
    }

    /// Returns the number of responses that count towards the quorum.
    fn quorum_response_count(&self) -> usize {
        self.calls.called_nodes().filter(|node| self.counts_for_quorum(*node)).count()
    }

    /// Returns the number of responses from fallbacks that count towards the quorum.
    fn fallback_response_count(&self) -> usize {
        self.fallbacks.iter().filter(|node| self.counts_for_quorum(**node)).count()
    }

    /// Returns the number of responses from replicas that count towards the quorum.
    fn replica_response_count(&self) -> usize {
        self.quorum_response_count() - self.fallback_response_count()
    }

    /// Returns the copies that the nodes have sent.
    fn fetched_copies(&self) -> impl Iterator<Item = (NodeId, &FetchedCopy)> {
        let responses = self.calls.responses();
        responses.filter_map(|(node, response)| Some((node, response.fetched_copy()?)))
    }

    /// Returns the version sets of the copies received so far.
    fn fetched_version_sets(&self) -> impl Iterator<Item = &VersionSet> {
        self.fetched_copies().filter_map(|(_, copy)| copy.version_set())
    }

    fn has_node_failed(&self, node: NodeId) -> bool {
        matches!(self.calls.response(node), Some(FetchResult::Failed))
    }

    /// Contacts more nodes if the quorum is not met. Otherwise merges the responses, and repairs or replies.
    fn advance_toward_quorum(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        assert!(
            matches!(self.phase, ReadPhase::Gathering),
            "the result of a read is fixed once its repair has begun"
        );
        let lacking = self.responses_still_needed(cx);
        if lacking > 0 {
            let expected = self
                .calls
                .pending_nodes()
                .filter(|node| !self.is_node_unavailable(cx, *node))
                .count();
            if expected < lacking && !self.fetch_from_uncalled_node(cx) && self.calls.is_complete()
            {
                return self.fail_without_quorum(cx);
            }
            return self.wait_for_next_timeout();
        }
        if cfg!(debug_assertions) && !self.is_corruption_recovery() {
            let responded = |node| self.counts_as_replica(node);
            if !self.rules.sloppy {
                assert!(self.quorum.is_met(responded), "a strict read has R replicas");
            } else if self.rules.scope.count == 1 {
                let has_pr = self.quorum.has_enough_primaries(responded);
                assert!(has_pr, "a fallback never satisfies PR");
            }
        }
        if let Some(notifier) =
            self.nodes_that_reported_change().iter().find(|node| !self.has_responded(**node))
        {
            return if self.has_node_failed(*notifier) || !cx.cluster.can_reach(*notifier) {
                self.fail_without_quorum(cx)
            } else {
                self.wait_for_next_timeout()
            };
        }
        if let Some(flow) = self.ensure_not_older_than_session(cx) {
            return flow;
        }
        if let Some(agreed) = self.unanimous_record().filter(|_| !self.repair_quorum.is_joint()) {
            return self.finish_read(cx, Ok(&agreed.record.version_set));
        }
        match self.merge_responses(cx) {
            Ok(Some(merged)) => self.repair_and_reply(cx, merged),
            Ok(None) => self.wait_for_next_timeout(),
            Err(_) => {
                cx.out.emit_event(Event::EqualDotsDiffer {
                    key: self.record_key.clone(),
                    from: cx.cluster.me,
                });
                let message = "replicas hold different values with the same version id (dot)";
                let error = ErrorBody::new(ErrorCode::Internal, message);
                self.finish_read(cx, Err(error))
            }
        }
    }

    fn has_responded(&self, node: NodeId) -> bool {
        matches!(self.calls.response(node), Some(FetchResult::Copy { .. }))
    }

    /// Discards all responses, and starts the read again.
    fn restart(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        self.gc_epoch = cx.replica.gc_epoch(self.record_key.token);
        // Repairs that are under way carry the old result, so they must not count for the restarted read.
        cx.repairs.remove_waiter(&self.record_key, self.handle);
        self.outdated_repairs = self.local_repairs;
        self.calls.begin_next_round();
        self.phase = ReadPhase::Gathering;
        self.is_local_suspect = self.is_corruption_recovery();
        self.corruption_id = cx.replica.corruption_id(&self.record_key);
        if !self.fetch_initial_quorum(cx) {
            return self.fail_without_quorum(cx);
        }
        self.wait_for_next_timeout()
    }

    /// Fails the read because too few nodes have responded or been repaired.
    fn fail_without_quorum(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if let ReadPhase::Repairing { rejections, .. } = &self.phase {
            let error = self.repair_timeout_error(cx, rejections);
            return self.finish_read(cx, Err(error));
        }
        if self.responses_still_needed(cx) == 0 {
            // A quorum responded, but lacks versions that the client has seen, or sent only digests.
            if self.session_version_vector().is_some_and(|seen| !seen.is_empty()) {
                return self.fail_older_than_session(cx);
            }
            let key = &self.record_key;
            let message = format!("no replica sent the value of key {key} in time. Try again");
            return self.finish_read(cx, Err(ErrorBody::new(ErrorCode::Unavailable, message)));
        }
        if self.fallback_response_count() > 0 && self.only_fallbacks_and_no_value() {
            return self.finish_read(cx, Err(self.no_value_on_fallbacks_error(cx)));
        }
        let failed = |node: &NodeId| self.calls.was_called(*node) || !cx.cluster.can_reach(*node);
        let others = self.quorum.missing_voters(|node| self.counts_for_quorum(node)).filter(failed);
        let (cause, advice) = if self.saw_corruption {
            (None, CORRUPTION_ADVICE)
        } else {
            (Some(Cause::ReadQuorum), "Try again, or ask for fewer with a lower r")
        };
        let message = format!(
            "{} of {} replicas of key {} responded in time, r={} needed (no usable response from \
             {})",
            self.replica_response_count(),
            self.quorum.owners().len(),
            &self.record_key,
            self.quorum.votes_needed(),
            cx.cluster.node_names(others).join(", ")
        );
        let error = ErrorBody::new(ErrorCode::Unavailable, message).with_advice(advice);
        self.finish_read(cx, Err(ErrorBody { cause, ..error }))
    }

    fn finish_read(
        &self,
        cx: &mut Cx<'_>,
        mut result: Result<&VersionSet, ErrorBody>,
    ) -> StepOutcome {
        // Hints may have held values that are all deleted or expired after the merge. Fallbacks
        // alone cannot prove that the key has no value.
        let is_empty = |merged: &&VersionSet| !has_live_value(cx, merged);
        if self.cannot_prove_absence() && result.as_ref().is_ok_and(is_empty) {
            result = Err(self.no_value_on_fallbacks_error(cx));
        }
        match &self.reader {
            ReadRequester::Recovery => {}
            ReadRequester::ParentOp(parent) => {
                cx.release_memory(self.reserved_bytes);
                let outcome = match result {
                    Ok(version_set) => ReadOutcome::Quorum(version_set.clone(), self.gc_epoch),
                    Err(error) => ReadOutcome::Failed(error),
                };
                cx.out.notify_operation(*parent, LocalWorkResult::Read(outcome));
            }
            ReadRequester::Client { origin, .. } => {
                let reply = result.and_then(|merged| self.build_reply(cx, merged));
                cx.reply(*origin, reply.map_or_else(Response::Error, Response::Got));
            }
        }
        StepOutcome::Finished
    }

    fn build_reply(&self, cx: &Cx<'_>, merged: &VersionSet) -> Result<GetReply, ErrorBody> {
        // A feed still shows expired values, and reports their later removal as a separate change.
        let now_ms = if self.nodes_that_reported_change().is_empty() {
            cx.now_for_expiry_check(merged).ok_or_else(cluster_time_unknown_error)?
        } else {
            0
        };
        let mut reply = to_get_reply_at_time(cx, &self.record_key, merged, now_ms);
        if self.rules.all_conflicts {
            add_conflicts_that_fit_frame(merged, &mut reply.siblings);
        }
        Ok(GetReply {
            digest: feed_dedup_digest(self.nodes_that_reported_change(), &self.record_key, merged),
            contacted: u8::try_from(self.calls.called_nodes().count()).unwrap_or(u8::MAX),
            responded: u8::try_from(self.quorum_response_count()).unwrap_or(u8::MAX),
            fallbacks: u8::try_from(self.fallback_response_count()).unwrap_or(u8::MAX),
            replicas: cx.cluster.site_replicas_if_above_default(self.record_key.bucket),
            ..reply
        })
    }

    /// Handles the result of a job of the local replica.
    fn on_local_result(&mut self, cx: &mut Cx<'_>, done: JobResult) -> StepOutcome {
        match done {
            // The cluster has not accepted this node's data directory yet, so ignore the local record.
            // It may hold a deleted value whose tombstone the other replicas have purged.
            JobResult::Read(_) if !cx.local_copies_count_for_quorum() => {
                self.record_failed_fetch(cx, cx.cluster.me)
            }
            JobResult::Read(state) => {
                let me = cx.cluster.me;
                let alone = cx.replica.lifecycle() == ProcessLifecycleState::Isolated
                    && self.quorum.votes_needed() == 1;
                let counts = cx.replica.counts_for_read_quorum() || alone;
                match state {
                    LocalRecord::Absent => {
                        self.record_fetched_copy(cx, me, FetchedCopy::Absent, counts)
                    }
                    LocalRecord::Present(stored) => {
                        let suspect = stored.record.suspect;
                        self.is_local_suspect |= suspect;
                        self.record_fetched_copy(
                            cx,
                            me,
                            FetchedCopy::Full(stored),
                            !suspect && counts,
                        )
                    }
                    LocalRecord::Unreadable => {
                        self.is_local_suspect = true;
                        self.saw_corruption = true;
                        self.record_failed_fetch(cx, me)
                    }
                }
            }
            JobResult::Rejected(rejection) => match self.phase {
                ReadPhase::Gathering => self.record_failed_fetch(cx, cx.cluster.me),
                ReadPhase::Repairing { .. } => {
                    let why = if let Rejection::Limit(limit) = rejection {
                        RepairFailure::Limit(limit)
                    } else {
                        RepairFailure::Other(rejection.wire_name())
                    };
                    self.on_repair_rejected(cx, cx.cluster.me, why)
                }
            },
            JobResult::Stored { .. } => self.on_local_repair_done(cx),
            JobResult::Coordinated { .. } | JobResult::GcStarted(_) | JobResult::Strong(_) => {
                self.wait_for_next_timeout()
            }
        }
    }

    fn on_cancel(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        cx.replica.cancel_queued_jobs(&self.record_key, self.handle);
        self.finish_read(cx, Err(cancelled_error()))
    }

    /// Restarts the read after a ring change, if the owners differ or a repair is under way.
    fn on_config_changed(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if matches!(self.reader, ReadRequester::Client { .. })
            && let Err(error) = check_bucket_not_dropped(cx, self.record_key.bucket)
        {
            return self.finish_read(cx, Err(error));
        }
        let quorum =
            cx.cluster.quorum_for_sites(&self.record_key, self.rules.threshold, self.rules.scope);
        if quorum == self.quorum && matches!(self.phase, ReadPhase::Gathering) {
            self.repair_quorum = self.current_repair_quorum(cx);
            return self.wait_for_next_timeout();
        }
        self.quorum = quorum;
        self.restart(cx)
    }
}

/// Builds the client's reply from the version set of an eventually consistent key.
pub(crate) fn to_get_reply(
    cx: &Cx<'_>,
    key: &RecordKey,
    state: &VersionSet,
) -> Result<GetReply, ErrorBody> {
    Ok(to_get_reply_at_time(
        cx,
        key,
        state,
        cx.now_for_expiry_check(state).ok_or_else(cluster_time_unknown_error)?,
    ))
}

/// Returns the digest by which a feed deduplicates this state. `None` if it has none, or for other reads.
pub(crate) fn feed_dedup_digest(
    notifiers: &[NodeId],
    key: &RecordKey,
    state: &VersionSet,
) -> Option<u64> {
    notifiers.first().map(|_| state_digest(key, Some(state))).filter(|digest| *digest != 0)
}

fn to_get_reply_at_time(cx: &Cx<'_>, key: &RecordKey, state: &VersionSet, now_ms: u64) -> GetReply {
    let state = state.state_visible_at(now_ms);
    let live = state.visible_values(now_ms);
    let cluster = cx.cluster;
    let seal =
        || cluster.context_key.encode_with_mac(cluster.id, key, &state.context_at_time(now_ms));
    GetReply {
        siblings: live
            .map(|(dot, sibling)| to_version_with_conflicts(&state, dot, sibling, true))
            .collect(),
        context: (!state.version_vector().is_empty()).then(seal),
        ..GetReply::default()
    }
}

impl Operation for ReadOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => self.on_reply(cx, reply),
            Input::Notice(LocalWorkResult::JobDone(done)) => self.on_local_result(cx, done),
            Input::Notice(LocalWorkResult::Repaired(RepairOutcome { replica, rejection })) => {
                match rejection {
                    None => self.on_repair_done(cx, replica),
                    Some(why) => self.on_repair_rejected(cx, replica, why),
                }
            }
            Input::Notice(_) => self.wait_for_next_timeout(),
            Input::Timeout => self.on_timeout(cx),
            Input::Cancel => self.on_cancel(cx),
            Input::ConfigChanged => self.on_config_changed(cx),
            Input::GcEpochRaised => self.restart(cx),
        }
    }

    fn wait_for_next_timeout(&self) -> StepOutcome {
        let resends = self.resend_at.values().copied();
        StepOutcome::WaitUntil(resends.fold(self.wake_at.min(self.deadline), Instant::min))
    }

    fn operation_flags(&self) -> OperationFlags {
        let of_reader = match self.reader {
            ReadRequester::Client { origin, .. } => OperationFlags::cancellable_by_origin(origin),
            ReadRequester::ParentOp(_) | ReadRequester::Recovery => OperationFlags::default(),
        };
        let recovery = || ExclusiveKeyRole::Recovery(self.record_key.clone());
        OperationFlags {
            gc_slots: WatchedGcSlots::gc_slot_of_token(self.record_key.token),
            role: self.is_corruption_recovery().then(recovery),
            counts_local_acks: true,
            ..of_reader
        }
    }
}
