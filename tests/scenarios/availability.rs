//! Availability while some nodes are dead, or have no disk space.

use std::time::Duration;

use quorate_sim::{
    Options, clients::history::ReadContext, faults::nemesis::Fault, test_cluster::TestCluster,
};
use quorate_wire::Condition;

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
