//! Availability while some nodes are dead, or have no disk space.

use std::time::Duration;

use quorate_runtime::effect::observability_event::Event;
use quorate_sim::{
    Options, clients::history::ReadContext, faults::nemesis::Fault, test_cluster::TestCluster,
};
use quorate_wire::{Condition, ErrorCode, Limit, Request};

const KEY: u32 = 0;
const MS: u64 = 1_000_000;

fn new_cluster(seed: u64, nodes: usize, sloppy: bool) -> TestCluster {
    let mut options = Options::fault_free(seed);
    options.nodes = nodes;
    options.sloppy = sloppy;
    options.workload.timeout = Duration::from_secs(3);
    TestCluster::with_options(options)
}

fn owners(cluster: &TestCluster) -> [usize; 3] {
    [0, 1, 2].map(|position| cluster.owner(KEY, position))
}

/// A replica that is low on disk space must not coordinate a put. Another replica does, whichever node
/// receives the request.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn write_is_coordinated_by_replica_with_disk_space() {
    let mut cluster = new_cluster(500, 5, false);
    let owners = owners(&cluster);
    let mut seen: Option<ReadContext> = None;
    for with_space in owners {
        for low in owners.into_iter().filter(|low| *low != with_space) {
            cluster.world.inject(Fault::DiskLow(low, 1_000 * MS));
        }
        for gateway in 0..5 {
            let (op, response) = cluster.put(gateway, KEY, seen.take());
            assert_eq!(response.ops(), [op]);
            seen = Some(response.context());
        }
        cluster.wait(1_000);
    }
    cluster.finish();
}

/// All replicas of a key die at the same moment, and the failure detector has not noticed yet.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn sloppy_write_succeeds_right_after_all_replicas_crash() {
    for (seed, nodes) in [(510, 5), (511, 6), (512, 7)] {
        for (position, gateway) in (0..nodes - 3).enumerate() {
            let mut cluster = new_cluster(seed, nodes, true);
            cluster.put(cluster.owner(KEY, 0), KEY, None);
            let owners = owners(&cluster);
            for node in owners {
                cluster.world.crash(node, None);
            }
            let mut others = (0..nodes).filter(|node| !owners.contains(node));
            let gateway = others.nth(gateway).expect("there are more nodes");
            let begun = cluster.world.now;
            let (op, response) = cluster.put(gateway, KEY, None);
            assert_eq!(response.ops(), [op], "{nodes} nodes, other {position}");
            let took = (cluster.world.now - begun) / MS;
            assert!(took < 2_000, "{took} ms");
            for node in owners {
                cluster.world.start(node);
            }
            cluster.wait(10_000);
            cluster.finish();
        }
    }
}

/// All replicas of a key crash together, and the client sends the same write through each remaining node.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn retried_sloppy_write_succeeds_right_after_all_replicas_crash() {
    let mut cluster = new_cluster(513, 5, true);
    let owners = owners(&cluster);
    for node in owners {
        cluster.world.crash(node, None);
    }
    let others: Vec<usize> = (0..5).filter(|node| !owners.contains(node)).collect();
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    for node in others {
        assert_eq!(cluster.send(node, op).ops(), [op]);
    }
    for node in owners {
        cluster.world.start(node);
    }
    cluster.wait(10_000);
    cluster.finish();
}

/// Two of three replicas crash together. The third serves a read with r = 1, and does so without delay if it
/// is also the coordinator.
#[test]
fn read_with_r_1_succeeds_on_last_live_replica() {
    for nodes in [3, 5] {
        for last in 0..3 {
            let mut cluster = new_cluster(520, nodes, false);
            let owners = owners(&cluster);
            let (op, _) = cluster.put(owners[0], KEY, None);
            cluster.wait(1_000);
            for node in owners.into_iter().filter(|node| *node != owners[last]) {
                cluster.world.crash(node, None);
            }
            for gateway in 0..nodes {
                if cluster.world.processes[gateway].machine.is_none() {
                    continue;
                }
                let begun = cluster.world.now;
                assert_eq!(cluster.get(gateway, KEY, 1).ops(), [op]);
                let took = (cluster.world.now - begun) / MS;
                let most = if gateway == owners[last] { 10 } else { 500 };
                assert!(took < most, "{took} ms at n{}", gateway + 1);
            }
        }
    }
}

/// A coordinator whose own disk is full is replaced by a fallback, like any other replica.
#[test]
fn fallback_replaces_coordinator_with_full_disk() {
    let mut cluster = new_cluster(506, 5, true);
    let [a, b, _] = owners(&cluster);
    for full in [a, b] {
        cluster.world.inject(Fault::DiskFull(full, 4_000 * MS));
    }
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.world.history.ops[op.index()].w = 3;
    assert_eq!(cluster.send(a, op).ops(), [op]);
    cluster.wait(5_000);
    cluster.finish();
}

/// One replica is stale and full, and another has crashed. The timeout is too short to detect the crash.
#[test]
fn sloppy_read_gives_up_repair_if_one_replica_is_full_and_another_is_silent() {
    let mut cluster = new_cluster(507, 5, true);
    let [a, full, crashed] = owners(&cluster);
    cluster.world.inject(Fault::DiskFull(full, 4_000 * MS));
    let (first, _) = cluster.put(a, KEY, None);
    cluster.world.crash(crashed, None);

    let op = cluster.prepare_write(KEY, false, None, Condition::IfAbsent);
    let world = &mut cluster.world;
    let mut attempt = world.workload.write(0, op, &mut world.history);
    let (Request::Put(put), serial) = (&mut attempt.request, attempt.serial) else {
        panic!("the operation is a put");
    };
    (put.timeout_ms, attempt.timeout, attempt.target) = (800, 800 * MS, a);
    world.send_request(attempt);
    assert_eq!(cluster.await_result(serial).code(), Some(ErrorCode::Conflict));
    assert_eq!(cluster.get(a, KEY, 2).ops(), [first]);
    cluster.world.start(crashed);
    cluster.finish();
}

fn has_coordinated(cluster: &TestCluster, node: usize) -> bool {
    cluster.has_reported(node, |event| matches!(event, Event::DotAllocated { .. }))
}

/// The only fallback coordinates in place of the first replica, which then stores the write after all. The
/// write needs a hint for one of the other two.
#[test]
fn coordinating_fallback_stands_in_for_another_replica_once_the_first_responds() {
    let mut cluster = new_cluster(508, 4, true);
    let owners @ [a, full, crashed] = owners(&cluster);
    let fallback = (0..4).find(|node| !owners.contains(node)).expect("there are four nodes");
    cluster.put(a, KEY, None);
    cluster.wait(100);
    for low in [a, full] {
        cluster.world.inject(Fault::DiskLow(low, 4_000 * MS));
    }
    cluster.world.inject(Fault::DiskFull(full, 4_000 * MS));
    cluster.world.crash(crashed, None);
    let (op, response) = cluster.put(fallback, KEY, None);
    assert!(response.ops().contains(&op));
    assert!(has_coordinated(&cluster, fallback));
    cluster.world.start(crashed);
    cluster.finish();
}

/// A fallback coordinates in place of the first replica, which reports overload before the fallback's own
/// disk turns out to be full.
#[test]
fn full_coordinating_fallback_passes_on_no_hint_for_overloaded_replica() {
    let mut coordinators = 0;
    for position in 0..2 {
        let mut options = Options { sloppy: true, ..Options::fault_free(509) };
        options.workload.timeout = Duration::from_secs(5);
        options.limits.key_queue_max = 1;
        (options.disk.sync_min, options.disk.sync_mean) = (3 * MS, 3 * MS);
        let mut cluster = TestCluster::with_options(options);
        let owners @ [busy, b, c] = owners(&cluster);
        let mut others = (0..5).filter(|node| !owners.contains(node));
        let full = others.nth(position).expect("there are five nodes");
        cluster.world.inject(Fault::HangingReads(busy, 3_000 * MS));
        cluster.world.inject(Fault::DiskFull(full, 3_000 * MS));
        for low in [b, c] {
            cluster.world.inject(Fault::DiskLow(low, 3_000 * MS));
        }
        let op = cluster.prepare_write(KEY, false, None, Condition::None);
        cluster.world.history.ops[op.index()].w = 3;
        assert_eq!(cluster.send(full, op).ops(), [op]);
        if has_coordinated(&cluster, full) {
            coordinators += 1;
            for (node, limit) in [(busy, Limit::KeyQueue), (full, Limit::DiskFull)] {
                assert!(cluster.has_reported(node, |event| *event == Event::Rejected { limit }));
            }
            let uses_fallback = |event: &Event| matches!(event, Event::FallbackUsed { .. });
            assert!(!cluster.has_reported(full, uses_fallback));
        }
    }
    assert!(coordinators > 0, "one of the two is the first fallback");
}
