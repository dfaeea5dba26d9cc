//! Chooses the ports of `quorate dev --free-ports`.
//!
//! Port 0 does not work here, because each node's configuration names the ports of all nodes, and a node must
//! get its ports back after a restart. So the cluster takes a block above Linux's range for outgoing
//! connections. A socket on the block's last port keeps other `quorate dev` commands away until the nodes
//! have bound theirs.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};

use crate::{failure::Failure, node_setup::dev_options::DevTopology};

const FIRST_PORT: u16 = 61_000;
/// The nodes that fit into a block, including those that `dev add` starts later.
const NODES_MAX: u16 = 20;
/// A block has the ports for QUIC, then for HTTP, then for Redis, and then the one that reserves it.
const PORTS_PER_BLOCK: u16 = 3 * NODES_MAX + 1;
const BLOCKS: u16 = (u16::MAX - FIRST_PORT) / PORTS_PER_BLOCK;

/// Sets the ports of `topology` to a free block, which is reserved while the returned socket is open.
pub(super) fn assign_free_ports(topology: &mut DevTopology) -> Result<UdpSocket, Failure> {
    if topology.node_count() > NODES_MAX {
        return Err(Failure::usage(format!(
            "--free-ports allows at most {NODES_MAX} nodes: use --base-port and --base-http instead"
        )));
    }
    // Vary the first candidate, to avoid the block of a cluster whose nodes are all stopped for the moment.
    let offset = u16::try_from(std::process::id() % u32::from(BLOCKS)).unwrap_or(0);
    let mut bases =
        (0..BLOCKS).map(|block| FIRST_PORT + (block + offset) % BLOCKS * PORTS_PER_BLOCK);
    let (base, reservation) = bases.find_map(|base| Some((base, reserve(base)?))).ok_or_else(|| {
        Failure::usage(format!(
            "no block of ports from {FIRST_PORT} up is free: stop some clusters, or use --base-port \
             and --base-http"
        ))
    })?;
    topology.base_port = Some(base);
    topology.base_http = Some(base + NODES_MAX);
    topology.base_redis = Some(base + 2 * NODES_MAX);
    Ok(reservation)
}

fn reserve(base: u16) -> Option<UdpSocket> {
    let last = base + PORTS_PER_BLOCK - 1;
    let reservation = UdpSocket::bind((Ipv4Addr::LOCALHOST, last)).ok()?;
    let is_free = |port| {
        let address = (Ipv4Addr::LOCALHOST, port);
        if port < base + NODES_MAX {
            UdpSocket::bind(address).is_ok()
        } else {
            TcpListener::bind(address).is_ok()
        }
    };
    (base..last).all(is_free).then_some(reservation)
}
