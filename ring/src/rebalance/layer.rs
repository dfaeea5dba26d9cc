//! Chooses the owners of every partition for one number of replicas, by solving a minimum-cost flow problem.
//!
//! Each partition begins with its most valuable owners, which are normally those that hold its data. Some
//! nodes then own too many partitions, or too few. An *exchange* replaces one owner of one partition. Where
//! zones forbid a direct exchange, a chain of exchanges passes a replica on through other nodes.
//!
//! Always taking the chain that loses the least value gives the optimal result. This is the method of
//! successive shortest paths (Ahuja, Magnanti and Orlin, "Network Flows", 1993, section 9.7). As in Dinic's
//! algorithm, one search for distances serves many chains. It takes about O(partitions × replicas + nodes²).

use std::{cmp::Reverse, ops::RangeInclusive};

use smallvec::SmallVec;

use crate::{
    member::MEMBERS_MAX,
    partition_assignment::{WeightedNode, zone_count},
};

/// The owners of each partition, in no particular order.
pub(super) type OwnerSets = Vec<SmallVec<usize, 6>>;

/// The length of a chain is its loss of value times this, plus its number of exchanges.
const LENGTH_PER_VALUE: i64 = 1 << (MEMBERS_MAX.ilog2() + 1);
const UNREACHABLE: i64 = i64::MAX;

/// How desirable each node is as an owner of each partition.
pub(super) struct NodeValues {
    /// Each node's value in all partitions. It is less than any value in `by_partition`.
    everywhere: Vec<i64>,
    /// The nodes that have an additional value in a partition.
    by_partition: Vec<SmallVec<(usize, i64), 6>>,
}

impl NodeValues {
    pub(super) fn new(partitions: usize, everywhere: Vec<i64>) -> Self {
        Self { everywhere, by_partition: vec![SmallVec::new(); partitions] }
    }

    pub(super) fn add(&mut self, partition: usize, node: usize, value: i64) {
        let values = &mut self.by_partition[partition];
        match values.iter_mut().find(|(known, _)| *known == node) {
            Some((_, sum)) => *sum += value,
            None => values.push((node, value)),
        }
    }

    fn get(&self, partition: usize, node: usize) -> i64 {
        let here = self.by_partition[partition].iter().find(|(known, _)| *known == node);
        self.everywhere[node] + here.map_or(0, |(_, value)| *value)
    }

    /// Returns the length of the exchange that replaces `giver` with `taker`.
    fn exchange_length(&self, partition: usize, giver: usize, taker: usize) -> i64 {
        exchange_length(self.get(partition, giver), self.get(partition, taker))
    }
}

const fn exchange_length(giver_value: i64, taker_value: i64) -> i64 {
    (giver_value - taker_value) * LENGTH_PER_VALUE + 1
}

/// The fault that chains of exchanges correct.
#[derive(Clone, Copy)]
enum Fault {
    TooMany,
    TooFew,
}

impl Fault {
    /// Returns by how many partitions a node has the fault. If negative, the node can help others.
    fn amount(self, owned: usize, bounds: &RangeInclusive<usize>) -> isize {
        match self {
            Self::TooMany => owned.cast_signed() - bounds.end().cast_signed(),
            Self::TooFew => bounds.start().cast_signed() - owned.cast_signed(),
        }
    }

    /// Returns the giver and the taker of the exchange that passes the fault from `node` to `next`.
    const fn giver_and_taker(self, node: usize, next: usize) -> (usize, usize) {
        match self {
            Self::TooMany => (node, next),
            Self::TooFew => (next, node),
        }
    }
}

/// The shortest chains from each node to a node that can help.
struct Chains<'a> {
    fault: Fault,
    bounds: &'a [RangeInclusive<usize>],
    /// `exchanges[giver][taker]` is the length of the shortest exchange between two nodes.
    exchanges: Vec<Vec<i64>>,
    distances: Vec<i64>,
    /// The partitions that each node owned when the search began.
    partitions: Vec<Vec<usize>>,
    /// For each node, the next node to try, and the position in the giver's `partitions`.
    cursors: Vec<(usize, usize)>,
}

/// The owners of all partitions, while they are being chosen. Each set spans as many zones as it can.
pub(super) struct Layer<'a> {
    nodes: &'a [WeightedNode],
    /// The owners that each partition must include.
    smaller: Option<&'a OwnerSets>,
    /// The nodes from which each partition must choose.
    larger: Option<&'a OwnerSets>,
    values: NodeValues,
    sets: OwnerSets,
    /// The number of partitions of each node.
    owned: Vec<usize>,
}

impl<'a> Layer<'a> {
    /// Gives each partition its `size` most valuable owners. Ties go to the node that is furthest below its
    /// `bounds`, which leaves less to do for [`fit`](Self::fit).
    pub(super) fn new(
        nodes: &'a [WeightedNode],
        size: usize,
        (smaller, larger): (Option<&'a OwnerSets>, Option<&'a OwnerSets>),
        values: NodeValues,
        bounds: &[RangeInclusive<usize>],
    ) -> Self {
        let partitions = values.by_partition.len();
        let sets = smaller.cloned().unwrap_or_else(|| vec![SmallVec::new(); partitions]);
        let mut owned = vec![0; nodes.len()];
        for node in sets.iter().flatten() {
            owned[*node] += 1;
        }
        let mut layer = Self { nodes, smaller, larger, values, sets, owned };
        let repeats_max = size.saturating_sub(zone_count(nodes));
        for partition in 0..partitions {
            let holders = layer.values.by_partition[partition].clone();
            let holders = holders.iter().map(|(node, _)| *node);
            layer.add_owners(partition, &holders, size, repeats_max, bounds);
        }
        for partition in 0..partitions {
            layer.add_owners(partition, &(0..nodes.len()), size, repeats_max, bounds);
        }
        layer
    }

    pub(super) fn into_sets(self) -> OwnerSets {
        self.sets
    }

    /// Adds the best `candidates` until there are `size` owners. At most `repeats_max` may repeat a zone.
    fn add_owners(
        &mut self,
        partition: usize,
        candidates: &(impl Iterator<Item = usize> + Clone),
        size: usize,
        repeats_max: usize,
        bounds: &[RangeInclusive<usize>],
    ) {
        while self.sets[partition].len() < size {
            let set = &self.sets[partition];
            let repeats = (0..set.len()).filter(|at| self.has_zone_of(&set[..*at], set[*at]));
            let may_repeat = repeats.count() < repeats_max;
            let eligible = candidates.clone().filter(|node| {
                self.may_take(partition, *node) && (may_repeat || !self.has_zone_of(set, *node))
            });
            let best = eligible.min_by_key(|node| {
                let lack = Fault::TooFew.amount(self.owned[*node], &bounds[*node]);
                Reverse((self.values.get(partition, *node), lack))
            });
            let Some(node) = best else { return };
            self.sets[partition].push(node);
            self.owned[node] += 1;
        }
    }

    /// Brings each node's number of partitions within its `bounds`. Returns false if that is impossible.
    pub(super) fn fit(&mut self, bounds: &[RangeInclusive<usize>]) -> bool {
        for fault in [Fault::TooFew, Fault::TooMany] {
            while self.correct_along_shortest_chains(fault, bounds) {}
        }
        self.owned.iter().zip(bounds).all(|(owned, bounds)| bounds.contains(owned))
    }

    /// Searches once for chains, and uses all that it finds. Returns false if there were none.
    fn correct_along_shortest_chains(
        &mut self,
        fault: Fault,
        bounds: &[RangeInclusive<usize>],
    ) -> bool {
        let has_fault =
            |layer: &Self, node: usize| fault.amount(layer.owned[node], &bounds[node]) > 0;
        if !(0..self.nodes.len()).any(|node| has_fault(self, node)) {
            return false;
        }
        let mut chains = self.shortest_chains(fault, bounds);
        let mut has_progressed = false;
        for node in 0..self.nodes.len() {
            while has_fault(self, node) && self.pass_fault_on(&mut chains, node) {
                has_progressed = true;
            }
        }
        has_progressed
    }

    /// Computes the distances with the algorithm of Bellman and Ford.
    fn shortest_chains<'b>(&self, fault: Fault, bounds: &'b [RangeInclusive<usize>]) -> Chains<'b> {
        let count = self.nodes.len();
        let mut partitions = vec![Vec::new(); count];
        for (partition, set) in self.sets.iter().enumerate() {
            for node in set {
                partitions[*node].push(partition);
            }
        }
        let mut zones = vec![Vec::new(); zone_count(self.nodes)];
        for (number, node) in self.nodes.iter().enumerate() {
            zones[node.zone].push(number);
        }
        let from = |giver: usize| self.shortest_exchanges(giver, &partitions[giver], &zones);
        let exchanges: Vec<_> = (0..count).map(from).collect();
        let can_help = |node: usize| fault.amount(self.owned[node], &bounds[node]) < 0;
        let mut distances: Vec<i64> =
            (0..count).map(|node| if can_help(node) { 0 } else { UNREACHABLE }).collect();
        for _ in 0..count {
            let before = distances.clone();
            for next in (0..count).filter(|next| before[*next] != UNREACHABLE) {
                for (node, distance) in distances.iter_mut().enumerate() {
                    let (giver, taker) = fault.giver_and_taker(node, next);
                    if exchanges[giver][taker] != UNREACHABLE {
                        *distance = (*distance).min(exchanges[giver][taker] + before[next]);
                    }
                }
            }
            if distances == before {
                break;
            }
        }
        Chains { fault, bounds, exchanges, distances, partitions, cursors: vec![(0, 0); count] }
    }

    /// Returns the length of the shortest exchange from `giver`, which owns `partitions`, to each taker.
    ///
    /// Most takers have the same value in all partitions. Their shortest exchange is in the first partition
    /// that they may take, in order of the giver's value, so later partitions skip them. `zones` lists the
    /// nodes of each zone.
    fn shortest_exchanges(
        &self,
        giver: usize,
        partitions: &[usize],
        zones: &[Vec<usize>],
    ) -> Vec<i64> {
        let mut lengths = vec![UNREACHABLE; self.nodes.len()];
        let mut partitions = partitions.to_vec();
        partitions.retain(|partition| self.may_give(*partition, giver));
        partitions.sort_by_cached_key(|partition| self.values.get(*partition, giver));
        let mut unreached = if self.larger.is_none() { zones.to_vec() } else { Vec::new() };
        for partition in partitions {
            let set = &self.sets[partition];
            let sole_zone = self.zone_held_only_by(set, giver);
            let fits = |taker: usize| {
                keeps_zones(sole_zone, self.nodes[taker].zone, self.has_zone_of(set, taker))
            };
            let mut offer = |taker: usize| {
                let is_possible = !set.contains(&taker) && fits(taker);
                if is_possible {
                    lengths[taker] =
                        lengths[taker].min(self.values.exchange_length(partition, giver, taker));
                }
                is_possible
            };
            if let Some(sets) = self.larger {
                for taker in &sets[partition] {
                    offer(*taker);
                }
            } else {
                for (taker, _) in &self.values.by_partition[partition] {
                    offer(*taker);
                }
            }
            unreached.retain_mut(|zone| {
                if fits(zone[0]) {
                    zone.retain(|taker| !offer(*taker));
                }
                !zone.is_empty()
            });
        }
        lengths
    }

    /// Makes `node` gain or lose one partition along a shortest chain. Returns false if none is left.
    fn pass_fault_on(&mut self, chains: &mut Chains<'_>, node: usize) -> bool {
        while chains.cursors[node].0 < self.nodes.len() {
            let next = chains.cursors[node].0;
            let (giver, taker) = chains.fault.giver_and_taker(node, next);
            if let Some(partition) = self.next_shortest_exchange(chains, node, next) {
                self.exchange(partition, giver, taker);
                let has_helped = chains.distances[next] == 0
                    && chains.fault.amount(self.owned[next], &chains.bounds[next]) <= 0;
                if has_helped || self.pass_fault_on(chains, next) {
                    return true;
                }
                self.exchange(partition, taker, giver);
            }
            chains.cursors[node] = (next + 1, 0);
        }
        false
    }

    /// Returns a partition in which a shortest chain leads from `node` to `next`.
    fn next_shortest_exchange(
        &self,
        chains: &mut Chains<'_>,
        node: usize,
        next: usize,
    ) -> Option<usize> {
        let (giver, taker) = chains.fault.giver_and_taker(node, next);
        let length = chains.exchanges[giver][taker];
        if [length, chains.distances[next]].contains(&UNREACHABLE)
            || length + chains.distances[next] != chains.distances[node]
        {
            return None;
        }
        let position = &mut chains.cursors[node].1;
        *position += chains.partitions[giver][*position..].iter().position(|&partition| {
            let set = &self.sets[partition];
            self.may_give(partition, giver)
                && self.may_take(partition, taker)
                && self.values.exchange_length(partition, giver, taker) == length
                && keeps_zones(
                    self.zone_held_only_by(set, giver),
                    self.nodes[taker].zone,
                    self.has_zone_of(set, taker),
                )
        })?;
        Some(chains.partitions[giver][*position])
    }

    fn exchange(&mut self, partition: usize, giver: usize, taker: usize) {
        let owner = self.sets[partition].iter_mut().find(|node| **node == giver);
        *owner.expect("only an owner gives a partition away") = taker;
        self.owned[giver] -= 1;
        self.owned[taker] += 1;
    }

    fn may_give(&self, partition: usize, node: usize) -> bool {
        self.sets[partition].contains(&node)
            && self.smaller.is_none_or(|sets| !sets[partition].contains(&node))
    }

    fn may_take(&self, partition: usize, node: usize) -> bool {
        !self.sets[partition].contains(&node)
            && self.larger.is_none_or(|sets| sets[partition].contains(&node))
    }

    fn has_zone_of(&self, set: &[usize], node: usize) -> bool {
        set.iter().any(|owner| self.nodes[*owner].zone == self.nodes[node].zone)
    }

    /// Returns the zone of `owner`, unless another node of the set is in it too.
    fn zone_held_only_by(&self, set: &[usize], owner: usize) -> Option<usize> {
        let zone = self.nodes[owner].zone;
        set.iter().all(|node| *node == owner || self.nodes[*node].zone != zone).then_some(zone)
    }
}

/// True if a partition spans as many zones after an exchange as before.
fn keeps_zones(zone_of_giver_alone: Option<usize>, taker_zone: usize, repeats_zone: bool) -> bool {
    !repeats_zone || zone_of_giver_alone.is_none_or(|zone| zone == taker_zone)
}
