//! A slow or distant link to a node: a UDP relay on loopback, with a limited rate and a delay.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    net::UdpSocket,
    runtime::{Builder, Runtime},
    sync::mpsc,
    time::{Instant, sleep_until},
};

/// Larger packets are dropped, as on Ethernet.
const PACKET_BYTES_MAX: usize = 1_472;
/// A packet is dropped if it would wait this long for the packets ahead of it.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(200);
const TRAVELLING_PACKETS_MAX: usize = 4_096;

/// The properties of a link, which are the same in both directions.
#[derive(Clone, Copy, Debug)]
pub struct LinkSpeed {
    /// The rate that each client has.
    pub bytes_per_second: u32,
    /// The time that a packet travels in one direction.
    pub delay: Duration,
}

/// A relay to a node's QUIC port. It stops when it is dropped.
#[derive(Debug)]
pub struct SlowLink {
    /// The address to give to clients.
    pub address: SocketAddr,
    counters: Arc<Counters>,
    runtime: Option<Runtime>,
}

#[derive(Debug, Default)]
struct Counters {
    bytes: AtomicU64,
    clients: AtomicU64,
    /// The clients with a lower number reach nothing.
    first_live_client: AtomicU64,
}

impl SlowLink {
    /// Starts a relay to `node`.
    pub fn start(node: SocketAddr, speed: LinkSpeed) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let front = {
            let _inside = runtime.enter();
            bind()
        };
        let (address, counters) = (front.local_addr().unwrap(), Arc::<Counters>::default());
        runtime.spawn(relay(front, node, speed, counters.clone()));
        Self { address, counters, runtime: Some(runtime) }
    }

    /// Returns the bytes that the link has carried, in both directions together.
    pub fn bytes_carried(&self) -> u64 {
        self.counters.bytes.load(Ordering::SeqCst)
    }

    /// Drops all further packets from the ports seen so far, like a NAT whose entries lead to an old address.
    pub fn make_known_ports_stale(&self) {
        let clients = self.counters.clients.load(Ordering::SeqCst);
        self.counters.first_live_client.store(clients, Ordering::SeqCst);
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }
}

fn bind() -> Arc<UdpSocket> {
    let socket = quorate_client::transport::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    socket.set_nonblocking(true).unwrap();
    Arc::new(UdpSocket::from_std(socket).unwrap())
}

async fn relay(front: Arc<UdpSocket>, node: SocketAddr, speed: LinkSpeed, counters: Arc<Counters>) {
    let direction = |from, to| Direction::start(from, to, speed, counters.clone());
    let mut clients = BTreeMap::new();
    let mut buffer = [0; PACKET_BYTES_MAX + 1];
    while let Ok((length, client)) = front.recv_from(&mut buffer).await {
        let (number, up) = clients.entry(client).or_insert_with(|| {
            let back = bind();
            tokio::spawn(relay_responses(back.clone(), direction(front.clone(), client)));
            (counters.clients.fetch_add(1, Ordering::SeqCst), direction(back, node))
        });
        if *number >= counters.first_live_client.load(Ordering::SeqCst) {
            up.send(&buffer[..length]);
        }
    }
}

async fn relay_responses(back: Arc<UdpSocket>, mut down: Direction) {
    let mut buffer = [0; PACKET_BYTES_MAX + 1];
    while let Ok(length) = back.recv(&mut buffer).await {
        down.send(&buffer[..length]);
    }
}

/// One direction of one client's link.
struct Direction {
    speed: LinkSpeed,
    /// When the queued packets will have left.
    free_at: Instant,
    counters: Arc<Counters>,
    /// The packets on their way, each with the time of its arrival.
    travelling: mpsc::Sender<(Instant, Vec<u8>)>,
}

impl Direction {
    fn start(
        from: Arc<UdpSocket>,
        to: SocketAddr,
        speed: LinkSpeed,
        counters: Arc<Counters>,
    ) -> Self {
        let (travelling, mut arriving) =
            mpsc::channel::<(Instant, Vec<u8>)>(TRAVELLING_PACKETS_MAX);
        tokio::spawn(async move {
            while let Some((due, packet)) = arriving.recv().await {
                if Instant::now() < due {
                    sleep_until(due).await;
                }
                // A failure is one more lost packet.
                let _ = from.send_to(&packet, to).await;
            }
        });
        Self { speed, free_at: Instant::now(), counters, travelling }
    }

    fn send(&mut self, packet: &[u8]) {
        let now = Instant::now();
        if packet.len() > PACKET_BYTES_MAX || self.free_at > now + QUEUE_TIME_MAX {
            return;
        }
        let bytes = packet.len() as u64;
        self.counters.bytes.fetch_add(bytes, Ordering::SeqCst);
        self.free_at =
            self.free_at.max(now) + Duration::from_secs(bytes) / self.speed.bytes_per_second;
        // If too many packets are on their way, this one is lost.
        let _ = self.travelling.try_send((self.free_at + self.speed.delay, packet.to_vec()));
    }
}
