//! Extends faults to the shards of a node, and routes requests to the shard of their key.
//!
//! A node's shards share a process, a clock and a network interface, so crashes, pauses, clock jumps and cuts
//! always strike all of them. Each shard has its own directory, which sometimes fails alone.
//!
//! In a run that loses shards, the disks that fail together are on different nodes, one for each shard. A key
//! and its hints stay within one shard, so the key loses no more copies than with the disks of one node.

use std::collections::BTreeSet;

use quorate_ring::{ClusterConfig, Phase, Token};
use quorate_wire::Request;

use crate::{
    clients::workload::{Attempt, Call},
    world::{Event, FaultEnd, RESTART_DELAY, World, key_owners::TOKEN_SEED},
};

const MS: u64 = 1_000_000;

/// Returns the token of a request that reads or writes one key.
pub(crate) fn token_of(request: &Request) -> Option<Token> {
    if let Request::Get(get) = request {
        Some(Token::for_key(TOKEN_SEED, &get.bucket, &get.key))
    } else if let Request::Put(write) | Request::Delete(write) = request {
        Some(Token::for_key(TOKEN_SEED, &write.bucket, &write.key))
    } else {
        None
    }
}

impl World {
    /// Returns whether two processes are shards of one node, or the same process.
    pub(crate) const fn is_same_node(&self, one: usize, other: usize) -> bool {
        self.options.node_of(one) == self.options.node_of(other)
    }

    /// Returns a random shard of the node.
    pub(super) fn any_shard_of(&mut self, node: usize) -> usize {
        let shards: Vec<usize> = self.options.shards_of(node).collect();
        *self.shard_rng.pick(&shards)
    }

    /// Returns the processes whose disks fail together with that of `process`, including itself: the shards
    /// of its node or, in a run that loses shards, each next shard on the next node.
    pub(super) fn disks_failing_with(&self, process: usize) -> Vec<usize> {
        if !self.options.loses_shards() {
            return self.options.shards_of(process).collect();
        }
        let nodes = self.options.node_count();
        let diagonal = |process: usize| (process - process / nodes) % nodes;
        (0..self.processes.len()).filter(|other| diagonal(*other) == diagonal(process)).collect()
    }

    /// Returns the processes whose disks a fault strikes: usually all that fail together, and otherwise one.
    pub(super) fn struck_disks(&mut self, node: usize) -> Vec<usize> {
        let disks = self.disks_failing_with(node);
        if self.shard_rng.chance(750_000) { disks } else { vec![*self.shard_rng.pick(&disks)] }
    }

    /// Restarts the nodes of the struck disks. Their other shards run, while these stores cannot be opened.
    pub(super) fn make_stores_unopenable(&mut self, node: usize, duration: u64) {
        for shard in self.struck_disks(node) {
            self.crash(shard, Some(duration / 20));
            self.processes[shard].is_unopenable = true;
            self.queue.push(self.now + duration, Event::FaultEnd(FaultEnd::Unopenable(shard)));
        }
    }

    /// Lets a shard open its store and join its node, once that is not paused.
    pub(super) fn open_store(&mut self, shard: usize) {
        if self.processes[shard].paused {
            let again = Event::FaultEnd(FaultEnd::Unopenable(shard));
            self.queue.push(self.now + RESTART_DELAY, again);
        } else if std::mem::take(&mut self.processes[shard].is_unopenable) {
            self.start(shard);
        }
    }

    /// Returns all links between the nodes that these links connect. Links within a node never fail.
    pub(super) fn links_of_whole_nodes(
        &self,
        links: &[(usize, usize)],
    ) -> BTreeSet<(usize, usize)> {
        let mut all = BTreeSet::new();
        for &(from, to) in links.iter().filter(|(from, to)| !self.is_same_node(*from, *to)) {
            for from in self.options.shards_of(from) {
                all.extend(self.options.shards_of(to).map(|to| (from, to)));
            }
        }
        all
    }

    /// Often cuts a node off just as the number of shards begins to change. The change would otherwise end
    /// within milliseconds, before any write needs a fallback while the rings name different shards.
    pub(super) fn stall_change_of_shards(&mut self, config: &ClusterConfig) {
        let changes =
            config.old_ring.as_ref().is_some_and(|old| old.shards() != config.ring.shards());
        if changes
            && config.phase == Phase::Moving
            && self.options.ring_interval.is_some()
            && self.shard_rng.chance(500_000)
        {
            let node = self.shard_rng.index(self.options.node_count());
            let duration = self.shard_rng.between(2_000, 5_000) * MS;
            self.cut_off(node, 0, duration);
        }
    }

    /// Lets each further shard outside the ring send a join request to the first shard of its node.
    pub(crate) fn repeat_join_requests(&mut self) {
        if !self.options.shards.asks_to_join {
            return;
        }
        for shard in self.options.node_count()..self.processes.len() {
            let (node, member) = (self.options.node_of(shard), &self.members[shard]);
            let Ok([first, own]) = self.processes.get_disjoint_mut([node, shard]) else { continue };
            let now = [&first, &own].map(|process| process.clock.moment(self.now));
            if !own.paused
                && let (Some(asked), Some(asking)) = (&mut first.machine, &mut own.machine)
                && asking.state_view().config().member(member.id).is_none()
                && let Ok(response) = asked.handle_join_request(now[0], member)
            {
                asking.handle_join_response(now[1], first.id, &response);
                self.handle_outputs(node);
                self.handle_outputs(shard);
            }
        }
    }

    /// Passes three of four requests for a key to that key's shard of their node, as a front end does. The
    /// others show that a misrouted request is only slower.
    pub(crate) fn route_to_shard(&self, attempt: &mut Attempt) {
        // A queue of Redis commands belongs to one shard. The other two have noted their target's epoch.
        if self.options.shards.routes_by_key
            && !attempt.serial.is_multiple_of(4)
            && !matches!(
                attempt.call,
                Call::RedisQueue(..) | Call::BulkLoad(..) | Call::FencingToken(_)
            )
            && let Some(token) = token_of(&attempt.request)
        {
            let shard = self.rings.newest().ring.shards().shard_of_token(token);
            attempt.target = self.node_indexes[&self.members[attempt.target].id_of_shard(shard)];
        }
    }
}
