//! Recovers the corrupt record of a strong key.
//!
//! The corrupt record has also lost this node's Paxos promise, on which a proposer may still rely.
//! So all other owners first promise a new round, which ends every earlier round. Then the newest
//! state among them replaces the record. During a ring change, the owners that serve reads suffice, because
//! every proposer is one of them, and promises and accepts locally first.
//!
//! The recovery is impossible if there is no other owner, if another one has lost the record too, or if this
//! node and the dead owners may have been the majority that accepted a write. The node then opens a gap of
//! one token, which `lost_range_refill` reports as a loss and lets an operator accept.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_model::{
    storage::{
        RecordKey, format,
        lost_range::{LostRangeChanges, LostTokenRange},
    },
    versions::{VersionSet, strong::Round},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::outbox::AfterPersistAction,
    message::{
        ReplicaKeyState,
        fetch_record::Fetch,
        strong_paxos::{StrongRequest, StrongVote},
    },
    operation_table::{
        ExclusiveKeyRole, Input, Operation, OperationFlags, Reply, StepOutcome, WatchedGcSlots,
    },
    replica::{CorruptionId, Job, JobRequester, OpHandle},
    scatter_gather::ScatterGather,
};

use crate::strong::resend_timer;

/// The time limit of one attempt. The next access to the key starts another attempt.
const RECOVERY_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// One attempt to recover a strong key.
#[derive(Debug)]
pub(crate) struct RecoveryOp {
    record_key: RecordKey,
    corruption_id: CorruptionId,
    /// All owners that serve reads, except this node and those that were declared dead.
    other_owners: Vec<MemberId>,
    round: Round,
    /// The state that each owner held when it promised `round`.
    promises: ScatterGather<StrongRequest, VersionSet>,
    /// The reads that find out whether the owners that do not promise have lost the record too.
    checks: ScatterGather<Fetch, ()>,
    deadline: Instant,
}

impl RecoveryOp {
    /// Starts a recovery. `None` if this node may not vote, or the other owners are unreachable or too few.
    pub(crate) fn start(cx: &mut Cx<'_>, handle: OpHandle, record_key: RecordKey) -> Option<Self> {
        let corruption_id = cx.replica.corruption_id(&record_key)?;
        let owners = cx.cluster.owners(&record_key);
        let (dead, mut others): (Vec<MemberId>, Vec<MemberId>) =
            owners.iter().partition(|node| cx.cluster.config.dead.contains(node));
        others.retain(|node| *node != cx.cluster.me);
        if !cx.may_vote_in_paxos(&record_key)
            || !others.iter().all(|node| cx.cluster.can_reach(*node))
        {
            return None;
        }
        // If the dead alone are a majority, the operator has accepted the loss with the plan.
        let completes_majority = owners.contains(&cx.cluster.me) && dead.len() == owners.len() / 2;
        if others.is_empty() || completes_majority {
            open_gap(cx, &record_key);
            return None;
        }
        let mut op = Self {
            corruption_id,
            other_owners: others,
            round: Round::lowest_with_sequence(cx.replica.gc_epoch(record_key.token).get()),
            record_key,
            promises: ScatterGather::new(handle),
            checks: ScatterGather::new_with_separate_rpc_ids(handle),
            deadline: cx.now.mono + RECOVERY_ATTEMPT_TIMEOUT,
        };
        op.send_paxos_prepare(cx, op.round);
        Some(op)
    }

    /// Asks all other owners to promise a Paxos round higher than `above`.
    fn send_paxos_prepare(&mut self, cx: &mut Cx<'_>, above: Round) {
        if let Ok(round) = cx.replica.allocate_paxos_round(above, cx.cluster.ring.epoch()) {
            self.round = round;
        }
        let prepare = StrongRequest::Prepare { key: self.record_key.clone(), round: self.round };
        let others = self.other_owners.iter().copied();
        self.promises.begin_next_round();
        self.promises.start_resend_timer(cx, resend_timer(cx, others.clone(), 0));
        self.promises.call_all(cx, others, &prepare);
    }

    fn on_vote(&mut self, cx: &mut Cx<'_>, reply: Reply) -> StepOutcome {
        match self.promises.unpack_awaited_reply(cx, reply) {
            Some((from, StrongVote::Promised { record, gc_epoch })) => {
                if cx.check_gc_epoch(from, self.record_key.token, gc_epoch)
                    && let Ok(decoded) = format::decode(&self.record_key, &record)
                {
                    self.promises.record_response(from, decoded.version_set);
                }
            }
            Some((_, StrongVote::Rejected { promised })) => self.send_paxos_prepare(cx, promised),
            Some((_, StrongVote::Accepted { .. })) | None => {}
        }
        if !self.promises.is_complete() {
            return self.next_wakeup();
        }
        let mut newest = VersionSet::new();
        for (_, state) in self.promises.responses() {
            newest.merge(state);
        }
        let job = Job::Recover(self.corruption_id, self.round, newest);
        cx.submit_job_for_requester(JobRequester::Nobody, &self.record_key, job);
        StepOutcome::Finished
    }

    /// Opens a gap if the owner that has replied cannot promise, because it needs a recovery itself.
    fn on_checked(&self, cx: &mut Cx<'_>, reply: Reply) -> StepOutcome {
        let key = &self.record_key;
        // The reply's own `suspect` is also set by a node that is only starting.
        let is_corrupt = |state| match state {
            ReplicaKeyState::Unreadable => true,
            ReplicaKeyState::Present(bytes) => {
                format::decode(key, &bytes).is_ok_and(|it| it.suspect)
            }
            ReplicaKeyState::Absent | ReplicaKeyState::NotModified => false,
        };
        if let Some((_, fetched)) = self.checks.unpack_awaited_reply(cx, reply)
            && is_corrupt(fetched.state)
            && cx.replica.corruption_id(key) == Some(self.corruption_id)
        {
            open_gap(cx, key);
        }
        self.next_wakeup()
    }
}

/// Records the key's token as a gap, unless it lies in one already.
fn open_gap(cx: &mut Cx<'_>, key: &RecordKey) {
    if cx.copies().has_gap_at(key) {
        return;
    }
    let batch = vec![LostTokenRange::of_key(key).put_marker()];
    let change = LostRangeChanges::from_write_batch(&batch);
    cx.out.persist_node_state(batch, AfterPersistAction::Gaps(change));
}

impl Operation for RecoveryOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) if self.checks.is_current_rpc(reply.id) => {
                self.on_checked(cx, reply)
            }
            Input::Reply(reply) => self.on_vote(cx, reply),
            Input::Timeout if cx.now.mono < self.deadline => {
                if self.promises.back_off_if_due(cx) {
                    self.promises.resend(cx);
                    let key = self.record_key.clone();
                    let fetch = Fetch { key, digest_threshold: Some(0), cached_hash: None };
                    self.checks.call_all(cx, self.promises.pending_nodes(), &fetch);
                }
                self.next_wakeup()
            }
            // Abandon the attempt: it timed out, or the promises may be from former owners or predate a GC.
            Input::Timeout | Input::ConfigChanged | Input::GcEpochRaised => StepOutcome::Finished,
            Input::Notice(_) | Input::Cancel => self.next_wakeup(),
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        self.promises.next_wakeup(self.deadline)
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags {
            gc_slots: WatchedGcSlots::gc_slot_of_token(self.record_key.token),
            role: Some(ExclusiveKeyRole::Recovery(self.record_key.clone())),
            ..OperationFlags::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_model::gc_epoch::GcEpoch;
    use quorate_runtime::{
        fixtures::{encoded_record, member_id, record_key},
        message::Message,
        operation_table::ReplyBody,
    };

    use super::*;
    use crate::node::fixture::Fixture;

    #[test]
    fn strong_recovery_needs_promises_from_all_other_owners() {
        let mut fixture = Fixture::new(3);
        fixture.store_raw_record("lock", Bytes::from_static(b"rotten"));
        fixture.get("lock", 1);
        let cx = &mut fixture.node.shared.cx();
        let handle = cx.out.new_op_handle();
        let record_key = record_key(cx.cluster, "lock");
        let record = encoded_record(&record_key, VersionSet::new());
        let mut recover =
            RecoveryOp::start(cx, handle, record_key).expect("the corruption is known");
        for (owner, is_over) in [(2, false), (2, false), (3, true)] {
            let id = handle.first_rpc_id().next_round_id();
            let vote = StrongVote::Promised { record: record.clone(), gc_epoch: GcEpoch::ZERO };
            let body = ReplyBody::Message(Message::StrongVoted { id, vote });
            let from = member_id(owner);
            let flow = recover.on_vote(cx, Reply { from, id, body });
            assert_eq!(flow == StepOutcome::Finished, is_over);
        }
    }
}
