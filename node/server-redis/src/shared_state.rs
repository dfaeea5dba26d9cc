//! The state that Redis connections share.
//!
//! Each shard has its own limits. Whatever one client can see of another is shared by all shards.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use quorate_redis::{key_queue::error_reply, resp::Reply};
use quorate_server::front_end::{
    ALWAYS_GRANTED_LEASE_BYTES, ByteLease, BytePool, FrontendTls, Host, MEMORY_WAIT_TIMEOUT,
    MultiKeyTransactionPolicy, PipelineOrdering, PlaintextPolicy, PortKind, Process, RedisSettings,
    count_and_build_overload_error, reserve_with_default_timeout,
};
use quorate_wire::Limit;
use tokio::{
    sync::{Semaphore, watch},
    time::sleep,
};
use tokio_util::{
    sync::{CancellationToken, WaitForCancellationFutureOwned},
    task::TaskTracker,
};

use super::{
    blocking_pop_waiters::WaitQueues, caller_identity::RedisCaller, key_queues::KeyQueues,
    key_tables::KeyTables, pubsub_channels::SubscriptionRegistry, readiness::Readiness,
    scan_cursors::ScanCursors, scripts::CompiledScripts, stats::Stats,
};

/// Key listings may use `1 / KEY_LISTING_POOL_DIVISOR` of the response pool.
const KEY_LISTING_POOL_DIVISOR: usize = 8;

/// The limit on concurrent single-key steps of all multi-key commands, beyond a few free ones per command.
/// More would be no faster, and other clients' requests would time out behind them.
const NODE_KEY_COMMANDS_IN_FLIGHT_MAX: usize = 512;

/// The state that the Redis connections of one shard share.
pub(crate) struct RedisFrontend {
    pub(super) host: Arc<Host>,
    pub(super) key_queues: Arc<KeyQueues>,
    pub(super) channels: Arc<SubscriptionRegistry>,
    pub(super) tls: watch::Receiver<FrontendTls>,
    pub(super) tasks: TaskTracker,
    pub(super) stop: CancellationToken,
    pub(super) cursors: Arc<ScanCursors>,
    pub(super) readiness: Arc<Readiness>,
    pub(super) stats: Arc<Stats>,
    scripts: Option<Arc<CompiledScripts>>,
    pub(super) wait_queues: Arc<WaitQueues>,
    /// The memory for the input of stalled connections.
    pub(super) read_ahead_pool: Arc<BytePool>,
    /// Permits for the concurrent steps of multi-key commands; see [`NODE_KEY_COMMANDS_IN_FLIGHT_MAX`].
    pub(super) step_permits: Semaphore,
    /// The memory for the pages of keys that listings are fetching.
    pub(super) page_pool: Arc<BytePool>,
    pub(super) plaintext: PlaintextPolicy,
    pub(super) multi: MultiKeyTransactionPolicy,
    pub(super) pipeline: PipelineOrdering,
    /// `SLOWLOG` hides the requests that have ended up to this time, in Unix milliseconds.
    pub(super) slowlog_reset_ms: Arc<AtomicU64>,
    last_session_id: Arc<AtomicU64>,
}

impl RedisFrontend {
    /// Returns a function that creates the front end of a shard. All its results share the node's state.
    pub(crate) fn factory(
        process: &Arc<Process>,
        settings: RedisSettings,
    ) -> impl Fn(Arc<Host>) -> Arc<Self> + use<> {
        let RedisSettings { tls, buckets, seed, address, plaintext, multi, pipeline, .. } =
            settings;
        let (tasks, stop) = (process.tasks.clone(), process.ended.clone());
        let counting = process.lead();
        let on_limit = move |limit| counting.metrics.count_rejected(limit);
        let channels = Arc::new(SubscriptionRegistry::new(process.memory_budget(), on_limit));
        let readiness = Readiness::new(process.lead(), buckets.clone(), address, stop.clone());
        let stats = Arc::new(Stats::new(seed));
        let scripts = settings.scripts.then(|| Arc::new(CompiledScripts::new()));
        let wait_queues = Arc::new(WaitQueues::new());
        let cursors = Arc::new(ScanCursors::new());
        let tables = Arc::new(KeyTables::new(process));
        let [slowlog_reset_ms, last_session_id] = [0, 0].map(AtomicU64::new).map(Arc::new);
        move |host: Arc<Host>| {
            Arc::new(Self {
                channels: channels.clone(),
                readiness: Arc::new(readiness.for_shard(host.clone())),
                stats: stats.clone(),
                scripts: scripts.clone(),
                wait_queues: wait_queues.clone(),
                read_ahead_pool: BytePool::new(host.buffers.budget.redis_pipeline_bytes()),
                step_permits: Semaphore::new(NODE_KEY_COMMANDS_IN_FLIGHT_MAX),
                page_pool: host.buffers.responses.sub_pool(KEY_LISTING_POOL_DIVISOR),
                plaintext,
                multi,
                pipeline,
                key_queues: Arc::new(KeyQueues::new(
                    host.clone(),
                    tasks.clone(),
                    tables.clone(),
                    buckets.clone(),
                    seed ^ host.shard_index() as u64,
                )),
                host,
                tls: tls.clone(),
                tasks: tasks.clone(),
                stop: stop.clone(),
                cursors: cursors.clone(),
                slowlog_reset_ms: slowlog_reset_ms.clone(),
                last_session_id: last_session_id.clone(),
            })
        }
    }

    /// Returns the compiled scripts, or an error if the node runs none.
    pub(super) fn script_cache(&self) -> Result<&CompiledScripts, Reply> {
        let message =
            "scripts are switched off by redis_scripts = false in node.toml; nothing was applied";
        self.scripts.as_deref().ok_or_else(|| Reply::error(message))
    }

    /// The maximum bytes of pending commands, or of their estimated replies, on one connection.
    pub(super) fn pipeline_bytes_max(&self) -> usize {
        let budget = self.host.buffers.budget;
        budget.client_receive_window(self.host.connections.authenticated_count(PortKind::Redis))
    }

    /// The maximum bytes of the reply to a command on many keys.
    pub(super) fn reply_bytes_max(&self) -> usize {
        self.host.buffers.responses.max() / 2
    }

    /// Call before growing a reply that is assembled from many requests. A large reply waits while the
    /// response pool is full, and fails after a timeout.
    pub(super) async fn await_reply_memory(
        &self,
        caller: &RedisCaller,
        lease: &ByteLease,
    ) -> Result<(), Reply> {
        let responses = &self.host.buffers.responses.sub_pool_for_user(&caller.user);
        if ALWAYS_GRANTED_LEASE_BYTES < lease.bytes() && responses.is_full() {
            let reserved = reserve_with_default_timeout(responses, lease.bytes()).await;
            reserved.ok_or_else(|| self.no_memory_error())?;
        }
        Ok(())
    }

    /// Completes on a likely memory deadlock: after a delay, the response pool is full and the caller `holds`
    /// part of it. Commands that hold values while waiting for more block each other and all other requests,
    /// so they must fail before those requests are rejected.
    pub(super) async fn detect_memory_deadlock(
        &self,
        caller: &RedisCaller,
        holds: impl Fn() -> bool,
    ) {
        loop {
            sleep(MEMORY_WAIT_TIMEOUT / 4).await;
            if self.host.buffers.responses.sub_pool_for_user(&caller.user).is_full() && holds() {
                return;
            }
        }
    }

    /// Counts and returns the error for a reply that does not fit into memory.
    pub(super) fn no_memory_error(&self) -> Reply {
        error_reply(&count_and_build_overload_error(Limit::AnswerBytes, &self.host.metrics))
    }

    /// Fails if a reply that is put together from many requests has become too large.
    pub(super) fn check_reply_size(&self, bytes: usize) -> Result<(), Reply> {
        if bytes <= self.reply_bytes_max() {
            return Ok(());
        }
        self.host.metrics.count_rejected(Limit::AnswerBytes);
        let most = self.reply_bytes_max() >> 20;
        Err(Reply::error(&format!(
            "the reply would exceed {most} MiB; ask for less at a time, or use SCAN"
        )))
    }

    /// Completes when the connections that are open now have to close: the node stops, is drained, or
    /// has lost its quorum. A connection makes this future once, so that it misses none of these.
    pub(super) fn wait_for_close_signal(&self) -> WaitForCancellationFutureOwned {
        self.readiness.close_connections_signal().cancelled_owned()
    }

    pub(super) fn next_session_id(&self) -> u64 {
        self.last_session_id.fetch_add(1, Ordering::Relaxed) + 1
    }
}
