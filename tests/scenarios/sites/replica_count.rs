//! Quorums keep overlapping while a bucket's number of replicas changes.

use super::*;

/// Returns three nodes with a staged change to the replica `counts` of a bucket with quorums `r` and `w`.
fn with_staged_n(r: u8, w: u8, counts: &str) -> TestCluster {
    let mut options = sized_options(&[3], "eu=3", "eu=3");
    options.sites.overlap_quorums = Some((r, w));
    let mut cluster = TestCluster::with_options(options);
    stage_placement(&mut cluster, OVERLAP_BUCKET, counts);
    cluster
}

#[test]
fn raising_n_raises_r_to_keep_quorum_overlap() {
    let mut cluster = with_staged_n(1, 2, "eu=3");
    cluster.world.probe_overlap();
    cluster.wait(2_000);
    let Some(Response::Plan(plan)) =
        cluster.request(EU, RingRequest::Plan.with_timeout(1_000), 1_000)
    else {
        panic!("no plan");
    };
    assert_eq!(plan.quorums, ["bucket overlap: n=2 r=1 w=2 becomes n=3 r=2 w=2"]);
    commit_staged(&mut cluster);
    cluster.wait_until_settled();
    isolate(&mut cluster, 2);
    cluster.wait(10_000);
}

/// A node that missed the `Switched` phase still reads only its own copy, so every write must reach it.
#[test]
fn write_needs_old_quorum_while_n_shrinks() {
    let mut cluster = with_staged_n(1, 3, "eu=2");
    let digest = cluster.plan_digest(EU).expect("a plan");
    cluster.start_ring(EU, commit(&digest));
    while cluster.config().phase != Phase::Switched {
        cluster.world.step();
    }
    let is_behind = |cluster: &TestCluster, node: usize| {
        let machine = cluster.world.processes[node].machine.as_ref();
        machine.unwrap().state_view().config().phase == Phase::Moving
    };
    let behind = (0..3).find(|node| is_behind(&cluster, *node)).unwrap();
    isolate(&mut cluster, behind);
    // Restart the node, in case the message with the new phase is already in flight.
    cluster.world.crash(behind, Some(100 * MS));
    cluster.wait(4_000);
    assert!(is_behind(&cluster, behind));
    for _ in 0..20 {
        let (error, _) = put(&mut cluster, (behind + 1) % 3, OVERLAP_BUCKET, None);
        assert_eq!(error, Some(ErrorCode::Unavailable));
    }
}

#[test]
fn strong_write_needs_new_majority_while_n_grows() {
    let mut options = sized_options(&[5], "eu=3", "eu=3");
    options.strong.clients = 1;
    let mut cluster = TestCluster::with_options(options);
    let (old, _) = cluster.world.layout.strong_record_key(b"k");
    stage_placement(&mut cluster, STRONG_PLACEMENT, "eu=5");
    // Crash an owner, so that the ring change stays in the `Moving` phase.
    cluster.world.crash(*old.iter().rfind(|node| **node != EU).expect("three owners"), None);
    commit_staged(&mut cluster);
    cluster.wait(1_000);
    let gateway =
        *old.iter().find(|node| cluster.world.processes[**node].is_up()).expect("two owners");
    assert_eq!(put_key(&mut cluster, gateway, STRONG_BUCKET, "k", None).0, None);
    (0..5).filter(|node| !old.contains(node)).for_each(|node| cluster.world.crash(node, None));
    assert!(put_key(&mut cluster, gateway, STRONG_BUCKET, "k", None).0.is_some());
    assert_eq!(cluster.config().phase, Phase::Moving);
}
