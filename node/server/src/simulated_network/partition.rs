//! Simulates network partitions between the nodes of `quorate dev`, without root.
//!
//! `quorate dev cut` writes the [`PartitionSides`] to a file. Each node drops its packets to nodes on other
//! sides, so QUIC and the protocols above it behave as in a real network partition. Clients are on no side,
//! and can reach every node.
//!
//! No request or message can start a network partition. Only a node with `dev_cut_file` in its configuration
//! reads the file, and that setting is rejected unless the node listens on loopback.

use std::{
    fmt, fs,
    io::{self, IoSliceMut},
    net::SocketAddr,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};

use crate::config::NodeConfig;

/// How long a node caches the file that describes a simulated network partition. After this time, a
/// change of the file applies on all nodes, even on nodes that were paused.
pub const FILE_CACHE_TTL: Duration = Duration::from_millis(100);

/// The sides of a simulated network partition: groups of nodes that reach only each other. Each line of
/// the cut file lists the addresses of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionSides(pub Vec<Vec<SocketAddr>>);

impl PartitionSides {
    /// Reads the file that describes a simulated network partition. If it does not exist, all nodes
    /// reach each other.
    pub fn read(file: &Path) -> io::Result<Self> {
        let text = match fs::read_to_string(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        let side = |line: &str| line.split_whitespace().map(str::parse).collect();
        let sides: Result<_, _> = text.lines().map(side).collect();
        sides.map(Self).map_err(io::Error::other)
    }

    fn are_separated(&self, one: SocketAddr, other: SocketAddr) -> bool {
        let side = |node| self.0.iter().position(|side| side.contains(&node));
        matches!((side(one), side(other)), (Some(one), Some(other)) if one != other)
    }
}

impl fmt::Display for PartitionSides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for side in &self.0 {
            let addresses: Vec<String> = side.iter().map(ToString::to_string).collect();
            writeln!(f, "{}", addresses.join(" "))?;
        }
        Ok(())
    }
}

/// One node's cached copy of the cut file, which describes a simulated network partition.
#[derive(Debug)]
pub(crate) struct PartitionSimulator {
    file: PathBuf,
    me: SocketAddr,
    /// The sides of the simulated network partition as last read from the file, and when to read it again.
    cache: Mutex<(PartitionSides, Instant)>,
}

impl PartitionSimulator {
    /// Returns the state for simulating network partitions, or `None` if `dev_cut_file` is not configured.
    pub(crate) fn from_config(config: &NodeConfig) -> Option<Self> {
        Self::from_file(config, config.dev_cut_file.clone()?)
    }

    /// Returns this node's view of the sides that `file` lists.
    pub(crate) fn from_file(config: &NodeConfig, file: PathBuf) -> Option<Self> {
        Some(Self {
            file,
            me: config.listen.parse().ok()?,
            cache: Mutex::new((PartitionSides::default(), Instant::now())),
        })
    }

    /// Whether this address is on another side than this node.
    pub(crate) fn is_cut_off_from(&self, address: SocketAddr) -> bool {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let (sides, due) = &mut *cache;
        let now = Instant::now();
        if now >= *due {
            *due = now + FILE_CACHE_TTL;
            match PartitionSides::read(&self.file) {
                Ok(read) if read == *sides => {}
                Ok(read) => {
                    tracing::info!(sides = ?read.0, "`quorate dev` changed the simulated network partition");
                    *sides = read;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot read the simulated partition");
                }
            }
        }
        sides.are_separated(self.me, address)
    }

    /// Wraps the node's UDP socket so that it drops the packets that would cross a simulated network
    /// partition.
    pub(crate) fn wrap_socket(self, socket: Arc<dyn AsyncUdpSocket>) -> Arc<dyn AsyncUdpSocket> {
        self.intercept_cross_partition(socket, |_| {})
    }

    /// Wraps the node's UDP socket so that it gives the packets for another side to `on_crossing`.
    pub(crate) fn intercept_cross_partition(
        self,
        socket: Arc<dyn AsyncUdpSocket>,
        on_crossing: impl Fn(&Transmit<'_>) + Send + Sync + 'static,
    ) -> Arc<dyn AsyncUdpSocket> {
        Arc::new(PartitionedSocket { socket, partition: self, on_crossing })
    }
}

/// A socket that gives the packets for another side to `on_crossing`, and reports them as sent.
struct PartitionedSocket<F> {
    socket: Arc<dyn AsyncUdpSocket>,
    partition: PartitionSimulator,
    on_crossing: F,
}

impl<F> fmt::Debug for PartitionedSocket<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.partition.fmt(f)
    }
}

impl<F: Fn(&Transmit<'_>) + Send + Sync + 'static> AsyncUdpSocket for PartitionedSocket<F> {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.partition.is_cut_off_from(transmit.destination) {
            (self.on_crossing)(transmit);
            return Ok(());
        }
        self.socket.try_send(transmit)
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}
