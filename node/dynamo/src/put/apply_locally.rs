//! The second phase of a write: waits while the local replica creates the version
//! (`replica/coordinate_write.rs` in `quorate-runtime`).
//!
//! Another replica takes over as coordinator if the local record is slow to read, or if it is corrupt and
//! cannot be recovered from a quorum.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::{internal_message::LocalWorkResult, observability_event::Event},
    replica::{Job, JobResult, Rejection},
};
use quorate_wire::Limit;

use super::{
    coordinator_state::{NextWriteStep, PreReadResult, WriteCoordinator},
    errors,
    forward::{CoordinatorCandidates, is_caused_by_load, slow_coordinator_timeout},
};
use crate::get::PRE_READ_AGE_MAX;

/// If the disk takes this long to read the record, another replica is asked to coordinate the write.
const SLOW_DISK_FAILOVER_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct LocalApplyPhase {
    /// When to cancel the job if it is still waiting for the disk. `None` once that time has passed.
    cancel_at: Option<Instant>,
}

impl LocalApplyPhase {
    /// Submits the job that creates the version. Returns `None` if the timestamp lease is not ready.
    pub(super) fn submit_write_job(
        cx: &mut Cx<'_>,
        coordinator: &WriteCoordinator,
        PreReadResult(base, gc_epoch): PreReadResult,
    ) -> Option<Self> {
        match coordinator.write.build_client_write_job(cx, base, gc_epoch) {
            Ok(intent) => {
                let job = Job::Coordinate(Box::new(intent));
                cx.submit_replica_job(coordinator.handle, coordinator.local_copy_location(), job);
            }
            Err(Limit::StampLease) if cx.is_renewing_timestamp_lease() => return None,
            Err(limit) => {
                let rejected = JobResult::Rejected(Rejection::Limit(limit));
                cx.out.notify_operation(coordinator.handle, LocalWorkResult::JobDone(rejected));
            }
        }
        let timeout = if coordinator.request.is_none() {
            PRE_READ_AGE_MAX
        } else if coordinator.write.needs_one_coordinator {
            slow_coordinator_timeout(coordinator.deadline.since(cx.now.mono))
                .max(SLOW_DISK_FAILOVER_TIMEOUT)
        } else {
            SLOW_DISK_FAILOVER_TIMEOUT
        };
        let cancel_at = Some(cx.now.mono + timeout);
        Some(Self { cancel_at })
    }

    pub(super) const fn next_timeout(&self) -> Option<Instant> {
        self.cancel_at
    }

    pub(super) fn on_timeout(
        &mut self,
        cx: &mut Cx<'_>,
        coordinator: &mut WriteCoordinator,
    ) -> NextWriteStep {
        let is_due = self.cancel_at.take_if(|at| *at <= cx.now.mono).is_some();
        if is_due && try_cancel(cx, coordinator) {
            return on_slow_disk(cx, coordinator);
        }
        NextWriteStep::Wait
    }
}

/// Cancels the job that creates the version. Returns false if it has already run.
pub(super) fn try_cancel(cx: &mut Cx<'_>, coordinator: &WriteCoordinator) -> bool {
    cx.replica.cancel_queued_jobs(coordinator.local_copy_location(), coordinator.handle)
}

/// Decides how a write continues after the local replica has rejected it.
pub(super) fn on_rejected(
    cx: &mut Cx<'_>,
    coordinator: &mut WriteCoordinator,
    why: &Rejection,
) -> NextWriteStep {
    // Read from a quorum if the local record lacks versions, or if tombstone GC has invalidated an earlier
    // read, whose result may contain deleted values.
    let lacks_versions = matches!(why, Rejection::Unreadable | Rejection::BehindContext);
    if lacks_versions && !coordinator.needs_read || *why == Rejection::StaleGcEpoch {
        return NextWriteStep::Read;
    }
    if let Rejection::Limit(limit) = *why {
        if is_caused_by_load(limit)
            && coordinator.request.is_some()
            && !coordinator.write.needs_one_coordinator
        {
            return on_slow_disk(cx, coordinator);
        }
        cx.out.emit_event(Event::Rejected { limit });
    }
    let is_other = |node: &MemberId| *node != cx.cluster.me && cx.cluster.can_reach(*node);
    let may_succeed_elsewhere = *why == Rejection::Unreadable
        || matches!(why, Rejection::CounterFull | Rejection::Limit(Limit::DiskFull))
            && coordinator.quorum.owners().iter().any(is_other);
    if may_succeed_elsewhere && let Some(request) = coordinator.request.take() {
        return NextWriteStep::Forward(
            request,
            CoordinatorCandidates::for_eventual_write(cx, &coordinator.write)
                .without_candidate(cx.cluster.me),
        );
    }
    NextWriteStep::Fail(errors::local_rejection_error(&coordinator.write, why))
}

fn on_slow_disk(cx: &Cx<'_>, coordinator: &mut WriteCoordinator) -> NextWriteStep {
    match coordinator.request.take() {
        Some(request) => NextWriteStep::Forward(
            request,
            CoordinatorCandidates::for_eventual_write(cx, &coordinator.write).with_this_node_last(),
        ),
        // This write was forwarded, and its sender may have tried another coordinator by now.
        None => coordinator.restart_as_retry(),
    }
}
