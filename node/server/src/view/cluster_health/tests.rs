//! Tests of the health model.

use quorate_ring::{ClusterVersion, Member, PartitionCount};
use quorate_wire::Mode;

use super::*;

/// Assesses a ring of `members` nodes, of which the first `up` respond.
fn assess(members: u8, up: u8) -> ClusterHealth {
    assess_with(members, up, |_| {})
}

/// Like `assess`, but lets `change` modify the status after the ring has been built from it.
fn assess_with(members: u8, up: u8, change: impl FnOnce(&mut ClusterStatus)) -> ClusterHealth {
    let row = |at: u8| NodeStatus {
        name: format!("n{at}"),
        state: if at <= up { NodeState::Up } else { NodeState::Down },
        version: (at <= up).then(String::new),
        ..NodeStatus::default()
    };
    let mut status = ClusterStatus {
        nodes: (1..=members).map(row).collect(),
        cluster_version: ClusterVersion::NEWEST,
        ..ClusterStatus::default()
    };
    let member = |node: &NodeStatus| Member::new(&node.name, "127.0.0.1:1", "z", 1).unwrap();
    let members = status.nodes.iter().map(member).collect();
    let ring = Ring::initial(members, PartitionCount::new(64).unwrap(), 1, 3).unwrap();
    let bucket = |name: &str, mode, sorted| BucketInfo {
        name: name.to_owned(),
        n: 3,
        r: 2,
        w: 2,
        sloppy: true,
        mode,
        sorted,
        ..BucketInfo::default()
    };
    let buckets = [bucket("carts", Mode::Siblings, true), bucket("locks", Mode::Strong, false)];
    change(&mut status);
    ClusterHealth::assess(&status, Some((&ring, buckets.as_slice())), None)
}

fn text(health: &ClusterHealth) -> String {
    health.conditions.iter().map(ToString::to_string).collect()
}

#[test]
fn healthy_cluster_has_no_conditions() {
    assert_eq!(text(&assess(3, 3)), "");
}

#[test]
fn removal_is_advised_only_with_a_majority() {
    assert!(text(&assess(4, 3)).contains("remove n4 --dead"));
    let split = text(&assess_with(4, 2, |status| {
        status.nodes.push(NodeStatus {
            name: "joining".to_owned(),
            state: NodeState::Down,
            ..NodeStatus::default()
        });
    }));
    assert!(split.contains("network partition") && !split.contains("remove"), "{split}");
}

#[test]
fn new_node_is_recommended_as_replacement_for_one_dead_member() {
    let advice = |up, phase| {
        text(&assess_with(5, up, |status| {
            status.ring_state = phase;
            "b".clone_into(&mut status.nodes[4].zone);
            status.nodes.push(NodeStatus {
                name: "n6".to_owned(),
                zone: "b".to_owned(),
                state: NodeState::Joining,
                applicant: true,
                ..NodeStatus::default()
            });
        }))
    };
    let both = advice(3, Phase::Stable);
    assert!(both.contains("replace n5 n6") && both.contains("remove n4 --dead"), "{both}");
    for (up, phase) in [(5, Phase::Stable), (2, Phase::Stable), (3, Phase::Moving)] {
        assert!(!advice(up, phase).contains("replace"), "{up} {phase}");
    }
}

#[test]
fn fallbacks_help_neither_queries_nor_listings_nor_strong_keys() {
    let failing = |members, up| -> Vec<String> {
        let all = assess(members, up).unavailable.unwrap().into_iter();
        all.map(|failure| format!("{} {}", failure.bucket, failure.operation)).collect()
    };
    assert!(failing(4, 3).is_empty());
    assert_eq!(
        failing(4, 2),
        [
            "carts range_queries",
            "carts key_listings",
            "locks reads",
            "locks writes",
            "locks key_listings"
        ]
    );
    assert_eq!(failing(3, 1)[..2], ["carts reads", "carts writes"]);
}

#[test]
fn availability_is_unknown_with_node_down_during_ring_change_or_refill() {
    assert!(text(&assess(3, 2)).contains("all keys are still served"));
    for health in [
        assess_with(3, 2, |status| status.ring_state = Phase::Moving),
        assess_with(3, 2, |status| status.nodes[0].gaps = 1),
    ] {
        let shown = text(&health);
        assert!(shown.contains("it is unknown whether"), "{shown}");
        assert!(!shown.contains("still served"), "{shown}");
    }
}

#[test]
fn clocks_are_reported_before_and_after_cluster_time_is_lost() {
    let kinds = |offsets_ms: [i64; 3], up, lacks_time| -> Vec<&str> {
        let health = assess_with(3, up, |status| {
            for (node, offset_ms) in status.nodes.iter_mut().zip(offsets_ms) {
                node.clock_offset_ms = Some(offset_ms);
            }
            status.nodes[0].lacks_cluster_time = lacks_time;
        });
        let kinds = health.conditions.iter().map(|condition| condition.kind);
        kinds.filter(|kind| kind.contains("clock") || kind.contains("time")).collect()
    };
    assert!(kinds([-499, 0, 499], 3, false).is_empty());
    assert_eq!(kinds([0, -600, 0], 3, false), ["clock_offset"]);
    assert_eq!(kinds([0, 5_000, 0], 2, false), ["clocks_disagree", "clock_offset"]);
    assert_eq!(kinds([0, 0, 0], 1, true), ["no_cluster_time"]);
}
