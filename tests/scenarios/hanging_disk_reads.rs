//! Disks whose reads hang while writes still succeed.

use quorate_sim::test_cluster::{RequestResult, TestCluster};
use quorate_wire::{Condition, KeysRequest, Request};

const KEY: u32 = 0;

/// Returns a simulated cluster in which no node has a cache, so that every request reads the disk.
fn uncached_cluster(seed: u64) -> TestCluster {
    let mut options = quorate_sim::Options::fault_free(seed);
    options.limits.cache_bytes_max = 0;
    options.workload.timeout = std::time::Duration::from_secs(10);
    TestCluster::with_options(options)
}

#[test]
fn node_with_hanging_reads_serves_from_other_replicas() {
    let mut cluster = uncached_cluster(380);
    let a = cluster.owner(KEY, 0);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.hang_reads(a);
    for r in 1..=2 {
        assert_eq!(cluster.get(a, KEY, r).ops(), [first]);
    }
    let seen = cluster.get(a, KEY, 2).context();
    let (second, response) = cluster.put(a, KEY, Some(seen));
    assert_eq!(response.ops(), [second]);
    // Even after 20 seconds of hanging disk reads, node `a` counts as alive and serves reads.
    cluster.wait(20_000);
    assert_eq!(cluster.get(a, KEY, 2).ops(), [second]);
    cluster.world.resume_reads(a);
    assert_eq!(cluster.get(a, KEY, 3).ops(), [second]);
    cluster.finish();
}

/// While the disk reads of all replicas hang, a write waits and is not rejected. It is applied once, although
/// it has reached every replica as a possible coordinator.
#[test]
fn write_waits_for_hanging_disks_and_applies_once() {
    let mut cluster = uncached_cluster(381);
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    for node in owners {
        cluster.world.hang_reads(node);
    }
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    let serial = cluster.start_write(owners[0], op);
    cluster.wait(1_500);
    for node in owners {
        cluster.world.resume_reads(node);
    }
    assert!(matches!(cluster.await_result(serial), RequestResult::Siblings(..)));
    cluster.wait(1_000);
    assert_eq!(cluster.get(owners[1], KEY, 3).ops(), [op]);
    cluster.finish();
}

/// A node marks the range of a lost disk block as a *gap* until it has refetched the records. The gap must
/// stay marked while an older scan runs, because that scan may have missed these records.
#[test]
fn lost_range_stays_marked_until_older_scans_end() {
    let mut cluster = TestCluster::new(382);
    let a = cluster.owner(KEY, 0);
    cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.hang_reads(a);
    let listing = KeysRequest {
        bucket: "default".to_owned(),
        limit: 10,
        timeout_ms: 100,
        ..KeysRequest::default()
    };
    cluster.start_admin(a, Request::Keys(listing), 100);
    cluster.wait(10);
    cluster.world.processes[a].disk.set_hanging(false);
    cluster.world.lose_block(a, KEY);
    cluster.wait(3_000);
    assert!(cluster.world.record(a, KEY).is_some());
    assert_eq!(cluster.world.processes[a].disk.gaps().len(), 1);
    cluster.world.resume_reads(a);
    cluster.wait(3_000);
    assert_eq!(cluster.world.processes[a].disk.gaps(), []);
    cluster.finish();
}
