//! Ring changes under load: no acknowledged write is lost, reads are monotonic, the ring history never forks,
//! and each node ends up with only the records that it owns.

use std::collections::BTreeMap;

use quorate_sim::{
    Options, run,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
    world::World,
};

/// Runs a seed with constant ring changes, with or without other faults. Returns how many changes
/// were completed.
fn run_ring_changes(seed: u64, is_fault_free: bool) -> u64 {
    let mut options = if is_fault_free { Options::fault_free(seed) } else { Options::mixed(seed) };
    options.spare = 2;
    options.ring_interval = Some(500_000_000);
    options.duration = 20_000_000_000;
    let report = run(options, false);
    if let Some(violation) = report.violation {
        panic!("seed {seed}: {violation}");
    }
    report.faults["ring_changes"]
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn nodes_join_leave_and_are_replaced_under_load() {
    let changed: u64 = (0..8).map(|seed| run_ring_changes(seed, true)).sum();
    assert!(changed > 20, "only {changed} changes were completed");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ring_changes_complete_under_mixed_faults() {
    let changed: u64 = (100..130).map(|seed| run_ring_changes(seed, false)).sum();
    assert!(changed > 10, "only {changed} changes were completed");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn concurrent_leave_and_join_survive_full_restart() {
    run_ring_changes(2225, false);
}

const NODES: usize = 100;
const MS: u64 = 1_000_000;

/// Returns a newly started cluster of a hundred members and one spare node. `loss` is the number of
/// lost messages per million.
fn hundred_node_cluster(loss: u32) -> TestCluster {
    let mut options = Options::fault_free(100);
    options.nodes = NODES;
    options.spare = 1;
    options.encode_messages = false;
    options.net.loss = loss;
    let mut world = World::new(options, false);
    world.outcomes = Some(BTreeMap::new());
    TestCluster { world }
}

/// Commits a plan through the first node. Returns the milliseconds until all nodes have the stable
/// ring, and until the first node reports that.
fn time_until_stable(cluster: &mut TestCluster, digest: &str) -> (u64, u64) {
    let before = cluster.world.now;
    let epoch = cluster.config().epoch;
    // The client may time out, while the nodes continue to agree on the change.
    if let Err(Some(error)) = cluster.ring_request(0, commit(digest)) {
        eprintln!("{error:?}");
    }
    cluster.wait_until_settled();
    assert!(epoch < cluster.config().epoch);
    let stable = cluster.world.now - before;
    while !cluster.reports_change_done(0) {
        cluster.wait(10);
    }
    (stable / MS, (cluster.world.now - before) / MS)
}

/// Measures the time from a commit until the ring is stable on all 100 nodes. No data is stored, so this
/// measures only consensus and propagation. `QUORATE_LOSS` sets the message loss in percent.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn hundred_node_ring_stabilizes_after_changes() {
    let loss = std::env::var("QUORATE_LOSS").map_or(0, |loss| loss.parse().expect("a number"));
    for percent in [loss] {
        let mut cluster = hundred_node_cluster(percent * 10_000);
        // Wait for epoch 2: the first ring change of a new cluster records the ids of the members' data
        // directories.
        while cluster.config().epoch.get() < 2 || !cluster.is_settled() {
            cluster.wait(10);
        }
        eprintln!("{percent} % lost: bootstrapped in {} ms", cluster.world.now / MS);
        let some: Vec<_> = (0..10).map(|node| (NodeChange::Weight, 10 * node)).collect();
        for (what, changes) in [
            ("one weight", &some[..1]),
            ("nine weights", &some[1..]),
            ("a join", &[(NodeChange::Join, NODES)]),
            ("a leave", &[(NodeChange::Leave, 50)]),
        ] {
            let digest = cluster.stage(0, changes);
            let (stable, reported) = time_until_stable(&mut cluster, &digest);
            eprintln!(
                "{percent} % lost: {what}, stable after {stable} ms, reported after {reported} ms"
            );
        }
    }
}
