//! Assigns partitions to nodes: computes the preference lists.
//!
//! The first ring fills the preference lists position by position. Each position goes to the node
//! with the least load for its weight, and zones that the list does not contain yet come first.
//!
//! A change of members moves as few replicas as possible. Replicas of a leaving node go to the
//! least loaded nodes. A joining node takes its fair share from the most loaded ones. If zones have
//! changed, lists are spread over them again.
//!
//! A *place* is a position in a list. Load is counted for each prefix of the lists, since a bucket
//! with n replicas uses the first n places.
//!
//! Not decided here: who the members are, and how data follows its partition.

use std::collections::BTreeSet;

/// The properties of a node that matter for the assignment.
#[derive(Clone, Debug)]
pub(crate) struct WeightedNode {
    pub(crate) zone: usize,
    pub(crate) weight: u64,
}

/// The preference list of each partition, with nodes given as indices.
pub(crate) type Lists = Vec<Vec<usize>>;

struct ReplicaLoad<'a> {
    nodes: &'a [WeightedNode],
    /// `held[k][node]`: the number of preference lists that have the node among their first k + 1 positions.
    held: Vec<Vec<u64>>,
}

impl<'a> ReplicaLoad<'a> {
    fn new(nodes: &'a [WeightedNode], length: usize) -> Self {
        Self {
            nodes,
            held: vec![vec![0; nodes.len()]; length],
        }
    }

    fn add(&mut self, place: usize, node: usize) {
        for prefix in &mut self.held[place..] {
            prefix[node] += 1;
        }
    }

    fn take(&mut self, place: usize, node: usize) {
        for prefix in &mut self.held[place..] {
            prefix[node] -= 1;
        }
    }

    /// Updates the replica counts of the nodes after a preference list has changed from `before` to `after`.
    fn follow(&mut self, before: &[Option<usize>], after: &[Option<usize>]) {
        for (place, pair) in before.iter().zip(after).enumerate() {
            if let (Some(old), Some(new)) = pair
                && old != new
            {
                self.take(place, *old);
                self.add(place, *new);
            }
        }
    }

    /// Compares two nodes by the load per weight that each would have with one more replica at
    /// position `place` of a preference list.
    fn fuller(&self, place: usize, a: usize, b: usize) -> std::cmp::Ordering {
        let level = |prefix: &Vec<u64>| {
            let one = (prefix[a] + 1) * self.nodes[b].weight;
            let two = (prefix[b] + 1) * self.nodes[a].weight;
            one.cmp(&two)
        };
        level(&self.held[place])
            .then_with(|| self.held.last().map_or(std::cmp::Ordering::Equal, level))
            .then(a.cmp(&b))
    }

    /// Returns the least loaded node that may take position `place` in `list`, preferably from a
    /// zone that the list lacks.
    fn least(&self, place: usize, list: &[Option<usize>]) -> usize {
        let used: BTreeSet<usize> = list.iter().flatten().map(|n| self.nodes[*n].zone).collect();
        let free = (0..self.nodes.len()).filter(|node| !list.contains(&Some(*node)));
        let fresh = free
            .clone()
            .filter(|node| !used.contains(&self.nodes[*node].zone));
        fresh
            .min_by(|a, b| self.fuller(place, *a, *b))
            .or_else(|| free.min_by(|a, b| self.fuller(place, *a, *b)))
            .expect("lists are not longer than there are nodes")
    }
}

/// Computes all preference lists from scratch. Their `length` is at most the number of nodes.
pub(crate) fn found(nodes: &[WeightedNode], partitions: usize, length: usize) -> Lists {
    let mut load = ReplicaLoad::new(nodes, length);
    let mut lists = Vec::with_capacity(partitions);
    for _ in 0..partitions {
        let mut list = vec![None; length];
        for place in 0..length {
            let node = load.least(place, &list);
            load.add(place, node);
            list[place] = Some(node);
        }
        lists.push(list.into_iter().flatten().collect());
    }
    lists
}

/// Adapts preference lists to new members with as few moves as possible. `old` contains `None`
/// where a node has left, or where a list was shorter.
pub(crate) fn adapt(nodes: &[WeightedNode], old: Vec<Vec<Option<usize>>>, length: usize) -> Lists {
    let mut load = ReplicaLoad::new(nodes, length);
    let mut lists = old;
    // Count the load of the replicas that stay on their nodes.
    for list in &mut lists {
        list.resize(length, None);
        for (place, node) in list.iter().enumerate() {
            if let Some(node) = node {
                load.add(place, *node);
            }
        }
    }
    // Give vacant list positions to the least loaded nodes.
    for list in &mut lists {
        for place in 0..length {
            if list[place].is_none() {
                let node = load.least(place, list);
                load.add(place, node);
                list[place] = Some(node);
            }
        }
    }
    // First spread each preference list over as many zones as possible. The load balancing that
    // follows keeps the number of zones in each list.
    for list in &mut lists {
        spread(nodes, &mut load, list);
    }
    for place in 0..length {
        level(nodes, &mut load, &mut lists, place);
    }
    lists
        .into_iter()
        .map(|list| list.into_iter().flatten().collect())
        .collect()
}

/// Gives each prefix of a preference list as many zones as possible, since zones may have changed
/// or been added. A position whose zone is a duplicate gets a node from further back in the list,
/// or else the least loaded node of a new zone.
fn spread(nodes: &[WeightedNode], load: &mut ReplicaLoad<'_>, list: &mut Vec<Option<usize>>) {
    for place in 1..list.len() {
        let used: BTreeSet<usize> = list[..place]
            .iter()
            .flatten()
            .map(|n| nodes[*n].zone)
            .collect();
        let fresh = |node: &usize| !used.contains(&nodes[*node].zone);
        if list[place].as_ref().is_some_and(fresh) {
            continue;
        }
        let behind = list[place + 1..].iter().flatten().copied().find(fresh);
        let free = (0..nodes.len()).filter(fresh);
        let best = behind.or_else(|| free.min_by(|a, b| load.fuller(place, *a, *b)));
        if let Some(node) = best {
            let after = exchanged(list, place, node);
            load.follow(list, &after);
            *list = after;
        }
    }
}

/// Moves replicas at list position `place` from the most to the least loaded nodes, one by one,
/// while that improves the balance.
fn level(
    nodes: &[WeightedNode],
    load: &mut ReplicaLoad<'_>,
    lists: &mut [Vec<Option<usize>>],
    place: usize,
) {
    let mut stuck = BTreeSet::new();
    loop {
        let order = |a: &usize, b: &usize| load.fuller(place, *a, *b);
        let open = (0..nodes.len()).filter(|node| !stuck.contains(node));
        let Some(poor) = open.min_by(order) else {
            return;
        };
        let helps = |rich: usize| {
            let held = &load.held[place];
            (held[poor] + 1) * nodes[rich].weight < held[rich] * nodes[poor].weight
        };
        let mut donors: Vec<usize> = (0..nodes.len()).filter(|node| helps(*node)).collect();
        donors.sort_by(|a, b| load.fuller(place, *b, *a));
        let found = donors.into_iter().find_map(|rich| {
            let at = lists
                .iter()
                .position(|list| may_take(nodes, list, place, rich, poor))?;
            Some((rich, at))
        });
        match found {
            Some((rich, at)) => {
                let before = lists[at].clone();
                lists[at] = exchanged(&before, place, poor);
                load.follow(&before, &lists[at]);
                assert_eq!(before[place], Some(rich));
            }
            None => {
                stuck.insert(poor);
            }
        }
    }
}

/// True if the less loaded node `poor` may replace `rich` at position `place`: `poor` must not come
/// earlier in the list, and no prefix of the list may lose a zone.
fn may_take(
    nodes: &[WeightedNode],
    list: &[Option<usize>],
    place: usize,
    rich: usize,
    poor: usize,
) -> bool {
    if list[place] != Some(rich) || list[..place].contains(&Some(poor)) {
        return false;
    }
    if nodes[rich].zone == nodes[poor].zone {
        return true;
    }
    let zones = |list: &[Option<usize>]| {
        let zones = list.iter().flatten().map(|node| nodes[*node].zone);
        zones.collect::<BTreeSet<_>>().len()
    };
    let after = exchanged(list, place, poor);
    (place + 1..=list.len()).all(|end| zones(&list[..end]) <= zones(&after[..end]))
}

/// Returns the list with node `poor` at position `place`. If `poor` was further back, it swaps
/// positions with the node that it displaces.
fn exchanged(list: &[Option<usize>], place: usize, poor: usize) -> Vec<Option<usize>> {
    let mut after = list.to_vec();
    if let Some(back) = list.iter().position(|node| *node == Some(poor)) {
        after[back] = list[place];
    }
    after[place] = Some(poor);
    after
}
