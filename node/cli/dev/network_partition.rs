//! `quorate dev cut` and `heal`: write the file that makes the nodes simulate a network partition (a cut).
//!
//! Cuts accumulate and survive restarts until `heal`. `quorate_server::simulated_network::partition` drops
//! the packets.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use quorate_bulk::files::replace_file;
use quorate_server::simulated_network::partition::{FILE_CACHE_TTL, PartitionSides};

use super::node::{DevNode, group_by_site};
use crate::failure::Failure;

/// The name of the file, in the dev cluster's directory, that describes the simulated network partitions.
pub(super) const NETWORK_PARTITION_FILE: &str = "cut";
/// The name of the file that lists the addresses of each site or zone, between which packets are delayed.
pub(super) const SITES_FILE: &str = "sites";

/// The simulated network partitions (cuts) of a dev cluster: which nodes can reach each other.
pub(super) struct DevNetwork {
    file: PathBuf,
    nodes: Vec<DevNode>,
    /// The groups of nodes that can reach each other. There is at least one, and none is empty.
    sides: Vec<Vec<SocketAddr>>,
}

impl DevNetwork {
    /// Reads the current simulated network partition. A node that was added since belongs to the
    /// side with the most nodes of its site, or else to the largest.
    pub(super) fn read_network_state(dir: &Path) -> Result<Self, Failure> {
        let mut network = Self::fully_connected(dir)?;
        let PartitionSides(mut sides) = PartitionSides::read(&network.file)?;
        let all = network.sides.concat();
        for side in &mut sides {
            side.retain(|node| all.contains(node));
        }
        sides.retain(|side| !side.is_empty());
        let placed = sides.concat();
        for node in network.nodes.iter().filter(|node| !placed.contains(&node.quic)) {
            let near = network.nodes.iter().filter(|other| other.site == node.site);
            let rank = |side: &&mut Vec<SocketAddr>| {
                (near.clone().filter(|other| side.contains(&other.quic)).count(), side.len())
            };
            if let Some(side) = sides.iter_mut().max_by_key(rank) {
                side.push(node.quic);
            }
        }
        if !sides.is_empty() {
            network.sides = sides;
        }
        Ok(network)
    }

    /// Returns the dev cluster's network without any simulated partition, whatever the file says.
    pub(super) fn fully_connected(dir: &Path) -> Result<Self, Failure> {
        let nodes = DevNode::read_all_nodes(dir)?;
        Ok(Self {
            file: dir.join(NETWORK_PARTITION_FILE),
            sides: vec![nodes.iter().map(|node| node.quic).collect()],
            nodes,
        })
    }

    /// Returns the current network with one more simulated partition, between these nodes and all others.
    pub(super) fn isolate_nodes(dir: &Path, numbers: &[u16]) -> Result<Self, Failure> {
        let mut network = Self::read_network_state(dir)?;
        if let Some(node) = network.nodes.iter().find(|node| !node.can_be_cut) {
            return Err(Failure::usage(format!(
                "nothing was cut, because {} is not configured for simulated network partitions: \
                 add dev_cut_file = \"../{NETWORK_PARTITION_FILE}\" at the top of its node.toml, \
                 and restart it",
                node.name
            )));
        }
        let address = |number: &u16| Ok(DevNode::by_number(dir, *number)?.quic);
        let named: Vec<_> = numbers.iter().map(address).collect::<Result<_, Failure>>()?;
        if network.nodes.iter().all(|node| named.contains(&node.quic)) {
            let message = "you selected all nodes, so nothing was cut: list only the nodes on one \
                side of the network partition";
            return Err(Failure::usage(message));
        }
        let halves = network.sides.iter().flat_map(|side| {
            let halves = side.iter().partition(|node| !named.contains(node));
            <[Vec<SocketAddr>; 2]>::from(halves)
        });
        network.sides = halves.filter(|side| !side.is_empty()).collect();
        Ok(network)
    }

    /// As [`isolate_nodes`](Self::isolate_nodes), for all nodes of a site.
    pub(super) fn isolate_site(dir: &Path, site: &str) -> Result<Self, Failure> {
        let nodes = DevNode::read_all_nodes(dir)?;
        let own = (1..=u16::MAX).zip(&nodes).filter(|(_, node)| node.site == site);
        let numbers: Vec<u16> = own.map(|(number, _)| number).collect();
        if numbers.is_empty() {
            let known: Vec<&str> =
                group_by_site(&nodes).into_iter().map(|(site, _)| site).collect();
            let known = known.join(", ");
            return Err(Failure::usage(format!(
                "there is no site {site:?}, so nothing was cut; the sites are {known}"
            )));
        }
        Self::isolate_nodes(dir, &numbers)
    }

    /// Writes the file that describes the simulated network partition, and waits until every node's
    /// cached copy of the old file has expired.
    pub(super) async fn save_and_await_reload(&self) -> Result<(), Failure> {
        let sides = self.sides.iter().map(|side| {
            let nodes = self.nodes.iter().filter(|node| side.contains(&node.quic));
            nodes.flat_map(DevNode::shard_addresses).collect()
        });
        let text = PartitionSides(sides.collect()).to_string();
        replace_file(&self.file, text.as_bytes(), 0o644)?;
        tokio::time::sleep(FILE_CACHE_TTL).await;
        Ok(())
    }

    pub(super) fn is_partitioned(&self) -> bool {
        self.sides.len() > 1
    }

    /// Returns the names of the nodes on each side of the simulated network partition.
    pub(super) fn node_names_by_partition_side(&self) -> Vec<Vec<&str>> {
        let names = self.sides.iter().map(|side| {
            let nodes = self.nodes.iter().filter(|node| side.contains(&node.quic));
            nodes.map(|node| node.name.as_str()).collect()
        });
        names.collect()
    }

    /// Describes the simulated network partition, and how to reach each side. `heal` is the command
    /// that ends it.
    pub(super) fn describe(&self, heal: &str) -> String {
        if !self.is_partitioned() {
            return "the network is whole".to_owned();
        }
        let sides: Vec<String> =
            self.node_names_by_partition_side().iter().map(|side| side.join(" ")).collect();
        let mut lines = vec![format!("the network is cut: {}", sides.join(" | "))];
        for (names, side) in sides.iter().zip(&self.sides) {
            lines.push(format!("  to ask {names}:  --pin --node {}", side[0]));
        }
        lines.push(format!("  to end the cut:  {heal}"));
        lines.join("\n")
    }
}
