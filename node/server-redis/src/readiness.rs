//! Decides whether this node is ready for Redis clients, and makes them fail over if it is not.
//!
//! | the node | `PING` | open connections | new connections | advertised |
//! |---|---|---|---|---|
//! | is drained or stops, within `drain_grace` | fails | stay | accepted | no |
//! | is drained or stops, after that | | closed | rejected | no |
//! | reaches too few nodes for one database | fails in that database | stay | accepted | yes |
//! | reaches too few nodes for every database | fails | closed once | accepted | no |
//! | has a critical health condition | fails | closed once | accepted | no |
//!
//! A node without a quorum accepts new connections, because all other nodes may be down. Its errors are then
//! more informative than a closed port.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use quorate_redis::resp::Reply;
use quorate_runtime::message::ClientProtocol;
use quorate_server::front_end::{
    BACKLOG, ClientFacingAddress, ConnectionRegistry, Host, LifecycleStage, PortKind,
    ServiceStatus, accept,
};
use quorate_wire::BucketInfo;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    sync::watch,
    time::sleep,
};
use tokio_util::sync::CancellationToken;

/// How often the state of a node that is not ready is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a failed attempt to listen again.
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether this node is ready for Redis clients.
#[derive(Clone)]
pub(super) struct Readiness {
    host: Arc<Host>,
    /// The name of the bucket behind each Redis database.
    buckets: Vec<String>,
    pub(super) address: ClientFacingAddress,
    stop: CancellationToken,
    /// Cancelled to close the open connections. A new token replaces it when connections may stay again.
    closing: Arc<Mutex<CancellationToken>>,
    is_drained: watch::Sender<bool>,
}

impl Readiness {
    pub(super) fn new(
        host: Arc<Host>,
        buckets: Vec<String>,
        address: ClientFacingAddress,
        stop: CancellationToken,
    ) -> Self {
        Self {
            host,
            buckets,
            address,
            closing: Arc::new(Mutex::new(stop.child_token())),
            stop,
            is_drained: watch::Sender::new(false),
        }
    }

    /// Returns the same state, for the connections that `shard` serves.
    pub(super) fn for_shard(&self, shard: Arc<Host>) -> Self {
        Self { host: shard, ..self.clone() }
    }

    fn lock_close_signal_mutex(&self) -> MutexGuard<'_, CancellationToken> {
        self.closing.lock().expect("a panic ends the process")
    }

    /// Returns the token that is cancelled when the connections that are open now have to close.
    pub(super) fn close_connections_signal(&self) -> CancellationToken {
        self.lock_close_signal_mutex().clone()
    }

    /// Returns the bucket of a database, if it exists.
    pub(super) fn database_bucket(&self, database: u32) -> Option<BucketInfo> {
        let name = &self.buckets[database as usize];
        self.host.bucket_info(name).map(Arc::unwrap_or_clone)
    }

    /// Fails with the reason why a client of this database should use another node.
    /// `None` is treated like a database whose bucket does not exist.
    pub(super) fn check_can_serve_database(&self, database: Option<u32>) -> Result<(), Reply> {
        let bucket = database.map(|number| &self.buckets[number as usize]);
        let buckets = bucket.map_or_default(std::slice::from_ref);
        self.check_can_serve_buckets(self.host.service_status(), buckets)
    }

    /// Fails with the reason why every client should use another node.
    pub(super) fn check_can_serve_any_database(&self) -> Result<(), Reply> {
        self.check_can_serve_buckets(self.host.service_status(), &self.buckets)
    }

    fn check_can_serve_buckets(
        &self,
        service: ServiceStatus,
        buckets: &[String],
    ) -> Result<(), Reply> {
        let name = self.host.node_name();
        Err(Reply::Error(match service.stage {
            LifecycleStage::Starting => {
                format!("LOADING {name} has just started and is not ready yet")
            }
            LifecycleStage::Draining | LifecycleStage::Drained => {
                format!("LOADING {name} is drained or stopping: use another node")
            }
            LifecycleStage::Ready => match self.host.critical_condition() {
                Some(condition) => format!("CLUSTERDOWN use another node: {}", condition.message),
                None => return self.check_quorum(buckets),
            },
        }))
    }

    /// Fails if this node lacks the quorum in each of these buckets.
    pub(super) fn check_quorum(&self, buckets: &[String]) -> Result<(), Reply> {
        let ServiceStatus { members, reachable, .. } = self.host.service_status();
        // The first command creates a missing bucket, which needs a majority of all members.
        if self.host.has_quorum_in_any_bucket(buckets).unwrap_or(members < 2 * reachable) {
            return Ok(());
        }
        let name = self.host.node_name();
        Err(Reply::Error(format!(
            "CLUSTERDOWN {name} reaches only {reachable} of {members} nodes, and has no quorum: \
             use another node, or start the others"
        )))
    }

    /// Advertises this node to peers while it is ready, and closes connections when needed. Never returns.
    pub(super) async fn watch_node_state(self: Arc<Self>) {
        let mut was_ready = false;
        loop {
            let service = self.host.service_status();
            let is_ready = self.check_can_serve_buckets(service, &self.buckets).is_ok();
            if is_ready != was_ready {
                let offer = self.address.advertised().filter(|_| is_ready);
                self.host.process.advertise_address(ClientProtocol::Redis, offer);
            }
            let is_drained = service.stage == LifecycleStage::Drained;
            let has_lost_quorum = was_ready && !is_ready && service.stage == LifecycleStage::Ready;
            if is_drained || has_lost_quorum {
                self.lock_close_signal_mutex().cancel();
            }
            // Replace the token before reopening the listener, or the first connections would be closed.
            if !is_drained && self.lock_close_signal_mutex().is_cancelled() {
                *self.lock_close_signal_mutex() = self.stop.child_token();
            }
            self.is_drained
                .send_if_modified(|was| std::mem::replace(was, is_drained) != is_drained);
            was_ready = is_ready;
            if is_ready {
                self.host.process.service_changed.notified().await;
            } else {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the next connection, or `None` once the node stops.
    ///
    /// While the node is drained, there is no listener. Only "connection refused" makes a client try the
    /// next address of a name.
    pub(super) async fn accept_unless_drained(
        &self,
        listener: &mut Option<TcpListener>,
        connections: &ConnectionRegistry,
    ) -> Option<(TcpStream, SocketAddr)> {
        let mut drained = self.is_drained.subscribe();
        loop {
            if let Some(open) = listener {
                // Biased: the drain comes first. Accepting is cancel-safe.
                tokio::select! {
                    biased;
                    _ = drained.wait_for(|is_drained| *is_drained) => {}
                    () = self.stop.cancelled() => return None,
                    accepted = accept(open, connections, PortKind::Redis) => return Some(accepted),
                }
            }
            *listener = None;
            // Bind without listening, which rejects connections but keeps the port reserved.
            let socket = bind(self.address.bound);
            let resumed = drained.wait_for(|is_drained| !is_drained);
            self.stop.run_until_cancelled(resumed).await?.ok()?;
            match socket.and_then(|socket| socket.listen(BACKLOG.into())) {
                Ok(open) => *listener = Some(open),
                Err(error) => {
                    tracing::warn!(%error, "the port for Redis clients cannot be opened again; retrying");
                    self.stop.run_until_cancelled(sleep(LISTEN_RETRY_DELAY)).await?;
                }
            }
        }
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Connections that are closing still use the port.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}
