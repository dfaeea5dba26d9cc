//! Decides whether a node may give up a corrupt store, which may hold the last copy of some data.

use quorate_core::cluster::buckets::Catalogue;
use quorate_ring::{ClusterConfig, NodeId, Partition, Phase};

/// True if every bucket has several replicas, and all members other than `me` are up and have their data.
pub(crate) fn can_peers_rebuild(
    config: &ClusterConfig,
    me: NodeId,
    is_up: impl Fn(NodeId) -> bool,
) -> bool {
    let ring = config.reading();
    let is_source = |node| node == me || (is_up(node) && !config.suspends(node));
    let is_replicated = |placement| ring.partition_owners(Partition(0), placement).len() > 1;
    // No member is suspended during a ring change, not even one that has just given up its own store.
    config.phase == Phase::Stable
        && ring.members().len() > 1
        && ring.members().iter().all(|member| is_source(member.id))
        && Catalogue::of_config(config, ring.replicas_limit())
            .is_ok_and(|buckets| buckets.placements().into_iter().all(is_replicated))
}
