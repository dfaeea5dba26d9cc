//! The options with which a node is created.

use std::sync::Arc;

use quorate_gossip::Config as GossipConfig;
use quorate_model::{
    limits::Limits,
    storage::{cluster_state::StoredClusterState, data_dir_identity::Identity},
    versions::ContextMacKey,
};
use quorate_ring::{MemberId, Ring};

/// The settings and stored state from which a node is created.
#[derive(Debug)]
pub struct Options {
    /// This node's own id.
    pub me: MemberId,
    /// The ring with which the cluster was bootstrapped. Once a cluster configuration is stored, the
    /// node uses this ring only to derive the default bucket's number of replicas.
    pub initial_ring: Arc<Ring>,
    /// The stored state of the ring.
    pub stored_ring: StoredClusterState,
    /// Id of the cluster.
    pub cluster_id: u128,
    /// Human-readable name of the cluster.
    pub cluster_name: String,
    /// The secret that authenticates clients' causal contexts; the same on every node.
    pub context_key: ContextMacKey,
    /// The identity from `data_dir_identity::identity_for_startup`. It must be durable already.
    pub identity: Identity,
    /// True if the store syncs a write before it reports it as complete (`durability = "sync"`).
    pub durable_writes: bool,
    /// Maximum sizes and timeouts.
    pub limits: Limits,
    /// The settings of SWIM gossip, which probes the members.
    pub gossip: GossipConfig,
    /// Seed of all random numbers. Must differ in every process: the ids of messages start from it.
    pub seed: u64,
}
