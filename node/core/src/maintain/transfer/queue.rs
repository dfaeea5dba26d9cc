//! The queue of a node's range transfers: decides which run now, and keeps their progress.
//!
//! Transfers start in the order of their plan, and all plans share one limit. A range is pulled from one
//! source at a time, so that the next source sends only what is still missing. A transfer whose source
//! becomes unreachable keeps its position in the range, and holds up no other.
//!
//! A ring change resumes from a checkpoint after a restart. A rebuild or a refill begins again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BufMut as _};
use quorate_ring::{ClusterConfig, NodeId, NodeUuid, RingEpoch};

use super::{
    plan::{self, Reason, Transfer},
    pull::{PullOp, pulls_max},
};
use crate::{
    effect::outbox::Continuation,
    replica::OpHandle,
    runtime::{
        context::Cx,
        operation::{Flow, Operations},
    },
    storage::{Write, ring::META_PULLED_KEY},
};

/// Number of transfers between two checkpoints.
const CHECKPOINT_EVERY: usize = 16;

/// The transfers that a node has planned, at most one plan for each reason.
#[derive(Debug)]
pub(crate) struct TransferQueue {
    plans: BTreeMap<Reason, Plan>,
    running: BTreeMap<OpHandle, Running>,
    /// Bytes received under the current cluster configuration.
    pub(crate) epoch_bytes: u64,
    /// Bytes received since this process started.
    pub(crate) total_bytes: u64,
}

#[derive(Debug)]
struct Plan {
    total: usize,
    /// The transfers that wait or run, by their number in the plan.
    unfinished: BTreeMap<u32, Transfer>,
}

#[derive(Debug)]
struct Running {
    reason: Reason,
    number: u32,
    transfer: Transfer,
}

/// How many transfers of a plan are complete.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PlanProgress {
    pub(crate) done: usize,
    pub(crate) total: usize,
}

impl TransferQueue {
    /// Returns the queue of a node that starts: what is left of the ring change in `config`, if any.
    pub(crate) fn resume(
        config: &ClusterConfig,
        me: NodeId,
        directory: NodeUuid,
        checkpoint: Option<&[u8]>,
    ) -> Self {
        let mut plan = Plan::new(plan::ring_change(config, me));
        if let Some(checkpoint) = checkpoint {
            plan.restore(config.epoch, directory, checkpoint);
        }
        Self {
            plans: BTreeMap::from([(Reason::RingChange, plan)]),
            running: BTreeMap::new(),
            epoch_bytes: 0,
            total_bytes: 0,
        }
    }

    /// Replaces the plan for `reason`. Starts nothing.
    pub(crate) fn replace_plan(
        &mut self,
        operations: &mut Operations,
        reason: Reason,
        transfers: Vec<Transfer>,
    ) {
        self.cancel_plan(operations, reason);
        self.plans.insert(reason, Plan::new(transfers));
    }

    /// Forgets the plan for `reason`, and cancels its transfers. Merged records stay.
    pub(crate) fn cancel_plan(&mut self, operations: &mut Operations, reason: Reason) {
        self.plans.remove(&reason);
        for (handle, _) in self
            .running
            .extract_if(.., |_, running| running.reason == reason)
        {
            operations.reschedule_or_remove(handle, Flow::Over);
        }
    }

    /// Cancels the running transfers, which are valid under one cluster configuration only. They stay in
    /// their plans.
    pub(crate) fn reset_for_new_epoch(&mut self, operations: &mut Operations) {
        self.epoch_bytes = 0;
        while let Some((handle, _)) = self.running.pop_first() {
            operations.reschedule_or_remove(handle, Flow::Over);
        }
    }

    /// Starts as many transfers of the plan for `reason` as may run now.
    pub(crate) fn start_transfers(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        reason: Reason,
    ) {
        let Some(plan) = self
            .plans
            .get(&reason)
            .filter(|plan| !plan.unfinished.is_empty())
        else {
            return;
        };
        let running = self.running.values().map(|running| running.transfer);
        let mut active: Vec<_> = running
            .filter(|transfer| cx.cluster.reaches(transfer.source))
            .collect();
        let active_max = pulls_max(cx);
        for (&number, &transfer) in &plan.unfinished {
            if active.len() >= active_max {
                break;
            }
            // A running transfer is skipped too: it overlaps itself.
            let is_busy = active.iter().any(|other| other.overlaps(transfer));
            if is_busy || !cx.cluster.reaches(transfer.source) {
                continue;
            }
            let handle = cx.out.new_handle();
            operations.register(handle, PullOp::start(cx, handle, reason, transfer));
            self.running.insert(
                handle,
                Running {
                    reason,
                    number,
                    transfer,
                },
            );
            active.push(transfer);
        }
    }

    /// Counts the bytes of a page that a transfer has received.
    pub(crate) const fn count_received_bytes(&mut self, bytes: u64) {
        self.epoch_bytes += bytes;
        self.total_bytes += bytes;
    }

    /// Marks a transfer as complete. Returns the reason of its plan if it was the last one.
    pub(crate) fn complete_transfer(
        &mut self,
        cx: &mut Cx<'_>,
        handle: OpHandle,
    ) -> Option<Reason> {
        let Running { reason, number, .. } = self.running.remove(&handle)?;
        let plan = self.plans.get_mut(&reason)?;
        plan.unfinished.remove(&number);
        if reason == Reason::RingChange && plan.unfinished.len().is_multiple_of(CHECKPOINT_EVERY) {
            let checkpoint = plan.checkpoint(cx.cluster.config.epoch, cx.replica.identity().uuid);
            let write = Write::meta(META_PULLED_KEY, checkpoint.into());
            cx.out.persist(vec![write], Continuation::Nothing);
        }
        plan.unfinished.is_empty().then_some(reason)
    }

    /// True if there is a plan for `reason`, and all its transfers are complete.
    pub(crate) fn is_complete(&self, reason: Reason) -> bool {
        self.plans
            .get(&reason)
            .is_some_and(|plan| plan.unfinished.is_empty())
    }

    /// Returns the progress of the plan for `reason`; zeros if there is none.
    pub(crate) fn progress(&self, reason: Reason) -> PlanProgress {
        self.plans
            .get(&reason)
            .map_or_else(PlanProgress::default, |plan| PlanProgress {
                done: plan.total - plan.unfinished.len(),
                total: plan.total,
            })
    }

    /// Returns the sources from which the plan for `reason` still has to pull.
    pub(crate) fn remaining_sources(&self, reason: Reason) -> BTreeSet<NodeId> {
        let plan = self.plans.get(&reason).into_iter();
        plan.flat_map(|plan| plan.unfinished.values())
            .map(|transfer| transfer.source)
            .collect()
    }
}

impl Plan {
    fn new(transfers: Vec<Transfer>) -> Self {
        Self {
            total: transfers.len(),
            unfinished: (0..).zip(transfers).collect(),
        }
    }

    /// Encodes the numbers of the complete transfers. They hold for one ring epoch and one data directory.
    fn checkpoint(&self, epoch: RingEpoch, directory: NodeUuid) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.put_u64_le(epoch.get());
        bytes.put_u128_le(directory.get());
        for number in (0..).take(self.total) {
            if !self.unfinished.contains_key(&number) {
                bytes.put_u32_le(number);
            }
        }
        bytes
    }

    /// Marks the transfers of a checkpoint as complete, unless it is of another epoch or directory.
    fn restore(&mut self, epoch: RingEpoch, directory: NodeUuid, mut checkpoint: &[u8]) {
        if checkpoint.try_get_u64_le() == Ok(epoch.get())
            && checkpoint.try_get_u128_le() == Ok(directory.get())
        {
            while let Ok(number) = checkpoint.try_get_u32_le() {
                self.unfinished.remove(&number);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_holds_only_for_its_epoch_and_its_directory() {
        let transfer = Transfer {
            first: 0,
            last: 9,
            source: NodeId::of_name("n2"),
        };
        let mut plan = Plan::new(vec![transfer; 3]);
        plan.unfinished.remove(&1);
        let checkpoint = plan.checkpoint(RingEpoch::new(7), NodeUuid::new(5));
        let left = |epoch, directory| {
            let mut plan = Plan::new(vec![transfer; 3]);
            plan.restore(RingEpoch::new(epoch), NodeUuid::new(directory), &checkpoint);
            plan.unfinished.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(left(7, 5), [0, 2]);
        assert_eq!(left(8, 5), [0, 1, 2]);
        assert_eq!(left(7, 6), [0, 1, 2]);
    }
}
