//! This node's part in moving data: it pulls the ranges that it gains or has lost, and cleans up those that
//! it gives away. Decides what remains of that work after a new configuration, or a loss of data.
//!
//! Not decided here: how the work is done (`transfer`, `cleanup`).

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, Phase};
use quorate_wire::JobProgress;

use super::{
    change::RingChange,
    cleanup::{Cleanup, store_clean_mark},
};
use crate::{
    effect::notice::HandoffEnd,
    maintain::{lifecycle::directory::Directory, transfer::plan::Reason},
    replica::OpHandle,
    runtime::{context::Cx, operation::Operations},
    storage::{Ticket, Unreadable},
};

impl RingChange {
    /// Plans the transfers under the configuration that has just replaced `before`.
    pub(crate) fn plan_moves(
        &mut self,
        cx: &Cx<'_>,
        operations: &mut Operations,
        before: &ClusterConfig,
    ) {
        let me = cx.cluster.me;
        self.transfers.reset_for_new_epoch(operations);
        self.transfers.plan_ring_change(cx, operations);
        if !before.suspends(me) {
            // Only transfers after the suspension count: until then, writes could rely on the lost copies.
            self.cancel_rebuild(operations);
        }
    }

    /// Decides whether the configuration that has just replaced `before` needs a new cleanup.
    pub(crate) fn plan_cleanup(&mut self, cx: &mut Cx<'_>, before: &ClusterConfig) {
        let config = &cx.cluster.config;
        let me = cx.cluster.me;
        let stays_outside = before.member(me).is_none() && config.member(me).is_none();
        // A data directory that has to be rebuilt may hold records of other owners.
        if cx.must_rebuild() {
            self.cleanup = Some(Cleanup::new());
        } else if config.old.is_none() {
            self.cleanup = None;
        } else if !(keeps_owners(before, config) || (stays_outside && self.is_clean())) {
            self.cleanup = Some(Cleanup::new());
        }
        // The members forget all reports at a new epoch. After a ring change, they need this one soon.
        self.reported_clean = self.is_clean() && config.old.is_none();
        if self.is_clean() && config.old.is_some() {
            store_clean_mark(cx);
        }
    }

    /// Returns the progress of the transfers for `reason`, while any are left.
    pub(crate) fn transfer_progress(&self, reason: Reason, now: Instant) -> Option<JobProgress> {
        self.transfers
            .job_progress(reason, now)
            .filter(|_| !self.transfers.is_complete(reason))
    }

    /// Returns the progress of the cleanup, if it has found records.
    pub(crate) fn cleanup_progress(&self, now: Instant) -> Option<JobProgress> {
        self.cleanup.as_ref()?.progress(now)
    }

    /// Begins all transfers and the cleanup again, because this node's records are no longer trusted.
    pub(crate) fn restart_moves(&mut self, cx: &Cx<'_>, operations: &mut Operations) {
        self.transfers.clear(operations);
        self.transfers.plan_ring_change(cx, operations);
        self.cancel_rebuild(operations);
        self.refill.reset(operations);
        self.cleanup = Some(Cleanup::new());
    }

    /// Starts the transfers that are due, and acts on a rebuild or a refill that is complete.
    pub(super) fn drive_transfers(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
    ) {
        self.refill.drive(cx, operations, &mut self.transfers);
        self.transfers
            .start_transfers(cx, operations, Reason::RingChange);
        self.drive_rebuild(cx, operations, directory);
        if self.proposing.is_none()
            && let Some(fence) = self.refill.fence_to_propose(cx)
        {
            self.propose_in_background(cx, &fence);
        }
    }

    /// Handles the end of a transfer, and starts the next ones.
    pub(crate) fn on_transfer_done(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
        handle: OpHandle,
    ) {
        if self.transfers.end_transfer(handle) == Some(Reason::RingChange) {
            self.report_soon(cx.now.mono);
        }
        if !cx.replica.is_quarantining() {
            self.drive_transfers(cx, operations, directory);
        }
    }

    /// Continues the cleanup, and tells the members when it has ended.
    pub(super) fn drive_cleanup(&mut self, cx: &mut Cx<'_>, operations: &mut Operations) {
        if let Some(cleanup) = &mut self.cleanup
            && !cx.replica.is_quarantining()
            && cleanup.advance(cx, operations)
        {
            self.cleanup = None;
            self.report_soon(cx.now.mono);
        }
    }

    /// Handles a page of the cleanup's scan.
    pub(crate) fn on_cleanup_page(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        ticket: Ticket,
        page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        more: bool,
    ) {
        if let Some(cleanup) = &mut self.cleanup {
            cleanup.on_page_scanned(cx, ticket, page, more);
        }
        self.drive_cleanup(cx, operations);
    }

    /// Handles the end of a handoff, if the cleanup has started it.
    pub(crate) fn on_handoff_ended(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        handle: OpHandle,
        end: &HandoffEnd,
    ) {
        if let Some(cleanup) = &mut self.cleanup {
            cleanup.on_handoff_ended(cx.now.mono, handle, end);
        }
        self.drive_cleanup(cx, operations);
    }
}

/// True if no ring change lies between two configurations, not even one that has led back to the same ring.
fn keeps_owners(before: &ClusterConfig, config: &ClusterConfig) -> bool {
    let has_missed_none =
        before.epoch.get() + 1 == config.epoch.get() || config.base < before.epoch;
    let is_stable = before.phase == Phase::Stable && config.phase == Phase::Stable;
    is_stable && has_missed_none && before.ring == config.ring
}
