//! Decides how a node is rebuilt if its data directory is not the one that the cluster
//! configuration names.
//!
//! First, the members agree to suspend the node: what it has acknowledged no longer counts.
//! Operations in progress are planned again, so that no write counts an acknowledgement of lost
//! data. Then the node pulls its partitions, range by range, from every other owner. Where they do not
//! suffice, it stores a gap (`lost_range_refill`). Then it proposes the configuration that names its
//! directory.
//!
//! In a new cluster, whose configuration names no data directories yet, the first member that is up
//! proposes the directory uuids that it knows, once all initial members agree (`formation`).
//!
//! Not decided here: when members reject a data directory (`peer_registration`), and how a
//! configuration is agreed on (`agreement`).

use std::time::Duration;

use quorate_ring::{ClusterConfig, ConfigVoter, NodeUuid, Phase};
use quorate_runtime::{
    context::Cx, effect::observability_event::Event, operation_table::Operations,
};

use crate::{
    agreement::{ConfigAgreement, strong_version_floors::raise_version_floors},
    recovery::state::Recovery,
    ring_changes::{
        rebalance::Rebalancer,
        transfer::plan::{self, TransferReason},
    },
};

/// How long a new cluster whose initial members have agreed waits for their data directory UUIDs. After that,
/// only the known UUIDs are proposed for the cluster configuration.
const INITIAL_MEMBERS_WAIT: Duration = Duration::from_secs(3);

impl Recovery {
    /// Takes the next step towards a cluster configuration that lists this node's data directory as
    /// valid, rebuilding the directory from other replicas if necessary.
    pub(crate) fn drive_rebuild(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        rebalancer: &mut Rebalancer,
        agreement: &mut ConfigAgreement,
    ) {
        let config = &cx.cluster.config;
        if config.phase != Phase::Stable
            || !cx.copies().is_registered()
            || self.awaits_initial_members(cx.cluster)
            || !cx.copies().may_store()
        {
            return;
        }
        let me = cx.cluster.me;
        let Some(configured) = config.voter_data_dir_id(me) else {
            return;
        };
        let identity = *cx.replica.data_dir_identity();
        let own = [ConfigVoter { node: me, uuid: identity.uuid }];
        if configured == identity.uuid {
            // A new directory has no flag: only the configuration says that it must be rebuilt.
            if identity.rebuilding || self.rebuild_planned_for.is_some() {
                cx.out.emit_event(Event::Rebuilt);
            }
            if identity.rebuilding {
                self.set_rebuilding(cx, false);
            }
            return self.cancel_rebuild(operations, rebalancer);
        }
        let next = if configured == NodeUuid::NONE {
            let note = format!("{} has been rebuilt", cx.cluster.member_name(me));
            let is_rebuilt = self.drive_rebuild_transfers(cx, operations, rebalancer);
            is_rebuilt.then(|| config.with_data_dir_ids(&own, note))
        } else if cx.copies().must_rebuild() {
            let note = format!("{} is being rebuilt", cx.cluster.member_name(me));
            Some(raise_version_floors(cx, config.with_suspended_members(&[me], note)))
        } else {
            config_with_data_dir_uuids(cx, agreement, self)
        };
        if let Some(next) = next
            && !agreement.is_proposing()
        {
            agreement.propose(cx, &next, None);
        }
    }

    /// Fetches this node's token ranges from the other owners. True once it holds those, and no others.
    fn drive_rebuild_transfers(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        rebalancer: &mut Rebalancer,
    ) -> bool {
        let (config, queue) = (&cx.cluster.config, &mut rebalancer.transfers);
        let planned_for = self.rebuild_planned_for.replace(config.epoch);
        if planned_for != Some(config.epoch) {
            let placements = cx.cluster.catalogue.distinct_placements();
            let transfers =
                plan::plan_rebuild_transfers(&config.ring, None, cx.cluster.me, &placements);
            queue.replace_plan(cx, operations, TransferReason::Rebuild, transfers);
        }
        if planned_for.is_none() {
            let progress = queue.progress(TransferReason::Rebuild);
            cx.out.emit_event(Event::Rebuilding { transfers: progress.total - progress.done });
        }
        if !queue.is_complete(TransferReason::Rebuild) {
            queue.start_transfers(cx, operations, TransferReason::Rebuild);
            return false;
        }
        // The refill must first compare the sources' reports, even if there was no source.
        queue.ranges_missing_at_sources(TransferReason::Rebuild).is_none()
            && rebalancer.holds_only_owned_records()
    }

    /// Forgets the transfers of the rebuild.
    pub(crate) fn cancel_rebuild(
        &mut self,
        operations: &mut Operations,
        rebalancer: &mut Rebalancer,
    ) {
        self.rebuild_planned_for = None;
        rebalancer.transfers.cancel_plan(operations, TransferReason::Rebuild);
    }

    /// Begins all transfers and the cleanup again, because this node's records are no longer trusted.
    pub(crate) fn restart_transfers(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        rebalancer: &mut Rebalancer,
    ) {
        rebalancer.restart_transfers_and_cleanup(cx, operations);
        self.cancel_rebuild(operations, rebalancer);
        self.refill.reset(cx, operations);
    }
}

/// Returns the configuration that names the data directories of a new cluster, once this node may propose it.
fn config_with_data_dir_uuids(
    cx: &Cx<'_>,
    agreement: &mut ConfigAgreement,
    recovery: &Recovery,
) -> Option<ClusterConfig> {
    let config = &cx.cluster.config;
    let mut voters = Vec::new();
    let mut delay = Duration::ZERO;
    let is_unnamed = |voter: &&ConfigVoter| voter.uuid == NodeUuid::ANY;
    for &ConfigVoter { node, .. } in config.voters.iter().filter(is_unnamed) {
        let own = (node == cx.cluster.me).then(|| cx.replica.data_dir_identity().uuid);
        match own.or_else(|| recovery.announced_directories().sole_data_dir_uuid(node)) {
            Some(uuid) => voters.push(ConfigVoter { node, uuid }),
            None => delay = INITIAL_MEMBERS_WAIT,
        }
    }
    (agreement.is_turn_to_propose(cx, delay) && !voters.is_empty() && !agreement.is_proposing())
        .then(|| config.with_data_dir_ids(&voters, config.note.clone()))
}
