//! Transfers a batch of records to their owners, and then deletes the local copies.
//!
//! Both hinted handoff and the cleanup after a ring change (`unowned_cleanup` in `quorate-core`) use this
//! protocol. They choose which records to transfer, and when.
//!
//! The sender sends one message to each recipient, which responds with a *receipt* (`receive`). A local
//! copy is deleted only when the receipts show that every recipient has stored the record durably. If a
//! recipient rejects the record, or the local copy or the ring changes in the meantime, the copy is
//! kept for a later attempt. The deletions for a batch share one store write.
//!
//! In a cleanup the owners usually have the records already, so `compare_digests` first finds the ones that
//! they lack. `congestion` limits the size and number of batches in flight.

mod compare_digests;
pub mod congestion;
pub mod receive;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::{
    gc_epoch::GcEpoch,
    quorum::Nodes,
    storage::{RecordKey, gc_epochs::slot_of_token},
    versions::{VersionSet, VersionVector},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    background_throttle::{TIME_SHARE_FULL_PERMILLE, TransferBatchStats},
    cluster::Cluster,
    context::Cx,
    effect::internal_message::{HandoffOutcome, HandoffResult, InternalEvent, LocalWorkResult},
    message::{
        WriteAck,
        handoff::{Handoff, HandoffRecord},
    },
    operation_table::{Input, Operation, Reply, StepOutcome},
    replica::{
        Job, JobRequester, JobResult, LocalRecord, Location, OpHandle, Rejection, StoredRecord,
        absent_key_tracking::RangeWriteTracker,
    },
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::Limit;

use self::compare_digests::DigestComparison;

/// A batch takes no further record once it has this many bytes.
pub const BATCH_BYTES: usize = 256 << 10;
/// Timeout for each step of a hint handoff. It is short because hints for other nodes may be waiting.
const HINT_STEP_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for each step of a cleanup handoff. It is long because a failure costs another scan of the store.
const CLEANUP_STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the nodes that must have a copy on disk before its holder may delete it. That is a hint's
/// intended replica, if it owns the key both before and after the current ring change. Otherwise it is every
/// owner that was not declared dead. Empty if the bucket was dropped; `None` if the copy has to wait, because
/// no recipient is known.
pub(crate) fn required_recipients(
    cluster: &Cluster,
    key: &RecordKey,
    hint_for: Option<MemberId>,
) -> Option<Vec<MemberId>> {
    if cluster.catalogue.is_dropped(key.bucket) {
        return Some(Vec::new());
    }
    if let Some(owner) = hint_for {
        let others = cluster.extra_write_ring_owners(key);
        let stays =
            cluster.owners(key).contains(&owner) && (others.is_empty() || others.contains(&owner));
        if stays {
            return Some(vec![owner]);
        }
    }
    let mut owners = cluster.owners_in_both_rings(key);
    owners.retain(|node| !cluster.config.dead.contains(node));
    (!owners.is_empty()).then_some(owners)
}

/// The handoff of one batch. It ends with [`InternalEvent::HandoffEnded`].
#[derive(Debug)]
pub struct HandoffOp {
    handle: OpHandle,
    hint_for: Option<MemberId>,
    copies: Vec<HandoffEntry>,
    step: HandoffPhase,
    /// The number of local reads or removals that have not ended.
    pending_jobs: usize,
    /// Tracks writes to the records since they were scanned. `None` for hints.
    range_tracker: Option<RangeWriteTracker>,
    comparison: DigestComparison,
    receipts: ScatterGather<Handoff, ()>,
    /// The lowest share of its time, in thousandths, that any recipient grants to handoffs.
    peer_share: u32,
    started_at: Instant,
    deadline: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HandoffPhase {
    Reading,
    Comparing,
    Sending,
    Removing,
}

/// This node's copy of one record of the batch.
#[derive(Debug)]
struct HandoffEntry {
    /// The replica deletes the copy only if it still has these bytes.
    snapshot: HandoffRecord,
    /// The decoded record, whose versions each receipt must confirm.
    decoded: LocalRecord,
    /// The nodes that must send a receipt.
    recipients: Vec<MemberId>,
    /// The recipients that have not confirmed the record, by a digest or a receipt. A deletion is decided by
    /// the absence of rejections and timeouts, and is checked against this list.
    unconfirmed: Nodes,
    /// Whether to keep, delete or quarantine the copy. `None` until that is decided.
    disposition: Option<LocalCopyAction>,
}

#[derive(Debug)]
enum LocalCopyAction {
    Keep(HandoffOutcome),
    Delete(HandoffOutcome),
    Quarantine,
}

impl HandoffOp {
    /// Starts the handoff of hints that this node keeps for `owner`.
    pub(crate) fn start_for_hints(
        cx: &mut Cx<'_>,
        keys: Vec<RecordKey>,
        owner: MemberId,
    ) -> OpHandle {
        let unread =
            |key| HandoffRecord { key, record: Bytes::new(), hash: None, gc_epoch: GcEpoch::ZERO };
        let mut op = Self::new(cx, keys.into_iter().map(unread), Some(owner));
        op.submit_jobs(cx, |_, _| Some(Job::Read));
        op.spawn(cx)
    }

    /// Starts to hand off records that this node no longer owns. `tracker` tracks writes since their scan.
    pub fn start_for_unowned_records(
        cx: &mut Cx<'_>,
        records: &[HandoffRecord],
        tracker: Option<RangeWriteTracker>,
    ) -> OpHandle {
        let mut op = Self::new(cx, records.iter().cloned(), None);
        op.range_tracker = tracker;
        for copy in &mut op.copies {
            match LocalRecord::decode(&copy.snapshot.key, &copy.snapshot.record) {
                // An unreadable copy can be deleted: the owners have the data from the other replicas.
                LocalRecord::Absent | LocalRecord::Unreadable => {
                    copy.disposition = Some(LocalCopyAction::Delete(HandoffOutcome::Unreadable));
                }
                LocalRecord::Present(_) if copy.may_have_missed_tombstone_gc(cx) => {
                    copy.disposition = Some(LocalCopyAction::Quarantine);
                }
                decoded @ LocalRecord::Present(_) => copy.decoded = decoded,
            }
        }
        op.spawn(cx)
    }

    fn new(
        cx: &mut Cx<'_>,
        records: impl Iterator<Item = HandoffRecord>,
        hint_for: Option<MemberId>,
    ) -> Self {
        let handle = cx.out.new_op_handle();
        let copy = |snapshot| HandoffEntry {
            snapshot,
            decoded: LocalRecord::Absent,
            recipients: Vec::new(),
            unconfirmed: Nodes::new(),
            disposition: None,
        };
        Self {
            handle,
            hint_for,
            copies: records.map(copy).collect(),
            step: HandoffPhase::Reading,
            pending_jobs: 0,
            range_tracker: None,
            comparison: DigestComparison::new(handle),
            receipts: ScatterGather::new(handle),
            peer_share: TIME_SHARE_FULL_PERMILLE,
            started_at: cx.now.mono,
            deadline: cx.now.mono + HINT_STEP_TIMEOUT,
        }
    }

    fn spawn(mut self, cx: &mut Cx<'_>) -> OpHandle {
        let handle = self.handle;
        if self.advance(cx) != StepOutcome::Finished {
            cx.spawn(handle, self);
        }
        handle
    }

    /// Advances through the steps until one has to wait.
    fn advance(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if self.step == HandoffPhase::Reading && self.pending_jobs == 0 {
            self.choose_recipients(cx);
        }
        if self.step == HandoffPhase::Comparing && self.comparison.calls.is_complete() {
            self.send_records(cx);
        }
        if self.step == HandoffPhase::Sending && !self.awaits_recipient_acks() {
            self.remove_local_copies(cx);
        }
        if self.step == HandoffPhase::Removing && self.pending_jobs == 0 {
            return self.end(cx);
        }
        self.next_wakeup()
    }

    fn begin_step(&mut self, cx: &Cx<'_>, step: HandoffPhase) {
        assert_eq!(self.pending_jobs, 0, "a step begins after the last one's jobs");
        self.step = step;
        self.deadline =
            cx.now.mono + self.hint_for.map_or(CLEANUP_STEP_TIMEOUT, |_| HINT_STEP_TIMEOUT);
    }

    fn submit_jobs(
        &mut self,
        cx: &mut Cx<'_>,
        job: impl Fn(&mut Cx<'_>, &HandoffEntry) -> Option<Job>,
    ) {
        cx.batch_replica_jobs(|cx| {
            for (number, copy) in (0..).zip(&self.copies) {
                if let Some(job) = job(cx, copy) {
                    cx.submit_job_for_requester(
                        JobRequester::BulkItem(self.handle, number),
                        copy.storage_location(self.hint_for),
                        job,
                    );
                    self.pending_jobs += 1;
                }
            }
        });
    }

    /// Chooses the recipients of each record. A cleanup then asks them which records they have.
    fn choose_recipients(&mut self, cx: &mut Cx<'_>) {
        for copy in self.copies.iter_mut().filter(|copy| copy.disposition.is_none()) {
            // A strong key's record may hold only this node's Paxos promise, which no owner would store.
            let has_no_versions = copy.decoded.version_set() == Some(&VersionSet::new());
            match required_recipients(cx.cluster, &copy.snapshot.key, self.hint_for) {
                None => copy.disposition = Some(LocalCopyAction::Keep(HandoffOutcome::Interrupted)),
                Some(nodes) if nodes.is_empty() || has_no_versions => {
                    copy.disposition = Some(LocalCopyAction::Delete(HandoffOutcome::Discarded));
                }
                Some(nodes) => {
                    copy.unconfirmed = nodes.as_slice().into();
                    copy.recipients = nodes;
                }
            }
        }
        if self.hint_for.is_none() {
            let batch = self.copies.iter().map(|copy| (&copy.snapshot, &copy.recipients[..]));
            self.comparison.begin(cx, batch);
        }
        self.begin_step(cx, HandoffPhase::Comparing);
    }

    fn on_digest_response(&mut self, cx: &mut Cx<'_>, response: Reply) {
        if let Some(confirmed) = self.comparison.on_response(cx, response) {
            self.peer_share = self.peer_share.min(confirmed.time_share);
            for position in confirmed.positions {
                let copy = &mut self.copies[position];
                copy.recipients.retain(|node| *node != confirmed.owner);
                copy.unconfirmed.retain(|node| *node != confirmed.owner);
            }
        }
    }

    fn send_records(&mut self, cx: &mut Cx<'_>) {
        let mut batches: LiteMap<MemberId, Vec<HandoffRecord>> = LiteMap::new();
        for copy in self.copies.iter().filter(|copy| copy.disposition.is_none()) {
            for node in &copy.recipients {
                batches.entry(*node).or_default().push(copy.snapshot.clone());
            }
        }
        for (node, records) in batches {
            self.receipts.call(cx, node, Handoff { records });
        }
        self.receipts.start_resend_timer(cx, ResendTimer::new(cx.limits.replica_timeout_max / 2));
        self.begin_step(cx, HandoffPhase::Sending);
    }

    fn awaits_recipient_acks(&self) -> bool {
        // After backpressure, still wait for all recipients, so that their queues drain for the next batch.
        let awaits = |copy: &HandoffEntry| {
            matches!(
                copy.disposition,
                None | Some(LocalCopyAction::Keep(HandoffOutcome::Overloaded(..)))
            )
        };
        !self.receipts.is_complete() && self.copies.iter().any(awaits)
    }

    fn on_recipient_ack(&mut self, cx: &mut Cx<'_>, response: Reply) {
        let Some((from, receipt)) = self.receipts.unpack_awaited_reply(cx, response) else {
            return;
        };
        self.receipts.record_response(from, ());
        self.peer_share = self.peer_share.min(receipt.time_share);
        let mut verdicts = receipt.verdicts.into_iter();
        for copy in self.copies.iter_mut().filter(|copy| copy.recipients.contains(&from)) {
            // If the receipt has too few entries, treat the remaining records as unconfirmed.
            let (verdict, vector) =
                verdicts.next().unwrap_or_else(|| (WriteAck::Stored, VersionVector::new()));
            if copy.disposition.is_none() {
                copy.disposition = copy.local_copy_action_for_ack(cx, from, verdict, &vector);
            }
            if copy.disposition.is_none() {
                copy.unconfirmed.retain(|node| *node != from);
            }
        }
    }

    /// Stops waiting for receipts, and deletes or quarantines the copies that need not be kept.
    fn remove_local_copies(&mut self, cx: &mut Cx<'_>) {
        for copy in &mut self.copies {
            let is_pending = |node: &&MemberId| !self.receipts.has_responded(**node);
            copy.disposition.get_or_insert_with(|| match copy.recipients.iter().find(is_pending) {
                Some(node) => LocalCopyAction::Keep(HandoffOutcome::TimedOut(*node)),
                None => LocalCopyAction::Delete(HandoffOutcome::Delivered),
            });
            if let (Some(owner), Some(LocalCopyAction::Delete(HandoffOutcome::Delivered))) =
                (self.hint_for, &copy.disposition)
            {
                cx.replica.mark_hint_delivered(owner, &copy.snapshot.key, self.started_at);
            }
        }
        self.receipts.begin_next_round();
        self.begin_step(cx, HandoffPhase::Removing);
        let tracker = self.range_tracker.take();
        self.submit_jobs(cx, |cx, copy| match copy.disposition.as_ref()? {
            LocalCopyAction::Keep(_) => None,
            LocalCopyAction::Delete(_) => {
                assert!(
                    copy.unconfirmed.is_empty(),
                    "nothing is deleted before its new replicas have confirmed it"
                );
                let unchanged = tracker
                    .as_ref()
                    .and_then(|tracker| copy.record_if_unchanged_since_scan(cx, tracker));
                Some(Job::DeleteIfUnchanged(copy.snapshot.record.clone(), unchanged))
            }
            LocalCopyAction::Quarantine => {
                Some(cx.build_quarantine_job(copy.snapshot.record.clone()))
            }
        });
    }

    /// Handles the end of a local read or removal.
    fn on_job_done(&mut self, cx: &Cx<'_>, number: u32, done: JobResult) {
        self.pending_jobs -= 1;
        let copy = &mut self.copies[number as usize];
        copy.disposition = Some(match done {
            JobResult::Read(LocalRecord::Present(stored)) => {
                copy.snapshot.record = stored.bytes.clone();
                copy.snapshot.gc_epoch = cx.replica.gc_epoch(copy.snapshot.key.token);
                copy.decoded = LocalRecord::Present(stored);
                return;
            }
            JobResult::Stored { .. } => return,
            // The hint is corrupt, or was deleted while the node was indexing its hints.
            JobResult::Read(_) => LocalCopyAction::Delete(HandoffOutcome::Unreadable),
            // A full disk that cannot delete these hints must not slow down the delivery of the others.
            JobResult::Rejected(Rejection::Limit(Limit::DiskFull)) if self.hint_for.is_some() => {
                LocalCopyAction::Keep(HandoffOutcome::Interrupted)
            }
            JobResult::Rejected(Rejection::Limit(limit)) => {
                LocalCopyAction::Keep(HandoffOutcome::Overloaded(cx.cluster.me, limit))
            }
            JobResult::Rejected(_)
            | JobResult::Coordinated { .. }
            | JobResult::GcStarted(_)
            | JobResult::Strong(_) => LocalCopyAction::Keep(HandoffOutcome::Interrupted),
        });
    }

    /// Cancels the jobs that still wait for a read, because this node might own their keys again by the time
    /// they run. Jobs that are already writing always complete.
    fn cancel_waiting_jobs(&mut self, cx: &mut Cx<'_>) {
        for copy in &mut self.copies {
            if cx.replica.cancel_queued_jobs(copy.storage_location(self.hint_for), self.handle) {
                copy.disposition = Some(LocalCopyAction::Keep(HandoffOutcome::Interrupted));
                self.pending_jobs -= 1;
            }
        }
        self.deadline = cx.now.mono + CLEANUP_STEP_TIMEOUT;
    }

    fn end(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let work = TransferBatchStats {
            records: self.copies.len(),
            bytes: self.copies.iter().map(|copy| copy.snapshot.record.len()).sum(),
            started_at: self.started_at,
            peer_share: self.peer_share,
        };
        let outcomes = self.copies.drain(..).map(|copy| match copy.disposition {
            Some(LocalCopyAction::Keep(outcome) | LocalCopyAction::Delete(outcome)) => outcome,
            Some(LocalCopyAction::Quarantine) => HandoffOutcome::Discarded,
            None => HandoffOutcome::Interrupted,
        });
        let end = HandoffResult {
            outcomes: outcomes.collect(),
            next_batch_at: cx.now.mono + cx.governor.pause_after_transfer(cx.now.mono, work),
        };
        cx.out.emit_internal_event(InternalEvent::HandoffEnded(self.handle, end));
        StepOutcome::Finished
    }
}

impl Operation for HandoffOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        let is_sending = self.step == HandoffPhase::Sending;
        let is_comparing = self.step == HandoffPhase::Comparing;
        match input {
            Input::Reply(response) if is_comparing => self.on_digest_response(cx, response),
            Input::Reply(response) => self.on_recipient_ack(cx, response),
            Input::Notice(LocalWorkResult::BulkItemDone(number, done)) => {
                self.on_job_done(cx, number, done);
            }
            Input::Timeout if is_comparing && cx.now.mono < self.deadline => {
                self.comparison.calls.resend_if_due(cx);
            }
            Input::Timeout if is_comparing => self.send_records(cx),
            Input::Timeout if cx.now.mono < self.deadline => self.receipts.resend_if_due(cx),
            Input::Timeout if is_sending => self.remove_local_copies(cx),
            Input::Timeout => self.cancel_waiting_jobs(cx),
            // The recipients may have changed. Deletions continue, as the old recipients have the records.
            Input::ConfigChanged if is_comparing || is_sending => {
                self.comparison.calls.begin_next_round();
                for copy in &mut self.copies {
                    copy.disposition = Some(LocalCopyAction::Keep(HandoffOutcome::Interrupted));
                }
            }
            Input::ConfigChanged | Input::Notice(_) | Input::Cancel | Input::GcEpochRaised => {}
        }
        self.advance(cx)
    }

    fn next_wakeup(&self) -> StepOutcome {
        if self.step == HandoffPhase::Comparing {
            return self.comparison.calls.next_wakeup(self.deadline);
        }
        self.receipts.next_wakeup(self.deadline)
    }
}

impl HandoffEntry {
    fn storage_location(&self, hint_for: Option<MemberId>) -> Location {
        Location { key: self.snapshot.key.clone(), hint_for }
    }

    /// Returns the record if it is provably unchanged since the scan.
    fn record_if_unchanged_since_scan(
        &self,
        cx: &mut Cx<'_>,
        tracker: &RangeWriteTracker,
    ) -> Option<Arc<StoredRecord>> {
        let LocalRecord::Present(stored) = &self.decoded else {
            return None;
        };
        let key = &self.snapshot.key;
        let is_intact =
            cx.replica.corruption_id(key).is_none() && !cx.cluster.catalogue.is_dropped(key.bucket);
        (is_intact && cx.replica.range_trackers.is_unchanged_since_scan(tracker, key.store_key()))
            .then(|| Arc::clone(stored))
    }

    /// Decides what to do with the copy after a recipient's verdict. `None` if the verdict confirms it.
    fn local_copy_action_for_ack(
        &self,
        cx: &Cx<'_>,
        from: MemberId,
        verdict: WriteAck,
        vector: &VersionVector,
    ) -> Option<LocalCopyAction> {
        let is_confirmed =
            self.decoded.version_set().is_some_and(|sent| sent.is_confirmed_by_replica_ack(vector));
        Some(LocalCopyAction::Keep(match verdict {
            WriteAck::Durable if is_confirmed => return None,
            WriteAck::Durable | WriteAck::Stored => HandoffOutcome::Failed(
                from,
                "it has not stored all the versions that were sent".to_owned(),
            ),
            WriteAck::Failed(reason) => HandoffOutcome::Failed(from, reason),
            WriteAck::Overloaded(Limit::GcEpoch) if self.may_have_missed_tombstone_gc(cx) => {
                return Some(LocalCopyAction::Quarantine);
            }
            // Tombstone GC has run since the copy was read. The next handoff reads it again.
            WriteAck::Overloaded(Limit::GcEpoch) => HandoffOutcome::Interrupted,
            WriteAck::Overloaded(limit) => HandoffOutcome::Overloaded(from, limit),
        }))
    }

    /// True if tombstones near the key may have been purged while this node was out of the ring. Its copy
    /// could then bring a deleted value back.
    fn may_have_missed_tombstone_gc(&self, cx: &Cx<'_>) -> bool {
        cx.replica.gc_epochs.is_slot_data_stale(slot_of_token(self.snapshot.key.token))
    }
}
