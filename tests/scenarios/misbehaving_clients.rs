//! Clients that forge contexts, create many siblings, overload nodes, and set short deadlines.

use bytes::Bytes;
use quorate_sim::{Options, clients::history::OpIndex, test_cluster::TestCluster};
use quorate_wire::{Condition, ErrorCode, Request};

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

/// However short its timeout, a write gets a response. If that is a success, a quorum read returns the
/// write. If it says "not applied", no node ever stores the write.
#[test]
fn zero_timeout_write_reports_correct_outcome() {
    let mut cluster = TestCluster::new(47);
    let mut codes = Vec::new();
    for (key, timeout_ms) in (0..).zip([0, 1, 2, 4, 8, 16, 1_000]) {
        let a = cluster.owner(key, 0);
        let op = cluster.prepare_write(key, false, None, Condition::None);
        // Only the node's timeout is short. The client waits as long as usual, so it sees the response.
        let world = &mut cluster.world;
        let mut attempt = world.workload.write(0, op, &mut world.history);
        let Request::Put(write) = &mut attempt.request else { panic!("{attempt:?} is not a put") };
        write.timeout_ms = timeout_ms;
        attempt.target = a;
        let serial = attempt.serial;
        world.send_request(attempt);
        let response = cluster.await_result(serial);
        match response.code() {
            None => {
                assert_eq!(response.ops(), [op], "{timeout_ms} ms");
                assert_eq!(
                    cluster.get(cluster.owner(key, 2), key, 2).ops(),
                    [op],
                    "{timeout_ms} ms"
                );
            }
            Some(ErrorCode::UnknownOutcome) => {}
            Some(code) => {
                cluster.wait(5_000);
                let is_stored = (0..5).any(|node| cluster.world.record(node, key).is_some());
                assert!(!is_stored, "{timeout_ms} ms: {code:?} means that nothing was applied");
            }
        }
        codes.push(response.code());
    }
    assert!(matches!(codes[..], [Some(_), .., None]), "only the long timeout suffices: {codes:?}");
    cluster.finish();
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
