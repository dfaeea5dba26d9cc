//! Runs a node: binds its sockets, starts its tasks, and stops them in order.
//!
//! | task | its end means |
//! |---|---|
//! | acceptor, links, timer, http | the node is stopping |
//! | a connection's reader or writer | that connection is over |
//! | completions | the store's thread has ended |
//! | the store's thread | the node is stopping, or its disk failed: exit 1 |
//!
//! Each shard runs these tasks on a runtime of its own, and starts as soon as its store is open. A panic in
//! any task, or the failure of any open store, ends the process.

use std::{
    mem,
    net::{TcpListener, UdpSocket},
    sync::Arc,
    thread,
    time::Duration,
};

use futures_util::future::join_all;
use quorate_client::{transport, transport::close};
use quorate_ring::Shard;
use quorate_runtime::message::ClientProtocol;
use quorate_view::text_formats;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    signal::unix::{Signal, SignalKind, signal},
    sync::{Mutex, watch},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    dns_cache,
    open_node::{BootedShard, NodeStartup},
    reload_credentials::{self, Reloader},
    run_shard::{RunningShard, ShardRunner, bind_shard},
    split_brain_recovery,
    waiting_shards::{self, WaitingShards},
};
use crate::{
    access::PortKind,
    config::{NodeConfig, build_info::UNOPTIMISED_WARNING, error::ServeError, files},
    front_end::{RedisPort, RedisSettings, StartRedis},
    host::{Process, memory_monitor::spawn_memory_monitor},
    http::{self, HttpFrontend},
    net::{advertised_address::ClientFacingAddress, frames::quic_close_code, listener},
    observe::{logging, traces},
    os::{clock::Clock, host_limits, random, shard_threads::spawn_for_shard},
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
/// SIGTERM or SIGINT, and aborts at a panic. Sets the umask, which also covers the engines' files.
pub fn serve_standalone(
    config: &NodeConfig,
    start_redis: StartRedis,
    verbose: bool,
) -> Result<ExitReason, ServeError> {
    quorate_store::make_new_files_private();
    logging::init(if verbose { VERBOSE_LOG_FILTER } else { LOG_FILTER });
    traces::check_otlp_compiled_in()?;
    config.validate()?;
    host_limits::check_thread_limit(config.threads_per_shard(), config.shards)?;
    if let Some(warning) = UNOPTIMISED_WARNING {
        tracing::warn!("{warning}");
    }
    let stop = StopHandle::default();
    match run(config, start_redis, None, &stop, StandaloneOrEmbedded::Standalone) {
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
/// Further shards always bind their own.
pub fn serve_embedded(
    config: &NodeConfig,
    start_redis: StartRedis,
    sockets: Option<Sockets>,
    stop: &StopHandle,
) -> Result<ExitReason, ServeError> {
    run(config, start_redis, sockets, stop, StandaloneOrEmbedded::Embedded)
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
    start_redis: StartRedis,
    sockets: Option<Sockets>,
    stop: &StopHandle,
    mode: StandaloneOrEmbedded,
) -> Result<ExitReason, ServeError> {
    let clock = Clock::start();
    let has_booted = CancellationToken::new();
    let signals = (mode == StandaloneOrEmbedded::Standalone)
        .then(|| handle_signals(stop.clone(), has_booted.clone()));
    let (_signal_runtime, hangup) = signals.transpose().map_err(ServeError::Start)?.unzip();
    config.validate()?;
    if config.shards > 1 && sockets.is_none() {
        // Only a check, before any shard is created. Ports that stay closed until the node is ready let
        // clients fail over immediately.
        drop(Sockets::bind_sockets(config)?);
        for shard in config.shard_count().iter().skip(1) {
            bind_shard(&config.for_shard(shard))?;
        }
    }
    dns_cache::restore_saved_addresses(&config.data_dir);
    let process = Arc::new(Process::new(config, clock)?);
    let _end_waiting_shards = process.ended.drop_guard_ref();
    let startup = NodeStartup::new(config, &process, &stop.gracefully)?;
    let booted = waiting_shards::boot_or_wait(startup, || {
        if mode == StandaloneOrEmbedded::Standalone {
            logging::abort_on_panic();
        }
    });
    has_booted.cancel();
    if hangup.is_some() && stop.gracefully.is_cancelled() {
        tracing::info!("stopped during startup");
        return Ok(ExitReason::Graceful);
    }
    let (booted, waiting) = booted.map_err(ServeError::reclassify_if_corrupt)?;
    let warn = |bound: &Sockets| host_limits::warn_of_small_udp_buffers(&bound.quic);
    let sockets = sockets.map_or_else(|| Sockets::bind_sockets(config).inspect(warn), Ok)?;
    let runtimes = config.shard_count().iter().map(|shard| build_runtime(config, shard));
    let runtimes = runtimes.collect::<Result<Vec<_>, _>>().map_err(ServeError::Start)?;
    let node = Server { config, start_redis, process: &process, stop, mode };
    let handles = runtimes.iter().map(|runtime| runtime.handle().clone()).collect();
    let serve = Box::pin(node.serve(booted, waiting, handles, sockets, hangup));
    let reason = match &runtimes[..] {
        [only] => only.block_on(serve),
        _ => thread::scope(|scope| {
            let served = CancellationToken::new();
            let _end_threads = served.drop_guard_ref();
            for (shard, runtime) in config.shard_count().iter().zip(&runtimes) {
                let served = served.clone().cancelled_owned();
                spawn_for_shard(scope, shard, || runtime.block_on(served))
                    .map_err(ServeError::Start)?;
            }
            runtimes[0].handle().block_on(serve)
        }),
    };
    // Shutting down a runtime ends the connections that are still open. Dropping it instead would
    // wait for a disk that hangs.
    let deadline = std::time::Instant::now() + mode.close_timeout();
    for runtime in runtimes {
        runtime.shutdown_timeout(deadline.saturating_duration_since(std::time::Instant::now()));
    }
    process.drop_hosts();
    let reason = reason?;
    tracing::info!(?reason, "stopped");
    Ok(reason)
}

fn build_runtime(config: &NodeConfig, shard: Shard) -> std::io::Result<Runtime> {
    let threads = config.threads_per_shard();
    // With a single thread, use the simpler runtime without work stealing.
    let mut builder =
        if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder
        .worker_threads(threads)
        .thread_stack_size(quorate_redis::script::RUN_STACK_BYTES)
        .thread_name(config.thread_name_of(shard))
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
        let quic = listener::parse_address(&config.listen)
            .and_then(transport::bind)
            .map_err(bind_error(&config.listen, "listen"))?;
        let listen = |address: &String, key| {
            let listener = listener::parse_address(address).and_then(listener::bind);
            listener.map_err(bind_error(address, key))
        };
        Ok(Self {
            quic,
            http: listen(&config.http, "http")?,
            redis: config.redis.as_ref().map(|at| listen(at, "redis")).transpose()?,
        })
    }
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

/// Starts and stops the shards and the front ends of a process.
struct Server<'a> {
    config: &'a NodeConfig,
    start_redis: StartRedis,
    process: &'a Arc<Process>,
    stop: &'a StopHandle,
    mode: StandaloneOrEmbedded,
}

impl Server<'_> {
    /// Runs the node until it stops. The current runtime also runs the tasks that belong to no shard.
    async fn serve(
        self,
        booted: Vec<BootedShard>,
        mut waiting: WaitingShards,
        runtimes: Vec<Handle>,
        Sockets { quic, http, redis }: Sockets,
        hangup: Option<Signal>,
    ) -> Result<ExitReason, ServeError> {
        let Self { config, process, .. } = self;
        let client_address = |listener: &TcpListener| {
            let bound = listener.local_addr().map_err(ServeError::Start)?;
            Ok::<_, ServeError>(ClientFacingAddress::new(bound, &booted[0].joiner.me.address))
        };
        let runner = Arc::new(ShardRunner {
            process: process.clone(),
            tls: watch::Sender::new(files::FrontendTls::read(config)?),
            http: client_address(&http)?,
            redis: redis.as_ref().map(client_address).transpose()?,
            running: Mutex::default(),
            runtimes,
        });
        process
            .set_revoked_tokens(reload_credentials::parse_credential_ids(&config.revoked_tokens));
        Box::pin(runner.start(booted, Some(quic))).await?;
        let http_tasks = HttpTasks::default();
        self.spawn_front_ends(http, redis, &runner, &http_tasks)?;
        if self.mode == StandaloneOrEmbedded::Standalone {
            spawn_memory_monitor(process.clone()).map_err(ServeError::Start)?;
            if let Some(file) = config.file.clone() {
                let reload = Reloader { file, shards: runner.clone() };
                process.tasks.spawn(reload.reload_on_sighup(hangup));
            }
        }
        process.spawn_until_stop(dns_cache::save_on_change(config.data_dir.clone()));
        let http_connections = process.lead().connections.limits.max_for_port(PortKind::Http);
        tracing::info!(
            name = config.name,
            memory = text_formats::format_size(process.memory_budget().total() as u64),
            listen = config.listen,
            http = config.http,
            http_connections = http_connections * process.shard_count(),
            threads = config.threads_per_shard() * process.shard_count(),
            shards = Some(config.shards).filter(|shards| *shards > 1),
            "serving"
        );
        let started = Box::pin(runner.start_waiting(&mut waiting, &self.stop.gracefully)).await;
        if started.is_err() {
            process.failed.cancel();
        }
        let (reason, deadline) = await_stop_and_drain(process, self.stop).await;
        let shards = mem::take(&mut *runner.running.lock().await);
        let eviction = process.eviction.get().cloned();
        let evicted =
            eviction.map(|why| split_brain_recovery::persist_self_eviction_reason(config, why));
        http_tasks.drain_http_connections(deadline, &self.stop.now).await;
        for shard in &shards {
            shard.endpoint.close(quic_close_code(close::SHUTDOWN), b"the node is stopping");
        }
        let idle = join_all(shards.iter().map(|shard| shard.endpoint.wait_idle()));
        let _ = timeout(CONNECTION_CLOSE_TIMEOUT, idle).await;
        process.ended.cancel();
        let closed = join_all(shards.into_iter().map(|shard| self.close_store(shard))).await;
        // A waiting shard may hold the lock of its directory.
        let given_up = async { while waiting.recv().await.is_some() {} };
        let _ = timeout(self.mode.close_timeout(), Box::pin(given_up)).await;
        started?;
        let are_closed =
            closed.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().all(|is| is);
        evicted.map_or(Ok(if are_closed { reason } else { ExitReason::Forced }), Err)
    }

    /// Starts serving the HTTP and Redis ports. The current runtime accepts connections, and all shards serve
    /// them.
    fn spawn_front_ends(
        &self,
        http: TcpListener,
        redis: Option<TcpListener>,
        shared: &ShardRunner,
        http_tasks: &HttpTasks,
    ) -> Result<(), ServeError> {
        let Self { config, process, .. } = *self;
        let listen =
            |listener| tokio::net::TcpListener::from_std(listener).map_err(ServeError::Start);
        if let Some((listener, address)) = redis.zip(shared.redis.clone()) {
            let settings = RedisSettings {
                tls: shared.tls.subscribe(),
                buckets: config.redis_database_buckets(),
                seed: u64::from_le_bytes(random::random()?),
                plaintext: config.plaintext.into(),
                multi: config.redis_multi,
                pipeline: config.redis_pipeline,
                scripts: config.redis_scripts,
                address,
            };
            let (process, listener) = (process.clone(), listen(listener)?);
            (self.start_redis)(RedisPort { process, listener, settings });
        }
        let settings = http::HttpSettings {
            allowed_hosts: config.http_allowed_hosts.clone(),
            origins: config.http_origins.clone(),
            plaintext: config.plaintext.into(),
            address: shared.http.clone(),
        };
        process.advertise_address(ClientProtocol::Http, shared.http.advertised());
        let (tasks, stop) = (http_tasks.tasks.clone(), http_tasks.stop.clone());
        let frontend =
            move |host| HttpFrontend::new(host, settings.clone(), tasks.clone(), stop.clone());
        let (tls, stop) = (shared.tls.subscribe(), http_tasks.stop.clone());
        http_tasks.tasks.spawn(http::serve(process.clone(), frontend, listen(http)?, tls, stop));
        Ok(())
    }

    /// Flushes and closes the store of a shard whose tasks have ended. Returns false if the disk hangs, and
    /// the shard's error if it has failed.
    async fn close_store(&self, shard: RunningShard) -> Result<bool, ServeError> {
        let RunningShard { host, data_dir, completing, store_thread, .. } = shard;
        host.close_store();
        let _ = timeout(self.mode.close_timeout(), host.stop_reader_threads()).await;
        // The completions task ends once the store's thread has flushed and dropped its end of the channel.
        let forced = async {
            self.stop.now.cancelled().await;
            sleep(self.mode.close_timeout()).await;
        };
        let closed = async {
            let _ = completing.await;
            // All writes are on disk now. The engine only waits for its own threads, whose reads may hang.
            let ended = async {
                while !store_thread.is_finished() {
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
        let flushed = is_closed.then(|| store_thread.join().expect("a panic ends the process"));
        let flush_failure = || Some(ServeError::store_failure(&data_dir, &flushed?.err()?));
        if let Some(error) = host.take_fatal_error().or_else(flush_failure) {
            let error = error.reclassify_if_corrupt();
            tracing::error!("{error}");
            return Err(error);
        }
        Ok(is_closed)
    }
}

/// Waits for the stop signal, and then for the requests in progress to complete. Also returns the deadline
/// for sending their responses.
async fn await_stop_and_drain(process: &Process, stop: &StopHandle) -> (ExitReason, Instant) {
    // Biased: a failed store stops the node immediately.
    tokio::select! {
        biased;
        () = process.failed.cancelled() => {
            return (ExitReason::Forced, Instant::now() + REQUESTS_TIMEOUT_AFTER_GRACE);
        }
        () = stop.gracefully.cancelled() => {}
    }
    let grace_ends = process.hosts().map(|host| host.begin_graceful_stop());
    let rejects_at = grace_ends.max().expect("a node has a shard");
    let deadline =
        (Instant::now() + REQUESTS_TIMEOUT).max(rejects_at + REQUESTS_TIMEOUT_AFTER_GRACE);
    let reason = drain(process, stop, rejects_at, deadline).await;
    (reason, deadline.min(Instant::now() + REQUESTS_TIMEOUT))
}

/// Serves until `rejects_at`, and then waits until `deadline` for the requests in progress.
async fn drain(
    process: &Process,
    stop: &StopHandle,
    rejects_at: Instant,
    deadline: Instant,
) -> ExitReason {
    let in_flight = || process.hosts().map(|host| host.requests_in_flight()).sum::<usize>();
    tracing::info!(
        in_flight = in_flight(),
        grace_seconds = (rejects_at - Instant::now()).as_secs_f32().ceil(),
        "stopping; send a second signal to exit immediately"
    );
    // The node is no longer ready, but still accepts requests, so that load balancers can notice
    // and send their requests elsewhere.
    tokio::select! {
        biased;
        () = process.failed.cancelled() => return ExitReason::Forced,
        () = stop.now.cancelled() => return ExitReason::Forced,
        () = sleep_until(rejects_at) => {}
    }
    let drained = async {
        while in_flight() != 0 {
            sleep(Duration::from_millis(5)).await;
        }
        // Give the sockets time to send the last responses.
        sleep(Duration::from_millis(20)).await;
    };
    tokio::select! {
        biased;
        () = process.failed.cancelled() => ExitReason::Forced,
        () = stop.now.cancelled() => ExitReason::Forced,
        drained = timeout_at(deadline, drained) => match drained {
            Ok(()) => ExitReason::Graceful,
            Err(_) => ExitReason::Forced,
        },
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
