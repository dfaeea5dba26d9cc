//! Coordinates a quorum read (Dynamo, section 4.5).
//!
//! A read passes through two phases:
//!
//! 1. **Gathering** (`gather`). The coordinator requests the record from just enough replicas to reach the
//!    read quorum, R (`fetch`). It prefers its own copy, which the others need only `confirm`, and asks
//!    only one replica to include large values (`digest`).
//!    If a replica is slow (`hedge`), has a corrupt record or may have lost the key, the
//!    coordinator asks another one. With a sloppy quorum, fallback nodes substitute for replicas that are
//!    down (`fallback`). Once R responses count (`responses`) and include what the client has already seen
//!    (`session`), the coordinator merges them. Version vectors distinguish superseded versions from
//!    concurrent ones.
//! 2. **Repairing** (`repair`). Stale replicas receive the merged record. A majority read waits until enough
//!    of them have stored it, so that a later majority read cannot return older data. Other reads do not
//!    wait, and a read whose replicas agree skips this phase.
//!
//! The client then receives the concurrent versions, and a context for its next write (`finish`).

mod confirm;
mod coordinator_state;
mod digest;
mod fallback;
mod fetch;
mod finish;
mod gather;
mod hedge;
pub mod latency_probe;
mod repair;
mod replica_call;
mod responses;
mod session;
pub mod start;
mod timers;

use quorate_gossip::Instant;
use quorate_model::{quorum::Threshold, storage::RecordKey, versions::VersionSet};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::key_owners::QuorumSiteScope,
    context::Cx,
    effect::internal_message::{LocalWorkResult, RepairFailure, RepairOutcome},
    effect::observability_event::Event,
    operation_table::{
        ExclusiveKeyRole, Input, Operation, OperationFlags, Reply, StepOutcome, WatchedGcSlots,
        cancelled_error,
    },
    replica::{CorruptionId, JobResult, OpHandle, Rejection},
};
use quorate_wire::ErrorBody;

pub(crate) use self::coordinator_state::ReadRequester;
use self::{
    coordinator_state::ReadCoordinator,
    gather::{GatherPhase, Gathered},
    repair::{RepairPhase, RepairPlan},
    replica_call::FetchResult,
    session::HintSearch,
};
pub use self::{
    coordinator_state::{PRE_READ_AGE_MAX, ReadRules},
    finish::{feed_dedup_digest, to_get_response},
};
use crate::{
    get::latency_probe::probe_slow_replica, interface::validate::check_bucket_not_dropped,
};

/// A read of an eventually consistent key, coordinated by this node.
#[derive(Debug)]
pub struct ReadOp {
    coordinator: ReadCoordinator,
    phase: ReadPhase,
}

#[derive(Debug)]
enum ReadPhase {
    Gathering(GatherPhase),
    /// A detour of a session's read, after which it gathers again.
    SearchingHints(HintSearch),
    Repairing(RepairPhase),
}

impl ReadOp {
    /// Phase 1: asks R nodes for their copies, which arrive in `on_response`. Fails if too few nodes are
    /// reachable.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        requester: ReadRequester,
        record_key: RecordKey,
        rules: ReadRules,
        deadline: Instant,
    ) -> Result<Self, ErrorBody> {
        let mut read = ReadCoordinator::new(cx, handle, requester, record_key, rules, deadline);
        cx.latencies.hedging.add_credit_for_read();
        let Some(gathering) = GatherPhase::start(cx, &mut read) else {
            let (r, owners) = (read.quorum.votes_needed(), read.quorum.owners());
            return Err(cx.cluster.unavailable_error(read.record_key.bucket, "r", r, owners));
        };
        probe_slow_replica(cx, &read.record_key, &read.quorum);
        Ok(Self { coordinator: read, phase: ReadPhase::Gathering(gathering) })
    }

    /// Passes the response of a replica or a fallback to the current phase.
    fn on_response(&mut self, cx: &mut Cx<'_>, node: MemberId, result: FetchResult) -> StepOutcome {
        let read = &mut self.coordinator;
        if let Err(error) = read.record_response(cx, node, result) {
            return read.finish(cx, Err(error));
        }
        match &mut self.phase {
            ReadPhase::Gathering(_) => self.merge_if_quorum_met(cx),
            ReadPhase::SearchingHints(_) => unreachable!("the search handles its own responses"),
            ReadPhase::Repairing(repairing) => repairing.on_late_response(cx, read, node),
        }
    }

    fn on_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) -> StepOutcome {
        let read = &mut self.coordinator;
        let ReadPhase::SearchingHints(search) = &self.phase else {
            return match read.decode_response(cx, reply) {
                Some((node, result)) => self.on_response(cx, node, result),
                None => read.next_wakeup(),
            };
        };
        if let Err(error) = search.on_reply(cx, read, reply) {
            return read.finish(cx, Err(error));
        }
        read.has_ruled_out_hints = read.calls.is_complete();
        if read.has_ruled_out_hints { self.restart(cx) } else { read.next_wakeup() }
    }

    /// Ends phase 1, once R nodes have responded.
    fn merge_if_quorum_met(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let ReadPhase::Gathering(gathering) = &self.phase else {
            unreachable!("the result of a read is fixed once its repair has begun");
        };
        let read = &mut self.coordinator;
        match gathering.advance_toward_quorum(cx, read) {
            Ok(Gathered::Incomplete) => read.next_wakeup(),
            Ok(Gathered::MissingOnReplicas(missing)) => {
                match HintSearch::start(cx, read, missing) {
                    Ok(search) => {
                        self.phase = ReadPhase::SearchingHints(search);
                        read.next_wakeup()
                    }
                    Err(error) => read.finish(cx, Err(error)),
                }
            }
            Ok(Gathered::Unanimous(agreed)) => read.finish(cx, Ok(&agreed.record.version_set)),
            Ok(Gathered::Merged(merged)) => {
                let corruption = gathering.recoverable_corruption(cx, read);
                self.repair(cx, merged, corruption)
            }
            Err(error) => read.finish(cx, Err(error)),
        }
    }

    /// Phase 2: sends `merged` to the stale replicas. If the read must wait for them, their outcomes arrive
    /// in `on_repair_outcome`.
    fn repair(
        &mut self,
        cx: &mut Cx<'_>,
        merged: VersionSet,
        corruption: Option<CorruptionId>,
    ) -> StepOutcome {
        let read = &mut self.coordinator;
        if let Err(error) = read.stop_awaiting_local_record(cx) {
            return read.finish(cx, Err(error));
        }
        let plan = RepairPlan::new(cx, read, &merged, corruption);
        if !plan.is_blocking {
            plan.send(cx, read, &merged);
            return read.finish(cx, Ok(&merged));
        }
        self.phase = ReadPhase::Repairing(RepairPhase::start(cx, read, plan, merged));
        read.next_wakeup()
    }

    /// Ends phase 2, once enough replicas have stored the result.
    fn on_repair_outcome(&mut self, cx: &mut Cx<'_>, outcome: RepairOutcome) -> StepOutcome {
        let read = &mut self.coordinator;
        let ReadPhase::Repairing(repairing) = &mut self.phase else {
            return read.next_wakeup();
        };
        match outcome.rejection {
            None => repairing.on_stored(cx, read, outcome.replica),
            Some(why) => repairing.on_rejected(cx, read, outcome.replica, why),
        }
    }

    /// Treats the result of a local job like the response or the repair outcome of any other replica.
    fn on_local_result(&mut self, cx: &mut Cx<'_>, done: JobResult) -> StepOutcome {
        let me = cx.cluster.me;
        match done {
            // The job is from an earlier round, and must not pass for this node's response about hints.
            JobResult::Read(_) if matches!(self.phase, ReadPhase::SearchingHints(_)) => {
                self.next_wakeup()
            }
            // The cluster has not accepted this node's data directory yet, so ignore the local record.
            // It may hold a deleted value whose tombstone the other replicas have purged.
            JobResult::Read(_) if !cx.copies().may_acknowledge() => {
                self.on_response(cx, me, FetchResult::Failed)
            }
            JobResult::Read(local) => {
                if let ReadPhase::Gathering(gathering) = &mut self.phase {
                    gathering.on_local_record(&local);
                }
                let result = self.coordinator.local_response(cx, local);
                self.on_response(cx, me, result)
            }
            JobResult::Rejected(why) if matches!(self.phase, ReadPhase::Gathering(_)) => {
                if let Rejection::Limit(limit) = why {
                    cx.out.emit_event(Event::Rejected { limit });
                }
                self.on_response(cx, me, FetchResult::Failed)
            }
            JobResult::Rejected(rejection) => {
                let why = if let Rejection::Limit(limit) = rejection {
                    RepairFailure::Limit(limit)
                } else {
                    RepairFailure::Other(rejection.wire_name())
                };
                self.on_repair_outcome(cx, RepairOutcome { replica: me, rejection: Some(why) })
            }
            JobResult::Stored { .. } => {
                let is_current = self.coordinator.local_repairs.on_stored();
                if !is_current {
                    return self.next_wakeup();
                }
                self.on_repair_outcome(cx, RepairOutcome { replica: me, rejection: None })
            }
            JobResult::Coordinated { .. } | JobResult::GcStarted(_) | JobResult::Strong(_) => {
                self.next_wakeup()
            }
        }
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let read = &mut self.coordinator;
        // A sloppy read that can do without its repairs succeeds, even after the deadline.
        if let ReadPhase::Repairing(repairing) = &self.phase
            && let Some(finished) = repairing.finish_if_blocked(cx, read)
        {
            return finished;
        }
        if read.timers.is_past_deadline(cx.now.mono) {
            return self.fail_at_deadline(cx);
        }
        match &self.phase {
            ReadPhase::Gathering(_) => {
                GatherPhase::on_timeout(cx, read);
                // If a replica has now been unresponsive for too long, a fallback counts in its place.
                self.merge_if_quorum_met(cx)
            }
            ReadPhase::SearchingHints(_) => {
                read.resend_to_unresponsive(cx);
                read.resend_after_stale_gc_epoch(cx);
                read.timers.schedule_check(cx.now.mono, None);
                read.next_wakeup()
            }
            ReadPhase::Repairing(repairing) => {
                repairing.on_timeout(cx, read);
                read.next_wakeup()
            }
        }
    }

    fn fail_at_deadline(&self, cx: &mut Cx<'_>) -> StepOutcome {
        let read = &self.coordinator;
        cx.replica.cancel_queued_jobs(&read.record_key, read.handle);
        let error = match &self.phase {
            ReadPhase::Gathering(_) => read.no_quorum_error(cx),
            ReadPhase::SearchingHints(_) => {
                read.undelivered_write_error(cx, read.calls.pending_nodes())
            }
            ReadPhase::Repairing(repairing) => repairing.timeout_error(cx, read),
        };
        read.finish(cx, Err(error))
    }

    fn on_cancel(&self, cx: &mut Cx<'_>) -> StepOutcome {
        let read = &self.coordinator;
        cx.replica.cancel_queued_jobs(&read.record_key, read.handle);
        read.finish(cx, Err(cancelled_error()))
    }

    /// Restarts the read after a ring change, if the owners differ or a repair is under way.
    fn on_config_changed(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let read = &mut self.coordinator;
        if matches!(read.requester, ReadRequester::Client { .. })
            && let Err(error) = check_bucket_not_dropped(cx, read.record_key.bucket)
        {
            return read.finish(cx, Err(error));
        }
        let quorum =
            cx.cluster.quorum_for_sites(&read.record_key, read.rules.threshold, read.rules.scope);
        if quorum == read.quorum && matches!(self.phase, ReadPhase::Gathering(_)) {
            read.repair_quorum = read.current_repair_quorum(cx);
            return read.next_wakeup();
        }
        read.quorum = quorum;
        self.restart(cx)
    }

    /// Discards all responses, and returns to phase 1.
    fn restart(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let read = &mut self.coordinator;
        read.begin_next_round(cx);
        let Some(gathering) = GatherPhase::start(cx, read) else {
            return read.finish(cx, Err(read.no_quorum_error(cx)));
        };
        self.phase = ReadPhase::Gathering(gathering);
        read.next_wakeup()
    }

    /// Starts to recover the corrupt local record from all other replicas. `None` if there are no others, or
    /// any of them is unreachable.
    pub fn start_corruption_recovery(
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
}

impl Operation for ReadOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(incoming) => self.on_reply(cx, incoming),
            Input::Notice(LocalWorkResult::JobDone(done)) => self.on_local_result(cx, done),
            Input::Notice(LocalWorkResult::Repaired(outcome)) => {
                self.on_repair_outcome(cx, outcome)
            }
            Input::Notice(_) => self.next_wakeup(),
            Input::Timeout => self.on_timeout(cx),
            Input::Cancel => self.on_cancel(cx),
            Input::ConfigChanged => self.on_config_changed(cx),
            Input::GcEpochRaised => self.restart(cx),
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        self.coordinator.next_wakeup()
    }

    fn operation_flags(&self) -> OperationFlags {
        let read = &self.coordinator;
        let of_requester = match read.requester {
            ReadRequester::Client { origin, .. } => OperationFlags::cancellable_by_origin(origin),
            ReadRequester::ParentOp { .. } | ReadRequester::Recovery => OperationFlags::default(),
        };
        let recovery = || ExclusiveKeyRole::Recovery(read.record_key.clone());
        OperationFlags {
            gc_slots: WatchedGcSlots::gc_slot_of_token(read.record_key.token),
            role: read.is_corruption_recovery().then(recovery),
            counts_local_acks: true,
            ..of_requester
        }
    }
}
