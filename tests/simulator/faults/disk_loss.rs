//! Destroys a node's data directory at critical moments.
//!
//! In one case, the node has acknowledged writes that are still waiting for another replica. In the other, a
//! member is down during the replacement and only sees the new directory after a further restart. These
//! faults use a separate random stream, and occur only in runs that enable their classes.

use quorate_ring::ClusterConfig;

use crate::{
    faults::nemesis::{Corruption, Fault},
    simulated_node::PlannedCrash,
    world::{Event, World},
};

const MS: u64 = 1_000_000;
/// How many client requests are sent for the key whose replica is about to lose its data directory.
/// `BURST_INTERVAL` is the time between two of them, in nanoseconds.
const BURST_REQUESTS: u64 = 40;
const BURST_INTERVAL: u64 = MS / 2;
/// How long a node's disk stays slow after the node has lost its data directory, in nanoseconds.
const SLOW_DISK_DURATION: u64 = 1_500 * MS;

impl World {
    /// Makes a node lose its data directory at a bad moment: while writes wait for another replica, or while
    /// another member is down.
    pub(crate) fn lose_disk(&mut self, node: usize) {
        if self.options.classes.missed_replacement && self.disk_loss_rng.chance(250_000) {
            self.lose_disk_while_peer_down(node);
        } else {
            self.lose_disk_before_copy(node);
        }
    }

    /// Destroys the data directory of `node` while writes that `node` has acknowledged wait for a second
    /// replica.
    ///
    /// That replica is cut off from all nodes but `node`, until the cluster knows of the loss. When it
    /// finally responds, coordinators must no longer count the acknowledgements from the lost directory.
    fn lose_disk_before_copy(&mut self, node: usize) {
        let Some((key, other)) = self.random_owned_key(node) else {
            return;
        };
        let duration = self.disk_loss_rng.between(30, 260);
        let down = self.disk_loss_rng.between(5, 40);
        let mut all: Vec<usize> = (0..self.processes.len()).collect();
        all.retain(|from| !self.is_same_node(*from, node) && *from != other);
        self.partition_from(other, &all, duration * MS);
        self.plan_request_burst(key);
        self.lose_directory(node, BURST_REQUESTS * BURST_INTERVAL + 5 * MS, down * MS);
    }

    /// Crashes another member while `node` gets a new data directory, so that the member misses the
    /// replacement. The member returns only after `node` has restarted once more.
    fn lose_disk_while_peer_down(&mut self, node: usize) {
        let mut others: Vec<usize> = (0..self.processes.len()).collect();
        others.retain(|other| !self.is_same_node(*other, node));
        if others.is_empty() {
            return;
        }
        let other = *self.disk_loss_rng.pick(&others);
        let [down, anew, again, after] = [(5, 40), (200, 2_500), (5, 40), (50, 500)]
            .map(|(a, b)| self.disk_loss_rng.between(a, b) * MS);
        self.inject(Fault::Crash(vec![(other, down + anew + again + after)]));
        self.inject(Fault::Corruption(Corruption::Wipe(node, down)));
        let opened_again = Fault::Crash(vec![(node, again)]);
        self.queue.push(self.now + down + anew, Event::Fault(opened_again));
    }

    /// Returns a key that the node owns, and another owner of that key.
    fn random_owned_key(&mut self, node: usize) -> Option<(usize, usize)> {
        let owned =
            |key: &usize| self.layout.owners[*key].iter().any(|it| self.is_same_node(*it, node));
        let keys: Vec<usize> = (0..self.layout.owners.len()).filter(owned).collect();
        if keys.is_empty() {
            return None;
        }
        let key = *self.disk_loss_rng.pick(&keys);
        let mut others = self.layout.owners[key].clone();
        others.retain(|owner| !self.is_same_node(*owner, node));
        (!others.is_empty()).then(|| (key, *self.disk_loss_rng.pick(&others)))
    }

    /// Cuts the links between a node and some others for a while, in both directions.
    fn partition_from(&mut self, node: usize, others: &[usize], duration: u64) {
        let links = others.iter().flat_map(|&from| [(from, node), (node, from)]).collect();
        self.inject(Fault::Partition(links, duration));
    }

    fn plan_request_burst(&mut self, key: usize) {
        let number = u32::try_from(key).expect("a run has few keys");
        for request in 0..BURST_REQUESTS {
            let when = self.now + request * BURST_INTERVAL;
            self.queue.push(when, Event::Fault(Fault::RequestKey(number)));
        }
    }

    fn lose_directory(&mut self, node: usize, after: u64, down: u64) {
        let lost = self.now + after;
        let wipe = Fault::Corruption(Corruption::Wipe(node, down));
        self.queue.push(lost, Event::Fault(wipe));
        let slow = Event::Fault(Fault::SlowDisk(node, SLOW_DISK_DURATION));
        self.queue.push(lost + 1, slow);
    }

    /// Sometimes crashes a node while it quarantines (sets aside) its records, just after it has learned that
    /// the cluster treats its data directory as lost.
    pub(crate) fn crash_during_quarantine(&mut self, node: usize, config: &ClusterConfig) {
        let aims = self.options.classes.crash_in_quarantine && self.faults_on;
        if !aims
            || !config.is_suspended_for_rebuild(self.processes[node].id)
            || !self.disk_loss_rng.chance(600_000)
        {
            return;
        }
        let down = self.disk_loss_rng.between(10, 300) * MS;
        self.processes[node].planned_crash.get_or_insert(PlannedCrash::OnCommit(down));
    }
}
