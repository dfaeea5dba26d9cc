//! Faults of networks and schedulers: one-way links, duplicated messages, paused nodes.

use quorate_sim::{Options, test_cluster::TestCluster};
use quorate_wire::{Condition, ErrorCode};

const KEY: u32 = 0;

/// Two acknowledgements from one node count once.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn duplicated_acks_count_once() {
    let mut options = Options::fault_free(18);
    options.net.duplicate = 1_000_000;
    let mut cluster = TestCluster::with_options(options);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    cluster.world.isolate(c);
    let three = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.world.history.ops[three.index()].w = 3;
    let response = cluster.send(a, three);
    assert_ne!(response.code(), None, "two nodes are not three");
    let (two, response) = cluster.put(b, KEY, None);
    assert!(response.ops().contains(&two), "two nodes satisfy w = 2");
    cluster.world.network.restore_links();
    cluster.wait(10_000);
    cluster.finish();
}

/// A replica that cannot send its acknowledgement does not count. A retry through
/// another node does not apply the write twice.
#[test]
fn lost_ack_gives_unknown_outcome_and_retry_applies_once() {
    let mut cluster = TestCluster::new(45);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    cluster.world.network.set_cut(b, a, true);
    cluster.world.network.set_cut(c, a, true);
    let (op, response) = cluster.put(a, KEY, None);
    assert_eq!(response.code(), Some(ErrorCode::UnknownOutcome));
    let again = cluster.send(b, op);
    assert_eq!(again.ops(), [op]);
    assert_eq!(cluster.world.history.op(op).dots.len(), 1, "applied once");
    cluster.world.network.restore_links();
    cluster.wait(5_000);
    assert_eq!(cluster.get(c, KEY, 3).ops(), [op]);
    cluster.finish();
}

/// A coordinator that is paused in the middle of a write must not undo a newer write when it resumes.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn resumed_coordinator_does_not_undo_newer_write() {
    let mut cluster = TestCluster::new(44);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.put(a, KEY, None);
    cluster.wait(1_000);
    let late = cluster.prepare_write(KEY, false, None, Condition::None);
    let serial = cluster.start_write(a, late);
    cluster.world.pause(a);
    let seen = cluster.get(b, KEY, 2).context();
    let (newer, _) = cluster.put(b, KEY, Some(seen));
    cluster.wait(30_000);
    cluster.world.resume(a);
    cluster.wait(1_000);
    cluster.await_result(serial);
    let live = cluster.get(b, KEY, 3).ops();
    assert!(live.contains(&newer), "{live:?}");
    cluster.finish();
}

/// Once a quorum read has returned a write, later quorum reads also return it, whichever nodes crash.
#[test]
fn quorum_reads_stay_monotonic_across_power_loss() {
    let mut cluster = TestCluster::new(32);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    cluster.world.isolate(c);
    cluster.world.processes[b].disk.set_slow(true);
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.start_write(a, op);
    cluster.wait(4);
    let read = cluster.get(a, KEY, 2).ops();
    cluster.world.crash(a, None);
    cluster.world.crash(b, None);
    cluster.world.processes[b].disk.set_slow(false);
    cluster.world.network.restore_links();
    cluster.world.start(a);
    cluster.world.start(b);
    cluster.wait(10_000);
    let later = cluster.get(c, KEY, 2).ops();
    assert!(read.iter().all(|seen| later.contains(seen)), "{read:?}, {later:?}");
    cluster.finish();
}
