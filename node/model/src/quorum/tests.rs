//! Example and property tests of quorums.

use proptest::prelude::*;

use super::*;

/// Returns a membership test for `set`, in which bit i stands for node i.
fn in_set(set: u8) -> impl Fn(MemberId) -> bool {
    move |node| set >> node.get() & 1 == 1
}

fn nodes(set: u8) -> Nodes {
    let all = (0..8).map(MemberId::new);
    all.filter(|node| in_set(set)(*node)).collect()
}

fn quorum(threshold: Threshold, owners: u8, second: u8) -> Quorum {
    let [first, second] = [owners, second].map(|set| Quorum::requiring_all(nodes(set)));
    first.joint_quorum_with(second).with_threshold(threshold)
}

fn any_quorum() -> impl Strategy<Value = Quorum> {
    let threshold = prop_oneof![
        (1..=8_u8, 0..=8_u8)
            .prop_map(|(total, primaries)| Threshold::from_counts(total, primaries)),
        Just(Threshold::Majority),
        Just(Threshold::Half),
        Just(Threshold::All),
    ];
    let second = prop_oneof![Just(0), any::<u8>()];
    (threshold, 1..=u8::MAX, second).prop_map(|(t, owners, second)| quorum(t, owners, second))
}

/// True if no set of nodes meets `a` while the remaining nodes meet `b`.
fn overlap(a: &Quorum, b: &Quorum) -> bool {
    !(0..=u8::MAX).any(|set| a.is_met(in_set(set)) && b.is_met(in_set(!set)))
}

#[test]
fn change_of_n_scales_w_of_bucket_but_not_w_of_request() {
    let nodes: Nodes = (0..8).map(MemberId::new).collect();
    let bucket = BucketInfo { n: 3, w: 2, ..BucketInfo::default() };
    for (request_w, needed) in [(None, 3), (Some(2), 2)] {
        let threshold = Threshold::for_write(&bucket, request_w, None);
        let old = Quorum::from_voter_groups(threshold, [(&nodes[..3], 3)]);
        let joint = old.joint_quorum_with(Quorum::from_voter_groups(threshold, [(&nodes[3..], 5)]));
        assert_eq!(joint.votes_missing(|node| node.get() < 3), needed);
    }
}

proptest! {
    #[test]
    fn read_and_write_quorums_overlap_when_n_changes(
        n in 1..=7_u8, new_n in 1..=7_u8, picks in any::<[u8; 4]>(),
    ) {
        let [r, w, pr, pw] = picks.map(|pick| 1 + pick % n);
        let old = BucketInfo { n, r, w, pr, pw, ..BucketInfo::default() };
        let mut new = old.clone();
        QuorumSettings::from_bucket(&old).scaled_to_replicas(new_n).apply_to_bucket(&mut new);
        prop_assert!(r + w <= n || new.r + new.w > new_n);
        prop_assert!([new.r, new.w, new.pr, new.pw].iter().all(|quorum| *quorum <= new_n));
        for (replicas, writer) in (1..=new_n).flat_map(|count| [(count, &old), (count, &new)]) {
            let owners = usize::from(replicas);
            let read = Threshold::default_for_reads(&new).for_replica_count(replicas);
            let write = Threshold::default_for_writes(writer).for_replica_count(replicas);
            let overlaps = read.votes_needed(owners) + write.votes_needed(owners) > owners;
            prop_assert!(r.max(pr) + w.max(pw) <= n || overlaps);
            let votes = read.primary_votes_needed(owners) + write.primary_votes_needed(owners);
            prop_assert!(pr + pw <= n || votes > owners);
        }
    }

    #[test]
    fn joint_write_quorum_overlaps_reads_of_both_rings(
        old in 1..=u8::MAX, new in 1..=u8::MAX, spare in 0..3_u8, pick in any::<u8>(),
    ) {
        // `old` and `new` are bit sets of owners. The replication factor n may exceed the size of either.
        let n = u8::try_from(old.count_ones().max(new.count_ones())).unwrap() + spare;
        let w = 1 + pick % n;
        let write = Threshold::from_counts(w, 0);
        for (write, read) in [
            (write, Threshold::from_counts(n + 1 - w, 0)),
            (write, write.overlapping_read_threshold().for_replica_count(n)),
            (Threshold::Majority, write.overlapping_read_threshold().for_replica_count(n)),
            (Threshold::Majority, Threshold::Majority),
            (Threshold::Half, Threshold::Majority),
        ] {
            for ring in [old, new] {
                prop_assert!(overlap(&quorum(write, old, new), &quorum(read, ring, 0)));
            }
        }
    }

    #[test]
    fn quorum_overlaps_itself_iff_majority(quorum in any_quorum()) {
        let quorum = quorum.for_read_ring_only();
        prop_assert_eq!(quorum.is_majority(), overlap(&quorum, &quorum));
    }

    #[test]
    fn quorum_stays_met_with_more_votes(quorum in any_quorum(), sets in any::<[u8; 4]>()) {
        let [agreed, more, covered, more_covered] = sets;
        let few = nodes(covered);
        let many = nodes(covered | more_covered);
        for (few, many) in [
            (SloppyFallbacks::Replacing(&few), SloppyFallbacks::Replacing(&many)),
            (SloppyFallbacks::Spare(&few), SloppyFallbacks::Spare(&many)),
        ] {
            let was_met = quorum.is_met_with_fallbacks(in_set(agreed), few);
            prop_assert!(!was_met || quorum.is_met_with_fallbacks(in_set(agreed | more), many));
        }
        prop_assert!(quorum.is_met(in_set(u8::MAX)) && !quorum.is_met(in_set(0)));
    }

    #[test]
    fn quorum_methods_agree_with_is_met(quorum in any_quorum(), agreed in any::<u8>()) {
        let is_met = quorum.is_met(in_set(agreed));
        prop_assert_eq!(quorum.votes_missing(in_set(agreed)) == 0, is_met);
        prop_assert_eq!(quorum.can_be_met(in_set(!agreed)), is_met);
        prop_assert!(quorum.fallbacks_needed(in_set(agreed)) <= quorum.votes_missing(in_set(agreed)));
        let chosen = quorum.shortest_prefix_with_quorum(nodes(agreed));
        prop_assert_eq!(quorum.is_met(|node| chosen.contains(&node)), is_met);
        let all = quorum.with_threshold(Threshold::All).is_met(in_set(agreed));
        prop_assert_eq!(quorum.missing_voters(in_set(agreed)).next().is_none(), all);
    }

    #[test]
    fn quorum_ignores_non_owners_and_duplicate_votes(
        quorum in any_quorum(), agreed in any::<u8>(),
    ) {
        let of_voters = quorum.is_met(|node| quorum.has_voter(node) && in_set(agreed)(node));
        let twice = quorum.is_met_with_fallbacks(in_set(agreed), SloppyFallbacks::Replacing(&nodes(agreed)));
        prop_assert_eq!(twice, of_voters);
    }
}

#[test]
fn fallbacks_count_towards_w_but_not_pw() {
    let two = nodes(0b110);
    for usable_fallbacks in [SloppyFallbacks::Replacing(&two), SloppyFallbacks::Spare(&two)] {
        let short = |threshold| {
            let quorum = quorum(threshold, 0b111, 0);
            let shortfall = quorum.shortfall(in_set(0b001), usable_fallbacks);
            shortfall.map(|short| (short.needed, short.of_primaries))
        };
        assert_eq!(short(Threshold::from_counts(3, 1)), None);
        assert_eq!(short(Threshold::from_counts(3, 2)), Some((2, true)));
        assert_eq!(short(Threshold::Majority), Some((2, true)));
    }
}

#[test]
fn quorum_during_ring_change_is_capped_at_replica_count_of_each_ring() {
    let growing = quorum(Threshold::from_counts(2, 0), 0b001, 0b111);
    let shortfall = growing.shortfall(in_set(0b001), SloppyFallbacks::NONE).unwrap();
    assert_eq!((shortfall.owners.len(), shortfall.needed), (3, 2));
    assert!(growing.is_met(in_set(0b011)) && !growing.is_met(in_set(0b110)));
    assert_eq!(growing.count_primary_votes(in_set(0b011)), 2);
    assert_eq!(growing.voters().count(), 3);
}

#[test]
fn quorum_without_owners_is_never_met() {
    for threshold in [Threshold::from_counts(2, 0), Threshold::Half, Threshold::All] {
        assert!(!quorum(threshold, 0, 0).is_met(in_set(u8::MAX)));
    }
}
