//! Assigns the partitions of a first ring to its nodes, greedily.
//!
//! The first ring fills the preference lists position by position. Each position goes to the *least loaded*
//! node, which has the fewest replicas per unit of weight. Zones that the list lacks are preferred. Every
//! initial member computes this ring by itself, also after losing its disk, so the result must never change.
//! Later rings are computed by `rebalance`.
//!
//! Replicas are counted per list prefix, because a bucket with N replicas uses the first N positions.

use std::collections::BTreeSet;

/// The properties of a node that matter for the assignment.
#[derive(Clone, Debug)]
pub(crate) struct WeightedNode {
    pub(crate) zone: usize,
    pub(crate) weight: u64,
}

/// Returns the number of zones, which are numbered from zero.
pub(crate) fn zone_count(nodes: &[WeightedNode]) -> usize {
    nodes.iter().map(|node| node.zone + 1).max().unwrap_or(0)
}

/// The preference list of each partition, with nodes given as indices.
pub(crate) type PreferenceLists = Vec<Vec<usize>>;

struct ReplicaCountsPerNode<'a> {
    nodes: &'a [WeightedNode],
    /// `by_prefix[k][node]` counts the preference lists with `node` in their first k + 1 positions.
    by_prefix: Vec<Vec<u64>>,
}

impl<'a> ReplicaCountsPerNode<'a> {
    fn new(nodes: &'a [WeightedNode], length: usize) -> Self {
        Self { nodes, by_prefix: vec![vec![0; nodes.len()]; length] }
    }

    fn increment_replica_count(&mut self, position: usize, node: usize) {
        for prefix in &mut self.by_prefix[position..] {
            prefix[node] += 1;
        }
    }

    /// Compares two nodes by the replicas per unit of weight that each would have after taking `position` in
    /// one more preference list.
    fn compare_load(&self, position: usize, a: usize, b: usize) -> std::cmp::Ordering {
        let compare_prefix = |prefix: &Vec<u64>| {
            let one = (prefix[a] + 1) * self.nodes[b].weight;
            let two = (prefix[b] + 1) * self.nodes[a].weight;
            one.cmp(&two)
        };
        compare_prefix(&self.by_prefix[position])
            .then_with(|| self.by_prefix.last().map_or(std::cmp::Ordering::Equal, compare_prefix))
            .then(a.cmp(&b))
    }

    /// Returns the least loaded node that may take `position` in `list`, preferably from a
    /// zone that the list lacks.
    fn least_loaded_eligible_node(&self, position: usize, list: &[usize]) -> usize {
        let used: BTreeSet<usize> = list.iter().map(|n| self.nodes[*n].zone).collect();
        let free = (0..self.nodes.len()).filter(|node| !list.contains(node));
        let in_new_zone = free.clone().filter(|node| !used.contains(&self.nodes[*node].zone));
        in_new_zone
            .min_by(|a, b| self.compare_load(position, *a, *b))
            .or_else(|| free.min_by(|a, b| self.compare_load(position, *a, *b)))
            .expect("lists are not longer than there are nodes")
    }
}

/// Computes all preference lists from scratch. Their `length` is at most the number of nodes.
pub(crate) fn initial_assignment(
    nodes: &[WeightedNode],
    partitions: usize,
    length: usize,
) -> PreferenceLists {
    let mut counts = ReplicaCountsPerNode::new(nodes, length);
    let mut lists = Vec::with_capacity(partitions);
    for _ in 0..partitions {
        let mut list = Vec::with_capacity(length);
        for position in 0..length {
            let node = counts.least_loaded_eligible_node(position, &list);
            counts.increment_replica_count(position, node);
            list.push(node);
        }
        lists.push(list);
    }
    lists
}
