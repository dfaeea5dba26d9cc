//! Helpers for large clusters: measuring idle traffic, and replacing a tenth of the members.

use std::time::Duration;

use quorate_ring::{Partition, Placement};

use super::{
    MS, TestCluster,
    admin::{NodeChange, commit},
};
use crate::options::Options;

const KEYS: u32 = 200;
/// The server closes a connection that has carried no message for about this many seconds.
const CONNECTED_SECONDS: u32 = 5;
const MEASURED_SECONDS: u32 = 60;

/// The average network usage of a node in an idle cluster.
#[derive(Clone, Copy, Debug)]
pub struct IdleCost {
    /// Messages sent per second.
    pub messages: f64,
    /// The number of peers to which the node needs a connection.
    pub peers: f64,
}

impl Options {
    /// Returns the options of a fault-free cluster with the default anti-entropy interval.
    #[must_use]
    pub fn large(seed: u64, nodes: usize, spare: usize) -> Self {
        let mut options = Self::fault_free(seed);
        options.nodes = nodes;
        options.spare = spare;
        options.sloppy = true;
        options.workload.keys = KEYS as usize;
        options.workload.timeout = Duration::from_secs(5);
        options.anti_entropy.interval = options.limits.anti_entropy_interval;
        options.anti_entropy.audit_pause = Duration::from_secs(20);
        options
    }
}

impl TestCluster {
    /// Waits for the cluster to become idle, and measures its traffic for a minute.
    #[expect(clippy::cast_precision_loss, reason = "the counts are small")]
    pub fn idle_cost(&mut self) -> IdleCost {
        self.wait(40_000);
        let sent = self.world.network.counts.sent;
        self.wait(u64::from(MEASURED_SECONDS) * 1_000);
        let network = &self.world.network;
        let nodes = self.world.survivors().count() as f64;
        let since = self.world.now - u64::from(CONNECTED_SECONDS) * 1_000 * MS;
        IdleCost {
            messages: (network.counts.sent - sent) as f64 / f64::from(MEASURED_SECONDS) / nodes,
            peers: network.links_used_after(since) as f64 / nodes,
        }
    }

    /// Reads and writes every key, each time through other nodes. Each read must show the last write.
    ///
    /// # Panics
    ///
    /// If a request fails.
    pub fn use_all_keys(&mut self, through: &[usize]) {
        let mut nodes = through.iter().copied().cycle();
        let mut next = || nodes.next().expect("there are nodes");
        for key in 0..KEYS {
            let read = self.get(next(), key, 2);
            let seen = (!read.ops().is_empty()).then(|| read.context());
            let (op, response) = self.put(next(), key, seen);
            assert_eq!(response.ops(), [op]);
            assert_eq!(self.get(next(), key, 2).ops(), [op]);
        }
    }

    /// Kills as many members as there are spare nodes, and replaces them in one ring change, under load.
    /// Each partition keeps two owners. Returns how long the change took, in milliseconds.
    ///
    /// # Panics
    ///
    /// If a request fails, or the ring has too few members for that.
    pub fn replace_members(&mut self) -> u64 {
        let Options { nodes, spare, .. } = self.world.options;
        let mut live: Vec<usize> = (0..nodes).collect();
        self.use_all_keys(&live);
        let victims = self.members_without_common_partitions(spare);
        for node in &victims {
            self.world.kill_permanently(*node);
        }
        live.retain(|node| !victims.contains(node));
        self.use_all_keys(&live);
        self.wait(30_000);
        let removals = victims.iter().map(|node| (NodeChange::Remove, *node));
        let joins = (nodes..nodes + spare).map(|node| (NodeChange::Join, node));
        let changes: Vec<_> = removals.chain(joins).collect();
        let digest = self.stage(live[0], &changes);
        let began = self.world.now;
        self.ring_request(live[0], commit(&digest)).expect("it is agreed on");
        self.use_all_keys(&live);
        self.wait_until_settled();
        let took = (self.world.now - began) / MS;
        live.extend(nodes..nodes + spare);
        self.use_all_keys(&live);
        took
    }

    fn members_without_common_partitions(&self, count: usize) -> Vec<usize> {
        let ring = &self.config().ring;
        let partitions = (0..ring.partitions().count()).map(Partition);
        let mut owners: Vec<_> = partitions
            .map(|partition| (ring.partition_owners(partition, Placement::new(3)), false))
            .collect();
        let is_independent = |node: &usize| {
            let id = self.world.processes[*node].id;
            let mut own: Vec<_> = owners.iter_mut().filter(|(all, _)| all.contains(&id)).collect();
            let is_free = own.iter().all(|(_, has_victim)| !has_victim);
            for (_, has_victim) in &mut own {
                *has_victim |= is_free;
            }
            is_free
        };
        let members = 1..self.world.options.nodes;
        let victims: Vec<usize> = members.filter(is_independent).take(count).collect();
        assert_eq!(victims.len(), count, "the ring is too small");
        victims
    }
}
