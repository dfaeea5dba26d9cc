//! Reads that carry a context, and requests that are cancelled.

use quorate_sim::{Options, test_cluster::TestCluster};
use quorate_wire::{Condition, ErrorCode};

use super::{
    KEY,
    gc::{copy_count, eager_gc_cluster},
};

/// With r = 1, a replica that missed a write responds from its stale copy. A reader whose context covers the
/// write instead gets another replica's value, or an error.
#[test]
fn session_read_never_returns_older_value() {
    let mut cluster = TestCluster::new(61);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.isolate(c);
    let seen = cluster.get(a, KEY, 2).context();
    let (second, written) = cluster.put(a, KEY, Some(seen));
    let seen = written.context();
    // The replica is cut off, so it has only its stale copy. The reader's context makes it return an
    // error.
    assert_eq!(cluster.get(c, KEY, 1).ops(), [first]);
    let rejected = cluster.get_in_session(c, KEY, 1, &seen);
    assert_eq!(rejected.code(), Some(ErrorCode::Stale));
    cluster.world.network.restore_links();
    // Wait for the next heartbeat, from which the nodes learn that they can reach each other again.
    cluster.wait(1_100);
    assert_eq!(cluster.get_in_session(c, KEY, 1, &seen).ops(), [second]);
    assert_eq!(cluster.get_in_session(b, KEY, 1, &seen).ops(), [second]);
    cluster.finish();
}

/// A deleted key stays deleted for a reader that has seen the delete.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn session_read_never_returns_deleted_value() {
    let mut cluster = TestCluster::new(62);
    let a = cluster.owner(KEY, 0);
    let c = cluster.owner(KEY, 2);
    cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.isolate(c);
    let seen = cluster.get(a, KEY, 2).context();
    let (_, deleted) = cluster.delete(a, KEY, seen);
    let seen = deleted.context();
    assert_eq!(cluster.get(c, KEY, 1).ops().len(), 1);
    let rejected = cluster.get_in_session(c, KEY, 1, &seen);
    assert_eq!(rejected.code(), Some(ErrorCode::Stale));
    cluster.world.network.restore_links();
    // Wait for the next heartbeat, from which the nodes learn that they can reach each other again.
    cluster.wait(1_100);
    assert!(cluster.get_in_session(c, KEY, 1, &seen).ops().is_empty());
    cluster.finish();
}

/// All replicas respond, and none has the key. The write is on the other side of a network partition.
#[test]
fn session_read_does_not_miss_write_that_exists_only_as_hints() {
    let mut options = Options::fault_free(65);
    options.sloppy = true;
    let mut cluster = TestCluster::with_options(options);
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    let fallbacks: Vec<usize> = (0..5).filter(|node| !owners.contains(node)).collect();
    for owner in owners {
        for &fallback in &fallbacks {
            cluster.world.network.set_cut(owner, fallback, true);
            cluster.world.network.set_cut(fallback, owner, true);
        }
    }
    cluster.wait(5_000);
    let (op, written) = cluster.put(fallbacks[0], KEY, None);
    let seen = written.context();
    assert_eq!(cluster.get_in_session(owners[0], KEY, 2, &seen).code(), Some(ErrorCode::Stale));

    // The fallbacks are reachable again, but the replicas cannot store the hints.
    for owner in owners {
        cluster.world.processes[owner].disk.set_full(true);
    }
    cluster.world.network.restore_links();
    cluster.wait(3_000);
    assert_eq!(copy_count(&cluster), 0);
    assert_eq!(cluster.get_in_session(owners[0], KEY, 2, &seen).code(), Some(ErrorCode::Stale));

    for owner in owners {
        cluster.world.processes[owner].disk.set_full(false);
    }
    cluster.wait(15_000);
    assert_eq!(cluster.get_in_session(owners[0], KEY, 2, &seen).ops(), [op]);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn session_read_of_purged_key_finds_nothing() {
    let mut cluster = eager_gc_cluster(66);
    let a = cluster.owner(KEY, 0);
    let seen = cluster.put(a, KEY, None).1.context();
    let seen = cluster.delete(a, KEY, seen).1.context();
    cluster.wait(15_000);
    assert_eq!(copy_count(&cluster), 0);
    for node in 0..5 {
        assert_eq!(cluster.get_in_session(node, KEY, 2, &seen).ops(), []);
    }
    cluster.finish();
}

/// A write that is cancelled while its coordinator is still reading from other replicas is never applied.
#[test]
fn write_cancelled_before_dot_allocation_is_not_applied() {
    let mut cluster = TestCluster::new(63);
    let a = cluster.owner(KEY, 0);
    cluster.put(a, KEY, None);
    cluster.wait(1_000);
    let before = cluster.get(a, KEY, 3).ops();
    // The condition makes the coordinator read from the other replicas, which are unreachable.
    cluster.world.isolate(a);
    let op = cluster.prepare_write(KEY, false, None, Condition::IfAbsent);
    let serial = cluster.start_write(a, op);
    cluster.wait(20);
    cluster.cancel(a, serial);
    assert_eq!(cluster.await_result(serial).code(), Some(ErrorCode::Unavailable));
    cluster.world.network.restore_links();
    cluster.wait(5_000);
    assert_eq!(cluster.get(a, KEY, 3).ops(), before);
    cluster.finish();
}

/// Once the coordinator has allocated a write's dot, the write completes even if the client cancels it.
#[test]
fn write_cancelled_after_dot_allocation_is_applied() {
    let mut cluster = TestCluster::new(64);
    let a = cluster.owner(KEY, 0);
    cluster.wait(1_000);
    cluster.world.isolate(a);
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    let serial = cluster.start_write(a, op);
    cluster.wait(20);
    cluster.cancel(a, serial);
    cluster.world.network.restore_links();
    // Wait for the next heartbeat, from which the nodes learn that they can reach each other again.
    cluster.wait(1_100);
    assert_eq!(cluster.await_result(serial).ops(), [op]);
    assert_eq!(cluster.get(a, KEY, 3).ops(), [op]);
    cluster.finish();
}
