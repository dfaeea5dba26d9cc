//! Gives each cluster ports on loopback that no other test uses, in this process or in another.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

/// The lowest test port. Test ports are below the ephemeral range, so that an outgoing connection cannot take
/// the port of a killed node before the node restarts.
const FIRST_PORT: u16 = 11_000;
const BLOCKS: u32 = 1_000;
const NODES_MAX: u16 = 10;
const PORTS_PER_BLOCK: u16 = 2 * NODES_MAX;
/// How far `quorate dev` puts its Redis ports below its QUIC ports.
const REDIS_PORT_OFFSET: u16 = 1_000;

/// The ports for up to ten nodes, which are numbered from 1. They are reserved as long as a clone exists.
///
/// A block has 20 ports. QUIC uses the first ten on UDP, and HTTP the last ten on TCP. The Redis
/// ports fall on the first ten TCP ports of a lower block, which that block does not use.
#[derive(Clone, Debug)]
pub struct Ports {
    base: u16,
    /// The distance between the QUIC ports of consecutive nodes.
    stride: u16,
    /// Holds the last UDP port of the block, which marks the block as taken.
    _reservation: Arc<UdpSocket>,
}

impl Ports {
    /// Reserves a free block of ports.
    pub fn reserve() -> Self {
        // Take the next block, not the first free one: a finished test's nodes may still be stopping.
        static NEXT_BLOCK: AtomicU32 = AtomicU32::new(0);
        let mut blocks = (0..BLOCKS).map(|_| {
            let block = (std::process::id() + NEXT_BLOCK.fetch_add(1, Ordering::Relaxed)) % BLOCKS;
            FIRST_PORT + u16::try_from(block).unwrap() * PORTS_PER_BLOCK
        });
        blocks.find_map(Self::try_reserve).expect("a block of ports is free")
    }

    fn try_reserve(base: u16) -> Option<Self> {
        let ports = Self {
            base,
            stride: 1,
            _reservation: UdpSocket::bind(loopback(base + PORTS_PER_BLOCK - 1)).ok()?.into(),
        };
        // Other programs and nodes left by killed tests may use ports without a reservation. Probe by
        // connecting, not binding, because a process forked by another test could inherit a bound socket.
        let mut tcp = (1..=NODES_MAX).flat_map(|number| [ports.http(number), ports.redis(number)]);
        let is_free = tcp.all(|address| TcpStream::connect(address).is_err());
        let udp = fs::read_to_string("/proc/net/udp").unwrap_or_default();
        let has_udp =
            (base..base + PORTS_PER_BLOCK - 1).any(|port| udp.contains(&format!(":{port:04X} ")));
        (is_free && !has_udp).then_some(ports)
    }

    /// Returns the QUIC address of a node.
    pub fn quic(&self, number: u16) -> SocketAddr {
        assert!(number * self.stride < PORTS_PER_BLOCK, "no QUIC port for n{number}");
        loopback(self.base + index(number) * self.stride)
    }

    /// Returns the same block, with four consecutive QUIC ports for each of up to four nodes.
    #[must_use]
    pub fn with_room_for_shards(&self) -> Self {
        Self { stride: 4, ..self.clone() }
    }

    /// Returns the HTTP address of a node.
    pub fn http(&self, number: u16) -> SocketAddr {
        loopback(self.base + index(number) + NODES_MAX)
    }

    /// Returns the address on which a node of `quorate dev` serves Redis clients.
    pub fn redis(&self, number: u16) -> SocketAddr {
        loopback(self.base + index(number) - REDIS_PORT_OFFSET)
    }
}

fn index(number: u16) -> u16 {
    assert!((1..=NODES_MAX).contains(&number), "no port for n{number}");
    number - 1
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}
