//! Coordinates a put or delete (Dynamo, section 4.5).
//!
//! The coordinator is normally a replica of the key; other nodes `forward` the request to one. A write
//! passes through three phases:
//!
//! 1. **Preparing** (`pre_read_phase`). A conditional or retried write first reads the key from a quorum. An
//!    ordinary put skips this phase.
//! 2. **Applying** (`apply_locally`). The local replica creates the new version, which supersedes the
//!    versions in the client's context, and starts to write it to disk.
//! 3. **Replicating** (`replicate`). Meanwhile, the coordinator sends the record to the other replicas, or to
//!    fallback nodes in place of those that are down. It responds once W nodes have stored the record.
//!
//! Writes are not rolled back. A write that fails before its version exists is reported as *not applied*.
//! Afterwards, missing the deadline is reported as an *unknown* outcome.

mod apply_locally;
mod build_write_job;
mod coordinator_state;
mod errors;
pub mod forward;
mod pre_read;
mod pre_read_phase;
mod replicate;
mod response;
pub mod start;

use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_model::storage::RecordKey;
use quorate_ring::MemberId;
use quorate_runtime::{
    context::{Cx, Origin},
    effect::{internal_message::LocalWorkResult, observability_event::Event},
    message::Overwrite,
    operation_table::{Input, Operation, OperationFlags, Operations, StepOutcome, WatchedGcSlots},
    replica::{Job, JobResult, LocalRecord, Rejection},
};
use quorate_wire::{ErrorBody, Response};

pub(crate) use self::coordinator_state::WriteCoordinator;
use self::{
    apply_locally::LocalApplyPhase,
    coordinator_state::{NextWriteStep, PreReadResult, check_quorum_given_reachability},
    forward::{CoordinatorCandidates, ForwardOp},
    pre_read_phase::WritePreparation,
    replicate::{RecordSender, ReplicationPhase},
    response::AppliedWrite,
};

/// A put or delete that this node coordinates.
#[derive(Debug)]
pub struct WriteOp {
    coordinator: WriteCoordinator,
    phase: WritePhase,
}

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "every successful write reaches the largest phase")]
enum WritePhase {
    Preparing(WritePreparation),
    Applying(LocalApplyPhase),
    Replicating(ReplicationPhase, AppliedWrite),
}

/// Starts a write that this node coordinates. Its further inputs arrive in [`WriteOp::step`].
pub(crate) fn start(
    cx: &mut Cx<'_>,
    mut coordinator: WriteCoordinator,
) -> Result<WriteOp, ErrorBody> {
    let phase = pre_read_if_needed(cx, &mut coordinator)?;
    Ok(WriteOp { coordinator, phase })
}

/// Phase 1: reads the key from a quorum, if the write needs that.
fn pre_read_if_needed(
    cx: &mut Cx<'_>,
    coordinator: &mut WriteCoordinator,
) -> Result<WritePhase, ErrorBody> {
    Ok(match WritePreparation::start_read(cx, coordinator)? {
        Some(reading) => WritePhase::Preparing(reading),
        None => apply_on_local_replica(cx, coordinator, PreReadResult::NO_PRE_READ),
    })
}

/// Phase 2: asks the local replica to create the new version. The result arrives in `on_applied_locally`.
fn apply_on_local_replica(
    cx: &mut Cx<'_>,
    coordinator: &WriteCoordinator,
    read: PreReadResult,
) -> WritePhase {
    match LocalApplyPhase::submit_write_job(cx, coordinator, read) {
        Some(local) => WritePhase::Applying(local),
        None => WritePhase::Preparing(WritePreparation::await_timestamp_lease(cx)),
    }
}

/// Phase 3: sends the record to the other replicas, without waiting for the local disk.
fn replicate(
    cx: &mut Cx<'_>,
    coordinator: &WriteCoordinator,
    applied: AppliedWrite,
    delta: Option<&Bytes>,
    overwrite: Option<Overwrite>,
) -> WritePhase {
    let write = &coordinator.write;
    let record = applied.stored.bytes.clone();
    let sender =
        RecordSender::new(cx, coordinator.first_rpc, write.record_key.clone(), record, overwrite);
    let quorum = coordinator.quorum.clone();
    let mut replication = ReplicationPhase::new(sender, quorum, write.sloppy, coordinator.deadline);
    if let Some(owner) = coordinator.fallback_for {
        replication.assign_fallback(cx.cluster.me, owner);
    }
    replication.replicate(cx, delta);
    WritePhase::Replicating(replication, applied)
}

impl WriteOp {
    /// Ends the write successfully, once W nodes have acknowledged it.
    fn respond_if_quorum_met(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if let WritePhase::Replicating(replication, applied) = &mut self.phase
            && replication.check_ready_to_acknowledge(cx)
        {
            applied.record_acknowledged(cx);
            let written = applied.build_response(cx, &self.coordinator, replication.acks());
            cx.reply(self.coordinator.origin, Response::Written(written));
            return StepOutcome::Finished;
        }
        self.next_wakeup()
    }

    /// Passes the result of a read or of a local job to the current phase.
    fn on_local_result(&mut self, cx: &mut Cx<'_>, notice: LocalWorkResult) -> StepOutcome {
        let coordinator = &mut self.coordinator;
        match (&mut self.phase, notice) {
            (WritePhase::Preparing(preparation), LocalWorkResult::Read(outcome)) => {
                let next = preparation.on_pre_read_result(cx, coordinator, outcome);
                return self.run_next_step(cx, next);
            }
            (WritePhase::Applying(_), LocalWorkResult::JobDone(done)) => {
                return self.on_applied_locally(cx, done);
            }
            (WritePhase::Replicating(replication, applied), LocalWorkResult::JobDone(done)) => {
                match done {
                    JobResult::Stored { .. } if coordinator.has_obsolete_hint() => {}
                    JobResult::Stored { durable } => {
                        replication.record_ack(cx.cluster.me, durable);
                        return self.respond_if_quorum_met(cx);
                    }
                    // The local disk has rejected the record, but W other nodes may still store it.
                    JobResult::Rejected(Rejection::Limit(limit)) => {
                        cx.out.emit_event(Event::Rejected { limit });
                        replication.on_local_rejection(cx, limit);
                    }
                    JobResult::Read(LocalRecord::Present(latest))
                        if applied.is_included_in_record(&latest) =>
                    {
                        replication.resend_newer_record(cx, &latest.bytes);
                    }
                    // The GC epoch has risen, and the record cannot be read again. A write from a peer is
                    // retried by that peer.
                    JobResult::Read(_) if replication.has_full_disk_rejected_record() => {
                        if let Some(request) = coordinator.request.take() {
                            applied.record_unknown_outcome(cx);
                            let to =
                                CoordinatorCandidates::for_eventual_write(cx, &coordinator.write);
                            let (origin, deadline) = (coordinator.origin, coordinator.deadline);
                            return ForwardOp::retry_abandoned_write(
                                cx, origin, *request, to, deadline,
                            );
                        }
                    }
                    JobResult::Coordinated { .. } => {
                        unreachable!("a write creates at most one version")
                    }
                    JobResult::Read(_)
                    | JobResult::Rejected(_)
                    | JobResult::GcStarted(_)
                    | JobResult::Strong(_) => {}
                }
            }
            (
                WritePhase::Replicating(replication, applied),
                LocalWorkResult::MissingBase(missing),
            ) => {
                let newer =
                    missing.latest.as_ref().filter(|latest| applied.is_included_in_record(latest));
                replication.on_missing_delta_base(cx, &missing, newer.map(|newer| &newer.bytes));
            }
            _ => {}
        }
        self.next_wakeup()
    }

    /// Starts replication if the local replica has created the version.
    fn on_applied_locally(&mut self, cx: &mut Cx<'_>, done: JobResult) -> StepOutcome {
        if let JobResult::Coordinated { dot, rule, stored, delta, overwrite, changes } = done {
            let applied =
                AppliedWrite::new(cx, &self.coordinator.write, stored, dot, rule, changes);
            self.phase = replicate(cx, &self.coordinator, applied, delta.as_ref(), overwrite);
        } else if let JobResult::Rejected(rejection) = done {
            let next = apply_locally::on_rejected(cx, &mut self.coordinator, &rejection);
            return self.run_next_step(cx, next);
        }
        self.next_wakeup()
    }

    /// Executes the next step that the `Preparing` or `Applying` phase has returned.
    fn run_next_step(&mut self, cx: &mut Cx<'_>, next: NextWriteStep) -> StepOutcome {
        let has_version = matches!(self.phase, WritePhase::Replicating(..));
        assert!(!has_version, "a replicated write never starts again");
        let coordinator = &mut self.coordinator;
        match next {
            NextWriteStep::Wait => {}
            step @ (NextWriteStep::Read | NextWriteStep::Prepare) => {
                coordinator.needs_read = matches!(step, NextWriteStep::Read);
                match pre_read_if_needed(cx, coordinator) {
                    Ok(phase) => self.phase = phase,
                    Err(error) => return cx.finish_with_error(coordinator.origin, error),
                }
            }
            NextWriteStep::Apply(read) => {
                self.phase = apply_on_local_replica(cx, coordinator, read);
            }
            NextWriteStep::Forward(request, to) => {
                let (origin, deadline) = (coordinator.origin, coordinator.deadline);
                return ForwardOp::replace_caller_with_forward_op(
                    cx, origin, *request, to, deadline,
                );
            }
            NextWriteStep::Fail(error) => return cx.finish_with_error(coordinator.origin, error),
        }
        self.next_wakeup()
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let now = cx.now.mono;
        let next = match &mut self.phase {
            // A write that has its quorum succeeds, even if this timer fires after the deadline.
            WritePhase::Replicating(replication, _) if replication.is_zone_wait_over(now) => {
                return self.respond_if_quorum_met(cx);
            }
            _ if self.coordinator.deadline <= now => return self.fail_at_deadline(cx),
            WritePhase::Preparing(preparation) => preparation.on_timeout(cx, &mut self.coordinator),
            WritePhase::Applying(local) => local.on_timeout(cx, &mut self.coordinator),
            WritePhase::Replicating(replication, _) => {
                replication.resend_overdue_copies(cx);
                replication.replace_unresponsive_nodes(cx);
                return self.respond_if_quorum_met(cx);
            }
        };
        self.run_next_step(cx, next)
    }

    /// Ends the write if too few nodes remain reachable, so that its client can try another node.
    pub fn fail_if_quorum_lost(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let WriteCoordinator { origin, write, quorum, .. } = &self.coordinator;
        let may_count = |node| {
            cx.cluster.can_reach(node)
                || match &self.phase {
                    WritePhase::Replicating(sent, _) => {
                        sent.acks().has_replica_ack(node) || sent.acks().has_hint_for_owner(node)
                    }
                    WritePhase::Preparing(_) | WritePhase::Applying(_) => false,
                }
        };
        let Err(error) = check_quorum_given_reachability(cx, write, quorum, may_count) else {
            return self.next_wakeup();
        };
        if self.try_cancel(cx) {
            return cx.finish_with_error(*origin, error);
        }
        // A forwarding node tries other coordinators by itself, and an unknown outcome would stop it.
        if matches!(origin, Origin::Peer { node, .. } if *node != cx.cluster.me) {
            return self.next_wakeup();
        }
        self.fail_at_deadline(cx)
    }

    fn fail_at_deadline(&self, cx: &mut Cx<'_>) -> StepOutcome {
        let coordinator = &self.coordinator;
        let error = match &self.phase {
            WritePhase::Preparing(WritePreparation::Reading { .. }) => {
                errors::pre_read_timeout_error(coordinator)
            }
            WritePhase::Replicating(replication, applied) => {
                applied.record_unknown_outcome(cx);
                errors::unknown_outcome_error(cx, coordinator, Some(replication))
            }
            WritePhase::Applying(_) if !self.try_cancel(cx) => {
                errors::unknown_outcome_error(cx, coordinator, None)
            }
            WritePhase::Preparing(_) | WritePhase::Applying(_) => {
                errors::local_disk_timeout_error(coordinator)
            }
        };
        cx.finish_with_error(coordinator.origin, error)
    }

    /// Tries to cancel the write. Returns true if no version was created, and none will be.
    fn try_cancel(&self, cx: &mut Cx<'_>) -> bool {
        match self.phase {
            WritePhase::Preparing(_) => true,
            WritePhase::Applying(_) => apply_locally::try_cancel(cx, &self.coordinator),
            WritePhase::Replicating(..) => false,
        }
    }

    /// Continues the write with the key's replicas in a new cluster configuration.
    fn on_config_changed(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if let Err(error) = self.coordinator.check_bucket_id_and_load_ticket(cx)
            && self.try_cancel(cx)
        {
            return cx.finish_with_error(self.coordinator.origin, error);
        }
        // The record of a removed node includes old versions, which must not reach the members.
        if cx.cluster.is_removed_or_applicant(cx.cluster.me) {
            return self.fail_at_deadline(cx);
        }
        self.coordinator.on_config_changed(cx);
        if let WritePhase::Replicating(replication, _) = &mut self.phase {
            replication.retarget_after_ring_change(cx, self.coordinator.quorum.clone());
        }
        self.respond_if_quorum_met(cx)
    }
}

impl Operation for WriteOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        let coordinator = &self.coordinator;
        match input {
            Input::Reply(response) => {
                if let WritePhase::Replicating(replication, _) = &mut self.phase
                    && replication.on_response(cx, response)
                {
                    return self.respond_if_quorum_met(cx);
                }
                self.next_wakeup()
            }
            Input::Notice(notice) => self.on_local_result(cx, notice),
            Input::Timeout => self.on_timeout(cx),
            Input::ConfigChanged => self.on_config_changed(cx),
            Input::Cancel if self.try_cancel(cx) => {
                cx.finish_with_error(coordinator.origin, errors::write_cancelled_error())
            }
            // Replicas reject a record that was read before tombstone GC, so read it again.
            Input::GcEpochRaised if matches!(self.phase, WritePhase::Replicating(..)) => {
                cx.submit_replica_job(
                    coordinator.handle,
                    coordinator.local_copy_location(),
                    Job::ReadLatest,
                );
                self.next_wakeup()
            }
            Input::Cancel | Input::GcEpochRaised => self.next_wakeup(),
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        let next = match &self.phase {
            WritePhase::Preparing(preparation) => preparation.next_timeout(),
            WritePhase::Applying(local) => local.next_timeout(),
            WritePhase::Replicating(replication, _) => replication.next_timeout(),
        };
        let deadline = self.coordinator.deadline;
        StepOutcome::WaitUntil(next.map_or(deadline, |next| next.min(deadline)))
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags {
            gc_slots: WatchedGcSlots::gc_slot_of_token(self.coordinator.write.record_key.token),
            is_forwarded: matches!(self.coordinator.origin, Origin::Peer { .. }),
            counts_local_acks: true,
            ..OperationFlags::cancellable_by_origin(self.coordinator.origin)
        }
    }
}

/// Makes all writes stop counting the copy of this node, `me`, because its records are quarantined.
pub fn stop_counting_local_acks(operations: &mut Operations, me: MemberId) {
    for handle in operations.handles_of_type::<WriteOp>() {
        if let Some(write) = operations.get::<WriteOp>(handle)
            && let WritePhase::Replicating(replication, _) = &mut write.phase
        {
            replication.forget_ack(me);
        }
    }
}

/// Makes the writes whose local copies may be lost store them again, and stop counting them until then.
///
/// Recovery restores only what the other replicas have at that moment. If a write that none of them has yet
/// still counted this node, a quorum read could miss it.
pub fn replace_lost_local_copies(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    is_lost: impl Fn(&RecordKey) -> bool,
) {
    for handle in operations.handles_of_type::<WriteOp>() {
        if let Some(write) = operations.get::<WriteOp>(handle)
            && let WritePhase::Replicating(replication, _) = &mut write.phase
            && is_lost(&write.coordinator.write.record_key)
        {
            replication.on_local_copy_lost(cx, handle);
            let next = write.next_wakeup();
            operations.reschedule_or_remove(handle, next);
        }
    }
}

/// Handles a replica's request to this node, `me`, for the records with these tokens, which it has lost. The
/// response lacks the writes that this node has not stored yet, so their acknowledgements must be confirmed.
pub fn on_peer_recovers(operations: &mut Operations, me: MemberId, tokens: &RangeInclusive<u64>) {
    for handle in operations.handles_of_type::<WriteOp>() {
        if let Some(write) = operations.get::<WriteOp>(handle)
            && let WritePhase::Replicating(replication, _) = &mut write.phase
            && tokens.contains(&write.coordinator.write.record_key.token)
        {
            replication.confirm_unless_stored_on(me);
        }
    }
}

/// True if a write may still store a record on this node, `me`, although the node does not own it.
pub fn has_pending_unowned_write(operations: &mut Operations, me: MemberId) -> bool {
    operations.handles_of_type::<WriteOp>().into_iter().any(|handle| {
        let write = operations.get::<WriteOp>(handle);
        write.is_some_and(|write| !write.coordinator.quorum.has_voter(me))
    })
}
