//! Decides which QUIC connections the server accepts, and in which role.
//!
//! The TLS handshake has proved that the certificate belongs to this cluster. This module checks the
//! certificate's role against the protocol, and a peer's name against the ring. Until these checks
//! pass, the number of connections and handshakes and their duration are bounded. The node decides what
//! a client may do, from the [`Principal`] made here.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quinn::{Connection, Endpoint, Incoming, ServerConfig, VarInt};
use quorate_client::{
    tls::{Alpn, Credentials, TlsError, peer_identity},
    transport::{self, close},
};
use quorate_ring::{ClusterVersion, DEFAULT_SITE_NAME, MemberId};
use quorate_runtime::message::Principal;
use quorate_wire::{FrameReader, Hello, HelloReply, Limit};
use tokio::time::timeout;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    duplicate_node_detection::{DuplicatePeerDetector, PeerRejection, canonical_address},
    join,
    request_reader::{RequestReader, set_receive_window},
};
use crate::{
    access::{
        ConnectionHandle, PortFull, PortKind,
        user::{BadCredential, User},
    },
    host::Host,
    memory::{budget::MemoryBudget, pool::BytePool},
    net::{
        codec::CLIENT_RESPONSE_POOL_DIVISOR,
        frames::{FrameStream, HANDSHAKE_TIMEOUT, HandshakeError, ReceiveError, quic_close_code},
        send_queue::{QueueWriterError, SendQueue},
    },
    observe::audit,
};

/// With this many handshakes in progress, new clients must first prove their address.
const STATELESS_RETRY_THRESHOLD: usize = 64;
/// The maximum number of connections, and the most bytes of their packets, that wait to be accepted.
const PENDING_CONNECTIONS_MAX: usize = 4_096;
const PENDING_CONNECTION_BYTES_MAX: u64 = 4 << 20;
/// One client's partly received frames may use `1 / PARTIAL_FRAMES_POOL_DIVISOR` of the request pool.
const PARTIAL_FRAMES_POOL_DIVISOR: usize = 4;
/// The maximum number of concurrent streams of a client.
const CLIENT_STREAMS_MAX: u32 = 64;
const PEER_STREAMS_MAX: u32 = 8;
/// An admin who has revoked itself keeps its connection for this time, to learn which nodes have confirmed.
/// The node rejects its new requests meanwhile.
const SELF_REVOCATION_GRACE: Duration = Duration::from_secs(3);

/// Returns the QUIC settings for accepted connections. Each begins with the smallest window, because a
/// window cannot be taken back once it is granted.
pub(crate) fn server_config(
    credentials: &Credentials,
    budget: MemoryBudget,
) -> Result<ServerConfig, TlsError> {
    let mut settings = transport::server();
    let window = VarInt::try_from(budget.client_receive_window(usize::MAX));
    settings.receive_window(window.unwrap_or(VarInt::MAX));
    let mut config = credentials.server_config()?;
    config
        .transport_config(Arc::new(settings))
        .max_incoming(PENDING_CONNECTIONS_MAX)
        .incoming_buffer_size_total(PENDING_CONNECTION_BYTES_MAX);
    Ok(config)
}

/// Accepts QUIC connections from clients and peers.
#[derive(Clone)]
pub(crate) struct QuicAcceptor {
    pub(crate) host: Arc<Host>,
    pub(crate) me: MemberId,
    pub(crate) peer_processes: Arc<DuplicatePeerDetector>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
}

/// Why a connection was rejected.
#[derive(Debug, thiserror::Error)]
enum AcceptError {
    #[error(transparent)]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("node {0:?} is not a member, and no admin has staged its join")]
    NotAMember(String),
    #[error("the peer belongs to an earlier cluster with the same certificates")]
    EarlierCluster,
    #[error(transparent)]
    DuplicatePeer(#[from] PeerRejection),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Credential(#[from] BadCredential),
    #[error(transparent)]
    Full(#[from] PortFull),
    #[error("no handshake within {HANDSHAKE_TIMEOUT:?}")]
    HandshakeTimeout,
}

impl QuicAcceptor {
    /// Accepts connections until the node stops.
    pub(crate) async fn run_accept_loop(self, endpoint: Endpoint) {
        loop {
            // Biased: stopping comes first. Accepting is cancel-safe.
            let incoming = tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                incoming = endpoint.accept() => incoming,
            };
            let Some(incoming) = incoming else {
                return;
            };
            let connections = &self.host.connections;
            // Validate the address first, so that spoofed packets neither fill the port nor evict others.
            let many =
                STATELESS_RETRY_THRESHOLD < connections.unauthenticated_count(PortKind::Quic);
            if many && incoming.may_retry() {
                // Ignore the result: `retry` cannot fail after `may_retry` returned true.
                let _ = incoming.retry();
                continue;
            }
            if !connections.make_room_for_handshake(incoming.remote_address()) {
                self.host.metrics.count_limit_reached(Limit::Connections);
                // Drop the packet, so that the client retransmits it. A rejection would be final.
                incoming.ignore();
                continue;
            }
            let handle = connections.register_connection(PortKind::Quic, incoming.remote_address());
            let acceptor = self.clone();
            self.tasks.spawn(audit::with_remote_address(incoming.remote_address(), async move {
                Box::pin(acceptor.on_incoming(incoming, &handle)).await;
            }));
        }
    }

    async fn on_incoming(self, incoming: Incoming, handle: &ConnectionHandle) {
        let address = incoming.remote_address();
        let handshake = timeout(HANDSHAKE_TIMEOUT, self.handshake(incoming));
        let Some(connected) = handle.closing.run_until_cancelled(Box::pin(handshake)).await else {
            return;
        };
        let (user, outcome) = match connected {
            Ok(Ok((connection, user, alpn))) => {
                let outcome = self.serve(&connection, &user, alpn, handle).await;
                (Some(user), outcome)
            }
            Ok(Err(rejection)) => (None, Err(rejection)),
            Err(_) => (None, Err(AcceptError::HandshakeTimeout)),
        };
        match outcome {
            Ok(()) => {}
            // Harmless: clients dial several addresses concurrently, and keep only the first to respond. Of
            // the transport errors, audit only rejected certificates, and not stale packets.
            Err(AcceptError::Connection(why))
                if !(matches!(why, quinn::ConnectionError::TransportError(_))
                    && join::is_certificate_error(&why)) =>
            {
                tracing::debug!(%address, %why, "connection lost");
            }
            Err(AcceptError::HandshakeTimeout) => tracing::debug!(%address, "handshake timed out"),
            Err(AcceptError::Handshake(
                why @ (HandshakeError::Receive(ReceiveError::Read(_)) | HandshakeError::Write(_)),
            )) => tracing::debug!(%address, %why, "connection lost"),
            Err(rejection) => {
                audit::log_rejection(
                    user.as_ref().map(|user| &user.principal),
                    "connect",
                    &rejection.to_string(),
                );
            }
        }
    }

    /// Serves a connection until it ends, or the registry closes it.
    async fn serve(
        &self,
        connection: &Connection,
        user: &Arc<User>,
        alpn: Alpn,
        handle: &ConnectionHandle,
    ) -> Result<(), AcceptError> {
        let check = || {
            self.host.check_expiry_and_revocation(user).inspect_err(|why| {
                connection.close(quic_close_code(close::ACCESS_ENDED), why.to_string().as_bytes());
            })
        };
        check()?;
        let served = async {
            match alpn {
                Alpn::Peer => self.serve_peer(connection, user, handle).await,
                Alpn::Client => self.serve_client(connection, user, handle).await,
            }
        };
        let outcome = handle.closing.run_until_cancelled(Box::pin(served)).await;
        if outcome.is_none() && self.host.is_revoking_own_credential(connection.remote_address()) {
            let _ = timeout(SELF_REVOCATION_GRACE, connection.closed()).await;
        }
        if outcome.is_none() && check().is_ok() {
            connection.close(
                quic_close_code(close::REPLACED),
                b"connection closed to make room for another user",
            );
        }
        outcome.unwrap_or(Ok(()))
    }

    async fn handshake(
        &self,
        incoming: Incoming,
    ) -> Result<(Connection, Arc<User>, Alpn), AcceptError> {
        let connection = incoming.await?;
        match peer_identity(&connection) {
            Ok((_, alpn)) => {
                let user = Arc::new(User::from_connection(&connection)?);
                Ok((connection, user, alpn))
            }
            Err(error) => {
                connection.close(quic_close_code(close::ROLE), error.to_string().as_bytes());
                Err(error.into())
            }
        }
    }

    async fn accept_hello(
        &self,
        connection: &Connection,
        oldest: ClusterVersion,
    ) -> Result<(Hello, (quinn::SendStream, FrameStream)), AcceptError> {
        let host = &self.host;
        let exchange = async {
            let (mut send, recv) = connection.accept_bi().await?;
            let mut frames = FrameStream::new(recv);
            let mut reply =
                HelloReply::new(oldest.get(), host.cluster, &host.name, host.ring_epoch());
            reply.process = Some(host.process.id);
            reply.traces = host.tracer.is_some();
            if host.site != DEFAULT_SITE_NAME {
                reply.site.clone_from(&host.site);
            }
            let hello = frames.receive_hello(&mut send, host.cluster, reply, oldest).await?;
            Ok((hello, (send, frames)))
        };
        let exchange = timeout(HANDSHAKE_TIMEOUT, exchange)
            .await
            .unwrap_or(Err(AcceptError::HandshakeTimeout));
        if let Err(rejection) = &exchange {
            connection.close(quic_close_code(close::HELLO), rejection.to_string().as_bytes());
        }
        exchange
    }

    async fn serve_peer(
        &self,
        connection: &Connection,
        user: &Arc<User>,
        handle: &ConnectionHandle,
    ) -> Result<(), AcceptError> {
        let oldest = self.host.cluster_config().version.max(ClusterVersion::OLDEST);
        let (hello, (send, control)) = self.accept_hello(connection, oldest).await?;
        if hello.is_join_request {
            let response = join::on_join_request(&self.host, user, send, control);
            let result = timeout(2 * HANDSHAKE_TIMEOUT, response).await;
            return result.unwrap_or(Ok(())).map_err(AcceptError::Handshake);
        }
        let name = user.member_name(&hello.name);
        let id = MemberId::from_name(name);
        let peer = hello.peer.as_ref();
        let from = canonical_address(connection.remote_address());
        if peer.is_some_and(|peer| self.host.detect_second_cluster(name, user, from, peer)) {
            self.reject_peer(connection, id);
            return Err(AcceptError::EarlierCluster);
        }
        let link = self.host.find_peer_link(id);
        let Some(link) = link.filter(|link| link.leads_to_peer_named(name) && id != self.me) else {
            self.reject_peer(connection, id);
            // Do not audit this: a joining node dials every second, and its join requests are audited.
            if self.host.is_peer_join_pending(id) {
                return Ok(());
            }
            return Err(AcceptError::NotAMember(name.to_owned()));
        };
        let admit = self.peer_processes.admit_peer_process(
            &self.host,
            name,
            link.address(),
            connection,
            peer,
        );
        if let Err(rejection) = Box::pin(admit).await {
            connection
                .close(quic_close_code(rejection.close_code()), rejection.to_string().as_bytes());
            return Err(rejection.into());
        }
        // Discard buffered messages: the peer may be a clone that another member has just stopped.
        if connection.close_reason().is_some() {
            return Ok(());
        }
        // Keep the stream open as long as the connection: the peer treats a closed stream as a disconnect.
        let _send = send;
        connection.set_max_concurrent_bi_streams(VarInt::from_u32(1));
        connection.set_max_concurrent_uni_streams(VarInt::from_u32(PEER_STREAMS_MAX));
        let supported = ClusterVersion::new(hello.proto_max);
        // The admission may have replaced the link with one to a new address.
        let link = self.host.find_peer_link(id).unwrap_or(link);
        link.set_peer_version(supported);
        // The cluster version may rise after the handshake, so recheck it at each heartbeat.
        let is_outdated =
            || supported < ClusterVersion::NEWEST && supported < self.host.cluster_config().version;
        link.reconnect_now(connection.remote_address());
        handle.set_authenticated_user(user.clone())?;
        let peers = self.host.connections.peer_connection_count();
        set_receive_window(connection, self.host.buffers.budget.peer_receive_window(peers));
        self.spawn_peer_stream(connection, id, control);
        let mut until_removed = std::pin::pin!(self.host.wait_until_peer_removed(id));
        loop {
            // All three branches are cancel-safe.
            tokio::select! {
                biased;
                () = &mut until_removed => {
                    self.reject_peer(connection, id);
                    break;
                }
                datagram = connection.read_datagram() => match datagram {
                    Ok(_) if is_outdated() => {
                        connection.close(quic_close_code(close::HELLO), b"the cluster version has risen");
                        break;
                    }
                    Ok(datagram) => self.on_datagram(id, datagram),
                    Err(_) => break,
                },
                stream = connection.accept_uni() => match stream {
                    Ok(stream) => self.spawn_peer_stream(connection, id, FrameStream::new(stream)),
                    Err(_) => break,
                },
            }
        }
        self.peer_processes.forget_stopped_process(id, connection);
        Ok(())
    }

    fn reject_peer(&self, connection: &Connection, peer: MemberId) {
        // `REMOVED` makes the peer request the configuration, which an unadmitted node cannot serve.
        let code = if self.host.is_removed(peer) && !self.host.is_unstaged_or_removed() {
            close::REMOVED
        } else {
            close::ROLE
        };
        connection.close(quic_close_code(code), b"not a member of the cluster");
    }

    fn on_datagram(&self, from: MemberId, datagram: Bytes) {
        let mut reader = FrameReader::new();
        reader.push_bytes(datagram);
        if let Ok(Some(frame)) = reader.next_frame() {
            self.host.on_peer_messages([frame], from);
            self.host.rearm_timer_if_obsolete();
        }
    }

    fn spawn_peer_stream(&self, connection: &Connection, from: MemberId, mut stream: FrameStream) {
        let host = self.host.clone();
        let connection = connection.clone();
        stream.allow_peer_frame_size();
        self.tasks.spawn(async move {
            let mut frames = Vec::new();
            let ended = loop {
                match stream.receive_frames(&mut frames).await {
                    Ok(true) => {}
                    Ok(false) => break None,
                    Err(error) => break Some(error),
                }
                host.on_peer_messages(frames.drain(..), from);
            };
            close_on_invalid_frames(&connection, ended);
        });
    }

    async fn serve_client(
        &self,
        connection: &Connection,
        user: &Arc<User>,
        handle: &ConnectionHandle,
    ) -> Result<(), AcceptError> {
        let principal = Arc::new(user.principal.clone());
        handle.set_authenticated_user(user.clone()).inspect_err(|full| {
            self.host.metrics.count_rejected(Limit::Connections);
            connection.close(quic_close_code(close::HELLO), full.to_string().as_bytes());
        })?;
        let (_, (send, frames)) = self.accept_hello(connection, ClusterVersion::OLDEST).await?;
        connection.set_max_concurrent_bi_streams(VarInt::from_u32(CLIENT_STREAMS_MAX));
        connection.set_max_concurrent_uni_streams(VarInt::from_u32(0));
        let pool = self
            .host
            .buffers
            .responses
            .sub_pool_for_user(&principal.name)
            .sub_pool(CLIENT_RESPONSE_POOL_DIVISOR);
        let partial_frames =
            BytePool::new(self.host.buffers.requests.max() / PARTIAL_FRAMES_POOL_DIVISOR);
        let spawn = |send, frames| {
            let queue = SendQueue::new(pool.clone());
            self.spawn_client_stream(
                connection,
                &principal,
                Arc::new(queue),
                &partial_frames,
                send,
                frames,
            )
        };
        let send_queue = spawn(send, frames);
        self.host.clients.add_client(&send_queue);
        let host = self.host.clone();
        let watched = connection.clone();
        self.tasks.spawn(async move {
            if watched.closed().await == quinn::ConnectionError::LocallyClosed {
                host.cancel_connection_requests(&send_queue);
            }
        });
        // A send queue lasts as long as its connection, and so does its permit.
        let mut permits = Vec::new();
        while let Ok((send, recv)) = connection.accept_bi().await {
            tokio::select! {
                biased;
                _ = connection.closed() => break,
                permit = self.host.buffers.stream_permits.acquire(&principal.name) => permits.push(permit),
            }
            spawn(send, FrameStream::new(recv));
        }
        Ok(())
    }

    fn spawn_client_stream(
        &self,
        connection: &Connection,
        principal: &Arc<Principal>,
        send_queue: Arc<SendQueue>,
        partial_frames: &Arc<BytePool>,
        mut send: quinn::SendStream,
        requests: FrameStream,
    ) -> Arc<SendQueue> {
        send_queue.start_accepting_frames();
        let writer = send_queue.clone();
        let watched = connection.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                biased;
                error = writer.write_to(&mut send) => if matches!(error, QueueWriterError::Stalled) {
                    watched.close(quic_close_code(close::PROTOCOL), b"the client is not reading responses");
                },
                _ = watched.closed() => {}
            }
            writer.close();
        });
        let reader = RequestReader {
            host: self.host.clone(),
            connection: connection.clone(),
            principal: principal.clone(),
            send_queue: send_queue.clone(),
            request_pool: self.host.buffers.requests.sub_pool_for_user(&principal.name),
            partial_frames: partial_frames.clone(),
        };
        let budget = self.host.buffers.budget;
        self.tasks.spawn(async move {
            let window = || {
                budget.client_receive_window(
                    reader.host.connections.authenticated_count(PortKind::Quic),
                )
            };
            let address = reader.connection.remote_address();
            let ended = audit::with_remote_address(address, reader.run(requests, window)).await;
            close_on_invalid_frames(&reader.connection, ended.err());
        });
        send_queue
    }
}

/// Closes the whole connection if a stream did not contain valid frames.
fn close_on_invalid_frames(connection: &Connection, ended: Option<ReceiveError>) {
    match ended {
        Some(
            error @ (ReceiveError::Frame(_) | ReceiveError::Truncated | ReceiveError::Stalled),
        ) => {
            let address = connection.remote_address();
            tracing::warn!(%address, %error, "connection closed: invalid frames");
            connection.close(quic_close_code(close::PROTOCOL), error.to_string().as_bytes());
        }
        Some(ReceiveError::Read(_)) | None => {}
    }
}
