//! The process of a node: owns the [`Host`] of each shard, and everything that the shards share.
//!
//! An HTTP or Redis connection is served by the threads of one shard, and uses that shard's limits and its
//! view of the cluster. Each of its requests goes to the inbox of the shard that owns the key. Shards read
//! each other's state only through atomics, so their threads do not wait for each other's state machines. A
//! request that reaches the wrong shard is merely slower, because any member forwards.
//!
//! Any shard may be missing, because its store cannot be opened yet. Where one member has to speak for the
//! node, that is the *lead*: the running shard with the lowest number.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed},
    },
};

use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_ring::{ClusterConfig, MemberId, Phase, Ring, Shard, ShardCount, Token};
use quorate_runtime::message::ClientProtocol;
use quorate_wire::{NodeCondition, Request};
use tokio::{net::TcpStream, runtime::Handle, sync::Notify};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{Host, Process};
use crate::{
    access::{PortKind, cluster_key::read_key_file},
    config::{NodeConfig, error::ServeError, files::read_credentials},
    memory::budget::MemoryBudget,
    observe::{audit, recent_events::RecentEvents},
    os::{clock::Clock, random::random},
};

impl Process {
    /// Reads the node's certificates and keys. The process has no shard yet.
    pub(crate) fn new(config: &NodeConfig, clock: Clock) -> Result<Self, ServeError> {
        Ok(Self {
            id: u64::from_le_bytes(random()?),
            name: config.name.clone(),
            clock,
            hosts: config.shard_count().iter().map(|_| ArcSwapOption::empty()).collect(),
            credentials: ArcSwap::from_pointee(read_credentials(config)?),
            retired_cas: ArcSwap::default(),
            keys: ArcSwap::from_pointee(read_key_file(&config.tls.cluster_key)?),
            revoked_tokens: ArcSwap::default(),
            recent_events: RecentEvents::new(u64::from_le_bytes(random()?)),
            broadcast_handler: OnceLock::new(),
            client_addresses: Mutex::default(),
            service_changed: Notify::new(),
            failed: CancellationToken::new(),
            eviction: OnceLock::new(),
            tasks: TaskTracker::new(),
            ended: CancellationToken::new(),
        })
    }

    /// Takes over a shard, before its tasks start.
    pub(crate) fn add_host(&self, host: Arc<Host>) {
        let addresses = self.client_addresses.lock().expect("a panic ends the process");
        if host.shard() == Shard::FIRST {
            for (protocol, address) in &*addresses {
                host.advertise_address(*protocol, address.clone());
            }
        }
        self.hosts[host.shard_index()].store(Some(host));
    }

    /// Drops the shards, which refer to the process in turn. Call this once no task runs any more.
    pub(crate) fn drop_hosts(&self) {
        self.hosts.iter().for_each(|place| place.store(None));
    }

    /// The number of configured shards, whether or not they run.
    pub fn shard_count(&self) -> usize {
        self.hosts.len()
    }

    fn host(&self, shard: Shard) -> Option<Arc<Host>> {
        self.hosts.get(usize::from(shard.get()))?.load_full()
    }

    /// Returns the running shards in order, including those outside the ring.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = Arc<Host>> {
        self.hosts.iter().filter_map(ArcSwapOption::load_full)
    }

    /// Returns the shard that speaks for the node.
    ///
    /// # Panics
    ///
    /// If no shard runs. No task runs then either.
    pub fn lead(&self) -> Arc<Host> {
        self.hosts().next().expect("tasks run only while a shard does")
    }

    /// Returns the shards on which the node's health depends: the lead, and the others in the ring.
    pub fn serving_hosts(&self) -> impl Iterator<Item = Arc<Host>> {
        let mut hosts = self.hosts();
        hosts.next().into_iter().chain(hosts.filter(|host| host.public.ring_shards().is_some()))
    }

    /// True while a shard of the ring waits for its store.
    pub(crate) fn lacks_shard(&self) -> bool {
        let in_ring = self.lead().public.ring_shards().unwrap_or(ShardCount::ONE);
        in_ring.iter().any(|shard| self.host(shard).is_none())
    }

    /// Returns the memory budget of all shards together.
    pub fn memory_budget(&self) -> MemoryBudget {
        self.lead().buffers.budget.times(self.shard_count())
    }

    /// Returns the shard that should serve the next connection: the one with the fewest.
    pub fn host_for_connection(&self, port: PortKind) -> Arc<Host> {
        let least_busy = self.hosts().filter(|host| host.public.can_serve()).min_by_key(|host| {
            host.connections.authenticated_count(port)
                + host.connections.unauthenticated_count(port)
        });
        least_busy.unwrap_or_else(|| self.lead())
    }

    /// Advertises the node's address for `protocol`. `None` withdraws it. Peers take such addresses only from
    /// the member that has the node's name.
    ///
    /// # Panics
    ///
    /// If another thread has panicked.
    pub fn advertise_address(&self, protocol: ClientProtocol, address: Option<String>) {
        let mut addresses = self.client_addresses.lock().expect("a panic ends the process");
        if let Some(first) = self.host(Shard::FIRST) {
            first.advertise_address(protocol, address.clone());
        }
        addresses.insert(protocol, address);
    }

    /// Runs `task` on the current runtime until the node stops.
    pub fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.ended.clone().run_until_cancelled_owned(task));
    }
}

/// What the other shards of a process may read of a shard without its lock.
pub(super) struct PublicState {
    me: MemberId,
    shard: Shard,
    runtime: Handle,
    ring_seed: u32,
    /// The number of shards in the ring that serves reads. Zero while this shard is not in that ring.
    ring_shards: AtomicU8,
    is_ready: AtomicBool,
    /// The result of the last health check.
    pub(super) critical_condition: ArcSwapOption<NodeCondition>,
    /// The size of the store at the last health check.
    pub(super) used_bytes: AtomicU64,
}

impl PublicState {
    /// Must be called on the runtime of the member `name`.
    pub(super) fn new(name: &str, ring: &Ring) -> Self {
        Self {
            me: MemberId::from_name(name),
            shard: Shard::split_member_name(name).1,
            runtime: Handle::current(),
            ring_seed: ring.seed(),
            ring_shards: AtomicU8::new(0),
            is_ready: AtomicBool::new(false),
            critical_condition: ArcSwapOption::empty(),
            used_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn publish_ring(&self, ring: &Ring) {
        self.ring_shards.store(ring.member(self.me).map_or(0, |_| ring.shards().get()), Relaxed);
    }

    pub(super) fn publish_readiness(&self, is_ready: bool) {
        self.is_ready.store(is_ready, Relaxed);
    }

    /// Returns `None` while this shard is not in the ring.
    fn ring_shards(&self) -> Option<ShardCount> {
        ShardCount::new(self.ring_shards.load(Relaxed))
    }

    fn can_serve(&self) -> bool {
        self.ring_shards().is_some() && self.is_ready.load(Relaxed)
    }
}

impl Host {
    /// The name of the node of which this is a shard.
    pub fn node_name(&self) -> &str {
        &self.process.name
    }

    pub(crate) const fn shard(&self) -> Shard {
        self.public.shard
    }

    /// The shard's number, which is below [`Process::shard_count`].
    pub fn shard_index(&self) -> usize {
        self.shard().get().into()
    }

    /// May be called before the process has any shard.
    pub(crate) fn is_lead(&self) -> bool {
        self.process.hosts().next().map_or(Shard::FIRST, |lead| lead.shard()) == self.shard()
    }

    /// Whether this shard accepts requests.
    pub fn is_ready(&self) -> bool {
        self.public.is_ready.load(Relaxed)
    }

    /// Returns the local shard that should serve a request, which a connection of this shard has received.
    pub(super) fn shard_for_request(self: &Arc<Self>, request: &Request) -> Arc<Self> {
        let Some(shards) = self.public.ring_shards() else {
            let lead = self.process.lead();
            return if Arc::ptr_eq(&lead, self) { lead } else { lead.shard_for_request(request) };
        };
        if shards == ShardCount::ONE {
            return self.clone();
        }
        // The responses to these depend on the member that gives them.
        if matches!(request, Request::Status | Request::Maintenance(_) | Request::RingChange(_)) {
            return self.process.lead();
        }
        let owner = request.routing_key().and_then(|(bucket, key)| {
            let token = Token::for_key(self.public.ring_seed, bucket, key);
            self.process.host(shards.shard_of_token(token))
        });
        owner.filter(|owner| owner.public.can_serve()).unwrap_or_else(|| self.clone())
    }

    /// Serves a connection on this shard's threads. The current runtime has accepted it from `address`.
    pub fn spawn_connection<F: Future<Output = ()> + Send>(
        &self,
        tasks: &TaskTracker,
        (stream, address): (TcpStream, SocketAddr),
        serve: impl FnOnce(TcpStream) -> F + Send + 'static,
    ) {
        let runtime = &self.public.runtime;
        let must_move = runtime.id() != Handle::current().id();
        let task = async move {
            // A socket wakes the threads of the runtime with which it is registered.
            let moved = if must_move {
                stream.into_std().and_then(TcpStream::from_std)
            } else {
                Ok(stream)
            };
            match moved {
                Ok(stream) => serve(stream).await,
                Err(error) => tracing::warn!(%error, "cannot accept a connection"),
            }
        };
        tasks.spawn_on(audit::with_remote_address(address, task), runtime);
    }
}

/// Returns the number of shards that each node must run under this configuration.
pub(crate) fn shards_in_either_ring(config: &ClusterConfig) -> ShardCount {
    // A stable configuration still remembers its previous ring.
    let old = config.old_ring.iter().filter(|_| config.phase != Phase::Stable);
    old.map(Ring::shards).fold(config.ring.shards(), Ord::max)
}
