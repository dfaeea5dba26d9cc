//! Tests of the health model.

use quorate_ring::{ClusterVersion, Member, PartitionCount};
use quorate_wire::Mode;

use super::*;

/// Assesses a ring of `members` nodes, of which the first `up` respond.
fn assess(members: u8, up: u8) -> ClusterHealth {
    let row = |at| NodeStatus {
        name: format!("n{at}"),
        state: if at <= up {
            NodeState::Up
        } else {
            NodeState::Down
        },
        version: (at <= up).then(String::new),
        ..NodeStatus::default()
    };
    let status = ClusterStatus {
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
    let buckets = [
        bucket("carts", Mode::Siblings, true),
        bucket("locks", Mode::Strong, false),
    ];
    ClusterHealth::assess(&status, Some((&ring, &buckets)), None)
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
    let split = text(&assess(4, 2));
    assert!(
        split.contains("network partition") && !split.contains("remove"),
        "{split}"
    );
}

#[test]
fn fallbacks_help_neither_range_queries_nor_strong_keys() {
    let failing = |members, up| -> Vec<String> {
        let all = assess(members, up).unavailable.unwrap().into_iter();
        all.map(|failure| format!("{} {}", failure.bucket, failure.operation))
            .collect()
    };
    assert!(failing(4, 3).is_empty());
    assert_eq!(
        failing(4, 2),
        ["carts range_queries", "locks reads", "locks writes"]
    );
    assert_eq!(failing(3, 1)[..2], ["carts reads", "carts writes"]);
}
