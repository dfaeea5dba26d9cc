//! The connection to a cluster, and its builder.

use std::{fmt, io, mem, sync::Arc, time::Duration};

use quorate_wire::{ErrorBody, ErrorCode, Limit, Request, Response, TraceParent};
use tokio::{
    runtime::Handle,
    time::{Instant, timeout_at},
};
use tracing::{Instrument as _, field};

use crate::{
    connection::io_runtime::IoRuntime,
    contexts_and_ids::OpId,
    error::ConnectError,
    policy::backpressure::OperationTimeout,
    profile::Profile,
    routing::{
        connection_pool::{ClientSettings, Pool},
        retry_loop::{self, Idempotency},
        stats::Stats,
    },
    tls::{Certificates, TlsError},
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_IN_FLIGHT_MAX: usize = 256;
/// The upper limit of all timeouts, so that a timeout such as `Duration::MAX` cannot overflow a deadline.
const TIMEOUT_MAX: Duration = Duration::from_hours(30 * 24);

/// A connection to a cluster. Clones are cheap and share their connections; dropping the last clone
/// closes them. Its operations run in any tokio runtime that has timers.
#[derive(Clone)]
pub struct Client {
    pub(crate) pool: Arc<Pool>,
    timeout: OperationTimeout,
    /// True if this clone bypasses the admission queue, because its operation has a permit or needs none.
    pub(crate) skips_queue: bool,
    /// True if even an explicit timeout does not end a request while its connection is moving data.
    pub(crate) outlasts_transfers: bool,
    /// A bucket precondition to attach to every write. Set only in clones that write to a single bucket.
    pub(crate) write_guard: Option<quorate_wire::WriteGuard>,
}

/// Every handle and builder contains a client, so this keeps the output of all of them short.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Client({:?})", self.pool)
    }
}

/// The settings of a client that is not yet connected.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example() -> Result<(), ConnectError> {
/// let profile = Profile::load("quorate-dev/client.toml")?;
/// let client = Client::builder(&profile).timeout(std::time::Duration::from_secs(1)).connect().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "nothing is connected until `connect` is called"]
pub struct ClientBuilder {
    pub(crate) settings: ClientSettings,
    runtime: Option<Handle>,
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClientBuilder({:?})", self.settings)
    }
}

impl ClientBuilder {
    /// Sets the timeout of connecting, and the default timeout of each operation with all its retries.
    ///
    /// The default of five seconds exceeds the two seconds that nodes need to detect a failure. With less,
    /// more writes have an unknown outcome when a node dies. Timeouts are capped at 30 days.
    ///
    /// An explicit timeout, set here or per operation, includes the time in the client's queue and on the
    /// network. The default timeout excludes both: a queued operation fails only if the cluster serves
    /// nothing for five seconds, and a request on a [slow link](crate#slow-links) only if no data moves for
    /// that long.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = OperationTimeout::Explicit(timeout.min(TIMEOUT_MAX));
        self
    }

    /// Sets the maximum number of operations in flight: at least 1, and 256 by default. Others are queued. A
    /// write takes one extra slot per 32 KiB of its value. Long polls and feeds do not count.
    pub const fn max_in_flight(mut self, operations: usize) -> Self {
        self.settings.in_flight_max = operations;
        self
    }

    /// Sets whether the client uses all nodes of its site, which is the default. With `false` it dials only
    /// the addresses of the profile, for example those of a proxy.
    pub const fn discover(mut self, discover: bool) -> Self {
        self.settings.discovers_nodes = discover;
        self
    }

    /// Sends the first few requests over the first connection, as long as its node serves them. For a program
    /// that ends after these, another handshake would cost the cluster more than forwarding them does.
    #[doc(hidden)]
    pub const fn short_lived(mut self) -> Self {
        self.settings.is_short_lived = true;
        self
    }

    /// Runs the connections on this runtime instead of a dedicated thread, saving two thread switches per
    /// request. Locks are not renewed while the runtime is blocked, and its shutdown closes the client.
    pub fn runtime(mut self, runtime: Handle) -> Self {
        self.runtime = Some(runtime);
        self
    }

    /// Sends every request to the node at this `HOST:PORT`. The client then fails whenever that node
    /// does, so this is for tests and diagnosis.
    pub fn pin(mut self, node: impl Into<String>) -> Self {
        self.settings.pinned_node = Some(node.into());
        self
    }

    /// Sets the site whose nodes the client uses, instead of the profile's [`site`](Profile::site).
    ///
    /// A client never fails over to another site, even if all local nodes are down. Another site may lack the
    /// client's latest writes, so reads could return older data.
    pub fn site(mut self, site: impl Into<String>) -> Self {
        self.settings.profile.site = Some(site.into());
        self
    }

    /// Makes requests a part of the application's distributed traces, as a `traceparent` header does in HTTP.
    ///
    /// The client calls `current_span` in the caller's task, each time it sends a request. It should return
    /// the current span if that is sampled, and otherwise `None`. Nodes that export traces then add their
    /// spans below it; other nodes are sent nothing. With the crate `tracing-opentelemetry`:
    ///
    /// ```text
    /// Client::builder(&profile).trace_parent(|| {
    ///     let context = tracing::Span::current().context();
    ///     let span = context.span().span_context().clone();
    ///     let parent = TraceParent::from_bytes(span.trace_id().to_bytes(), span.span_id().to_bytes());
    ///     span.is_sampled().then_some(parent)
    /// })
    /// ```
    pub fn trace_parent(
        mut self,
        current_span: impl Fn() -> Option<TraceParent> + Send + Sync + 'static,
    ) -> Self {
        self.settings.trace_source = Some(Arc::new(current_span));
        self
    }

    /// Connects to the first node of the profile that responds, and learns the ring from it.
    ///
    /// # Errors
    ///
    /// If the certificates cannot be read or are rejected, or no node responds within the timeout. Also if
    /// the nodes are not in the client's site.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let runtime = self.io_runtime()?;
        self.connect_on_runtime(&runtime).await
    }

    /// Returns a client immediately, even if the cluster is down, and connects in the background.
    ///
    /// Operations wait for the connection until their timeout. They then fail as
    /// [`Unavailable`](crate::ErrorCode::Unavailable), with the reason, and were not applied. If the nodes
    /// reject the certificate or are in another site, operations fail without waiting. The client keeps
    /// trying in either case. This method needs no async runtime.
    ///
    /// # Errors
    ///
    /// If the certificates cannot be read, the profile lists no nodes, or no socket can be opened.
    pub fn connect_lazy(self) -> Result<Client, ConnectError> {
        let (runtime, timeout) = (self.io_runtime()?, self.settings.timeout);
        Ok(Client::new(Pool::connect_lazy(self.settings, &runtime)?, timeout))
    }

    pub(crate) fn io_runtime(&self) -> io::Result<IoRuntime> {
        match &self.runtime {
            Some(handle) => Ok(IoRuntime::from_handle(handle.clone())),
            None => IoRuntime::start(),
        }
    }

    pub(crate) async fn connect_on_runtime(
        self,
        runtime: &IoRuntime,
    ) -> Result<Client, ConnectError> {
        let timeout = self.settings.timeout;
        let connecting = Box::pin(Pool::connect(self.settings, runtime.clone()));
        let pool = runtime.spawn_and_wait(connecting).await.map_err(io::Error::from)??;
        Ok(Client::new(pool, timeout))
    }
}

impl Client {
    const fn new(pool: Arc<Pool>, timeout: OperationTimeout) -> Self {
        Self { pool, timeout, skips_queue: false, outlasts_transfers: false, write_guard: None }
    }

    /// Connects to the cluster of a profile, with the default settings.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// # async fn example() -> Result<(), ConnectError> {
    /// let client = Client::connect(&Profile::find()?).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`ClientBuilder::connect`].
    pub async fn connect(profile: &Profile) -> Result<Self, ConnectError> {
        Self::builder(profile).connect().await
    }

    /// Returns a builder for a client with other settings.
    pub fn builder(profile: &Profile) -> ClientBuilder {
        ClientBuilder {
            settings: ClientSettings {
                profile: profile.clone(),
                timeout: OperationTimeout::Default(DEFAULT_TIMEOUT),
                pinned_node: None,
                in_flight_max: DEFAULT_IN_FLIGHT_MAX,
                discovers_nodes: true,
                is_short_lived: false,
                trace_source: None,
                lost_writes: None,
            },
            runtime: None,
        }
    }

    /// Returns the id of the cluster, from the client's certificate.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.pool.cluster_id()
    }

    /// Returns the site whose nodes this client uses. A cluster without sites has the one site `main`.
    #[must_use]
    pub fn site(&self) -> &str {
        self.pool.site()
    }

    /// Returns the client's counters and the state of each node, without sending a request. Use it to feed
    /// the application's metrics or its health check.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.pool.stats()
    }

    /// Replaces the certificates of this client and its clones, for example after a renewal. To read the same
    /// files again, pass `&profile.certificates`.
    ///
    /// New connections use the new certificates. An open connection stays until the node closes it, which it
    /// does when the old certificate expires or is revoked. The client then reconnects and retries.
    ///
    /// # Errors
    ///
    /// If the certificates cannot be read, do not match the key, or belong to another cluster. The client
    /// then keeps its old certificates.
    pub fn reload_certificates(&self, certificates: &Certificates) -> Result<(), TlsError> {
        self.pool.reload_certificates(certificates)
    }

    /// Returns a new operation id. Store it before the write, if another process may have to repeat that
    /// write; see [`Write::op_id`](crate::Write::op_id).
    #[must_use]
    pub fn op_id(&self) -> OpId {
        self.pool.new_op_id_for_caller()
    }

    /// Closes all connections, including those of clones, and notifies the nodes. Later operations fail
    /// immediately, with [`Closed`](ErrorCode::Closed).
    ///
    /// Waits up to two seconds to release locks whose guards were dropped. Locks still held are lost.
    pub async fn close(self) {
        self.pool.close().await;
    }

    /// Returns the timeout of an operation: `requested` if given, else the client's default.
    pub(crate) fn timeout_or_default(&self, requested: Option<Duration>) -> Duration {
        self.effective_timeout(requested).duration()
    }

    /// Like [`timeout`](Self::timeout), but also reports whether the timeout is explicit or the default.
    pub(crate) fn effective_timeout(&self, requested: Option<Duration>) -> OperationTimeout {
        requested.map_or(self.timeout, |requested| {
            OperationTimeout::Explicit(requested.min(TIMEOUT_MAX))
        })
    }

    /// Sends a write with a newly allocated operation id, and returns the id and the response.
    pub(crate) async fn send_with_new_op_id(
        &self,
        request: &mut Request,
        timeout: Option<Duration>,
    ) -> (OpId, Result<Response, ErrorBody>) {
        let mut begun = Instant::now();
        let limit = self.effective_timeout(timeout);
        let mut timeout = limit.duration();
        if !self.pool.clock.is_fresh(begun) {
            Box::pin(self.fetch_cluster_time(begun, timeout / 2)).await;
            if begun.elapsed() > timeout / 4 * 3 {
                // The caller's runtime was blocked. Sending with so little time left risks an unknown
                // outcome.
                match limit {
                    OperationTimeout::Default(_) => begun = Instant::now(),
                    OperationTimeout::Explicit(_) => timeout = Duration::ZERO,
                }
            }
        }
        let mut is_first = true;
        loop {
            let id = self.pool.allocate_write_op_id();
            if let Request::Put(write) | Request::Delete(write) | Request::Restore(write) = request
            {
                write.op_id = id.to_bytes();
            }
            let left = limit.with_duration(timeout.saturating_sub(begun.elapsed()));
            let result = self.admit_and_send_request(request, Idempotency::Idempotent, left).await;
            let number = u128::from_be_bytes(*id.as_bytes());
            self.pool.lock_op_id_allocator().release_op_id(number, result.as_ref());
            let is_future_dated = result.as_ref().is_err_and(|error| {
                error.code == ErrorCode::InvalidArgument && error.limit == Some(Limit::FutureDate)
            });
            if !(is_future_dated && mem::take(&mut is_first)) {
                return (id, result);
            }
            // The cluster's clock moved backwards. Retry without a timestamp; the response has the new time.
            self.pool.clock.invalidate();
        }
    }

    /// Fetches the cluster's time from a node. If that fails, writes are sent without a timestamp.
    async fn fetch_cluster_time(&self, begun: Instant, timeout: Duration) {
        let fetch_time = async {
            let _turn = self.pool.clock_sync_lock.lock().await;
            if !self.pool.clock.is_fresh(begun) {
                // Ignore errors: the write that follows will report them.
                let _ = self.send_request(Request::Ring, Idempotency::Read, Some(timeout)).await;
            }
        };
        let _ = timeout_at(begun + timeout, fetch_time).await;
        if !self.pool.clock.is_fresh(begun) {
            self.pool.clock.invalidate();
        }
    }

    pub(crate) async fn send_request(
        &self,
        mut request: Request,
        idempotency: Idempotency,
        timeout: Option<Duration>,
    ) -> Result<Response, ErrorBody> {
        self.admit_and_send_request(&mut request, idempotency, self.effective_timeout(timeout))
            .await
    }

    pub(crate) async fn admit_and_send_request(
        &self,
        request: &mut Request,
        idempotency: Idempotency,
        limit: OperationTimeout,
    ) -> Result<Response, ErrorBody> {
        // Keep keys and values out of the tracing span, because they may be secret.
        let span = {
            let (op, bucket) = request.op_and_bucket();
            tracing::debug_span!("quorate", op, bucket, tries = field::Empty)
        };
        let permit = if self.skips_queue {
            None
        } else {
            Some(
                retry_loop::admission_queue_for(&self.pool, request)
                    .wait_for_admission(0, limit)
                    .await?,
            )
        };
        let time_left = permit.as_ref().map_or_else(|| limit.duration(), |permit| permit.time_left);
        let outlasts_transfers =
            self.outlasts_transfers || matches!(limit, OperationTimeout::Default(_));
        let call = retry_loop::run_with_retries(
            &self.pool,
            request,
            idempotency,
            time_left,
            outlasts_transfers,
        );
        call.instrument(span).await
    }
}
