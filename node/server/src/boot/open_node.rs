//! Builds the shards of a node from its configuration and its data directory.
//!
//! Locks and opens the data directory, determines the node's identity, and makes it durable before the
//! node sends anything. A data directory of another cluster or member, or with other initial members, is
//! rejected and left unchanged. If the store has lost data, this module logs that once, and
//! `data_dir_identity::identity_for_startup` decides which identity the node gets.

use std::{
    io,
    net::SocketAddr,
    panic::resume_unwind,
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
    thread::{self, ScopedJoinHandle},
};

use quorate_client::transport::EndpointKeys;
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
use quorate_ring::{Member, MemberId, NodeUuid, Ring, RingDecodeError, Shard};
use quorate_runtime::{
    cluster::pending_members::{JoinResponse, MemberRecord, records_from_bytes, records_to_bytes},
    effect::node_io::{HostStatus, MembersKnownAtStartup},
};
use quorate_store::{
    DiskEngine, DiskOptions, Durability, Engine, EngineKind, OpenReport, SyncMode,
};
use tokio_util::sync::CancellationToken;

use super::{
    bootstrap::{self, InitialClusterInfo, read_meta},
    membership_file::MembershipFile,
    open_store, split_brain_recovery,
};
use crate::{
    access::ConnectionLimits,
    config::{MemberConfig, NodeConfig, error::ServeError, files::read_quic_endpoint_keys},
    host::{Process, initial_members::is_current_member, split_brain::SplitBrainState},
    memory::budget::{MemoryBudget, machine_or_cgroup_memory},
    os::{clock::Clock, process_stats, random::random, shard_threads::spawn_for_shard},
    quic::join::Joiner,
    simulated_network::partition::PartitionSimulator,
};

/// The key-derivation label for the MAC key that authenticates causal contexts. It must be unique to
/// this key.
const CONTEXT_MAC_DERIVATION_LABEL: &str = "quorate 2026 context mac";

/// A shard that has not sent anything yet, and what the server needs to run it.
pub(super) struct BootedShard {
    /// See [`NodeConfig::for_shard`].
    pub(super) config: NodeConfig,
    pub(super) node: Node,
    pub(super) engine: DiskEngine,
    pub(super) budget: MemoryBudget,
    pub(super) ring: Arc<Ring>,
    /// Asks other members to admit this node.
    pub(super) joiner: Joiner,
    pub(super) split_brain: SplitBrainState,
    pub(super) endpoint_keys: EndpointKeys,
    pub(super) connection_limits: ConnectionLimits,
    /// Only the first shard keeps this file up to date.
    pub(super) membership_file: Option<MembershipFile>,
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

/// What the shards of a node have in common during its start.
pub(super) struct NodeStartup {
    pub(super) config: NodeConfig,
    pub(super) process: Arc<Process>,
    stop: CancellationToken,
    node: Member,
    /// The response that the earliest shard to boot would give to a request to join. The others adopt it.
    cluster: Mutex<Option<JoinResponse>>,
    /// The memory and the number of open files of each shard.
    budget: MemoryBudget,
    files: usize,
}

/// A shard whose store is open.
pub(super) struct OpenedShard {
    config: NodeConfig,
    joiner: Joiner,
    membership: MembershipFile,
    budget: MemoryBudget,
    engine: DiskEngine,
    report: OpenReport,
}

/// The shards whose start has failed because of their own files.
pub(super) type FailedShards = Vec<(Shard, ServeError)>;

/// Fails only with an error that must stop the whole node.
fn confine_to_shard<T>(result: Result<T, ServeError>) -> Result<Result<T, ServeError>, ServeError> {
    match result {
        Err(error) if !error.concerns_one_shard() => Err(error),
        result => Ok(result),
    }
}

impl NodeStartup {
    pub(super) fn new(
        config: &NodeConfig,
        process: &Arc<Process>,
        stop: &CancellationToken,
    ) -> Result<Self, ServeError> {
        let budget =
            MemoryBudget::new(config.memory.map(|size| size.0), machine_or_cgroup_memory())
                .and_then(|total| total.per_shard(config.shards))
                .map_err(|problem| ServeError::invalid_config(&problem))?;
        let files = process_stats::raise_open_file_limit(config.shards)?;
        Ok(Self {
            node: config.own_ring_member().map_err(|error| ServeError::invalid_config(&error))?,
            files: usize::try_from(files).unwrap_or(usize::MAX),
            config: config.clone(),
            process: process.clone(),
            stop: stop.clone(),
            cluster: Mutex::new(None),
            budget,
        })
    }

    /// Tries once to build each shard, without starting its network tasks.
    ///
    /// Calls `stores_opened` after the attempts to open the stores. From then on their threads are running,
    /// even while the node waits to join.
    pub(super) fn boot_shards(
        &self,
        stores_opened: impl FnOnce(),
    ) -> Result<(Vec<BootedShard>, FailedShards), ServeError> {
        // The other stores stay untouched if the first belongs to another node, or needs more shards.
        let mut opened = vec![confine_to_shard(self.open_shard(Shard::FIRST, false))?];
        opened.extend(self.open_further_shards()?);
        stores_opened();
        split_brain_recovery::fail_if_marked_as_clone(&self.config.data_dir)?;
        let (mut booted, mut failed) = (Vec::new(), Vec::new());
        for (shard, opened) in self.config.shard_count().iter().zip(opened) {
            match confine_to_shard(opened.and_then(|opened| self.boot_shard(opened, None)))? {
                Ok(shard) => booted.push(shard),
                Err(error) => failed.push((shard, error)),
            }
        }
        Ok((booted, failed))
    }

    fn cluster_id(&self) -> u128 {
        self.process.credentials.load().identity().cluster
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled() || self.process.ended.is_cancelled()
    }

    /// Holds `None` until a shard has booted.
    pub(super) fn lock_cluster(&self) -> MutexGuard<'_, Option<JoinResponse>> {
        self.cluster.lock().expect("a panic ends the process")
    }

    /// Returns what a shard needs to find the other members.
    pub(super) fn joiner(
        &self,
        config: &NodeConfig,
        shard: Shard,
    ) -> Result<(Joiner, MembershipFile), ServeError> {
        let mut joiner = Joiner {
            credentials: self.process.credentials.load_full(),
            me: self.node.to_shard(shard).map_err(|error| ServeError::invalid_config(&error))?,
            states_default_weight: config.weight == Some(1),
            listen: config.listen.clone(),
            seed_addresses: seed_addresses(config),
            partition: PartitionSimulator::from_config(config),
        };
        let membership = MembershipFile::read(config, self.cluster_id());
        if shard != Shard::FIRST {
            // The first shard is the closest to ask, but can admit nobody while its node is new itself.
            let position = if membership.exists() { 0 } else { joiner.seed_addresses.len() };
            joiner.seed_addresses.insert(position, self.node.address.clone());
        } else if !membership.exists() {
            joiner.check_reachable_from_seeds()?;
        }
        Ok((joiner, membership))
    }

    /// Opens the store of a shard. With `may_replace`, a corrupt store is moved aside for an empty one.
    pub(super) fn open_shard(
        &self,
        shard: Shard,
        may_replace: bool,
    ) -> Result<OpenedShard, ServeError> {
        let config = self.config.for_shard(shard);
        let (joiner, mut membership) = self.joiner(&config, shard)?;
        let budget = self.budget.with_engine(choose_engine(&config)?);
        let files = ConnectionLimits::new(budget, self.files).store_files;
        let options =
            DiskOptions { may_quarantine: may_replace, ..store_options(&config, budget, files) };
        let (engine, report) =
            open_store::open(&config, &joiner, &membership, options, &self.stop)?;
        let is_alone = joiner.seed_addresses.is_empty() && membership.addresses().next().is_none();
        if is_alone && report.quarantined.is_some() {
            // The only copy of the cluster's configuration was in that store.
            membership.delete()?;
        }
        log_store_recovery(&config.data_dir, &report);
        Ok(OpenedShard { config, joiner, membership, budget, engine, report })
    }

    /// Opens the stores concurrently, because each may have to replay its journal.
    fn open_further_shards(&self) -> Result<Vec<Result<OpenedShard, ServeError>>, ServeError> {
        thread::scope(|scope| {
            let open = |shard| spawn_for_shard(scope, shard, move || self.open_shard(shard, false));
            let threads: Vec<_> = self.config.shard_count().iter().skip(1).map(open).collect();
            let join = |thread: io::Result<ScopedJoinHandle<'_, _>>| {
                let joined = thread.map_err(ServeError::Start)?.join();
                confine_to_shard(joined.unwrap_or_else(|panic| resume_unwind(panic)))
            };
            threads.into_iter().map(join).collect()
        })
    }

    /// Determines the shard's cluster, and builds the shard. `response` is a member's, if there is any.
    pub(super) fn boot_shard(
        &self,
        mut opened: OpenedShard,
        response: Option<JoinResponse>,
    ) -> Result<BootedShard, ServeError> {
        let mut local = self.lock_cluster();
        let cluster = if opened.joiner.me.shard == Shard::FIRST {
            self.discover_cluster(&mut opened, response.or_else(|| local.clone()))?
        } else {
            self.follow_cluster(&mut opened, response, local.as_ref())?
        };
        let (cluster_name, ring) = (cluster.cluster_name.clone(), cluster.initial_ring.to_bytes());
        let booted = self.build_shard(opened, cluster)?;
        if local.is_none() {
            let current = booted.node.state_view().config();
            let mut records = read_meta(&booted.config, &booted.engine, META_MEMBERS_KEY)?
                .and_then(|stored| records_from_bytes(&stored))
                .unwrap_or_default();
            let further = self.config.shard_count().iter().skip(1);
            for me in further.filter_map(|shard| self.node.to_shard(shard).ok()) {
                if current.member(me.id).is_none() && records.iter().all(|it| it.name != me.name) {
                    let record = MemberRecord::from(&me);
                    records.push(MemberRecord { version: 1, applicant: true, ..record });
                }
            }
            *local = Some(JoinResponse {
                cluster_name,
                ring: ring.into(),
                config: current.to_bytes().into(),
                members: records_to_bytes(&records),
                report: None,
            });
        }
        Ok(booted)
    }

    /// Determines the cluster of the first shard, and so of the node.
    fn discover_cluster(
        &self,
        first: &mut OpenedShard,
        response: Option<JoinResponse>,
    ) -> Result<InitialClusterInfo, ServeError> {
        let OpenedShard { config, engine, joiner, membership, .. } = first;
        let now_ms = self.process.clock.now().wall_ms;
        split_brain_recovery::recover_from_split_brain(config, engine, joiner, now_ms)?;
        split_brain_recovery::recover_from_wrong_members(config, engine, joiner, now_ms)?;
        bootstrap::check_or_record_site(config, engine, &self.node.site)?;
        let cluster = self.cluster_id();
        let found =
            bootstrap::discover_cluster(config, engine, cluster, joiner, membership, response)?;
        if !found.is_stored && found.initial_ring.node_count() == 1 {
            // This is a new cluster, whatever the stores of the further shards remember.
            split_brain_recovery::mark_further_shards(&config.data_dir)?;
        }
        Ok(found)
    }

    /// Determines the cluster of a further shard. Unless a `local` shard has booted already, this one must be
    /// a member of the ring, and its node must not be about to change clusters.
    fn follow_cluster(
        &self,
        further: &mut OpenedShard,
        response: Option<JoinResponse>,
        local: Option<&JoinResponse>,
    ) -> Result<InitialClusterInfo, ServeError> {
        let OpenedShard { config, engine, joiner, .. } = further;
        let response = if let Some(local) = local {
            let now_ms = self.process.clock.now().wall_ms;
            split_brain_recovery::follow_first_shard(config, engine, local, now_ms)?;
            response.unwrap_or_else(|| local.clone())
        } else {
            let dirs = [&self.config.data_dir, &config.data_dir];
            let is_settled =
                !dirs.iter().any(|dir| split_brain_recovery::has_pending_recovery(dir));
            let known = bootstrap::stored_cluster(config, engine)?.or(response);
            let known = known.filter(|it| is_settled && is_current_member(&joiner.me.name, it));
            known.ok_or(ServeError::NeedsFirstShard)?
        };
        bootstrap::discover_cluster_of_further_shard(config, engine, response)
    }

    fn build_shard(
        &self,
        opened: OpenedShard,
        discovered: InitialClusterInfo,
    ) -> Result<BootedShard, ServeError> {
        let OpenedShard { config, joiner, mut membership, budget, mut engine, report } = opened;
        let (me, clock, cluster) = (&joiner.me, self.process.clock, self.cluster_id());
        let dir = &config.data_dir;
        let site = bootstrap::check_or_record_site(&config, &engine, &me.site)?;
        let bootstrap_ms = (!discovered.is_stored).then(|| clock.now().wall_ms);
        let bootstrap_info = split_brain_recovery::read_or_store_bootstrap_info(dir, bootstrap_ms)?;
        let writes = discovered.first_boot_meta_writes().into_iter().chain(site).collect();
        let identity = establish_data_dir_identity(
            &config,
            &mut engine,
            cluster,
            me.id,
            &report,
            writes,
            clock,
        )?;
        let is_first = me.shard == Shard::FIRST;
        if is_first && !membership.exists() {
            membership.save(&joiner.seed_addresses);
        }
        let stored_ring = StoredClusterState::read(|key| {
            read_meta(&config, &engine, key).map_err(StoredRingError::Store)
        })
        .map_err(|error| error.into_serve_error(&config))?;
        let ring = match stored_ring.config() {
            Some(cluster_config) => Arc::new(cluster_config.ring_for_reads()),
            None => Arc::new(discovered.initial_ring.clone()),
        };
        let kind = engine.reader().engine_kind();
        log_data_dir_open(&me.name, kind, &identity, &ring);
        let known_members = known_members(&config, &engine, me, &discovered.initial_ring)?;
        let context_key =
            blake3::derive_key(CONTEXT_MAC_DERIVATION_LABEL, &self.process.keys.load().secret);
        let options = Options {
            me: me.id,
            initial_ring: Arc::new(discovered.initial_ring),
            stored_ring,
            cluster_id: cluster,
            cluster_name: discovered.cluster_name,
            context_key: ContextMacKey::new(context_key),
            identity,
            durable_writes: config.store_durability() == Durability::Sync,
            limits: limits_from_config(&config, budget),
            gossip: gossip_timing(&config),
            seed: u64::from_le_bytes(random()?),
        };
        let mut node = Node::new(options, clock.now())
            .map_err(|error| ServeError::store_failure(dir, &error))?;
        for name in &config.bootstrap_without {
            node.bootstrap_without(MemberId::from_name(name));
        }
        if is_first && !config.bootstrap_without.is_empty() {
            tracing::warn!(
                "with --bootstrap-without, empty nodes can create a second cluster; omit it once \
                 the cluster has formed"
            );
        }
        node.init_known_members(&known_members);
        node.handle_lost_token_ranges(engine.reader().lost_token_ranges());
        node.update_host_status(HostStatus { engine: Some(kind.name()), ..HostStatus::default() });
        Ok(BootedShard {
            split_brain: SplitBrainState::new(me.address.clone(), bootstrap_info),
            endpoint_keys: read_quic_endpoint_keys(&dir.join("net.keys"))?,
            connection_limits: ConnectionLimits::new(budget, self.files),
            membership_file: is_first.then_some(membership),
            config,
            node,
            engine,
            budget,
            ring,
            joiner,
        })
    }
}

fn log_data_dir_open(name: &str, kind: EngineKind, identity: &Identity, ring: &Ring) {
    tracing::info!(
        name,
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
        stores_in_process: config.shards,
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
    node: MemberId,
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
    let nodes = listed.map_err(|error| ServeError::invalid_config(&error))?;
    let shards_of = |node: Member| {
        config.shard_count().iter().filter_map(move |shard| node.to_shard(shard).ok())
    };
    let mut listed: Vec<_> = nodes.into_iter().flat_map(shards_of).collect();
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
    let nodes = config.members.len().max(config.join.len());
    let is_few = nodes * usize::from(config.shards) <= FAST_GOSSIP_MEMBERS_MAX;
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
