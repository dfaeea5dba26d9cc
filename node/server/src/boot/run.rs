//! Runs a node: binds its sockets, starts its tasks, and stops them in order.
//!
//! | task | its end means |
//! |---|---|
//! | acceptor, links, timer, http | the node is stopping |
//! | a connection's reader or writer | that connection is over |
//! | completions | the store's thread has ended |
//! | the store's thread | the node is stopping, or its disk failed: exit 1 |
//!
//! A panic in any of these tasks ends the process.

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    sync::Arc,
    time::Duration,
};

use quinn::{Endpoint, Runtime as _};
use quorate_client::{transport, transport::close};
use quorate_ring::NodeId;
use quorate_wire::Hello;
use tokio::{
    runtime::{Builder, Runtime},
    signal::unix::{Signal, SignalKind, signal},
    sync::{Notify, Semaphore, mpsc, watch},
    task::{JoinHandle, spawn_blocking},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    dns_cache,
    membership_file::MembershipFile,
    open_node::{self, BootedNode},
    reload_credentials::{self, Reloader},
    split_brain_recovery,
};
use crate::{
    access::{ConnectionRegistry, PortKind},
    config::{NodeConfig, build_info::UNOPTIMISED_WARNING, error::ServeError, files},
    disk::{
        reader_threads::{ReadResult, StoreReaderPools},
        store_thread::{self, StoreJoinHandle, StoreThread},
        watchdog::Watchdog,
    },
    host::{
        DiskMonitor, Host, HostDependencies, PeerLinkFactory, health::HealthMonitor, memory_monitor,
    },
    http::{self, HttpFrontend},
    net::{
        advertised_address,
        buffer_pools::BufferPools,
        frames::quic_close_code,
        listener,
        peer_link::{CONCURRENT_REDIALS_MAX, Link},
    },
    observe::{logging, metrics::Metrics, traces},
    os::{clock::Clock, host_limits, postponable_timer::QuicRuntime, random},
    quic::{
        accept::{self, QuicAcceptor},
        duplicate_node_detection::DuplicatePeerDetector,
        join::Joiner,
    },
    redis::{self, RedisFrontend},
    simulated_network::{delay, partition::PartitionSimulator},
    view::text_formats,
};

const LOG_FILTER: &str = "info,fjall=warn,lsm_tree=warn";
const VERBOSE_LOG_FILTER: &str =
    "info,fjall=warn,lsm_tree=warn,quorate_server=debug,quorate_client=debug";
/// How long a stopping node waits for the threads of its store.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// A graceful stop waits for requests in progress until this long after its signal. With the remaining steps,
/// that is less than the ten seconds after which container runtimes kill a process.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(8);
/// The least time for requests in progress after `drain_grace` has ended.
const REQUESTS_TIMEOUT_AFTER_GRACE: Duration = Duration::from_secs(3);
/// How long a node that is told to stop during startup may take to reach the end of it.
const STARTUP_STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a graceful stop waits for peers and clients to learn that their connections are closed.
const CONNECTION_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How a node stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// The node completed all requests in progress.
    Graceful,
    /// A second signal or a timeout stopped the node before it had completed all requests.
    Forced,
}

/// Stops a node from within its process, as signals do.
#[derive(Clone, Debug, Default)]
pub struct StopHandle {
    gracefully: CancellationToken,
    now: CancellationToken,
}

impl StopHandle {
    /// Makes the node finish the requests in progress, and then stop.
    pub fn stop_gracefully(&self) {
        self.gracefully.cancel();
    }

    /// Stops the node immediately, without finishing the requests in progress.
    pub fn stop_immediately(&self) {
        self.gracefully.cancel();
        self.now.cancel();
    }
}

/// Runs a node as this process. Logs to standard error (debug lines too if `verbose`), stops at
/// SIGTERM or SIGINT, and aborts at a panic.
pub fn serve_standalone(config: &NodeConfig, verbose: bool) -> Result<ExitReason, ServeError> {
    logging::init(if verbose { VERBOSE_LOG_FILTER } else { LOG_FILTER });
    traces::check_otlp_compiled_in()?;
    config.validate()?;
    host_limits::check_thread_limit(config.thread_count())?;
    if let Some(warning) = UNOPTIMISED_WARNING {
        tracing::warn!("{warning}");
    }
    let stop = StopHandle::default();
    match run(config, None, &stop, StandaloneOrEmbedded::Standalone) {
        // The caller would restart the node, although the operator has asked it to stop.
        Err(error) if error.is_fixed_by_restart() && stop.gracefully.is_cancelled() => {
            tracing::warn!(%error, "stopped; the node recovers at its next start");
            Ok(ExitReason::Forced)
        }
        result => result,
    }
}

/// Runs a node inside the caller's process, and blocks until `stop` is triggered. The caller handles panics,
/// and must not let the node continue after one. Without `sockets`, the node binds the configured addresses.
pub fn serve_embedded(
    config: &NodeConfig,
    sockets: Option<Sockets>,
    stop: &StopHandle,
) -> Result<ExitReason, ServeError> {
    run(config, sockets, stop, StandaloneOrEmbedded::Embedded)
}

/// Whether the node has the process to itself. Only then may it handle signals and panics.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StandaloneOrEmbedded {
    Standalone,
    Embedded,
}

impl StandaloneOrEmbedded {
    /// How long a stopping node waits for a thread that uses the disk. An embedded node waits longer: its
    /// process continues, and needs the data directory unlocked.
    const fn close_timeout(self) -> Duration {
        match self {
            Self::Standalone => CONNECTION_CLOSE_TIMEOUT,
            Self::Embedded => STOP_TIMEOUT,
        }
    }
}

fn run(
    config: &NodeConfig,
    sockets: Option<Sockets>,
    stop: &StopHandle,
    process: StandaloneOrEmbedded,
) -> Result<ExitReason, ServeError> {
    let clock = Clock::start();
    let has_booted = CancellationToken::new();
    let signals = (process == StandaloneOrEmbedded::Standalone)
        .then(|| handle_signals(stop.clone(), has_booted.clone()));
    let (_signal_runtime, hangup) = signals.transpose().map_err(ServeError::Start)?.unzip();
    dns_cache::restore_saved_addresses(&config.data_dir);
    let booted = open_node::boot(config, clock, &stop.gracefully, || {
        if process == StandaloneOrEmbedded::Standalone {
            logging::abort_on_panic();
        }
    });
    has_booted.cancel();
    if hangup.is_some() && stop.gracefully.is_cancelled() {
        tracing::info!("stopped during startup");
        return Ok(ExitReason::Graceful);
    }
    let booted = booted.map_err(ServeError::reclassify_if_corrupt)?;
    let sockets = sockets.map_or_else(|| Sockets::bind_sockets(config), Ok)?;
    let runtime = build_runtime(config.thread_count()).map_err(ServeError::Start)?;
    let reason =
        runtime.block_on(Box::pin(run_node(config, booted, sockets, clock, stop, process, hangup)));
    // Shutting down the runtime ends the connections that are still open. Dropping it instead would
    // wait for a disk that hangs.
    runtime.shutdown_timeout(process.close_timeout());
    let reason = reason?;
    tracing::info!(?reason, "stopped");
    Ok(reason)
}

fn build_runtime(threads: usize) -> std::io::Result<Runtime> {
    // With a single thread, use the simpler runtime without work stealing.
    let mut builder =
        if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder
        .worker_threads(threads)
        .thread_stack_size(quorate_redis::script::RUN_STACK_BYTES)
        .thread_name("node")
        .enable_all()
        .build()
}

/// The sockets of a node, bound to its configured addresses before it sends anything.
#[derive(Debug)]
pub struct Sockets {
    /// The socket for `listen`.
    pub quic: UdpSocket,
    /// The non-blocking listener for `http`.
    pub http: TcpListener,
    /// The non-blocking listener for `redis`, if that is set.
    pub redis: Option<TcpListener>,
}

impl Sockets {
    fn bind_sockets(config: &NodeConfig) -> Result<Self, ServeError> {
        let bind_error = |address: &str, key| {
            let address = address.to_owned();
            move |source| ServeError::Bind { address, key, source }
        };
        let parse = |address: &str| {
            let parsed = address.parse::<SocketAddr>();
            parsed.map(listener::with_ipv4_fallback).map_err(std::io::Error::other)
        };
        let quic = parse(&config.listen)
            .and_then(transport::bind)
            .map_err(bind_error(&config.listen, "listen"))?;
        host_limits::warn_of_small_udp_buffers(&quic);
        let listen = |address: &String, key| {
            let listener = parse(address).and_then(listener::bind);
            listener.map_err(bind_error(address, key))
        };
        Ok(Self {
            quic,
            http: listen(&config.http, "http")?,
            redis: config.redis.as_ref().map(|at| listen(at, "redis")).transpose()?,
        })
    }
}

/// All parts of a running node, before its tasks start.
struct ServerComponents {
    host: Arc<Host>,
    endpoint: Endpoint,
    http: tokio::net::TcpListener,
    redis: Option<(tokio::net::TcpListener, redis::RedisSettings)>,
    public_tls: watch::Sender<files::FrontendTls>,
    http_settings: http::HttpSettings,
    links: mpsc::UnboundedReceiver<Arc<Link>>,
    joiner: Joiner,
    me: NodeId,
    membership_file: MembershipFile,
    store: StoreThread,
    reads: mpsc::Receiver<Vec<ReadResult>>,
}

/// The tasks of the HTTP port. They stop first, while the node can still produce their pending responses.
#[derive(Default)]
struct HttpTasks {
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl HttpTasks {
    /// Lets every connection finish its accepted requests, and waits until all have closed. From `deadline`
    /// on, or once `force` is cancelled, waits for at most `CONNECTION_CLOSE_TIMEOUT`.
    async fn drain_http_connections(&self, deadline: Instant, force: &CancellationToken) {
        self.stop.cancel();
        self.tasks.close();
        // This times out only if a client does not read its response.
        force.run_until_cancelled(timeout_at(deadline, self.tasks.wait())).await;
        let _ = timeout(CONNECTION_CLOSE_TIMEOUT, self.tasks.wait()).await;
    }
}

async fn run_node(
    config: &NodeConfig,
    booted: BootedNode,
    sockets: Sockets,
    clock: Clock,
    stop: &StopHandle,
    process: StandaloneOrEmbedded,
    hangup: Option<Signal>,
) -> Result<ExitReason, ServeError> {
    let server = build_server(config, booted, sockets, clock)?;
    let host = server.host.clone();
    let endpoint = server.endpoint.clone();
    let tasks = TaskTracker::new();
    let ended = CancellationToken::new();
    if process == StandaloneOrEmbedded::Standalone {
        let buffers = &host.buffers;
        let pools = [&buffers.requests, &buffers.responses, &buffers.reads].map(Arc::clone);
        memory_monitor::spawn_memory_monitor(
            buffers.budget.total(),
            pools,
            host.connections.clone(),
        )
        .map_err(ServeError::Start)?;
        if let Some(file) = config.file.clone() {
            let reload = Reloader {
                file,
                name: config.name.clone(),
                host: host.clone(),
                endpoint: endpoint.clone(),
                public_tls: server.public_tls.clone(),
            };
            tasks.spawn(reload.reload_on_sighup(hangup, ended.clone()));
        }
    }
    let saving = dns_cache::save_on_change(config.data_dir.clone());
    tasks.spawn(ended.clone().run_until_cancelled_owned(saving));
    let http_tasks = HttpTasks::default();
    let (completing, thread) = server.spawn_tasks(&tasks, &http_tasks, &ended);
    tracing::info!(
        name = config.name,
        memory = text_formats::format_size(host.buffers.budget.total() as u64),
        listen = config.listen,
        http = config.http,
        http_connections = host.connections.limits.max_for_port(PortKind::Http),
        threads = config.thread_count(),
        "serving"
    );
    let (reason, deadline) = await_stop_and_drain(&host, stop).await;
    let eviction = host.process.eviction_reason();
    let evicted =
        eviction.map(|why| split_brain_recovery::persist_self_eviction_reason(config, why));
    http_tasks.drain_http_connections(deadline, &stop.now).await;
    endpoint.close(quic_close_code(close::SHUTDOWN), b"the node is stopping");
    let _ = timeout(CONNECTION_CLOSE_TIMEOUT, endpoint.wait_idle()).await;
    ended.cancel();
    host.close_store();
    let _ = timeout(process.close_timeout(), host.stop_reader_threads()).await;
    // The completions task ends once the store's thread has flushed and dropped its end of the channel.
    let forced = async {
        stop.now.cancelled().await;
        sleep(process.close_timeout()).await;
    };
    let closed = async {
        let _ = completing.await;
        // All writes are on disk now. The engine only waits for its own threads, whose reads may hang.
        let ended = async {
            while !thread.is_finished() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(STOP_TIMEOUT, ended).await.is_ok()
    };
    let is_closed = tokio::select! {
        biased;
        is_closed = closed => is_closed,
        () = forced => false,
    };
    if !is_closed {
        tracing::warn!("the disk is slow or hung; stopping without closing the store");
    }
    if let Some(tracer) = &host.tracer {
        // Blocking briefly is harmless here, because all requests have ended.
        tracer.close();
    }
    let flushed = is_closed.then(|| thread.join().expect("a panic ends the process"));
    let flush_failure = || Some(ServeError::store_failure(&config.data_dir, &flushed?.err()?));
    if let Some(error) = host.take_fatal_error().or_else(flush_failure) {
        let error = error.reclassify_if_corrupt();
        tracing::error!("{error}");
        return Err(error);
    }
    evicted.map_or(Ok(if is_closed { reason } else { ExitReason::Forced }), Err)
}

fn build_quic_endpoint(
    config: &NodeConfig,
    booted: &BootedNode,
    udp: UdpSocket,
) -> Result<Endpoint, ServeError> {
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

fn build_server(
    config: &NodeConfig,
    booted: BootedNode,
    sockets: Sockets,
    clock: Clock,
) -> Result<ServerComponents, ServeError> {
    let endpoint = build_quic_endpoint(config, &booted, sockets.quic)?;
    let http = tokio::net::TcpListener::from_std(sockets.http).map_err(ServeError::Start)?;
    let (public_tls, tls) = watch::channel(files::FrontendTls::read(config)?);
    let member = config.own_ring_member();
    let member = member.map_err(|error| ServeError::invalid_config(&error))?;
    let http_bound = http.local_addr().map_err(ServeError::Start)?;
    let redis = match sockets.redis {
        Some(listener) => {
            let bound = listener.local_addr().map_err(ServeError::Start)?;
            let address = advertised_address::ClientFacingAddress::new(bound, &member.address);
            let listener = tokio::net::TcpListener::from_std(listener);
            let buckets = config.redis_database_buckets();
            let seed = u64::from_le_bytes(random::random()?);
            Some((
                listener.map_err(ServeError::Start)?,
                redis::RedisSettings {
                    tls,
                    buckets,
                    seed,
                    plaintext: config.plaintext.into(),
                    multi: config.redis_multi,
                    pipeline: config.redis_pipeline,
                    scripts: config.redis_scripts,
                    address,
                },
            ))
        }
        None => None,
    };
    let cluster = booted.credentials.identity().cluster;
    let (links, new_links) = mpsc::unbounded_channel();
    let dialler = PeerLinkFactory {
        hello: Hello::new(cluster, &config.name, booted.ring.epoch().get()),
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
        clock,
        metrics,
        buffers,
        connections: ConnectionRegistry::new(booted.connection_limits),
        cluster,
        name: config.name.clone(),
        site: booted.site,
        disk: DiskMonitor {
            dir: config.data_dir.clone(),
            free_min: config.disk_free_min.0,
            checked: Notify::new(),
            watchdog,
            commit_watchdog,
        },
    }));
    host.set_revoked_tokens(reload_credentials::parse_credential_ids(&config.revoked_tokens));
    Ok(ServerComponents {
        host,
        endpoint,
        http,
        redis,
        public_tls,
        http_settings: http::HttpSettings {
            allowed_hosts: config.http_allowed_hosts.clone(),
            origins: config.http_origins.clone(),
            plaintext: config.plaintext.into(),
            address: advertised_address::ClientFacingAddress::new(http_bound, &member.address),
        },
        links: new_links,
        joiner: booted.joiner,
        me: booted.me,
        membership_file: booted.membership_file,
        store,
        reads,
    })
}

impl ServerComponents {
    /// Starts every task. Returns the handles of the two that must end last: the store's thread, and
    /// the task that passes its results to the node.
    fn spawn_tasks(
        self,
        tasks: &TaskTracker,
        http_tasks: &HttpTasks,
        ended: &CancellationToken,
    ) -> (JoinHandle<()>, StoreJoinHandle) {
        let host = self.host;
        let joiner = Arc::new(self.joiner);
        let running = run_peer_links(
            host.clone(),
            joiner.clone(),
            self.links,
            self.endpoint.clone(),
            tasks.clone(),
            ended.clone(),
        );
        tasks.spawn(running);
        let checking = joiner.clone().check_initial_members(host.clone());
        tasks.spawn(ended.clone().run_until_cancelled_owned(checking));
        tasks.spawn(joiner.resend_join_periodically(host.clone(), ended.clone()));
        let acceptor = QuicAcceptor {
            host: host.clone(),
            me: self.me,
            peer_processes: Arc::new(DuplicatePeerDetector::new(self.endpoint.clone())),
            tasks: tasks.clone(),
            stop: ended.clone(),
        };
        tasks.spawn(acceptor.run_accept_loop(self.endpoint));
        tasks.spawn(ended.clone().run_until_cancelled_owned(host.clone().run_credential_sweep()));
        let monitor = HealthMonitor {
            host: host.clone(),
            tls: self.public_tls.subscribe(),
            http: self.http_settings.address.clone(),
            redis: self.redis.as_ref().map(|(_, redis)| redis.address.clone()),
        };
        tasks.spawn(ended.clone().run_until_cancelled_owned(monitor.run_health_checks()));
        if let Some((listener, settings)) = self.redis {
            let frontend = RedisFrontend::new(host.clone(), settings, tasks.clone(), ended.clone());
            tasks.spawn(redis::serve(Arc::new(frontend), listener));
        }
        let web = HttpFrontend::new(
            host.clone(),
            self.http_settings,
            http_tasks.tasks.clone(),
            http_tasks.stop.clone(),
        );
        http_tasks.tasks.spawn(http::serve(web, self.http, self.public_tls.subscribe()));
        tasks.spawn(run_periodic_disk_check(host.clone(), self.membership_file, ended.clone()));
        let reading = host.clone();
        let stop = ended.clone();
        tasks.spawn(async move {
            stop.run_until_cancelled(reading.forward_read_results(self.reads)).await
        });
        let reporting = host.clone();
        let stop = ended.clone();
        tasks.spawn(async move { stop.run_until_cancelled(reporting.run_load_reporter()).await });
        tasks.spawn(ended.clone().run_until_cancelled_owned(host.clone().run_inbox()));
        tasks.spawn(ended.clone().run_until_cancelled_owned(host.clone().run_computations()));
        let submitting = host.clone();
        let stop = ended.clone();
        tasks.spawn(
            async move { stop.run_until_cancelled(submitting.submit_store_commands()).await },
        );
        let timing = host.clone();
        let ended = ended.clone();
        tasks.spawn(async move { timing.run_node_timer(ended).await });
        let completions = self.store.completions;
        let completing = tasks.spawn(async move { host.forward_write_results(completions).await });
        (completing, self.store.thread)
    }
}

/// Runs every link to a peer, until a newer link replaces it or the node stops.
async fn run_peer_links(
    host: Arc<Host>,
    joiner: Arc<Joiner>,
    mut links: mpsc::UnboundedReceiver<Arc<Link>>,
    endpoint: Endpoint,
    tasks: TaskTracker,
    ended: CancellationToken,
) {
    let redials = Arc::new(Semaphore::new(CONCURRENT_REDIALS_MAX));
    while let Some(Some(link)) = ended.run_until_cancelled(links.recv()).await {
        let redials = redials.clone();
        let joiner = joiner.clone();
        let endpoint = endpoint.clone();
        let ended = ended.clone();
        let host = host.clone();
        tasks.spawn(async move {
            let make_hello = |name: &str| host.build_peer_hello(name);
            // Biased: stopping comes first.
            tokio::select! {
                biased;
                () = ended.cancelled() => {}
                () = link.wait_until_replaced() => {}
                () = host.stop_if_rejected_as_clone(&link) => {}
                () = link.maintain_connection(endpoint, &redials, make_hello, |peer| {
                    host.check_expiry_and_revocation(peer)
                }) => {}
                () = joiner.fetch_config_on_removal(&host, &link) => {}
            }
        });
    }
}

/// Waits for the stop signal, and then for the requests in progress to complete. Also returns the deadline
/// for sending their responses.
async fn await_stop_and_drain(host: &Host, stop: &StopHandle) -> (ExitReason, Instant) {
    // Biased: a failed store stops the node immediately.
    tokio::select! {
        biased;
        () = host.failed.cancelled() => {
            return (ExitReason::Forced, Instant::now() + REQUESTS_TIMEOUT_AFTER_GRACE);
        }
        () = stop.gracefully.cancelled() => {}
    }
    let rejects_at = host.begin_graceful_stop();
    let deadline =
        (Instant::now() + REQUESTS_TIMEOUT).max(rejects_at + REQUESTS_TIMEOUT_AFTER_GRACE);
    let reason = drain(host, stop, rejects_at, deadline).await;
    (reason, deadline.min(Instant::now() + REQUESTS_TIMEOUT))
}

/// Serves until `rejects_at`, and then waits until `deadline` for the requests in progress.
async fn drain(
    host: &Host,
    stop: &StopHandle,
    rejects_at: Instant,
    deadline: Instant,
) -> ExitReason {
    tracing::info!(
        in_flight = host.requests_in_flight(),
        grace_seconds = (rejects_at - Instant::now()).as_secs_f32().ceil(),
        "stopping; send a second signal to exit immediately"
    );
    // The node is no longer ready, but still accepts requests, so that load balancers can notice
    // and send their requests elsewhere.
    tokio::select! {
        biased;
        () = host.failed.cancelled() => return ExitReason::Forced,
        () = stop.now.cancelled() => return ExitReason::Forced,
        () = sleep_until(rejects_at) => {}
    }
    let drained = async {
        while host.requests_in_flight() != 0 {
            sleep(Duration::from_millis(5)).await;
        }
        // Give the sockets time to send the last responses.
        sleep(Duration::from_millis(20)).await;
    };
    tokio::select! {
        biased;
        () = host.failed.cancelled() => ExitReason::Forced,
        () = stop.now.cancelled() => ExitReason::Forced,
        drained = timeout_at(deadline, drained) => match drained {
            Ok(()) => ExitReason::Graceful,
            Err(_) => ExitReason::Forced,
        },
    }
}

async fn run_periodic_disk_check(
    host: Arc<Host>,
    mut membership_file: MembershipFile,
    ended: CancellationToken,
) {
    let clock = host.clock;
    while !ended.is_cancelled() {
        let host = host.clone();
        // Check the disk on a blocking thread, so that a hanging disk cannot stall requests.
        let check = spawn_blocking(move || {
            host.report_host_status_to_node(host.check_disk_and_compact_if_due());
            if let Some(others) = host.peer_addresses() {
                membership_file.save(&others);
            }
            membership_file
        });
        let Some(Ok(checked)) = ended.run_until_cancelled(check).await else {
            return;
        };
        membership_file = checked;
        ended.run_until_cancelled(clock.sleep_until_next_tick(DISK_CHECK_INTERVAL)).await;
    }
}

/// Handles SIGTERM and SIGINT while the returned runtime lives, and passes SIGHUP to the returned stream. The
/// first signal stops the node gracefully, the second immediately.
fn handle_signals(
    stop: StopHandle,
    has_booted: CancellationToken,
) -> std::io::Result<(Runtime, Signal)> {
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).thread_name("signals").enable_all().build()?;
    let listen = |kind| runtime.block_on(async { signal(kind) });
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let hangup = listen(SignalKind::hangup())?;
    let stopping = stop.gracefully.clone();
    runtime.spawn(async move {
        for then in [StopHandle::stop_gracefully, StopHandle::stop_immediately] {
            tokio::select! {
                biased;
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            then(&stop);
        }
    });
    // Opening the store and joining block for a long time. A node tolerates being killed in both.
    runtime.spawn(async move {
        stopping.cancelled().await;
        if timeout(STARTUP_STOP_TIMEOUT, has_booted.cancelled()).await.is_err() {
            tracing::info!("stopped during startup");
            logging::flush();
            std::process::exit(0);
        }
    });
    Ok((runtime, hangup))
}
