//! Tests of multi-site rings and of placement changes.

#![allow(clippy::unwrap_used, reason = "a test may fail")]

use proptest::prelude::*;
use quorate_ring::{
    BucketPlacements, Change, ChangePlan, ClusterConfig, Member, MemberId, NodeUuid, Partition,
    PartitionCount, Placement, Ring, StagedChanges, Target, Token,
};

fn member(site: &str, at: usize) -> Member {
    let member = Member::new(&format!("{site}{at}"), "127.0.0.1:1", &format!("z{}", at % 3), 1);
    member.unwrap().with_site(site).unwrap()
}

fn initial_config(sites: &[(&str, usize)]) -> ClusterConfig {
    let members = sites.iter().flat_map(|(site, count)| (0..*count).map(|at| member(site, at)));
    ClusterConfig::initial(
        Ring::initial(members.collect(), PartitionCount::new(32).unwrap(), 7, 5).unwrap(),
    )
}

fn plan(
    config: &ClusterConfig,
    buckets: &[(&str, Placement)],
    changes: &[Change],
) -> Result<ChangePlan, String> {
    let mut staged = StagedChanges::new(config.epoch);
    for change in changes {
        staged.stage(MemberId::new(1), change.clone());
    }
    assert_eq!(StagedChanges::from_bytes(&staged.to_bytes()).unwrap(), staged);
    let buckets = buckets.iter().map(|(name, id)| ((*name).to_owned(), *id));
    ChangePlan::new(config, &staged, BucketPlacements(buckets.collect()))
        .map_err(|error| error.to_string())
}

fn placement(name: &str, counts: &str) -> Change {
    Change::Placement(name.to_owned(), counts.parse().unwrap())
}

fn counts(ring: &Ring, placement: Placement) -> Vec<(&str, u8)> {
    ring.replicas_per_site(placement).collect()
}

proptest! {
    #[test]
    fn join_in_one_site_moves_no_replicas_in_other_sites(eu in 1..8_usize, us in 1..8_usize) {
        let config = initial_config(&[("eu", eu), ("us", us)]);
        let default = config.ring.placement_by_name("default").unwrap();
        let plan = plan(&config, &[("b", default)], &[Change::Join(member("us", us))]).unwrap();
        prop_assert_eq!(&Ring::from_bytes(&plan.ring.to_bytes()).unwrap(), &plan.ring);
        for partition in (0..32).map(Partition) {
            prop_assert_eq!(
                plan.ring.preference_list("eu", partition, 5),
                config.ring.preference_list("eu", partition, 5)
            );
            for (owners, nodes) in config.ring.partition_owners_by_site(partition, default).zip([eu, us]) {
                let fallbacks = config.ring.fallbacks_in_site(partition, owners);
                let all: Vec<_> = owners.nodes.iter().copied().chain(fallbacks).collect();
                prop_assert_eq!((owners.nodes.len(), all.len()), (nodes.min(3), nodes));
                prop_assert!(all.iter().all(|node| config.ring.member(*node).unwrap().site == owners.site));
            }
        }
    }
}

#[test]
fn bucket_with_changed_n_gets_own_placement_id_in_both_rings() {
    let config = initial_config(&[("eu", 5)]);
    let three = Placement::new(3);
    let wider = Change::Bucket("a".to_owned(), Target::Replicas(5));
    let first = plan(&config, &[("a", three), ("b", three)], &[wider]).unwrap();
    let own = first.buckets.0["a"];
    assert_eq!((first.buckets.0["b"], first.moves.len()), (three, 2 * 32));
    assert_eq!(
        (counts(&first.old, own), counts(&first.ring, own)),
        (vec![("eu", 3)], vec![("eu", 5)])
    );
    let moving = first.into_config_starting_change(&config, String::new(), |_| NodeUuid::ANY);
    assert!(moving.may_change_token_owners(Token::new(0)));
    assert_eq!(
        counts(&moving.abort_ring_change(|_| NodeUuid::ANY).unwrap().ring, own),
        [("eu", 3)]
    );

    // The bucket no longer shares its placement id, so further changes keep that id.
    let stable =
        moving.switch_reads_to_new_ring(|_| NodeUuid::ANY).complete_ring_change(|_| NodeUuid::ANY);
    let narrower = Change::Bucket("a".to_owned(), Target::Replicas(2));
    let second = plan(&stable, &[("a", own), ("b", three)], &[narrower]).unwrap();
    assert_eq!((second.buckets.0["a"], counts(&second.ring, own)), (own, vec![("eu", 2)]));
}

#[test]
fn bucket_move_to_populated_site_moves_all_replicas() {
    let config = initial_config(&[("eu", 3), ("us", 3)]);
    let three = Placement::new(3);
    let spread = [
        placement("world", "eu=3,us=3"),
        Change::Bucket("b".to_owned(), Target::Placement("world".to_owned())),
    ];
    let spread = plan(&config, &[("a", three), ("b", three)], &spread).unwrap();
    let world = spread.buckets.0["b"];
    let any = |_| NodeUuid::ANY;
    let config = spread
        .into_config_starting_change(&config, String::new(), any)
        .switch_reads_to_new_ring(any)
        .complete_ring_change(any);
    let changes = [
        placement("america", "us=3"),
        Change::Bucket("a".to_owned(), Target::Placement("america".to_owned())),
    ];
    let moved = plan(&config, &[("a", three), ("b", world)], &changes).unwrap();
    let site = |node| moved.ring.member(node).unwrap().site.as_str();
    assert_eq!(moved.moves.len(), 3 * 32);
    assert!(moved.moves.iter().all(|step| (site(step.from), site(step.to)) == ("eu", "us")));
    assert!((moved.moved_share - moved.min_moved_share).abs() < 1e-9);
}

#[test]
fn site_can_be_added_and_removed_with_placement_change() {
    let config = initial_config(&[("eu", 3)]);
    let three = Placement::new(3);
    let mut changes: Vec<_> = (0..3).map(|at| Change::Join(member("us", at))).collect();
    changes.push(placement("world", "eu=3,us=3"));
    changes.extend(
        ["a", "b"]
            .map(|name| Change::Bucket(name.to_owned(), Target::Placement("world".to_owned()))),
    );
    let added = plan(&config, &[("a", three), ("b", three), ("home", three)], &changes).unwrap();
    let world = added.buckets.0["a"];
    assert_eq!((added.buckets.0["b"], added.moves.len()), (world, 3 * 32));
    let stable = added.into_config_starting_change(&config, String::new(), |_| NodeUuid::ANY);
    let stable =
        stable.switch_reads_to_new_ring(|_| NodeUuid::ANY).complete_ring_change(|_| NodeUuid::ANY);

    let leave = |site| (0..3).map(move |at| Change::Leave(format!("{site}{at}")));
    let buckets = [("a", world), ("home", three)];
    let mut changes: Vec<_> = leave("us").collect();
    assert!(
        plan(&stable, &buckets, &changes).unwrap_err().contains("site us would have no member")
    );
    let without_home: Vec<_> = leave("eu").chain([placement("world", "us=3")]).collect();
    assert!(plan(&stable, &buckets, &without_home).unwrap_err().contains("bucket \"home\""));
    changes.push(placement("world", "eu=3"));
    let removed = plan(&stable, &buckets, &changes).unwrap().into_config_starting_change(
        &stable,
        String::new(),
        |_| NodeUuid::ANY,
    );
    let switched = removed.switch_reads_to_new_ring(|_| NodeUuid::ANY);
    assert_eq!(switched.history["us"].vacated_epoch, switched.epoch);
    assert_eq!(
        (switched.retired_data_dir_count(Some("us")), switched.retired_data_dir_count(Some("eu"))),
        (3, 0)
    );
    assert_eq!(ClusterConfig::from_bytes(&switched.to_bytes()).unwrap(), switched);
}

#[test]
fn invalid_placement_is_rejected_with_reason() {
    let config = initial_config(&[("eu", 6), ("us", 2)]);
    let default = config.ring.placement_by_name("default").unwrap();
    let bucket = |target| Change::Bucket("b".to_owned(), target);
    for (change, reason) in [
        (placement("p", "eu=3,asia=3"), "no member is in site \"asia\""),
        (placement("p", "us=3"), "site us has 2 nodes"),
        (placement("p", "eu=6"), "replicas_max"),
        (placement("no name", "eu=3"), "is not a valid name"),
        (bucket(Target::Replicas(3)), "not an n"),
        (bucket(Target::Placement("p".to_owned())), "no placement"),
        (Change::Replace("eu0".to_owned(), member("us", 9)), "a join and a leave"),
    ] {
        let error = plan(&config, &[("b", default)], &[change]).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    for text in ["", "eu", "eu=0", "eu=3,eu=1", "eu=3,", "e u=1", "eu=200"] {
        assert!(text.parse::<quorate_ring::SiteCounts>().is_err(), "{text}");
    }
}
