//! A node quarantines the records of a data directory that predates a tombstone garbage collection.

use quorate_sim::test_cluster::TestCluster;
use quorate_store::memory::{DiskImage, ValueCorruptionKind};

use super::gc::{copy_count, eager_gc_cluster};

const KEY: u32 = 0;

fn quarantined_count(cluster: &TestCluster, node: usize) -> u64 {
    let machine = cluster.world.processes[node].machine.as_ref();
    machine.map_or(0, |node| node.state_view().quarantine_totals().0)
}

/// Puts a value, copies the data directory of the first owner, deletes the value, and waits until its
/// tombstone is purged. Returns the copy.
fn snapshot_then_gc(cluster: &mut TestCluster) -> DiskImage {
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.put(a, KEY, None);
    cluster.wait(5_000);
    let copy = cluster.world.processes[a].disk.snapshot();
    let seen = cluster.get(b, KEY, 3).context();
    cluster.delete(b, KEY, seen);
    cluster.wait(20_000);
    assert_eq!(copy_count(cluster), 0);
    copy
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn records_of_data_dir_restored_from_before_gc_are_set_aside() {
    let mut cluster = eager_gc_cluster(480);
    let a = cluster.owner(KEY, 0);
    let backup = snapshot_then_gc(&mut cluster);
    assert!(cluster.world.is_rollback_detectable(a, &backup));
    cluster.world.replace_directory(a, None, backup);
    cluster.world.start(a);
    cluster.wait(20_000);
    assert_eq!(copy_count(&cluster), 0);
    assert_eq!(quarantined_count(&cluster, a), 1, "the record is quarantined");
    assert_eq!(cluster.get(a, KEY, 3).ops(), []);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn stale_records_are_set_aside_despite_failed_scan() {
    let mut cluster = eager_gc_cluster(480);
    let a = cluster.owner(KEY, 0);
    let backup = snapshot_then_gc(&mut cluster);
    cluster.world.replace_directory(a, None, backup);
    let key = &cluster.world.layout.store_keys[0];
    assert!(cluster.world.processes[a].disk.corrupt_as(key, ValueCorruptionKind::Unreadable));
    cluster.world.start(a);
    cluster.wait(20_000);
    assert_eq!((copy_count(&cluster), quarantined_count(&cluster, a)), (0, 1));
    cluster.finish();
}

/// A node starts on a data directory from before a garbage collection, and receives a read before it detects
/// that the directory is stale.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn data_dir_from_before_gc_never_serves_purged_keys() {
    for pause in [0, 1, 3, 10, 30, 100, 300] {
        let mut cluster = eager_gc_cluster(481);
        let a = cluster.owner(KEY, 0);
        let b = cluster.owner(KEY, 1);
        let backup = snapshot_then_gc(&mut cluster);
        cluster.world.replace_directory(a, None, backup);
        cluster.world.start(a);
        cluster.wait(pause);
        assert_eq!(cluster.get(a, KEY, 2).ops(), []);
        assert_eq!(cluster.get(b, KEY, 2).ops(), []);
        cluster.wait(20_000);
        assert_eq!(copy_count(&cluster), 0);
        cluster.finish();
    }
}

/// A node that dies while it quarantines its records continues where it stopped.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn crash_while_setting_stale_records_aside_resurrects_no_keys() {
    for pause in [1, 2, 5, 10, 20, 50, 100, 200, 500] {
        let mut cluster = eager_gc_cluster(483);
        let a = cluster.owner(KEY, 0);
        let backup = snapshot_then_gc(&mut cluster);
        cluster.world.replace_directory(a, None, backup);
        cluster.world.start(a);
        cluster.wait(pause);
        cluster.world.crash(a, None);
        cluster.world.start(a);
        cluster.wait(20_000);
        assert_eq!((copy_count(&cluster), quarantined_count(&cluster, a)), (0, 1), "{pause} ms");
        cluster.finish();
    }
}

/// A write is not lost if one of its acknowledgements came from a restored data directory that the
/// cluster later rejects as too old.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn write_survives_ack_from_data_dir_later_rejected_as_stale() {
    let mut cluster = eager_gc_cluster(484);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    let backup = snapshot_then_gc(&mut cluster);
    cluster.world.replace_directory(a, None, backup);
    cluster.world.start(a);
    let (op, _) = cluster.put(b, KEY, None);
    cluster.wait(20_000);
    assert_eq!(cluster.get(c, KEY, 2).ops(), [op]);
    assert_eq!(cluster.get(a, KEY, 1).ops(), [op]);
    cluster.finish();
}
