//! Shares follow the weights after any sequence of changes, and a change moves little more than it must.
//!
//! The best shares and the fewest moves are computed here by other methods than those of the crate.

#![allow(
    clippy::unwrap_used,
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a test may fail, and its counts are small"
)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::{prelude::*, strategy::ValueTree as _, test_runner::TestRunner};
use quorate_ring::{
    BucketPlacements, Change, ChangePlan, ClusterConfig, Member, MemberId, Owners, Partition,
    PartitionCount, Placement, Ring, StagedChanges,
};

fn member(number: usize, zone: usize, weight: u32) -> Member {
    Member::new(&format!("n{number}"), "127.0.0.1:1", &format!("z{zone}"), weight).unwrap()
}

/// Returns the first ring of nodes n1, n2 and so on, given as zone and weight.
fn initial_ring(nodes: &[(usize, u32)], partitions: u32) -> Ring {
    let members = (1..).zip(nodes).map(|(number, (zone, weight))| member(number, *zone, *weight));
    Ring::initial(members.collect(), PartitionCount::new(partitions).unwrap(), 7, 5).unwrap()
}

fn plan(ring: &Ring, ns: &[u8], changes: &[Change]) -> ChangePlan {
    let config = ClusterConfig::initial(ring.clone());
    let mut staged = StagedChanges::new(config.epoch);
    for change in changes {
        staged.stage(MemberId::new(1), change.clone());
    }
    let buckets = ns.iter().map(|n| (format!("b{n}"), Placement::new(*n)));
    ChangePlan::new(&config, &staged, BucketPlacements(buckets.collect())).unwrap()
}

fn weight(name: &str, weight: u32) -> Change {
    Change::Weight(name.to_owned(), weight)
}

fn owners(ring: &Ring, n: u8) -> Vec<Owners> {
    let partitions = (0..ring.partitions().count()).map(Partition);
    partitions.map(|partition| ring.partition_owners(partition, Placement::new(n))).collect()
}

fn zones(ring: &Ring) -> BTreeSet<&str> {
    ring.members().iter().map(|member| member.zone.as_str()).collect()
}

/// Returns each member's best number of partitions. All shares rise at the speed of their weights, like water
/// in connected vessels, and each waits at its lower limit and stops at its upper limit.
fn best_shares(ring: &Ring, n: u8) -> Vec<f64> {
    let all = f64::from(ring.partitions().count());
    let replicas = usize::from(n).min(ring.members().len());
    let limits = |member: &Member| {
        let zone = ring.members().iter().filter(|other| other.zone == member.zone);
        let level = all / zone.map(|other| f64::from(other.weight)).sum::<f64>();
        if replicas <= zones(ring).len() {
            [0.0, level]
        } else {
            [level, all / f64::from(member.weight)]
        }
    };
    let shares = |level: f64| -> Vec<f64> {
        let share = |it: &Member| level.clamp(limits(it)[0], limits(it)[1]) * f64::from(it.weight);
        ring.members().iter().map(share).collect()
    };
    let excess = |level| shares(level).iter().sum::<f64>() - all * replicas as f64;
    let mut levels: Vec<f64> = ring.members().iter().flat_map(limits).collect();
    levels.sort_by(f64::total_cmp);
    let [low, high] = *levels.array_windows().find(|[_, high]| excess(*high) > -1e-6).unwrap();
    shares(low + (high - low) * excess(low) / (excess(low) - excess(high)).min(-1e-9))
}

/// A flow network. Edge `at ^ 1` is the reverse of edge `at`.
#[derive(Default)]
struct Network {
    /// The target, the remaining capacity and the cost of each edge.
    edges: Vec<(usize, usize, i64)>,
    outgoing: Vec<Vec<usize>>,
}

impl Network {
    fn vertex(&mut self) -> usize {
        self.outgoing.push(Vec::new());
        self.outgoing.len() - 1
    }

    fn edge(&mut self, from: usize, to: usize, capacity: usize, cost: i64) {
        self.outgoing[from].push(self.edges.len());
        self.outgoing[to].push(self.edges.len() + 1);
        self.edges.extend([(to, capacity, cost), (from, 0, -cost)]);
    }

    /// Sends one unit along the cheapest path, and returns its cost.
    fn send(&mut self, source: usize, sink: usize) -> i64 {
        let mut best = vec![(i64::MAX, 0); self.outgoing.len()];
        best[source].0 = 0;
        let mut queue = VecDeque::from([source]);
        while let Some(from) = queue.pop_front() {
            for &at in &self.outgoing[from] {
                let (to, capacity, cost) = self.edges[at];
                if capacity > 0 && best[from].0 + cost < best[to].0 {
                    best[to] = (best[from].0 + cost, at);
                    queue.push_back(to);
                }
            }
        }
        let mut vertex = sink;
        while vertex != source {
            let at = best[vertex].1;
            self.edges[at].1 -= 1;
            self.edges[at ^ 1].1 += 1;
            vertex = self.edges[at ^ 1].0;
        }
        best[sink].0
    }
}

/// The replicas of one bucket before and after a change, in partitions of the new ring.
struct Step<'a> {
    ring: &'a Ring,
    /// The old owners of each partition. A merged partition has two sets, and each half counts as one move.
    before: Vec<Vec<Owners>>,
    after: Vec<Owners>,
    best: Vec<f64>,
}

impl<'a> Step<'a> {
    fn new(old: &Ring, ring: &'a Ring, n: u8) -> Self {
        let (old, after) = (owners(old, n), owners(ring, n));
        let before = (0..after.len()).map(|at| {
            old[at * old.len() / after.len()..][..old.len().div_ceil(after.len())].to_vec()
        });
        Self { ring, before: before.collect(), best: best_shares(ring, n), after }
    }

    fn cost(&self, partition: usize, node: MemberId) -> usize {
        self.before[partition].iter().filter(|owners| !owners.contains(&node)).count()
    }

    fn moves(&self) -> usize {
        let owners = self.after.iter().enumerate();
        owners.flat_map(|(at, owners)| owners.iter().map(move |node| self.cost(at, *node))).sum()
    }

    /// Returns a node whose share is not within 5 % or two partitions of the best.
    fn unbalanced_node(&self) -> Option<String> {
        self.ring.members().iter().zip(&self.best).find_map(|(member, best)| {
            let owned = self.after.iter().filter(|owners| owners.contains(&member.id)).count();
            ((owned as f64 - best).abs() > (0.05 * best).max(2.0) + 1e-6)
                .then(|| format!("{} has {owned} partitions instead of {best:.1}", member.name))
        })
    }

    fn spans_all_possible_zones(&self) -> bool {
        self.after.iter().all(|owners| {
            let spanned = owners.iter().map(|node| &self.ring.member(*node).unwrap().zone);
            BTreeSet::from_iter(owners).len() == owners.len()
                && spanned.collect::<BTreeSet<_>>().len()
                    == owners.len().min(zones(self.ring).len())
        })
    }

    /// Returns the fewest moves that give each node its best share, rounded up or down.
    fn fewest_moves(&self) -> usize {
        /// The cost of a replica beyond a lower bound, which makes the flow meet all lower bounds.
        const OPTIONAL: i64 = 1 << 20;
        let mut network = Network::default();
        let sink = network.vertex();
        let mut nodes = Vec::new();
        for best in &self.best {
            let (least, most) = ((best + 1e-6) as usize, (best - 1e-6).ceil() as usize);
            let node = network.vertex();
            network.edge(node, sink, least, 0);
            network.edge(node, sink, most - least, OPTIONAL);
            nodes.push(node);
        }
        let replicas = self.after[0].len();
        let repeats = replicas.saturating_sub(zones(self.ring).len());
        let mut cost = 0;
        for at in 0..self.after.len() {
            let [partition, repeated] = [network.vertex(), network.vertex()];
            network.edge(partition, repeated, repeats, 0);
            let mut vertices = BTreeMap::new();
            for zone in zones(self.ring) {
                let vertex = network.vertex();
                network.edge(partition, vertex, 1, 0);
                network.edge(repeated, vertex, repeats, 0);
                vertices.insert(zone, vertex);
            }
            for (member, node) in self.ring.members().iter().zip(&nodes) {
                let moves = i64::try_from(self.cost(at, member.id)).unwrap();
                network.edge(vertices[member.zone.as_str()], *node, 1, moves);
            }
            cost += (0..replicas).map(|_| network.send(partition, sink)).sum::<i64>();
        }
        (cost % OPTIONAL) as usize
    }
}

/// A random change: its kind, the node that it concerns, a zone and a weight.
type Draw = (u8, usize, usize, u32);

fn to_change(ring: &Ring, (kind, node, zone, new_weight): Draw, number: usize) -> Change {
    let old = &ring.members()[node % ring.members().len()];
    let name = old.name.clone();
    let partitions = ring.partitions().count();
    match kind {
        0..=2 => Change::Join(member(number, zone, new_weight)),
        3 if ring.members().len() > 2 => Change::Leave(name),
        4 if ring.members().len() > 2 => Change::Remove(name),
        5 => Change::Zone(name, format!("z{zone}")),
        6 => Change::Resize(if partitions < 64 { partitions * 2 } else { partitions / 2 }),
        7 => Change::Replace(name, member(number, zone, new_weight)),
        8 => Change::Replace(
            name,
            Member::new(&format!("n{number}"), &old.address, &old.zone, old.weight).unwrap(),
        ),
        _ => Change::Weight(name, new_weight),
    }
}

/// Draws the first ring, and batches of changes.
fn histories(bits: std::ops::RangeInclusive<u32>) -> impl Strategy<Value = (Ring, Vec<Vec<Draw>>)> {
    (1_usize..=6, prop::sample::select(&[1_u32, 3, 10, 100][..]), bits).prop_flat_map(
        |(zones, weight_max, bits)| {
            let nodes = prop::collection::vec((0..zones, 1..=weight_max), 1..10);
            let draw = (0_u8..12, 0_usize..100, 0..zones, 1..=weight_max);
            let batches = prop::collection::vec(prop::collection::vec(draw, 1..=2), 1..8);
            (nodes.prop_map(move |nodes| initial_ring(&nodes, 1 << bits)), batches)
        },
    )
}

/// Applies the batches in turn, and returns their plans.
fn plans(ring: &Ring, batches: &[Vec<Draw>], ns: &[u8]) -> Vec<ChangePlan> {
    // The first ring is computed greedily, and a replacement would keep its shares. So ask for a rebalance.
    let first = &ring.members()[0];
    let mut plans = vec![plan(ring, ns, &[weight(&first.name, first.weight)])];
    for (number, batch) in (100..).step_by(2).zip(batches) {
        let ring = &plans.last().unwrap().ring;
        // Two changes of the same node could contradict each other.
        let mut batch = batch.clone();
        batch.dedup_by_key(|(_, node, ..)| *node % ring.members().len());
        let changes = (number..).zip(batch).map(|(number, draw)| to_change(ring, draw, number));
        plans.push(plan(ring, ns, &changes.collect::<Vec<_>>()));
    }
    plans
}

/// Returns the most moves that are within 10 % or two partitions of the fewest.
fn tolerated_moves(fewest: usize) -> usize {
    fewest + (fewest / 10).max(2)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn shares_are_best_and_moves_are_fewest_after_any_changes(
        (ring, batches) in histories(4..=6),
        n in prop::sample::select(&[1_u8, 2, 3, 3, 3, 4, 5][..]),
    ) {
        for plan in plans(&ring, &batches, &[n]) {
            for n in 1..=5 {
                prop_assert!(Step::new(&plan.old, &plan.ring, n).spans_all_possible_zones());
            }
            let step = Step::new(&plan.old, &plan.ring, n);
            prop_assert_eq!(step.unbalanced_node(), None);
            prop_assert!(step.moves() <= tolerated_moves(step.fewest_moves()));
            prop_assert!((plan.moved_share - plan.min_moved_share).abs() < 1e-9);
        }
    }
}

/// Buckets with different N share their lists, so a single change cannot always be optimal for all of them.
#[test]
#[ignore = "second tier"]
fn buckets_with_different_n_all_get_best_shares_with_few_moves() {
    let mut runner = TestRunner::deterministic();
    for ns in [&[1, 3][..], &[2, 3], &[3, 5], &[1, 2, 3, 4, 5]] {
        let (mut moves, mut fewest) = (0, 0);
        for _ in 0..8 {
            let (ring, batches) = histories(5..=7).new_tree(&mut runner).unwrap().current();
            for plan in plans(&ring, &batches, ns) {
                for step in ns.iter().map(|n| Step::new(&plan.old, &plan.ring, *n)) {
                    assert_eq!(step.unbalanced_node(), None);
                    moves += step.moves();
                    fewest += step.fewest_moves();
                }
            }
        }
        assert!(moves <= fewest + fewest / 50, "{ns:?}: {moves} moves for {fewest}");
    }
}

fn partitions_after(plan: &ChangePlan, name: &str) -> u64 {
    plan.nodes[&MemberId::from_name(name)].after
}

/// Returns three nodes in three zones, which n4 has joined in the zone of n1.
fn grown_ring() -> Ring {
    let ring = initial_ring(&[(0, 1), (1, 1), (2, 1)], 256);
    plan(&ring, &[3], &[Change::Join(member(4, 0, 1))]).ring
}

#[test]
fn weight_has_same_effect_on_old_and_new_node() {
    for name in ["n1", "n4"] {
        let plan = plan(&grown_ring(), &[3], &[weight(name, 3)]);
        assert_eq!((partitions_after(&plan, name), plan.moves.len()), (192, 64));
    }
}

#[test]
fn bucket_on_every_node_hides_no_moves() {
    let ring = initial_ring(&[(0, 1); 5], 256);
    let leave = [Change::Leave("n5".to_owned())];
    let moves = plan(&ring, &[3], &leave).moves.len();
    assert!((153..=154).contains(&moves));
    assert_eq!(plan(&ring, &[3, 5], &leave).moves.len(), moves);
}

#[test]
fn plan_explains_weights_that_cannot_be_reached() {
    let warnings = |nodes: &[(usize, u32)], change| {
        let mut warnings = plan(&initial_ring(nodes, 256), &[3], &[change]).warnings;
        warnings.retain(|warning| warning.contains("weight"));
        warnings.concat()
    };
    assert_eq!(
        warnings(&[(0, 1); 4], weight("n1", 9)),
        "with 3 replicas, n1 gets 256 partitions, not the 576 that its weight asks for: a node holds \
         at most one replica of a partition"
    );
    assert_eq!(
        warnings(&[(0, 1), (0, 1), (1, 1), (2, 1)], weight("n1", 3)),
        "with 3 replicas, zone z0 gets 256 partitions, not the 512 that its weight asks for: the \
         replicas of a partition go to different zones"
    );
    assert_eq!(
        warnings(&[(0, 1), (1, 3), (1, 3), (1, 3), (1, 3)], weight("n2", 2)),
        "with 3 replicas, zone z0 gets 256 partitions, not the 64 that its weight asks for: every \
         zone holds a replica of each partition"
    );
    assert_eq!(warnings(&[(0, 1); 6], weight("n1", 2)), "");
}

#[test]
fn unbalanced_ring_is_rebalanced_only_on_request() {
    let [even, weighted] =
        [1, 10].map(|weight| initial_ring(&[(0, weight), (1, 1), (2, 1), (0, 1)], 256).to_bytes());
    // An encoded ring ends with its preference lists, which have two bytes for each entry.
    let lists = even.len() - 256 * 4 * 2;
    let ring = Ring::from_bytes(&[&weighted[..lists], &even[lists..]].concat()).unwrap();
    let replace = Change::Replace("n2".to_owned(), member(5, 1, 1));
    let replaced = plan(&ring, &[3], std::slice::from_ref(&replace));
    assert!(replaced.moves.iter().all(|step| step.to == MemberId::from_name("n5")));
    let warnings = replaced.warnings.concat();
    let (_, advice) = warnings.split_once("quorate ring stage weight ").unwrap();
    let (name, same) = advice.split_once(' ').unwrap();
    let rebalanced = plan(&ring, &[3], &[replace, weight(name, same.parse().unwrap())]);
    assert!((232..=233).contains(&partitions_after(&rebalanced, "n1")));
}
