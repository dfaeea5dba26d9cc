//! Coordinates a batch of writes to new keys as one operation.
//!
//! 1. Each replica reports which keys it lacks (`absence_check`). This is the quorum read for all writes.
//! 2. For the keys that no replica has, the coordinator creates ordinary versions in one store write.
//! 3. It sends each replica one batch of records, as a handoff does, and counts acknowledgements per key.
//!
//! So each key goes through the steps of a put whose quorum read found nothing, and concurrent writes merge
//! with it as usual. A batch handles only this case. It skips a write that is invalid, finds a record, or
//! needs forwarding, a fallback or another site, and it ends when the configuration changes. The client sends
//! the remaining writes individually.

pub(crate) mod absence_check;

use std::{ops::RangeInclusive, time::Duration};

use litemap::LiteMap;
use quorate_dynamo::{
    get::PRE_READ_AGE_MAX,
    interface::validate::{EventualWrite, ValidWrite, WriteSource, validate},
    put::start::is_first_reachable_owner,
};
use quorate_gossip::Instant;
use quorate_model::{
    gc_epoch::GcEpoch,
    quorum::{Nodes, Quorum, Threshold},
    storage::RecordKey,
    versions::{Dot, VersionSet, counter::IncrementAckState},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::key_owners::QuorumSiteScope,
    context::{Cx, Origin},
    effect::{internal_message::LocalWorkResult, observability_event::Event},
    message::{
        Principal, WriteAck,
        fetch_record::FindAbsentKeys,
        handoff::{HANDOFF_RECORDS_MAX, Handoff, HandoffRecord},
    },
    operation_table::{Input, Operation, OperationFlags, Operations, Reply, StepOutcome},
    replica::{Job, JobRequester, JobResult, OpHandle},
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{
    BATCH_WRITES_MAX, BatchWriteOutcome, Response, UpdateKind, WriteBatchReply, WriteBatchRequest,
    WriteRequest,
};

use self::absence_check::LocalAbsenceScan;

/// How long a phase that has its quorums waits for the other reachable replicas. Without this backpressure,
/// the slowest replica would fall behind until it rejects batches.
const STRAGGLER_WAIT: Duration = Duration::from_millis(100);
/// The first pause before records are sent again.
const RESEND_PAUSE: Duration = Duration::from_millis(500);

const _: () = assert!(BATCH_WRITES_MAX <= HANDOFF_RECORDS_MAX);

/// One write of a batch.
#[derive(Debug)]
struct BatchEntry {
    /// The position in the request.
    position: usize,
    write: Box<EventualWrite>,
    quorum: Quorum,
    /// The GC epoch when the batch began.
    gc_epoch: GcEpoch,
    /// The replicas that responded to the absence check or, in later phases, have stored the write.
    acks: Nodes,
    /// True if the batch has not applied this write and never will.
    is_skipped: bool,
    /// True if a replica may recover the key without this write, because the local replica cannot supply it.
    /// Only an individual write confirms its acknowledgements then.
    needs_confirmation: bool,
    dot: Option<Dot>,
    record: bytes::Bytes,
}

impl BatchEntry {
    /// Returns `None` if the write cannot be part of a batch.
    fn new(
        cx: &Cx<'_>,
        principal: &Principal,
        position: usize,
        mut request: WriteRequest,
    ) -> Option<Self> {
        let source =
            if request.restore.is_some() { WriteSource::Restore } else { WriteSource::Put };
        let Ok(ValidWrite::Eventual(write)) = validate(cx, principal, &mut request, source) else {
            return None;
        };
        let (cluster, key) = (cx.cluster, &write.record_key);
        let quorum = cluster.write_quorum_in_both_rings(
            key,
            write.threshold,
            QuorumSiteScope::client_site_only(cluster.me),
        );
        let reaches = |node| cluster.can_reach(node);
        let needs_hint = write.sloppy
            && !quorum.voters().all(reaches)
            && !cluster.reachable_fallbacks(key, quorum.owners()).is_empty();
        let needs_relay = cluster.has_several_sites()
            && cluster
                .owners_in_both_rings(key)
                .iter()
                .any(|node| cluster.is_in_remote_site(*node));
        let fits = request.update == UpdateKind::Set
            && request.context.is_none()
            && quorum.owners().contains(&cluster.me)
            && (!write.needs_one_coordinator || is_first_reachable_owner(cx, &write))
            && quorum.is_met(reaches);
        let gc_epoch = cx.replica.gc_epoch(key.token);
        (fits && !needs_hint && !needs_relay).then(|| Self {
            position,
            write,
            quorum,
            gc_epoch,
            acks: Nodes::new(),
            is_skipped: false,
            needs_confirmation: false,
            dot: None,
            record: bytes::Bytes::new(),
        })
    }

    /// True if the responses to the absence check meet every read quorum that an individual write might use.
    fn has_read_quorum(&self) -> bool {
        [
            self.write.threshold.overlapping_read_threshold(),
            Threshold::default_for_reads(&self.write.bucket.info),
        ]
        .into_iter()
        .all(|threshold| {
            self.quorum.with_threshold(threshold).is_met(|node| self.acks.contains(&node))
        })
    }

    fn has_write_quorum(&self) -> bool {
        self.quorum.is_met(|node| self.acks.contains(&node))
    }
}

#[derive(Debug)]
enum BatchPhase {
    /// The replicas check that the keys are absent. Their responses expire at this instant.
    CheckingAbsence(LocalAbsenceScan, Instant),
    /// The local replica has yet to create or reject this many versions.
    CreatingVersions(usize),
    Replicating,
}

#[derive(Debug)]
struct WriteBatchOp {
    handle: OpHandle,
    origin: Origin,
    /// The number of writes in the request.
    count: usize,
    /// The batch's writes, sorted by record key.
    entries: Vec<BatchEntry>,
    /// For each replica, the indexes of the entries that the current phase concerns.
    entries_by_node: LiteMap<MemberId, Vec<usize>>,
    phase: BatchPhase,
    lookups: ScatterGather<FindAbsentKeys, ()>,
    copies: ScatterGather<Handoff, ()>,
    /// The jobs of the local replica that have not ended.
    open_jobs: usize,
    /// When the current phase stops waiting for the replicas that its quorums do not need.
    stragglers_until: Option<Instant>,
    deadline: Instant,
}

/// Starts a batch of writes.
pub(super) fn start_write_batch(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    principal: &Principal,
    request: WriteBatchRequest,
) {
    let count = request.writes.len();
    let mut entries = Vec::with_capacity(count);
    for (position, write) in request.writes.into_iter().enumerate() {
        // Access was checked only for the batch's bucket.
        if write.bucket == request.bucket {
            entries.extend(BatchEntry::new(cx, principal, position, write));
        }
    }
    entries.sort_by(|left, right| left.write.record_key.cmp(&right.write.record_key));
    entries.dedup_by(|left, right| left.write.record_key == right.write.record_key);
    let handle = cx.out.new_op_handle();
    let keys = entries.iter().map(|entry| entry.write.record_key.clone());
    // Limit concurrent batches: each counts as one request, but costs a scan and many writes.
    let has_capacity = operations.handles_of_type::<WriteBatchOp>().len() < cx.limits.scans_max;
    let lookup =
        has_capacity.then(|| LocalAbsenceScan::start_local_scan(cx, handle, keys.collect()));
    let Some(lookup) = lookup.flatten() else {
        let outcomes = vec![BatchWriteOutcome::Skipped; count];
        cx.reply(origin, Response::WriteBatch(WriteBatchReply { outcomes, replicas: Vec::new() }));
        return;
    };
    let mut op = WriteBatchOp {
        handle,
        origin,
        count,
        entries_by_node: entries_by_node(&entries),
        entries,
        phase: BatchPhase::CheckingAbsence(lookup, cx.now.mono + PRE_READ_AGE_MAX),
        lookups: ScatterGather::new(handle),
        copies: ScatterGather::new_with_separate_rpc_ids(handle),
        open_jobs: 0,
        stragglers_until: None,
        deadline: cx.cluster.request_deadline(request.timeout_ms),
    };
    for (node, indexes) in op.entries_by_node.iter().filter(|(node, _)| **node != cx.cluster.me) {
        let keys =
            indexes.iter().map(|index| op.entries[*index].write.record_key.clone()).collect();
        op.lookups.call(cx, *node, FindAbsentKeys { keys });
    }
    operations.register(handle, op);
}

/// Ends all batches, because this node's records are quarantined.
pub(crate) fn abort_all_batches(cx: &mut Cx<'_>, operations: &mut Operations) {
    for handle in operations.handles_of_type::<WriteBatchOp>() {
        if let Some(batch) = operations.get::<WriteBatchOp>(handle) {
            let flow = batch.finish_without_acks(cx);
            operations.reschedule_or_remove(handle, flow);
        }
    }
}

/// Makes all batches stop counting the local copies that may be lost.
pub(crate) fn stop_counting_lost_copies(
    me: MemberId,
    operations: &mut Operations,
    is_lost: impl Fn(&RecordKey) -> bool,
) {
    for handle in operations.handles_of_type::<WriteBatchOp>() {
        let entries = operations.get::<WriteBatchOp>(handle).map(|batch| &mut batch.entries);
        for entry in entries.into_iter().flatten().filter(|entry| !entry.record.is_empty()) {
            if is_lost(&entry.write.record_key) {
                entry.acks.retain(|node| *node != me);
            }
        }
    }
}

/// Handles a replica's request to this node, `me`, for the records with these tokens, which it has lost.
pub(crate) fn on_peer_recovers(
    operations: &mut Operations,
    me: MemberId,
    tokens: &RangeInclusive<u64>,
) {
    for handle in operations.handles_of_type::<WriteBatchOp>() {
        let entries = operations.get::<WriteBatchOp>(handle).map(|batch| &mut batch.entries);
        for entry in entries.into_iter().flatten().filter(|entry| !entry.record.is_empty()) {
            entry.needs_confirmation |=
                tokens.contains(&entry.write.record_key.token) && !entry.acks.contains(&me);
        }
    }
}

/// Stops all batches from waiting for replicas that have become unreachable.
pub(crate) fn on_peers_lost(cx: &mut Cx<'_>, operations: &mut Operations) {
    operations.for_each_of_type(cx, WriteBatchOp::advance_if_phase_complete);
}

fn entries_by_node(entries: &[BatchEntry]) -> LiteMap<MemberId, Vec<usize>> {
    let mut entries_by_node: LiteMap<_, Vec<_>> = LiteMap::new();
    for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| !entry.is_skipped) {
        for node in entry.quorum.voters() {
            entries_by_node.entry(node).or_default().push(index);
        }
    }
    entries_by_node
}

impl WriteBatchOp {
    fn on_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) {
        if matches!(self.phase, BatchPhase::CheckingAbsence(..)) {
            if let Some((node, absent)) = self.lookups.unpack_awaited_reply(cx, reply) {
                self.lookups.record_response(node, ());
                for (index, is_absent) in self.entries_by_node[&node].iter().zip(absent) {
                    self.entries[*index].is_skipped |= !is_absent;
                    self.entries[*index].acks.push(node);
                }
            }
        } else if let Some((node, receipt)) = self.copies.unpack_awaited_reply(cx, reply) {
            // An overloaded replica stays pending, so that the batch waits for it as for a slow one.
            let is_overloaded = receipt
                .verdicts
                .iter()
                .any(|(verdict, _)| matches!(verdict, WriteAck::Overloaded(_)));
            if !is_overloaded {
                self.copies.record_response(node, ());
            }
            for (index, (verdict, _)) in self.entries_by_node[&node].iter().zip(receipt.verdicts) {
                if verdict == WriteAck::Durable && !self.entries[*index].acks.contains(&node) {
                    self.entries[*index].acks.push(node);
                }
            }
        }
    }

    /// Begins the next phase, or responds, if the current phase is complete.
    fn advance_if_phase_complete(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let reaches = |node| cx.cluster.can_reach(node);
        match self.phase {
            BatchPhase::CheckingAbsence(_, stale_at) if stale_at <= cx.now.mono => {
                return self.finish(cx);
            }
            BatchPhase::CheckingAbsence(..) if self.lookups.has_responded(cx.cluster.me) => {
                let is_complete = !self.lookups.pending_nodes().any(reaches);
                if is_complete || self.is_straggler_wait_over(cx, BatchEntry::has_read_quorum) {
                    cx.batch_replica_jobs(|cx| self.create_versions(cx));
                    return self.advance_if_phase_complete(cx);
                }
            }
            BatchPhase::CreatingVersions(0) => {
                self.replicate(cx);
                return self.advance_if_phase_complete(cx);
            }
            BatchPhase::Replicating => {
                let is_complete = self.open_jobs == 0 && !self.copies.pending_nodes().any(reaches);
                if is_complete || self.is_straggler_wait_over(cx, BatchEntry::has_write_quorum) {
                    return self.finish(cx);
                }
            }
            BatchPhase::CheckingAbsence(..) | BatchPhase::CreatingVersions(_) => {}
        }
        self.next_wakeup()
    }

    fn is_straggler_wait_over(&mut self, cx: &Cx<'_>, has_quorum: fn(&BatchEntry) -> bool) -> bool {
        if self.stragglers_until.is_none()
            && self.entries.iter().all(|entry| entry.is_skipped || has_quorum(entry))
        {
            self.stragglers_until = Some(cx.now.mono + STRAGGLER_WAIT);
        }
        self.stragglers_until.is_some_and(|until| until <= cx.now.mono)
    }

    /// Creates the versions. The keys are idle and need no read, so every job runs without queueing.
    fn create_versions(&mut self, cx: &mut Cx<'_>) {
        let BatchPhase::CheckingAbsence(lookup, _) = &self.phase else {
            return;
        };
        for (number, entry) in (0..).zip(&mut self.entries) {
            if !entry.is_skipped
                && entry.has_read_quorum()
                && lookup.is_key_proven_absent(cx, number as usize)
                && let Ok(mut intent) =
                    entry.write.build_client_write_job(cx, Some(VersionSet::new()), entry.gc_epoch)
            {
                intent.is_known_absent = true;
                let job = Job::Coordinate(Box::new(intent));
                cx.submit_job_for_requester(
                    JobRequester::BulkItem(self.handle, number),
                    &entry.write.record_key,
                    job,
                );
                self.open_jobs += 1;
            } else {
                entry.is_skipped = true;
            }
            entry.acks.clear();
        }
        self.stragglers_until = None;
        self.phase = BatchPhase::CreatingVersions(self.open_jobs);
    }

    fn on_local_write_done(&mut self, cx: &mut Cx<'_>, index: usize, done: &JobResult) {
        let entry = &mut self.entries[index];
        if let BatchPhase::CreatingVersions(left) = &mut self.phase
            && entry.record.is_empty()
        {
            *left -= 1;
        }
        if let JobResult::Coordinated { dot, rule, stored, .. } = done {
            entry.dot = *dot;
            entry.record = stored.bytes.clone();
            let state = &stored.record.version_set;
            if let Some(dot) = *dot {
                cx.out.emit_event(Event::DotAllocated {
                    key: entry.write.record_key.clone(),
                    dot,
                    op: entry.write.op,
                    timestamp: state.ordering_timestamp(),
                    window_end: state.mode_behavior().expiry_of_increment(dot),
                    rule: *rule,
                });
            }
            return;
        }
        self.open_jobs -= 1;
        // If the disk rejects a version that exists already, other replicas may still store it.
        entry.is_skipped = entry.record.is_empty();
        entry.needs_confirmation |= matches!(done, JobResult::Rejected(_));
        if matches!(done, JobResult::Stored { .. }) && cx.copies().may_acknowledge() {
            entry.acks.push(cx.cluster.me);
        }
    }

    fn replicate(&mut self, cx: &mut Cx<'_>) {
        self.phase = BatchPhase::Replicating;
        self.entries_by_node = entries_by_node(&self.entries);
        for (node, indexes) in
            self.entries_by_node.iter().filter(|(node, _)| **node != cx.cluster.me)
        {
            let records = indexes.iter().map(|index| {
                let entry = &self.entries[*index];
                HandoffRecord {
                    key: entry.write.record_key.clone(),
                    record: entry.record.clone(),
                    hash: None,
                    gc_epoch: entry.gc_epoch,
                }
            });
            self.copies.call(cx, *node, Handoff { records: records.collect() });
        }
        self.copies.start_resend_timer(cx, ResendTimer::new(RESEND_PAUSE));
    }

    /// Responds without counting any acknowledgement, because the replicas may lose their copies.
    fn finish_without_acks(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        for entry in &mut self.entries {
            entry.acks.clear();
        }
        self.finish(cx)
    }

    fn finish(&self, cx: &mut Cx<'_>) -> StepOutcome {
        let mut outcomes = vec![BatchWriteOutcome::Skipped; self.count];
        let has_versions = !matches!(self.phase, BatchPhase::CheckingAbsence(..));
        for entry in self.entries.iter().filter(|entry| has_versions && !entry.is_skipped) {
            let is_certain = !entry.needs_confirmation || entry.quorum.votes_needed() == 1;
            let (outcome, ack) = if entry.has_write_quorum() && is_certain {
                let holders =
                    entry.acks.iter().filter_map(|node| self.entries_by_node.find_index(node).ok());
                (BatchWriteOutcome::Written(holders.collect()), IncrementAckState::Acknowledged)
            } else {
                (BatchWriteOutcome::Unknown, IncrementAckState::Unacknowledged)
            };
            outcomes[entry.position] = outcome;
            if let Some(dot) = entry.dot {
                cx.replica.counters.record_ack_state(dot, ack);
            }
        }
        let replicas =
            self.entries_by_node.keys().map(|node| cx.cluster.member_name(*node)).collect();
        cx.finish_with_response(
            self.origin,
            Response::WriteBatch(WriteBatchReply { outcomes, replicas }),
        )
    }
}

impl Operation for WriteBatchOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => self.on_reply(cx, reply),
            Input::Notice(LocalWorkResult::BulkItemDone(number, done)) => {
                self.on_local_write_done(cx, number as usize, &done);
                // Checking all quorums after every job would take quadratic time.
                if matches!(self.phase, BatchPhase::Replicating) && self.open_jobs > 0 {
                    return self.next_wakeup();
                }
            }
            Input::Notice(notice) => {
                if let BatchPhase::CheckingAbsence(lookup, _) = &mut self.phase
                    && lookup.on_store_result(cx, notice)
                {
                    // `create_versions` checks this node's own result, just before it writes.
                    self.lookups.record_response(cx.cluster.me, ());
                    for entry in &mut self.entries {
                        entry.acks.push(cx.cluster.me);
                    }
                }
            }
            Input::Timeout if self.deadline <= cx.now.mono => return self.finish(cx),
            Input::Timeout => self.copies.resend_if_due(cx),
            Input::Cancel if matches!(self.phase, BatchPhase::CheckingAbsence(..)) => {
                return self.finish(cx);
            }
            Input::ConfigChanged => return self.finish_without_acks(cx),
            Input::Cancel | Input::GcEpochRaised => {}
        }
        self.advance_if_phase_complete(cx)
    }

    fn next_wakeup(&self) -> StepOutcome {
        let until = self.stragglers_until.map_or(self.deadline, |until| until.min(self.deadline));
        match self.phase {
            BatchPhase::CheckingAbsence(_, stale_at) => StepOutcome::WaitUntil(until.min(stale_at)),
            BatchPhase::CreatingVersions(_) | BatchPhase::Replicating => {
                self.copies.next_wakeup(until)
            }
        }
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags::cancellable_by_origin(self.origin)
    }
}

#[cfg(test)]
mod tests;
