//! Last-write-wins under clock skew, value expiry, and suspended machines.

use std::time::Duration;

use bytes::Bytes;
use quorate_sim::{Options, faults::nemesis::Fault, test_cluster::TestCluster};
use quorate_wire::{Condition, ErrorCode, Request, Response, WriteRequest};

const KEY: u32 = 0;
const HOUR_MS: i64 = 3_600_000;

fn lww_cluster(seed: u64) -> TestCluster {
    TestCluster::with_options(Options { lww: true, ..Options::fault_free(seed) })
}

/// A node whose clock is an hour ahead must not use it for last-write-wins timestamps, or
/// its writes would win for an hour. A node whose clock is behind must not lose its own writes.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn lww_order_ignores_one_skewed_clock() {
    for (seed, wrong) in [(60, HOUR_MS), (61, -HOUR_MS), (62, 24 * HOUR_MS)] {
        let mut cluster = lww_cluster(seed);
        let a = cluster.owner(KEY, 0);
        let b = cluster.owner(KEY, 1);
        cluster.world.processes[a].clock.set_offset(wrong);
        let (_, response) = cluster.put(a, KEY, None);
        assert_eq!(response.ops().len(), 1);
        cluster.wait(100);
        let (second, _) = cluster.put(b, KEY, None);
        cluster.wait(100);
        assert_eq!(cluster.get(a, KEY, 2).ops(), [second]);
        let (third, _) = cluster.put(a, KEY, None);
        cluster.wait(100);
        assert_eq!(cluster.get(b, KEY, 2).ops(), [third]);
        cluster.finish();
    }
}

/// While all clocks are a day ahead, so are the last-write-wins timestamps. After the clocks are corrected,
/// only keys written meanwhile keep future timestamps, and they stay readable and writable even without a
/// context. Other keys get correct timestamps, including after a restart.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn temporary_clock_jump_affects_only_keys_written_during_it() {
    let mut cluster = lww_cluster(63);
    cluster.world.set_clocks(24 * HOUR_MS);
    cluster.wait(10_000);
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    let first = cluster.prepare_write(KEY, false, None, Condition::None);
    // Move the write's send time a day ahead too, because real clients take their time from the nodes.
    cluster.world.history.ops[first.index()].started += 24 * HOUR_MS.unsigned_abs() * 1_000_000;
    assert_eq!(cluster.send(owners[0], first).ops(), [first]);
    let ahead = cluster.world.history.op(first).timestamps[0];
    cluster.world.set_clocks(0);
    cluster.wait(10_000);
    assert_eq!(cluster.get(owners[1], KEY, 2).ops(), [first]);
    let all = cluster.world.processes.len();
    for restarted in [false, true] {
        for node in owners {
            let (next, response) = cluster.put(node, KEY, None);
            assert_eq!(response.ops(), [next]);
            assert_eq!(cluster.get(owners[0], KEY, 2).ops(), [next]);
        }
        for node in 0..all {
            let other = u32::try_from(1 + node).expect("a few");
            let (next, response) = cluster.put(node, other, None);
            assert_eq!(response.ops(), [next]);
            let timestamp = cluster.world.history.op(next).timestamps[0];
            let now_ms = cluster.world.processes[node].clock.moment(cluster.world.now).wall_ms;
            assert!(timestamp < ahead);
            assert!(timestamp.unix_ms() < now_ms + 11_000, "{restarted}: {timestamp}");
        }
        for node in 0..all {
            cluster.world.crash(node, None);
            cluster.world.start(node);
        }
        cluster.wait(10_000);
    }
    cluster.finish();
}

/// A node that has not compared its clock with others yet, for example because it started alone,
/// rejects writes that need a last-write-wins timestamp.
#[test]
fn lww_write_is_rejected_until_clock_is_compared_with_peers() {
    let mut cluster = lww_cluster(64);
    let a = cluster.owner(KEY, 0);
    cluster.put(a, KEY, None);
    for node in 0..cluster.world.processes.len() {
        cluster.world.crash(node, None);
    }
    cluster.world.start(a);
    cluster.wait(5_000);
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.world.history.ops[op.index()].w = 1;
    assert_eq!(cluster.send(a, op).code(), Some(ErrorCode::Overloaded));
    cluster.finish();
}

/// An expired value leaves a tombstone, so a replica that missed the value's write cannot resurrect older
/// values. This holds both before and after the other replicas remove the expired value.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn expiry_does_not_resurrect_overwritten_value() {
    for (seed, away_ms) in [(350, 2_000), (351, 60_000)] {
        let mut options = Options::fault_free(seed);
        // Makes the expiry oracle check the disks at the end.
        options.workload.expiring = 1;
        let mut cluster = TestCluster::with_options(options);
        let a = cluster.owner(KEY, 0);
        let b = cluster.owner(KEY, 1);
        cluster.put(a, KEY, None);
        let seen = cluster.get(a, KEY, 3).context();
        cluster.world.crash(b, None);
        let op = cluster.prepare_write(KEY, false, Some(seen), Condition::None);
        cluster.world.history.ops[op.index()].ttl_ms = 1_500;
        assert_eq!(cluster.send(a, op).ops(), [op]);
        assert_eq!(cluster.get(a, KEY, 2).ops(), [op]);
        cluster.wait(away_ms);
        cluster.world.start(b);
        cluster.wait(5_000);
        assert_eq!(cluster.get(b, KEY, 3).ops(), []);
        let seen = cluster.get(b, KEY, 2).context();
        let (next, response) = cluster.put(b, KEY, Some(seen));
        assert_eq!(response.ops(), [next]);
        cluster.finish();
    }
}

/// A node may issue timestamps only after persisting an upper bound for them, its timestamp lease.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn first_write_after_restart_waits_until_timestamp_bound_is_on_disk() {
    let mut cluster = lww_cluster(70);
    let a = cluster.owner(KEY, 0);
    cluster.world.crash(a, None);
    cluster.wait(10_000);
    cluster.world.processes[a].disk.set_slow(true);
    cluster.world.start(a);
    cluster.wait(5);
    let (op, response) = cluster.put(a, KEY, None);
    assert_eq!(response.ops(), [op]);
    cluster.finish();
}

/// The later write must win: the client may have abandoned the delayed one and written through another node.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn lww_write_delayed_by_node_startup_loses_to_later_write() {
    let mut options = Options::fault_free(71);
    options.lww = true;
    options.sloppy = true;
    options.workload.timeout = Duration::from_secs(5);
    let mut cluster = TestCluster::with_options(options);
    let [a, b] = [0, 1].map(|position| cluster.owner(KEY, position));
    cluster.world.crash(a, None);
    cluster.wait(10_000);
    cluster.world.inject(Fault::HangingReads(a, 2_500_000_000));
    cluster.world.start(a);
    cluster.wait(100);
    let delayed = cluster.prepare_write(KEY, false, None, Condition::None);
    let serial = cluster.start_write(a, delayed);
    cluster.wait(2_000);
    let (later, _) = cluster.put(b, KEY, None);
    assert!(cluster.world.history.op(delayed).dots.is_empty());
    assert_eq!(cluster.await_result(serial).code(), None);
    assert_eq!(cluster.get(b, KEY, 3).ops(), [later]);
    cluster.finish();
}

const SUSPEND_MS: i64 = 12_000;

/// Returns how far a node's cluster time is from the true time, in milliseconds. `None` if it has none.
fn time_error_ms(cluster: &TestCluster, node: usize) -> Option<u64> {
    let process = &cluster.world.processes[node];
    let view = process.machine.as_ref().expect("the node runs").state_view();
    let time_ms = view.cluster_time_ms(process.clock.moment(cluster.world.now))?;
    Some(time_ms.abs_diff(quorate_sim::world::clock::unix_ms(cluster.world.now)))
}

/// Asks a node for a lease that is shorter than the suspend. Returns whether it was granted.
fn take_lease(cluster: &mut TestCluster, node: usize, number: u8) -> bool {
    let request = Request::Put(WriteRequest {
        bucket: "locks".to_owned(),
        key: Bytes::from(format!("l{number}")),
        value: Some(Bytes::from_static(b"mine")),
        condition: Condition::IfAbsent,
        ttl_ms: Some(10_000),
        op_id: Bytes::from(
            [[1; 14].as_slice(), &[number, u8::try_from(node).expect("there are few nodes")]]
                .concat(),
        ),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    });
    matches!(cluster.request(node, request, 5_000), Some(Response::Written(_)))
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn suspended_nodes_grant_no_lease_twice() {
    for (seed, suspended) in [(72, 1), (73, 2), (74, 3)] {
        let mut cluster =
            TestCluster::with_options(Options { nodes: 3, ..Options::fault_free(seed) });
        cluster.fill_bucket(0, "locks", 3, 1);
        (0..suspended).for_each(|node| cluster.world.suspend(node));
        cluster.wait(SUSPEND_MS.unsigned_abs());
        (0..suspended).for_each(|node| cluster.world.resume(node));
        let mut holders = 0;
        for number in 0..30 {
            let granted = [0, 2].map(|node| take_lease(&mut cluster, node, number));
            holders = granted.into_iter().filter(|is_granted| *is_granted).count();
            assert!(holders <= 1, "lease {number} has two holders");
            cluster.wait(50);
        }
        assert_eq!(holders, 1);
        assert!((0..3).all(|node| time_error_ms(&cluster, node).unwrap() < 100));
    }
}

/// The responses seem to have taken no time, but show the peers' clocks from before the suspend.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn heartbeat_responses_that_waited_during_suspend_confirm_no_time() {
    let mut cluster = TestCluster::with_options(Options { nodes: 3, ..Options::fault_free(75) });
    // A node that is cut off repeats its heartbeats, so some are certainly under way.
    cluster.world.inject(Fault::StallLinks(vec![(1, 0), (2, 0)], 3_000_000_000));
    cluster.wait(1_500);
    cluster.world.suspend(0);
    cluster.wait(SUSPEND_MS.unsigned_abs());
    cluster.world.resume(0);
    assert_eq!(time_error_ms(&cluster, 0), None);
    cluster.wait(2_000);
    assert!(time_error_ms(&cluster, 0).unwrap() < 100);
}

/// In a paused virtual machine, the wall clock stands still too, and is only corrected later. Meanwhile it
/// must not form a majority with the last sample of a peer that has stopped.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn heartbeats_reveal_suspend_during_which_wall_clock_stood_still() {
    let mut cluster = TestCluster::with_options(Options { nodes: 3, ..Options::fault_free(76) });
    cluster.wait(3_000);
    cluster.world.crash(2, None);
    cluster.world.suspend(0);
    cluster.wait(SUSPEND_MS.unsigned_abs());
    // The oracle would object to the moment before the first heartbeat, unless most clocks may be wrong.
    cluster.world.wrong_clocks.insert(2);
    cluster.world.processes[0].clock.set_offset(-SUSPEND_MS);
    cluster.world.resume(0);
    assert_eq!(time_error_ms(&cluster, 0), None);
    cluster.wait(2_000);
    assert_eq!(time_error_ms(&cluster, 0), None);
    cluster.world.processes[0].clock.set_offset(0);
    cluster.wait(2_000);
    assert!((0..2).all(|node| time_error_ms(&cluster, node).unwrap() < 100));
}

/// The network returns only after the node has marked its peer unreachable.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn heartbeats_reveal_suspend_after_partition() {
    let mut cluster = TestCluster::with_options(Options { nodes: 3, ..Options::fault_free(78) });
    cluster.wait(3_000);
    cluster.world.crash(2, None);
    let cut_ns = (SUSPEND_MS.unsigned_abs() + 4_000) * 1_000_000;
    cluster.world.inject(Fault::Partition(vec![(0, 1), (1, 0)], cut_ns));
    cluster.world.suspend(0);
    cluster.wait(SUSPEND_MS.unsigned_abs());
    cluster.world.wrong_clocks.insert(2);
    cluster.world.processes[0].clock.set_offset(-SUSPEND_MS);
    cluster.world.resume(0);
    cluster.wait(8_000);
    assert_eq!(time_error_ms(&cluster, 0), None);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn survivor_keeps_time_when_its_clock_steps_a_little() {
    let mut cluster = TestCluster::with_options(Options { nodes: 2, ..Options::fault_free(79) });
    cluster.wait(3_000);
    cluster.world.crash(1, None);
    cluster.world.processes[0].clock.set_offset(300);
    cluster.wait(3_000);
    assert!(time_error_ms(&cluster, 0).unwrap() < 100);
}

/// A step of the wall clock looks like a suspend, but must not leave a running node without a time.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn running_nodes_keep_time_when_half_of_clocks_step() {
    let mut cluster = TestCluster::with_options(Options { nodes: 4, ..Options::fault_free(77) });
    cluster.wait(3_000);
    for node in [2, 3] {
        cluster.world.processes[node].clock.set_offset(5_000);
    }
    cluster.wait(3_000);
    assert!((0..4).all(|node| time_error_ms(&cluster, node).unwrap() < 100));
}
