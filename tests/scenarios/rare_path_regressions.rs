//! Regression tests for code paths that random simulator runs rarely reach. Each asserts an event or a
//! coverage point to prove that its path was taken.

use std::time::Duration;

use quorate_runtime::effect::observability_event::{CoveragePoint, Event};
use quorate_sim::{
    Options,
    faults::nemesis::Fault,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};
use quorate_store::memory::DiskImage;
use quorate_wire::{Condition, ErrorCode, Response};

const KEY: u32 = 0;
const MS: u64 = 1_000_000;

/// Returns five nodes whose clients have a long timeout, and the three replicas of `KEY`.
fn cluster_and_replicas(seed: u64, sloppy: bool) -> (TestCluster, [usize; 3]) {
    let mut options = Options::fault_free(seed);
    options.sloppy = sloppy;
    options.workload.timeout = Duration::from_secs(3);
    let cluster = TestCluster::with_options(options);
    let replicas = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    (cluster, replicas)
}

fn is_rejection(event: &Event) -> bool {
    matches!(event, Event::Rejected { .. })
}

#[test]
fn replication_is_retried_soon_after_transient_rejection() {
    let (mut cluster, [a, b, c]) = cluster_and_replicas(600, false);
    cluster.world.crash(c, None);
    cluster.world.inject(Fault::DiskFull(b, 100 * MS));
    let began = cluster.world.now;
    let (op, response) = cluster.put(a, KEY, None);
    assert!(cluster.has_reported(b, is_rejection));
    assert_eq!(response.ops(), [op]);
    assert!(cluster.world.now - began < 500 * MS);
    cluster.finish();
}

#[test]
fn fallback_replaces_replica_that_rejects_write_and_crashes() {
    let (mut cluster, [a, b, c]) = cluster_and_replicas(601, true);
    let uses_fallback = |event: &Event| matches!(event, Event::FallbackUsed { .. });
    cluster.world.inject(Fault::DiskFull(b, 100 * MS));
    cluster.world.inject(Fault::DiskFull(c, 100 * MS));
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    let serial = cluster.start_write(a, op);
    cluster.wait(40);
    assert!(cluster.has_reported(b, is_rejection) && cluster.has_reported(c, is_rejection));
    assert!(!cluster.has_reported(a, uses_fallback));
    cluster.world.crash(b, None);
    cluster.world.crash(c, None);
    assert_eq!(cluster.await_result(serial).ops(), [op]);
    assert!(cluster.has_reported(a, uses_fallback));
    cluster.finish();
}

#[test]
fn last_replica_with_low_disk_forwards_write_to_fallback() {
    let (mut cluster, [a, b, c]) = cluster_and_replicas(602, true);
    cluster.world.crash(b, None);
    cluster.world.crash(c, None);
    cluster.wait(15_000);
    cluster.world.inject(Fault::DiskLow(a, 5_000 * MS));
    let (op, response) = cluster.put(a, KEY, None);
    assert_eq!(response.ops(), [op]);
    let allocates_dot =
        |node: &usize| cluster.has_reported(*node, |it| matches!(it, Event::DotAllocated { .. }));
    let coordinator = (0..5).find(allocates_dot).expect("the write has a dot");
    assert!(![a, b, c].contains(&coordinator));
    cluster.finish();
}

/// A sloppy read that succeeds while a replica is down must also succeed while that replica is rebuilding.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn sloppy_read_uses_fallback_for_rebuilding_replica() {
    let (mut cluster, [a, b, c]) = cluster_and_replicas(603, true);
    let (op, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.replace_directory(b, None, DiskImage::default());
    cluster.world.isolate(c);
    cluster.world.start(b);
    cluster.wait(5_000);
    assert_eq!(cluster.get(a, KEY, 3).ops(), [op]);
    assert!(cluster.has_reported(b, |event| matches!(event, Event::Rebuilding { .. })));
    assert!(!cluster.has_reported(b, |event| *event == Event::Rebuilt));
    cluster.world.network.restore_links();
    cluster.wait(30_000);
    assert!(cluster.has_reported(b, |event| *event == Event::Rebuilt));
    cluster.finish();
}

#[test]
fn wiped_node_rejects_local_reads_after_second_restart() {
    let (mut cluster, [a, b, c]) = cluster_and_replicas(604, false);
    cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.replace_directory(b, None, DiskImage::default());
    cluster.world.crash(a, None);
    cluster.world.crash(c, None);
    cluster.world.start(b);
    cluster.wait(5_000);
    cluster.world.crash(b, None);
    cluster.world.isolate(b);
    cluster.world.start(b);
    cluster.wait(15_000);
    assert_eq!(cluster.get(b, KEY, 1).code(), Some(ErrorCode::Unavailable));
    let is_rebuilt =
        |cluster: &TestCluster| cluster.has_reported(b, |event| *event == Event::Rebuilt);
    assert!(!is_rebuilt(&cluster));
    cluster.world.network.restore_links();
    cluster.world.start(a);
    cluster.world.start(c);
    cluster.wait(20_000);
    assert!(is_rebuilt(&cluster));
    cluster.finish();
}

/// Once a majority of replicas has served a read, no later read through any node may return older data.
#[test]
fn read_waits_for_read_repair_despite_pending_fallback() {
    let (mut cluster, [a, b, c]) = cluster_and_replicas(605, true);
    cluster.world.network.set_cut(a, b, true);
    let (op, _) = cluster.put(a, KEY, None);
    cluster.world.crash(c, None);
    cluster.world.network.restore_links();
    let now = cluster.world.now;
    for node in (0..5).filter(|node| *node != a) {
        let delay = if node == b { 1_200 } else { 2_500 };
        cluster.world.network.stall(node, a, now + delay * MS);
    }
    assert_eq!(cluster.get(a, KEY, 2).ops(), [op]);
    assert!(cluster.has_reached(a, CoveragePoint::ReadOutranFallback));
    assert!(cluster.world.record(b, KEY).is_some());
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn transfer_completes_when_pages_exceed_in_flight_key_limit() {
    let mut options = Options::fault_free(606);
    options.spare = 1;
    options.workload.keys = 1_500;
    options.limits.replica_keys_max = 16;
    let mut cluster = TestCluster::with_options(options);
    for key in 0..1_500 {
        cluster.put(cluster.owner(key, 0), key, None);
    }
    let digest = cluster.stage(0, &[(NodeChange::Join, 5)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    cluster.wait(100);
    cluster.wait_until_settled();
    assert!(cluster.has_reached(5, CoveragePoint::PageMergedInParts));
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn join_resumes_transfers_after_restart() {
    let mut options = Options::fault_free(608);
    options.spare = 1;
    options.workload.keys = 500;
    options.limits.transfer_page_bytes = 1;
    let mut cluster = TestCluster::with_options(options);
    for key in 0..500 {
        cluster.put(cluster.owner(key, 0), key, None);
    }
    let digest = cluster.stage(0, &[(NodeChange::Join, 5)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    while cluster.world.processes[5].disk.objects().is_some_and(|records| records.len() < 100) {
        cluster.wait(1);
    }
    cluster.world.crash(5, None);
    cluster.world.start(5);
    cluster.wait_until_settled();
    assert!(cluster.has_reached(5, CoveragePoint::TransferResumed));
    cluster.finish();
}

/// An initial member loses its data directory while rejoining the ring. It starts with the initial ring,
/// discovers that it had left, and quarantines its records. Writes that were postponed until the new ring
/// must be stored only after that quarantine.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn wiped_rejoining_node_does_not_set_aside_new_writes_as_stale() {
    let mut options = Options::fault_free(607);
    options.nodes = 4;
    options.workload.keys = 100;
    let mut cluster = TestCluster::with_options(options);
    let digest = cluster.stage(0, &[(NodeChange::Leave, 3)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    cluster.wait(10_000);
    cluster.wait_until_settled();
    let digest = cluster.stage(0, &[(NodeChange::Join, 3)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    cluster.world.replace_directory(3, None, DiskImage::default());
    cluster.world.start(3);
    cluster.world.processes[3].disk.set_slow(true);
    for key in 0..100 {
        let op = cluster.prepare_write(key, false, None, Condition::None);
        cluster.start_write(0, op);
        cluster.wait(2);
    }
    cluster.wait(5_000);
    assert!(cluster.has_reached(3, CoveragePoint::RequestPostponed));
    assert!(
        cluster.has_reported(3, |event| matches!(event, Event::Quarantined { records: 0, .. }))
    );
    cluster.wait_until_settled();
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn coordinator_turned_replica_does_not_count_own_hint_as_primary() {
    let (mut cluster, replicas) = cluster_and_replicas(640, true);
    let others: Vec<_> = (0..5).filter(|node| !replicas.contains(node)).collect();
    let (fallback, other) = (others[1], others[0]);
    let leaves = [replicas[0], replicas[1]].map(|node| (NodeChange::Leave, node));
    let digest = cluster.stage(other, &leaves);
    for replica in replicas {
        cluster.world.network.set_cut(replica, fallback, true);
    }
    cluster.wait(4_000);
    // The slow disk queues the last hints behind the new configuration, so they sync after it is adopted.
    cluster.world.inject(Fault::SlowDisk(fallback, 3_000 * MS));
    cluster.start_ring(other, commit(&digest));
    let mut serials = Vec::new();
    while !cluster.has_reported(fallback, |event| matches!(event, Event::RingChanged { .. })) {
        assert!(serials.len() < 100, "the ring change has not begun");
        let op = cluster.prepare_write(KEY, false, None, Condition::None);
        serials.push(cluster.start_write(fallback, op));
        cluster.wait(5);
    }
    assert!(cluster.has_reported(fallback, |event| matches!(event, Event::DotAllocated { .. })));
    cluster.wait(200);
    cluster.world.network.restore_links();
    let Some(Response::Written(reply)) = cluster.await_admin(serials[serials.len() - 2]) else {
        panic!("the write has failed");
    };
    assert!(!reply.stored_on.contains(&format!("n{}", fallback + 1)));
    cluster.finish();
}
