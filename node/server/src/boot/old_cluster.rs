//! Holds back a node whose cluster is too old for a rolling upgrade, until all members run this release.
//!
//! This release cannot write the formats of such a cluster, so the node leaves its data as it is, and can
//! still be rolled back. Once the members continue, they finalize the upgrade by themselves.
//!
//! A waiting node sends a hello to every address that it knows, and responds to none. It continues when every
//! member has sent it a hello of this release, or when a node of this release responds.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    error::Error,
    fs,
    path::{self, Path},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, future::join_all, stream};
use quinn::{Endpoint, EndpointConfig, Incoming, TokioRuntime};
use quorate_client::{
    tls::{Alpn, peer_identity},
    transport::{self, close, connect},
};
use quorate_ring::{ClusterConfig, Phase, Ring, RingEpoch, UpgradeNotFinalized};
use quorate_wire::{Hello, hello::PROTOCOL_MAX};
use tokio::{
    runtime::Builder,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    config::{NodeConfig, error::ServeError},
    net::{
        frames::{FrameStream, HANDSHAKE_TIMEOUT, quic_close_code},
        listener::parse_address,
    },
    quic::join::Joiner,
};

/// An operator creates this file to make a node continue without the members that are lost.
const CONTINUE_MARKER_FILE: &str = "engine/FINALIZE";
const HELLO_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const INCOMING_HANDSHAKES_MAX: usize = 64;

/// Blocks until this node may run with the configuration `stored`. Fails if `stop` is cancelled first.
pub(super) fn wait_until_upgraded(
    config: &NodeConfig,
    joiner: &Joiner,
    stored: &ClusterConfig,
    stop: &CancellationToken,
) -> Result<(), ServeError> {
    let old_ring = stored.old_ring.iter().filter(|_| stored.phase != Phase::Stable);
    let nodes = old_ring.chain([&stored.ring]).flat_map(Ring::nodes);
    let others: Vec<_> =
        nodes.filter(|node| node.id != joiner.me.id && !stored.dead.contains(&node.id)).collect();
    if others.is_empty() {
        return Ok(());
    }
    let addresses: BTreeSet<&String> =
        others.iter().map(|node| &node.address).chain(&joiner.seed_addresses).collect();
    let socket = parse_address(&config.listen).and_then(transport::bind).map_err(|source| {
        ServeError::Bind { address: config.listen.clone(), key: "listen", source }
    })?;
    let marker = config.data_dir.join(CONTINUE_MARKER_FILE);
    let runtime = Builder::new_current_thread().enable_all().build().map_err(ServeError::Start)?;
    runtime.block_on(async {
        let server = Some(joiner.credentials.server_config()?);
        let endpoint =
            Endpoint::new(EndpointConfig::default(), server, socket, Arc::new(TokioRuntime));
        let roll_call = RollCall {
            endpoint: endpoint.map_err(ServeError::Start)?,
            joiner,
            epoch: stored.epoch,
            members: RefCell::new(
                others.iter().map(|node| (&*node.name, Heard::Nothing)).collect(),
            ),
        };
        let dial = join_all(addresses.iter().map(|address| roll_call.greet_repeatedly(address)));
        tokio::select! {
            biased;
            () = roll_call.wait_for_members(&marker) => Ok(()),
            () = stop.cancelled() => Err(ServeError::invalid_config(&UpgradeNotFinalized)),
            _ = async { tokio::join!(dial, roll_call.listen()) } => unreachable!("they never end"),
        }
    })?;
    // A leftover file must not apply to a later upgrade.
    let _ = fs::remove_file(marker);
    tracing::info!("continuing the upgrade; this node can no longer be rolled back");
    Ok(())
}

/// What a member has last told this node.
#[derive(Clone, Copy)]
enum Heard {
    Nothing,
    OlderRelease,
    /// The member may know further members, so it decides when to continue.
    NewerConfig,
    ThisRelease,
}

struct RollCall<'a> {
    endpoint: Endpoint,
    joiner: &'a Joiner,
    epoch: RingEpoch,
    /// The other members by name. Empty once a node has continued, because then nobody waits any more.
    members: RefCell<BTreeMap<&'a str, Heard>>,
}

impl RollCall<'_> {
    async fn wait_for_members(&self, marker: &Path) {
        let describe = |(name, heard): (&&str, &Heard)| match heard {
            Heard::Nothing => Some(format!("{name} (not heard from)")),
            Heard::OlderRelease => Some(format!("{name} (runs an older release)")),
            Heard::NewerConfig => Some(format!("{name} (waits for other members)")),
            Heard::ThisRelease => None,
        };
        let marker = path::absolute(marker).unwrap_or_else(|_| marker.to_owned());
        let mut logged = Vec::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let awaited: Vec<_> = self.members.borrow().iter().filter_map(describe).collect();
            if awaited.is_empty() || marker.exists() {
                return;
            }
            if awaited != logged {
                tracing::error!(
                    "this node does not serve, and has changed no data: {UpgradeNotFinalized}. It is waiting \
                     for {}. To continue without members that are lost, run `touch {}`",
                    awaited.join(", "),
                    marker.display()
                );
                logged = awaited;
            }
        }
    }

    async fn greet_repeatedly(&self, address: &str) {
        loop {
            let _ = timeout(HANDSHAKE_TIMEOUT, Box::pin(self.greet(address))).await;
            sleep(HELLO_INTERVAL).await;
        }
    }

    async fn greet(&self, address: &str) -> Result<(), Box<dyn Error>> {
        let credentials = &self.joiner.credentials;
        let cluster = credentials.identity().cluster;
        let dial = credentials.client_config(Alpn::Peer, None)?;
        let connection = connect(&self.endpoint, &dial, address).await?;
        let (mut send, receive) = connection.open_bi().await?;
        let mut frames = FrameStream::new(receive);
        // A running node does nothing with such a hello until the request to join follows.
        let hello = Hello {
            is_join_request: true,
            ..Hello::new(cluster, &self.joiner.me.name, self.epoch.get())
        };
        let reply = frames.send_hello(&mut send, &hello, cluster).await?;
        connection.close(quic_close_code(close::SHUTDOWN), b"done");
        // An empty initial member runs without knowing the version of its cluster.
        if reply.proto == PROTOCOL_MAX && reply.ring_epoch > RingEpoch::FIRST.get() {
            self.members.borrow_mut().clear();
        }
        self.record(peer_identity(&connection)?.0.name.as_str(), reply.proto, reply.ring_epoch);
        Ok(())
    }

    async fn listen(&self) {
        let incoming = stream::unfold((), |()| async { Some((self.endpoint.accept().await?, ())) });
        let receive = |incoming| async move {
            let _ = timeout(HANDSHAKE_TIMEOUT, Box::pin(self.receive_hello(incoming))).await;
        };
        incoming.for_each_concurrent(INCOMING_HANDSHAKES_MAX, receive).await;
    }

    async fn receive_hello(&self, incoming: Incoming) -> Result<(), Box<dyn Error>> {
        let connection = incoming.await?;
        let (_send, receive) = connection.accept_bi().await?;
        let (_, hello) = FrameStream::new(receive).read_hello().await?;
        connection.close(quic_close_code(close::SHUTDOWN), b"the node waits for an upgrade");
        if let (identity, Alpn::Peer) = peer_identity(&connection)? {
            self.record(identity.name.as_str(), hello.proto_max, hello.ring_epoch);
        }
        Ok(())
    }

    fn record(&self, name: &str, protocol: u16, epoch: u64) {
        if let Some(heard) = self.members.borrow_mut().get_mut(name) {
            *heard = if protocol < PROTOCOL_MAX {
                Heard::OlderRelease
            } else if epoch > self.epoch.get() {
                Heard::NewerConfig
            } else {
                Heard::ThisRelease
            };
        }
    }
}
