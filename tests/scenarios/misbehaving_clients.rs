//! Clients that forge contexts, create many siblings, overload nodes, and set short deadlines.

use bytes::Bytes;
use quorate_sim::{Options, clients::history::OpIndex, test_cluster::TestCluster};
use quorate_wire::{Condition, ErrorCode};

const KEY: u32 = 0;

/// A context is rejected if it was modified or belongs to another key.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn forged_context_is_rejected() {
    let mut cluster = TestCluster::new(50);
    let a = cluster.owner(KEY, 0);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.put(a, 1, None);
    let own = cluster.get(a, KEY, 2).context().context;
    let foreign = cluster.get(a, 1, 2).context().context;
    let mut changed = own.to_vec();
    changed[12] ^= 1;
    let forgeries = [foreign, Bytes::from(changed), own.slice(..own.len() - 1), Bytes::new()];
    for forged in forgeries {
        let op = cluster.prepare_write(KEY, true, None, Condition::None);
        cluster.world.history.ops[op.index()].forged_context = Some(forged);
        assert_eq!(cluster.send(a, op).code(), Some(ErrorCode::BadContext));
    }
    assert_eq!(cluster.get(a, KEY, 3).ops(), [first]);
    cluster.finish();
}

/// Above the limit, a bucket accepts only writes that reduce the number of siblings.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn sibling_limit_rejects_only_writes_that_add_siblings() {
    let mut cluster = TestCluster::new(43);
    let a = cluster.owner(KEY, 0);
    let mut written: Vec<OpIndex> = Vec::new();
    let rejected = loop {
        let (op, response) = cluster.put(a, KEY, None);
        match response.code() {
            None => written.push(op),
            Some(code) => break code,
        }
        assert!(written.len() < 1_000, "there is a limit");
    };
    assert_eq!(rejected, ErrorCode::TooManySiblings);
    let all = cluster.get(a, KEY, 2);
    assert_eq!(all.ops(), written, "no sibling was dropped");
    let (merged, response) = cluster.put(a, KEY, Some(all.context()));
    assert_eq!(response.ops(), [merged]);
    assert_eq!(cluster.get(a, KEY, 3).ops(), [merged]);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn write_rejected_as_overloaded_is_not_applied() {
    let mut options = Options::fault_free(46);
    options.limits.requests_max = 2;
    options.workload.retry = 0;
    options.workload.retry_after_ack = 0;
    let mut cluster = TestCluster::with_options(options);
    let a = cluster.owner(KEY, 0);
    let ops: Vec<OpIndex> =
        (0..20).map(|_| cluster.prepare_write(KEY, false, None, Condition::None)).collect();
    let serials: Vec<u64> = ops.iter().map(|&op| cluster.start_write(a, op)).collect();
    let responses: Vec<_> =
        serials.into_iter().map(|serial| cluster.await_result(serial)).collect();
    let rejected = |code| code == Some(ErrorCode::Overloaded);
    let count = responses.iter().filter(|response| rejected(response.code())).count();
    assert!((1..20).contains(&count), "{count} were rejected");
    cluster.wait(1_000);
    let live = cluster.get(a, KEY, 3).ops();
    for (op, response) in ops.iter().zip(&responses) {
        assert_eq!(live.contains(op), response.code().is_none(), "{op:?}");
    }
    cluster.finish();
}

/// A write with a zero timeout gets a response, which must not report "not applied" if it was applied.
#[test]
fn zero_timeout_write_reports_correct_outcome() {
    let mut options = Options::fault_free(47);
    options.workload.timeout = std::time::Duration::ZERO;
    let mut cluster = TestCluster::with_options(options);
    let a = cluster.owner(KEY, 0);
    let (op, response) = cluster.put(a, KEY, None);
    cluster.wait(5_000);
    let written = cluster.world.record(a, KEY).is_some();
    match response.code() {
        None | Some(ErrorCode::UnknownOutcome) => {}
        Some(_) => assert!(!written, "{op:?} was reported as not applied"),
    }
}

/// A node is paused while a write is in flight to it. Another node executes the write, and a client
/// that has read it deletes it. When the first node continues, the value stays deleted.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn delayed_write_on_paused_node_does_not_undo_delete() {
    for lww in [false, true] {
        let mut options = Options::fault_free(51);
        options.lww = lww;
        let mut cluster = TestCluster::with_options(options);
        for key in 0..20 {
            let owners: Vec<usize> = (0..3).map(|position| cluster.owner(key, position)).collect();
            let gateway = (0..5).find(|node| !owners.contains(node)).expect("five nodes");
            let stopped = owners[usize::try_from(key % 3).expect("a place")];
            cluster.world.pause(stopped);
            let (op, _) = cluster.put(gateway, key, None);
            let read = cluster.get(gateway, key, 2);
            assert_eq!(read.ops(), [op]);
            assert_eq!(cluster.delete(gateway, key, read.context()).1.code(), None);
            cluster.world.resume(stopped);
            cluster.wait(2_000);
            assert_eq!(cluster.get(gateway, key, 2).ops(), [], "lww {lww}, key {key}");
        }
        cluster.finish();
    }
}
