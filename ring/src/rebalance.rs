//! Computes preference lists that give every node its [fair share](crate::fair_shares), and move few
//! replicas.
//!
//! A bucket with N replicas uses the first N nodes of each list. So the lists consist of nested *layers*: the
//! owners of every partition with one replica, with two replicas, and so on. `layer` chooses one layer
//! optimally, between the layers that were chosen before it.
//!
//! The layers that buckets use are chosen first, because only they move data. The first layer has a free
//! choice, and restricts the others. If buckets use several layers, each is tried as the first.

mod layer;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use self::layer::{Layer, NodeValues, OwnerSets};
use crate::{
    fair_shares::{FairShare, fair_shares},
    partition_assignment::{PreferenceLists, WeightedNode},
};

/// The value of leaving a replica where it is, for the layer being chosen. It outweighs the lesser values.
const KEEPS_REPLICA: i64 = 1 << 26;
/// The value of a choice that lets another layer leave a replica where it is.
const HELPS_OTHER_LAYER: i64 = 1 << 12;
/// The value of giving a replica to a node that must receive data anyway.
const GOES_TO_GROWING_NODE: i64 = 1;

/// The number of replicas that some buckets have in a site, before and after a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReplicaCounts {
    pub(crate) before: usize,
    /// At most the length of the new lists.
    pub(crate) after: usize,
}

/// A site whose nodes, zones, weights or partitions change.
pub(crate) struct Rebalance {
    pub(crate) nodes: Vec<WeightedNode>,
    pub(crate) partitions: usize,
    /// The old lists, with `None` for a node that leaves. There may be twice or half as many as `partitions`.
    pub(crate) old: Vec<Vec<Option<usize>>>,
}

/// The layers that have been chosen, by their number of replicas.
type Layers = BTreeMap<usize, OwnerSets>;

impl Rebalance {
    /// Returns the new lists, which have `length` nodes. `used` describes the buckets of the site.
    pub(crate) fn new_lists(
        &self,
        length: usize,
        used: &BTreeSet<ReplicaCounts>,
    ) -> PreferenceLists {
        let sizes: BTreeSet<usize> = used.iter().map(|counts| counts.after).collect();
        let starting_with = |&first: &usize| {
            let mut layers = Layers::new();
            for &size in sizes.range(first..).chain(sizes.range(..first).rev()) {
                self.add_layer(&mut layers, size, used);
            }
            layers
        };
        let cost = |layers: &Layers| {
            let errors = layers.iter().map(|(size, sets)| self.share_error(*size, sets));
            let moves = used.iter().map(|counts| self.moves(counts.before, &layers[&counts.after]));
            (errors.sum::<usize>(), moves.sum::<usize>())
        };
        let mut layers = sizes.iter().map(starting_with).min_by_key(cost).unwrap_or_default();
        // Work downwards, because it is easier to find balanced subsets than supersets.
        for size in (1..=length).rev().filter(|size| !sizes.contains(size)) {
            self.add_layer(&mut layers, size, &BTreeSet::new());
        }
        let mut lists = vec![Vec::with_capacity(length); self.partitions];
        for sets in layers.values() {
            for (list, set) in lists.iter_mut().zip(sets) {
                let added = set.iter().find(|node| !list.contains(*node));
                list.push(*added.expect("each layer has one more node than the one before"));
            }
        }
        lists
    }

    /// Returns the fewest moves with which each node can get the given number of `partitions`. Moves are
    /// counted in partitions of the ring that has more of them.
    pub(crate) fn fewest_moves(&self, counts: ReplicaCounts, partitions: &[usize]) -> usize {
        let values = self.values(&[(counts.before, KEEPS_REPLICA)], vec![0; self.nodes.len()]);
        let bounds: Vec<_> = partitions.iter().map(|count| *count..=*count).collect();
        let mut layer = Layer::new(&self.nodes, counts.after, (None, None), values, &bounds);
        layer.fit(&bounds);
        self.moves(counts.before, &layer.into_sets())
    }

    /// Chooses the owners for `size` replicas, between the nearest of the `layers`.
    fn add_layer(&self, layers: &mut Layers, size: usize, used: &BTreeSet<ReplicaCounts>) {
        let shares = fair_shares(&self.nodes, self.partitions, size);
        let bounds = |of: fn(FairShare) -> RangeInclusive<usize>| -> Vec<_> {
            shares.iter().copied().map(of).collect()
        };
        let rounded = bounds(FairShare::rounded);
        let value = |counts: &ReplicaCounts| {
            (counts.before, if counts.after == size { KEEPS_REPLICA } else { HELPS_OTHER_LAYER })
        };
        let prefixes: Vec<_> = used.iter().map(value).chain([(size, HELPS_OTHER_LAYER)]).collect();
        let owned =
            self.count_per_node(self.old.iter().flat_map(|list| list.iter().take(size).flatten()));
        let growth = owned.iter().zip(&rounded).map(|(owned, share)| {
            let grows = owned * self.partitions < share.start() * self.old.len();
            i64::from(grows) * GOES_TO_GROWING_NODE
        });
        let values = self.values(&prefixes, growth.collect());
        let smaller = layers.range(..size).next_back().map(|(_, sets)| sets);
        let larger = layers.range(size..).next().map(|(_, sets)| sets);
        let mut layer = Layer::new(&self.nodes, size, (smaller, larger), values, &rounded);
        if !layer.fit(&rounded) {
            // The other layers rule the exact shares out. Spread the error over the nodes.
            layer.fit(&bounds(FairShare::tolerated));
        }
        layers.insert(size, layer.into_sets());
    }

    /// For each pair in `prefixes`, gives the value to the nodes in that many first positions of an old list.
    fn values(&self, prefixes: &[(usize, i64)], everywhere: Vec<i64>) -> NodeValues {
        let mut values = NodeValues::new(self.partitions, everywhere);
        for partition in 0..self.partitions {
            for list in self.old_lists(partition) {
                for &(length, value) in prefixes {
                    for node in list.iter().take(length).flatten() {
                        values.add(partition, *node, value);
                    }
                }
            }
        }
        values
    }

    /// Returns the old list of a new partition, or both lists if it merges two partitions.
    fn old_lists(&self, partition: usize) -> &[Vec<Option<usize>>] {
        let first = partition * self.old.len() / self.partitions;
        &self.old[first..first + self.old.len().div_ceil(self.partitions)]
    }

    /// Counts the owners in `sets` that were not among the first `before` nodes of their old lists.
    fn moves(&self, before: usize, sets: &OwnerSets) -> usize {
        let mut moves = 0;
        for (partition, set) in sets.iter().enumerate() {
            for list in self.old_lists(partition) {
                let holders = &list[..before.min(list.len())];
                moves += set.iter().filter(|node| !holders.contains(&Some(**node))).count();
            }
        }
        moves
    }

    /// Returns by how many partitions the nodes' shares exceed the tolerance, in total.
    fn share_error(&self, size: usize, sets: &OwnerSets) -> usize {
        let shares = fair_shares(&self.nodes, self.partitions, size);
        let owned = self.count_per_node(sets.iter().flatten());
        let error = |(owned, share): (usize, FairShare)| {
            let (least, most) = share.tolerated().into_inner();
            owned.abs_diff(owned.clamp(least, most))
        };
        owned.into_iter().zip(shares).map(error).sum()
    }

    fn count_per_node<'a>(&self, owners: impl Iterator<Item = &'a usize>) -> Vec<usize> {
        let mut counts = vec![0; self.nodes.len()];
        for node in owners {
            counts[*node] += 1;
        }
        counts
    }
}
