//! A node's view of its cluster: the time, ring, buckets, members and their addresses.
//!
//! All components read this state, but only `node` changes it. The exceptions are the estimates of peers'
//! clocks and latencies, which `context` and `serve` update.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_gossip::{Gossip, Instant, MemberState, Message as GossipMessage};
use quorate_model::{
    gc_epoch::GcEpoch,
    limits::Limits,
    storage::{BucketId, RecordKey, merkle_trie::MerkleDepth},
    versions::ContextMacKey,
};
use quorate_ring::{ClusterConfig, ClusterVersion, Member, MemberId, Phase, Ring, Token};
use quorate_wire::{
    Cause, ConditionKind, ErrorBody, ErrorCode, Limit, NodeCondition,
    by_node::{into_node_names, node_of},
    record_name,
};

use crate::{
    cluster::{
        address_book::AddressBook,
        authorization::AccessTable,
        buckets::{Bucket, Catalogue, CatalogueDecodeError},
        heartbeats::Heartbeats,
        node_options::Options,
        pending_members::PendingMember,
    },
    effect::{
        node_io::{ClockReading, HostStatus},
        observability_event::Event,
        outbox::Outbox,
    },
    message::{Message, Overwrite, RpcId},
};

pub(crate) mod address_book;
pub mod authorization;
pub mod buckets;
pub mod double_bootstrap;
mod empty_nonmembers;
mod health;
pub(crate) mod heartbeats;
pub mod hedged_read_budget;
pub mod hybrid_clock;
pub mod key_owners;
pub(crate) mod majority_quorum_cache;
pub(crate) mod members;
mod node_admission;
pub mod node_options;
pub mod peer_health;
pub(crate) mod peer_latency;
pub mod pending_members;
mod strong_version_floors;
pub mod unopenable_store;

/// The fewest nodes with which a site can operate while cut off from the others. In a smaller site, no
/// majority could outvote a node with a wrong clock or an outdated data directory.
pub const AUTONOMOUS_SITE_MEMBERS_MIN: usize = 3;
/// An unusable address, given to clients for a removed member that is still listed in the old ring.
const REMOVED_MEMBER_DUMMY_ADDRESS: &str = "0.0.0.0:0";

/// The observations from which the `health` module derives each node's health conditions.
#[derive(Debug, Default)]
pub struct HealthObservations {
    /// The conditions of this node that the server has observed.
    pub host_conditions: Vec<NodeCondition>,
    /// For each peer, the last reported condition that blocks ring changes. Entries survive epoch changes,
    /// because a node whose disk hangs cannot adopt the next epoch.
    peer_blockers: LiteMap<MemberId, ConditionKind>,
    /// When each member that was removed as dead last requested to join, which shows that it still runs.
    removed_last_seen: LiteMap<MemberId, Instant>,
    /// When each member last reported that its store cannot be opened, and its message.
    unopenable_stores: LiteMap<MemberId, (Instant, String)>,
}

/// The cluster state that all components of a node read. Only the `node` module changes it.
#[derive(Debug)]
pub struct Cluster {
    /// This node's id.
    pub me: MemberId,
    /// The time at which the node received the request, message or timeout that it is handling.
    pub now: ClockReading,
    /// The sizes, counts and timeouts that bound this node's work.
    pub limits: Limits,
    /// When this process started the node, on the monotonic clock.
    pub started_at: Instant,
    /// The id that distinguishes this cluster from all others.
    pub id: u128,
    /// The cluster's name, as operators know it.
    pub name: String,
    /// The cluster's secret key, which protects causal contexts from forgery.
    pub context_key: ContextMacKey,
    /// The ring with which the cluster was bootstrapped.
    pub(crate) initial_ring: Arc<Ring>,
    /// The current cluster configuration.
    pub config: Arc<ClusterConfig>,
    /// The ring whose owners serve reads. During a ring change, first the old ring and then the new.
    pub ring: Arc<Ring>,
    /// During a ring change, the ring that does not serve reads. Writes need a quorum in it too.
    pub second_ring: Option<Arc<Ring>>,
    /// The buckets of `config`, decoded.
    pub catalogue: Catalogue,
    /// The grants and revocations of `config`, decoded.
    pub access: Arc<AccessTable>,
    /// Nodes that have joined the cluster and are not in the ring.
    pub pending_members: LiteMap<MemberId, PendingMember>,
    /// The nodes outside the ring that are known to hold no records or hints.
    empty_nonmembers: BTreeSet<MemberId>,
    /// The nodes whose join an admin has staged.
    staged_joins: BTreeSet<MemberId>,
    /// The nodes from which only join requests are accepted; see `node_admission`.
    unadmitted: BTreeSet<MemberId>,
    /// The changed addresses of members, and the nodes that an operator has removed.
    pub addresses: AddressBook,
    /// The gossip protocol, which tells which members are up.
    pub gossip: Gossip,
    /// The heartbeats to all peers.
    pub heartbeats: Heartbeats,
    /// Nodes that are draining. Requests go to them last.
    pub draining: BTreeSet<MemberId>,
    /// True once this node has reported that it is ready.
    pub ready: bool,
    /// When an operator began to drain this node.
    pub drained_since: Option<Instant>,
    /// When this process began to shut down.
    pub stopping_since: Option<Instant>,
    /// The server's latest report on the host, such as free disk space.
    pub host_status: HostStatus,
    /// The observations from which each node's health conditions are derived.
    pub health: HealthObservations,
}

impl Cluster {
    /// Creates the cluster state at startup. `seed` determines which peers gossip probes.
    ///
    /// # Errors
    ///
    /// If the stored catalogue cannot be read.
    pub(crate) fn new(
        options: &Options,
        seed: u64,
        now: ClockReading,
    ) -> Result<Self, CatalogueDecodeError> {
        let initial_ring = Arc::clone(&options.initial_ring);
        // Until a bucket is changed, the default bucket's settings come from the cluster's initial
        // ring. They must not change with the number of members.
        let config = options.stored_ring.stored_or_initial_config(&initial_ring);
        let catalogue = Catalogue::from_config(&config, initial_ring.configured_replicas_max())?;
        let (ring, other) = read_ring_and_extra_write_ring(&config);
        let process_id = (options.identity.uuid, options.identity.boot_count);
        let gossip = options.gossip.clone();
        let mut cluster = Self {
            me: options.me,
            now,
            limits: options.limits.clone(),
            started_at: now.mono,
            id: options.cluster_id,
            name: options.cluster_name.clone(),
            context_key: options.context_key.clone(),
            gossip: Gossip::new(
                gossip,
                options.me,
                process_id,
                config.members_of_either_ring(),
                seed,
                now.mono,
            ),
            heartbeats: Heartbeats::new(seed, now.mono),
            access: Arc::new(AccessTable::from_config(&config)?),
            initial_ring,
            config,
            ring,
            second_ring: other,
            catalogue,
            pending_members: LiteMap::new(),
            empty_nonmembers: BTreeSet::new(),
            staged_joins: BTreeSet::new(),
            unadmitted: BTreeSet::new(),
            addresses: AddressBook::default(),
            draining: BTreeSet::new(),
            ready: false,
            drained_since: None,
            stopping_since: None,
            host_status: HostStatus::default(),
            health: HealthObservations::default(),
        };
        cluster.update_remote_site_members();
        Ok(cluster)
    }

    /// Returns the cluster version, which determines the formats allowed by [`quorate_model::format_gate`].
    pub fn cluster_format_version(&self) -> ClusterVersion {
        self.config.version
    }

    /// Updates gossip's list of the members in other sites.
    fn update_remote_site_members(&mut self) {
        let mut distant = self.config.members_of_either_ring();
        distant.retain(|node| self.is_in_remote_site(*node));
        self.gossip.set_remote_site_members(distant);
    }

    /// Returns the site of a node. An unknown node counts as one of this node's site.
    pub fn site_of(&self, node: MemberId) -> &str {
        let member = self.ring.member(node).or_else(|| self.config.ring.member(node));
        let pending = || Some(&self.pending_members.get(&node)?.member);
        let member = member
            .or_else(pending)
            .or_else(|| self.config.member(node))
            .or_else(|| self.addresses.own_announced_member());
        member.map_or_else(|| self.ring.default_bucket_site(), |member| &member.site)
    }

    /// Returns the site of this node.
    pub fn own_site(&self) -> &str {
        self.site_of(self.me)
    }

    /// True if the old or the new ring has more than one site, or their sites differ.
    pub fn has_several_sites(&self) -> bool {
        let differs = |other: &Arc<Ring>| {
            other.has_several_sites()
                || other.default_bucket_site() != self.ring.default_bucket_site()
        };
        self.ring.has_several_sites() || self.second_ring.as_ref().is_some_and(differs)
    }

    /// True if `node` is in another site than this node.
    pub fn is_in_remote_site(&self, node: MemberId) -> bool {
        self.has_several_sites() && self.site_of(node) != self.own_site()
    }

    /// Returns the longest round-trip time to any of `nodes` in a remote site; zero if all are local.
    pub fn longest_cross_site_rtt(&self, nodes: impl Iterator<Item = MemberId>) -> Duration {
        let remote = nodes.filter(|node| self.is_in_remote_site(*node));
        let round_trips = remote.map(|node| self.gossip.round_trip_time(node));
        round_trips.max().unwrap_or_default()
    }

    /// True if a majority of this site's nodes satisfy `counts`. Always false unless the ring has several
    /// sites and this one is large enough to operate alone (`AUTONOMOUS_SITE_MEMBERS_MIN`).
    pub fn has_local_site_majority(&self, counts: impl Fn(MemberId) -> bool) -> bool {
        let members = self.ring.members_in_site(self.own_site()).map(|member| member.id);
        self.ring.has_several_sites() && {
            let (all, shards) = (members.clone().count(), self.ring.shards());
            AUTONOMOUS_SITE_MEMBERS_MIN <= shards.whole_nodes(all)
                && shards.is_majority_of_nodes(members.filter(|node| counts(*node)).count(), all)
        }
    }

    /// Checks that this release can decode the buckets and the access table of a configuration.
    pub fn check_config_decodable(
        &self,
        config: &ClusterConfig,
    ) -> Result<(), CatalogueDecodeError> {
        if config.buckets != self.config.buckets {
            Catalogue::from_config(config, self.initial_ring.configured_replicas_max())?;
        }
        AccessTable::from_config(config).map(drop)
    }

    /// True if adopting `config` would lose or mix up buckets, because it continues another history. That
    /// happens if a majority was restored from old copies while the others were down. A node that `config`
    /// replaces or removes sets its records aside anyway.
    pub fn conflicts_with_buckets(&self, config: &ClusterConfig) -> bool {
        config.buckets != self.config.buckets
            && config.voter_data_dir_id(self.me) == self.config.voter_data_dir_id(self.me)
            && Catalogue::from_config(config, self.initial_ring.configured_replicas_max())
                .is_ok_and(|theirs| !theirs.may_descend_from(&self.catalogue))
    }

    /// Switches to `config`, which must be [readable](Self::check_config_decodable). Returns the previous
    /// one.
    ///
    /// # Panics
    ///
    /// If the epoch of `config` is not higher than the current one.
    pub fn adopt_config(&mut self, config: &Arc<ClusterConfig>) -> Arc<ClusterConfig> {
        assert!(self.config.epoch < config.epoch, "the epoch in force only rises");
        (self.ring, self.second_ring) = read_ring_and_extra_write_ring(config);
        let checked = "only a readable configuration is stored";
        if config.buckets != self.config.buckets || !self.ring.placement_rules().is_empty() {
            let agreed =
                Catalogue::from_config(config, self.initial_ring.configured_replicas_max())
                    .expect(checked);
            self.catalogue = agreed;
        }
        if config.access != self.config.access {
            let agreed = AccessTable::from_config(config).expect(checked);
            self.access = Arc::new(agreed);
        }
        let before = std::mem::replace(&mut self.config, Arc::clone(config));
        self.update_remote_site_members();
        before
    }

    /// Returns the depth of the Merkle trees, in O(members) time. The depth is derived from the
    /// configuration, so nodes with the same epoch agree on it.
    pub fn merkle_tree_depth(&self) -> MerkleDepth {
        let of = |ring: &Ring| {
            MerkleDepth::for_cluster_size(ring.members(), self.limits.tree_depth_thresholds)
        };
        of(&self.ring).min(self.second_ring.as_deref().map_or(MerkleDepth::MAX, of))
    }

    /// Passes a peer's message to the gossip protocol.
    pub fn handle_gossip(&mut self, from: MemberId, message: GossipMessage) {
        self.gossip.handle_message(self.now.mono, from, message);
    }

    /// Records the host status that the server has observed, such as free disk space.
    pub fn set_host_status(&mut self, out: &mut Outbox, host_status: HostStatus) {
        if host_status.disk_low && !self.host_status.disk_low {
            out.emit_event(Event::Rejected { limit: Limit::DiskFull });
        }
        self.host_status = host_status;
    }

    /// Begins the shutdown. Returns the instant from which all requests are rejected.
    pub fn begin_shutdown(&mut self) -> Instant {
        let since = self.drained_since.unwrap_or(self.now.mono);
        self.stopping_since = Some(since);
        since + self.limits.drain_grace
    }

    /// Begins or ends draining. False if nothing changes.
    pub fn set_operator_drain(&mut self, on: bool) -> bool {
        let changes = self.drained_since.is_some() != on;
        if changes {
            self.drained_since = on.then_some(self.now.mono);
        }
        changes
    }

    /// True while the process shuts down, or an operator drains the node.
    pub fn is_draining(&self) -> bool {
        self.stopping_since.or(self.drained_since).is_some()
    }

    /// Records whether another node is draining.
    pub fn set_peer_draining(&mut self, node: MemberId, draining: bool) {
        if draining {
            self.draining.insert(node);
        } else {
            self.draining.remove(&node);
        }
    }

    /// True for nodes that have joined the cluster and are not in the ring.
    pub fn is_pending_member(&self, name: &str) -> bool {
        self.pending_members.contains_key(&MemberId::from_name(name))
    }

    /// Returns the deadline for a client's timeout, which is capped at `timeout_max`.
    pub fn request_deadline(&self, timeout_ms: u32) -> Instant {
        let timeout = Duration::from_millis(u64::from(timeout_ms));
        self.now.mono + timeout.min(self.limits.timeout_max)
    }

    /// True unless `node` has stopped responding to this node's heartbeats. Requests are routed to reachable
    /// nodes.
    pub fn can_reach(&self, node: MemberId) -> bool {
        self.heartbeats.is_peer_reachable(node)
    }

    /// True if the cluster has too many members for all-to-all messages.
    pub fn is_too_large_for_all_to_all(&self) -> bool {
        self.config.voters.len() > self.limits.small_cluster_peers + 1
    }

    /// True if this node pushes state changes to `node`. A large cluster pushes only to gossip neighbours.
    pub fn should_push_state_changes_to(&self, node: MemberId) -> bool {
        !self.is_too_large_for_all_to_all() || self.gossip.is_neighbour(node)
    }

    /// Returns the unreachable members of the ring. If this node is isolated from all its gossip neighbours,
    /// all other nodes count as unreachable.
    pub fn unreachable_members(&self) -> impl Iterator<Item = MemberId> + '_ {
        let members = self.ring.members().iter().map(|member| member.id);
        let is_alone = self.heartbeats.is_isolated();
        members.filter(move |node| {
            !self.can_reach(*node) || (is_alone && !node.shares_node_with(self.me))
        })
    }

    /// True if this node reaches a majority of the ring, or of its own site if that can operate alone. The
    /// node counts itself.
    pub fn can_reach_majority(&self) -> bool {
        let unreachable: Vec<MemberId> = self.unreachable_members().collect();
        2 * unreachable.len() < self.ring.members().len()
            || self.has_local_site_majority(|node| !unreachable.contains(&node))
    }

    /// Returns the advice for the user that is appended to an error message about unreachable nodes.
    pub fn advice_for_unreachable_nodes(&self) -> &'static str {
        let mut others = self.ring.members().iter().filter(|m| !m.id.shares_node_with(self.me));
        if others.any(|member| self.can_reach(member.id)) {
            "Those nodes are down or behind a network partition: start them, or try another node"
        } else {
            "This node is isolated by a network partition, or all other nodes are down. Try \
             another node"
        }
    }

    /// Sends the heartbeats that are due.
    pub fn send_heartbeats(&mut self, out: &mut Outbox) {
        let mut peers = self.all_peers();
        peers.retain(|node| !self.is_unadmitted(*node));
        // Nodes outside the ring get heartbeats too, so they count here.
        let is_large = peers.len() > self.limits.small_cluster_peers;
        self.watch_same_shard_of_other_nodes(&peers);
        self.heartbeats.on_timeout(out, self.now.mono, &peers, &self.gossip, is_large);
    }

    /// Keeps watching the peers that share this member's keys, if only shards have made the cluster too large
    /// for gossip's full mesh. A failure is then noticed as soon as with one shard.
    fn watch_same_shard_of_other_nodes(&mut self, peers: &[MemberId]) {
        if !peers.iter().any(|peer| peer.shares_node_with(self.me)) {
            return;
        }
        let shard_of = |node| self.known_member(node).map(|member| member.shard);
        let own = shard_of(self.me);
        let same: Vec<MemberId> =
            peers.iter().copied().filter(|peer| shard_of(*peer) == own).collect();
        if same.len() <= self.gossip.full_mesh_peers_max() {
            self.heartbeats.watch(same);
        }
    }

    /// True unless the node is unadmitted or gossip reports it down. A node that is up may be unreachable.
    pub fn is_up(&self, node: MemberId) -> bool {
        node == self.me
            || (self.gossip.member_state(node) != Some(MemberState::Down)
                && !self.is_unadmitted(node))
    }

    /// Returns the name of a member or pending member, or the node's id as text if it is unknown.
    pub fn member_name(&self, node: MemberId) -> String {
        self.known_member(node).map_or_else(|| node.to_string(), |member| member.name.clone())
    }

    /// Looks a member up in the configuration, and among the pending members.
    pub fn known_member(&self, node: MemberId) -> Option<&Member> {
        let pending = || self.pending_members.get(&node).map(|pending| &pending.member);
        self.config.member(node).or_else(pending)
    }

    /// True if the node belongs to the cluster, whether it is in the ring or not.
    pub fn is_known_node(&self, node: MemberId) -> bool {
        self.config.member(node).is_some() || self.pending_members.contains_key(&node)
    }

    /// Returns a member of the ring with its current address.
    pub fn member_with_current_address(&self, member: &Member) -> Member {
        let mut member = member.clone();
        if let Some(address) = self.addresses.announced_address(member.id) {
            address.clone_into(&mut member.address);
        }
        member
    }

    /// Returns the ring that serves reads, with the current addresses of its members. Clients route
    /// their requests by this ring.
    pub fn ring_for_client_routing(&self) -> Ring {
        self.ring.with_addresses(|node| {
            if self.is_unadmitted(node) {
                return Some(REMOVED_MEMBER_DUMMY_ADDRESS);
            }
            self.addresses.announced_address(node)
        })
    }

    /// Returns the name of a member's whole node, which is what operators see.
    pub fn node_name(&self, member: MemberId) -> String {
        node_of(&self.member_name(member)).to_owned()
    }

    /// Returns the sorted names of the members' whole nodes, each once.
    pub fn node_names(&self, members: impl IntoIterator<Item = MemberId>) -> Vec<String> {
        into_node_names(self.member_names(members))
    }

    /// Returns the sorted names of the members.
    pub fn member_names(&self, nodes: impl IntoIterator<Item = MemberId>) -> Vec<String> {
        let mut names: Vec<_> = nodes.into_iter().map(|node| self.member_name(node)).collect();
        names.sort_unstable();
        names
    }

    /// Returns the record key for a client's key and sort key in a bucket.
    pub fn record_key(&self, bucket: &Bucket, key: &Bytes, sort: &[u8]) -> RecordKey {
        let token = Token::for_key(self.ring.seed(), &bucket.info.name, key);
        let item = bucket.info.sorted.then(|| record_name::encode_key_and_sort(key, sort));
        RecordKey::new(token.get(), bucket.id, item.unwrap_or_else(|| key.clone()))
    }

    /// Returns the message that sends a record to a replica. `gc_epoch` is this node's GC epoch at the time
    /// when it read or created the record.
    pub fn build_replicate_message(
        &self,
        record_key: &RecordKey,
        id: RpcId,
        record: &Bytes,
        gc_epoch: GcEpoch,
        overwrite: Option<Overwrite>,
    ) -> Message {
        Message::Replicate {
            id,
            epoch: self.ring.epoch(),
            key: record_key.clone(),
            record: record.clone(),
            gc_epoch,
            overwrite,
        }
    }

    /// Returns a remote site in which all of `replicas` are unreachable, if there is one.
    fn unreachable_site(&self, replicas: &[MemberId]) -> Option<&str> {
        let remote = replicas.iter().filter(|node| self.is_in_remote_site(**node));
        remote.map(|node| self.site_of(*node)).find(|site| {
            replicas.iter().all(|node| self.site_of(*node) != *site || !self.can_reach(*node))
        })
    }

    /// Returns the error for a request that reaches too few owners. `option` is the name of the
    /// quorum option that cannot be met, such as "r".
    pub fn unavailable_error(
        &self,
        bucket: BucketId,
        option: &str,
        needed: usize,
        replicas: &[MemberId],
    ) -> ErrorBody {
        let down = self.node_names(replicas.iter().copied().filter(|n| !self.can_reach(*n)));
        let up = replicas.iter().filter(|node| self.can_reach(**node)).count();
        let is_read = option == "r";
        let all = replicas.len();
        let (cause, advice) = if !self.has_replicas_in_this_site(bucket) && up == 0 && all > 0 {
            (None, format!("; the bucket has no replicas in site {}", self.own_site()))
        } else if let Some(site) = self.unreachable_site(replicas) {
            (Some(Cause::Quorum), format!(", or ask for fewer sites, to proceed without {site}"))
        } else if needed > 1 {
            let cause = if is_read { Cause::ReadQuorum } else { Cause::Quorum };
            (Some(cause), format!(", or ask for fewer with a lower {option}"))
        } else {
            (None, String::new())
        };
        // Name the option only if `needed` is its value, not the coordinator alone or a sum over sites.
        let is_one_site =
            (replicas.iter()).all(|node| self.site_of(*node) == self.site_of(replicas[0]));
        let needed = if needed > 1 && is_one_site {
            format!("{option}={needed}")
        } else {
            needed.to_string()
        };
        let message = format!(
            "{} reaches {up} of {all} replicas, {needed} needed (unreachable: {})",
            self.member_name(self.me),
            down.join(", "),
        );
        let error = ErrorBody { cause, ..ErrorBody::new(ErrorCode::Unavailable, message) };
        let error = if is_read { error } else { error.not_applied() };
        error.with_advice(&format!("{}{advice}", self.advice_for_unreachable_nodes()))
    }
}

/// True once the initial members have agreed on a configuration. Until then, `config` says only what one
/// node's configuration file says.
pub const fn has_formed(config: &ClusterConfig) -> bool {
    config.previous_hash != 0
}

/// True if the node is in the ring, or is joining or leaving it.
pub fn is_ring_member(config: &ClusterConfig, node: MemberId) -> bool {
    match config.phase {
        Phase::Stable => config.ring.member(node).is_some(),
        Phase::Moving | Phase::Switched => config.member(node).is_some(),
    }
}

/// Returns the ring that serves reads and, during a ring change, the second ring in which writes
/// need a quorum.
pub(crate) fn read_ring_and_extra_write_ring(
    config: &ClusterConfig,
) -> (Arc<Ring>, Option<Arc<Ring>>) {
    (Arc::new(config.ring_for_reads()), config.write_only_ring().map(Arc::new))
}
