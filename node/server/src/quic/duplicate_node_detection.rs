//! Admits one process for each peer, so that a clone cannot displace a node that is still running.
//!
//! A clone has the certificate and the data of the original, and looks like a node that has moved. So before
//! this node reads any message of a new process, it dials the addresses at which it has known that peer. If a
//! different process responds, the new one is rejected. A restart at the same address needs no such probe.
//! If none responds, the new process must wait until gossip no longer sees the old one through other members.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quinn::{Connection, ConnectionError, Endpoint};
use quorate_client::{
    tls::Alpn,
    transport::{Resolver, close, connect_any},
};
use quorate_ring::MemberId;
use quorate_wire::{Hello, PeerHello};
use tokio::time::{sleep, timeout};

use crate::{
    access::user::User,
    host::Host,
    net::frames::{FrameStream, HANDSHAKE_TIMEOUT, quic_close_code},
};

/// How long a probe waits for a peer that seems to be down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Slow DNS must not keep peers from connecting.
const DNS_LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The process that was last admitted for a peer.
#[derive(Clone, Copy)]
struct PeerProcess {
    /// `None` if the peer's hello did not identify its process.
    process: Option<u64>,
    address: SocketAddr,
}

/// Why a process is not admitted as the named peer.
#[derive(Debug, thiserror::Error)]
pub(super) enum PeerRejection {
    #[error("{0} is already running at {1}")]
    Duplicate(String, SocketAddr),
    #[error("another process of {0} still seems to be running; try again")]
    PossibleDuplicate(String),
}

impl PeerRejection {
    /// Returns the close code, which makes the rejected process either stop or retry.
    pub(super) const fn close_code(&self) -> u32 {
        match self {
            Self::Duplicate(..) => close::DUPLICATE,
            Self::PossibleDuplicate(_) => close::HELLO,
        }
    }
}

/// The admitted processes of all peers that have connected.
pub(crate) struct DuplicatePeerDetector {
    endpoint: Endpoint,
    admitted: Mutex<BTreeMap<MemberId, PeerProcess>>,
}

impl DuplicatePeerDetector {
    pub(crate) fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, admitted: Mutex::default() }
    }

    fn lock_peer_processes(&self) -> MutexGuard<'_, BTreeMap<MemberId, PeerProcess>> {
        self.admitted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits the process that has connected as the peer `name`, whose address in the cluster is `listed`.
    pub(super) async fn admit_peer_process(
        &self,
        host: &Host,
        name: &str,
        listed: &str,
        connection: &Connection,
        hello: Option<&PeerHello>,
    ) -> Result<(), PeerRejection> {
        let id = MemberId::from_name(name);
        let caller = PeerProcess {
            process: hello.map(|hello| hello.process),
            address: canonical_address(connection.remote_address()),
        };
        let admitted = self.lock_peer_processes().get(&id).copied();
        let is_new = admitted.is_none_or(|admitted| admitted.process != caller.process);
        if is_new && admitted.is_none_or(|admitted| admitted.address != caller.address) {
            let found = timeout(DNS_LOOKUP_TIMEOUT, Resolver::system().addresses(listed)).await;
            let mut addresses = found.unwrap_or_default();
            // If the caller has not moved, the remaining addresses may be unused ones of its own host.
            let has_moved = admitted.is_some()
                || !(addresses.is_empty() || addresses.contains(&caller.address));
            addresses.retain(|address| *address != caller.address);
            // A pod's DNS name may already resolve to the clone, so probe the last known address first.
            if let Some(admitted) = admitted {
                addresses.retain(|address| *address != admitted.address);
                addresses.insert(0, admitted.address);
            }
            let is_contested = || {
                has_moved && hello.is_some_and(|hello| host.gossip_reports_other_process(id, hello))
            };
            let may_respond = || is_contested() || (has_moved && host.is_peer_reachable(id));
            let probe =
                timeout(HANDSHAKE_TIMEOUT, self.probe_for_running_peer(host, name, addresses));
            let running = tokio::select! {
                biased;
                running = probe => running.ok().flatten(),
                () = wait_until_unreachable(may_respond) => None,
            };
            if let Some(other) = running.filter(|other| other.process != caller.process) {
                return Err(PeerRejection::Duplicate(name.to_owned(), other.address));
            }
            if running.is_none() && is_contested() {
                return Err(PeerRejection::PossibleDuplicate(name.to_owned()));
            }
        }
        if connection.close_reason().is_none() {
            self.lock_peer_processes().insert(id, caller);
            if let Some(hello) = hello.filter(|_| is_new) {
                host.on_new_peer_process(id, hello);
            }
        }
        Ok(())
    }

    /// Forgets a process that has shut down, so that its successor does not wait for a probe.
    pub(super) fn forget_stopped_process(&self, peer: MemberId, connection: &Connection) {
        if let Some(ConnectionError::ApplicationClosed(closed)) = connection.close_reason()
            && closed.error_code == quic_close_code(close::SHUTDOWN)
        {
            self.lock_peer_processes().remove(&peer);
        }
    }

    /// Returns the process that responds first at one of these addresses with a valid certificate for `name`.
    async fn probe_for_running_peer(
        &self,
        host: &Host,
        name: &str,
        addresses: Vec<SocketAddr>,
    ) -> Option<PeerProcess> {
        let config = host.credentials().client_config(Alpn::Peer, Some(name)).ok()?;
        let connection = connect_any(&self.endpoint, &config, addresses.into_iter()).await?.ok()?;
        host.check_expiry_and_revocation(&User::from_connection(&connection).ok()?).ok()?;
        let (mut send, recv) = connection.open_bi().await.ok()?;
        // Pose as a join request, so that the peer neither treats this as a link nor probes in return.
        let hello = Hello {
            is_join_request: true,
            peer: Some(host.build_peer_hello(name)),
            ..Hello::new(host.cluster, &host.name, 0)
        };
        let reply =
            FrameStream::new(recv).send_hello(&mut send, &hello, host.cluster).await.ok()?;
        connection
            .close(quic_close_code(close::SHUTDOWN), b"only checking that this node still runs");
        // After a change of ports, another shard of the same node may listen at the old address.
        (reply.node == name).then(|| PeerProcess {
            process: reply.process,
            address: canonical_address(connection.remote_address()),
        })
    }
}

async fn wait_until_unreachable(may_respond: impl Fn() -> bool) {
    sleep(PROBE_TIMEOUT).await;
    while may_respond() {
        sleep(PROBE_TIMEOUT / 10).await;
    }
}

/// Converts an IPv4-mapped address, as reported by an IPv6 socket, to plain IPv4.
pub(super) const fn canonical_address(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
