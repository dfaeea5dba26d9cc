//! Computes how many partitions each node should own: in proportion to its weight, as far as zones allow.
//!
//! The result depends only on the nodes, the number of partitions and the number of replicas. Three rules
//! take precedence over weights:
//!
//! - A node holds at most one replica of a partition.
//! - With at least as many zones as replicas, a zone holds at most one replica of a partition.
//! - With fewer zones than replicas, every zone holds at least one replica of a partition.
//!
//! The nodes that no rule limits divide the remaining replicas by weight.

use std::ops::RangeInclusive;

use crate::partition_assignment::{WeightedNode, zone_count};

/// Hides the error of floating-point arithmetic. Only its basic operations are used, which give the same
/// result on every machine.
const EPSILON: f64 = 1e-7;

/// The rule that keeps a node's share from following its weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ShareLimit {
    NodeMaximum,
    ZoneMaximum,
    ZoneMinimum,
}

/// The share of one node. Both figures are numbers of partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FairShare {
    /// What the node's weight alone would give it.
    pub(crate) by_weight: f64,
    /// The nearest share that the rules allow.
    pub(crate) allowed: f64,
    pub(crate) limit: Option<ShareLimit>,
}

impl FairShare {
    /// Returns the share, rounded down and rounded up.
    pub(crate) fn rounded(self) -> RangeInclusive<usize> {
        whole((self.allowed + EPSILON).floor())..=whole((self.allowed - EPSILON).ceil())
    }

    /// Returns the numbers of partitions that count as balanced.
    pub(crate) fn tolerated(self) -> RangeInclusive<usize> {
        let margin = tolerance(self.allowed) + EPSILON;
        whole((self.allowed - margin).ceil())..=whole((self.allowed + margin).floor())
    }

    /// True if the rules change the share by more than the tolerance.
    pub(crate) fn misses_weight(self) -> bool {
        (self.allowed - self.by_weight).abs() > tolerance(self.by_weight)
    }
}

/// A share is balanced if it is within 5 % or two partitions of its target.
fn tolerance(target: f64) -> f64 {
    (target * 0.05).max(2.0)
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates at zero")]
fn whole(partitions: f64) -> usize {
    partitions as usize
}

/// Returns the share of each node. `replicas` is at most the number of nodes.
#[expect(clippy::cast_precision_loss, reason = "weights and counts are far below 2^52")]
pub(crate) fn fair_shares(
    nodes: &[WeightedNode],
    partitions: usize,
    replicas: usize,
) -> Vec<FairShare> {
    let mut zone_weights = vec![0.0; zone_count(nodes)];
    for node in nodes {
        zone_weights[node.zone] += node.weight as f64;
    }
    let has_enough_zones = replicas <= zone_weights.len();
    let all = partitions as f64;
    let total = all * replicas as f64;
    let part_of_zone = |node: &WeightedNode| all * node.weight as f64 / zone_weights[node.zone];
    let share = |node: &WeightedNode, per_weight: f64| {
        let wanted = per_weight * node.weight as f64;
        if has_enough_zones {
            wanted.min(part_of_zone(node))
        } else {
            wanted.max(part_of_zone(node)).min(all)
        }
    };
    // Bisect for the number of partitions per unit of weight at which the shares add up to all replicas.
    let (mut low, mut high) = (0.0, all);
    for _ in 0..80 {
        let middle = f64::midpoint(low, high);
        if nodes.iter().map(|node| share(node, middle)).sum::<f64>() < total {
            low = middle;
        } else {
            high = middle;
        }
    }
    let weights: f64 = zone_weights.iter().sum();
    let describe = |node: &WeightedNode| {
        let by_weight = total * node.weight as f64 / weights;
        let allowed = share(node, high);
        let is_short = allowed + EPSILON < by_weight;
        let limit = if has_enough_zones {
            is_short.then_some(ShareLimit::ZoneMaximum)
        } else if by_weight + EPSILON < part_of_zone(node) {
            Some(ShareLimit::ZoneMinimum)
        } else {
            (is_short && all < allowed + EPSILON).then_some(ShareLimit::NodeMaximum)
        };
        FairShare { by_weight, allowed, limit }
    };
    nodes.iter().map(describe).collect()
}
