//! The first phase of a write: waits for the preliminary read (see `pre_read`), or for a timestamp lease.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_model::versions::{Precondition, VersionSet, mode::ReadBeforeWriteRule};
use quorate_runtime::{
    context::Cx,
    effect::internal_message::{LocalWorkResult, ReadOutcome},
};
use quorate_wire::{ErrorBody, ErrorCode};

use super::{
    coordinator_state::{NextWriteStep, PreReadResult, WriteCoordinator},
    errors,
    pre_read::{PreReadRequirement, plan_pre_read},
};
use crate::{
    get::{ReadOp, ReadRequester, ReadRules},
    interface::validate::EventualWrite,
};

/// A best-effort read gets a quarter of the write's remaining time, but at least this much.
const READ_TIMEOUT_MIN: Duration = Duration::from_millis(50);
/// An update waits at least this long for replicas that may be merely busy, before it drops its condition.
const CONDITION_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// How often a write checks whether the timestamp lease has reached the disk.
const TIMESTAMP_LEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub(super) enum WritePreparation {
    /// The result of the read is usable up to this instant.
    Reading { valid_until: Instant },
    /// The upper bound on timestamps is being stored, after startup or for the first last-write-wins bucket.
    AwaitingLease { check_at: Instant },
}

impl WritePreparation {
    /// Starts the preliminary read. Returns `None` if the write needs none.
    pub(super) fn start_read(
        cx: &mut Cx<'_>,
        coordinator: &mut WriteCoordinator,
    ) -> Result<Option<Self>, ErrorBody> {
        let now = cx.now.mono;
        let left = coordinator.deadline.since(now);
        let (plan, timeout, is_required) = match plan_pre_read(coordinator) {
            PreReadRequirement::Skip => return Ok(None),
            PreReadRequirement::BestEffort(plan) => {
                (plan, (left / 4).max(READ_TIMEOUT_MIN).min(left), false)
            }
            PreReadRequirement::Required(plan) if coordinator.write.is_precondition_optional => {
                (plan, (left / 2).max(CONDITION_TIMEOUT_MIN).min(left), true)
            }
            PreReadRequirement::Required(plan) => (plan, left, true),
        };
        let is_restart = std::mem::replace(&mut coordinator.needs_read, true);
        let WriteCoordinator { write, quorum, .. } = &*coordinator;
        let rules = ReadRules {
            threshold: plan.threshold,
            scope: coordinator.scope,
            sloppy: write.sloppy,
            must_prove_absence: is_required,
            all_conflicts: false,
        }
        .with_site_count(plan.sites, &write.bucket.info);
        let handle = cx.out.new_op_handle();
        let key = &write.record_key;
        let requester = ReadRequester::ParentOp { parent: coordinator.handle, reserved_bytes: 0 };
        match ReadOp::start(cx, handle, requester, key.clone(), rules, now + timeout) {
            Ok(read) => cx.spawn(handle, read),
            Err(_) if is_restart && !write.is_precondition_optional => {
                let (w, owners) = (quorum.votes_needed(), quorum.owners());
                return Err(cx.cluster.unavailable_error(key.bucket, "w", w, owners));
            }
            // `on_pre_read_result` decides whether the write can do without the read.
            Err(_) => {
                let message = "this write must read the key first, but too few replicas are \
                     reachable";
                let failed = ReadOutcome::Failed(
                    ErrorBody::new(ErrorCode::Unavailable, message).not_applied(),
                    None,
                );
                cx.out.notify_operation(coordinator.handle, LocalWorkResult::Read(failed));
            }
        }
        let valid_until = now + plan.age_max;
        Ok(Some(Self::Reading { valid_until }))
    }

    pub(super) fn on_pre_read_result(
        &self,
        cx: &Cx<'_>,
        coordinator: &mut WriteCoordinator,
        outcome: ReadOutcome,
    ) -> NextWriteStep {
        let Self::Reading { valid_until } = *self else {
            unreachable!("a write waits for the lease only after its read has ended");
        };
        let write = &coordinator.write;
        let is_unknown = |found: &VersionSet| found.find_applied_op(write.op).is_none();
        match outcome {
            ReadOutcome::Quorum(found, _)
                if write.timing.is_past_retry_window && is_unknown(&found) =>
            {
                NextWriteStep::Fail(errors::retry_too_old_error(write))
            }
            ReadOutcome::Quorum(..) if valid_until < cx.now.mono => coordinator.restart_as_retry(),
            ReadOutcome::Quorum(found, gc_epoch) => {
                NextWriteStep::Apply(PreReadResult(Some(found), gc_epoch))
            }
            ReadOutcome::Failed(error, _)
                if write.is_precondition_optional
                    && error.code == ErrorCode::Unavailable
                    && cx.now.mono < coordinator.deadline =>
            {
                coordinator.write.is_precondition_optional = false;
                coordinator.write.precondition = Precondition::None;
                NextWriteStep::Prepare
            }
            ReadOutcome::Failed(error, seen) => {
                let is_optional =
                    matches!(plan_pre_read(coordinator), PreReadRequirement::BestEffort(_))
                        || may_overwrite_lost_key(cx, write);
                if !is_optional || error.code != ErrorCode::Unavailable {
                    return NextWriteStep::Fail(error);
                }
                // Only a quorum can show that the write is new, but one record shows that it is not.
                if let Some((seen, gc_epoch)) = seen
                    && !is_unknown(&seen)
                {
                    return NextWriteStep::Apply(PreReadResult(Some(seen), gc_epoch));
                }
                // A wrong clock may have hidden the write's date. Without the cluster's time, the next step
                // rejects the write, with an error that lets the client retry.
                if !may_be_applied_twice(write) && !write.timing.lacks_cluster_time() {
                    return NextWriteStep::Fail(errors::retry_unverified_error(write));
                }
                let gc_epoch = cx.replica.gc_epoch(write.record_key.token);
                NextWriteStep::Apply(PreReadResult(None, gc_epoch))
            }
        }
    }

    pub(super) fn await_timestamp_lease(cx: &Cx<'_>) -> Self {
        let check_at = cx.now.mono + TIMESTAMP_LEASE_POLL_INTERVAL;
        Self::AwaitingLease { check_at }
    }

    pub(super) const fn next_timeout(&self) -> Option<Instant> {
        match *self {
            Self::Reading { .. } => None,
            Self::AwaitingLease { check_at } => Some(check_at),
        }
    }

    /// Continues the write if the lease has reached the disk.
    pub(super) fn on_timeout(
        &mut self,
        cx: &Cx<'_>,
        coordinator: &mut WriteCoordinator,
    ) -> NextWriteStep {
        if self.next_timeout().is_none_or(|at| cx.now.mono < at) {
            NextWriteStep::Wait
        } else if cx.is_renewing_timestamp_lease() {
            *self = Self::await_timestamp_lease(cx);
            NextWriteStep::Wait
        } else if coordinator.request.is_none() || coordinator.write.timing.is_presumed_retry(cx) {
            // The forwarding node or the client may have asked another coordinator meanwhile.
            coordinator.restart_as_retry()
        } else if coordinator.needs_read {
            NextWriteStep::Read
        } else {
            NextWriteStep::Apply(PreReadResult::NO_PRE_READ)
        }
    }
}

/// True if a second copy of this write would merge with the first. It would not if the first may be
/// forgotten, or if the second would get a later timestamp because the write has no date.
fn may_be_applied_twice(write: &EventualWrite) -> bool {
    let gets_new_timestamp =
        write.bucket.mode_rules().uses_timestamps && write.timing.sent_ms.is_none();
    !write.timing.is_past_retry_window && !gets_new_timestamp
}

/// True if the key's state is lost on all replicas, and this write does not depend on it.
fn may_overwrite_lost_key(cx: &Cx<'_>, write: &EventualWrite) -> bool {
    !write.precondition.needs_quorum_read()
        && !matches!(write.effect.coordination_rules().pre_read, ReadBeforeWriteRule::Always)
        && cx.replica.is_key_unrecoverable(&write.record_key)
}
