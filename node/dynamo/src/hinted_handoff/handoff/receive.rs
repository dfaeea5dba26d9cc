//! The receiving side of a handoff: merges a batch of records, syncs them to disk in one write, and
//! returns a receipt.
//!
//! A receipt is valid only under the cluster configuration in which the handoff started.

use std::collections::BTreeSet;

use quorate_gossip::Instant;
use quorate_model::{
    storage::{format, gc_epochs::slot_of_token},
    versions::VersionVector,
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::{internal_message::LocalWorkResult, observability_event::Event},
    message::{
        Message, RpcId, TrafficClass, WriteAck,
        handoff::{HANDOFF_RECORDS_MAX, Handoff, HandoffReceipt, HandoffRecord},
    },
    operation_table::{Input, Operation, Operations, StepOutcome},
    replica::{IncomingMerge, Job, JobRequester, JobResult, LocalRecord, OpHandle, Rejection},
};
use quorate_wire::Limit;

use super::CLEANUP_STEP_TIMEOUT;

/// Maximum number of batches that a node receives concurrently.
const CONCURRENT_BATCHES_MAX: usize = 32;

/// Starts to merge a batch that `sender` hands off.
pub fn begin(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    sender: MemberId,
    id: RpcId,
    batch: Handoff,
) {
    let count = batch.records.len();
    if count > HANDOFF_RECORDS_MAX {
        return cx.out.emit_event(Event::CorruptMessage { from: sender });
    }
    let running = operations.handles_of_type::<ReceiveHandoffOp>();
    let is_same = |op: &mut ReceiveHandoffOp| op.sender == sender && op.id == id;
    if running.iter().any(|other| operations.get::<ReceiveHandoffOp>(*other).is_some_and(is_same)) {
        return;
    }
    let mut op = ReceiveHandoffOp {
        handle: cx.out.new_op_handle(),
        sender,
        id,
        records: batch.records,
        verdicts: vec![(WriteAck::Durable, VersionVector::new()); count],
        pending_jobs: 0,
        stale_slots: BTreeSet::new(),
        deadline: cx.now.mono + CLEANUP_STEP_TIMEOUT,
    };
    if running.len() >= CONCURRENT_BATCHES_MAX {
        op.reject_all(Limit::StoreQueueBytes);
    } else {
        cx.batch_replica_jobs(|cx| op.merge_received_records(cx));
    }
    if op.advance(cx) != StepOutcome::Finished {
        operations.register(op.handle, op);
    }
}

#[derive(Debug)]
struct ReceiveHandoffOp {
    handle: OpHandle,
    sender: MemberId,
    id: RpcId,
    records: Vec<HandoffRecord>,
    /// One verdict per record. Each starts as `Durable`, so they are valid only once all jobs have ended.
    verdicts: Vec<(WriteAck, VersionVector)>,
    pending_jobs: usize,
    /// The slots for which the sender has already been sent this node's newer GC epoch.
    stale_slots: BTreeSet<u8>,
    deadline: Instant,
}

impl ReceiveHandoffOp {
    fn advance(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if self.pending_jobs > 0 {
            return self.next_wakeup();
        }
        if !cx.copies().may_acknowledge() {
            self.reject_all(Limit::Unregistered);
        }
        let reply = HandoffReceipt {
            verdicts: std::mem::take(&mut self.verdicts),
            time_share: cx.governor.grant_time_share_to_peer_job(),
        };
        cx.out.send(self.sender, TrafficClass::Data, Message::Receipt { id: self.id, reply });
        StepOutcome::Finished
    }

    fn reject_all(&mut self, limit: Limit) {
        self.verdicts.fill((WriteAck::Overloaded(limit), VersionVector::new()));
    }

    fn merge_received_records(&mut self, cx: &mut Cx<'_>) {
        for ((number, sent), (verdict, _)) in (0..).zip(&mut self.records).zip(&mut self.verdicts) {
            let record = std::mem::take(&mut sent.record);
            match format::decode(&sent.key, &record) {
                Err(_) => {
                    cx.out.emit_event(Event::CorruptMessage { from: self.sender });
                    *verdict = failure_ack("the record was corrupt on arrival");
                }
                Ok(_) if !cx.cluster.is_owned_here(&sent.key) => {
                    *verdict = failure_ack("this node does not own the key");
                }
                Ok(decoded) => {
                    let caller = JobRequester::BulkItem(self.handle, number);
                    let job = Job::MergeSynced(IncomingMerge::from_peer_record(
                        decoded,
                        record,
                        sent.gc_epoch,
                    ));
                    cx.submit_job_for_requester(caller, &sent.key, job);
                    // The receipt must carry the version vector that the merge stores, not the one that
                    // was sent.
                    cx.submit_job_for_requester(caller, &sent.key, Job::ReadLatest);
                    self.pending_jobs += 2;
                }
            }
        }
    }

    fn on_job_done(&mut self, cx: &mut Cx<'_>, number: usize, done: JobResult) {
        self.pending_jobs -= 1;
        let sent = &self.records[number];
        let (verdict, vector) = &mut self.verdicts[number];
        let rejection = match done {
            JobResult::Read(LocalRecord::Present(stored)) => {
                return vector.clone_from(stored.record.version_set.version_vector());
            }
            JobResult::Read(_) => failure_ack("this node lacks the record"),
            JobResult::Stored { durable: true } => return,
            JobResult::Stored { durable: false }
            | JobResult::Coordinated { .. }
            | JobResult::GcStarted(_)
            | JobResult::Strong(_) => WriteAck::Stored,
            JobResult::Rejected(Rejection::StaleGcEpoch) => {
                if self.stale_slots.insert(slot_of_token(sent.key.token)) {
                    cx.reject_stale_gc_epoch(self.sender, sent.key.token);
                }
                WriteAck::Overloaded(Limit::GcEpoch)
            }
            JobResult::Rejected(Rejection::Limit(limit)) => {
                cx.out.emit_event(Event::Rejected { limit });
                WriteAck::Overloaded(limit)
            }
            JobResult::Rejected(rejection) => WriteAck::Failed(rejection.wire_name()),
        };
        if *verdict == WriteAck::Durable {
            *verdict = rejection;
        }
    }
}

impl Operation for ReceiveHandoffOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Notice(LocalWorkResult::BulkItemDone(number, done)) => {
                self.on_job_done(cx, number as usize, done);
                self.advance(cx)
            }
            // This node may no longer own the keys, or its copies may no longer count towards quorums.
            Input::ConfigChanged => {
                cx.reject_stale_config_epoch(self.sender, self.id);
                StepOutcome::Finished
            }
            // The sender has timed out too, so no receipt is needed.
            Input::Timeout if self.deadline <= cx.now.mono => StepOutcome::Finished,
            Input::Timeout
            | Input::Reply(_)
            | Input::Notice(_)
            | Input::Cancel
            | Input::GcEpochRaised => self.next_wakeup(),
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        StepOutcome::WaitUntil(self.deadline)
    }
}

fn failure_ack(reason: &str) -> WriteAck {
    WriteAck::Failed(reason.to_owned())
}
