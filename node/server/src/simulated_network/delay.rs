//! Delays the packets between the sites of `quorate dev`, without root.
//!
//! A file lists the addresses of each site, in the format of [`super::partition::PartitionSides`]. Each node
//! delays the packets that it sends to another site. Clients are in no site, and see no delay.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use quinn::{
    AsyncUdpSocket,
    udp::{EcnCodepoint, Transmit},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::partition::PartitionSimulator;
use crate::config::NodeConfig;

/// The capacity of the delay queue. Further packets are dropped, as in a router whose queue is full.
const DELAYED_PACKETS_MAX: usize = 8_192;

/// Wraps the node's UDP socket if `dev_delay` is configured. Needs a runtime.
pub(crate) fn wrap_socket(
    config: &NodeConfig,
    socket: Arc<dyn AsyncUdpSocket>,
) -> Arc<dyn AsyncUdpSocket> {
    let Some(delay) = &config.dev_delay else {
        return socket;
    };
    let Some(sites) = PartitionSimulator::from_file(config, delay.sites_file.clone()) else {
        return socket;
    };
    let (queue, due) = mpsc::channel(DELAYED_PACKETS_MAX);
    // The task ends when the wrapper is dropped, and its queue is empty.
    tokio::spawn(send_when_due(due, socket.clone()));
    let delay = delay.each_way.0;
    sites.intercept_cross_partition(socket, move |transmit| {
        if let Ok(permit) = queue.try_reserve() {
            permit.send(DelayedPacket {
                due: Instant::now() + delay,
                destination: transmit.destination,
                ecn: transmit.ecn,
                contents: transmit.contents.to_vec(),
                segment_size: transmit.segment_size,
                src_ip: transmit.src_ip,
            });
        }
    })
}

/// A packet in the delay queue.
#[derive(Debug)]
struct DelayedPacket {
    due: Instant,
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    contents: Vec<u8>,
    segment_size: Option<usize>,
    src_ip: Option<IpAddr>,
}

/// Sends each packet when it is due. All have the same delay, so they are due in order.
async fn send_when_due(mut queue: mpsc::Receiver<DelayedPacket>, socket: Arc<dyn AsyncUdpSocket>) {
    while let Some(send) = queue.recv().await {
        if Instant::now() < send.due {
            sleep_until(send.due).await;
        }
        // Ignore a send error: QUIC retransmits the data as for any lost packet.
        let _ = socket.try_send(&Transmit {
            destination: send.destination,
            ecn: send.ecn,
            contents: &send.contents,
            segment_size: send.segment_size,
            src_ip: send.src_ip,
        });
    }
}
