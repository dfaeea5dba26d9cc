//! Decides how a node is rebuilt if its data directory is not the one that the cluster
//! configuration names.
//!
//! First, the members agree to suspend the node: what it has acknowledged no longer counts.
//! Operations in progress are planned again, so that no write counts an acknowledgement of lost
//! data. Then the node pulls its partitions, range by range, from every other owner. When that is
//! complete, it proposes the configuration that names its directory.
//!
//! In a new cluster, whose configuration names no data directories yet, the first member that is up
//! proposes the directory uuids that it knows, once all initial members agree (`data_directory::formation`).
//!
//! Not decided here: when members reject a data directory (`data_directory::peer_registration`), and how a
//! configuration is agreed on (`agreement`).

use std::time::Duration;

use quorate_ring::{ClusterConfig, ConfigVoter, NodeUuid, Phase};
use quorate_runtime::{
    context::Cx, effect::observability_event::Event, operation_table::Operations,
};

use super::Rebalancer;
use crate::{
    agreement::{ConfigAgreement, strong_version_floors::raise_version_floors},
    data_directory::directory_state::DirectoryTrustState,
};

/// How long a new cluster whose initial members have agreed waits for their data directory UUIDs. After that,
/// only the known UUIDs are proposed for the cluster configuration.
const INITIAL_MEMBERS_WAIT: Duration = Duration::from_secs(3);

/// Takes the next step towards a cluster configuration that lists this node's data directory as
/// valid, rebuilding the directory from other replicas if necessary.
pub(crate) fn drive_rebuild(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    rebalancer: &mut Rebalancer,
    agreement: &mut ConfigAgreement,
    directory: &mut DirectoryTrustState,
) {
    let config = &cx.cluster.config;
    if config.phase != Phase::Stable
        || !directory.is_accepted_by_members()
        || directory.awaits_initial_members(cx.cluster)
        || cx.replica.is_quarantining_records()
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
        if identity.rebuilding || rebalancer.rebuild_planned_for.is_some() {
            cx.out.emit_event(Event::Rebuilt);
        }
        if identity.rebuilding {
            directory.set_rebuilding(cx, false);
        }
        return rebalancer.cancel_rebuild(operations);
    }
    let next = if configured == NodeUuid::NONE {
        let note = format!("{} has been rebuilt", cx.cluster.member_name(me));
        let is_rebuilt = rebalancer.drive_rebuild_transfers(cx, operations);
        is_rebuilt.then(|| config.with_data_dir_ids(&own, note))
    } else if config.voters.len() == 1 {
        // There are no other copies from which to rebuild.
        Some(if configured == NodeUuid::ANY {
            config.with_data_dir_ids(&own, config.note.clone())
        } else {
            let note = format!("{} has a new data directory", cx.cluster.member_name(me));
            raise_version_floors(cx, config.with_data_dir_ids(&own, note))
        })
    } else if cx.must_rebuild_local_data() {
        let note = format!("{} is being rebuilt", cx.cluster.member_name(me));
        Some(raise_version_floors(cx, config.with_suspended_members(&[me], note)))
    } else {
        config_with_data_dir_uuids(cx, agreement, directory)
    };
    if let Some(next) = next
        && !agreement.is_proposing()
    {
        agreement.propose(cx, &next, None);
    }
}

/// Returns the configuration that names the data directories of a new cluster, once this node may propose it.
fn config_with_data_dir_uuids(
    cx: &Cx<'_>,
    agreement: &mut ConfigAgreement,
    directory: &DirectoryTrustState,
) -> Option<ClusterConfig> {
    let config = &cx.cluster.config;
    let mut voters = Vec::new();
    let mut delay = Duration::ZERO;
    let is_unnamed = |voter: &&ConfigVoter| voter.uuid == NodeUuid::ANY;
    for &ConfigVoter { node, .. } in config.voters.iter().filter(is_unnamed) {
        let own = (node == cx.cluster.me).then(|| cx.replica.data_dir_identity().uuid);
        match own.or_else(|| directory.member_uuid_if_never_changed(node)) {
            Some(uuid) => voters.push(ConfigVoter { node, uuid }),
            None => delay = INITIAL_MEMBERS_WAIT,
        }
    }
    (agreement.is_turn_to_propose(cx, delay) && !voters.is_empty() && !agreement.is_proposing())
        .then(|| config.with_data_dir_ids(&voters, config.note.clone()))
}
