//! Permanent loss of a node, and its removal from the ring by the operator.
//!
//! In some runs, one member dies and never restarts, either in a given phase of a ring change or at a random
//! time. The operator retries `remove --dead` until it is committed, even after all other faults have ended.
//! Writes in these runs require two copies, and the last copy is never corrupted, so all oracles apply
//! without exemptions.
//!
//! In a run with sites, a whole site may die instead: see `site_loss`.

use std::collections::BTreeSet;

use quorate_ring::{ClusterConfig, Phase, Ring, ShardCount};
use quorate_store::memory::DiskImage;
use quorate_wire::{RingRequest, StagedChange};

use crate::{
    faults::nemesis::Fault,
    options::{LossTiming, Options},
    simulated_node::Process,
    world::{Event, World, rng::Rng},
};

const MS: u64 = 1_000_000;
/// The smallest ring in which a node may die permanently. A smaller ring would have no majority left.
const MEMBERS_MIN: usize = 3;

/// The state of the fault in which one node dies permanently, and the operator removes it from the ring.
#[derive(Debug)]
pub(crate) struct NodeLoss {
    pub(super) rng: Rng,
    /// The indexes of the permanently dead nodes: one, or all of a site. Empty until they have died.
    pub(crate) dead: BTreeSet<usize>,
    /// The ring-change phase in which the operator first requested the dead node's removal.
    removed_in_phase: Option<Phase>,
}

impl NodeLoss {
    pub(crate) fn new(options: &Options) -> Self {
        Self { rng: Rng::new(options.seed, 0xdead), dead: BTreeSet::new(), removed_in_phase: None }
    }

    /// Returns named counters for the run's summary. They say in which phase of a ring change the operator
    /// removed the dead node.
    pub(crate) fn counts_by_name(&self) -> [(&'static str, u64); 3] {
        let count = |phase| u64::from(self.removed_in_phase == Some(phase));
        [
            ("given_up", count(Phase::Stable)),
            ("given_up_while_moving", count(Phase::Moving)),
            ("given_up_when_switched", count(Phase::Switched)),
        ]
    }
}

impl World {
    /// Schedules the death of a node, in runs where it dies at a random moment.
    pub(crate) fn plan_node_loss(&mut self) {
        if self.options.node_loss == Some(LossTiming::AnyTime) {
            let at = self.node_loss.rng.below(self.options.duration);
            self.queue.push(at, Event::Fault(Fault::LoseNode));
        }
    }

    /// Sometimes schedules a permanent node loss in the ring-change phase that has just begun.
    pub(crate) fn plan_loss_in_phase(&mut self, config: &ClusterConfig) {
        let rng = &mut self.node_loss.rng;
        if self.options.node_loss == Some(LossTiming::InPhase(config.phase)) && rng.chance(500_000)
        {
            let after = *rng.pick(&[1, MS, 20 * MS]);
            self.queue.push(self.now + after, Event::Fault(Fault::LoseNode));
        }
    }

    /// Permanently kills a member of the current or previous ring, at most once per run.
    pub(crate) fn lose_node(&mut self) {
        if !self.node_loss.dead.is_empty() {
            return;
        }
        let sites = &self.options.sites;
        if sites.is_on() && !sites.loses_one_node {
            return self.lose_random_site();
        }
        let config = self.rings.newest();
        let is_small = |ring: &Ring| ring.node_count() < MEMBERS_MIN;
        if config.old_ring.iter().chain([&config.ring]).any(is_small) {
            return;
        }
        let mut candidates = config.members_of_either_ring();
        candidates.retain(|id| self.node_index(*id).is_some_and(|node| sites.site(node) == 0));
        let id = *self.node_loss.rng.pick(&candidates);
        let Some(node) = self.node_index(id) else {
            return;
        };
        // A removal from a ring with one shard would show nothing that other runs do not.
        let awaits_shards = self.options.has_shards()
            && self.options.node_loss == Some(LossTiming::AnyTime)
            && config.ring_for_reads().shards() == ShardCount::ONE;
        if !awaits_shards && self.options.shards_of(node).all(|shard| self.may_die(shard)) {
            self.count_fault("nodes_lost_in_sites", self.options.sites.is_on());
            self.kill_permanently(node);
        } else {
            self.queue.push(self.now + 50 * MS, Event::Fault(Fault::LoseNode));
        }
    }

    /// Kills a node, and never starts it again.
    pub fn kill_permanently(&mut self, node: usize) {
        self.trace
            .log(self.now, format_args!("n{} dies permanently", self.options.node_of(node) + 1));
        self.node_loss.dead.extend(self.options.shards_of(node));
        self.crash(node, None);
    }

    /// Returns the names of the permanently dead nodes that the cluster configuration still includes.
    pub(crate) fn dead_members(&self) -> Vec<String> {
        let dead = self
            .node_loss
            .dead
            .range(..self.options.node_count())
            .map(|node| &self.processes[*node]);
        dead.filter(|dead| self.rings.newest().members_of_either_ring().contains(&dead.id))
            .map(|dead| dead.name.clone())
            .collect()
    }

    /// Sends the operator's next request to remove dead members. Returns false if there are none.
    pub(crate) fn remove_dead_nodes(&mut self) -> bool {
        let Some(name) = self.dead_members().pop() else {
            return false;
        };
        self.node_loss.removed_in_phase.get_or_insert(self.rings.newest().phase);
        let request = if self.site_oracle.lost_site.is_some() {
            self.operator.list_staged_request()
        } else {
            self.operator.next_removal_request(name)
        };
        self.send_admin(request);
        true
    }

    /// Tells each survivor to forget the nodes of a lost site that never entered the ring. Such a node may
    /// hold hints, so garbage collection waits for it until then.
    pub(crate) fn forget_dead_spares(&mut self) {
        if self.site_oracle.lost_site.is_none() {
            return;
        }
        let dead = self.node_loss.dead.clone();
        for target in (0..self.processes.len()).filter(|node| !dead.contains(node)) {
            for &node in dead.range(..self.options.node_count()) {
                let node = self.processes[node].name.clone();
                self.send_admin_to(
                    target,
                    RingRequest::Stage(StagedChange::Remove { node }).with_timeout(1_000),
                );
            }
        }
    }

    /// Discards the disks of the dead nodes, so that the final checks of the oracles ignore them.
    pub(crate) fn discard_dead_disks(&mut self) {
        for &node in &self.node_loss.dead {
            self.processes[node].disk.restore(DiskImage::default());
        }
    }

    /// Returns the processes that are not permanently dead.
    pub(crate) fn survivors(&self) -> impl Iterator<Item = &Process> {
        let dead = &self.node_loss.dead;
        let all = self.processes.iter().enumerate();
        all.filter_map(move |(node, process)| (!dead.contains(&node)).then_some(process))
    }
}
