//! The rules of placement: distinct nodes, distinct zones, balance, few moves, canonical bytes.

#![allow(
    clippy::unwrap_used,
    clippy::cast_precision_loss,
    reason = "a test may fail, and its counts are small"
)]

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorate_ring::{Member, MemberId, Partition, PartitionCount, Placement, Ring};

fn members(count: usize, zones: usize, weight: impl Fn(usize) -> u32) -> Vec<Member> {
    let member = |at| {
        let name = format!("n{at}");
        let zone = format!("z{}", at % zones);
        Member::new(&name, &format!("127.0.0.1:{}", 7400 + at), &zone, weight(at)).unwrap()
    };
    (0..count).map(member).collect()
}

fn equal_members(count: usize) -> Vec<Member> {
    members(count, 1, |_| 1)
}

fn initial_ring(members: Vec<Member>, q: u32) -> Ring {
    Ring::initial(members, PartitionCount::new(q).unwrap(), 7, 5).unwrap()
}

fn lists(ring: &Ring, n: usize) -> impl Iterator<Item = quorate_ring::Owners> {
    let placement = Placement::new(u8::try_from(n).unwrap_or(u8::MAX));
    (0..ring.partitions().count()).map(move |p| ring.partition_owners(Partition(p), placement))
}

fn replicas_per_weight(ring: &Ring, n: usize) -> BTreeMap<MemberId, f64> {
    let mut replicas: BTreeMap<MemberId, f64> =
        ring.members().iter().map(|m| (m.id, 0.0)).collect();
    for node in lists(ring, n).flatten() {
        *replicas.get_mut(&node).unwrap() += 1.0;
    }
    for member in ring.members() {
        *replicas.get_mut(&member.id).unwrap() /= f64::from(member.weight);
    }
    replicas
}

/// Returns the fullest node's replicas per unit of weight, divided by the mean. One replica is
/// deducted first, to allow for rounding.
fn imbalance(ring: &Ring, n: usize) -> f64 {
    let replicas = replicas_per_weight(ring, n);
    let weights: f64 = ring.members().iter().map(|m| f64::from(m.weight)).sum();
    let slots = f64::from(ring.partitions().count()) * n.min(ring.members().len()) as f64;
    let max = replicas.values().fold(0.0_f64, |a, b| a.max(*b));
    (max - 1.0) / (slots / weights)
}

/// Counts the replicas that have moved to another node, among the first `n` positions of all
/// preference lists.
fn moved_replicas(old: &Ring, new: &Ring, n: usize) -> usize {
    let pairs = lists(old, n).zip(lists(new, n));
    pairs.map(|(old, new)| new.iter().filter(|node| !old.contains(node)).count()).sum()
}

fn check_distinct(ring: &Ring) {
    let expected = ring.members().len().min(5);
    let zone = |id: &MemberId| ring.member(*id).unwrap().zone.clone();
    let zones: BTreeSet<_> = ring.members().iter().map(|m| m.zone.clone()).collect();
    for list in lists(ring, 5) {
        assert_eq!(list.iter().collect::<BTreeSet<_>>().len(), expected);
        for n in 1..=expected {
            let here: BTreeSet<_> = list[..n].iter().map(zone).collect();
            assert_eq!(here.len(), n.min(zones.len()), "zones of the first {n}");
        }
    }
}

#[test]
fn equal_weights_give_balanced_replicas_for_every_n() {
    for (count, q) in [(3, 8), (4, 64), (5, 256), (7, 256), (30, 1024), (64, 4096)] {
        let ring = initial_ring(equal_members(count), q);
        check_distinct(&ring);
        for n in 1..=5 {
            assert!(imbalance(&ring, n) <= 1.02, "{count} nodes, {q} partitions, n={n}");
        }
    }
}

#[test]
#[ignore = "second tier"]
fn ring_of_200_nodes_stays_balanced_after_leave() {
    let ring = initial_ring(equal_members(200), 65_536);
    check_distinct(&ring);
    let replicas = replicas_per_weight(&ring, 3);
    let max = replicas.values().fold(0.0_f64, |a, b| a.max(*b));
    assert!(max / (65_536.0 * 3.0 / 200.0) <= 1.02);
    let mut fewer = equal_members(200);
    fewer.remove(77);
    let next = ring.next_ring_for_members(fewer).unwrap();
    check_distinct(&next);
    let least = 65_536.0 * 5.0 / 200.0;
    assert!(moved_replicas(&ring, &next, 5) as f64 <= 1.10 * least);
    assert!(imbalance(&next, 3) <= 1.02);
}

#[test]
fn join_moves_only_fair_share_of_new_node() {
    for count in [3_usize, 5, 9, 29] {
        let ring = initial_ring(equal_members(count), 1024);
        let next = ring.next_ring_for_members(equal_members(count + 1)).unwrap();
        check_distinct(&next);
        for n in [3, 5] {
            let fair = 1024.0 * n.min(count + 1) as f64 / (count + 1) as f64;
            let grown = 1024.0 * (n.min(count + 1) - n.min(count)) as f64;
            let moved = moved_replicas(&ring, &next, n) as f64;
            assert!(moved <= 1.10 * fair.max(grown) + 1.0, "{count} nodes, n={n}: {moved}");
            assert!(imbalance(&next, n) <= 1.02, "{count} nodes, n={n}");
        }
    }
}

#[test]
fn ring_stays_balanced_over_successive_joins() {
    let mut ring = initial_ring(equal_members(3), 256);
    for count in 4..=20 {
        ring = ring.next_ring_for_members(equal_members(count)).unwrap();
        check_distinct(&ring);
        assert!(imbalance(&ring, 3) <= 1.02, "{count} nodes");
    }
}

#[test]
fn replica_counts_are_proportional_to_weights() {
    let ring = initial_ring(members(12, 1, |at| 1 + u32::try_from(at % 4).unwrap()), 1024);
    assert!(imbalance(&ring, 3) <= 1.02);
}

#[test]
fn fallbacks_list_each_non_owner_once() {
    let ring = initial_ring(equal_members(9), 64);
    for partition in (0..64).map(Partition) {
        let mut all: Vec<_> = ring.partition_owners(partition, Placement::new(3)).to_vec();
        all.extend(ring.fallbacks(partition, Placement::new(3)));
        assert_eq!(all.len(), 9);
        assert_eq!(all.into_iter().collect::<BTreeSet<_>>().len(), 9);
    }
}

#[test]
fn ring_encoding_matches_golden_hash() {
    let ring = initial_ring(equal_members(2), 8);
    let bytes = ring.to_bytes();
    assert_eq!(
        bytes.len(),
        4 + 2 + 8 + 4 + 4 + 1 + 16 + 2 + 2 * (3 + 2 + 5 + 14 + 2 + 4) + 5 + 1 + 8 * 2 * 2
    );
    assert_eq!(&bytes[..6], b"QRNG\x02\0");
    assert_eq!(ring.hash(), 0x4e61_86c2_64c9_08d5_78dc_ed4f_5ae6_f3de);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn membership_change_keeps_owners_and_zones_distinct(
        count in 1_usize..24,
        zones in 1_usize..5,
        bits in 3_u32..9,
        leaver in 0_usize..24,
        joiners in 0_usize..3,
    ) {
        let ring = initial_ring(members(count, zones, |_| 1), 1 << bits);
        check_distinct(&ring);
        let mut after = members(count + joiners, zones, |_| 1);
        if leaver < count && after.len() > 1 {
            after.remove(leaver);
        }
        let next = ring.next_ring_for_members(after.clone()).unwrap();
        prop_assert_eq!(next.clone(), ring.next_ring_for_members(after).unwrap());
        check_distinct(&next);
        for list in lists(&next, 5) {
            let distinct: BTreeSet<_> = list.iter().collect();
            prop_assert_eq!(distinct.len(), next.members().len().min(5));
        }
        prop_assert_eq!(Ring::from_bytes(&next.to_bytes()), Ok(next));
    }

    #[test]
    fn decoding_corrupt_ring_never_panics(at in 0_usize..400, flip in 1_u8..=255, cut in 0_usize..400) {
        let mut bytes = initial_ring(equal_members(5), 16).to_bytes();
        let at = at % bytes.len();
        bytes[at] ^= flip;
        let _ = Ring::from_bytes(&bytes);
        let _ = Ring::from_bytes(&bytes[..cut.min(bytes.len())]);
    }
}
