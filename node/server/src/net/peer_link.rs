//! A link: the outgoing connection to one peer, with a send queue per class of messages.
//!
//! A link connects when it has something to send, and closes its connection when it is idle. So a node has
//! connections only to its neighbours and to the peers of its requests. A link only sends; the peer has its
//! own link back to this node.
//!
//! Messages wait while an idle link connects. After a failure they are dropped until there is a connection
//! again: the protocols tolerate any loss, and old messages would only delay new ones. The link does not
//! decide whether the peer is alive.
//!
//! If the peer's address is silent, the link also dials the address from which the peer has connected. A NAT
//! in front of a recreated container keeps sending this node's packets to the old container for as long as
//! they keep coming, but the way back to the peer's own connection always works.
//!
//! Links take turns to dial. On an overloaded machine, simultaneous handshakes would all time out, be
//! repeated, and sustain the overload indefinitely.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::{Buf as _, Bytes};
use quinn::{Connection, Endpoint};
use quorate_client::{
    tls::{SERVER_NAME, TlsError},
    transport::{CONNECT_STAGGER, ConnectFailure, Resolver, certificate_rejection, close, connect},
};
use quorate_ring::{ClusterVersion, Member, Shard};
use quorate_runtime::message::{Message, TrafficClass, batch, wire};
use quorate_wire::{ConnectCause, Hello, PeerHello};
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    buffer_pools::BufferPools,
    frames::{FrameStream, HANDSHAKE_TIMEOUT, HandshakeError, quic_close_code},
    send_queue::{PushError, SendQueue},
};
use crate::{
    access::user::{BadCredential, User},
    memory::pool::BytePool,
    observe::metrics::Metrics,
    os::clock::sleep_rounded_to_tick,
};

/// The size of the send queue for control messages, which are small and few.
const CONTROL_QUEUE_BYTES_MAX: usize = 4 << 20;
/// Each data, bulk or pub/sub queue may use `1 / SEND_QUEUE_POOL_SHARE_DIVISOR` of its pool, so that one slow
/// peer cannot starve the others. If a peer's queue is full, requests use other replicas.
const SEND_QUEUE_POOL_SHARE_DIVISOR: usize = 3;
/// A larger data message uses the bulk stream, so that small messages need not wait behind it.
const BULK_STREAM_THRESHOLD_BYTES: usize = 128 << 10;
const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How many links of a node may redial concurrently after a handshake timeout.
const CONCURRENT_REDIALS_MAX: usize = 4;
/// How many links of a node may have their turn to dial at the same time.
const DIAL_TURNS_MAX: usize = 8;
/// A slower dial continues outside its turn, so that silent or distant peers delay the others only briefly.
const DIAL_TURN: Duration = Duration::from_millis(100);
/// A connection is closed after one to two of these intervals without a message.
const IDLE_DISCONNECT_INTERVAL: Duration = Duration::from_secs(3);
/// How long a connection error is reported. It must expire, because an unused link never reconnects.
const CONNECT_ERROR_TTL: Duration = Duration::from_secs(30);
/// How long queued data waits for a connection, so that a dead peer cannot fill the shared pool.
const DISCONNECTED_QUEUE_TIMEOUT: Duration = Duration::from_secs(1);

/// The outgoing connection to one peer, with its send queues.
#[derive(Debug)]
pub(crate) struct Link {
    name: String,
    address: String,
    config: Mutex<quinn::ClientConfig>,
    hello: Mutex<Hello>,
    /// The newest cluster version that the peer supported when it last connected to this node.
    peer_version: Mutex<Option<ClusterVersion>>,
    cluster: u128,
    control: SendQueue,
    data: SendQueue,
    bulk: SendQueue,
    /// Redis pub/sub messages. A separate stream and pool keep them in order regardless of their size, and
    /// prevent them from taking memory from replication.
    pubsub: SendQueue,
    connection: Mutex<Option<Connection>>,
    peer: Mutex<Option<Arc<User>>>,
    /// Where the peer has last connected from. Nodes dial from the socket on which they listen.
    last_peer_address: Mutex<Option<SocketAddr>>,
    /// True if `address` has not responded to a handshake, and has completed none since.
    is_address_silent: AtomicBool,
    /// When and why the last attempt to connect failed.
    last_error: Mutex<Option<(Instant, ConnectCause, String)>>,
    /// True if a message was queued since the link's task last cleared this flag.
    is_used: AtomicBool,
    /// Notified when `is_used` becomes true.
    became_used: Notify,
    peer_connected: Notify,
    /// Makes the link check the certificate of its peer again.
    recheck_requested: Notify,
    /// Notified when the peer says that this node was removed from the ring.
    removal_notice: Notify,
    /// Receives the reason whenever the peer rejects this process as a clone.
    duplicate_notice: watch::Sender<String>,
    /// Cancelled when a newer outgoing connection to the same peer replaces this one.
    replaced: CancellationToken,
}

/// Paces the dials of all links of a node.
#[derive(Debug)]
pub(crate) struct DialPacer {
    turns: Semaphore,
    /// Held for the whole of a dial that follows a timeout.
    redials: Semaphore,
}

impl DialPacer {
    pub(crate) const fn new() -> Self {
        Self {
            turns: Semaphore::const_new(DIAL_TURNS_MAX),
            redials: Semaphore::const_new(CONCURRENT_REDIALS_MAX),
        }
    }

    /// Waits for a turn, and then runs `dial`.
    async fn run_in_turn<T>(&self, mut dial: impl Future<Output = T> + Unpin) -> T {
        let turn = self.turns.acquire().await;
        let in_time = timeout(DIAL_TURN, &mut dial).await;
        drop(turn);
        match in_time {
            Ok(dialled) => dialled,
            Err(_) => dial.await,
        }
    }
}

/// Why an attempt to connect failed.
#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error(transparent)]
    Connect(#[from] ConnectFailure),
    #[error(transparent)]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Credential(#[from] BadCredential),
}

impl DialError {
    fn failure_cause(&self) -> ConnectCause {
        match self {
            Self::Connect(failure) => failure.kind(),
            Self::Connection(error) => ConnectFailure::Connection(error.clone()).kind(),
            Self::Tls(_) | Self::Credential(_) => ConnectCause::Certificate,
            Self::Handshake(_) => ConnectCause::Other,
        }
    }
}

impl Link {
    pub(crate) fn new(
        name: String,
        address: String,
        config: quinn::ClientConfig,
        hello: Hello,
        cluster: u128,
        buffers: &BufferPools,
    ) -> Self {
        let link = Self {
            name,
            address,
            config: Mutex::new(config),
            hello: Mutex::new(hello),
            peer_version: Mutex::default(),
            cluster,
            control: SendQueue::new(BytePool::new(CONTROL_QUEUE_BYTES_MAX)),
            data: SendQueue::new(buffers.peers.sub_pool(SEND_QUEUE_POOL_SHARE_DIVISOR)),
            bulk: SendQueue::new(buffers.peers.sub_pool(SEND_QUEUE_POOL_SHARE_DIVISOR)),
            pubsub: SendQueue::new(buffers.pubsub_relay.sub_pool(SEND_QUEUE_POOL_SHARE_DIVISOR)),
            connection: Mutex::new(None),
            peer: Mutex::new(None),
            last_peer_address: Mutex::new(None),
            is_address_silent: AtomicBool::new(false),
            last_error: Mutex::new(None),
            is_used: AtomicBool::new(false),
            became_used: Notify::new(),
            peer_connected: Notify::new(),
            recheck_requested: Notify::new(),
            removal_notice: Notify::new(),
            duplicate_notice: watch::Sender::default(),
            replaced: CancellationToken::new(),
        };
        link.send_queues().into_iter().for_each(SendQueue::start_accepting_frames);
        link
    }

    const fn send_queues(&self) -> [&SendQueue; 4] {
        [&self.control, &self.data, &self.bulk, &self.pubsub]
    }

    /// Drops the messages that wait, and all further ones until there is a connection.
    fn close_send_queues(&self) {
        self.send_queues().into_iter().for_each(SendQueue::close);
    }

    /// Makes the link connect, or keep its connection.
    fn mark_connection_needed(&self) {
        if !self.is_used.swap(true, Ordering::Relaxed) {
            self.became_used.notify_one();
        }
    }

    async fn wait_until_connection_needed(&self) {
        while !self.is_used.swap(false, Ordering::Relaxed) {
            self.became_used.notified().await;
        }
    }

    /// Waits until nothing was sent for a while, and the peer has acknowledged everything.
    async fn wait_until_idle(&self) {
        loop {
            sleep_rounded_to_tick(IDLE_DISCONNECT_INTERVAL).await;
            let is_empty = |send_queue: &&SendQueue| send_queue.pool.used() == 0;
            if !self.is_used.swap(false, Ordering::Relaxed)
                && self.send_queues().iter().all(is_empty)
            {
                return;
            }
        }
    }

    /// Whether this link leads to the current address of `member`.
    pub(crate) fn has_address_of_member(&self, member: &Member) -> bool {
        self.name == member.name && self.address == member.address
    }

    /// Uses other credentials for new connections. An existing connection stays.
    pub(crate) fn renew_credentials(
        &self,
        config: impl FnOnce(&str) -> Result<quinn::ClientConfig, TlsError>,
    ) -> Result<(), TlsError> {
        let config = config(&self.name)?;
        *self.config.lock().unwrap_or_else(PoisonError::into_inner) = config;
        Ok(())
    }

    fn quic_client_config(&self) -> quinn::ClientConfig {
        let config = self.config.lock();
        config.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Ends this outgoing connection permanently, because a newer one replaces it.
    pub(crate) fn close_as_replaced(&self) {
        self.replaced.cancel();
    }

    /// Waits until [`close_as_replaced`](Self::close_as_replaced) is called.
    pub(crate) async fn wait_until_replaced(&self) {
        self.replaced.cancelled().await;
    }

    /// Whether this link leads to the node called `name`.
    pub(crate) fn leads_to_peer_named(&self, name: &str) -> bool {
        self.name == name
    }

    pub(crate) fn shard(&self) -> Shard {
        Shard::split_member_name(&self.name).1
    }

    /// Sends a message to the peer. If that is not possible, drops the message and counts the drop.
    pub(crate) fn send(&self, class: TrafficClass, message: &Message, metrics: &Metrics) {
        self.send_frame(class, std::slice::from_ref(message), metrics);
    }

    /// Like [`send`](Self::send), for messages that a [`batch::FramePacker`] has put into one frame.
    pub(crate) fn send_frame(&self, class: TrafficClass, messages: &[Message], metrics: &Metrics) {
        self.mark_connection_needed();
        let (send_queue, name) = match class {
            TrafficClass::Gossip => {
                for message in messages {
                    self.send_gossip(message, metrics);
                }
                return;
            }
            TrafficClass::Control => (&self.control, "control"),
            TrafficClass::Data => (&self.data, "data"),
            TrafficClass::Bulk => (&self.bulk, "bulk"),
        };
        for _ in messages.iter().filter(|message| matches!(message, Message::Forward(_))) {
            metrics.forwarded.inc();
        }
        let mut large = None;
        let pushed = send_queue.try_push(|buffer| {
            let start = buffer.len();
            batch::append_frame(messages, buffer)?;
            if class != TrafficClass::Control && BULK_STREAM_THRESHOLD_BYTES < buffer.len() - start
            {
                // The earlier frames are copied, so that they do not keep the large buffer alive.
                let mut frame = std::mem::take(buffer);
                buffer.extend_from_slice(&frame[..start]);
                frame.advance(start);
                large = Some(frame);
            }
            Ok(())
        });
        let pushed = match large {
            Some(frame) => self.bulk.try_push_large_unless_duplicate(frame.freeze()),
            None => pushed,
        };
        match pushed {
            Ok(()) => drop(metrics.messages_sent.inc()),
            Err(PushError::Closed | PushError::Full) => metrics.count_dropped_message(name),
            Err(PushError::Encode(error)) => {
                metrics.count_dropped_message(name);
                tracing::error!(to = self.name, %error, "a message cannot be sent");
            }
        }
    }

    /// Sends a pub/sub message. Drops it if [`SendQueue::wait_for_capacity`] fails.
    pub(crate) async fn send_pubsub_message(
        &self,
        message: &Message,
        max_wait: impl FnOnce() -> Duration,
        metrics: &Metrics,
    ) {
        self.mark_connection_needed();
        let send_queue = &self.pubsub;
        // Not `try_push`, which would drop this message if another publisher has refilled the queue.
        let pushed = if send_queue.wait_for_capacity(max_wait).await {
            send_queue.push(|buffer| wire::append_frame(message, buffer))
        } else {
            Err(PushError::Full)
        };
        match pushed {
            Ok(()) => drop(metrics.messages_sent.inc()),
            Err(_) => metrics.count_dropped_message("published"),
        }
    }

    /// Sends gossip as a datagram; if the queue is full, QUIC drops the oldest datagrams. A message
    /// that is too large for a datagram, or has to wait for a connection, uses the control stream.
    fn send_gossip(&self, message: &Message, metrics: &Metrics) {
        if let Message::Gossip(gossip) = message {
            metrics.gossip.count_sent(&gossip.kind);
        }
        let connection = self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        let Ok(frame) = wire::encode(message) else {
            return metrics.count_dropped_message("gossip");
        };
        if let Some(connection) = connection.as_ref()
            && Some(frame.len()) <= connection.max_datagram_size()
            && connection.send_datagram(frame.clone()).is_ok()
        {
            return;
        }
        self.send_control(&frame, metrics);
    }

    fn send_control(&self, frame: &Bytes, metrics: &Metrics) {
        let pushed = self.control.try_push(|buffer| {
            buffer.extend_from_slice(frame);
            Ok(())
        });
        if pushed.is_err() {
            metrics.count_dropped_message("gossip");
        }
    }

    /// The peer's name and the round-trip time. None without a connection.
    pub(crate) fn round_trip_time(&self) -> Option<(String, Duration)> {
        let connection = self.connection.lock();
        let connection = connection.unwrap_or_else(PoisonError::into_inner);
        let rtt = connection.as_ref().map(Connection::rtt)?;
        Some((self.name.clone(), rtt))
    }

    /// The peer's name and the error, if the last attempt to connect has failed lately.
    pub(crate) fn last_connect_error(&self) -> Option<(String, ConnectCause, String)> {
        let failure = self.last_error.lock().unwrap_or_else(PoisonError::into_inner);
        let (at, cause, why) = failure.as_ref()?;
        (at.elapsed() < CONNECT_ERROR_TTL).then(|| (self.name.clone(), *cause, why.clone()))
    }

    /// The certificate that the peer last presented, even if it was rejected or the connection has ended.
    pub(crate) fn peer_certificate(&self) -> Option<Arc<User>> {
        self.peer.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_connect_error(&self, why: Option<(ConnectCause, String)>) {
        let failure = why.map(|(cause, why)| (Instant::now(), cause, why));
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = failure;
    }

    /// Retries a failed link immediately, because the peer has just connected to this node.
    pub(crate) fn reconnect_now(&self, mut from: SocketAddr) {
        from.set_ip(from.ip().to_canonical());
        *self.last_peer_address.lock().unwrap_or_else(PoisonError::into_inner) = Some(from);
        if self.last_connect_error().is_some() {
            self.mark_connection_needed();
        }
        self.peer_connected.notify_one();
    }

    /// Ends the connection if the peer's certificate is no longer valid.
    pub(crate) fn recheck_certificate(&self) {
        self.recheck_requested.notify_one();
    }

    /// Keeps the link connected while it is used, and `check` accepts the peer's certificate. Never returns;
    /// drop the future when the node stops. All links share `pacer`.
    pub(crate) async fn maintain_connection(
        &self,
        endpoint: Endpoint,
        pacer: &DialPacer,
        make_hello: impl Fn(&str) -> PeerHello,
        check: impl Fn(&User) -> Result<(), BadCredential>,
    ) {
        let mut backoff = BACKOFF_FIRST;
        let mut has_logged = false;
        let mut was_idle = false;
        let mut has_timed_out = false;
        loop {
            self.wait_until_connection_needed().await;
            // A peer that has just connected to us is responsive, so its link needs no redial permit.
            let permit = tokio::select! {
                biased;
                () = self.peer_connected.notified(), if has_timed_out => None,
                permit = pacer.redials.acquire(), if has_timed_out => permit.ok(),
                else => None,
            };
            let dial =
                async { (Instant::now(), self.dial(&endpoint, make_hello(&self.name)).await) };
            let (began, dialled) = pacer.run_in_turn(Box::pin(dial)).await;
            let dialled = dialled.and_then(|(connection, control)| {
                let peer = Arc::new(User::from_connection(&connection)?);
                *self.peer.lock().unwrap_or_else(PoisonError::into_inner) = Some(peer.clone());
                check(&peer)?;
                Ok((connection, control, peer))
            });
            drop(permit);
            has_timed_out = dialled.is_err() && DISCONNECTED_QUEUE_TIMEOUT <= began.elapsed();
            match dialled {
                Ok((connection, control, peer)) => {
                    self.set_connect_error(None);
                    if !was_idle {
                        self.log_connected(&connection);
                    }
                    let since = Instant::now();
                    let (send, frames) = control;
                    let failure =
                        self.send_until_closed(connection, send, frames, || check(&peer)).await;
                    has_logged = false;
                    was_idle = failure.is_none();
                    if since.elapsed() > BACKOFF_MAX {
                        backoff = BACKOFF_FIRST;
                    }
                    let Some(reason) = failure else {
                        continue;
                    };
                    tracing::info!(peer = self.name, %reason, "disconnected");
                }
                Err(error) => {
                    was_idle = false;
                    if error.failure_cause() == ConnectCause::NoResponse {
                        self.is_address_silent.store(true, Ordering::Relaxed);
                    }
                    // Log the first failure only; the following ones are usually the same.
                    if has_logged {
                        tracing::debug!(peer = self.name, %error, "no link");
                    } else {
                        tracing::info!(peer = self.name, address = self.address, %error, "no link");
                    }
                    has_logged = true;
                    self.set_connect_error(Some((
                        error.failure_cause(),
                        format!("{}: {error}", self.address),
                    )));
                }
            }
            self.close_send_queues();
            let pause = backoff.mul_f64(jitter(Instant::now()));
            // Wait out the backoff, unless the peer connects to us first. Both branches are cancel-safe.
            tokio::select! {
                biased;
                () = self.peer_connected.notified() => has_timed_out = false,
                () = sleep(pause) => {}
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Makes future handshakes fail unless the peer supports this cluster version, and one of this release.
    pub(crate) fn require_cluster_version(&self, version: ClusterVersion) {
        self.hello.lock().expect("a panic ends the process").proto_min =
            version.max(ClusterVersion::OLDEST).get();
    }

    pub(crate) fn set_peer_version(&self, version: ClusterVersion) {
        *self.peer_version.lock().expect("a panic ends the process") = Some(version);
    }

    /// True if the peer is known to support the cluster version of this release, and is not unreachable.
    pub(crate) fn is_peer_upgraded(&self) -> bool {
        let version = *self.peer_version.lock().expect("a panic ends the process");
        version >= Some(ClusterVersion::NEWEST) && self.last_connect_error().is_none()
    }

    async fn dial(
        &self,
        endpoint: &Endpoint,
        peer: PeerHello,
    ) -> Result<(Connection, (quinn::SendStream, FrameStream)), DialError> {
        // Fall back to the peer's source address: without DNS, nothing else finds a new or moved peer.
        let last_peer_address =
            *self.last_peer_address.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(last_peer_address) =
            last_peer_address.filter(|_| self.last_connect_error().is_some())
        {
            Resolver::system().add_fallback_address(&self.address, last_peer_address);
        }
        let mut opened = None;
        let dialled = async {
            let connection = self.open_connection(endpoint, last_peer_address).await?;
            opened = Some(connection.clone());
            let (mut send, recv) = connection.open_bi().await?;
            let mut frames = FrameStream::new(recv);
            let mut hello = self.hello.lock().expect("a panic ends the process").clone();
            hello.peer = Some(peer);
            let reply = frames
                .send_hello(&mut send, &hello, self.cluster)
                .await
                .inspect_err(|_| self.detect_removal_notice(&connection))?;
            // The certificate does not tell the shards of a node apart.
            if reply.node != self.name {
                return Err(HandshakeError::OtherShard(reply.node).into());
            }
            Ok((connection, (send, frames)))
        };
        let timed_out = async {
            sleep(DISCONNECTED_QUEUE_TIMEOUT).await;
            // Keep the control queue, which has its own pool, so that a slow handshake still delivers it.
            for send_queue in [&self.data, &self.bulk, &self.pubsub] {
                send_queue.close();
            }
            sleep(HANDSHAKE_TIMEOUT.saturating_sub(DISCONNECTED_QUEUE_TIMEOUT)).await;
        };
        let result = tokio::select! {
            biased;
            dialled = dialled => dialled,
            () = timed_out => Err(ConnectFailure::timed_out(&self.address).into()),
        };
        let rejection = opened.as_ref().and_then(certificate_rejection);
        rejection.map_or(result, |why| Err(why.into()))
    }

    /// Connects to the peer's address. If that has been silent, tries the peer's `source` address first.
    async fn open_connection(
        &self,
        endpoint: &Endpoint,
        source: Option<SocketAddr>,
    ) -> Result<Connection, ConnectFailure> {
        let config = self.quic_client_config();
        let direct = async {
            let connection = connect(endpoint, &config, &self.address).await?;
            self.is_address_silent.store(false, Ordering::Relaxed);
            Ok(connection)
        };
        let detour = source.filter(|source| {
            self.is_address_silent.load(Ordering::Relaxed)
                && !Resolver::system().known_addresses(&self.address).contains(source)
        });
        let Some(source) = detour else {
            return direct.await;
        };
        // Not `connect`, whose probe for a closed port comes from another port, which the NAT would reject.
        let detour =
            async { endpoint.connect_with(config.clone(), source, SERVER_NAME).ok()?.await.ok() };
        tokio::select! {
            biased;
            Some(connection) = detour => Ok(connection),
            connected = async { sleep(CONNECT_STAGGER).await; direct.await } => connected,
        }
    }

    fn log_connected(&self, connection: &Connection) {
        if self.is_address_silent.load(Ordering::Relaxed) {
            tracing::warn!(
                peer = self.name,
                address = self.address,
                via = %connection.remote_address(),
                "the peer's address does not respond, so this node uses the address from which the peer \
                 connects. Unless the peer has just restarted behind NAT, check its setting advertise"
            );
        } else {
            tracing::info!(peer = self.name, address = self.address, "connected");
        }
    }

    /// Sends the link's buffered messages to the peer until the connection ends. Returns why it has failed,
    /// or `None` if it was idle.
    async fn send_until_closed(
        &self,
        connection: Connection,
        mut control: quinn::SendStream,
        mut frames: FrameStream,
        check: impl Fn() -> Result<(), BadCredential>,
    ) -> Option<String> {
        let open = || connection.open_uni();
        let (Ok(mut data), Ok(mut bulk), Ok(mut published)) =
            (open().await, open().await, open().await)
        else {
            self.detect_removal_notice(&connection);
            self.detect_rejection_as_clone(&connection);
            return Some("no streams".to_owned());
        };
        // Control messages go first, and pub/sub last. Priorities are strict, so data and bulk share one
        // level and alternate. Otherwise, a saturated link would starve every rebuild.
        let _ = control.set_priority(2);
        let _ = data.set_priority(1);
        let _ = bulk.set_priority(1);
        self.set_connection(Some(connection.clone()));
        let unexpected_input = async {
            let mut unexpected = Vec::new();
            match frames.receive_frames(&mut unexpected).await {
                Ok(_) => "the peer sent data on a one-way link".to_owned(),
                Err(error) => error.to_string(),
            }
        };
        let rejected = async {
            loop {
                if let Err(why) = check() {
                    return why.to_string();
                }
                self.recheck_requested.notified().await;
            }
        };
        let failure = tokio::select! {
            biased;
            reason = rejected => Some(reason),
            error = self.control.write_to(&mut control) => Some(error.to_string()),
            error = self.data.write_to(&mut data) => Some(error.to_string()),
            error = self.bulk.write_to(&mut bulk) => Some(error.to_string()),
            error = self.pubsub.write_to(&mut published) => Some(error.to_string()),
            reason = unexpected_input => Some(reason),
            reason = connection.closed() => Some(reason.to_string()),
            () = self.wait_until_idle() => None,
        };
        self.set_connection(None);
        self.detect_rejection_as_clone(&connection);
        self.detect_removal_notice(&connection);
        connection.close(quic_close_code(close::REPLACED), b"another connection follows");
        failure
    }

    fn detect_removal_notice(&self, connection: &Connection) {
        if let Some(quinn::ConnectionError::ApplicationClosed(closed)) = connection.close_reason()
            && closed.error_code == quic_close_code(close::REMOVED)
        {
            self.removal_notice.notify_one();
        }
    }

    /// Call this only if the peer's certificate is accepted, because a rejection as a clone stops this node.
    fn detect_rejection_as_clone(&self, connection: &Connection) {
        if let Some(quinn::ConnectionError::ApplicationClosed(closed)) = connection.close_reason()
            && closed.error_code == quic_close_code(close::DUPLICATE)
        {
            let reason = String::from_utf8_lossy(&closed.reason);
            self.duplicate_notice.send_replace(format!("{} reports that {reason}", self.name));
        }
    }

    /// Waits until the peer next rejects this process as a clone, and returns its reason.
    pub(crate) async fn wait_for_rejection_as_clone(&self) -> String {
        // This cannot fail, because the link owns the sender.
        let _ = self.duplicate_notice.subscribe().changed().await;
        self.duplicate_notice.borrow().clone()
    }

    /// The `HOST:PORT` that this link dials.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Waits until the peer says that this node was removed from the ring. Returns the peer's address.
    pub(crate) async fn wait_for_removal_notice(&self) -> &str {
        self.removal_notice.notified().await;
        &self.address
    }

    fn set_connection(&self, connection: Option<Connection>) {
        *self.connection.lock().unwrap_or_else(PoisonError::into_inner) = connection;
    }
}

/// A jitter factor from 0.5 to 1.5, so that nodes that lost each other do not reconnect simultaneously.
fn jitter(now: Instant) -> f64 {
    let noise = xxhash_rust::xxh3::xxh3_64(format!("{now:?}").as_bytes()) % 1_000;
    #[expect(clippy::cast_precision_loss, reason = "below a thousand")]
    let fraction = noise as f64 / 1_000.0;
    0.5 + fraction
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::pending};

    use futures_util::{FutureExt as _, future::join_all};

    use super::*;

    #[tokio::test]
    async fn dials_take_turns_and_silent_peers_block_nobody() {
        let pacer = DialPacer::new();
        let started = Cell::new(0);
        let silent = || async {
            started.set(started.get() + 1);
            pending::<()>().await;
        };
        let dials = (0..2 * DIAL_TURNS_MAX).map(|_| pacer.run_in_turn(Box::pin(silent())));
        let mut dials = join_all(dials);
        assert!((&mut dials).now_or_never().is_none());
        assert_eq!(started.get(), DIAL_TURNS_MAX);
        tokio::select! {
            _ = dials => unreachable!("the peers are silent"),
            () = pacer.run_in_turn(Box::pin(async {})) => {}
        }
        assert!(started.get() > DIAL_TURNS_MAX);
    }
}
