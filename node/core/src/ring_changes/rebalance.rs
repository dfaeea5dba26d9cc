//! Moves data to match the cluster configuration.
//!
//! [`Rebalancer`] pulls the ranges that this node gains (`transfer`), and hands over those that it gives away
//! (`unowned_cleanup`). It only reads the configuration; `phases` proposes the next one when data has
//! arrived. Rebuilds and refills (`recovery`) borrow its queue of transfers.
//!
//! Not decided here: how a configuration is chosen (`agreement`).

pub(crate) mod phases;
#[cfg(test)]
mod tests;
mod unowned_cleanup;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::storage::{
    IoId, UnreadableError, cluster_state::StoredClusterState, data_dir_identity::Identity,
};
use quorate_ring::{ClusterConfig, Phase};
use quorate_runtime::{
    background_throttle::BackgroundThrottle,
    cluster::{Cluster, is_ring_member},
    context::Cx,
    effect::{
        internal_message::HandoffResult,
        outbox::{AfterPersistAction, Outbox},
    },
    message::ring_change::RingChangeProgress,
    operation_table::Operations,
    replica::{OpHandle, Replica},
};
use quorate_wire::JobProgress;

use self::unowned_cleanup::{UnownedCleanupPass, persist_cleanup_done};
use crate::ring_changes::transfer::{
    plan::TransferReason,
    queue::{PlanProgress, TransferQueue},
};

/// The data that this node has yet to pull or to hand over.
#[derive(Debug)]
pub(crate) struct Rebalancer {
    pub(crate) transfers: TransferQueue,
    /// `None` if this node is known to hold no records of other owners.
    cleanup: Option<UnownedCleanupPass>,
}

impl Rebalancer {
    pub(crate) fn new(stored: &StoredClusterState, cluster: &Cluster, identity: &Identity) -> Self {
        let config = &cluster.config;
        let was_cleaned =
            stored.cleanup_state.as_deref() == Some(&config.epoch.get().to_le_bytes()[..]);
        // A data directory that has to be rebuilt may hold records of other owners.
        let is_clean = !identity.rebuilding && (was_cleaned || config.old_ring.is_none());
        Self {
            transfers: TransferQueue::resume_after_restart(
                cluster,
                identity.uuid,
                stored.transfer_checkpoint.as_deref(),
            ),
            cleanup: (!is_clean).then(UnownedCleanupPass::new),
        }
    }

    /// Plans the transfers under the configuration that has just been adopted.
    pub(crate) fn plan_transfers_for_new_config(
        &mut self,
        cx: &Cx<'_>,
        operations: &mut Operations,
    ) {
        self.transfers.cancel_running_transfers(operations);
        self.transfers.plan_ring_change(cx, operations);
    }

    /// Decides whether the configuration that has just replaced `before` needs a new cleanup.
    pub(crate) fn plan_unowned_cleanup(&mut self, cx: &mut Cx<'_>, before: &ClusterConfig) {
        let config = &cx.cluster.config;
        let me = cx.cluster.me;
        let stays_outside = before.member(me).is_none() && config.member(me).is_none();
        // A data directory that has to be rebuilt may hold records of other owners.
        if cx.copies().must_rebuild() {
            self.cleanup = Some(UnownedCleanupPass::new());
        } else if config.old_ring.is_none() {
            self.cleanup = None;
        } else if !(no_ring_change_between(before, config)
            || (stays_outside && self.holds_only_owned_records()))
        {
            self.cleanup = Some(UnownedCleanupPass::new());
        }
        if self.holds_only_owned_records() && config.old_ring.is_some() {
            persist_cleanup_done(cx);
        }
    }

    /// Begins all transfers and the cleanup again, because this node's records are no longer trusted.
    pub(crate) fn restart_transfers_and_cleanup(
        &mut self,
        cx: &Cx<'_>,
        operations: &mut Operations,
    ) {
        self.transfers.clear(operations);
        self.transfers.plan_ring_change(cx, operations);
        self.cleanup = Some(UnownedCleanupPass::new());
    }

    /// Continues the cleanup. Returns true if it has just ended.
    pub(crate) fn drive_unowned_cleanup(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
    ) -> bool {
        let has_ended = |cleanup: &mut UnownedCleanupPass| {
            cx.copies().may_store() && cleanup.advance(cx, operations)
        };
        self.cleanup.take_if(has_ended).is_some()
    }

    /// Handles a page of the cleanup's scan.
    pub(crate) fn on_cleanup_page(
        &mut self,
        cx: &mut Cx<'_>,
        io_id: IoId,
        page: Result<Vec<(Bytes, Bytes)>, UnreadableError>,
        more: bool,
    ) {
        if let Some(cleanup) = &mut self.cleanup {
            cleanup.on_page_scanned(cx, io_id, page, more);
        }
    }

    /// Handles the end of a handoff, if the cleanup has started it.
    pub(crate) fn on_handoff_ended(&mut self, cx: &Cx<'_>, handle: OpHandle, end: &HandoffResult) {
        if let Some(cleanup) = &mut self.cleanup {
            cleanup.on_handoff_ended(cx.now.mono, handle, end);
        }
    }

    /// True if this node holds no records of other owners.
    pub(crate) const fn holds_only_owned_records(&self) -> bool {
        self.cleanup.is_none()
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.cleanup.as_ref()?.next_timeout()
    }

    /// Returns this node's progress in the current ring change, as reported to the members.
    pub(crate) fn own_progress(
        &self,
        cluster: &Cluster,
        replica: &Replica,
        out: &Outbox,
        governor: &BackgroundThrottle,
        staged_hash: u64,
        pulled: PlanProgress,
    ) -> RingChangeProgress {
        let outside = !is_ring_member(&cluster.config, cluster.me);
        // A node outside the ring reports that it holds no data only once it has delivered its
        // hints, and has recorded on disk that it is empty.
        let clears_flag =
            |then: &AfterPersistAction| matches!(then, AfterPersistAction::LeftRingCleared(_));
        let has_left =
            replica.gc_epochs.has_left_ring() || out.has_pending_store_write(clears_flag);
        let waits = outside && (has_left || replica.has_hint_in_token_range(&(0..=u64::MAX)));
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        RingChangeProgress {
            epoch: cluster.config.epoch.get(),
            uuid: replica.data_dir_identity().uuid.get(),
            staged_hash,
            done: count(pulled.done),
            total: count(pulled.total),
            bytes: pulled.bytes,
            disk_bytes: cluster.host_status.disk_bytes,
            disk_free: cluster.host_status.disk_free,
            is_cleaned_up: self.holds_only_owned_records() && !waits,
            draining: cluster.is_draining(),
            job: self
                .transfer_progress(TransferReason::RingChange, cluster.now.mono)
                .or_else(|| self.cleanup_progress(cluster.now.mono)),
            share: governor.transfer_share,
            blocking_condition: cluster.ring_change_blocker(cluster.me),
            unreachable_source: self.transfers.unreachable_source(cluster),
            stall: self.transfers.current_stall(TransferReason::RingChange, cluster.now.mono),
        }
    }

    /// Returns the progress of the transfers for `reason`, while any are left.
    pub(crate) fn transfer_progress(
        &self,
        reason: TransferReason,
        now: Instant,
    ) -> Option<JobProgress> {
        self.transfers.job_progress(reason, now).filter(|_| !self.transfers.is_complete(reason))
    }

    /// Returns the progress of the cleanup, if it has found records.
    pub(crate) fn cleanup_progress(&self, now: Instant) -> Option<JobProgress> {
        self.cleanup.as_ref()?.progress(now)
    }
}

/// True if no ring change lies between two configurations, not even one that has led back to the same ring.
fn no_ring_change_between(before: &ClusterConfig, config: &ClusterConfig) -> bool {
    let has_missed_none =
        before.epoch.get() + 1 == config.epoch.get() || config.base_epoch < before.epoch;
    let is_stable = before.phase == Phase::Stable && config.phase == Phase::Stable;
    is_stable && has_missed_none && before.ring == config.ring
}
