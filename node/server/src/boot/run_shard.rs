//! Starts the threads and the tasks of one shard.

use std::{net::UdpSocket, path::PathBuf, sync::Arc, time::Duration};

use quinn::{Endpoint, Runtime as _};
use quorate_client::{tls::Credentials, transport};
use quorate_ring::Shard;
use quorate_wire::Hello;
use tokio::{
    runtime::Handle,
    sync::{Mutex, Notify, mpsc, watch},
    task::{JoinHandle, spawn_blocking},
};
use tokio_util::sync::CancellationToken;

use super::{
    membership_file::MembershipFile, open_node::BootedShard, waiting_shards::WaitingShards,
};
use crate::{
    access::ConnectionRegistry,
    config::{NodeConfig, error::ServeError, files::FrontendTls},
    disk::{
        reader_threads::{ReadResult, StoreReaderPools},
        store_thread::{self, StoreJoinHandle, StoreThread},
        watchdog::Watchdog,
    },
    host::{DiskMonitor, Host, HostDependencies, PeerLinkFactory, Process, health::HealthMonitor},
    net::{
        advertised_address::ClientFacingAddress,
        buffer_pools::BufferPools,
        listener,
        peer_link::{DialPacer, Link},
    },
    observe::metrics::Metrics,
    os::postponable_timer::QuicRuntime,
    quic::{
        accept::{self, QuicAcceptor},
        duplicate_node_detection::DuplicatePeerDetector,
        join::Joiner,
    },
    simulated_network::{delay, partition::PartitionSimulator},
};

const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the shards of a process, and keeps what is needed to stop them.
pub(super) struct ShardRunner {
    pub(super) process: Arc<Process>,
    pub(super) tls: watch::Sender<FrontendTls>,
    pub(super) http: ClientFacingAddress,
    pub(super) redis: Option<ClientFacingAddress>,
    /// No shard starts while this lock is held, so none misses a reload of the certificates.
    pub(super) running: Mutex<Vec<RunningShard>>,
    /// The runtime of each configured shard, in order.
    pub(super) runtimes: Vec<Handle>,
}

/// Binds the QUIC port of the shard with these [settings](NodeConfig::for_shard).
pub(super) fn bind_shard(config: &NodeConfig) -> Result<UdpSocket, ServeError> {
    let (address, shards) = (config.listen.clone(), config.shards);
    let socket = listener::parse_address(&address).and_then(transport::bind);
    socket.map_err(|source| ServeError::BindShard { address, shards, source })
}

impl ShardRunner {
    /// Starts each shard on its own runtime. All are built before any of them dials the others.
    ///
    /// `first_socket` is the port of the first shard, if that is bound already. The port of a waiting shard
    /// stays closed, so that clients fail over immediately.
    pub(super) async fn start(
        &self,
        booted: Vec<BootedShard>,
        mut first_socket: Option<UdpSocket>,
    ) -> Result<(), ServeError> {
        let mut running = self.running.lock().await;
        let mut built = Vec::new();
        for shard in booted {
            let number = shard.joiner.me.shard;
            let socket = first_socket.take().filter(|_| number == Shard::FIRST);
            let socket = socket.map_or_else(|| bind_shard(&shard.config), Ok)?;
            let runtime = &self.runtimes[usize::from(number.get())];
            let process = self.process.clone();
            let task = runtime.spawn(async move { ShardComponents::new(shard, socket, &process) });
            built.push((runtime, task.await.expect("a panic ends the process")?));
        }
        for (runtime, components) in built {
            let _on_shard = runtime.enter();
            self.process.add_host(components.host.clone());
            running.push(components.spawn_tasks(self));
        }
        Ok(())
    }

    /// Starts each waiting shard as soon as it can, until the node fails or is told to `stop`.
    pub(super) async fn start_waiting(
        &self,
        waiting: &mut WaitingShards,
        stop: &CancellationToken,
    ) -> Result<(), ServeError> {
        loop {
            let booted = tokio::select! {
                biased;
                () = self.process.failed.cancelled() => return Ok(()),
                () = stop.cancelled() => return Ok(()),
                Some(booted) = waiting.recv() => booted?,
            };
            Box::pin(self.start(vec![booted], None)).await?;
        }
    }
}

/// All parts of a shard, before its tasks start.
struct ShardComponents {
    host: Arc<Host>,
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

fn build_quic_endpoint(
    booted: &BootedShard,
    credentials: &Credentials,
    udp: UdpSocket,
) -> Result<Endpoint, ServeError> {
    let config = &booted.config;
    let socket = QuicRuntime.wrap_udp_socket(udp).map_err(ServeError::Start)?;
    let socket = delay::wrap_socket(config, socket);
    let socket = match PartitionSimulator::from_config(config) {
        Some(cut) => cut.wrap_socket(socket),
        None => socket,
    };
    Endpoint::new_with_abstract_socket(
        booted.endpoint_keys.endpoint_config(),
        Some(accept::server_config(credentials, booted.budget)?),
        socket,
        Arc::new(QuicRuntime),
    )
    .map_err(ServeError::Start)
}

impl ShardComponents {
    /// Must be called on a thread of the shard's runtime.
    fn new(
        booted: BootedShard,
        socket: UdpSocket,
        process: &Arc<Process>,
    ) -> Result<Self, ServeError> {
        let credentials = process.credentials.load_full();
        let endpoint = build_quic_endpoint(&booted, &credentials, socket)?;
        let (config, me) = (booted.config, &booted.joiner.me);
        let cluster = credentials.identity().cluster;
        let (links, new_links) = mpsc::unbounded_channel();
        let hello = Hello::new(cluster, &me.name, booted.ring.epoch().get());
        let dialler = PeerLinkFactory { hello, links };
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
            process: process.clone(),
            split_brain: booted.split_brain,
            store: commands,
            readers,
            dialler,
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

    fn spawn_tasks(self, runner: &ShardRunner) -> RunningShard {
        let Self { host, endpoint, data_dir, links, joiner, membership_file, store, reads } = self;
        let process = &runner.process;
        let Process { tasks, ended, .. } = &**process;
        let acceptor = QuicAcceptor {
            host: host.clone(),
            me: joiner.me.id,
            peer_processes: Arc::new(DuplicatePeerDetector::new(endpoint.clone())),
            tasks: tasks.clone(),
            stop: ended.clone(),
        };
        let joiner = Arc::new(joiner);
        if host.shard() == Shard::FIRST {
            process.spawn_until_stop(joiner.clone().check_initial_members(host.clone()));
        }
        process.spawn_until_stop(joiner.clone().resend_join_periodically(host.clone()));
        process.spawn_until_stop(run_peer_links(host.clone(), joiner, links, endpoint.clone()));
        tasks.spawn(acceptor.run_accept_loop(endpoint.clone()));
        process.spawn_until_stop(host.clone().run_credential_sweep());
        let monitor = HealthMonitor {
            host: host.clone(),
            tls: runner.tls.subscribe(),
            http: runner.http.clone(),
            redis: runner.redis.clone(),
        };
        process.spawn_until_stop(monitor.run_health_checks());
        process.spawn_until_stop(run_periodic_disk_check(host.clone(), membership_file));
        let [reading, reporting, submitting, timing, writing] = [(); 5].map(|()| host.clone());
        process.spawn_until_stop(async move { reading.forward_read_results(reads).await });
        process.spawn_until_stop(async move { reporting.run_load_reporter().await });
        process.spawn_until_stop(host.clone().run_inbox());
        process.spawn_until_stop(host.clone().run_computations());
        process.spawn_until_stop(async move { submitting.submit_store_commands().await });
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
) {
    let (process, pacer) = (host.process.clone(), Arc::new(DialPacer::new()));
    while let Some(link) = links.recv().await {
        let pacer = pacer.clone();
        let joiner = joiner.clone();
        let endpoint = endpoint.clone();
        let ended = process.ended.clone();
        let host = host.clone();
        process.tasks.spawn(async move {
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
