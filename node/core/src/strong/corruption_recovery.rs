//! Recovers the corrupt record of a strong key.
//!
//! The corrupt record has also lost this node's Paxos promise, on which a proposer may still rely.
//! So all other owners first promise a new round, which ends every earlier round. Then the newest
//! state among them replaces the record.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_model::{
    storage::{RecordKey, format},
    versions::{VersionSet, strong::Round},
};
use quorate_ring::{NodeId, Phase};
use quorate_runtime::{
    context::Cx,
    message::strong_paxos::{StrongRequest, StrongVote},
    operation_table::{
        ExclusiveKeyRole, Input, Operation, OperationFlags, Reply, StepOutcome, WatchedGcSlots,
    },
    replica::{CorruptionId, Job, JobRequester, OpHandle},
    scatter_gather::ScatterGather,
};

use super::resend_timer;

/// The time limit of one attempt. The next access to the key starts another attempt.
const RECOVERY_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// One attempt to recover a strong key.
#[derive(Debug)]
pub(crate) struct RecoveryOp {
    record_key: RecordKey,
    corruption_id: CorruptionId,
    /// All owners except this node.
    other_owners: Vec<NodeId>,
    round: Round,
    /// The state that each owner held when it promised `round`.
    promises: ScatterGather<StrongRequest, VersionSet>,
    deadline: Instant,
}

impl RecoveryOp {
    /// Starts a recovery. `None` if there is no other owner, if one is unreachable, or during a ring change.
    pub(crate) fn start(cx: &mut Cx<'_>, handle: OpHandle, record_key: RecordKey) -> Option<Self> {
        let mut others = cx.cluster.owners(&record_key);
        others.retain(|node| *node != cx.cluster.me);
        let ready = cx.cluster.config.phase == Phase::Stable && cx.may_vote_in_paxos(&record_key);
        if others.is_empty() || !ready || !others.iter().all(|node| cx.cluster.can_reach(*node)) {
            return None;
        }
        let mut op = Self {
            corruption_id: cx.replica.corruption_id(&record_key)?,
            other_owners: others,
            round: Round::lowest_with_sequence(cx.replica.gc_epoch(record_key.token).get()),
            record_key,
            promises: ScatterGather::new(handle),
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
}

impl Operation for RecoveryOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => self.on_vote(cx, reply),
            Input::Timeout if cx.now.mono < self.deadline => {
                self.promises.resend_if_due(cx);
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
        fixtures::{encoded_record, node_id, record_key},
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
            let from = node_id(owner);
            let flow = recover.on_vote(cx, Reply { from, id, body });
            assert_eq!(flow == StepOutcome::Finished, is_over);
        }
    }
}
