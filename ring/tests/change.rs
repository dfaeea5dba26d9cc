//! Tests of staged changes, ring change plans and cluster configurations.

#![allow(clippy::unwrap_used, reason = "a test may fail")]

use proptest::prelude::*;
use quorate_ring::{
    Change, ChangePlan, ClusterConfig, ConfigVoter, Member, MemberId, NodeUuid, PartitionCount,
    Phase, Placement, PlanError, Ring, RingEpoch, StagedChanges, Token,
};

const ME: MemberId = MemberId::new(1);

fn member(at: usize) -> Member {
    let address = format!("127.0.0.1:{}", 7400 + at);
    Member::new(&format!("n{at}"), &address, "z", 1).unwrap()
}

fn initial_config(count: usize, q: u32) -> ClusterConfig {
    let members = (0..count).map(member).collect();
    let ring = Ring::initial(members, PartitionCount::new(q).unwrap(), 7, 5);
    ClusterConfig::initial(ring.unwrap())
}

fn staged(config: &ClusterConfig, changes: impl IntoIterator<Item = Change>) -> StagedChanges {
    let mut staged = StagedChanges::new(config.epoch);
    for change in changes {
        assert!(staged.stage(ME, change));
    }
    staged
}

fn uuid(node: MemberId) -> NodeUuid {
    NodeUuid::new(u128::from(node.get()))
}

#[test]
fn join_moves_close_to_minimum_number_of_replicas() {
    for count in [5, 8, 20] {
        let config = initial_config(count, 256);
        let staged = staged(&config, [Change::Join(member(count))]);
        let plan = ChangePlan::new(&config, &staged, Placement::new(3)).unwrap();
        assert!(plan.moved_share <= 1.10 * plan.min_moved_share, "{count}");
        assert!(plan.moves.iter().all(|step| step.to == member(count).id));
        let again = ChangePlan::new(&config, &staged, Placement::new(3)).unwrap();
        assert_eq!(plan.digest, again.digest);
    }
}

#[test]
fn zone_and_weight_changes_respread_replicas_across_zones() {
    let config = initial_config(6, 64);
    let zone = |at: usize, zone: &str| Change::Zone(format!("n{at}"), zone.to_owned());
    let changes = [zone(0, "a"), zone(1, "a"), zone(2, "b"), zone(3, "b")];
    let weight = Change::Weight("n5".to_owned(), 2);
    let all = staged(&config, changes.into_iter().chain([weight]));
    assert_eq!(StagedChanges::from_bytes(&all.to_bytes()).unwrap(), all);
    let plan = ChangePlan::new(&config, &all, Placement::new(3)).unwrap();
    let reweighted = plan.ring.member(MemberId::from_name("n5")).unwrap();
    assert_eq!((reweighted.zone.as_str(), reweighted.weight), ("z", 2));
    for p in (0..64).map(quorate_ring::Partition) {
        let owners = plan.ring.partition_owners(p, Placement::new(3));
        let zones = owners.iter().map(|id| plan.ring.member(*id).unwrap().zone.as_str());
        assert_eq!(zones.collect::<std::collections::BTreeSet<_>>().len(), 3);
    }
    let invalid = staged(&config, [zone(0, "no zone")]);
    assert!(matches!(
        ChangePlan::new(&config, &invalid, Placement::new(3)),
        Err(PlanError::InvalidSetting(_))
    ));
}

#[test]
fn replacement_node_takes_over_only_replaced_nodes_replicas() {
    let config = initial_config(6, 64);
    let change = Change::Replace("n2".to_owned(), member(9));
    let plan = ChangePlan::new(&config, &staged(&config, [change]), Placement::new(3)).unwrap();
    let gone = MemberId::from_name("n2");
    assert!(plan.moves.iter().all(|step| step.from == gone && step.to == member(9).id));
    assert_eq!(plan.nodes[&gone].before, plan.nodes[&member(9).id].after);
}

#[test]
fn doubling_partition_count_moves_no_replicas() {
    let config = initial_config(5, 64);
    let plan = ChangePlan::new(&config, &staged(&config, [Change::Resize(128)]), Placement::new(3))
        .unwrap();
    assert!(plan.moves.is_empty());
    let invalid =
        ChangePlan::new(&config, &staged(&config, [Change::Resize(512)]), Placement::new(3));
    assert_eq!(invalid, Err(PlanError::Partitions(512)));
    let moving = config.begin_ring_change(plan.ring, Vec::new(), String::new(), uuid);
    for token in (0..1000).map(|at| Token::new(u64::MAX / 1000 * at)) {
        assert!(!moving.may_change_token_owners(token));
    }
}

#[test]
fn plan_rejects_invalid_or_empty_staged_changes() {
    let config = initial_config(3, 8);
    let plan = |change| ChangePlan::new(&config, &staged(&config, [change]), Placement::new(3));
    let unknown = Change::Leave("n7".to_owned());
    assert_eq!(plan(unknown), Err(PlanError::NotAMember("n7".to_owned())));
    assert_eq!(plan(Change::Join(member(1))), Err(PlanError::AlreadyMember("n1".to_owned())));
    let nothing = ChangePlan::new(&config, &StagedChanges::new(config.epoch), Placement::new(3));
    assert_eq!(nothing, Err(PlanError::NothingStaged));
    let stale = StagedChanges::new(RingEpoch::new(9));
    assert_eq!(ChangePlan::new(&config, &stale, Placement::new(3)), Err(PlanError::NothingStaged));
}

#[test]
fn plan_rejects_dead_node_as_replacement() {
    let config = initial_config(4, 8);
    let changes = [Change::Remove("n1".to_owned()), Change::Replace("n3".to_owned(), member(1))];
    let plan = ChangePlan::new(&config, &staged(&config, changes), Placement::new(3));
    assert_eq!(plan, Err(PlanError::DeadMember("n1".to_owned())));
}

#[test]
fn retry_of_aborted_ring_change_is_another_change() {
    let stable = initial_config(4, 64).with_buckets(Vec::new(), String::new());
    let next = stable.ring.next_ring_for_members((0..5).map(member).collect()).unwrap();
    let begin =
        |from: &ClusterConfig| from.begin_ring_change(next.clone(), Vec::new(), "x".into(), uuid);
    let first = begin(&stable);
    let second = begin(&first.abort_ring_change(uuid).unwrap());
    assert!(first.is_same_ring_change(&first.with_suspended_members(&[], String::new())));
    assert!(!first.is_same_ring_change(&second));
    // Release 0.5.0 stores the ring as it was planned.
    let [first, second] = [first, second].map(|it| ClusterConfig { ring: next.clone(), ..it });
    assert!(!first.is_same_ring_change(&second));
}

#[test]
fn ring_change_phases_chain_hashes_and_switch_read_ring() {
    let stable = initial_config(4, 64);
    let next = stable.ring.next_ring_for_members((0..5).map(member).collect()).unwrap();
    let moving = stable.begin_ring_change(next.clone(), Vec::new(), "join n4".to_owned(), uuid);
    let switched = moving.switch_reads_to_new_ring(uuid);
    let settled = switched.complete_ring_change(uuid);
    let aborted = moving.abort_ring_change(uuid).unwrap();
    assert_eq!(moving.previous_hash, stable.hash());
    assert_eq!(settled.previous_hash, switched.hash());
    assert_eq!(settled.epoch, RingEpoch::new(4));
    assert_eq!(moving.ring_for_reads(), stable.ring.with_epoch(moving.epoch));
    assert_eq!(moving.write_only_ring(), Some(next.with_epoch(moving.epoch)));
    assert_eq!(switched.ring_for_reads(), next.with_epoch(switched.epoch));
    assert_eq!(aborted.ring, stable.ring);
    assert_eq!(switched.abort_ring_change(uuid), None);
    assert_eq!(settled.phase, Phase::Stable);
    for config in [&stable, &moving, &switched, &settled, &aborted] {
        assert_eq!(ClusterConfig::from_bytes(&config.to_bytes()).as_ref(), Ok(config));
    }
    let tokens = (0..64).map(|at| Token::new(u64::MAX / 64 * at));
    for token in tokens {
        let moves = moving.may_change_token_owners(token);
        assert_eq!(moving.accepts_request_epoch(stable.epoch, token), !moves);
        assert_eq!(settled.accepts_request_epoch(switched.epoch, token), !moves);
        assert!(moving.accepts_request_epoch(moving.epoch, token));
    }
}

#[test]
fn bucket_catalogue_survives_ring_changes() {
    let stable = initial_config(4, 64);
    let defined = stable.with_buckets(b"buckets".to_vec(), "bucket b: create".to_owned());
    assert_eq!((defined.previous_hash, defined.phase), (stable.hash(), Phase::Stable));
    assert_eq!(defined.ring, stable.ring);
    assert!(defined.accepts_request_epoch(stable.epoch, Token::new(7)), "no data moves");
    let next = stable.ring.next_ring_for_members((0..5).map(member).collect()).unwrap();
    let moving = defined.begin_ring_change(next, Vec::new(), "join n4".to_owned(), uuid);
    let aborted = moving.abort_ring_change(uuid).unwrap();
    for config in [&moving.switch_reads_to_new_ring(uuid).complete_ring_change(uuid), &aborted] {
        assert_eq!(config.buckets, b"buckets");
        assert_eq!(ClusterConfig::from_bytes(&config.to_bytes()).as_ref(), Ok(config));
    }
    assert_ne!(
        stable.with_buckets(b"others".to_vec(), defined.note.clone()).hash(),
        defined.hash()
    );
}

#[test]
fn member_votes_only_with_data_dir_recorded_in_config() {
    let stable = initial_config(3, 8);
    let node = member(0).id;
    let other = NodeUuid::new(99);
    assert!(stable.may_vote_on_next_config(node, other));
    let moving = stable.begin_ring_change(stable.ring.clone(), Vec::new(), String::new(), uuid);
    assert!(moving.may_vote_on_next_config(node, other), "no directory is registered yet");
    let moving = with_directories(&stable).begin_ring_change(
        stable.ring.clone(),
        Vec::new(),
        String::new(),
        |_| other,
    );
    assert!(moving.may_vote_on_next_config(node, uuid(node)));
    assert!(
        !moving.may_vote_on_next_config(node, other),
        "a ring change keeps the registered directory"
    );
    assert!(!moving.may_vote_on_next_config(member(5).id, other));
}

#[test]
fn joining_and_leaving_members_stay_acceptors_during_ring_change() {
    let stable = with_directories(&initial_config(4, 8));
    let next = stable.ring.next_ring_for_members((2..5).map(member).collect()).unwrap();
    let [dead, leaves, joins] = [0, 1, 4].map(|number| member(number).id);
    let moving = stable.begin_ring_change(next, vec![dead], String::new(), uuid);
    let switched = moving.switch_reads_to_new_ring(|_| NodeUuid::new(99));
    assert_eq!(moving.voter_data_dir_id(joins), None, "it is not a voter yet");
    assert_eq!(switched.voter_data_dir_id(joins), Some(uuid(joins)));
    assert_eq!(switched.voter_data_dir_id(leaves), None);
    for config in [&moving, &switched] {
        let named = [dead, leaves, joins].map(|node| config.paxos_acceptor_data_dir_id(node));
        assert_eq!(named, [None, Some(uuid(leaves)), Some(uuid(joins))]);
        assert_eq!(&ClusterConfig::from_bytes(&config.to_bytes()).unwrap(), config);
    }
}

#[test]
fn aborted_removal_does_not_register_a_replaced_directory() {
    let named = with_directories(&initial_config(4, 8));
    let dead = member(0).id;
    for stable in [named.with_suspended_members(&[dead], String::new()), named] {
        let next = stable.ring.next_ring_for_members((1..4).map(member).collect()).unwrap();
        let moving = stable.begin_ring_change(next, vec![dead], String::new(), uuid);
        let aborted = moving.abort_ring_change(|_| NodeUuid::new(99)).unwrap();
        assert_eq!(aborted.voters, stable.voters);
    }
}

fn with_directories(config: &ClusterConfig) -> ClusterConfig {
    let voters = config.voters.iter().map(|voter| ConfigVoter { uuid: uuid(voter.node), ..*voter });
    config.with_data_dir_ids(&voters.collect::<Vec<_>>(), "named".to_owned())
}

#[test]
fn rebuilding_member_cannot_vote_until_config_records_its_new_data_dir() {
    let stable = with_directories(&initial_config(3, 8));
    let node = member(0).id;
    let other = NodeUuid::new(99);
    let suspending = stable.with_suspended_members(&[node], "n0 is being rebuilt".to_owned());
    assert!(
        suspending.is_suspended_for_rebuild(node)
            && !suspending.is_suspended_for_rebuild(member(1).id)
    );
    assert!(
        !suspending.may_vote_on_next_config(node, uuid(node))
            && !suspending.may_vote_on_next_config(node, other)
    );
    // Once a member is marked for a rebuild, requests from earlier epochs must be rejected: their
    // quorums may include writes that this member has lost.
    let token = Token::new(7);
    assert!(
        !suspending.accepts_request_epoch(stable.epoch, token)
            && suspending.fences_older_epochs(token)
    );
    let next = stable.ring.next_ring_for_members((0..4).map(member).collect()).unwrap();
    let moving = suspending.begin_ring_change(next, Vec::new(), String::new(), |_| other);
    let settled = moving.switch_reads_to_new_ring(|_| other).complete_ring_change(|_| other);
    assert!(settled.is_suspended_for_rebuild(node), "a ring change does not end a suspension");
    assert_eq!(
        settled.voter_data_dir_id(member(3).id),
        Some(other),
        "the new member's directory is registered"
    );
    let uuid = other;
    let again =
        settled.with_data_dir_ids(&[ConfigVoter { node, uuid }], "n0 has been rebuilt".to_owned());
    assert!(again.may_vote_on_next_config(node, other));
    assert!(
        again.accepts_request_epoch(settled.epoch, token) || again.may_change_token_owners(token)
    );
    assert_eq!(ClusterConfig::from_bytes(&again.to_bytes()), Ok(again));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn staged_changes_converge_in_any_merge_order(
        left in prop::collection::vec((0_usize..4, 0_u64..3), 0..6),
        right in prop::collection::vec((0_usize..4, 0_u64..3), 0..6),
    ) {
        let make = |list: &[(usize, u64)]| {
            let mut staged = StagedChanges::new(RingEpoch::new(1));
            for (at, by) in list {
                let by = MemberId::new(*by);
                match by.get() {
                    0 => staged.clear(by),
                    1 => drop(staged.stage(by, Change::Leave(format!("n{at}")))),
                    _ => drop(staged.stage(by, Change::Weight(format!("n{at}"), 2))),
                }
            }
            staged
        };
        // Stage the second set under other node ids, so that no two entries have the same Lamport timestamp.
        let one = make(&left);
        let two = {
            let mut two = StagedChanges::new(RingEpoch::new(1));
            for (at, by) in &right {
                two.stage(MemberId::new(10 + by), Change::Leave(format!("n{at}")));
            }
            two
        };
        let mut ab = one.clone();
        let mut ba = two.clone();
        ab.merge(&two);
        ba.merge(&one);
        prop_assert_eq!(&ab, &ba);
        prop_assert!(!ab.merge(&ba));
        prop_assert_eq!(StagedChanges::from_bytes(&ab.to_bytes()), Ok(ab));
    }

    #[test]
    fn decoding_corrupt_cluster_config_never_panics(
        at in 0_usize..2000, flip in 1_u8..=255, cut in 0_usize..2000
    ) {
        let stable = initial_config(3, 8);
        let next = stable.ring.next_ring_for_members((0..4).map(member).collect()).unwrap();
        let mut bytes = stable.begin_ring_change(next, Vec::new(), "x".to_owned(), uuid).to_bytes();
        let at = at % bytes.len();
        bytes[at] ^= flip;
        let _ = ClusterConfig::from_bytes(&bytes);
        let _ = ClusterConfig::from_bytes(&bytes[..cut.min(bytes.len())]);
        let _ = StagedChanges::from_bytes(&bytes);
    }
}
