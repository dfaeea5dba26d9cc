//! The queue of a node's range transfers: decides which run now, and keeps their progress.
//!
//! Transfers start in the order of their plan, and all plans share one limit. A range is pulled from one
//! source at a time, so that the next source sends only what is still missing. A transfer whose source
//! becomes unreachable keeps its position in the range, and holds up no other.
//!
//! A ring change and a rebuild resume from a checkpoint after a restart. A refill is short, and begins again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::storage::{lost_range::LostTokenRange, transfer_checkpoint::Checkpoint};
use quorate_ring::{MemberId, NodeUuid};
use quorate_runtime::{
    cluster::Cluster,
    context::Cx,
    effect::{
        observability_event::{CoveragePoint, Event},
        outbox::AfterPersistAction,
    },
    message::{
        range_read::MissingRanges,
        ring_change::{StallCause, TransferStall},
    },
    operation_table::{Operations, StepOutcome},
    replica::OpHandle,
};
use quorate_wire::JobProgress;

use super::{
    plan::{self, TokenRangePull, TransferReason},
    progress::TransferPlan,
    pull::{PullOp, concurrent_pulls_max},
};

/// A checkpoint is due after this many pages, or with the first page after this time.
const PAGES_PER_CHECKPOINT: usize = 16;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new plan reports no unreachable source. Members reject a new node until its join is staged,
/// so it may still be reconnecting when the ring change begins.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// The transfers that a node has planned, at most one plan for each reason.
#[derive(Debug)]
pub(crate) struct TransferQueue {
    plans: LiteMap<TransferReason, TransferPlan>,
    running: BTreeMap<OpHandle, ActiveTransfer>,
    /// The checkpoint read at startup. It is kept because a rebuild is planned only later.
    stored_checkpoint: Option<Checkpoint>,
    pages_since_checkpoint: usize,
    checkpoint_at: Instant,
    /// Bytes received since this process started.
    pub(crate) total_bytes: u64,
}

#[derive(Debug)]
struct ActiveTransfer {
    reason: TransferReason,
    number: u32,
    transfer: TokenRangePull,
}

/// How many transfers of a plan are complete.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PlanProgress {
    pub(crate) done: usize,
    pub(crate) total: usize,
    /// The bytes received, including those from before a restart.
    pub(crate) bytes: u64,
}

impl TransferQueue {
    /// Creates the queue at startup, with the unfinished transfers of the current ring change, if any.
    pub(crate) fn resume_after_restart(
        cluster: &Cluster,
        directory: NodeUuid,
        checkpoint: Option<&[u8]>,
    ) -> Self {
        let stored_checkpoint = checkpoint.and_then(Checkpoint::decode);
        let transfers = plan::plan_ring_change_transfers(
            &cluster.config,
            cluster.me,
            &cluster.catalogue.distinct_placements(),
        );
        let mut plan = TransferPlan::new(cluster, TransferReason::RingChange, transfers);
        if let Some(checkpoint) = &stored_checkpoint {
            plan.restore_checkpoint(cluster, directory, checkpoint);
        }
        Self {
            plans: LiteMap::from_iter([(TransferReason::RingChange, plan)]),
            running: BTreeMap::new(),
            stored_checkpoint,
            pages_since_checkpoint: 0,
            checkpoint_at: cluster.now.mono,
            total_bytes: 0,
        }
    }

    /// Plans the ring change of the current configuration, if there is one.
    pub(crate) fn plan_ring_change(&mut self, cx: &Cx<'_>, operations: &mut Operations) {
        let cluster = cx.cluster;
        let transfers = plan::plan_ring_change_transfers(
            &cluster.config,
            cluster.me,
            &cluster.catalogue.distinct_placements(),
        );
        self.replace_plan(cx, operations, TransferReason::RingChange, transfers);
    }

    /// Replaces the plan for `reason`, and keeps the cursors that are still valid. Starts no transfer.
    pub(crate) fn replace_plan(
        &mut self,
        cx: &Cx<'_>,
        operations: &mut Operations,
        reason: TransferReason,
        transfers: Vec<TokenRangePull>,
    ) {
        let directory = cx.replica.data_dir_identity().uuid;
        let mut plan = TransferPlan::new(cx.cluster, reason, transfers);
        let latest = self.plans.get(&reason).map(|old| old.checkpoint(cx.cluster.me, directory));
        if let Some(checkpoint) = latest.as_ref().or(self.stored_checkpoint.as_ref())
            && reason != TransferReason::Refill
        {
            plan.restore_checkpoint(cx.cluster, directory, checkpoint);
            if let Some(old) = self.plans.get(&reason) {
                plan.carry_over_progress_from(cx.cluster, old);
            }
        }
        self.cancel_plan(operations, reason);
        self.plans.insert(reason, plan);
    }

    /// Forgets all plans and cursors, because the records that they have brought are no longer trusted. The
    /// quarantine deletes the stored checkpoint.
    pub(crate) fn clear(&mut self, operations: &mut Operations) {
        self.cancel_running_transfers(operations);
        self.plans.clear();
        self.stored_checkpoint = None;
    }

    /// Forgets the plan for `reason`, and cancels its transfers. Merged records stay.
    pub(crate) fn cancel_plan(&mut self, operations: &mut Operations, reason: TransferReason) {
        self.plans.remove(&reason);
        for (handle, _) in self.running.extract_if(.., |_, running| running.reason == reason) {
            operations.reschedule_or_remove(handle, StepOutcome::Finished);
        }
    }

    /// Cancels the running transfers, which are valid under one cluster configuration only. They stay in
    /// their plans.
    pub(crate) fn cancel_running_transfers(&mut self, operations: &mut Operations) {
        while let Some((handle, _)) = self.running.pop_first() {
            operations.reschedule_or_remove(handle, StepOutcome::Finished);
        }
    }

    /// Starts as many transfers of the plan for `reason` as may run now.
    pub(crate) fn start_transfers(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        reason: TransferReason,
    ) {
        if let Some(plan) = self.plans.get_mut(&reason)
            && plan.lacks_checkpoint
        {
            store_checkpoint(cx, plan);
        }
        let Some(plan) = self.plans.get(&reason).filter(|plan| !plan.unfinished.is_empty()) else {
            return;
        };
        let running = self.running.values().map(|running| running.transfer);
        let mut active: Vec<_> =
            running.filter(|transfer| cx.cluster.can_reach(transfer.source)).collect();
        let active_max = concurrent_pulls_max(cx);
        for (&number, &transfer) in &plan.unfinished {
            if active.len() >= active_max {
                break;
            }
            // A running transfer is skipped too: it overlaps itself.
            let is_busy = active.iter().any(|other| other.overlaps(transfer));
            if is_busy || !cx.cluster.can_reach(transfer.source) {
                continue;
            }
            let handle = cx.out.new_op_handle();
            let cursor = plan.cursors.get(&number).cloned();
            operations.register(handle, PullOp::start(cx, handle, reason, transfer, cursor));
            self.running.insert(handle, ActiveTransfer { reason, number, transfer });
            active.push(transfer);
        }
    }

    /// Moves a transfer's cursor to the store key `next`; `None` completes the transfer.
    pub(crate) fn on_page_stored(
        &mut self,
        cx: &mut Cx<'_>,
        handle: OpHandle,
        bytes: u64,
        next: Option<Bytes>,
        missing: MissingRanges,
    ) {
        self.total_bytes += bytes;
        let Some(&ActiveTransfer { reason, number, .. }) = self.running.get(&handle) else {
            return;
        };
        let Some(plan) = self.plans.get_mut(&reason) else {
            return;
        };
        let now = cx.now.mono;
        if !missing.is_empty() {
            plan.missing.entry(number).or_default().merge(missing);
        }
        plan.advance_cursor(number, next);
        let millionths = plan.millionths_done();
        plan.meter.record_progress(now, bytes, millionths);
        self.pages_since_checkpoint += 1;
        let is_due = self.pages_since_checkpoint >= PAGES_PER_CHECKPOINT
            || self.checkpoint_at + CHECKPOINT_INTERVAL <= now
            || plan.unfinished.is_empty();
        if is_due && reason != TransferReason::Refill {
            self.pages_since_checkpoint = 0;
            self.checkpoint_at = now;
            store_checkpoint(cx, plan);
            if !plan.cursors.is_empty() {
                cx.out.emit_event(Event::Covered(CoveragePoint::TransferCursorStored));
            }
        }
    }

    /// Removes a finished transfer from the running set. Returns its plan's reason if the plan is complete.
    pub(crate) fn end_transfer(&mut self, handle: OpHandle) -> Option<TransferReason> {
        let ActiveTransfer { reason, .. } = self.running.remove(&handle)?;
        self.is_complete(reason).then_some(reason)
    }

    /// True if there is a plan for `reason`, and all its transfers are complete.
    pub(crate) fn is_complete(&self, reason: TransferReason) -> bool {
        self.plans.get(&reason).is_some_and(|plan| plan.remaining_transfer_count() == 0)
    }

    /// Returns the ranges that a plan's sources reported missing. Available from when all pages are stored
    /// until [`on_source_losses_recorded`](Self::on_source_losses_recorded).
    pub(crate) fn ranges_missing_at_sources(
        &self,
        reason: TransferReason,
    ) -> Option<Vec<(TokenRangePull, MissingRanges)>> {
        let plan = self.plans.get(&reason)?;
        let reports = plan
            .missing
            .iter()
            .map(|(number, missing)| (plan.transfers[*number as usize], missing.clone()));
        (plan.unfinished.is_empty() && !plan.has_inherited_gaps).then(|| reports.collect())
    }

    /// Lets a plan complete although its sources may lack records.
    pub(crate) fn on_source_losses_recorded(&mut self, reason: TransferReason) {
        if let Some(plan) = self.plans.get_mut(&reason) {
            plan.has_inherited_gaps = true;
        }
    }

    /// Repeats those transfers of a finished plan that overlap these gaps, and whose source was incomplete.
    pub(crate) fn repull_from_incomplete_sources(
        &mut self,
        reason: TransferReason,
        gaps: &[LostTokenRange],
    ) {
        let Some(plan) = self.plans.get_mut(&reason) else {
            return;
        };
        for (number, transfer) in (0..).zip(plan.transfers.clone()) {
            if let Some(missing) = plan.missing.get_mut(&number)
                && gaps.iter().any(|gap| gap.overlaps(transfer.first, transfer.last))
                && std::mem::take(&mut missing.is_incomplete)
            {
                plan.restart_transfer(number);
            }
        }
    }

    /// Repeats the transfers of a ring change whose records this node may have lost again in these gaps.
    pub(crate) fn repeat_ring_change_transfers(
        &mut self,
        operations: &mut Operations,
        gaps: &[LostTokenRange],
    ) {
        let Some(plan) = self.plans.get_mut(&TransferReason::RingChange) else {
            return;
        };
        let is_affected = |transfer: TokenRangePull| {
            gaps.iter().any(|gap| gap.overlaps(transfer.first, transfer.last))
        };
        for (number, transfer) in (0..).zip(plan.transfers.clone()) {
            if is_affected(transfer) {
                plan.restart_transfer(number);
            }
        }
        for (handle, _) in self.running.extract_if(.., |_, running| {
            running.reason == TransferReason::RingChange && is_affected(running.transfer)
        }) {
            operations.reschedule_or_remove(handle, StepOutcome::Finished);
        }
    }

    /// Returns the progress of the plan for `reason`; zeros if there is none.
    pub(crate) fn progress(&self, reason: TransferReason) -> PlanProgress {
        self.plans.get(&reason).map_or_else(PlanProgress::default, |plan| PlanProgress {
            done: plan.transfers.len() - plan.remaining_transfer_count(),
            total: plan.transfers.len(),
            bytes: plan.meter.bytes_done(),
        })
    }

    /// Returns bytes done, rate and time left of the plan for `reason`; `None` if it has no transfers.
    pub(crate) fn job_progress(&self, reason: TransferReason, now: Instant) -> Option<JobProgress> {
        let plan = self.plans.get(&reason).filter(|plan| !plan.transfers.is_empty())?;
        Some(plan.meter.progress(now))
    }

    /// Records what each plan without recent progress is waiting for.
    pub(crate) fn record_stall_causes(&mut self, cluster: &Cluster, operations: &mut Operations) {
        for (reason, plan) in self.plans.iter_mut() {
            plan.stall = None;
            if plan.unfinished.is_empty() || !plan.meter.is_stalled(cluster.now.mono) {
                continue;
            }
            let mut sources = plan.unfinished.values().map(|transfer| transfer.source);
            if let Some(source) = sources.find(|source| !cluster.can_reach(*source)) {
                let cause = StallCause::Unreachable;
                plan.stall = Some(TransferStall { source, cause });
                continue;
            }
            // Plans share one limit, so a plan without a running transfer waits for those of another.
            let running = self.running.iter();
            let oldest = running.min_by_key(|(_, running)| running.reason != *reason);
            plan.stall = oldest.and_then(|(handle, running)| {
                Some(TransferStall {
                    source: running.transfer.source,
                    cause: operations.get::<PullOp>(*handle)?.stall_cause(),
                })
            });
        }
    }

    /// Returns what the plan for `reason` is waiting for, unless it makes progress.
    pub(crate) fn current_stall(
        &self,
        reason: TransferReason,
        now: Instant,
    ) -> Option<TransferStall> {
        let plan = self.plans.get(&reason)?;
        plan.stall.filter(|_| plan.meter.is_stalled(now))
    }

    /// Returns a node from which the ring change still has to pull, and which this node cannot reach.
    pub(crate) fn unreachable_source(&self, cluster: &Cluster) -> Option<MemberId> {
        let plan = self.plans.get(&TransferReason::RingChange)?;
        let unfinished = &plan.unfinished;
        if unfinished.is_empty() || cluster.now.mono < plan.created_at + RECONNECT_GRACE {
            return None;
        }
        cluster
            .unreachable_members()
            .find(|node| unfinished.values().any(|transfer| transfer.source == *node))
    }

    /// Returns the sources from which the plan for `reason` still has to pull.
    pub(crate) fn remaining_sources(&self, reason: TransferReason) -> BTreeSet<MemberId> {
        let plan = self.plans.get(&reason).into_iter();
        plan.flat_map(|plan| plan.unfinished.values()).map(|transfer| transfer.source).collect()
    }
}

/// Stores the progress of a plan. The write is always synced, which also makes the earlier pages durable,
/// regardless of the node's durability setting.
fn store_checkpoint(cx: &mut Cx<'_>, plan: &mut TransferPlan) {
    plan.lacks_checkpoint = false;
    let checkpoint = plan.checkpoint(cx.cluster.me, cx.replica.data_dir_identity().uuid);
    cx.out.persist_node_state(vec![checkpoint.to_store_write()], AfterPersistAction::Nothing);
}
