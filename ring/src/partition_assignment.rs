//! Assigns partitions to nodes greedily, exactly as release 0.5 does.
//!
//! The first ring fills the preference lists position by position. Each position goes to the *least loaded*
//! node, which has the fewest replicas per unit of weight. Zones that the list lacks are preferred. Every
//! initial member computes this ring by itself, also after losing its disk, so the result must never change.
//!
//! Later rings are computed by `rebalance`. But one node may show a plan and another commit it, so
//! [`reassign_as_in_release_05`] is used for as long as the cluster may have nodes of that release.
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

    fn decrement_replica_count(&mut self, position: usize, node: usize) {
        for prefix in &mut self.by_prefix[position..] {
            prefix[node] -= 1;
        }
    }

    /// Updates the replica counts of the nodes after a preference list has changed from `before` to `after`.
    fn update_replica_counts(&mut self, before: &[Option<usize>], after: &[Option<usize>]) {
        for (position, pair) in before.iter().zip(after).enumerate() {
            if let (Some(old), Some(new)) = pair
                && old != new
            {
                self.decrement_replica_count(position, *old);
                self.increment_replica_count(position, *new);
            }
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
    fn least_loaded_eligible_node(&self, position: usize, list: &[Option<usize>]) -> usize {
        let used: BTreeSet<usize> = list.iter().flatten().map(|n| self.nodes[*n].zone).collect();
        let free = (0..self.nodes.len()).filter(|node| !list.contains(&Some(*node)));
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
        let mut list = vec![None; length];
        for position in 0..length {
            let node = counts.least_loaded_eligible_node(position, &list);
            counts.increment_replica_count(position, node);
            list[position] = Some(node);
        }
        lists.push(list.into_iter().flatten().collect());
    }
    lists
}

/// Adapts preference lists to new members by single moves, which may not reach the fair shares. `old`
/// contains `None` where a node has left.
pub(crate) fn reassign_as_in_release_05(
    nodes: &[WeightedNode],
    old: Vec<Vec<Option<usize>>>,
    length: usize,
) -> PreferenceLists {
    let mut counts = ReplicaCountsPerNode::new(nodes, length);
    let mut lists = old;
    // Count the replicas that stay on their nodes.
    for list in &mut lists {
        list.resize(length, None);
        for (position, node) in list.iter().enumerate() {
            if let Some(node) = node {
                counts.increment_replica_count(position, *node);
            }
        }
    }
    // Give vacant list positions to the least loaded nodes.
    for list in &mut lists {
        for position in 0..length {
            if list[position].is_none() {
                let node = counts.least_loaded_eligible_node(position, list);
                counts.increment_replica_count(position, node);
                list[position] = Some(node);
            }
        }
    }
    // First spread each preference list over as many zones as possible. The load balancing that
    // follows keeps the number of zones in each list.
    for list in &mut lists {
        spread_across_zones(nodes, &mut counts, list);
    }
    for position in 0..length {
        balance_replicas_at_position(nodes, &mut counts, &mut lists, position);
    }
    lists.into_iter().map(|list| list.into_iter().flatten().collect()).collect()
}

/// Gives each prefix of a preference list as many zones as possible, since zones may have changed
/// or been added. A position whose zone is a duplicate gets a node from further back in the list,
/// or else the least loaded node of a new zone.
fn spread_across_zones(
    nodes: &[WeightedNode],
    counts: &mut ReplicaCountsPerNode<'_>,
    list: &mut Vec<Option<usize>>,
) {
    for position in 1..list.len() {
        let used: BTreeSet<usize> =
            list[..position].iter().flatten().map(|n| nodes[*n].zone).collect();
        let in_new_zone = |node: &usize| !used.contains(&nodes[*node].zone);
        if list[position].as_ref().is_some_and(in_new_zone) {
            continue;
        }
        let behind = list[position + 1..].iter().flatten().copied().find(in_new_zone);
        let free = (0..nodes.len()).filter(in_new_zone);
        let best = behind.or_else(|| free.min_by(|a, b| counts.compare_load(position, *a, *b)));
        if let Some(node) = best {
            let after = with_node_at_position(list, position, node);
            counts.update_replica_counts(list, &after);
            *list = after;
        }
    }
}

/// Moves replicas at `position` from the most to the least loaded nodes, one by one,
/// while that improves the balance.
fn balance_replicas_at_position(
    nodes: &[WeightedNode],
    counts: &mut ReplicaCountsPerNode<'_>,
    lists: &mut [Vec<Option<usize>>],
    position: usize,
) {
    let mut stuck = BTreeSet::new();
    loop {
        let order = |a: &usize, b: &usize| counts.compare_load(position, *a, *b);
        let candidates = (0..nodes.len()).filter(|node| !stuck.contains(node));
        let Some(recipient) = candidates.min_by(order) else {
            return;
        };
        let improves_balance = |donor: usize| {
            let replicas = &counts.by_prefix[position];
            (replicas[recipient] + 1) * nodes[donor].weight
                < replicas[donor] * nodes[recipient].weight
        };
        let mut donors: Vec<usize> =
            (0..nodes.len()).filter(|node| improves_balance(*node)).collect();
        donors.sort_by(|a, b| counts.compare_load(position, *b, *a));
        let next_move = donors.into_iter().find_map(|donor| {
            let at = lists
                .iter()
                .position(|list| can_take_over_replica(nodes, list, position, donor, recipient))?;
            Some((donor, at))
        });
        match next_move {
            Some((donor, at)) => {
                let before = lists[at].clone();
                lists[at] = with_node_at_position(&before, position, recipient);
                counts.update_replica_counts(&before, &lists[at]);
                assert_eq!(before[position], Some(donor));
            }
            None => {
                stuck.insert(recipient);
            }
        }
    }
}

/// True if the less loaded node `recipient` may replace `donor` at `position`: `recipient` must not come
/// earlier in the list, and no prefix of the list may lose a zone.
fn can_take_over_replica(
    nodes: &[WeightedNode],
    list: &[Option<usize>],
    position: usize,
    donor: usize,
    recipient: usize,
) -> bool {
    if list[position] != Some(donor) || list[..position].contains(&Some(recipient)) {
        return false;
    }
    if nodes[donor].zone == nodes[recipient].zone {
        return true;
    }
    let zones = |list: &[Option<usize>]| {
        let zones = list.iter().flatten().map(|node| nodes[*node].zone);
        zones.collect::<BTreeSet<_>>().len()
    };
    let after = with_node_at_position(list, position, recipient);
    (position + 1..=list.len()).all(|end| zones(&list[..end]) <= zones(&after[..end]))
}

/// Returns the list with node `recipient` at `position`. If `recipient` was further back, it swaps
/// positions with the node that it displaces.
fn with_node_at_position(
    list: &[Option<usize>],
    position: usize,
    recipient: usize,
) -> Vec<Option<usize>> {
    let mut after = list.to_vec();
    if let Some(back) = list.iter().position(|node| *node == Some(recipient)) {
        after[back] = list[position];
    }
    after[position] = Some(recipient);
    after
}
