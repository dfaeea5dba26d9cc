//! A node that dies for good, and the operator who removes it from the ring.
//!
//! In some runs, one node of the ring dies and never starts again: at a step of a ring change, or at any
//! time. The operator stages `remove --dead` for it until that is agreed on, also after all other faults have
//! ended. Writes of such a run need two copies and no other disk loses data, so all oracles apply in full.

use quorate_ring::{ClusterConfig, Phase, Ring};
use quorate_store::memory::Image;

use crate::{
    faults::nemesis::Fault,
    options::{Loss, Options},
    process::Process,
    world::{Event, World, rng::Rng},
};

const MS: u64 = 1_000_000;
/// The smallest ring in which a node may die permanently. A smaller ring would have no majority left.
const MEMBERS_MIN: usize = 3;

/// The state of the fault in which one node dies permanently, and the operator removes it from the ring.
#[derive(Debug)]
pub(crate) struct NodeLoss {
    rng: Rng,
    /// The index of the permanently dead node; `None` until it has died.
    pub(crate) dead: Option<usize>,
    /// The step of the ring change at which the operator first asked to remove the dead node.
    given_up_in: Option<Phase>,
}

impl NodeLoss {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::new(options.seed, 0xdead),
            dead: None,
            given_up_in: None,
        }
    }

    /// Returns named counters for the run's summary. They say in which phase of a ring change the operator
    /// removed the dead node.
    pub(crate) fn named(&self) -> [(&'static str, u64); 3] {
        let count = |phase| u64::from(self.given_up_in == Some(phase));
        [
            ("given_up", count(Phase::Stable)),
            ("given_up_while_moving", count(Phase::Moving)),
            ("given_up_when_switched", count(Phase::Switched)),
        ]
    }
}

impl World {
    /// Schedules the death of a node, in runs where it dies at a random moment.
    pub(crate) fn plan_loss(&mut self) {
        if self.options.loss == Some(Loss::AnyTime) {
            let at = self.node_loss.rng.below(self.options.duration);
            self.queue.plan(at, Event::Fault(Fault::LoseNode));
        }
    }

    /// Perhaps kills a node for good in the step of a ring change that has just begun.
    pub(crate) fn aim_loss(&mut self, config: &ClusterConfig) {
        let rng = &mut self.node_loss.rng;
        if self.options.loss == Some(Loss::In(config.phase)) && rng.chance(500_000) {
            let after = *rng.pick(&[1, MS, 20 * MS]);
            self.queue
                .plan(self.now + after, Event::Fault(Fault::LoseNode));
        }
    }

    /// Kills a node of the present or the previous ring for good, unless a node has died for good already.
    pub(crate) fn lose_node(&mut self) {
        let config = self.rings.newest();
        let is_small = |ring: &Ring| ring.members().len() < MEMBERS_MIN;
        if self.node_loss.dead.is_some() || config.old.iter().chain([&config.ring]).any(is_small) {
            return;
        }
        let id = *self.node_loss.rng.pick(&config.concerned());
        let Some(node) = self.number(id) else {
            return;
        };
        self.trace
            .line(self.now, format_args!("n{} is lost for good", node + 1));
        self.node_loss.dead = Some(node);
        self.crash(node, None);
    }

    /// Returns the name of the permanently dead node, as long as the cluster configuration still includes it.
    pub(crate) fn awaited_dead(&self) -> Option<String> {
        let dead = &self.processes[self.node_loss.dead?];
        let is_awaited = self.rings.newest().concerned().contains(&dead.id);
        is_awaited.then(|| dead.name.clone())
    }

    /// Sends the operator's request to remove the dead node. Returns false if the cluster waits for no
    /// dead node.
    pub(crate) fn give_up(&mut self) -> bool {
        let Some(name) = self.awaited_dead() else {
            return false;
        };
        self.node_loss
            .given_up_in
            .get_or_insert(self.rings.newest().phase);
        let request = self.operator.give_up(name);
        self.ask_ring(request);
        true
    }

    /// Discards the disk of the dead node, so that the final checks of the oracles ignore it.
    pub(crate) fn discard_dead_disk(&mut self) {
        if let Some(node) = self.node_loss.dead {
            self.processes[node].disk.restore(Image::default());
        }
    }

    /// Returns the processes that are not lost for good.
    pub(crate) fn survivors(&self) -> impl Iterator<Item = &Process> {
        let dead = self.node_loss.dead;
        let all = self.processes.iter().enumerate();
        all.filter_map(move |(node, process)| (dead != Some(node)).then_some(process))
    }
}
