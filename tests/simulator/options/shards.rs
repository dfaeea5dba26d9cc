//! Draws how many shards the nodes of a run have, and whether faults destroy single shards.

use quorate_ring::{Phase, ShardCount};
use quorate_wire::Mode;

use super::{DirFaults, LossTiming, MS, Options};
use crate::world::rng::Rng;

/// The random stream that selects the seeds with shards. It selects none of the seeds that reproduced a bug
/// or detected a mutant before nodes had shards.
const SELECTION_STREAM: u64 = 0x3498_29e1;

/// The lowest seed whose run loses single shards on several nodes. These seeds end at twice this number.
const FIRST_SEED_WITH_SHARD_LOSSES: u64 = 1 << 38;
/// The buckets whose keys show, at the end of such a run, what becomes of a shard that several nodes lose.
pub(crate) const PROBE_BUCKETS: [(&str, Mode); 2] =
    [("probes", Mode::Siblings), ("strong_probes", Mode::Strong)];

/// The shards of a run. By default, each node has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardOptions {
    /// The number of shards that each node runs. Those beyond the ring's number wait outside the ring.
    pub running: ShardCount,
    /// The number of shards of the initial ring.
    pub initial: ShardCount,
    /// Whether most requests for a key go to that key's shard of the node that the client has chosen.
    pub routes_by_key: bool,
    /// Whether further shards outside the ring are known only from their join requests, and are therefore
    /// unadmitted, as in the server. Otherwise they are admitted from the start, and serve clients too.
    pub asks_to_join: bool,
}

impl Default for ShardOptions {
    fn default() -> Self {
        Self {
            running: ShardCount::ONE,
            initial: ShardCount::ONE,
            routes_by_key: false,
            asks_to_join: false,
        }
    }
}

impl Options {
    /// Gives the nodes of a quarter of the seeds two or four shards. These runs have few nodes, because each
    /// shard costs as much to simulate as a node.
    pub(super) fn with_random_shards(mut self) -> Self {
        let mut rng = Rng::new(self.seed, SELECTION_STREAM);
        if !rng.chance(250_000) {
            return self;
        }
        let running = if self.sites.is_on() { 2 } else { *rng.pick(&[2, 2, 4]) };
        if !self.sites.is_on() {
            // Three nodes have no fallback, but only with an odd number can its shards complete a majority.
            let needs_four = self.classes.stranded_retries || self.sloppy && rng.chance(800_000);
            self.nodes = self.nodes.min(if needs_four { 4 } else { 3 });
            self.spare = self.spare.min(3_usize.saturating_sub(self.nodes).max(1));
            // The number of shards changes only with the ring, which ordinary runs change too seldom.
            let is_intact = self.dir_faults == DirFaults::NONE && !self.classes.corrupts_records();
            if is_intact && self.strong.corruption == 0 {
                let loses_node = self.maybe_lose_sharded_node();
                if rng.chance(500_000) || loses_node {
                    self.ring_interval.get_or_insert(self.duration / 20 + 300 * MS);
                }
            }
        }
        // Shards need the newest cluster version.
        self.upgrades = false;
        let initial =
            if self.ring_interval.is_some() { *rng.pick(&[1, 2, running]) } else { running };
        let mut options = self.with_shards(running, initial);
        options.shards.routes_by_key = true;
        options
    }

    /// True if faults of disks strike single shards on several nodes at once, instead of one node.
    #[must_use]
    pub const fn loses_shards(&self) -> bool {
        self.seed / FIRST_SEED_WITH_SHARD_LOSSES == 1
    }

    /// Replaces a run's destructive faults by those of single shards. The ring stays fixed, so that each key
    /// stays in its shard, and has only one copy that they can destroy.
    pub(super) fn with_shard_losses(self) -> Self {
        let mut run = self.with_dir_faults(DirFaults {
            wipe: true,
            restore: true,
            corrupt_journal: true,
            ..DirFaults::NONE
        });
        let sizes = [(4, 2), (3, 2), (3, 4)];
        let (nodes, shards) = if run.classes.stranded_retries {
            sizes[0]
        } else {
            *Rng::new(run.seed, 0x5a04).pick(&sizes)
        };
        run.nodes = nodes;
        run.spare = 0;
        run.replaces_all_owners = false;
        run.upgrades = false;
        run.strong.corruption = 0;
        run.classes.corrupt_amid_partitions = false;
        run.classes.wiped_joiner = false;
        run.classes.short_epoch_lease = false;
        run = run.with_shards(shards, shards);
        run.shards.routes_by_key = true;
        run
    }

    /// Lets a node die permanently in half of the runs. Only its removal shows that all its shards go.
    fn maybe_lose_sharded_node(&mut self) -> bool {
        let mut rng = Rng::new(self.seed, 0x5d1e);
        let dies = self.nodes >= 3 && !self.classes.stranded_retries && rng.chance(500_000);
        if dies {
            let steps = [Phase::Moving, Phase::Switched, Phase::Stable].map(LossTiming::InPhase);
            let timing = *rng.pick(&[steps, [LossTiming::AnyTime; 3]].concat());
            self.node_loss.get_or_insert(timing);
            self.workload.w_min = 2;
            // The model of expiring keys allows no copy to be lost.
            self.data.expiring_keys = false;
        }
        dies
    }

    /// Makes each node run `running` shards, of which the first ring has `initial`. Set the numbers of nodes
    /// and their sites first.
    ///
    /// # Panics
    ///
    /// If a number is not a valid number of shards.
    #[must_use]
    pub fn with_shards(mut self, running: u8, initial: u8) -> Self {
        self.sites.node_sites = self.sites.node_sites.repeat(running.into());
        let [running, initial] =
            [running, initial].map(|count| ShardCount::new(count).expect("a power of two"));
        self.shards = ShardOptions { running, initial, ..ShardOptions::default() };
        self
    }

    /// True if the nodes run several shards.
    #[must_use]
    pub fn has_shards(&self) -> bool {
        self.shards.running > ShardCount::ONE
    }

    /// Returns the number of nodes, including the spare ones.
    #[must_use]
    pub const fn node_count(&self) -> usize {
        self.nodes + self.spare
    }

    /// Returns the number of processes: one for each shard of each node. The first shards of all nodes come
    /// first, so the index of a node is also that of its first shard.
    #[must_use]
    pub const fn process_count(&self) -> usize {
        self.node_count() * self.shards.running.get() as usize
    }

    /// Returns the index of the node that a process is a shard of.
    #[must_use]
    pub const fn node_of(&self, process: usize) -> usize {
        process % self.node_count()
    }

    /// Returns all processes of a process's node, in the order of their shards.
    pub fn shards_of(&self, process: usize) -> impl Iterator<Item = usize> + Clone + use<> {
        (self.node_of(process)..self.process_count()).step_by(self.node_count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarter_of_seeds_have_two_or_four_shards() {
        let count = |shards| {
            let runs = (0..2_000).map(Options::from_seed);
            runs.filter(|run| run.shards.running.get() == shards).count()
        };
        assert!((450..550).contains(&(count(2) + count(4))));
        assert!(count(4) > 100);
    }

    #[test]
    fn one_seed_in_twenty_loses_a_node_with_several_shards() {
        let runs = (0..2_000).map(Options::from_seed);
        assert!(runs.filter(|run| run.has_shards() && run.node_loss.is_some()).count() > 100);
    }
}
