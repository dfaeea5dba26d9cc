//! What this process tells its peers about itself, and when it must stop because of what they know.

use std::{
    sync::OnceLock,
    time::{Duration, SystemTime},
};

use quorate_core::cluster::lineage::{Witness, witness_of_earlier_cluster};
use quorate_ring::NodeId;
use quorate_wire::PeerHello;

use super::Host;
use crate::net::link::Link;

/// For this long, a founder gives up its new cluster on the word of a node outside its ring. Members call a
/// replaced node within seconds. Without a limit, any node certificate could take over a cluster.
const PROBATION: Duration = Duration::from_mins(10);

/// This run of the node.
pub(crate) struct Process {
    /// See [`PeerHello::process`].
    pub(crate) id: u64,
    address: String,
    /// When this node's data directory was created, if the node is a founder.
    founded: Option<SystemTime>,
    eviction: OnceLock<Eviction>,
}

/// Why this process must not continue as its node.
#[derive(Clone, Debug)]
pub(crate) enum Eviction {
    /// A member still reaches another process of this node, and has given this reason.
    Duplicate(String),
    /// The node at `address` is a member of an earlier cluster to which this node belongs. Unless that node
    /// `is_trusted`, an operator must confirm its claim.
    SecondCluster { address: String, is_trusted: bool },
}

impl Process {
    pub(crate) const fn new(id: u64, address: String, founded: Option<SystemTime>) -> Self {
        Self {
            id,
            address,
            founded,
            eviction: OnceLock::new(),
        }
    }

    pub(crate) fn eviction(&self) -> Option<Eviction> {
        self.eviction.get().cloned()
    }

    fn is_on_probation(&self) -> bool {
        let age = self.founded.and_then(|at| at.elapsed().ok());
        age.is_some_and(|age| age < PROBATION)
    }
}

impl Host {
    /// Returns what this node tells the peer called `name` when it connects.
    pub(crate) fn peer_hello(&self, name: &str) -> PeerHello {
        let config = self.config();
        let directory = |name: &str| config.directory(NodeId::of_name(name));
        PeerHello {
            process: self.process.id,
            address: self.process.address.clone(),
            expected_directory: directory(&self.name).and_then(|_| directory(name)),
        }
    }

    /// True if the hello of `caller` shows that this node's cluster is a second one. Stops the node, unless
    /// the caller is outside an established cluster of several members.
    pub(crate) fn detect_second_cluster(&self, caller: &str, hello: &PeerHello) -> bool {
        let me = self.inner().node.view().own_directory();
        let config = self.config();
        let witness = hello.expected_directory.and_then(|expected| {
            witness_of_earlier_cluster(&config, me, NodeId::of_name(caller), expected)
        });
        let is_trusted = match witness {
            None => return false,
            Some(Witness::Founder) => true,
            Some(Witness::Outsider) => self.process.is_on_probation(),
        };
        if is_trusted || config.voters.len() == 1 {
            let address = hello.address.clone();
            self.evict(Eviction::SecondCluster {
                address,
                is_trusted,
            });
        }
        true
    }

    /// Stops the node when the peer of `link` refuses it as a clone. Never returns.
    pub(crate) async fn stop_if_duplicate(&self, link: &Link) {
        loop {
            let reason = link.until_told_duplicate().await;
            // During a partition, some members may have accepted a clone. They must not stop the original.
            let is_registered = self.inner().node.view().is_authoritative();
            if is_registered && self.has_inbound_connection() {
                tracing::error!("{reason}: stop that process, which is a clone of this node");
            } else {
                self.evict(Eviction::Duplicate(reason));
            }
        }
    }

    fn evict(&self, eviction: Eviction) {
        self.process.eviction.get_or_init(|| eviction);
        self.failed.cancel();
    }

    /// False once `peer` has not responded to heartbeats for a few seconds.
    pub(crate) fn has_heartbeats_of(&self, peer: NodeId) -> bool {
        self.inner().node.view().reaches(peer)
    }

    /// Tells the node that a new process of `peer` was admitted.
    pub(crate) fn on_new_process(&self, peer: NodeId, hello: &PeerHello) {
        self.drive_node(|inner, now| inner.node.handle_new_process(now, peer, &hello.address));
    }
}
