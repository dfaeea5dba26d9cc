//! Tests of rings whose nodes have several shards.

#![allow(clippy::unwrap_used, reason = "a test may fail")]

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorate_ring::{
    Change, ChangePlan, ClusterConfig, Member, MemberError, MemberId, NodeUuid, Partition,
    PartitionCount, Placement, PlanError, Ring, RingDecodeError, RingError, Shard, ShardCount,
    StagedChanges, Token,
};

const PLACEMENT: Placement = Placement::new(3);
const REPLICAS_MAX: u8 = 5;

fn node(at: usize) -> Member {
    Member::new(&format!("n{at}"), &format!("10.0.0.{at}:7400"), "z", 1).unwrap()
}

fn shards(count: u8) -> ShardCount {
    ShardCount::new(count).unwrap()
}

fn ring_of(nodes: Vec<Member>, count: u8, partitions: u32) -> Result<Ring, RingError> {
    let partitions = PartitionCount::new(partitions).unwrap();
    Ring::initial_with_shards(nodes, shards(count), partitions, 7, REPLICAS_MAX)
}

fn initial(nodes: usize, count: u8) -> ClusterConfig {
    ClusterConfig::initial(ring_of((0..nodes).map(node).collect(), count, 128).unwrap())
}

fn plan(config: &ClusterConfig, changes: &[Change]) -> Result<ChangePlan, PlanError> {
    let mut staged = StagedChanges::new(config.epoch);
    for change in changes {
        assert!(staged.stage(MemberId::new(1), change.clone()));
    }
    assert_eq!(StagedChanges::from_bytes(&staged.to_bytes()).unwrap(), staged);
    let plan = ChangePlan::new(config, &staged, PLACEMENT)?;
    let joining = staged.joining_shards(&config.ring);
    let admitted: BTreeSet<_> = joining.map(|(node, shard)| node.id_of_shard(shard)).collect();
    let mut added = plan.ring.members().iter().filter(|it| config.ring.member(it.id).is_none());
    assert!(added.all(|member| admitted.contains(&member.id)));
    Ok(plan)
}

fn begin(config: &ClusterConfig, plan: ChangePlan) -> ClusterConfig {
    plan.into_config_starting_change(config, String::new(), |_| NodeUuid::ANY)
}

fn complete(moving: &ClusterConfig) -> ClusterConfig {
    moving.switch_reads_to_new_ring(|_| NodeUuid::ANY).complete_ring_change(|_| NodeUuid::ANY)
}

fn names(config: &ClusterConfig, ids: &[MemberId]) -> Vec<String> {
    let mut names: Vec<_> = ids.iter().map(|id| config.member(*id).unwrap().name.clone()).collect();
    names.sort();
    names
}

/// Checks that all nodes are whole, and that the owners and fallbacks of each partition are its shard of
/// every node, once.
fn check_rules(ring: &Ring) {
    let count = u32::from(ring.shards().get());
    assert!(ring.node_count() > 1 || count == 1, "a sole node has one shard");
    let all =
        ring.nodes().flat_map(|node| ring.shards().iter().map(|it| node.to_shard(it).unwrap()));
    let all: BTreeMap<_, _> = all.map(|member| (member.id, member)).collect();
    assert!(all.values().eq(ring.members()));
    let by_node = ring.by_node();
    for partition in (0..ring.partitions().count()).map(Partition) {
        let token = Token::new(*ring.partitions().token_range(partition).end());
        let shard = ring.shards().shard_of_token(token);
        assert_eq!(u32::from(shard.get()), partition.0 * count / ring.partitions().count());
        let owners = ring.partition_owners(partition, PLACEMENT);
        assert_eq!(owners.len(), ring.node_count().min(3));
        let nodes = by_node.partition_owners(partition, PLACEMENT);
        assert!(nodes.iter().map(|id| all[id].id_of_shard(shard)).eq(owners.iter().copied()));
        let mut holders: Vec<_> =
            owners.into_iter().chain(ring.fallbacks(partition, PLACEMENT)).collect();
        holders.sort_unstable();
        assert!(holders.into_iter().eq(ring.nodes().map(|node| node.id_of_shard(shard))));
    }
    assert_eq!(
        usize::from(ring.effective_replicas_max()),
        ring.node_count().min(REPLICAS_MAX.into())
    );
    assert_eq!(Ring::from_bytes(&ring.to_bytes()).as_ref(), Ok(ring));
}

/// Returns how many partitions each member owns.
fn owned(ring: &Ring) -> Vec<usize> {
    let all = (0..ring.partitions().count()).map(Partition);
    let owners: Vec<_> = all.flat_map(|it| ring.partition_owners(it, PLACEMENT)).collect();
    ring.members().iter().map(|it| owners.iter().filter(|id| **id == it.id).count()).collect()
}

fn any_change() -> impl Strategy<Value = Change> {
    let name = || (0..7_usize).prop_map(|at| node(at).name);
    prop_oneof![
        2 => (0..7_usize).prop_map(|at| Change::Join(node(at))),
        1 => name().prop_map(Change::Leave),
        1 => name().prop_map(Change::Remove),
        1 => (name(), 0..7_usize).prop_map(|(old, new)| Change::Replace(old, node(new))),
        1 => (name(), 1..4_u32).prop_map(|(name, weight)| Change::Weight(name, weight)),
        1 => (name(), 0..3).prop_map(|(name, zone)| Change::Zone(name, format!("z{zone}"))),
        1 => (6..9_u32).prop_map(|bits| Change::Resize(1 << bits)),
        3 => (0..5_u8).prop_map(|bits| Change::Shards(shards(1 << bits))),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn every_change_keeps_nodes_whole_and_shards_apart(
        nodes in 1..6_usize,
        bits in 0..4_u8,
        steps in prop::collection::vec((prop::collection::vec(any_change(), 1..3), any::<bool>()), 1..6),
    ) {
        let mut config = initial(nodes, 1 << bits);
        check_rules(&config.ring);
        for (changes, is_aborted) in steps {
            let Ok(plan) = plan(&config, &changes) else { continue };
            check_rules(&plan.ring);
            prop_assert_eq!(plan.under_replicated, plan.ring.node_count() < 3);
            prop_assert!(plan.min_moved_share <= plan.moved_share);
            for id in config.members_of_either_ring() {
                let has_died = plan.dead.iter().any(|dead| dead.shares_node_with(id));
                prop_assert_eq!(plan.dead.contains(&id), has_died);
            }
            let moving = begin(&config, plan);
            let aborted = moving.abort_ring_change(|_| NodeUuid::ANY).unwrap();
            prop_assert_eq!(&aborted.ring, &config.ring);
            config = if is_aborted { aborted } else { complete(&moving) };
            prop_assert_eq!(&ClusterConfig::from_bytes(&config.to_bytes()).unwrap(), &config);
        }
    }

    #[test]
    fn joining_node_fills_all_its_shards_evenly(nodes in 3..8_usize, bits in 1..4_u8) {
        let plan = plan(&initial(nodes, 1 << bits), &[Change::Join(node(nodes))]).unwrap();
        let owned = owned(&plan.ring);
        prop_assert!(owned.iter().max().unwrap() - owned.iter().min().unwrap() <= 1, "{:?}", owned);
        prop_assert!(plan.moves.iter().all(|step| step.to.shares_node_with(node(nodes).id)));
    }

    #[test]
    fn changing_number_of_shards_moves_data_mostly_within_machines(
        nodes in 2..8_usize,
        from in 0..3_u8,
        to in 0..3_u8,
    ) {
        let config = initial(nodes, 1 << from);
        let plan = plan(&config, &[Change::Shards(shards(1 << to))]).unwrap();
        let crossing = |owners: quorate_ring::RangeOwners| {
            let is_new = |id: &MemberId| !owners.before.iter().any(|old| old.shares_node_with(*id));
            owners.gaining().filter(is_new).count()
        };
        // Rounding within the shards can call for a little rebalancing.
        prop_assert!(plan.range_owners().map(crossing).sum::<usize>() <= 3 * 128 / 20);
        prop_assert_eq!(plan.moves.is_empty(), from == to);
    }

    #[test]
    fn only_canonical_names_denote_shards(number in "[+0-9/]{0,3}") {
        let name = format!("db/{number}");
        let is_shard = (1..16).any(|it| number == it.to_string());
        prop_assert_eq!(Member::of_any_shard(&name, "h:1", "z", 1).is_ok(), is_shard);
        prop_assert_eq!(MemberId::from_name(&name).shares_node_with(MemberId::from_name("db")), is_shard);
        prop_assert!(Member::new(&name, "h:1", "z", 1).is_err());
    }
}

#[test]
fn first_shard_is_the_node_and_others_follow_its_name_and_port() {
    let config = initial(2, 4);
    assert_eq!(config.ring.member(node(1).id), Some(&node(1)));
    let third = config.ring.member(MemberId::from_name("n1/3")).unwrap();
    assert_eq!((third.node_name(), third.shard.get(), &*third.address), ("n1", 3, "10.0.0.1:7403"));
    assert_eq!(third.to_shard(Shard::FIRST), Ok(node(1)));
}

#[test]
fn no_change_applies_to_a_part_of_a_node() {
    let config = initial(4, 4);
    let config = complete(&begin(&config, plan(&config, &[Change::Shards(shards(2))]).unwrap()));
    for part in ["n1/1", "n1/3"].map(str::to_owned) {
        for change in [
            Change::Leave(part.clone()),
            Change::Remove(part.clone()),
            Change::Replace(part.clone(), node(9)),
            Change::Weight(part.clone(), 2),
            Change::Zone(part.clone(), "y".to_owned()),
        ] {
            assert_eq!(plan(&config, &[change]), Err(PlanError::NotAMember(part.clone())));
        }
    }
    let part = Member::of_any_shard("n9/1", "h:1", "z", 1).unwrap();
    let error = RingError::PartOfNode(part.name.clone());
    assert_eq!(plan(&config, &[Change::Join(part)]), Err(error.into()));

    let removal = plan(&config, &[Change::Remove("n1".to_owned())]).unwrap();
    assert_eq!(names(&config, &removal.dead), ["n1", "n1/1", "n1/2", "n1/3"]);
    assert_eq!(removal.warnings.iter().filter(|text| text.contains("is lost")).count(), 1);
}

/// The consumers of feeds must resync once as many directories have retired as a majority read may rest on.
#[test]
fn leaving_node_retires_one_directory_of_each_key() {
    let config = initial(5, 4);
    let after = |changes: &[Change]| {
        complete(&begin(&config, plan(&config, changes).unwrap())).retired_data_dir_count(None)
    };
    assert_eq!(after(&[Change::Leave("n1".to_owned())]), 1);
    assert_eq!(after(&[Change::Leave("n1".to_owned()), Change::Remove("n2".to_owned())]), 2);
    assert_eq!(after(&[Change::Shards(shards(2))]), 5);
}

#[test]
fn sole_node_has_one_shard() {
    assert_eq!(initial(1, 4), initial(1, 1));
    assert_eq!(
        plan(&initial(1, 1), &[Change::Shards(shards(2))]),
        Err(PlanError::ShardsOfSoleNode)
    );
    let shrunk = plan(&initial(2, 4), &[Change::Remove("n1".to_owned())]).unwrap();
    assert_eq!(shrunk.ring.members(), [node(0)]);
}

#[test]
fn replica_counts_are_limited_by_nodes() {
    let change = Change::Bucket("default".to_owned(), quorate_ring::Target::Replicas(4));
    let error = plan(&initial(3, 4), &[change]).unwrap_err();
    assert_eq!(error.to_string(), "the ring has 3 nodes, too few for 4 replicas");
}

#[test]
fn shards_need_partitions_ports_and_room_among_the_members() {
    let error = ring_of(vec![node(0), node(1)], 16, 64).unwrap_err();
    assert_eq!(error.to_string(), "16 shards need at least 128 partitions");
    let high = Member::new("high", "h:65535", "z", 1).unwrap();
    let error = MemberError::Address("h:65536".to_owned());
    assert_eq!(ring_of(vec![node(0), high], 2, 64), Err(error.into()));
    assert_eq!(
        ring_of((0..63).map(node).collect(), 16, 128),
        Err(RingError::TooManyMembers(1_008))
    );
}

#[test]
fn decoder_rejects_partial_nodes_and_lists_of_another_shard() {
    let ring = initial(2, 2).ring;
    let bytes = ring.to_bytes();
    // A node's shards are adjacent, so this replaces the last owner with another shard of its node.
    let mut misplaced = bytes.clone();
    misplaced[bytes.len() - 2] ^= 1;
    assert_eq!(Ring::from_bytes(&misplaced), Err(RingDecodeError::Corrupt));

    let find = |text: &[u8]| bytes.windows(text.len()).position(|it| it == text).unwrap();
    let mut other_zone = bytes.clone();
    other_zone[find(b"10.0.0.1:7401") + b"10.0.0.1:7401\x04main\x01".len()] = b'y';
    assert_eq!(Ring::from_bytes(&other_zone), Err(RingDecodeError::Corrupt));
}
