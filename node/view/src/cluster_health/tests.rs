//! Tests of the health model.

use quorate_ring::{ClusterVersion, Member, PartitionCount, ShardCount};
use quorate_wire::{ClusterStatus, Mode};

use super::*;

/// Assesses a ring of `members` nodes, of which the first `up` respond.
fn assess(members: u8, up: u8) -> ClusterHealth {
    assess_with(members, up, |_| {})
}

/// Like `assess`, but lets `change` modify the status after the ring has been built from it.
fn assess_with(members: u8, up: u8, change: impl FnOnce(&mut ClusterStatus)) -> ClusterHealth {
    assess_cluster(members, up, ShardCount::ONE, change)
}

/// Assesses nodes with two shards each.
fn assess_shards(nodes: u8, up: u8, change: impl FnOnce(&mut ClusterStatus)) -> ClusterHealth {
    assess_cluster(nodes, up, ShardCount::new(2).unwrap(), change)
}

fn row<'a>(status: &'a mut ClusterStatus, name: &str) -> &'a mut NodeStatus {
    status.nodes.iter_mut().find(|row| row.name == name).unwrap()
}

fn stop(status: &mut ClusterStatus, shards: &[&str]) {
    for name in shards {
        let row = row(status, name);
        (row.state, row.version) = (NodeState::Down, None);
    }
}

fn assess_cluster(
    nodes: u8,
    up: u8,
    shards: ShardCount,
    change: impl FnOnce(&mut ClusterStatus),
) -> ClusterHealth {
    let node = |at| Member::new(&format!("n{at}"), &format!("10.0.0.{at}:7400"), "z", 1).unwrap();
    let mut status =
        ClusterStatus { cluster_version: ClusterVersion::NEWEST, ..ClusterStatus::default() };
    for at in 1..=nodes {
        let members = shards.iter().map(|shard| node(at).to_shard(shard).unwrap());
        status.nodes.extend(members.map(|Member { name, address, .. }| NodeStatus {
            name,
            address,
            state: if at <= up { NodeState::Up } else { NodeState::Down },
            version: (at <= up).then(String::new),
            ..NodeStatus::default()
        }));
    }
    let (nodes, partitions) = ((1..=nodes).map(node).collect(), PartitionCount::new(64).unwrap());
    let ring = &Ring::initial_with_shards(nodes, shards, partitions, 1, 3).unwrap();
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
    let report = ClusterReport::new(status, Some(ring));
    ClusterHealth::assess(&report, Some((ring, buckets.as_slice())), None)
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

#[test]
fn whole_nodes_that_are_down_are_reported_as_without_shards() {
    for (nodes, up) in [(3, 3), (3, 2), (3, 1), (4, 3), (4, 2), (5, 3)] {
        let summary = |health: ClusterHealth| -> Vec<_> {
            let failing = health.unavailable.unwrap().into_iter();
            let failing =
                failing.map(|failure| format!("{} {}", failure.bucket, failure.operation));
            // The shares of the keys depend on the ring.
            let conditions =
                health.conditions.into_iter().filter(|it| it.kind != "operations_unavailable");
            conditions.map(|condition| condition.message).chain(failing).collect()
        };
        let sharded = assess_shards(nodes, up, |_| {});
        assert_eq!(summary(sharded), summary(assess(nodes, up)), "{up} of {nodes}");
    }
}

#[test]
fn blocked_port_is_named_and_its_node_is_not_declared_dead() {
    let from_outside = assess_shards(3, 3, |status| stop(status, &["n2/1"]));
    let from_same_node = assess_shards(3, 3, |status| {
        row(status, "n1").unreachable = vec![("n2/1".to_owned(), "timed out".to_owned())];
    });
    for shown in [text(&from_outside), text(&from_same_node)] {
        assert!(shown.contains("shard 1 of n2 cannot be reached"), "{shown}");
        assert!(shown.contains("UDP traffic to and from 10.0.0.2:7401 in"), "{shown}");
        assert!(!shown.contains("--dead"), "{shown}");
    }
    let whole_node = text(&assess_shards(3, 3, |status| {
        row(status, "n1").unreachable =
            ["n2", "n2/1"].map(|peer| (peer.to_owned(), String::new())).into();
    }));
    assert_eq!(whole_node, "n1 cannot connect to n2 at ");
}

#[test]
fn lost_shards_affect_only_their_own_keys() {
    let different = assess_shards(3, 3, |status| stop(status, &["n1", "n2/1"]));
    assert_eq!(different.unavailable.unwrap(), []);
    // The first shards are no fallbacks for the second ones.
    let same = assess_shards(3, 3, |status| stop(status, &["n1/1", "n2/1"]));
    let shown = text(&same);
    assert!(shown.contains("carts: reads (50 % of keys), writes (50 % of keys)"), "{shown}");
    assert!(!shown.contains("no majority"), "{shown}");
}

#[test]
fn shard_that_rebuilds_alone_is_named() {
    let shown = |shards: &[&str]| {
        text(&assess_shards(3, 3, |status| {
            for name in shards {
                row(status, name).rebuilding = true;
            }
        }))
    };
    assert!(shown(&["n2/1"]).starts_with("shard 1 of n2 is rebuilding"));
    assert!(shown(&["n2", "n2/1"]).starts_with("n2 is rebuilding"));
    assert!(!shown(&["n1", "n2/1"]).contains("most members"));
}

#[test]
fn idle_shards_do_not_ask_to_join() {
    let shown = |nodes: &[&str]| {
        let idle = nodes.iter().flat_map(|node| {
            [2, 3].map(|at| NodeStatus {
                name: format!("{node}/{at}"),
                state: NodeState::Joining,
                applicant: true,
                ..NodeStatus::default()
            })
        });
        let health = assess_shards(3, 3, |status| status.nodes.extend(idle));
        assert_eq!(health.conditions.len(), 1, "{health:?}");
        text(&health)
    };
    let some = shown(&["n1", "n3"]);
    assert!(some.contains("idle: n1, n3.") && !some.contains("stage"), "{some}");
    assert!(shown(&["n1", "n2", "n3"]).ends_with(": quorate ring stage shards 4"));
}
