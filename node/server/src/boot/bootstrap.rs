//! Determines which cluster a node belongs to, and that cluster's initial ring.
//!
//! The data directory takes precedence. If it is empty, the ring comes from the initial members listed in the
//! configuration, from this node alone (`--bootstrap`), or from another member's join response.
//!
//! A node that was a member before (see `membership_file`) gets the ring from another member, and never
//! bootstraps a second cluster.
//!
//! Only the first shard does all this. The further shards belong to the same cluster, and can start without
//! the first only if they are members of its ring.

use bytes::Bytes;
use quorate_core::node::{META_CONFIG_KEY, META_MEMBERS_KEY};
use quorate_model::storage::{Table, Write, cluster_state::store_data_dir_version};
use quorate_ring::{ClusterConfig, PartitionCount, Ring, ShardCount};
use quorate_runtime::cluster::pending_members::JoinResponse;
use quorate_store::{DiskEngine, Engine as _, SyncMode};

use super::membership_file::MembershipFile;
use crate::{
    config::{MemberConfig, NodeConfig, error::ServeError},
    host::{
        initial_members::{describe_mismatch, is_current_member, ring_differences},
        process::shards_in_either_ring,
    },
    quic::join::Joiner,
    simulated_network::partition::PartitionSimulator,
};

/// The key in [`Table::Meta`] under which the cluster's first ring is stored.
pub(super) const META_INITIAL_RING_KEY: &[u8] = b"ring";
/// The key in the store's metadata under which the cluster's name is kept. The configuration may omit
/// the name.
const META_CLUSTER_NAME_KEY: &[u8] = b"cluster-name";
/// The key in [`Table::Meta`] under which the site of this node is stored.
const META_SITE_KEY: &[u8] = b"site";

/// The cluster's name and first ring, which a node must know before it sends anything.
pub(super) struct InitialClusterInfo {
    pub(super) initial_ring: Ring,
    pub(super) cluster_name: String,
    /// True if the name and the initial ring are already on disk.
    pub(super) is_stored: bool,
}

impl InitialClusterInfo {
    /// Returns the writes that store the name and the initial ring; none if they are stored already.
    pub(super) fn first_boot_meta_writes(&self) -> Vec<Write> {
        if self.is_stored {
            return Vec::new();
        }
        vec![
            meta_table_write(META_INITIAL_RING_KEY, self.initial_ring.to_bytes().into()),
            meta_table_write(META_CLUSTER_NAME_KEY, self.cluster_name.clone().into()),
        ]
    }
}

fn meta_table_write(key: &'static [u8], value: Bytes) -> Write {
    Write::Put { table: Table::Meta, key: Bytes::from_static(key), value }
}

/// Rejects a data directory of another site: its records may be forbidden in `site`. Returns the write that
/// binds a new directory to `site`.
pub(super) fn check_or_record_site(
    config: &NodeConfig,
    engine: &DiskEngine,
    site: &str,
) -> Result<Option<Write>, ServeError> {
    match read_meta(config, engine, META_SITE_KEY)? {
        None => Ok(Some(meta_table_write(META_SITE_KEY, site.to_owned().into()))),
        Some(stored_site) if stored_site == site => Ok(None),
        Some(stored_site) => Err(ServeError::SiteMismatch {
            dir: config.data_dir.clone(),
            stored: String::from_utf8_lossy(&stored_site).into_owned(),
            configured: site.to_owned(),
        }),
    }
}

/// Fails if the node runs fewer shards than the configuration `cluster` has.
pub(super) fn check_shards(config: &NodeConfig, cluster: &ClusterConfig) -> Result<(), ServeError> {
    let (setting, needed) = (config.shards, shards_in_either_ring(cluster).get());
    if setting < needed { Err(ServeError::TooFewShards { setting, needed }) } else { Ok(()) }
}

/// Returns the cluster that a store remembers, as a member would describe it. `None` until it has formed.
pub(super) fn stored_cluster(
    config: &NodeConfig,
    engine: &DiskEngine,
) -> Result<Option<JoinResponse>, ServeError> {
    let read = |key| read_meta(config, engine, key);
    let (Some(ring), Some(current)) = (read(META_INITIAL_RING_KEY)?, read(META_CONFIG_KEY)?) else {
        return Ok(None);
    };
    Ok(Some(JoinResponse {
        cluster_name: stored_cluster_name(config, engine)?,
        ring,
        config: current,
        members: read(META_MEMBERS_KEY)?.unwrap_or_default(),
        report: None,
    }))
}

fn stored_cluster_name(config: &NodeConfig, engine: &DiskEngine) -> Result<String, ServeError> {
    let name = read_meta(config, engine, META_CLUSTER_NAME_KEY)?;
    Ok(name.map_or_else(|| config.cluster.name.clone(), |it| String::from_utf8_lossy(&it).into()))
}

/// Determines the cluster of a further shard. If its store is empty, it adopts `join_response`.
pub(super) fn discover_cluster_of_further_shard(
    config: &NodeConfig,
    engine: &mut DiskEngine,
    join_response: JoinResponse,
) -> Result<InitialClusterInfo, ServeError> {
    let Some(initial_ring) = stored_ring(config, engine)? else {
        return adopt_join_response(config, engine, join_response);
    };
    Ok(InitialClusterInfo {
        initial_ring,
        cluster_name: join_response.cluster_name,
        is_stored: true,
    })
}

/// Determines the cluster's name and initial ring. If they come from another member, they are persisted
/// immediately. `join_response` is a member's join response, if the node already has one.
pub(super) fn discover_cluster(
    config: &NodeConfig,
    engine: &mut DiskEngine,
    cluster: u128,
    joiner: &Joiner,
    membership_file: &MembershipFile,
    mut join_response: Option<JoinResponse>,
) -> Result<InitialClusterInfo, ServeError> {
    let stored = stored_ring(config, engine)?;
    if stored.is_none() && join_response.is_none() {
        join_response = join_unless_bootstrapping(config, joiner, membership_file)?;
    }
    if let Some(join_response) = join_response.filter(|_| stored.is_none()) {
        check_initial_members(config, cluster, &join_response)?;
        return adopt_join_response(config, engine, join_response);
    }
    if !config.members.is_empty() {
        return cluster_info_from_config(config, engine, cluster);
    }
    if let Some(ring) = stored {
        return Ok(InitialClusterInfo {
            initial_ring: ring,
            cluster_name: stored_cluster_name(config, engine)?,
            is_stored: true,
        });
    }
    tracing::info!(cluster = config.cluster.name, "bootstrapping a cluster");
    Ok(InitialClusterInfo {
        initial_ring: build_initial_ring(config, cluster, config.shard_count())?,
        cluster_name: config.cluster.name.clone(),
        is_stored: false,
    })
}

/// Fetches the ring for a node that has none on disk. Returns `None` if the node should bootstrap a cluster.
fn join_unless_bootstrapping(
    config: &NodeConfig,
    joiner: &Joiner,
    membership_file: &MembershipFile,
) -> Result<Option<JoinResponse>, ServeError> {
    if membership_file.exists() {
        return recover_ring_from_peers(config, joiner, membership_file).map(Some);
    }
    let is_initial_member = !config.members.is_empty();
    // An initial member that has `join` addresses never bootstraps a cluster.
    if config.bootstrap || (is_initial_member && config.join.is_empty()) {
        return Ok(None);
    }
    if config.join.is_empty() {
        let dir = config.data_dir.clone();
        return Err(ServeError::NoCluster { dir });
    }
    let join_response = joiner.join_via_any_member(is_initial_member).map_err(|mut error| {
        if is_initial_member && let ServeError::JoinFailed { problems } = &mut error {
            problems.push("to create a new cluster from [[members]], remove join".to_owned());
        }
        error
    })?;
    tracing::info!(cluster = join_response.cluster_name, "joined");
    Ok(Some(join_response))
}

/// Gets the ring from another member, because the data directory is gone or not mounted, or its store
/// was set aside.
fn recover_ring_from_peers(
    config: &NodeConfig,
    joiner: &Joiner,
    membership_file: &MembershipFile,
) -> Result<JoinResponse, ServeError> {
    let dir = &config.data_dir;
    let (cause, remedy) = if DiskEngine::has_quarantined_engine(dir) {
        ("its corrupt store was moved to engine.refused-N.", "Start")
    } else {
        ("is the volume mounted?", "Mount the volume, start")
    };
    tracing::warn!(dir = %dir.display(), "the data directory has no store, although this node is \
         a member of the cluster: {cause} The node will be rebuilt from the other members");
    match joiner_with_saved_members(config, joiner, membership_file).join_via_any_member(true) {
        Err(ServeError::JoinFailed { problems }) => Err(ServeError::MissingStore {
            dir: dir.clone(),
            cause,
            remedy,
            record: membership_file.path(),
            problems,
        }),
        other => other,
    }
}

/// Returns a joiner that also asks the members in the membership file.
pub(super) fn joiner_with_saved_members(
    config: &NodeConfig,
    joiner: &Joiner,
    membership_file: &MembershipFile,
) -> Joiner {
    let mut seed_addresses = joiner.seed_addresses.clone();
    seed_addresses
        .extend(membership_file.addresses().filter(|at| !joiner.seed_addresses.contains(at)));
    Joiner {
        credentials: joiner.credentials.clone(),
        me: joiner.me.clone(),
        states_default_weight: joiner.states_default_weight,
        listen: joiner.listen.clone(),
        seed_addresses,
        partition: PartitionSimulator::from_config(config),
    }
}

/// Fails if a new node lists initial members, and the cluster that sent `response` had others.
pub(super) fn check_initial_members(
    config: &NodeConfig,
    cluster: u128,
    response: &JoinResponse,
) -> Result<(), ServeError> {
    if config.members.is_empty() || is_current_member(&config.name, response) {
        return Ok(());
    }
    let configured = build_initial_ring(config, cluster, config.shard_count())?;
    let mismatch = describe_mismatch(&config.name, &configured, response);
    mismatch.map_or(Ok(()), |message| Err(ServeError::WrongInitialMembers(message)))
}

pub(super) fn adopt_join_response(
    config: &NodeConfig,
    engine: &mut DiskEngine,
    join_response: JoinResponse,
) -> Result<InitialClusterInfo, ServeError> {
    let invalid_response = |error: &dyn std::fmt::Display| ServeError::JoinFailed {
        problems: vec![format!("the response is invalid: {error}")],
    };
    let initial_ring =
        Ring::from_bytes(&join_response.ring).map_err(|error| invalid_response(&error))?;
    let cluster_config = ClusterConfig::from_bytes(&join_response.config)
        .map_err(|error| invalid_response(&error))?;
    check_shards(config, &cluster_config)?;
    let bootstrap = InitialClusterInfo {
        initial_ring,
        cluster_name: join_response.cluster_name,
        is_stored: false,
    };
    let mut writes = bootstrap.first_boot_meta_writes();
    writes.push(meta_table_write(META_MEMBERS_KEY, join_response.members));
    if cluster_config.epoch != bootstrap.initial_ring.epoch() {
        writes.push(meta_table_write(META_CONFIG_KEY, join_response.config));
        writes.extend(store_data_dir_version(cluster_config.version));
    }
    engine
        .commit(&writes, SyncMode::Now)
        .map_err(|error| ServeError::store_failure(&config.data_dir, &error))?;
    Ok(InitialClusterInfo { is_stored: true, ..bootstrap })
}

#[expect(clippy::cast_possible_truncation, reason = "the low half is the seed")]
const fn ring_seed_from_cluster_id(cluster: u128) -> u32 {
    cluster as u32
}

fn build_initial_ring(
    config: &NodeConfig,
    cluster: u128,
    shards: ShardCount,
) -> Result<Ring, ServeError> {
    let members = config.members.iter().map(MemberConfig::to_ring_member);
    let mut members = members
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| ServeError::invalid_config(&error))?;
    if members.is_empty() {
        members.push(config.own_ring_member().map_err(|error| ServeError::invalid_config(&error))?);
    }
    let partitions = PartitionCount::new(config.cluster.partitions).expect("it is validated");
    let ring = Ring::initial_with_shards(
        members,
        shards,
        partitions,
        ring_seed_from_cluster_id(cluster),
        config.cluster.replicas_max,
    );
    ring.map_err(|error| ServeError::invalid_config(&error))
}

/// Reads an entry of [`Table::Meta`].
pub(super) fn read_meta(
    config: &NodeConfig,
    engine: &DiskEngine,
    key: &[u8],
) -> Result<Option<Bytes>, ServeError> {
    engine
        .get(Table::Meta, key)
        .map_err(|error| ServeError::store_failure(&config.data_dir, &error))
}

fn stored_ring(config: &NodeConfig, engine: &DiskEngine) -> Result<Option<Ring>, ServeError> {
    let bytes = read_meta(config, engine, META_INITIAL_RING_KEY)?;
    let ring = bytes.map(|bytes| Ring::from_bytes(&bytes)).transpose();
    ring.map_err(|error| ServeError::store_failure(&config.data_dir, &error))
}

/// Builds the initial ring from the `members` setting, unless one is stored. If the two differ, fails while
/// the cluster has not formed, and afterwards only warns.
fn cluster_info_from_config(
    config: &NodeConfig,
    engine: &DiskEngine,
    cluster: u128,
) -> Result<InitialClusterInfo, ServeError> {
    let cluster_name = config.cluster.name.clone();
    let has_formed = read_meta(config, engine, META_CONFIG_KEY)?.is_some();
    let stored = stored_ring(config, engine)?;
    // The number of shards is the only setting of the initial ring that an operator changes later.
    let shards =
        stored.as_ref().filter(|_| has_formed).map_or_else(|| config.shard_count(), Ring::shards);
    let configured = build_initial_ring(config, cluster, shards)?;
    let Some(stored) = stored else {
        return Ok(InitialClusterInfo {
            initial_ring: configured,
            cluster_name,
            is_stored: has_formed,
        });
    };
    let differences = ring_differences(&configured, &stored);
    if !differences.is_empty() {
        let mismatch = ServeError::RingMismatch { dir: config.data_dir.clone(), differences };
        if !has_formed {
            return Err(mismatch);
        }
        tracing::warn!("ignoring [cluster] and [[members]]: {mismatch}");
    }
    Ok(InitialClusterInfo { initial_ring: stored, cluster_name, is_stored: true })
}
