//! QUIC settings of a connection: windows and timeouts.
//!
//! Quinn's defaults are unsuitable. One connection could pin unlimited memory, and after a node was killed
//! and restarted, its peers would send to the old connection for half a minute.

use std::{sync::Arc, time::Duration};

use quinn::{
    AckFrequencyConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt,
    congestion::CubicConfig,
};

/// The server name in the handshake. It is the same for all nodes, since host names are not
/// checked.
pub const SERVER_NAME: &str = "quorate";

/// The QUIC flow-control window of a connection: the most bytes that a peer may have in flight on it.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The maximum number of bytes that a peer may have in flight on one stream: half of the connection's window.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// The maximum number of bytes sent on a connection and not yet acknowledged.
const SEND_WINDOW_BYTES: u64 = 16 << 20;
/// The maximum number of streams on one connection. Streams are few and live long, so this is more than
/// enough.
const STREAMS_MAX: u32 = 64;
/// The round trip time assumed until it is measured.
const INITIAL_RTT: Duration = Duration::from_millis(50);
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const CLIENT_KEEP_ALIVE: Duration = Duration::from_secs(10);
const PEER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const PEER_KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Buffer for datagrams that have not been read; the oldest are dropped first.
const DATAGRAM_BUFFER_BYTES: usize = 256 << 10;
/// The largest UDP payload that path MTU discovery tries, starting from 1,200 bytes. Jumbo frames could carry
/// more, but quinn sends ten packets per system call, which Linux limits to 64 KiB.
pub const PACKET_BYTES_MAX: u16 = 6_400;
/// The first congestion window: ten of the largest packets.
const INITIAL_CONGESTION_WINDOW_BYTES: u64 = 10 * PACKET_BYTES_MAX as u64;
/// How many packets a peer may receive before it must send an acknowledgement. This is fewer than fit
/// into the initial congestion window.
const PACKETS_BEFORE_ACK_MAX: u32 = 7;
/// How long a peer may delay an acknowledgement. This bounds the stall when losses have shrunk the
/// congestion window below `PACKETS_BEFORE_ACK_MAX` packets.
const ACK_DELAY: Duration = Duration::from_millis(5);

fn base_config(idle: Duration) -> TransportConfig {
    let mut config = TransportConfig::default();
    let idle = IdleTimeout::try_from(idle).expect("a few seconds are a valid timeout");
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(PACKET_BYTES_MAX);
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_CONGESTION_WINDOW_BYTES);
    // An acknowledgement that cannot travel with data needs its own packet, and wakes a thread. So
    // ask the peer to acknowledge less often than every second packet.
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(PACKETS_BEFORE_ACK_MAX))
        .max_ack_delay(Some(ACK_DELAY));
    config
        .ack_frequency_config(Some(acks))
        .mtu_discovery_config(Some(discovery))
        .congestion_controller_factory(Arc::new(congestion))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .send_window(SEND_WINDOW_BYTES)
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(STREAMS_MAX))
        .max_idle_timeout(Some(idle))
        .initial_rtt(INITIAL_RTT)
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
        // Without UDP segmentation offload, each packet needs a system call, which costs two to three
        // times the CPU time.
        .enable_segmentation_offload(true);
    config
}

/// Settings for a connection from a client to a node.
#[must_use]
pub fn client() -> TransportConfig {
    let mut config = base_config(CLIENT_IDLE_TIMEOUT);
    config.keep_alive_interval(Some(CLIENT_KEEP_ALIVE));
    config
}

/// Settings for a connection between nodes.
#[must_use]
pub fn peer() -> TransportConfig {
    let mut config = base_config(PEER_IDLE_TIMEOUT);
    config.keep_alive_interval(Some(PEER_KEEP_ALIVE));
    config
}

/// Settings for accepted connections. The dialling side keeps them alive. The shorter idle timeout
/// of both sides applies.
#[must_use]
pub fn server() -> TransportConfig {
    base_config(CLIENT_IDLE_TIMEOUT)
}
