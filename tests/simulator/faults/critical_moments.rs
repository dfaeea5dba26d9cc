//! Faults aimed at moments that random timing rarely hits: the phases of a ring change, and the first
//! messages after a data directory is restored. They use a separate random stream, and only some runs enable
//! them.
//!
//! - An owner with a slow disk adopts a new ring late, accepts writes under the old ring, and loses power.
//! - A leaving member holds hints for an owner that only it cannot reach.
//! - A member that has left is partitioned before it has handed off its records.
//! - A joining member loses its data directory.
//! - The disks of several replicas of one key are full at the same time.
//! - The cut-off side of a partition stops just after it has applied a retry.

use std::{ops::Range, sync::Arc};

use quorate_ring::{ClusterConfig, MemberId, Partition, Phase, Placement, Ring, Token};

use crate::{
    faults::nemesis::{Corruption, Fault},
    options::STRONG_BUCKET,
    world::{Event, World},
};

const MS: u64 = 1_000_000;
/// How many client requests are sent for a key that a ring change moves: this many before its replica loses
/// power, and as many afterwards.
const MOVED_KEY_REQUESTS: u64 = 60;
const POST_CRASH_WINDOW: u64 = 3_000 * MS;
/// How long a replica is made unreachable so that other nodes keep hints for it, in nanoseconds.
const OWNER_OUTAGE: u64 = 2_500 * MS;
/// How long the other nodes' disks are slow after a node's data directory was restored from a backup, in
/// nanoseconds.
const SLOW_DISK_DURATION: u64 = 900 * MS;
/// The number of requests for each key that exists only in a restored backup, because the other nodes have
/// purged it. `PURGED_KEY_INTERVAL` is the time between two requests, in nanoseconds.
const PURGED_KEY_REQUESTS: u64 = 12;
const PURGED_KEY_INTERVAL: u64 = 15 * MS;
/// How long Paxos messages to a key's new replica are delayed after a ring change, in nanoseconds.
const PAXOS_DELAY_PERIOD: u64 = 500 * MS;
/// Longer than a short TTL plus the ten seconds for which a replica keeps an expired value, in nanoseconds.
const LONG_OUTAGE: u64 = 20_000 * MS;
/// Long enough that the writes of its first half leave the retry window, in nanoseconds.
const STRANDING_OUTAGE: u64 = 60_000 * MS;
/// How many client requests are sent for a key while the disks of its replicas are full.
const FULL_REPLICA_REQUESTS: u64 = 60;

impl World {
    /// Sometimes injects a fault aimed at the ring-change phase that has just begun.
    pub(crate) fn inject_ring_change_faults(&mut self, config: &Arc<ClusterConfig>) {
        if self.are_faults_paused_for_removal() {
            return;
        }
        self.plan_loss_in_phase(config);
        self.stall_change_of_shards(config);
        self.plan_transfer_corruption(config);
        if self.options.classes.wiped_joiner && self.faults_on {
            self.wipe_joiner(config);
        }
        if !self.options.classes.ring_phase_faults || !self.faults_on {
            return;
        }
        let Some(old) = &config.old_ring else {
            return;
        };
        self.split_paxos_votes(config.phase, old, &config.ring);
        let left = old.members().iter().map(|member| member.id);
        let left = left.filter(|id| config.ring.member(*id).is_none());
        let left: Vec<usize> = left.filter_map(|id| self.node_index(id)).collect();
        let kind = self.ring_fault_rng.below(3);
        match config.phase {
            Phase::Moving if kind == 0 => self.crash_lagging_owner(old, &config.ring),
            Phase::Moving if !left.is_empty() => {
                self.strand_hints_on_leaver(left[0], old, &config.ring);
            }
            Phase::Stable if kind != 0 && !left.is_empty() => {
                let duration = self.ring_fault_rng.between(3_000, 12_000) * MS;
                self.cut_off(left[0], 0, duration);
            }
            Phase::Moving | Phase::Switched | Phase::Stable => {}
        }
    }

    /// Schedules a long partition of the first one or two nodes, if the run enables it.
    pub(crate) fn plan_long_outage(&mut self) {
        if !self.options.classes.long_outage {
            return;
        }
        let after = self.ring_fault_rng.between(2_000, 8_000) * MS;
        // Two nodes can still write with a sloppy quorum.
        let (minority, length) = if self.options.classes.stranded_retries {
            (2, STRANDING_OUTAGE)
        } else {
            (1, LONG_OUTAGE)
        };
        let others = minority..self.options.node_count();
        let links = others
            .flat_map(|other| (0..minority).flat_map(move |node| [(node, other), (other, node)]));
        self.queue.push(self.now + after, Event::Fault(Fault::Partition(links.collect(), length)));
        self.nemesis.long_outage_minority = minority;
        self.nemesis.long_outage = self.now + after..self.now + after + length;
    }

    /// Sometimes stops the nodes that are cut off until the partition ends, after one of them has applied the
    /// second copy of a write. Otherwise their next writes would replace that copy.
    pub(crate) fn strand_duplicate(&mut self, node: usize) {
        let Range { start, end } = self.nemesis.long_outage;
        let minority = self.nemesis.long_outage_minority;
        let is_early = (start + 3_000 * MS..start + STRANDING_OUTAGE / 4).contains(&self.now);
        if self.options.classes.stranded_retries
            && self.options.node_of(node) < minority
            && is_early
            && self.ring_fault_rng.chance(300_000)
        {
            let crash = Fault::Crash((0..minority).map(|node| (node, end - self.now)).collect());
            self.queue.push(self.now + 50 * MS, Event::Fault(crash));
        }
    }

    /// Schedules [`Fault::FullReplicas`], if the run enables it.
    pub(crate) fn plan_full_replicas(&mut self) {
        if self.options.classes.full_replicas {
            let duration = self.options.duration;
            let after = self.disk_space_rng.between(duration / 4, duration / 2);
            self.queue.push(self.now + after, Event::Fault(Fault::FullReplicas));
        }
    }

    /// Fills the disks of all replicas of a hot key but one, so that its writes need fallbacks. Independent
    /// faults seldom overlap like that, but real disks hold similar amounts of data, and fill up together.
    pub(super) fn fill_replicas(&mut self) {
        let rng = &mut self.disk_space_rng;
        let key = rng.index(self.options.workload.hot_keys);
        let mut owners = self.layout.owners[key].clone();
        owners.remove(rng.index(owners.len()));
        let duration = rng.between(6_000, 12_000) * MS;
        for node in owners {
            self.inject(Fault::DiskFull(node, duration));
        }
        let request = Fault::RequestKey(u32::try_from(key).expect("a run has few keys"));
        for number in 0..FULL_REPLICA_REQUESTS {
            let at = self.now + number * (duration / FULL_REPLICA_REQUESTS);
            self.queue.push(at, Event::Fault(request.clone()));
        }
        self.count_fault("full_replicas", true);
    }

    /// Sometimes crashes a node just before or after its transfer cursor becomes durable.
    pub(crate) fn interrupt_transfer(&mut self, node: usize) {
        if self.faults_on && self.options.classes.crash && self.ring_fault_rng.chance(150_000) {
            let after = self.ring_fault_rng.between(0, 30 * MS);
            let crash = Fault::Crash(vec![(node, self.ring_fault_rng.between(1, 200) * MS)]);
            self.queue.push(self.now + after, Event::Fault(crash));
        }
    }

    /// If the first spare node is joining the ring, sometimes wipes its data directory soon, including its
    /// Paxos votes.
    fn wipe_joiner(&mut self, config: &ClusterConfig) {
        let node = self.options.nodes;
        let id = self.processes[node].id;
        let joins = config.phase == Phase::Moving
            && config.ring.member(id).is_some()
            && config.voter_data_dir_id(id).is_none();
        if joins && self.ring_fault_rng.chance(600_000) {
            let after = self.ring_fault_rng.between(1, 200);
            let down = self.ring_fault_rng.between(1, 100);
            let wipe = Fault::Corruption(Corruption::Wipe(node, down * MS));
            self.queue.push(self.now + after * MS, Event::Fault(wipe));
        }
    }

    pub(crate) fn node_index(&self, id: MemberId) -> Option<usize> {
        self.processes.iter().position(|process| process.id == id)
    }

    /// Returns the owners of a key in some ring.
    pub(crate) fn owners_in(&self, ring: &Ring, key: usize) -> Vec<usize> {
        let token = self.layout.record_keys[key].token;
        let owners = ring.owners(Token::new(token), self.layout.placement);
        owners.iter().filter_map(|id| self.node_index(*id)).collect()
    }

    /// Delays Paxos messages for a strong key that gets new owners. During the change, all new owners
    /// but one receive them late. After the change, only the remaining new owner does.
    fn split_paxos_votes(&mut self, phase: Phase, old: &Ring, new: &Ring) {
        let Some(name) = self.strong.first_key() else {
            return;
        };
        let token = Token::for_key(new.seed(), STRONG_BUCKET, &name);
        let owners = |ring: &Ring| {
            let owners = ring.owners(token, self.layout.strong_placement);
            owners.iter().filter_map(|id| self.node_index(*id)).collect()
        };
        let (before, after): (Vec<usize>, Vec<usize>) = (owners(old), owners(new));
        let Some(alone) = after.iter().find(|node| before.contains(node)) else {
            return;
        };
        let is_over = phase == Phase::Stable;
        let delayed = after.iter().filter(|node| (*node == alone) == is_over);
        let duration = if is_over { PAXOS_DELAY_PERIOD } else { PAXOS_DELAY_PERIOD * 10 };
        self.strong.delay_paxos_messages(delayed.copied(), self.now + duration);
    }

    /// Slows the disk of a replica of a key that the ring change moves, so that this replica adopts the new
    /// ring late. Then cuts its power, so that it loses the writes that it has accepted meanwhile.
    fn crash_lagging_owner(&mut self, old: &Ring, new: &Ring) {
        let first = self.ring_fault_rng.index(self.options.workload.keys);
        for at in 0..self.options.workload.keys {
            let key = (first + at) % self.options.workload.keys;
            let before = self.owners_in(old, key);
            let after = self.owners_in(new, key);
            let stays: Vec<usize> = before.iter().copied().filter(|o| after.contains(o)).collect();
            if stays.is_empty() || stays.len() == before.len() {
                continue;
            }
            let node = *self.ring_fault_rng.pick(&stays);
            let duration = self.ring_fault_rng.between(10, 150) * MS;
            let down = self.ring_fault_rng.between(10, 300) * MS;
            let number = u32::try_from(key).expect("a run has few keys");
            self.inject(Fault::SlowDisk(node, duration));
            let crash = Fault::Crash(vec![(node, down)]);
            self.queue.push(self.now + duration, Event::Fault(crash));
            for request in 0..MOVED_KEY_REQUESTS {
                let early = self.now + request * (duration / MOVED_KEY_REQUESTS);
                let late = self.now + duration + request * (POST_CRASH_WINDOW / MOVED_KEY_REQUESTS);
                for when in [early, late] {
                    let event = Event::Fault(Fault::RequestKey(number));
                    self.queue.push(when, event);
                }
            }
            return;
        }
    }

    /// Makes the leaving member hold hints that it cannot deliver. First a replica is cut off, so that other
    /// nodes keep hints for it. Then only the link from `leaver` to that replica stays cut, for a long time.
    fn strand_hints_on_leaver(&mut self, leaver: usize, old: &Ring, new: &Ring) {
        let mut others: Vec<usize> = (0..self.processes.len()).collect();
        others.retain(|other| {
            !self.is_same_node(*other, leaver) && self.gains_no_partitions(*other, old, new)
        });
        if others.is_empty() {
            return;
        }
        let owner = *self.ring_fault_rng.pick(&others);
        let duration = self.ring_fault_rng.between(9_000, 18_000) * MS;
        self.cut_off(owner, 0, OWNER_OUTAGE);
        let links = vec![(leaver, owner), (owner, leaver)];
        let apart = Event::Fault(Fault::Partition(links, duration));
        self.queue.push(self.now + OWNER_OUTAGE + 1, apart);
    }

    /// Returns whether the change from the `old` ring to the `new` one gives this member no additional data
    /// to fetch.
    fn gains_no_partitions(&self, node: usize, old: &Ring, new: &Ring) -> bool {
        let id = self.processes[node].id;
        let position = |ring: &Ring, partition| {
            let owners = ring.partition_owners(partition, Placement::ALL_REPLICAS);
            owners.iter().position(|owner| *owner == id)
        };
        let count = old.partitions().count();
        count == new.partitions().count()
            && old.member(id).is_some()
            && (0..count).map(Partition).all(|partition| {
                let after = position(new, partition);
                after.is_none_or(|after| position(old, partition).is_some_and(|old| old <= after))
            })
    }

    /// Slows the disks of the other nodes after a data directory was restored, so that these nodes are
    /// late to report it as outdated. Meanwhile clients ask for keys that only this directory holds,
    /// because the other nodes have garbage-collected them.
    pub(crate) fn delay_rollback_detection(&mut self, node: usize, after: u64) {
        let own = self.options.node_of(node);
        for other in (0..self.options.node_count()).filter(|other| *other != own) {
            let slow = Event::Fault(Fault::SlowDisk(other, SLOW_DISK_DURATION));
            self.queue.push(self.now + after, slow);
        }
        for key in 0..u32::try_from(self.options.workload.keys).expect("a run has few keys") {
            let mut others = (0..self.processes.len()).filter(|other| *other != node);
            if self.record_bytes(node, key).is_none()
                || others.any(|o| self.record_bytes(o, key).is_some())
            {
                continue;
            }
            for request in 0..PURGED_KEY_REQUESTS {
                let when = self.now + after + request * PURGED_KEY_INTERVAL;
                self.queue.push(when, Event::Fault(Fault::RequestKey(key)));
            }
        }
    }
}
