//! Builds a node from its configuration and its data directory.
//!
//! Locks and opens the data directory, determines the node's identity, and makes it durable before the
//! node sends anything. A data directory of another cluster or member, or with other initial members, is
//! rejected and left unchanged. If the store has lost data, this module logs that once, and
//! `data_dir_identity::identity_for_startup` decides which identity the node gets.

use std::{net::SocketAddr, path::Path, sync::Arc};

use quorate_client::{tls::Credentials, transport::EndpointKeys};
use quorate_core::node::{META_MEMBERS_KEY, Node, Options, StoredClusterState};
use quorate_model::{
    limits::Limits,
    storage::{
        Table, Write,
        data_dir_identity::{
            self, Identity, META_IDENTITY_KEY, member_incarnations::META_INCARNATIONS_KEY,
        },
    },
    versions::ContextMacKey,
};
use quorate_ring::{Member, NodeId, NodeUuid, Ring, RingDecodeError};
use quorate_runtime::effect::node_io::{HostStatus, MembersKnownAtStartup};
use quorate_store::{
    DiskEngine, DiskOptions, Durability, Engine, EngineKind, OpenReport, SyncMode,
};
use tokio_util::sync::CancellationToken;

use super::{
    bootstrap::{self, read_meta},
    membership_file::MembershipFile,
    open_store, split_brain_recovery,
};
use crate::{
    access::{ConnectionLimits, bearer_token::TokenVerifier},
    config::{
        MemberConfig, NodeConfig,
        error::ServeError,
        files::{KeyFile, read_credentials, read_key_file, read_quic_endpoint_keys},
    },
    host::split_brain::ProcessIdentity,
    memory::budget::{MemoryBudget, machine_or_cgroup_memory},
    os::{clock::Clock, process_stats, random::random},
    quic::join::Joiner,
    simulated_network::partition::PartitionSimulator,
};

/// The key-derivation label for the MAC key that authenticates causal contexts. It must be unique to
/// this key.
const CONTEXT_MAC_DERIVATION_LABEL: &str = "quorate 2026 context mac";

/// A node that has not sent anything yet, and what the server needs to run it.
pub(super) struct BootedNode {
    pub(super) node: Node,
    pub(super) engine: DiskEngine,
    pub(super) budget: MemoryBudget,
    pub(super) credentials: Arc<Credentials>,
    pub(super) ring: Arc<Ring>,
    /// Asks other members to admit this node.
    pub(super) joiner: Joiner,
    pub(super) me: NodeId,
    pub(super) site: String,
    pub(super) process: ProcessIdentity,
    pub(super) endpoint_keys: EndpointKeys,
    pub(super) connection_limits: ConnectionLimits,
    pub(super) tokens: TokenVerifier,
    pub(super) membership_file: MembershipFile,
}

/// Returns the engine of the data directory. A new directory gets RocksDB by default, if this binary has it.
/// The store itself rejects an engine that is missing, or that conflicts with the setting.
fn choose_engine(config: &NodeConfig) -> Result<EngineKind, ServeError> {
    let setting = config.engine.map(|setting| setting.0);
    Ok(match EngineKind::from_data_directory(&config.data_dir)?.or(setting) {
        Some(kind) => kind,
        None if EngineKind::RocksDb.is_compiled_in() => EngineKind::RocksDb,
        None => EngineKind::Fjall,
    })
}

/// Builds the node from its configuration and data directory, without starting its network tasks.
///
/// Calls `store_opened` as soon as the store is open. Until then, a panic indicates corrupt files, and the
/// store catches it. Afterwards the store's threads are running, even while the node waits to join. For
/// `stop`, see [`open_store::open_or_replace_corrupt`].
pub(super) fn boot(
    config: &NodeConfig,
    clock: Clock,
    stop: &CancellationToken,
    store_opened: impl FnOnce(),
) -> Result<BootedNode, ServeError> {
    config.validate()?;
    let budget = MemoryBudget::new(config.memory.map(|size| size.0), machine_or_cgroup_memory())
        .map_err(|problem| ServeError::invalid_config(&problem))?;
    let files = usize::try_from(process_stats::raise_open_file_limit()?).unwrap_or(usize::MAX);
    let credentials = read_credentials(config)?;
    let cluster = credentials.identity().cluster;
    let KeyFile { secret, token_keys } = read_key_file(&config.tls.cluster_key)?;
    let me = config.own_ring_member().map_err(|error| ServeError::invalid_config(&error))?;
    let credentials = Arc::new(credentials);
    let joiner = Joiner {
        credentials: credentials.clone(),
        me: me.clone(),
        states_default_weight: config.weight == Some(1),
        listen: config.listen.clone(),
        seed_addresses: seed_addresses(config),
        partition: PartitionSimulator::from_config(config),
    };
    let mut membership = MembershipFile::read(config, cluster);
    if !membership.exists() {
        joiner.check_reachable_from_seeds()?;
    }
    let kind = choose_engine(config)?;
    let budget = budget.with_engine(kind);
    let connection_limits = ConnectionLimits::new(budget, files);
    let store_options = store_options(config, budget, connection_limits.store_files);
    let (mut engine, opened, join_response) =
        open_store::open_or_replace_corrupt(config, &joiner, &mut membership, store_options, stop)?;
    store_opened();
    log_store_recovery(&config.data_dir, &opened);
    split_brain_recovery::fail_if_marked_as_clone(&config.data_dir)?;
    let now_ms = clock.now().wall_ms;
    split_brain_recovery::recover_from_split_brain(config, &mut engine, &joiner, now_ms)?;
    split_brain_recovery::recover_from_wrong_members(config, &mut engine, &joiner, now_ms)?;
    let site = bootstrap::check_or_record_site(config, &engine, &me.site)?;
    let discovered = bootstrap::discover_cluster(
        config,
        &mut engine,
        cluster,
        &joiner,
        &membership,
        join_response,
    )?;
    let bootstrap_ms = (!discovered.is_stored).then(|| clock.now().wall_ms);
    let bootstrap_info =
        split_brain_recovery::read_or_store_bootstrap_info(&config.data_dir, bootstrap_ms)?;
    let unsaved = discovered.first_boot_meta_writes();
    let writes = unsaved.into_iter().chain(site).collect();
    let identity =
        establish_data_dir_identity(config, &mut engine, cluster, me.id, &opened, writes, clock)?;
    if !membership.exists() {
        membership.save(&joiner.seed_addresses);
    }
    let stored_ring = StoredClusterState::read(|key| {
        read_meta(config, &engine, key).map_err(StoredRingError::Store)
    })
    .map_err(|error| error.into_serve_error(config))?;
    let ring = match stored_ring.config() {
        Some(cluster_config) => Arc::new(cluster_config.ring_for_reads()),
        None => Arc::new(discovered.initial_ring.clone()),
    };
    log_data_dir_open(config, kind, &identity, &ring);
    let known_members = known_members(config, &engine, &me, &discovered.initial_ring)?;
    let options = Options {
        me: me.id,
        initial_ring: Arc::new(discovered.initial_ring),
        stored_ring,
        cluster_id: cluster,
        cluster_name: discovered.cluster_name,
        context_key: ContextMacKey::new(blake3::derive_key(CONTEXT_MAC_DERIVATION_LABEL, &secret)),
        identity,
        durable_writes: config.store_durability() == Durability::Sync,
        limits: limits_from_config(config, budget),
        gossip: gossip_timing(config),
        seed: u64::from_le_bytes(random()?),
    };
    let mut node = Node::new(options, clock.now())
        .map_err(|error| ServeError::store_failure(&config.data_dir, &error))?;
    node.init_known_members(&known_members);
    node.handle_lost_token_ranges(engine.reader().lost_token_ranges());
    node.update_host_status(HostStatus { engine: Some(kind.name()), ..HostStatus::default() });
    let keys = read_quic_endpoint_keys(&config.data_dir.join("net.keys"))?;
    Ok(BootedNode {
        process: ProcessIdentity::new(u64::from_le_bytes(random()?), me.address, bootstrap_info),
        connection_limits,
        node,
        engine,
        budget,
        credentials,
        ring,
        joiner,
        me: me.id,
        site: me.site,
        endpoint_keys: keys,
        tokens: TokenVerifier::new(token_keys),
        membership_file: membership,
    })
}

fn log_data_dir_open(config: &NodeConfig, kind: EngineKind, identity: &Identity, ring: &Ring) {
    tracing::info!(
        name = config.name,
        engine = kind.name(),
        uuid = %identity.uuid,
        boot = identity.boot_count,
        rebuilding = identity.rebuilding,
        epoch = %ring.epoch(),
        "opened the data directory"
    );
}

fn limits_from_config(config: &NodeConfig, budget: MemoryBudget) -> Limits {
    Limits {
        scrub_bytes_per_second: config.scrub_per_second.0,
        tombstone_age: config.tombstone_age.0,
        hint_bytes_max: usize::try_from(config.hint_space.0).unwrap_or(usize::MAX),
        feed_bytes_max: usize::try_from(config.feed_space.0).unwrap_or(usize::MAX),
        drain_grace: config.drain_grace.0,
        ..budget.state_machine_memory_limits()
    }
}

fn store_options(config: &NodeConfig, budget: MemoryBudget, open_files_max: usize) -> DiskOptions {
    DiskOptions {
        engine: config.engine.map(|setting| setting.0),
        open_files_max,
        table_bytes: config.table_size.0,
        disk_reserve_bytes: 16 * config.table_size.0,
        disk_low_bytes: config.disk_free_min.0,
        ..budget.store_options()
    }
}

/// Returns the configured addresses of other members, through which this node can join.
fn seed_addresses(config: &NodeConfig) -> Vec<String> {
    let initial_members = config.members.iter();
    let others = initial_members.filter(|member| member.name != config.name);
    let others = others.map(|member| member.address.clone());
    config.join.iter().cloned().chain(others).collect()
}

/// Determines the id under which this node runs on its data directory. Stores it durably, together
/// with the writes in `extra_writes`.
fn establish_data_dir_identity(
    config: &NodeConfig,
    engine: &mut DiskEngine,
    cluster: u128,
    node: NodeId,
    opened: &OpenReport,
    extra_writes: Vec<Write>,
    clock: Clock,
) -> Result<Identity, ServeError> {
    let lost = opened.lost_writes.is_some() || opened.quarantined.is_some();
    // An unreadable identity record counts as data loss, not as a first start: the node gets a new identity.
    let stored = engine.get(Table::Meta, META_IDENTITY_KEY);
    let unreadable = stored.is_err();
    if let Err(error) = &stored {
        tracing::error!(%error, "cannot read the data directory's identity; assigning a new one");
    }
    let (mut identity, mut writes) = data_dir_identity::identity_for_startup(
        stored.ok().flatten().as_deref(),
        cluster,
        node,
        lost || unreadable,
        NodeUuid::new(u128::from_le_bytes(random()?)),
    )
    .map_err(|source| ServeError::Identity { dir: config.data_dir.clone(), source })?;
    if config.from_snapshot {
        tracing::warn!("accepting outdated data directories; omit --from-snapshot next time");
        writes.extend(identity.resume_from_snapshot(clock.now().wall_ms));
    }
    writes.extend(extra_writes);
    engine
        .commit(&writes, SyncMode::Now)
        .map_err(|error| ServeError::store_failure(&config.data_dir, &error))?;
    Ok(identity)
}

/// Collects the members that the node knows from its configuration file and its store, and itself.
fn known_members(
    config: &NodeConfig,
    engine: &DiskEngine,
    own: &Member,
    initial_ring: &Ring,
) -> Result<MembersKnownAtStartup, ServeError> {
    let listed = config.members.iter().map(MemberConfig::to_ring_member);
    let listed = listed.collect::<Result<Vec<_>, _>>();
    let mut listed = listed.map_err(|error| ServeError::invalid_config(&error))?;
    // An entry that was added to the list later must not admit its node.
    listed.retain(|member| member.id == own.id || initial_ring.member(member.id).is_some());
    if listed.is_empty() {
        listed.push(own.clone());
    }
    Ok(MembersKnownAtStartup {
        configured: listed,
        stored: read_meta(config, engine, META_MEMBERS_KEY)?,
        incarnations: read_meta(config, engine, META_INCARNATIONS_KEY)?,
        local_member: own.clone(),
    })
}

/// Selects the timing of gossip: faster if all members are on this machine, they are few, and no delay is
/// simulated.
fn gossip_timing(config: &NodeConfig) -> quorate_gossip::Config {
    /// With more nodes, competition for the CPU would cause false suspicions under the fast timing.
    const FAST_GOSSIP_MEMBERS_MAX: usize = 16;
    let loopback = |address: &str| {
        let parsed = address.parse::<SocketAddr>();
        parsed.map_or_else(
            |_| address.starts_with("localhost:"),
            |address| address.ip().is_loopback(),
        )
    };
    let own = config.advertise.as_ref().unwrap_or(&config.listen);
    let others = config.members.iter().map(|member| &member.address);
    let all = others.chain(&config.join).chain([own]);
    let is_few = config.members.len().max(config.join.len()) <= FAST_GOSSIP_MEMBERS_MAX;
    if is_few && config.dev_delay.is_none() && all.into_iter().all(|address| loopback(address)) {
        quorate_gossip::Config::for_localhost()
    } else {
        quorate_gossip::Config::for_lan()
    }
}

/// Why the stored ring cannot be used.
enum StoredRingError {
    Store(ServeError),
    InvalidRing(RingDecodeError),
}

impl From<RingDecodeError> for StoredRingError {
    fn from(error: RingDecodeError) -> Self {
        Self::InvalidRing(error)
    }
}

impl StoredRingError {
    fn into_serve_error(self, config: &NodeConfig) -> ServeError {
        match self {
            Self::Store(error) => error,
            Self::InvalidRing(error) => ServeError::store_failure(&config.data_dir, &error),
        }
    }
}

fn log_store_recovery(dir: &Path, opened: &OpenReport) {
    let dir = dir.display();
    if let Some(set_aside) = &opened.quarantined {
        tracing::error!(%dir, ?set_aside, "the store cannot be opened: it was moved aside");
    }
    if let Some(data_loss) = &opened.lost_writes {
        tracing::error!(
            %dir,
            reason = data_loss.reason,
            "the store has lost acknowledged writes: this node does not count towards read \
             quorums until it has been rebuilt"
        );
    }
    if let Some(trimmed) = &opened.trimmed_journal {
        tracing::warn!(%dir, ?trimmed, "the incomplete end of the journal was truncated");
    }
}
