//! Starts the threads and the tasks of one shard.

use std::{net::UdpSocket, path::PathBuf, sync::Arc, time::Duration};

use quinn::{Endpoint, Runtime as _};
use quorate_wire::Hello;
use tokio::{
    sync::{Notify, mpsc, watch},
    task::{JoinHandle, spawn_blocking},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{membership_file::MembershipFile, open_node::BootedShard};
use crate::{
    access::ConnectionRegistry,
    config::{error::ServeError, files::FrontendTls},
    disk::{
        reader_threads::{ReadResult, StoreReaderPools},
        store_thread::{self, StoreJoinHandle, StoreThread},
        watchdog::Watchdog,
    },
    host::{DiskMonitor, Host, HostDependencies, PeerLinkFactory, health::HealthMonitor},
    net::{
        advertised_address::ClientFacingAddress,
        buffer_pools::BufferPools,
        peer_link::{DialPacer, Link},
    },
    observe::{metrics::Metrics, recent_events::RecentEvents},
    os::{clock::Clock, postponable_timer::QuicRuntime},
    quic::{
        accept::{self, QuicAcceptor},
        duplicate_node_detection::DuplicatePeerDetector,
        join::Joiner,
    },
    simulated_network::{delay, partition::PartitionSimulator},
};

const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What all shards of a node share. Clones refer to the same state.
#[derive(Clone)]
pub(super) struct NodeWideState {
    clock: Clock,
    pub(super) tls: watch::Receiver<FrontendTls>,
    pub(super) http: ClientFacingAddress,
    pub(super) redis: Option<ClientFacingAddress>,
    pub(super) tasks: TaskTracker,
    /// Cancelled to end `tasks`.
    pub(super) ended: CancellationToken,
    failed: CancellationToken,
    service_changed: Arc<Notify>,
    recent_events: Arc<RecentEvents>,
}

impl NodeWideState {
    pub(super) fn new(
        clock: Clock,
        tls: watch::Receiver<FrontendTls>,
        http: ClientFacingAddress,
        redis: Option<ClientFacingAddress>,
        run_id: u64,
    ) -> Self {
        let (ended, failed, tasks, service_changed) = Default::default();
        let recent_events = Arc::new(RecentEvents::new(run_id));
        Self { clock, tls, http, redis, tasks, ended, failed, service_changed, recent_events }
    }

    /// Runs `task` on the current runtime until the node stops.
    fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.ended.clone().run_until_cancelled_owned(task));
    }
}

/// All parts of a shard, before its tasks start.
pub(super) struct ShardComponents {
    pub(super) host: Arc<Host>,
    endpoint: Endpoint,
    data_dir: PathBuf,
    links: mpsc::UnboundedReceiver<Arc<Link>>,
    joiner: Joiner,
    membership_file: Option<MembershipFile>,
    store: StoreThread,
    reads: mpsc::Receiver<Vec<ReadResult>>,
}

/// The parts of a shard that are needed to stop it.
pub(super) struct RunningShard {
    pub(super) host: Arc<Host>,
    pub(super) endpoint: Endpoint,
    pub(super) data_dir: PathBuf,
    /// The task that passes the results of the store's thread to the node. These two must end last.
    pub(super) completing: JoinHandle<()>,
    pub(super) store_thread: StoreJoinHandle,
}

fn build_quic_endpoint(booted: &BootedShard, udp: UdpSocket) -> Result<Endpoint, ServeError> {
    let config = &booted.config;
    let socket = QuicRuntime.wrap_udp_socket(udp).map_err(ServeError::Start)?;
    let socket = delay::wrap_socket(config, socket);
    let socket = match PartitionSimulator::from_config(config) {
        Some(cut) => cut.wrap_socket(socket),
        None => socket,
    };
    Endpoint::new_with_abstract_socket(
        booted.endpoint_keys.endpoint_config(),
        Some(accept::server_config(&booted.credentials, booted.budget)?),
        socket,
        Arc::new(QuicRuntime),
    )
    .map_err(ServeError::Start)
}

impl ShardComponents {
    /// Must be called on a thread of the shard's runtime.
    pub(super) fn new(
        booted: BootedShard,
        socket: UdpSocket,
        shared: &NodeWideState,
    ) -> Result<Self, ServeError> {
        let endpoint = build_quic_endpoint(&booted, socket)?;
        let (config, me) = (booted.config, &booted.joiner.me);
        let cluster = booted.credentials.identity().cluster;
        let (links, new_links) = mpsc::unbounded_channel();
        let dialler = PeerLinkFactory {
            hello: Hello::new(cluster, &me.name, booted.ring.epoch().get()),
            credentials: booted.credentials.into(),
            links,
        };
        let metrics = Metrics::new(&config.name, booted.budget.total());
        let durability = config.store_durability();
        let watchdog = Arc::new(Watchdog::default());
        let commit_watchdog = Arc::new(Watchdog::default());
        let syncs = metrics.sync_latency.clone();
        let (commands, store) =
            store_thread::start(booted.engine, durability, syncs, commit_watchdog.clone())
                .map_err(ServeError::Start)?;
        let reader = commands.reader().clone();
        let buffers = BufferPools::new(booted.budget);
        let watching = watchdog.clone();
        let read = move |command| {
            watching.run_monitored(|| store_thread::execute_read_or_scan(&reader, command))
        };
        let (readers, reads) = StoreReaderPools::new(&buffers.reads, read);
        let host = Arc::new(Host::new(HostDependencies {
            node: booted.node,
            process: booted.process,
            tokens: booted.tokens,
            store: commands,
            readers,
            dialler,
            clock: shared.clock,
            metrics,
            buffers,
            connections: ConnectionRegistry::new(booted.connection_limits),
            cluster,
            name: me.name.clone(),
            site: me.site.clone(),
            disk: DiskMonitor {
                dir: config.data_dir.clone(),
                free_min: config.disk_free_min.0,
                checked: Notify::new(),
                watchdog,
                commit_watchdog,
            },
            failed: shared.failed.clone(),
            service_changed: shared.service_changed.clone(),
            recent_events: shared.recent_events.clone(),
        }));
        Ok(Self {
            host,
            endpoint,
            data_dir: config.data_dir,
            links: new_links,
            joiner: booted.joiner,
            membership_file: booted.membership_file,
            store,
            reads,
        })
    }

    /// Starts every task on the shard's runtime.
    pub(super) fn spawn_tasks(self, shared: &NodeWideState) -> RunningShard {
        let Self { host, endpoint, data_dir, links, joiner, membership_file, store, reads } = self;
        let runtime = host.runtime().clone();
        let _on_shard = runtime.enter();
        let NodeWideState { tasks, ended, .. } = shared;
        let acceptor = QuicAcceptor {
            host: host.clone(),
            me: joiner.me.id,
            peer_processes: Arc::new(DuplicatePeerDetector::new(endpoint.clone())),
            tasks: tasks.clone(),
            stop: ended.clone(),
        };
        let joiner = Arc::new(joiner);
        if host.is_first_shard() {
            shared.spawn_until_stop(joiner.clone().check_initial_members(host.clone()));
        }
        let (dialling, node_wide, from) = (host.clone(), shared.clone(), endpoint.clone());
        shared.spawn_until_stop(async move {
            dialling.wait_until_allowed_to_dial().await;
            node_wide.spawn_until_stop(joiner.clone().resend_join_periodically(dialling.clone()));
            run_peer_links(dialling, joiner, links, from, node_wide).await;
        });
        tasks.spawn(acceptor.run_accept_loop(endpoint.clone()));
        shared.spawn_until_stop(host.clone().run_credential_sweep());
        let monitor = HealthMonitor {
            host: host.clone(),
            tls: shared.tls.clone(),
            http: shared.http.clone(),
            redis: shared.redis.clone(),
        };
        shared.spawn_until_stop(monitor.run_health_checks());
        shared.spawn_until_stop(run_periodic_disk_check(host.clone(), membership_file));
        let [reading, reporting, submitting, timing, writing] = [(); 5].map(|()| host.clone());
        shared.spawn_until_stop(async move { reading.forward_read_results(reads).await });
        shared.spawn_until_stop(async move { reporting.run_load_reporter().await });
        shared.spawn_until_stop(host.clone().run_inbox());
        shared.spawn_until_stop(host.clone().run_computations());
        shared.spawn_until_stop(async move { submitting.submit_store_commands().await });
        let ended = ended.clone();
        tasks.spawn(async move { timing.run_node_timer(ended).await });
        let completions = store.completions;
        let completing =
            tasks.spawn(async move { writing.forward_write_results(completions).await });
        RunningShard { host, endpoint, data_dir, completing, store_thread: store.thread }
    }
}

/// Runs every link to a peer, until a newer link replaces it or the node stops.
async fn run_peer_links(
    host: Arc<Host>,
    joiner: Arc<Joiner>,
    mut links: mpsc::UnboundedReceiver<Arc<Link>>,
    endpoint: Endpoint,
    shared: NodeWideState,
) {
    let pacer = Arc::new(DialPacer::new());
    while let Some(link) = links.recv().await {
        let pacer = pacer.clone();
        let joiner = joiner.clone();
        let endpoint = endpoint.clone();
        let ended = shared.ended.clone();
        let host = host.clone();
        shared.tasks.spawn(async move {
            let make_hello = |name: &str| host.build_peer_hello(name);
            // Biased: stopping comes first.
            tokio::select! {
                biased;
                () = ended.cancelled() => {}
                () = link.wait_until_replaced() => {}
                () = host.stop_if_rejected_as_clone(&link) => {}
                () = link.maintain_connection(endpoint, &pacer, make_hello, |peer| {
                    host.check_expiry_and_revocation(peer)
                }) => {}
                () = joiner.fetch_config_on_removal(&host, &link) => {}
            }
        });
    }
}

async fn run_periodic_disk_check(host: Arc<Host>, mut membership_file: Option<MembershipFile>) {
    let clock = host.clock;
    loop {
        let host = host.clone();
        // Check the disk on a blocking thread, so that a hanging disk cannot stall requests.
        let check = spawn_blocking(move || {
            host.report_host_status_to_node(host.check_disk_and_compact_if_due());
            if let Some(file) = &mut membership_file
                && let Some(others) = host.peer_addresses()
            {
                file.save(&others);
            }
            membership_file
        });
        let Ok(checked) = check.await else {
            return;
        };
        membership_file = checked;
        clock.sleep_until_next_tick(DISK_CHECK_INTERVAL).await;
    }
}
