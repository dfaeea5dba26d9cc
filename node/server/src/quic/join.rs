//! Sends join requests to the members of a cluster, and handles the join requests of other nodes.
//!
//! Each request has its own connection, and uses the first stream after the hello. The receiving member
//! decides whether the new node may join. On the new node, `boot` handles the response.

use std::{
    iter::{repeat, repeat_n},
    net::SocketAddr,
    sync::{Arc, LazyLock, Once},
    time::Duration,
};

use bytes::BytesMut;
use futures_util::{
    StreamExt as _,
    stream::{self, FuturesUnordered},
};
use quinn::{Endpoint, SendStream};
use quorate_client::{
    tls::{Alpn, Credentials},
    transport::{
        ConnectFailure, Resolver, certificate_rejection, client_endpoint, client_endpoint_at,
        close, connect,
    },
};
use quorate_ring::{ClusterConfig, Member, MemberId, RingEpoch, Shard, UpgradeNotFinalized};
use quorate_runtime::{
    cluster::pending_members::{JoinResponse, MemberRecord},
    message::wire::kind,
};
use quorate_wire::{
    ErrorBody, ErrorCode, Hello, Response, decode_body, frame, hello::PROTOCOL_MAX,
};
use serde::{Deserialize, Serialize};
use tokio::{
    runtime::Builder,
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    access::user::User,
    config::error::ServeError,
    host::Host,
    net::{
        advertised_address::{LoopbackAddress, check_reachable_from},
        frames::{FrameStream, HANDSHAKE_TIMEOUT, HandshakeError, quic_close_code},
        peer_link::Link,
    },
    observe::audit,
    simulated_network::partition::PartitionSimulator,
};

/// How long a joining node keeps retrying until a member responds.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a node whose store cannot be opened waits for the responses of the members.
const UNOPENABLE_STORE_REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a node that has joined but owns no partitions yet checks that the cluster still knows it.
const JOIN_RESEND_INTERVAL: Duration = Duration::from_secs(10);
/// How often a node that a member reports as removed requests the configuration that confirms it.
const REMOVAL_CONFIRM_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The pause before the first requests of a node whose cluster has not formed. It is much shorter than the
/// time that a cluster takes to form with `--bootstrap-without`, so a wrong list is noticed first.
const INITIAL_MEMBERS_CHECK_PAUSE: Duration = Duration::from_millis(400);
/// The additional pause once all initial members have agreed to form a cluster.
const AGREED_MEMBERS_CHECK_PAUSE: Duration = Duration::from_secs(10);
const INITIAL_MEMBERS_PAUSE_FACTOR_MAX: u32 = 5;
const INITIAL_MEMBERS_CHECKS_AT_ONCE: usize = 8;

/// Asks the members of a cluster to admit this node.
pub(crate) struct Joiner {
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) me: Member,
    /// See [`MemberRecord::states_default_weight`].
    pub(crate) states_default_weight: bool,
    /// The setting `listen`. Requests come from its IP address, because a firewall may admit no other.
    pub(crate) listen: String,
    /// The addresses of members, asked in this order.
    pub(crate) seed_addresses: Vec<String>,
    pub(crate) partition: Option<PartitionSimulator>,
}

/// The body of a request to join.
#[derive(Serialize)]
struct JoinRequest {
    #[serde(flatten)]
    member: MemberRecord,
    #[serde(flatten)]
    status: JoinerStatusReport,
}

/// The optional status report in a request to join.
#[derive(Default, Serialize, Deserialize)]
struct JoinerStatusReport {
    /// The error message, if the node's store cannot be opened. Also requests [`JoinResponse::report`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unopenable: Option<String>,
    /// The epoch of the node's configuration, if that lists the node as a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    member_in_epoch: Option<RingEpoch>,
}

/// The member that has responded to a request to join.
struct Responder {
    name: String,
    certificate: User,
}

/// Why a request to join failed.
#[derive(Debug, thiserror::Error)]
enum JoinError {
    #[error(transparent)]
    Start(#[from] std::io::Error),
    #[error("cannot send from listen = {0:?}: {1}")]
    Listen(String, std::io::Error),
    #[error(transparent)]
    Loopback(#[from] LoopbackAddress),
    #[error(transparent)]
    Tls(#[from] quorate_client::tls::TlsError),
    #[error(transparent)]
    Connect(#[from] ConnectFailure),
    #[error(transparent)]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Write(#[from] quinn::WriteError),
    #[error("invalid response: {0}")]
    InvalidResponse(#[from] quorate_wire::DecodeError),
    #[error("{}", .0.message)]
    Rejected(ErrorBody),
    #[error(transparent)]
    OldCluster(#[from] UpgradeNotFinalized),
}

impl JoinError {
    /// Returns true if another attempt to join is pointless. A former `member` retries after a conflict: the
    /// cluster may still believe that this node's previous process is running at another address.
    fn is_permanent(&self, member: bool) -> bool {
        match self {
            Self::Rejected(error) if error.code == ErrorCode::Conflict => !member,
            Self::Rejected(error) => error.code != ErrorCode::Unavailable,
            Self::Tls(_)
            | Self::Loopback(_)
            | Self::OldCluster(_)
            | Self::Handshake(HandshakeError::Rejected(_) | HandshakeError::Incompatible(_)) => {
                true
            }
            Self::Connection(error) | Self::Connect(ConnectFailure::Connection(error)) => {
                is_certificate_error(error)
            }
            Self::Start(_)
            | Self::Listen(..)
            | Self::Connect(_)
            | Self::Handshake(_)
            | Self::Write(_)
            | Self::InvalidResponse(_) => false,
        }
    }
}

/// Returns true if either side has rejected the other's certificate. TLS alerts are transport errors
/// with these numbers (RFC 9001, section 4.8).
pub(super) fn is_certificate_error(error: &quinn::ConnectionError) -> bool {
    let code = match error {
        quinn::ConnectionError::TransportError(error) => u64::from(error.code),
        quinn::ConnectionError::ConnectionClosed(close) => u64::from(close.error_code),
        quinn::ConnectionError::VersionMismatch
        | quinn::ConnectionError::ApplicationClosed(_)
        | quinn::ConnectionError::Reset
        | quinn::ConnectionError::TimedOut
        | quinn::ConnectionError::LocallyClosed
        | quinn::ConnectionError::CidsExhausted => return false,
    };
    (0x100..0x200).contains(&code)
}

/// Lets `endpoint` tell its peers that their connections are closed, before its runtime may end.
async fn send_close_frames(endpoint: &Endpoint) {
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
}

impl Joiner {
    /// Asks all members once, and passes each response to `responded`. Blocks for
    /// at most [`UNOPENABLE_STORE_REPLY_TIMEOUT`]. For `unopenable`, see [`JoinerStatusReport`]. `rejected`
    /// receives a description of each rejection.
    pub(crate) fn ask_all_members(
        &self,
        unopenable: Option<&str>,
        mut rejected: impl FnMut(String),
        mut responded: impl FnMut(MemberId, JoinResponse),
    ) -> Result<(), ServeError> {
        let runtime = Builder::new_current_thread().enable_all().build();
        runtime.map_err(ServeError::Start)?.block_on(async {
            let Ok(endpoint) = self.open_endpoint() else {
                return;
            };
            let request = async |address: &String| {
                let status = JoinerStatusReport {
                    unopenable: unopenable.map(str::to_owned),
                    member_in_epoch: None,
                };
                let response =
                    self.request_join_from(&endpoint, &self.credentials, address, status);
                response.await.map_err(|error| (address.clone(), error))
            };
            let mut pending: FuturesUnordered<_> =
                self.seed_addresses.iter().map(request).collect();
            let deadline = Instant::now() + UNOPENABLE_STORE_REPLY_TIMEOUT;
            while let Ok(Some(response)) = timeout_at(deadline, pending.next()).await {
                match response {
                    Ok((from, join_response)) => {
                        responded(MemberId::from_name(&from.name), join_response);
                    }
                    Err((address, error)) if error.is_permanent(false) => {
                        rejected(format!("{address}: {error}"));
                    }
                    Err(_) => {}
                }
            }
            drop(pending);
            send_close_frames(&endpoint).await;
        });
        Ok(())
    }

    /// Tries the members in turn until one responds. Blocks, because the server's runtime does not exist yet.
    /// `member` is true if this node was a member before.
    pub(crate) fn join_via_any_member(&self, member: bool) -> Result<JoinResponse, ServeError> {
        self.join_with_response_check(member, |_| Ok(()))
    }

    /// Like [`Self::join_via_any_member`], but skips the responses in which `check` finds a problem.
    pub(crate) fn join_with_response_check(
        &self,
        member: bool,
        check: impl Fn(&JoinResponse) -> Result<(), String>,
    ) -> Result<JoinResponse, ServeError> {
        if self.seed_addresses.is_empty() {
            let problems = Vec::new();
            return Err(ServeError::JoinFailed { problems });
        }
        let runtime = Builder::new_current_thread().enable_all().build();
        runtime.map_err(ServeError::Start)?.block_on(async {
            let deadline = Instant::now() + JOIN_TIMEOUT;
            let mut has_logged = false;
            loop {
                let mut problems = Vec::new();
                for address in &self.seed_addresses {
                    match self
                        .request_join(&self.credentials, address, JoinerStatusReport::default())
                        .await
                    {
                        Ok((_, join_response)) => match check(&join_response) {
                            Ok(()) => return Ok(join_response),
                            Err(problem) => problems.push(format!("{address}: {problem}")),
                        },
                        Err(JoinError::Loopback(problem)) => {
                            return Err(ServeError::invalid_config(&problem));
                        }
                        Err(error) => {
                            // Log failures only in the first pass over the members. The returned error
                            // contains the last responses.
                            if !has_logged {
                                tracing::warn!(%address, %error, "cannot join through this member");
                            }
                            let stop = error.is_permanent(member);
                            problems.push(format!("{address}: {error}"));
                            if stop {
                                return Err(ServeError::JoinFailed { problems });
                            }
                        }
                    }
                }
                if deadline < Instant::now() {
                    return Err(ServeError::JoinFailed { problems });
                }
                has_logged = true;
                sleep(JOIN_RETRY_INTERVAL).await;
            }
        })
    }

    /// Sends a join request to `address`. Returns the responding node's identity and its response.
    async fn request_join(
        &self,
        credentials: &Credentials,
        address: &str,
        status: JoinerStatusReport,
    ) -> Result<(Responder, JoinResponse), JoinError> {
        let endpoint = self.open_endpoint()?;
        let response = self.request_join_from(&endpoint, credentials, address, status).await;
        send_close_frames(&endpoint).await;
        response
    }

    /// Like [`Self::request_join`]. Concurrent requests share an `endpoint`, whose buffers take 13 MB.
    async fn request_join_from(
        &self,
        endpoint: &Endpoint,
        credentials: &Credentials,
        address: &str,
        status: JoinerStatusReport,
    ) -> Result<(Responder, JoinResponse), JoinError> {
        // A slow lookup must not use up the time for the handshake.
        let resolved = Resolver::system().wait_for_address(address).await;
        resolved.map_err(ConnectFailure::Dns)?;
        self.check_reachable_from(address)?;
        let pending = Box::pin(self.exchange_join_frames(endpoint, credentials, address, status));
        timeout(HANDSHAKE_TIMEOUT, pending)
            .await
            .unwrap_or_else(|_| Err(ConnectFailure::timed_out(address).into()))
    }

    /// Checks the node's address before its first start, because an initial member sends no join request.
    pub(crate) fn check_reachable_from_seeds(&self) -> Result<(), ServeError> {
        let checked =
            self.seed_addresses.iter().try_for_each(|seed| self.check_reachable_from(seed));
        checked.map_err(|problem| ServeError::invalid_config(&problem))
    }

    /// Fails if this node has a loopback address, and the member at `address` is on another machine.
    fn check_reachable_from(&self, address: &str) -> Result<(), LoopbackAddress> {
        check_reachable_from(&self.listen, address)?;
        check_reachable_from(&self.me.address, address)
    }

    fn open_endpoint(&self) -> Result<Endpoint, JoinError> {
        match self.listen.parse::<SocketAddr>() {
            Ok(listen) if !listen.ip().is_unspecified() => client_endpoint_at(listen.ip())
                .map_err(|error| JoinError::Listen(self.listen.clone(), error)),
            _ => Ok(client_endpoint()?),
        }
    }

    async fn exchange_join_frames(
        &self,
        endpoint: &Endpoint,
        credentials: &Credentials,
        address: &str,
        status: JoinerStatusReport,
    ) -> Result<(Responder, JoinResponse), JoinError> {
        // This connection has its own socket, so check here whether a simulated network partition blocks it.
        if let (Some(partition), Ok(address)) = (&self.partition, address.parse())
            && partition.is_cut_off_from(address)
        {
            return std::future::pending().await;
        }
        let dial = credentials.client_config(Alpn::Peer, None)?;
        let connection = connect(endpoint, &dial, address).await?;
        let certificate = User::from_connection(&connection)?;
        let (mut send, recv) = connection.open_bi().await?;
        let mut frames = FrameStream::new(recv);
        let cluster = credentials.identity().cluster;
        let mut hello = Hello::new(cluster, &self.me.name, 0);
        hello.is_join_request = true;
        let exchange = frames.send_hello(&mut send, &hello, cluster).await;
        if let Some(rejection) = certificate_rejection(&connection) {
            return Err(rejection.into());
        }
        let reply = exchange?;
        let name = certificate.member_name(&reply.node).to_owned();
        let states_default_weight = self.states_default_weight;
        let member_record = MemberRecord { states_default_weight, ..MemberRecord::from(&self.me) };
        let request = JoinRequest { member: member_record, status };
        write_frame(&mut send, kind::JOIN, &request).await?;
        let response = frames.receive_one().await?;
        connection.close(quic_close_code(close::SHUTDOWN), b"done");
        match response.kind {
            kind::JOIN_RESPONSE => {
                let response: JoinResponse = decode_body(&response.body)?;
                // A member of this release is about to finalize the upgrade of such a cluster.
                if reply.proto < PROTOCOL_MAX
                    && let Ok(config) = ClusterConfig::from_bytes(&response.config)
                {
                    config.check_upgrade_finalized()?;
                }
                Ok((Responder { name, certificate }, response))
            }
            frame::kind::ERROR => Err(JoinError::Rejected(decode_body(&response.body)?)),
            _ => Err(JoinError::Handshake(HandshakeError::NoHello)),
        }
    }

    /// Repeats the join request to a member from time to time, in four cases:
    ///
    /// - The node waits for its partitions. The member that it asked first may have failed
    ///   before it informed the others.
    /// - The node has no connection to any other node, and needs their present addresses.
    /// - No other node connects to this one. They may use an outdated address, which this node
    ///   corrects when it learns of it.
    /// - A member is unreachable. If all nodes have moved, those that find each other first, such as the
    ///   shards of one node, would otherwise stop looking for the rest.
    pub(crate) async fn resend_join_periodically(self: Arc<Self>, host: Arc<Host>) {
        // A further shard starts without a request of its own, and cannot be staged before it has sent one.
        let mut is_known = host.shard() == Shard::FIRST || host.epoch_if_member().is_some();
        let mut first_pauses = (1..).map(|attempt: u32| JOIN_RETRY_INTERVAL * attempt / 2);
        for address in self.seed_addresses.iter().cycle() {
            let pause = first_pauses.next().filter(|_| !is_known).unwrap_or(JOIN_RESEND_INTERVAL);
            sleep(pause.min(JOIN_RESEND_INTERVAL)).await;
            if !host.has_yet_to_join_ring()
                && host.has_outbound_connection()
                && host.has_inbound_connection()
                && !host.may_find_member_at(address)
            {
                continue;
            }
            is_known |= self.resend_join(&host, address, |_| true).await;
        }
    }

    /// Until this node's cluster has formed, asks the configured members for their initial ring, and stops
    /// the node if they belong to a cluster with another one.
    pub(crate) async fn check_initial_members(self: Arc<Self>, host: Arc<Host>) {
        let endpoint = &LazyLock::new(|| self.open_endpoint());
        let count = self.seed_addresses.len();
        let (this, host, first_rejection) = (&self, &host, &Once::new());
        let ask = |(at, pause): (usize, Duration)| async move {
            sleep(pause).await;
            if !host.awaits_initial_members() {
                // No member has a cluster yet. On busy machines, more handshakes would starve the vote on it.
                sleep(AGREED_MEMBERS_CHECK_PAUSE).await;
            }
            if host.has_cluster_formed() {
                return true;
            }
            let Ok(endpoint) = &**endpoint else {
                return true;
            };
            let (address, status) = (&this.seed_addresses[at], JoinerStatusReport::default());
            let response =
                this.request_join_from(endpoint, &host.credentials(), address, status).await;
            if let Err(JoinError::OldCluster(error)) = &response {
                first_rejection
                    .call_once(|| tracing::error!("this node cannot serve yet: {error}"));
            }
            response.is_ok_and(|(from, response)| {
                host.check_expiry_and_revocation(&from.certificate).is_ok()
                    && host.stop_if_initial_members_differ(&response)
            })
        };
        let at_once = count.clamp(1, INITIAL_MEMBERS_CHECKS_AT_ONCE);
        // Each request costs a handshake, and a node may wait for the other initial members for hours.
        // A large cluster needs its handshakes to form, so it pauses longer after the first round.
        let slowdown = u32::try_from(count.div_ceil(at_once)).unwrap_or(1);
        let rounds =
            (1..INITIAL_MEMBERS_PAUSE_FACTOR_MAX).flat_map(|round| repeat_n(round, at_once));
        let factors = rounds.chain(repeat(INITIAL_MEMBERS_PAUSE_FACTOR_MAX));
        let pauses =
            factors.map(|factor| INITIAL_MEMBERS_CHECK_PAUSE * (1 + (factor - 1) * slowdown));
        let mut turns =
            stream::iter((0..count).cycle().zip(pauses)).map(ask).buffer_unordered(at_once);
        while turns.next().await == Some(false) {}
    }

    /// Fetches the configuration whenever the peer of `link` reports that this node was removed. Nodes that
    /// were removed together can still reach each other, and until they learn of their removal, they
    /// acknowledge writes that the cluster never gets. Never returns.
    pub(crate) async fn fetch_config_on_removal(&self, host: &Host, link: &Link) {
        loop {
            let address = link.wait_for_removal_notice().await;
            if !host.is_unstaged_or_removed() {
                self.resend_join(host, address, |name| link.leads_to_peer_named(name)).await;
            }
            sleep(REMOVAL_CONFIRM_RETRY_INTERVAL).await;
        }
    }

    /// Repeats the request to join, and passes the response to the node if its sender's name `is_expected`.
    /// Returns true if it has done so.
    async fn resend_join(
        &self,
        host: &Host,
        address: &str,
        is_expected: impl Fn(&str) -> bool,
    ) -> bool {
        let status =
            JoinerStatusReport { unopenable: None, member_in_epoch: host.epoch_if_member() };
        // The certificates may have been reloaded since the start.
        match self.request_join(&host.credentials(), address, status).await {
            Ok((from, join_response)) => {
                match (host.check_expiry_and_revocation(&from.certificate), &from.name) {
                    (Ok(()), name) if is_expected(name) => {
                        host.on_join_response(MemberId::from_name(name), &join_response);
                        return true;
                    }
                    (Ok(()), name) => {
                        tracing::warn!(%address, name, "an unexpected node responded to the join request");
                    }
                    (Err(error), _) => {
                        tracing::warn!(%address, %error, "ignoring the response to a join request");
                    }
                }
            }
            Err(error) => {
                tracing::info!(%address, %error, "this node cannot be announced to the member");
            }
        }
        false
    }
}

/// Handles another node's join request.
pub(crate) async fn on_join_request(
    host: &Host,
    certificate: &User,
    mut send: SendStream,
    mut frames: FrameStream,
) -> Result<(), HandshakeError> {
    let applicant = &certificate.principal;
    let name = applicant.name.as_str();
    let request = frames.receive_one().await?;
    if request.kind != kind::JOIN {
        return Err(HandshakeError::NoHello);
    }
    let record: MemberRecord = decode_body(&request.body)?;
    let JoinerStatusReport { unopenable, member_in_epoch } = decode_body(&request.body)?;
    let member = record
        .to_ring_member()
        .map_err(|error| ErrorBody::new(ErrorCode::InvalidArgument, error.to_string()));
    let response = member.and_then(|member| {
        if member.name == certificate.member_name(&member.name) {
            member_in_epoch.map_or(Ok(()), |epoch| host.check_shares_history(&member, epoch))?;
            host.check_members_can_reach(&member)?;
            host.check_address_is_free(&member)?;
            host.on_join_request(&member, record.states_default_weight, unopenable.as_deref())
        } else {
            let text = format!("the certificate names {name:?}, not {:?}", member.name);
            Err(ErrorBody::new(ErrorCode::Denied, text))
        }
    });
    match response {
        Ok(join_response) => {
            audit::log_join_request(applicant);
            write_frame(&mut send, kind::JOIN_RESPONSE, &join_response).await?;
        }
        Err(error) => {
            // The initial members ask each other while none of them is ready.
            if host.has_cluster_formed() {
                audit::log_rejection(Some(applicant), "ask to join", &error.message);
            }
            let mut out = BytesMut::new();
            if Response::Error(error).append_to(&mut out, request.id).is_ok() {
                send.write_chunk(out.freeze()).await?;
            }
        }
    }
    // Wait until the joining node has read the response. Closing the connection earlier would discard it.
    let _ = send.finish();
    let _ = timeout(HANDSHAKE_TIMEOUT, send.stopped()).await;
    Ok(())
}

async fn write_frame<T: Serialize>(
    send: &mut SendStream,
    kind: u16,
    body: &T,
) -> Result<(), quinn::WriteError> {
    let mut out = BytesMut::new();
    frame::append(&mut out, kind, 0, body).expect("rings and member lists are bounded");
    send.write_chunk(out.freeze()).await
}
