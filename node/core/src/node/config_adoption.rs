//! Notifies the components of a new cluster configuration or GC epoch.
//!
//! Nearly every component reacts to a new configuration, and safety depends on the order of the calls.

use std::sync::Arc;

use quorate_dynamo::replica_side::resend_after_stale_epoch;
use quorate_model::storage::BucketId;
use quorate_ring::ClusterConfig;
use quorate_runtime::{context::SharedState, effect::observability_event::Event};

use crate::{
    agreement::bucket_changes::notify_ops_of_adopted_config, node::components::Components,
    recovery::state::Recovery, ring_changes::status::ring_status,
};

/// Discards the statistics of those `buckets` that no longer exist. Their ids decide, because this node may
/// learn of a drop and of a new bucket with the same name at once.
fn forget_dropped_buckets(shared: &mut SharedState, buckets: Vec<(String, BucketId)>) {
    for (bucket, id) in buckets {
        if shared.cluster.catalogue.is_dropped(id) {
            shared.out.activity.forget_bucket(&bucket);
            shared.out.emit_event(Event::BucketDropped { bucket });
        }
    }
}

impl Components {
    /// Applies a cluster configuration, after it has been stored.
    pub(super) fn adopt_config(&mut self, shared: &mut SharedState, config: &Arc<ClusterConfig>) {
        // Several configuration writes may be in flight. Never go back to an older configuration.
        if config.epoch <= shared.cluster.config.epoch {
            return;
        }
        // Switch the ring and the buckets first, because every later step reads them. Then update the hybrid
        // clock: its peers may have changed, and a new last-write-wins bucket may need timestamps.
        let buckets = shared.cluster.catalogue.names_and_ids();
        let buckets_before = buckets.map(|(name, id)| (name.to_owned(), id)).collect();
        let before = shared.cluster.adopt_config(config);
        Recovery::relist_copies(&mut shared.cx());
        forget_dropped_buckets(shared, buckets_before);
        shared.replica.set_merkle_tree_depth(shared.cluster.merkle_tree_depth());
        self.derived_tables().configure(&shared.cx());
        shared.cx().update_clock_members();
        shared.cx().renew_timestamp_lease();
        shared.out.emit_event(Event::RingChanged {
            epoch: config.epoch,
            phase: config.phase,
            hash: config.hash(),
        });
        // Mark the peers' writes in progress as begun under the old ring, before any new write is
        // submitted.
        self.fencing.on_config_adopted(&shared.cx());
        self.staging.on_config_adopted(&before, config);
        self.planner.on_config_adopted();
        // If the configuration declares a member's data lost, the GC epochs rise. Raise them first, so that
        // operations resend records under the new ones.
        let raised = self.recovery.apply_member_suspension(&mut shared.cx(), config.epoch);
        self.on_gc_epoch_raised(shared, raised);
        let operations = &mut self.operations;
        // The configuration may list another data directory for this node. Decide whether the node
        // must be rebuilt before any operation counts its copies towards a quorum.
        self.recovery.on_config_adopted(&mut shared.cx(), &before);
        self.rebalance.plan_transfers_for_new_config(&shared.cx(), operations);
        if !before.is_suspended_for_rebuild(shared.cluster.me) {
            // Only transfers after this node's suspension count: earlier writes may rely on its lost copies.
            self.recovery.cancel_rebuild(operations, &mut self.rebalance);
        }
        self.rebalance.plan_unowned_cleanup(&mut shared.cx(), &before);
        self.reports.on_config_adopted(&shared.cx(), self.rebalance.holds_only_owned_records());
        self.polling.poll_soon();
        // Register the members that have left the ring as known nodes, before any message is sent to them.
        shared.cluster.sync_pending_members_with_ring(&mut shared.out, &before);
        shared.cluster.admit_nodes_with_staged_join(&mut shared.out, self.staging.staged_changes());
        // End this node's own proposal first: the next bucket change is proposed only while no
        // other proposal is open.
        let own = self.own_ring_change_progress(&shared.cx());
        self.agreement.on_config_adopted(&mut shared.cx(), |cx| {
            ring_status(cx.cluster, self.staging.staged_changes(), &self.reports, &own)
        });
        notify_ops_of_adopted_config(&mut shared.cx(), &mut self.operations, config);
        self.propose_next_config_change(&mut shared.cx());
        // Replan before resending the requests rejected for a stale epoch, so they go to the new owners.
        self.gc.on_ring_changed(&mut shared.cx());
        self.operations.on_config_changed(&mut shared.cx());
        for (from, id) in self.fencing.take_messages_to_resend() {
            resend_after_stale_epoch(&mut shared.cx(), &mut self.operations, from, id);
        }
        // A node that rejoins the ring quarantines its old records. Start that before handling the postponed
        // messages, or the node would acknowledge their records and then quarantine them too.
        self.recovery.quarantine_previous_membership(&mut shared.cx());
        for (from, message) in self.fencing.take_postponed_messages() {
            self.receive(shared, from, message);
        }
        // Transfers and the next step of a ring change start last, from the state set up above.
        self.start_due_ring_change_work(&mut shared.cx());
    }

    /// Handles a raised GC epoch in these slots of the token space. Replicas would reject records read before
    /// the raise, so this cancels their read repairs and makes operations read them again.
    pub(super) fn on_gc_epoch_raised(
        &mut self,
        shared: &mut SharedState,
        slots: impl IntoIterator<Item = u8>,
    ) {
        for slot in slots {
            shared.repairs.cancel_in_gc_slot(slot);
            self.operations.on_gc_epoch_raised(&mut shared.cx(), slot);
        }
    }
}
