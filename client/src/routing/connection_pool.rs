//! The connections of a client, and the ring that decides which one to use.
//!
//! Connections are opened on demand. A background task detects unresponsive nodes and reopens lost
//! connections, so that requests rarely have to wait for either.

mod lazy_connect;

use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};

use arc_swap::{ArcSwap, ArcSwapOption};
use quinn::Endpoint;
use quorate_ring::{DEFAULT_SITE_NAME, Ring};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at},
};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use crate::{
    connection::{
        handshake,
        io_runtime::IoRuntime,
        node_connection::NodeConnection,
        node_state::{DialError, DialErrorKind, NodeLink, SLOW_DIAL_FAILOVER_AFTER},
    },
    contexts_and_ids::OpId,
    error::ConnectError,
    policy::{
        backpressure::{AdmissionQueue, OperationTimeout},
        cluster_clock::{ClusterClock, wall_clock},
        node_selection::{LinkHealth, SelectionPolicy, splitmix64},
    },
    profile::Profile,
    routing::{
        long_poll_failover::RecentlyFailedNodes,
        lost_writes::LostWrites,
        outage_log::OutageLog,
        routing_table::{NodeSelectionInputs, RoutingTable, RoutingTarget},
        stats::{Counters, NodeStats, Reachability, Stats},
    },
    tls::{Alpn, Certificates, Credentials, TlsError},
    transport,
    transport::close,
};
use quorate_wire::{
    ErrorBody, OpIdAllocator, Request, Response, RingReply, TraceParent, decode_body,
};

/// The maximum number of long polls in flight. Below one connection's limit, so other requests still fit.
const LONG_POLLS_MAX: usize = 12_288;
/// How long a closing client waits to release its locks, or to notify the nodes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the client waits for one seed address (a node listed in the profile) before it also dials
/// the next.
const SEED_DIAL_STAGGER: Duration = Duration::from_millis(200);
/// The shortest timeout of a request for a newer ring. A longer timeout of the client applies too.
const RING_FETCH_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// How often the background task checks for unresponsive nodes, and reconnects to lost ones.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How many requests a short-lived client sends over one connection before it routes them by key. Forwarding
/// them costs the nodes about as much as one handshake.
const SINGLE_CONNECTION_REQUESTS: u32 = 16;

/// How often the background task looks for changes to log.
const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the caller's current span, if it is sampled.
pub(crate) type TraceSource = Arc<dyn Fn() -> Option<TraceParent> + Send + Sync>;

/// The options set through a [`ClientBuilder`](crate::ClientBuilder).
#[derive(Clone)]
pub(crate) struct ClientSettings {
    pub(crate) profile: Profile,
    pub(crate) timeout: OperationTimeout,
    pub(crate) pinned_node: Option<String>,
    pub(crate) in_flight_max: usize,
    pub(crate) discovers_nodes: bool,
    pub(crate) is_short_lived: bool,
    pub(crate) trace_source: Option<TraceSource>,
    pub(crate) lost_writes: Option<Arc<LostWrites>>,
}

impl fmt::Debug for ClientSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let timeout = self.timeout.duration();
        write!(f, "{}, timeout {timeout:?}", describe_nodes(self.profile.nodes.iter()))
    }
}

/// Names the first address and counts the others, since a profile may list hundreds.
fn describe_nodes<'a>(mut addresses: impl ExactSizeIterator<Item = &'a String>) -> String {
    match (addresses.next(), addresses.len()) {
        (None, _) => "no nodes".to_owned(),
        (Some(only), 0) => only.clone(),
        (Some(first), others) => format!("{first} and {others} more"),
    }
}

/// The connections and the ring, shared by all clones of a client.
pub(crate) struct Pool {
    credentials: ArcSwap<Credentials>,
    endpoint: Endpoint,
    /// The nodes at the addresses in the profile (the seeds). Used when no member of the ring can be reached.
    seeds: Vec<Arc<NodeLink>>,
    pinned: Option<Arc<NodeLink>>,
    /// The site whose nodes this client uses: from the profile, or else that of the first node to respond.
    site: OnceLock<String>,
    is_site_given: bool,
    /// Why a lazily connected client has no ring yet. Also notifies its receivers when the ring arrives.
    first_connect_error: watch::Sender<Option<ErrorBody>>,
    pub(crate) counters: Counters,
    pub(crate) trace_source: Option<TraceSource>,
    pub(crate) lost_writes: Option<Arc<LostWrites>>,
    routing_table: ArcSwapOption<RoutingTable>,
    ring_update_lock: Mutex<()>,
    ring_fetch_timeout: Duration,
    /// False if only the seeds may be dialled.
    discovers_nodes: bool,
    /// What is left of [`SINGLE_CONNECTION_REQUESTS`]; zero unless the client is short-lived.
    single_connection_requests: AtomicU32,
    pub(crate) operation_queue: AdmissionQueue,
    pub(crate) long_poll_queue: AdmissionQueue,
    pub(crate) failover: RecentlyFailedNodes,
    pub(crate) clock: ClusterClock,
    /// Held while one write fetches the cluster's time, so that concurrent writes share the result.
    pub(crate) clock_sync_lock: tokio::sync::Mutex<()>,
    writers: Mutex<OpIdAllocator>,
    created_at: Instant,
    next_rng_seed: AtomicU64,
    tracker: TaskTracker,
    pub(crate) runtime: IoRuntime,
    /// The tasks that take, renew and release locks.
    pub(crate) lock_tasks: TaskTracker,
    /// Signals the start of shutdown. It fires before `stop`, while locks can still be released.
    pub(crate) closing: CancellationToken,
    pub(crate) stop: CancellationToken,
    _stop_on_drop: DropGuard,
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe_nodes(self.initial_contact_nodes().iter().map(|link| &link.address)))
    }
}

impl Pool {
    /// Connects to the first node that responds, and gets the ring from it.
    pub(crate) async fn connect(
        settings: ClientSettings,
        runtime: IoRuntime,
    ) -> Result<Arc<Self>, ConnectError> {
        let limit = settings.timeout.duration();
        let pool = Self::new(settings, runtime)?;
        pool.connect_within(limit).await?;
        pool.spawn_maintenance();
        Ok(pool)
    }

    /// Reads the certificates and opens the socket. Must run in the context of `runtime`.
    fn new(settings: ClientSettings, runtime: IoRuntime) -> Result<Arc<Self>, ConnectError> {
        let profile = &settings.profile;
        let credentials = read_usable_credentials(&profile.certificates)?;
        let stop = CancellationToken::new();
        let link = |address: &str| Arc::new(NodeLink::new(None, address.to_owned()));
        Ok(Arc::new(Self {
            credentials: ArcSwap::from_pointee(credentials),
            endpoint: transport::client_endpoint()?,
            seeds: profile.nodes.iter().map(|address| link(address)).collect(),
            pinned: settings.pinned_node.as_deref().map(link),
            site: profile.site.clone().map_or_else(OnceLock::new, OnceLock::from),
            is_site_given: profile.site.is_some(),
            first_connect_error: watch::Sender::new(None),
            counters: Counters::default(),
            trace_source: settings.trace_source,
            lost_writes: settings.lost_writes,
            routing_table: ArcSwapOption::empty(),
            ring_update_lock: Mutex::new(()),
            ring_fetch_timeout: settings.timeout.duration().max(RING_FETCH_TIMEOUT_MIN),
            discovers_nodes: settings.discovers_nodes,
            single_connection_requests: AtomicU32::new(if settings.is_short_lived {
                SINGLE_CONNECTION_REQUESTS
            } else {
                0
            }),
            operation_queue: AdmissionQueue::new(settings.in_flight_max),
            long_poll_queue: AdmissionQueue::new(LONG_POLLS_MAX),
            failover: RecentlyFailedNodes::default(),
            clock: ClusterClock::default(),
            clock_sync_lock: tokio::sync::Mutex::default(),
            writers: Mutex::default(),
            created_at: Instant::now(),
            next_rng_seed: AtomicU64::new(seed_from_os_rng()?),
            tracker: TaskTracker::new(),
            runtime,
            lock_tasks: TaskTracker::new(),
            closing: stop.child_token(),
            stop: stop.clone(),
            _stop_on_drop: stop.drop_guard(),
        }))
    }

    fn spawn_maintenance(self: &Arc<Self>) {
        let maintenance = maintain_connections(Arc::downgrade(self), self.stop.clone());
        // If the runtime shuts down, it drops this task and the guard, which closes the client.
        let open = self.stop.clone().drop_guard();
        self.tracker.spawn(async move {
            maintenance.await;
            drop(open);
        });
    }

    async fn connect_within(self: &Arc<Self>, limit: Duration) -> Result<(), ConnectError> {
        let connected = timeout(limit, self.clone().connect_and_fetch_ring()).await;
        connected.unwrap_or_else(|_| Err(self.explain_connect_failure()))
    }

    async fn connect_and_fetch_ring(self: Arc<Self>) -> Result<(), ConnectError> {
        let mut seeds = self.initial_contact_nodes().to_vec();
        let mut rejection = None;
        let (connection, ring) = loop {
            if let Some((position, connection)) = self.connect_to_any_seed(&seeds).await {
                if self.is_pinned_to_node() {
                    return Ok(());
                }
                match self.fetch_ring(&connection).await {
                    Ok(ring) => break (connection, ring),
                    // This seed node may not have joined the cluster yet, so try the other seeds.
                    Err(why) => rejection = Some(ConnectError::Ring(why)),
                }
                seeds.remove(position);
                continue;
            }
            // Retry only if a seed timed out, since it may just be slow. The caller's timeout ends this loop.
            let mut errors = seeds.iter().filter_map(|link| link.last_dial_error());
            let is_slow = errors.any(|error| error.cause == DialErrorKind::TimedOut);
            if !is_slow || self.permanent_connect_error().is_some() {
                return Err(rejection.unwrap_or_else(|| self.explain_connect_failure()));
            }
            sleep(SEED_DIAL_STAGGER).await;
        };
        if !self.is_site_given && ring.sites().any(|site| site != self.site()) {
            self.check_seeds_share_site(&ring).await?;
        }
        self.install_ring(ring);
        self.reuse_seed_connection(connection);
        Ok(())
    }

    /// Fails if the seed nodes are in different sites, because the client's site would then depend on which
    /// responds first. If the ring does not list a seed's address, connects to the seed to learn its site.
    async fn check_seeds_share_site(self: &Arc<Self>, ring: &Ring) -> Result<(), ConnectError> {
        let mixed = |seed: &NodeLink| {
            ConnectError::Site(format!(
                "the nodes in the profile are in several sites: {} is not in {}. List the nodes \
                 of one site, or set site in the profile; the sites are {}",
                seed.display_name(),
                self.site(),
                ring.sites().collect::<Vec<_>>().join(", ")
            ))
        };
        let mut dials = JoinSet::new();
        for seed in &self.seeds {
            match ring.members().iter().find(|member| member.address == seed.address) {
                Some(member) if member.site == self.site() => {}
                Some(_) => return Err(mixed(seed)),
                None => {
                    let pool = self.clone();
                    let seed = seed.clone();
                    dials.spawn(async move {
                        (pool.get_or_dial_connection(seed.clone()).await.err(), seed)
                    });
                }
            }
        }
        while let Some(dialled) = dials.join_next().await {
            if let Ok((Some(error), seed)) = dialled
                && error.cause == DialErrorKind::OtherSite
            {
                return Err(mixed(&seed));
            }
        }
        Ok(())
    }

    /// The nodes through which the client first connects.
    fn initial_contact_nodes(&self) -> &[Arc<NodeLink>] {
        if self.is_pinned_to_node() { self.pinned.as_slice() } else { &self.seeds }
    }

    /// Dials the seeds with staggered starts, and returns the first connection and the position of its seed.
    async fn connect_to_any_seed(
        self: &Arc<Self>,
        seeds: &[Arc<NodeLink>],
    ) -> Option<(usize, Arc<NodeConnection>)> {
        let mut dials = JoinSet::new();
        let mut seeds = seeds.iter().enumerate();
        loop {
            if let Some((position, seed)) = seeds.next() {
                let pool = self.clone();
                let seed = seed.clone();
                dials.spawn(async move {
                    let _guard = seed.dial_lock.lock().await;
                    // An earlier attempt may have connected, and failed to get the ring.
                    if let Some(connection) = seed.connection() {
                        return Ok((position, connection));
                    }
                    pool.dial(&seed).await.map(|connection| (position, connection))
                });
            }
            tokio::select! {
                biased;
                done = dials.join_next() => if let Ok(Ok(connected)) = done? {
                    return Some(connected);
                },
                () = sleep(SEED_DIAL_STAGGER), if seeds.len() > 0 => {}
            }
        }
    }

    fn permanent_connect_error(&self) -> Option<ConnectError> {
        let mut links = self.initial_contact_nodes().iter();
        links.find_map(|link| {
            link.last_dial_error()?.connect_error_if_permanent(&link.display_name())
        })
    }

    /// Explains why the client has not connected.
    fn explain_connect_failure(&self) -> ConnectError {
        let links = self.initial_contact_nodes();
        if let Some(connection) = links.iter().find_map(|link| link.connection()) {
            return ConnectError::Ring(format!(
                "{} did not respond in time",
                connection.node_name()
            ));
        }
        let why = |link: &Arc<NodeLink>| {
            let error =
                link.last_dial_error().filter(|error| error.cause != DialErrorKind::TimedOut);
            let error = error.unwrap_or_else(|| DialError::timed_out(link));
            format!("{}: {error}", link.display_name())
        };
        self.permanent_connect_error()
            .unwrap_or_else(|| ConnectError::Unreachable { tried: links.iter().map(why).collect() })
    }

    /// Returns the open connection to a node, or connects. Callable from any runtime. Waits at most
    /// [`SLOW_DIAL_FAILOVER_AFTER`]; a slower attempt continues in the background, so that a retry can use
    /// it.
    pub(crate) async fn get_or_dial_connection(
        self: &Arc<Self>,
        link: Arc<NodeLink>,
    ) -> Result<Arc<NodeConnection>, DialError> {
        let dialled = async {
            let guard = link.dial_lock.clone().lock_owned().await;
            if let Some(connection) = link.connection() {
                return Some(Ok(connection));
            }
            if let Some(error) = link.dial_error_during_backoff(Instant::now()) {
                return Some(Err(error));
            }
            link.on_dial_started(Instant::now());
            let pool = self.clone();
            let link = link.clone();
            let attempt = Box::pin(async move {
                let _guard = guard;
                pool.stop.run_until_cancelled(pool.dial(&link)).await
            });
            self.tracker.spawn_on(attempt, &self.runtime.handle).await.ok()?
        };
        match timeout_at(link.dial_failover_deadline(Instant::now()), dialled).await {
            Ok(Some(result)) => result,
            Ok(None) => Err(DialError {
                message: "this client was closed".to_owned(),
                cause: DialErrorKind::Transient,
            }),
            Err(_) => Err(DialError::timed_out(&link)),
        }
    }

    /// Makes one connection attempt. Must run on the client's own runtime, with `link.dial_lock` held.
    async fn dial(self: &Arc<Self>, link: &NodeLink) -> Result<Arc<NodeConnection>, DialError> {
        let epoch = self.ring_epoch();
        let credentials = self.credentials.load_full();
        // If a node behind NAT has moved, the NAT keeps sending this client's packets to the old place for as
        // long as they come from the same port.
        let was_silent =
            link.last_dial_error().is_some_and(|error| error.cause == DialErrorKind::TimedOut);
        let new_port = was_silent.then(transport::client_endpoint).and_then(Result::ok);
        let endpoint = new_port.as_ref().unwrap_or(&self.endpoint);
        let mut open = Box::pin(handshake::connect_to_node(endpoint, &credentials, link, epoch));
        let opened = if let Ok(opened) = timeout(SLOW_DIAL_FAILOVER_AFTER, &mut open).await {
            opened
        } else {
            self.mark_down(link, DialError::timed_out(link));
            open.await
        };
        let opened = opened.and_then(|opened| {
            let site = self.site.get_or_init(|| opened.site().to_owned());
            opened.close_unless_in_site(site)
        });
        match opened {
            Ok(opened) => {
                let pool = Arc::downgrade(self);
                let on_ring_update = move |node: &str, body: &[u8]| {
                    if let Some(pool) = pool.upgrade() {
                        pool.on_ring_update(node, body);
                    }
                };
                let quic = opened.connection;
                if new_port.is_some() {
                    self.tracker.spawn(close_on_stop(quic.clone(), self.stop.clone()));
                }
                let hello = &opened.reply;
                let (send, receive) = opened.streams;
                let reader = opened.reader;
                let tracker = &self.tracker;
                let connection = NodeConnection::spawn_io_tasks(
                    quic,
                    hello,
                    send,
                    receive,
                    reader,
                    tracker,
                    on_ring_update,
                );
                // This process may be a copy, which has had to open connections of its own.
                self.lock_op_id_allocator().discard_idle_writers();
                link.on_connected(connection.clone());
                self.counters.connections_opened.add(1);
                if epoch != 0 && epoch < opened.reply.ring_epoch {
                    self.tracker.spawn(refresh_ring(self.clone(), connection.clone()));
                }
                Ok(connection)
            }
            Err(error) => {
                self.mark_down(link, error.clone());
                Err(error)
            }
        }
    }

    /// Records a failed connection attempt, so that routing avoids the node until it is connected again.
    fn mark_down(self: &Arc<Self>, link: &NodeLink, error: DialError) {
        tracing::debug!(node = link.display_name(), %error, "cannot connect");
        link.on_dial_failed(error, Instant::now(), self.next_rng_seed());
        // The node may have a new address, so fetch the current ring from any connected node.
        if let Some(connection) = self.any_connection() {
            self.tracker.spawn(refresh_ring(self.clone(), connection));
        }
    }

    /// The best node for a request among those not in `tried`.
    pub(crate) fn choose_node(
        &self,
        route: RoutingTarget<'_>,
        preference: SelectionPolicy,
        tried: &[Arc<NodeLink>],
    ) -> Option<Arc<NodeLink>> {
        if let Some(pinned) = &self.pinned {
            return tried.is_empty().then(|| pinned.clone());
        }
        let table = self.routing_table.load();
        let table = table.as_ref()?;
        // A retry needs another node, and the conditional writes of a batch need their keys' first replica.
        if !tried.is_empty() || preference == SelectionPolicy::FirstReplica {
            self.single_connection_requests.store(0, Ordering::Relaxed);
        } else if let Some(link) = self.reuse_single_connection(table) {
            return Some(link);
        }
        let inputs =
            NodeSelectionInputs { now: Instant::now(), random: splitmix64(self.next_rng_seed()) };
        let chosen = table.choose_node(&self.seeds, route, preference, tried, inputs);
        chosen.cloned()
    }

    /// Returns the connected node for one of the first requests of a short-lived client, if it is healthy.
    fn reuse_single_connection(&self, table: &RoutingTable) -> Option<Arc<NodeLink>> {
        let left = &self.single_connection_requests;
        left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).ok()?;
        let link = table.member_node_links().find(|link| link.connection().is_some())?;
        let state = link.routing_candidate(false, Instant::now());
        if state.health == LinkHealth::Up && !state.unresponsive {
            return Some(link.clone());
        }
        left.store(0, Ordering::Relaxed);
        None
    }

    /// Records a bucket's replica count, so that later requests are spread over all its replicas.
    pub(crate) fn cache_bucket_replica_count(&self, bucket: &str, count: u8) {
        if let Some(table) = self.routing_table.load().as_ref() {
            table.cache_bucket_replica_count(bucket, count);
        }
    }

    /// Handles a ring that a node has pushed to this client without a request.
    fn on_ring_update(&self, node: &str, body: &[u8]) {
        let reply = decode_body::<RingReply>(body).map_err(|error| error.to_string());
        let ring = reply
            .and_then(|reply| Ring::from_bytes(&reply.ring).map_err(|error| error.to_string()));
        match ring {
            Ok(ring) => {
                tracing::debug!(node, epoch = %ring.epoch(), "received a ring update");
                self.install_ring(ring);
            }
            Err(error) => tracing::warn!(node, error, "the node sent an invalid ring"),
        }
    }

    pub(crate) fn site(&self) -> &str {
        self.site.get().map_or(DEFAULT_SITE_NAME, String::as_str)
    }

    pub(crate) fn cluster_id(&self) -> u128 {
        self.credentials.load().identity().cluster
    }

    /// Uses these certificates for all later connections.
    pub(crate) fn reload_certificates(&self, certificates: &Certificates) -> Result<(), TlsError> {
        let credentials = read_usable_credentials(certificates)?;
        if credentials.identity().cluster != self.cluster_id() {
            return Err(TlsError::OtherCluster);
        }
        self.credentials.store(Arc::new(credentials));
        // The nodes may have rejected the old certificate, which says nothing about the new one.
        self.first_connect_error.send_replace(None);
        self.all_node_links().iter().for_each(|link| link.end_dial_backoff(Instant::now()));
        Ok(())
    }

    /// True if the client is pinned to one node, which then gets every request.
    pub(crate) const fn is_pinned_to_node(&self) -> bool {
        self.pinned.is_some()
    }

    /// Asks one node for its ring. The caller sets a timeout.
    async fn fetch_ring(&self, connection: &Arc<NodeConnection>) -> Result<Ring, String> {
        let sent = Instant::now();
        let mut pending = connection.send(&Request::Ring).map_err(|error| format!("{error:?}"))?;
        let frame = pending
            .wait_for_response()
            .await
            .ok_or_else(|| format!("{} closed the connection", connection.node_name()))?;
        let response = Response::decode(frame.kind, &frame.body).map_err(|e| e.to_string())?;
        if let Response::Ring(reply) = &response {
            self.clock.record_node_time(reply.time_ms, sent, Instant::now());
            return Ring::from_bytes(&reply.ring).map_err(|error| error.to_string());
        }
        if let Response::Error(body) = response {
            return Err(body.message);
        }
        let kind = response.kind();
        Err(format!("{} responded with unexpected message kind {kind}", connection.node_name()))
    }

    /// Uses `ring` for routing, unless a newer ring is known. Of two rings with the same epoch, the
    /// one received later wins, since it has the members' new addresses.
    pub(crate) fn install_ring(&self, ring: Ring) {
        let _guard = self.ring_update_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let old = self.routing_table.load_full();
        if old.as_ref().is_none_or(|old| old.is_outdated_by_ring(&ring)) {
            let mut table = RoutingTable::new(ring, self.site(), old.as_deref());
            if !self.discovers_nodes {
                table.clear_members();
            }
            self.routing_table.store(Some(Arc::new(table)));
        }
    }

    /// Reuses the connection to a seed address for the ring member that runs at that address.
    fn reuse_seed_connection(&self, connection: Arc<NodeConnection>) {
        let table = self.routing_table.load();
        if let Some(link) =
            table.as_ref().and_then(|table| table.node_link_by_name(connection.node_name()))
        {
            link.on_connected(connection);
        }
    }

    fn ring_epoch(&self) -> u64 {
        self.routing_table.load().as_ref().map_or(0, |table| table.epoch())
    }

    /// An open connection to any member of the ring.
    fn any_connection(&self) -> Option<Arc<NodeConnection>> {
        let table = self.routing_table.load();
        let mut links = table.iter().flat_map(|table| table.member_node_links());
        links.find_map(|link| link.connection())
    }

    fn all_node_links(&self) -> Vec<Arc<NodeLink>> {
        let table = self.routing_table.load();
        let members = table.iter().flat_map(|table| table.member_node_links());
        let all = members.chain(&self.seeds).chain(&self.pinned);
        all.cloned().collect()
    }

    /// The nodes that requests normally go to. Seeds are omitted once the members are known, because they are
    /// the same nodes.
    fn links_in_use(&self) -> Vec<Arc<NodeLink>> {
        let table = self.routing_table.load();
        let members = table.iter().flat_map(|table| table.member_node_links());
        let members: Vec<_> = members.cloned().collect();
        if members.is_empty() || self.is_pinned_to_node() {
            self.initial_contact_nodes().to_vec()
        } else {
            members
        }
    }

    pub(crate) fn stats(&self) -> Stats {
        let now = Instant::now();
        let node = |link: &Arc<NodeLink>| {
            let (in_flight, latency) = link.load_and_latency(now);
            let state = match link.connection() {
                Some(_) => Reachability::Connected,
                None => link.down_reason().map_or(Reachability::NotTried, Reachability::Down),
            };
            let (name, address) = (link.name.clone(), link.address.clone());
            NodeStats { name, address, state, in_flight, latency }
        };
        let counters = &self.counters;
        Stats {
            requests: counters.requests.get(),
            errors: counters.errors.get(),
            unavailable: counters.unavailable.get(),
            unknown_outcomes: counters.unknown_outcomes.get(),
            retries: counters.retries.get(),
            queue_timeouts: self.operation_queue.timeouts() + self.long_poll_queue.timeouts(),
            connections_opened: counters.connections_opened.get(),
            nodes: self.links_in_use().iter().map(node).collect(),
        }
    }

    /// Closes all connections, and waits until the close frames have been sent.
    pub(crate) async fn close(&self) {
        self.closing.cancel();
        self.lock_tasks.close();
        // A lock that is not released in time expires with its lease.
        let _ = timeout(CLOSE_TIMEOUT, self.lock_tasks.wait()).await;
        self.stop.cancel();
        // Close the endpoint before waiting for the tasks, so that unfinished connection attempts end too.
        self.endpoint.close(close::SHUTDOWN.into(), b"");
        self.tracker.close();
        // A connection's tasks end once it has sent its close frame. Do not also wait for the endpoint, which
        // lingers for three round trips (at least 80 ms) only to respond to late packets. A node that misses
        // the close frame notices at its idle timeout.
        self.tracker.wait().await;
    }

    /// Returns a new operation id outside the [`OpIdAllocator`], so that the caller may use it at any time.
    pub(crate) fn new_op_id_for_caller(&self) -> OpId {
        OpId::from_parts(self.clock.time_ms(Instant::now()), random_bytes())
    }

    /// Allocates the operation id of a new write from the [`OpIdAllocator`].
    pub(crate) fn allocate_write_op_id(&self) -> OpId {
        let date_ms = self.clock.time_ms(Instant::now());
        let is_connected = self.any_connection().is_some()
            || self.initial_contact_nodes().iter().any(|link| link.connection().is_some());
        let mut writers = self.lock_op_id_allocator();
        if !is_connected {
            writers.discard_idle_writers();
        }
        let id = writers.allocate_op_id(date_ms, || u64::from_le_bytes(random_bytes()));
        OpId::from_bytes(id.to_be_bytes())
    }

    pub(crate) fn lock_op_id_allocator(&self) -> MutexGuard<'_, OpIdAllocator> {
        let mut writers = self.writers.lock().unwrap_or_else(PoisonError::into_inner);
        let wall = wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
        writers.set_clocks(self.created_at.elapsed(), wall);
        writers
    }

    /// A new seed for random choices, different each time.
    pub(crate) fn next_rng_seed(&self) -> u64 {
        self.next_rng_seed.fetch_add(1, Ordering::Relaxed)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        for link in self.all_node_links() {
            if let Some(connection) = link.connection() {
                connection.close(close::SHUTDOWN);
            }
        }
        // Keep the I/O thread alive until the close frames have been sent.
        let runtime = self.runtime.clone();
        let endpoint = self.endpoint.clone();
        self.runtime.handle.spawn(async move {
            let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
            drop(runtime);
        });
    }
}

/// Reads the certificates, and checks that the key belongs to the client's certificate.
fn read_usable_credentials(certificates: &Certificates) -> Result<Credentials, TlsError> {
    let credentials = certificates.read()?;
    credentials.client_config(Alpn::Client, None)?;
    Ok(credentials)
}

fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    transport::fill_random(&mut bytes).expect("the system had randomness when the client was made");
    bytes
}

fn seed_from_os_rng() -> Result<u64, ConnectError> {
    let mut seed = [0; 8];
    transport::fill_random(&mut seed)?;
    Ok(u64::from_le_bytes(seed))
}

/// Ends a connection with the client. Closing the client's endpoint ends only the connections on its port.
async fn close_on_stop(connection: quinn::Connection, stop: CancellationToken) {
    stop.run_until_cancelled(connection.closed()).await;
    connection.close(close::SHUTDOWN.into(), b"");
}

/// Fetches the ring from a node.
async fn refresh_ring(pool: Arc<Pool>, connection: Arc<NodeConnection>) {
    let fetched = timeout(pool.ring_fetch_timeout, pool.fetch_ring(&connection)).await;
    match fetched.unwrap_or_else(|late| Err(late.to_string())) {
        Ok(ring) => pool.install_ring(ring),
        Err(error) => {
            tracing::debug!(node = connection.node_name(), error, "cannot fetch the newer ring");
        }
    }
}

/// Closes unresponsive connections and reconnects to nodes in the background, until the client is dropped.
async fn maintain_connections(pool: Weak<Pool>, stop: CancellationToken) {
    let mut ticks = interval(CONNECTION_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut log, mut log_due) = (OutageLog::default(), Instant::now());
    loop {
        // Biased: stop immediately if the client is closed.
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            now = ticks.tick() => {
                let Some(pool) = pool.upgrade() else {
                    return;
                };
                check_connections(&pool, now);
                if log_due <= now {
                    log_due = now + LOG_CHECK_INTERVAL;
                    log.observe(&pool.stats(), now);
                    request_dials_of_lost_nodes(&pool);
                }
            }
        }
    }
}

/// Makes even an idle client reconnect, so that its log and its statistics show that a node is back.
fn request_dials_of_lost_nodes(pool: &Pool) {
    // Until the first ring arrives, the task that waits for it dials.
    if !pool.is_waiting_for_ring() {
        for link in pool.links_in_use().iter().filter(|link| link.down_reason().is_some()) {
            link.request_background_dial();
        }
    }
}

fn check_connections(pool: &Arc<Pool>, now: Instant) {
    let links = pool.all_node_links();
    // A transfer on one connection may fill the queue of a slow link, and so delay all connections.
    let connections = links.iter().filter_map(|link| link.connection());
    let rtt = connections.map(|connection| connection.rtt()).max().unwrap_or_default();
    for link in links {
        if let Some(connection) = link.connection() {
            if connection.observe_transfers(now) {
                pool.operation_queue.record_progress();
            }
            connection.probe_or_close_if_unresponsive(now, rtt);
        } else if link.needs_dial(now) {
            let pool = pool.clone();
            pool.tracker.clone().spawn(async move {
                // `dial` stores any error in the link, so the result is not needed here.
                drop(pool.get_or_dial_connection(link).await);
            });
        }
    }
}
