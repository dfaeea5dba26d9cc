//! Drives the node: passes it every input, and carries out its outputs.
//!
//! A `Host` drives one shard. The [`Process`] owns the hosts, and what they share.
//!
//! The node is behind one lock, which is the only serial part of a shard. A task that has read bytes from
//! a connection decodes their frames, takes the lock, and passes them all to the node. It releases the lock
//! before it encodes the node's responses and messages into the send queues of QUIC streams. The messages of
//! two threads may therefore be reordered, which the protocols tolerate.
//!
//! Code that holds the lock must not access the disk or await. Nor may it iterate over all requests,
//! connections or buckets on behalf of a single request.

mod access_grants;
mod computations;
mod credential_revocation;
mod gauges;
pub(crate) mod health;
pub(crate) mod initial_members;
mod input_batching;
mod load_reports;
mod membership;
pub(crate) mod memory_monitor;
mod op_ids;
mod outgoing_frames;
mod pending_requests;
mod permission_recheck;
pub(crate) mod process;
mod redis_broadcast;
mod request_inbox;
pub(crate) mod service_status;
mod shard_advice;
pub(crate) mod split_brain;
mod store_pauses;
pub(super) mod submit_request;
mod user_quotas;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_client::tls::{Alpn, Credentials, TlsError};
use quorate_core::node::Node;
use quorate_gossip::Instant;
use quorate_model::storage::{Command, CompactionProgress, Completion};
use quorate_ring::{ClusterConfig, Member, MemberId, Phase};
use quorate_runtime::{
    cluster::authorization::AccessTable,
    effect::{
        computation::Computation,
        node_io::{ClockReading, HostStatus, NodeOutput},
        observability_event::Event,
        request_tracking::timeline::Timeline,
    },
    message::{ClientProtocol, Message, Principal, TrafficClass},
};
use quorate_wire::{CredentialId, Hello, Request, Response};
use tokio::{
    sync::{Notify, mpsc, oneshot, watch},
    time::sleep_until,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{
    outgoing_frames::OutgoingFrames,
    pending_requests::{PendingRequest, PendingRequests, ResponseRecipient},
};
use crate::{
    access::{ConnectionRegistry, bearer_token::TokenVerifier, cluster_key::KeyFile},
    config::error::ServeError,
    disk::{
        corruption_leftovers::{CorruptionEvidence, add_to_corrupt_record_count},
        reader_threads::{ReadResult, StoreReaderPools},
        store_thread::StoreHandle,
        watchdog::Watchdog,
    },
    memory::{pool::ALWAYS_GRANTED_LEASE_BYTES, response_size_estimates::response_bytes},
    net::{
        buffer_pools::{BufferPools, is_data_read},
        codec::send_response,
        peer_link::Link,
        ring_push::ConnectedClients,
    },
    observe::{
        event_log::report_event,
        metrics::{Metrics, buckets::SeriesByBucket},
        recent_events::{IdToNameLookup, RecentEvents},
        traces::Tracer,
    },
    os::{clock::Clock, postponable_timer::reschedule},
};

/// The maximum number of group commits whose results are passed to the node's state machine in one call.
const COMMIT_RESULTS_PER_CALL_MAX: usize = 16;
/// The maximum number of groups of disk reads that are passed to the node's state machine in one call.
const READ_RESULT_BATCHES_PER_CALL_MAX: usize = 64;

/// A running node: its shards, and what they share.
pub struct Process {
    /// See [`PeerHello::process`](quorate_wire::PeerHello::process).
    pub(crate) id: u64,
    /// The name of the node.
    pub name: String,
    pub(crate) clock: Clock,
    /// A place for each configured shard, in order.
    hosts: Box<[ArcSwapOption<Host>]>,
    /// The certificates that new connections use.
    pub(crate) credentials: ArcSwap<Credentials>,
    /// The names of the CAs that this process has trusted, and no longer does.
    retired_cas: ArcSwap<BTreeSet<String>>,
    pub(crate) keys: ArcSwap<KeyFile>,
    /// The setting `revoked_tokens`.
    pub(crate) revoked_tokens: ArcSwap<BTreeSet<CredentialId>>,
    pub(crate) recent_events: RecentEvents,
    broadcast_handler: redis_broadcast::BroadcastHandler,
    client_addresses: Mutex<BTreeMap<ClientProtocol, Option<String>>>,
    /// Notified when a node that was able to serve clients may have become unable to.
    pub service_changed: Notify,
    /// Cancelled when the node has to stop, for example because the store of one of its shards failed.
    pub(crate) failed: CancellationToken,
    pub(crate) eviction: OnceLock<split_brain::SelfEvictionReason>,
    /// The tasks that run until the node stops.
    pub tasks: TaskTracker,
    /// Cancelled to end `tasks`.
    pub ended: CancellationToken,
}

/// The node's state machine, with the store, peer links and clock that carry out its outputs.
pub struct Host {
    inner: Mutex<HostState>,
    inbox: request_inbox::Inbox,
    next_request_id: AtomicU64,
    /// The process of which this is a shard.
    pub process: Arc<Process>,
    public: process::PublicState,
    /// A copy of the node's access table that can be read without the lock.
    access: ArcSwap<AccessTable>,
    /// A copy of the configuration epoch that can be read without the lock.
    epoch: AtomicU64,
    /// Notifies tasks that wait outside the state machine when `access` changes.
    pub access_changed: watch::Sender<()>,
    /// Each shard has its own cache of verified tokens, and so its own lock.
    tokens: ArcSwap<TokenVerifier>,
    /// Wakes the timer task when the node's next timeout has moved.
    timer_changed: Notify,
    /// Wakes the task that submits the node's pending reads and writes to the store.
    commands_ready: Notify,
    computation_queued: Notify,
    readers: StoreReaderPools,
    /// The clock of the process.
    pub clock: Clock,
    /// This shard's metrics.
    pub metrics: Metrics,
    /// This shard's memory for connections.
    pub buffers: BufferPools,
    /// `None` unless an OpenTelemetry collector is configured.
    pub(super) tracer: Option<Tracer>,
    pub(super) clients: ConnectedClients,
    /// The connections that this shard serves.
    pub connections: Arc<ConnectionRegistry>,
    /// The id of the cluster.
    pub cluster: u128,
    /// The name of this member, such as `db1` or `db1/3`.
    pub(super) name: String,
    pub(super) site: String,
    disk: DiskMonitor,
    dialler: PeerLinkFactory,
    op_ids: op_ids::WriterIdPool,
    split_brain: split_brain::SplitBrainState,
}

struct HostState {
    node: Node,
    store: StoreHandle,
    links: BTreeMap<MemberId, Arc<Link>>,
    /// Store reads and scans that have not been handed to the reader threads yet.
    queued_reads: Vec<Command>,
    /// The computations that have not begun. Each belongs to an open request.
    computations: VecDeque<Computation>,
    /// The number of reads and scans that have not completed.
    reads_in_flight: usize,
    /// The messages and responses that the node has produced under the lock, to be sent after it is released.
    outgoing: Vec<OutgoingMessage>,
    /// The size of the responses in `outgoing`, which are not charged yet.
    outgoing_response_bytes: usize,
    /// Like `outgoing`, for the messages that share frames.
    outgoing_frames: OutgoingFrames,
    /// True if the new ring must be pushed to clients after the lock is released.
    ring_changed: bool,
    /// The state of the disk at the last check.
    disk: DiskCheckResult,
    /// The total time that the node's state machine has spent processing inputs.
    busy_time: Duration,
    open_requests: PendingRequests,
    /// Whether the node was ready after the last batch.
    was_ready: bool,
    quotas: user_quotas::RequestQuotas,
    bucket_labels: SeriesByBucket,
    /// The instant at which the timer task will next wake up.
    timer_deadline: Option<Instant>,
    failure: Option<ServeError>,
}

/// A message or response from the node's state machine, to be encoded and sent after the node's lock is
/// released.
enum OutgoingMessage {
    Message(Arc<Link>, TrafficClass, Message),
    Response(PendingRequest, Response),
    /// The timeline of a finished request, and the name of the target node of each of its calls.
    Trace(Box<Timeline>, Vec<String>),
}

/// The arguments of `Host::new`.
pub(super) struct HostDependencies {
    pub(super) node: Node,
    pub(super) process: Arc<Process>,
    pub(super) split_brain: split_brain::SplitBrainState,
    pub(super) store: StoreHandle,
    pub(super) readers: StoreReaderPools,
    pub(super) dialler: PeerLinkFactory,
    pub(super) metrics: Metrics,
    pub(super) buffers: BufferPools,
    pub(super) connections: Arc<ConnectionRegistry>,
    pub(super) cluster: u128,
    pub(super) name: String,
    pub(super) site: String,
    pub(super) disk: DiskMonitor,
}

/// The hello with which this node opens links (outgoing connections) to peers.
pub(super) struct PeerLinkFactory {
    pub(super) hello: Hello,
    /// Passes each new outgoing peer connection to the task that keeps them connected.
    pub(super) links: mpsc::UnboundedSender<Arc<Link>>,
}

/// The data directory, its minimum free space in bytes, and the watchdogs that detect a hung disk.
pub(super) struct DiskMonitor {
    pub(super) dir: PathBuf,
    pub(super) free_min: u64,
    /// Wakes the health monitor after each check of the disk.
    pub(super) checked: Notify,
    pub(super) watchdog: Arc<Watchdog>,
    /// Commits are watched separately, because they also wait during a write stall.
    pub(super) commit_watchdog: Arc<Watchdog>,
}

/// The result of the periodic disk check: used space, free space and compaction progress.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskCheckResult {
    used_bytes: u64,
    /// Free bytes on the disk; `None` if the system does not report them.
    free_bytes: Option<u64>,
    compaction: CompactionProgress,
    /// True while commits wait for compactions.
    is_stalled: bool,
    /// The free bytes that the next compaction needs.
    compaction_bytes: u64,
    evidence: CorruptionEvidence,
    /// How many of the corrupt records found by this process have been added to the count on disk.
    saved_corrupt_count: u64,
}

impl Host {
    pub(super) fn new(parts: HostDependencies) -> Self {
        let host = Self {
            access: ArcSwap::new(parts.node.state_view().access_rules().clone()),
            epoch: AtomicU64::default(),
            inbox: request_inbox::Inbox::default(),
            next_request_id: AtomicU64::new(1),
            public: process::PublicState::new(
                &parts.name,
                parts.node.state_view().ring_for_reads(),
            ),
            tokens: ArcSwap::from_pointee(parts.process.token_verifier()),
            access_changed: watch::Sender::default(),
            op_ids: op_ids::WriterIdPool::default(),
            inner: Mutex::new(HostState {
                node: parts.node,
                store: parts.store,
                links: BTreeMap::new(),
                queued_reads: Vec::new(),
                computations: VecDeque::new(),
                reads_in_flight: 0,
                outgoing: Vec::new(),
                outgoing_response_bytes: 0,
                outgoing_frames: OutgoingFrames::default(),
                ring_changed: false,
                disk: DiskCheckResult::default(),
                busy_time: Duration::ZERO,
                open_requests: PendingRequests::default(),
                was_ready: false,
                quotas: user_quotas::RequestQuotas::new(
                    &parts.buffers.budget.state_machine_memory_limits(),
                ),
                bucket_labels: SeriesByBucket::new(parts.metrics.buckets.clone()),
                timer_deadline: None,
                failure: None,
            }),
            timer_changed: Notify::new(),
            commands_ready: Notify::new(),
            computation_queued: Notify::new(),
            readers: parts.readers,
            clock: parts.process.clock,
            metrics: parts.metrics,
            buffers: parts.buffers,
            tracer: Tracer::from_environment(&parts.name),
            clients: ConnectedClients::default(),
            connections: parts.connections,
            cluster: parts.cluster,
            name: parts.name,
            site: parts.site,
            process: parts.process,
            disk: parts.disk,
            dialler: parts.dialler,
            split_brain: parts.split_brain,
        };
        host.apply_inputs_and_send_outputs(|_, _| ());
        host
    }

    fn lock_state(&self) -> MutexGuard<'_, HostState> {
        self.inner.lock().expect("a panic ends the process")
    }

    /// Locks the node's state machine, lets `apply` pass inputs to it, and then sends the resulting outputs.
    fn apply_inputs_and_send_outputs<T>(
        &self,
        apply: impl FnOnce(&mut HostState, ClockReading) -> T,
    ) -> T {
        let mut inner = self.lock_state();
        // The clock is read under the lock, so that the node's time never goes back.
        let now = self.clock.now();
        let result = apply(&mut inner, now);
        self.refresh_access_table(&mut inner, now);
        let epoch = inner.node.state_view().config().epoch.get();
        if self.epoch.load(Ordering::Relaxed) != epoch {
            self.epoch.store(epoch, Ordering::Release);
            self.public.publish_ring(inner.node.state_view().ring_for_reads());
        }
        self.process_node_outputs(&mut inner);
        let is_ready = inner.node.state_view().is_ready();
        if mem::replace(&mut inner.was_ready, is_ready) != is_ready {
            self.public.publish_readiness(is_ready);
            self.process.service_changed.notify_one();
        }
        let has_commands = inner.store.has_queued_writes() || inner.reads_in_flight > 0;
        let next = inner.node.poll_timeout();
        let is_sooner =
            next.is_some_and(|next| inner.timer_deadline.is_none_or(|armed| next < armed));
        if is_sooner {
            inner.timer_deadline = next;
        }
        let outgoing = mem::take(&mut inner.outgoing);
        inner.outgoing_response_bytes = 0;
        let frames = mem::take(&mut inner.outgoing_frames);
        let ring_changed = mem::take(&mut inner.ring_changed);
        if ring_changed {
            let version = inner.node.state_view().config().version;
            inner.links.values().for_each(|link| link.require_cluster_version(version));
        }
        let end = self.clock.monotonic_now();
        inner.busy_time += end.since(now.mono);
        drop(inner);

        if ring_changed {
            self.clients
                .send_ring(|| self.lock_state().node.state_view().ring_for_client_routing());
        }
        self.send_outgoing(outgoing, end);
        frames.send(&self.metrics);
        if has_commands {
            self.commands_ready.notify_one();
        }
        if is_sooner {
            self.timer_changed.notify_one();
        }
        result
    }

    fn finish_client_request(&self, request: PendingRequest, mut response: Response, now: Instant) {
        let op = request.op;
        let took = now.since(request.started);
        if let Response::Error(error) = &mut response {
            // The error may wait in a batch or a pipeline, or be copied to many clients.
            error.shorten();
        }
        if let Some(scope) = &request.scope {
            scope.remove_forbidden_buckets(&self.access_table(), &mut response);
        }
        if let Some(entry) = request.audit {
            entry.log_response(&response);
        }
        if let Err(limit) = request.permit {
            self.metrics.count_limit_reached(limit);
        }
        let bytes = response_bytes(&response);
        if let Some(bucket) = request.bucket.filter(|_| !matches!(response, Response::Error(_))) {
            self.buffers.response_sizes.add_sample(bucket, bytes);
        }
        if let Some(series) = &request.bucket_metrics
            && !matches!(request.recipient, ResponseRecipient::Cancelled)
        {
            series.count_request(op, &response, took);
        }
        match request.recipient {
            ResponseRecipient::Cancelled => self.metrics.count_cancelled(op, took),
            ResponseRecipient::SendQueue { batch, frame } => {
                batch.fit_response_to_memory(&mut response, request.is_report, &self.metrics);
                self.metrics.count_served_request(op, &response, took);
                send_response(&batch.send_queue, frame, response);
            }
            ResponseRecipient::Task(task) => {
                let lease = (ALWAYS_GRANTED_LEASE_BYTES < bytes)
                    .then(|| task.charge(&mut response, &self.buffers, &self.metrics));
                self.metrics.count_served_request(op, &response, took);
                // Ignore a send error: the requesting task has stopped waiting.
                drop(task.channel.send((response, lease)));
            }
        }
    }

    fn new_request_id(&self) -> u64 {
        self.next_request_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Like [`submit_request`](Self::submit_request), but a read first reserves memory for its response.
    pub async fn reserve_memory_and_submit(
        self: &Arc<Self>,
        request: Request,
        from: &Principal,
    ) -> Result<Response, oneshot::error::RecvError> {
        let expected = self.shard_for_request(&request).buffers.response_sizes.estimate(&request);
        if is_data_read(&request) {
            let submit = |request| self.submit_request(request, from);
            return self
                .buffers
                .read_with_reserved_memory(&from.name, request, expected, &self.metrics, submit)
                .await;
        }
        self.submit_request(request, from).await
    }

    fn on_store_completions(&self, completions: impl Iterator<Item = Completion>) {
        self.apply_inputs_in_batches(completions, |inner, now, completion| {
            match completion {
                Completion::Read { .. } | Completion::ReadMany { .. } => inner.reads_in_flight -= 1,
                Completion::Scanned { .. } => {
                    inner.reads_in_flight -= 1;
                    inner.node.handle_lost_token_ranges(inner.store.reader().lost_token_ranges());
                }
                // Report new gaps: a write that waited for a store repair may refer to a chunk that was lost.
                Completion::Written { .. } => {
                    inner.node.handle_lost_token_ranges(inner.store.reader().lost_token_ranges());
                }
                Completion::DiskFull { .. } | Completion::Failed { .. } => {}
            }
            inner.node.handle_store_completion(now, completion);
        });
    }

    /// Drains the outputs of the node's state machine. Called after each single input, while that
    /// input's data is still in the CPU cache.
    fn process_node_outputs(&self, inner: &mut HostState) {
        while let Some(timeline) = inner.node.poll_trace() {
            let nodes = timeline.calls.iter().map(|call| call.node);
            let names = nodes.map(|node| inner.node.state_view().member_name(node)).collect();
            inner.outgoing.push(OutgoingMessage::Trace(Box::new(timeline), names));
        }
        while let Some(output) = inner.node.poll_output() {
            match output {
                NodeOutput::Send { to, class, message } => match inner.links.get(&to) {
                    Some(link) if class == TrafficClass::Data => {
                        inner.outgoing_frames.push(link, message);
                    }
                    Some(link) => {
                        inner.outgoing.push(OutgoingMessage::Message(link.clone(), class, message));
                    }
                    None => {}
                },
                NodeOutput::Connect(member) => self.ensure_peer_link(inner, &member),
                NodeOutput::Disconnect(node) => {
                    if let Some(link) = inner.links.remove(&node) {
                        link.close_as_replaced();
                    }
                }
                NodeOutput::Reply { id, response } => {
                    if let Some(request) = inner.open_requests.remove(id.0) {
                        inner.outgoing_response_bytes += response_bytes(&response);
                        inner.outgoing.push(OutgoingMessage::Response(request, response));
                    }
                }
                NodeOutput::Store(write @ Command::Write { .. }) => inner.store.queue_write(write),
                NodeOutput::Store(read) => {
                    self.metrics.reads.store_reads.inc_by(read.point_read_count() as u64);
                    inner.reads_in_flight += 1;
                    inner.queued_reads.push(read);
                }
                NodeOutput::Compute(computation) => {
                    inner.computations.push_back(computation);
                    self.computation_queued.notify_one();
                }
                // The members ignore a node until its join is staged, which is not a network fault.
                NodeOutput::Event(Event::PeerUnreachable { .. } | Event::Membership(_))
                    if inner
                        .node
                        .state_view()
                        .awaits_join_approval(MemberId::from_name(&self.name)) => {}
                NodeOutput::Event(event) => {
                    inner.ring_changed |=
                        matches!(event, Event::RingChanged { .. } | Event::MemberMoved { .. });
                    if matches!(event, Event::RingChanged { .. } | Event::PeerUnreachable { .. }) {
                        self.process.service_changed.notify_one();
                    }
                    let name = |node| inner.node.state_view().member_name(node);
                    let is_former_member = |node| inner.node.state_view().is_former_member(node);
                    report_event(&event, &name, &is_former_member, &self.metrics);
                    // Check for buckets with more replicas than the ring has nodes. Creating a bucket
                    // also emits `RingChanged`, so new buckets are checked too.
                    if matches!(
                        event,
                        Event::Ready | Event::RingChanged { phase: Phase::Stable, .. }
                    ) && let Some(short) = inner.node.state_view().under_replicated_buckets()
                    {
                        tracing::warn!("{short}");
                    }
                    let names = IdToNameLookup {
                        node: &name,
                        bucket: &|bucket| inner.node.state_view().bucket_name(bucket),
                    };
                    let wall_ms = || self.clock.now().wall_ms;
                    let events = &self.process.recent_events;
                    events.record(&event, &names, &self.name, || self.is_lead(), wall_ms);
                    if let Event::BucketDropped { bucket } = event {
                        self.process.recent_events.forget_bucket(&bucket);
                        inner.bucket_labels.forget_bucket(&bucket);
                    } else if let Event::StoreFailed { reason } = event {
                        inner.failure = Some(ServeError::store_failure(&self.disk.dir, &reason));
                        self.process.failed.cancel();
                    } else if let Event::UnreadableConfig { reason } = event {
                        inner.failure = Some(ServeError::UnreadableConfig(reason));
                        self.process.failed.cancel();
                    }
                }
            }
        }
    }

    /// Creates a link (an outgoing connection) to a member, unless a link to its current address exists.
    fn ensure_peer_link(&self, inner: &mut HostState, member: &Member) {
        let known = inner.links.get(&member.id);
        if known.is_some_and(|link| link.has_address_of_member(member)) {
            return;
        }
        match self.credentials().client_config(Alpn::Peer, Some(&member.name)) {
            Ok(dial) => {
                let (name, address) = (member.name.clone(), member.address.clone());
                let hello = self.dialler.hello.clone();
                let link = Link::new(name, address, dial, hello, self.cluster, &self.buffers);
                link.require_cluster_version(inner.node.state_view().config().version);
                let link = Arc::new(link);
                if let Some(old) = inner.links.insert(member.id, link.clone()) {
                    old.close_as_replaced();
                }
                // Ignore a send error: the task that connects to peers has ended only if the node is
                // stopping.
                let _ = self.dialler.links.send(link);
            }
            Err(error) => {
                tracing::error!(node = member.name, %error, "cannot create a link to a peer");
            }
        }
    }

    /// Uses the process's present keys for all tokens, and its certificates for new connections to peers.
    pub(super) fn renew_credentials(&self) -> Result<(), TlsError> {
        self.tokens.store(Arc::new(self.process.token_verifier()));
        let credentials = self.credentials();
        self.lock_state().links.values().try_for_each(|link| {
            link.renew_credentials(|name| credentials.client_config(Alpn::Peer, Some(name)))
        })
    }

    /// The certificates that new connections use.
    pub(super) fn credentials(&self) -> Arc<Credentials> {
        self.process.credentials.load_full()
    }

    /// Runs the timer task: wakes the node's state machine whenever its next timeout is due.
    pub(super) async fn run_node_timer(&self, stop: CancellationToken) {
        let sleep = sleep_until(tokio::time::Instant::now());
        tokio::pin!(sleep);
        loop {
            // Biased: stopping comes first, then a moved timeout, then the timeout itself.
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = self.timer_changed.notified() => {}
                () = sleep.as_mut() => {
                    self.apply_inputs_and_send_outputs(|inner, now| inner.node.handle_timeout(now));
                }
            }
            let next = {
                let mut inner = self.lock_state();
                inner.timer_deadline = inner.node.poll_timeout();
                inner.timer_deadline
            };
            match next {
                Some(next) => reschedule(sleep.as_mut(), self.clock.to_tokio_instant(next)),
                None => return,
            }
        }
    }

    /// Reschedules the timer task if its timeout is obsolete, for example after a probe's response, to avoid
    /// a useless wake-up. Calling this after every request would cost more than it saves.
    pub(super) fn rearm_timer_if_obsolete(&self) {
        let inner = self.lock_state();
        if inner.timer_deadline < inner.node.poll_timeout() {
            self.timer_changed.notify_one();
        }
    }

    /// Submits the node's pending commands to the store, after other ready tasks have run. The delay lets
    /// requests from all connections share one disk sync, and lets messages to other replicas leave first.
    pub(super) async fn submit_store_commands(&self) {
        loop {
            self.commands_ready.notified().await;
            tokio::task::yield_now().await;
            let reads = {
                let mut inner = self.lock_state();
                inner.store.submit_writes();
                mem::take(&mut inner.queued_reads)
            };
            self.readers.submit(reads);
        }
    }

    /// Passes the results of reads and scans to the node.
    pub(super) async fn forward_read_results(&self, mut results: mpsc::Receiver<Vec<ReadResult>>) {
        let mut batch = Vec::with_capacity(READ_RESULT_BATCHES_PER_CALL_MAX);
        while results.recv_many(&mut batch, READ_RESULT_BATCHES_PER_CALL_MAX).await != 0 {
            self.on_store_completions(
                batch.drain(..).flatten().map(|(completion, _memory)| completion),
            );
            // A long scan can deliver results without a break for minutes, so let the thread's other
            // tasks run.
            tokio::task::yield_now().await;
        }
    }

    /// Passes the results of finished disk writes to the node's state machine.
    pub(super) async fn forward_write_results(
        &self,
        mut completions: mpsc::Receiver<Vec<Completion>>,
    ) {
        let mut groups = Vec::with_capacity(COMMIT_RESULTS_PER_CALL_MAX);
        while completions.recv_many(&mut groups, COMMIT_RESULTS_PER_CALL_MAX).await != 0 {
            self.on_store_completions(groups.drain(..).flatten());
        }
    }

    /// Starts a compaction if one is due, and returns the state of the disk. Blocks while the disk hangs.
    pub(super) fn check_disk_and_compact_if_due(&self) -> DiskCheckResult {
        let inner = self.lock_state();
        let store = inner.store.reader().clone();
        let compaction = inner.node.ready_compaction_request_seq();
        drop(inner);
        // A read or a compaction can fail the store while the node has nothing to commit.
        if let Some(reason) = store.fatal_error() {
            self.lock_state().failure = Some(ServeError::store_failure(&self.disk.dir, &reason));
            self.process.failed.cancel();
        }
        let statistics = store.statistics();
        self.metrics.engine.update(&statistics);
        if let Some(compaction) = compaction {
            store.request_compaction(compaction);
        }
        let free =
            self.disk.watchdog.run_monitored(|| quorate_store::free_bytes(&self.disk.dir).ok());
        self.schedule_store_pauses(&store);
        let found = self.metrics.corrupt_records.get();
        let mut saved_corrupt_count = self.lock_state().disk.saved_corrupt_count;
        // If the disk is full, the next check tries again.
        if saved_corrupt_count < found
            && add_to_corrupt_record_count(&self.disk.dir, found - saved_corrupt_count).is_ok()
        {
            saved_corrupt_count = found;
        }
        DiskCheckResult {
            evidence: CorruptionEvidence::from_data_dir(&self.disk.dir),
            saved_corrupt_count,
            compaction_bytes: store.compaction_headroom(),
            used_bytes: store.disk_bytes(),
            free_bytes: free,
            compaction: store.compaction_progress(),
            is_stalled: statistics.is_stalled,
        }
    }

    /// Informs the node of what it cannot observe itself: bytes on disk, free space, failed
    /// connections, and the expiry of certificates.
    pub(super) fn report_host_status_to_node(&self, disk: DiskCheckResult) {
        let in_use = self.credentials_in_use();
        let free = disk.free_bytes;
        let low = free.is_some_and(|free| free < self.disk.free_min);
        let credentials = self.credentials();
        let expiry = credentials.expiry();
        self.apply_inputs_and_send_outputs(|inner, _| {
            let failures = inner.links.values().filter_map(|link| link.last_connect_error());
            inner.node.handle_lost_token_ranges(inner.store.reader().lost_token_ranges());
            inner.node.update_host_status(HostStatus {
                compaction: disk.compaction.clone(),
                corruption_findings: disk.evidence.findings,
                credentials: in_use,
                disk_bytes: disk.used_bytes,
                disk_free: free.unwrap_or(0),
                disk_low: low,
                engine: Some(inner.store.reader().engine_kind().name()),
                is_debug_build: cfg!(debug_assertions),
                unreachable: failures.collect(),
                certificate_expires: expiry.own.min(expiry.ca),
                issuer: credentials.issuer().unwrap_or_default(),
                trusted_issuers: credentials.trusted_issuers().to_vec(),
            });
            inner.disk = disk;
        });
        self.disk.checked.notify_one();
    }

    /// The cluster's time in Unix milliseconds. `None` until a majority of the members has confirmed it.
    pub fn cluster_time_ms(&self) -> Option<u64> {
        let inner = self.lock_state();
        inner.node.state_view().cluster_time_ms(self.clock.now())
    }

    /// A bucket's value size limit in bytes. `None` if the bucket does not exist.
    pub(super) fn value_bytes_max(&self, bucket: &str) -> Option<usize> {
        Some(self.bucket_info(bucket)?.value_bytes_max as usize)
    }

    pub(super) fn is_rebuilding(&self) -> bool {
        self.lock_state().node.state_view().is_rebuilding()
    }

    /// The cluster configuration that this node knows.
    pub(super) fn cluster_config(&self) -> Arc<ClusterConfig> {
        self.lock_state().node.state_view().config().clone()
    }

    /// The epoch of the ring that this node has adopted.
    pub fn ring_epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Whether the node is being drained or stopped.
    pub fn is_draining(&self) -> bool {
        self.lock_state().node.state_view().is_draining()
    }

    /// Begins a graceful stop: health checks report "not ready" from now on. Returns the instant from
    /// which the node rejects new requests.
    pub(super) fn begin_graceful_stop(&self) -> tokio::time::Instant {
        self.close_and_drain_inbox();
        let rejects_at = self.apply_inputs_and_send_outputs(|inner, now| inner.node.shut_down(now));
        self.clock.to_tokio_instant(rejects_at)
    }

    pub(super) fn requests_in_flight(&self) -> usize {
        self.lock_state().node.state_view().requests_in_flight()
    }

    /// Takes the reason why the node has stopped itself, if it did.
    pub(super) fn take_fatal_error(&self) -> Option<ServeError> {
        self.lock_state().failure.take()
    }

    /// Lets the store's thread flush and end.
    pub(super) fn close_store(&self) {
        self.lock_state().store.close();
    }

    /// Ends the threads that read the store. Never returns if a read hangs.
    pub(super) async fn stop_reader_threads(&self) {
        self.readers.close().await;
    }
}
