//! Extends faults to the shards of a node, and routes requests to the shard of their key.
//!
//! Siblings share a process, a clock and a network interface, so crashes, pauses, clock jumps and cuts always
//! strike all of them. Each shard has its own directory, which sometimes fails alone.

use std::collections::BTreeSet;

use quorate_ring::Token;
use quorate_wire::Request;

use crate::{
    clients::workload::{Attempt, Call},
    world::{World, key_owners::TOKEN_SEED},
};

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

    /// Returns the processes whose disks a fault strikes: usually all shards of the node, and otherwise one.
    pub(super) fn struck_disks(&mut self, node: usize) -> Vec<usize> {
        if self.shard_rng.chance(750_000) {
            return self.options.shards_of(node).collect();
        }
        vec![self.any_shard_of(node)]
    }

    /// Returns all links between the nodes that these links connect. Links between siblings never fail.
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

    /// Passes three of four requests for a key to that key's shard of their node, as a front end does. The
    /// others show that a misrouted request is only slower.
    pub(crate) fn route_to_shard(&self, attempt: &mut Attempt) {
        // A queue of Redis commands belongs to one shard, and a bulk load has noted its target's epoch.
        if self.options.shards.routes_by_key
            && !attempt.serial.is_multiple_of(4)
            && !matches!(attempt.call, Call::RedisQueue(..) | Call::BulkLoad(..))
            && let Some(token) = token_of(&attempt.request)
        {
            let shard = self.rings.newest().ring.shards().shard_of_token(token);
            attempt.target = self.node_indexes[&self.members[attempt.target].id_of_shard(shard)];
        }
    }
}
