//! Tests of the fold from shards to nodes.

use quorate_ring::{Member, PartitionCount, ShardCount};

use super::*;
use crate::JobKind;

/// Returns a healthy cluster of the nodes `n1`, `n2` and so on.
fn sharded_cluster(nodes: u8, shards: u8) -> (ClusterStatus, Ring) {
    let node = |at| Member::new(&format!("n{at}"), &format!("10.0.0.{at}:7400"), "z", 1).unwrap();
    let (shards, partitions) = (ShardCount::new(shards).unwrap(), PartitionCount::new(64).unwrap());
    let nodes = (1..=nodes).map(node).collect();
    let ring = Ring::initial_with_shards(nodes, shards, partitions, 1, 3).unwrap();
    let row = |member: &Member| NodeStatus { owned_millionths: 1_000, ..responding(&member.name) };
    let mut nodes: Vec<_> = ring.members().iter().map(row).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    (ClusterStatus { nodes, ..ClusterStatus::default() }, ring)
}

fn responding(name: &str) -> NodeStatus {
    NodeStatus { name: name.to_owned(), version: Some(String::new()), ..NodeStatus::default() }
}

fn applicant(name: &str) -> NodeStatus {
    NodeStatus { state: NodeState::Joining, applicant: true, version: None, ..responding(name) }
}

fn row<'a>(status: &'a mut ClusterStatus, name: &str) -> &'a mut NodeStatus {
    status.nodes.iter_mut().find(|row| row.name == name).unwrap()
}

fn stop(status: &mut ClusterStatus, name: &str) {
    let row = row(status, name);
    (row.state, row.version) = (NodeState::Down, None);
}

/// Returns each node's name, state and number of running shards.
fn summary(nodes: &[NodeReport]) -> Vec<String> {
    let line =
        |node: &NodeReport| format!("{} {} {}", node.name, node.state, node.running_shards());
    nodes.iter().map(line).collect()
}

#[test]
fn nodes_with_one_shard_are_unchanged() {
    let (mut status, _) = sharded_cluster(3, 1);
    stop(&mut status, "n2");
    row(&mut status, "n1").hints_for = vec![("n3".to_owned(), 1), ("n2".to_owned(), 2)];
    status.nodes.push(applicant("n4"));
    status.departed.push(responding("n0"));
    let report = ClusterReport::new(status.clone(), None);
    assert!(report.nodes.iter().map(Deref::deref).eq(&status.nodes));
    assert!(report.departed.iter().map(Deref::deref).eq(&status.departed));
    assert!(!report.has_shards());
}

#[test]
fn node_has_the_sums_and_the_problems_of_its_shards() {
    let (mut status, _) = sharded_cluster(3, 2);
    for (name, peer, scale) in [("n1", "n2", 1), ("n1/1", "n2/1", 2)] {
        let shard = row(&mut status, name);
        shard.disk_bytes = 100 * scale;
        shard.hints_for = vec![(peer.to_owned(), scale)];
        shard.unreachable = vec![(peer.to_owned(), format!("the port of {peer}"))];
        shard.conditions = vec![NodeCondition::warning(ConditionKind::DiskLow, name.to_owned())];
        let millionths = 100_000 * u32::try_from(scale).unwrap();
        let progress = JobProgress {
            bytes: scale,
            millionths,
            bytes_per_second: 5,
            seconds_left: Some(scale),
        };
        shard.jobs = vec![NodeJob { kind: JobKind::Scrub, progress }];
    }
    let hangs = NodeCondition::critical(ConditionKind::DiskHanging, "n1/1".to_owned());
    row(&mut status, "n1/1").conditions.push(hangs.clone());
    row(&mut status, "n1/1").is_observer = true;

    let report = ClusterReport::new(status, None);
    assert_eq!((report.ring_shards, report.observer()), (2, Some("n1")));
    assert_eq!(summary(&report.nodes), ["n1 up 2", "n2 up 2", "n3 up 2"]);
    let node = &report.nodes[0];
    assert_eq!((node.disk_bytes, node.owned_millionths), (300, 2_000));
    assert_eq!(node.hints_for, [("n2".to_owned(), 3)]);
    assert_eq!(node.unreachable, [("n2".to_owned(), "the port of n2".to_owned())]);
    let low = NodeCondition::warning(ConditionKind::DiskLow, "n1".to_owned());
    assert_eq!(node.conditions, [low, hangs]);
    let progress =
        JobProgress { bytes: 3, millionths: 100_000, bytes_per_second: 10, seconds_left: Some(2) };
    assert_eq!(node.jobs, [NodeJob { kind: JobKind::Scrub, progress }]);
}

#[test]
fn node_has_the_worst_state_of_its_shards() {
    let (mut status, ring) = sharded_cluster(3, 2);
    stop(&mut status, "n1/1");
    stop(&mut status, "n2");
    stop(&mut status, "n2/1");
    row(&mut status, "n2/1").state = NodeState::Suspect;
    let report = ClusterReport::new(status, Some(&ring));
    assert_eq!(summary(&report.nodes), ["n1 down 1", "n2 down 0", "n3 up 2"]);
    assert!(!report.nodes[0].has_answered());
}

#[test]
fn node_without_its_first_shard_is_described_by_the_others() {
    let (mut status, ring) = sharded_cluster(3, 4);
    for name in ["n1", "n1/1"] {
        stop(&mut status, name);
        let unopenable = NodeCondition::critical(ConditionKind::StoreUnopenable, name.to_owned());
        row(&mut status, name).conditions.push(unopenable);
    }
    for (name, engine) in [("n1/2", "fjall"), ("n1/3", "rocksdb")] {
        let shard = row(&mut status, name);
        (shard.engine, shard.issuer) = (Some(engine.to_owned()), "ca".to_owned());
        (shard.certificate_expires, shard.is_observer) = (7, name == "n1/2");
        shard.removed_but_running = vec!["n9".to_owned()];
    }
    let node = &ClusterReport::new(status, Some(&ring)).nodes[0];
    assert_eq!((&*node.issuer, node.certificate_expires, node.is_observer), ("ca", 7, true));
    assert_eq!(node.engine_name(), "fjall+rocksdb");
    assert_eq!(node.removed_but_running, ["n9"]);
    assert!(node.conditions.iter().map(|found| &found.message).eq(["n1", "n1/1"]));
}

#[test]
fn shards_outside_the_ring_are_no_nodes() {
    let (mut status, ring) = sharded_cluster(4, 2);
    // n1 has been restarted with more shards, and n2 with fewer again.
    status.nodes.extend(["n1/2", "n1/3", "n2/2", "n2/3"].map(applicant));
    stop(&mut status, "n2/2");
    stop(&mut status, "n2/3");
    row(&mut status, "n2/3").applicant = false;
    // The further shards of n3 are leaving the ring, and one still holds hints.
    let leaving = |name: &str| NodeStatus {
        state: NodeState::Leaving,
        conditions: vec![NodeCondition::warning(ConditionKind::LeftRing, name.to_owned())],
        ..responding(name)
    };
    status.nodes.push(NodeStatus { hints_held: 7, ..leaving("n3/2") });
    status.departed.push(leaving("n3/3"));
    // n5 asks to join, n6 has left, and n7 has left and stopped.
    status.nodes.extend(["n5", "n5/1", "n5/2", "n5/3", "n6/2", "n7/2"].map(applicant));
    status.departed.extend(["n6", "n6/1"].map(leaving));

    let report = ClusterReport::new(status, Some(&ring));
    let expected = ["n1 up 4", "n2 up 2", "n3 up 4", "n4 up 2", "n5 joining 4"];
    assert_eq!(summary(&report.nodes), expected);
    assert_eq!((report.nodes[2].hints_held, report.nodes[2].conditions.len()), (7, 0));
    assert_eq!(summary(&report.departed), ["n6 leaving 3"]);
    assert_eq!(report.departed[0].conditions.len(), 1);
}
