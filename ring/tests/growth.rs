//! Measures how balanced a cluster stays, and how much data moves, while it grows from 3 to 30
//! nodes.
//!
//! `cargo test -p quorate-ring --test growth -- --nocapture` prints the results as a table.
//! All results are computed, so they are the same on every machine.

#![allow(
    clippy::unwrap_used,
    clippy::cast_precision_loss,
    clippy::print_stdout,
    reason = "a test may fail, its counts are small, and its table is for people"
)]

use std::collections::BTreeSet;

use quorate_ring::{
    Change, ChangePlan, ClusterConfig, Member, MemberId, Partition, PartitionCount, Placement,
    Ring, StagedChanges,
};

const ME: MemberId = MemberId::new(1);
const PLACEMENT: Placement = Placement::new(3);
const N: usize = PLACEMENT.id() as usize;

/// The shape of a cluster under test: its zones and node weights.
#[derive(Clone, Copy)]
struct ClusterShape {
    name: &'static str,
    partitions: u32,
    zones: usize,
    weights: u32,
}

const SHAPES: [ClusterShape; 4] = [
    ClusterShape { name: "equal nodes, one zone", partitions: 256, zones: 1, weights: 1 },
    ClusterShape { name: "equal nodes, 3 zones", partitions: 256, zones: 3, weights: 1 },
    ClusterShape { name: "weights 1 to 4, 3 zones", partitions: 256, zones: 3, weights: 4 },
    ClusterShape { name: "weights 1 to 4, 3 zones", partitions: 1024, zones: 3, weights: 4 },
];

impl ClusterShape {
    /// Returns the cluster's member number `at`. Members cycle through the zones, and the weight
    /// changes after each cycle, so that all zones end up with the same weight.
    fn member(self, at: usize) -> Member {
        let weight = 1 + u32::try_from(at / self.zones).unwrap() % self.weights;
        let name = format!("n{at}");
        let zone = format!("z{}", at % self.zones);
        Member::new(&name, "127.0.0.1:1", &zone, weight).unwrap()
    }

    fn initial_config(self) -> ClusterConfig {
        let members = (0..3).map(|at| self.member(at)).collect();
        let partitions = PartitionCount::new(self.partitions).unwrap();
        ClusterConfig::initial(Ring::initial(members, partitions, 7, 5).unwrap())
    }
}

/// The result of several steps of growth.
#[derive(Default)]
struct GrowthStats {
    /// The imbalance after the last step: the fullest node's replicas per unit of weight, divided by
    /// the mean.
    final_imbalance: f64,
    /// The worst imbalance of any growth step, divided by the lowest imbalance that these zones allow.
    worst_imbalance: f64,
    /// The fraction of replicas that moved, summed over all growth steps. `min_moved_share` is that sum for
    /// an ideal assignment, and `worst_ratio` is the highest ratio of actual to ideal in one step.
    moved_share: f64,
    min_moved_share: f64,
    worst_ratio: f64,
}

fn grow(shape: ClusterShape, sizes: impl IntoIterator<Item = usize>) -> GrowthStats {
    let mut config = shape.initial_config();
    let mut growth = GrowthStats::default();
    for size in sizes {
        let mut staged = StagedChanges::new(config.epoch);
        for at in config.ring.members().len()..size {
            assert!(staged.stage(ME, Change::Join(shape.member(at))));
        }
        let plan = ChangePlan::new(&config, &staged, PLACEMENT).unwrap();
        assert_zone_spread(&plan.ring, shape.zones);
        growth.final_imbalance = plan.imbalance.1;
        growth.worst_imbalance =
            growth.worst_imbalance.max(plan.imbalance.1 / min_imbalance(&plan.ring));
        growth.moved_share += plan.moved_share;
        growth.min_moved_share += plan.min_moved_share;
        let ratio = plan.moved_share / plan.min_moved_share;
        growth.worst_ratio = growth.worst_ratio.max(ratio);
        config = ClusterConfig::initial(plan.ring);
    }
    growth
}

fn assert_zone_spread(ring: &Ring, zones: usize) {
    for partition in (0..ring.partitions().count()).map(Partition) {
        let owners = ring.partition_owners(partition, PLACEMENT);
        let here: BTreeSet<&str> =
            owners.iter().map(|id| ring.member(*id).unwrap().zone.as_str()).collect();
        assert_eq!(here.len(), N.min(zones));
    }
}

/// Returns the lowest achievable imbalance: the fullest node's replicas per unit of weight, divided by the
/// mean. With as many zones as replicas, each zone holds one replica of every key, even if it has few nodes.
/// Replica counts are rounded up.
fn min_imbalance(ring: &Ring) -> f64 {
    let weights: u32 = ring.members().iter().map(|member| member.weight).sum();
    let partitions = f64::from(ring.partitions().count());
    let mean = partitions * N as f64 / f64::from(weights);
    let zones: BTreeSet<&str> = ring.members().iter().map(|m| m.zone.as_str()).collect();
    let full = ring.members().iter().map(|member| {
        let zone = ring.members().iter().filter(|other| other.zone == member.zone);
        let zone: u32 = zone.map(|other| other.weight).sum();
        let share = if zones.len() == N { partitions / f64::from(zone) } else { mean };
        (share * f64::from(member.weight)).ceil() / f64::from(member.weight) / mean
    });
    full.fold(1.0, f64::max)
}

#[test]
#[ignore = "second tier"]
fn growth_to_30_nodes_stays_balanced_with_few_moves() {
    println!(
        "| cluster | partitions | growth | fullest / mean at 30 \
         | fullest / best possible, worst step | moved / least possible, all steps \
         | the same, worst step |"
    );
    println!("|---|---|---|---|---|---|---|");
    for shape in SHAPES {
        let one_by_one = grow(shape, 4..=30);
        let by_tens = grow(shape, [10, 20, 30]);
        for (how, growth) in [("one by one", &one_by_one), ("to 10, 20, 30", &by_tens)] {
            println!(
                "| {} | {} | {how} | {:.3} | {:.3} | {:.3} | {:.3} |",
                shape.name,
                shape.partitions,
                growth.final_imbalance,
                growth.worst_imbalance,
                growth.moved_share / growth.min_moved_share,
                growth.worst_ratio,
            );
            assert!(growth.worst_imbalance <= 1.02, "as even as zones allow");
            assert!(
                growth.moved_share <= 1.10 * growth.min_moved_share,
                "moves are within 10 % of the minimum"
            );
        }
    }
}
