//! Connects the shards of one process: picks the shard for a connection and for a request.
//!
//! An HTTP or Redis connection is served by the threads of one shard, and uses that shard's limits and its
//! view of the cluster. Each of its requests goes to the inbox of the shard that owns the key. Shards read
//! each other's state only through atomics, so their threads do not wait for each other's state machines. A
//! request that reaches the wrong shard is merely slower, because any member forwards.

use std::{
    net::SocketAddr,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use quorate_model::format_gate;
use quorate_ring::{ClusterConfig, MemberId, Phase, Ring, Shard, ShardCount, Token};
use quorate_wire::{NodeCondition, Request};
use tokio::{net::TcpStream, runtime::Handle, time::sleep};
use tokio_util::task::TaskTracker;

use super::Host;
use crate::{access::PortKind, memory::budget::MemoryBudget, observe::audit};

const CLUSTER_VERSION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What a shard knows of the other shards of its process, and what they may read of it without a lock.
pub(super) struct LocalShards {
    me: MemberId,
    pub(super) shard: Shard,
    runtime: Handle,
    /// All shards of the process, in order.
    hosts: OnceLock<Box<[Weak<Host>]>>,
    ring_seed: u32,
    /// The number of shards in the ring that serves reads. Zero while this shard is not in that ring.
    ring_shards: AtomicU8,
    is_ready: AtomicBool,
    /// The result of the last health check.
    pub(super) critical_condition: ArcSwapOption<NodeCondition>,
    /// The size of the store at the last health check.
    pub(super) used_bytes: AtomicU64,
}

impl LocalShards {
    /// Must be called on the runtime of the member `name`.
    pub(super) fn new(name: &str, ring: &Ring) -> Self {
        Self {
            me: MemberId::from_name(name),
            shard: Shard::split_member_name(name).1,
            runtime: Handle::current(),
            hosts: OnceLock::new(),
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

    /// Returns `None` if the process has no such shard, or is stopping.
    fn host(&self, shard: Shard) -> Option<Arc<Host>> {
        self.hosts.get()?.get(usize::from(shard.get()))?.upgrade()
    }

    /// Returns `None` while this shard is not in the ring.
    fn ring_shards(&self) -> Option<ShardCount> {
        ShardCount::new(self.ring_shards.load(Relaxed))
    }

    fn can_serve(&self) -> bool {
        self.ring_shards().is_some() && self.is_ready.load(Relaxed)
    }
}

/// Makes the shards of a process, given in order, known to each other.
pub(crate) fn introduce_shards(hosts: &[Arc<Host>]) {
    for host in hosts {
        host.local_shards.hosts.get_or_init(|| hosts.iter().map(Arc::downgrade).collect());
    }
}

impl Host {
    /// The name of the node of which this is a shard.
    pub fn node_name(&self) -> &str {
        Shard::split_member_name(&self.name).0
    }

    pub(crate) fn is_first_shard(&self) -> bool {
        self.local_shards.shard == Shard::FIRST
    }

    pub fn is_ready(&self) -> bool {
        self.local_shards.is_ready.load(Relaxed)
    }

    /// The runtime whose threads work for this shard.
    pub(crate) const fn runtime(&self) -> &Handle {
        &self.local_shards.runtime
    }

    /// Returns the shard that speaks for the whole node.
    pub fn first_shard(self: &Arc<Self>) -> Arc<Self> {
        self.local_shards.host(Shard::FIRST).unwrap_or_else(|| self.clone())
    }

    /// Returns all shards of the process in order, including those outside the ring.
    pub fn all_shards(&self) -> impl Iterator<Item = Arc<Self>> {
        self.local_shards.hosts.get().into_iter().flatten().filter_map(Weak::upgrade)
    }

    /// Returns the shards on which the node's health depends: the first, and the others in the ring.
    pub fn serving_shards(&self) -> impl Iterator<Item = Arc<Self>> {
        let shards = self.all_shards();
        shards.filter(|host| host.is_first_shard() || host.local_shards.ring_shards().is_some())
    }

    /// Returns the memory budget of all shards together.
    pub fn node_budget(&self) -> MemoryBudget {
        self.buffers.budget.times(self.all_shards().count())
    }

    /// Waits until this shard may contact other nodes. A release without shards would take it for a clone of
    /// its node, so a further shard outside the ring waits for the cluster version.
    pub(crate) async fn wait_until_allowed_to_dial(self: &Arc<Self>) {
        let version = || self.first_shard().cluster_config().version;
        while !self.is_first_shard()
            && self.epoch_if_member().is_none()
            && !format_gate::SHARDS.is_enabled_at_version(version())
        {
            sleep(CLUSTER_VERSION_POLL_INTERVAL).await;
        }
    }

    /// True if the ring has several shards per node, or is changing from or to such a ring.
    pub(crate) fn has_ring_with_shards(&self) -> bool {
        ShardCount::ONE < shards_in_either_ring(&self.cluster_config())
    }

    /// Returns the local shard that should serve a request, which a connection of this shard has received.
    pub(super) fn shard_for_request(self: &Arc<Self>, request: &Request) -> Arc<Self> {
        let local = &self.local_shards;
        let Some(shards) = local.ring_shards() else {
            let first = self.first_shard();
            return if Arc::ptr_eq(&first, self) {
                first
            } else {
                first.shard_for_request(request)
            };
        };
        if shards == ShardCount::ONE {
            return self.clone();
        }
        // The responses to these depend on the member that gives them.
        if matches!(request, Request::Status | Request::Maintenance(_) | Request::RingChange(_)) {
            return self.first_shard();
        }
        let owner = request.routing_key().and_then(|(bucket, key)| {
            local.host(shards.shard_of_token(Token::for_key(local.ring_seed, bucket, key)))
        });
        owner.filter(|owner| owner.local_shards.can_serve()).unwrap_or_else(|| self.clone())
    }

    /// Returns the number of the shard that should serve the next connection: the one with the fewest.
    pub fn shard_for_connection(&self, port: PortKind) -> usize {
        let serving =
            self.all_shards().enumerate().filter(|(_, host)| host.local_shards.can_serve());
        let least_busy = serving.min_by_key(|(_, host)| {
            host.connections.authenticated_count(port)
                + host.connections.unauthenticated_count(port)
        });
        least_busy.map_or(0, |(number, _)| number)
    }

    /// Serves a connection on this shard's threads. The first shard has accepted it from `address`.
    pub fn spawn_connection<F: Future<Output = ()> + Send>(
        &self,
        tasks: &TaskTracker,
        (stream, address): (TcpStream, SocketAddr),
        serve: impl FnOnce(TcpStream) -> F + Send + 'static,
    ) {
        let must_move = !self.is_first_shard();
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
        tasks.spawn_on(audit::with_remote_address(address, task), self.runtime());
    }
}

/// Returns the number of shards that each node must run under this configuration.
pub(crate) fn shards_in_either_ring(config: &ClusterConfig) -> ShardCount {
    // A stable configuration still remembers its previous ring.
    let old = config.old_ring.iter().filter(|_| config.phase != Phase::Stable);
    old.map(Ring::shards).fold(config.ring.shards(), Ord::max)
}
