//! Sloppy quorums spread a write's copies across zones, but still succeed if only one zone is reachable.

use std::collections::BTreeSet;

use quorate_sim::{Options, clients::workload::CallOutcome, test_cluster::TestCluster};
use quorate_wire::{Condition, Response};

const KEY: u32 = 0;
const MS: u64 = 1_000_000;

/// Returns six nodes in three zones, and the owners of the key.
fn three_zone_cluster(seed: u64) -> (TestCluster, [usize; 3]) {
    let mut options = Options::fault_free(seed);
    options.sloppy = true;
    options.nodes = 6;
    options.sites.zones = 3;
    let cluster = TestCluster::with_options(options);
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    (cluster, owners)
}

/// Returns the other node in the same zone.
const fn zone_peer(node: usize) -> usize {
    (node + 3) % 6
}

/// Writes the key, and returns the number of zones that have acknowledged the write.
fn put_and_count_zones(cluster: &mut TestCluster, coordinator: usize) -> usize {
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    let serial = cluster.start_write(coordinator, op);
    cluster.await_result(serial);
    let received = &cluster.world.outcomes.as_ref().expect("responses are recorded")[&serial];
    let CallOutcome::Response(response, _) = received else {
        panic!("the write got no response");
    };
    let Response::Written(reply) = &**response else {
        panic!("the write has failed: {received:?}");
    };
    let zone = |name: &String| name[1..].parse::<usize>().expect("nodes are numbered") % 3;
    reply.durable_on.iter().map(zone).collect::<BTreeSet<_>>().len()
}

#[test]
fn hint_is_stored_in_zone_of_its_owner() {
    for position in 0..3 {
        let (mut cluster, owners) = three_zone_cluster(1);
        let down = owners[position];
        cluster.world.crash(down, None);
        cluster.wait(5_000);
        assert_eq!(put_and_count_zones(&mut cluster, owners[(position + 1) % 3]), 2);
        cluster.wait(500);
        assert_eq!(cluster.world.hints_of(zone_peer(down), KEY).count(), 1);
    }
}

#[test]
fn fallbacks_for_crashed_owners_avoid_coordinator_zone() {
    let (mut cluster, [a, b, c]) = three_zone_cluster(2);
    cluster.world.crash(b, None);
    cluster.world.crash(c, None);
    assert_eq!(put_and_count_zones(&mut cluster, a), 2);
    assert_eq!(cluster.world.hints_of(zone_peer(a), KEY).count(), 0);
    cluster.finish();
}

#[test]
fn write_waits_bounded_time_for_second_zone() {
    let (mut cluster, [a, b, c]) = three_zone_cluster(3);
    cluster.world.crash(c, None);
    cluster.world.crash(zone_peer(c), None);
    cluster.wait(5_000);
    for (near, far) in [(a, b), (b, a)] {
        let until = cluster.world.now + 100 * MS;
        for node in [far, zone_peer(far)] {
            cluster.world.network.stall(near, node, until);
        }
        assert_eq!(put_and_count_zones(&mut cluster, near), 2);
        cluster.wait(500);
    }
    cluster.world.isolate(b);
    cluster.world.isolate(zone_peer(b));
    assert_eq!(put_and_count_zones(&mut cluster, a), 1, "before the partition is detected");
    cluster.wait(5_000);
    assert_eq!(put_and_count_zones(&mut cluster, a), 1, "and afterwards");
    cluster.finish();
}

#[test]
fn reads_find_hints_while_all_owners_are_down() {
    let (mut cluster, owners) = three_zone_cluster(4);
    for owner in owners {
        cluster.world.crash(owner, None);
    }
    cluster.wait(5_000);
    assert_eq!(put_and_count_zones(&mut cluster, zone_peer(owners[0])), 2);
    for owner in owners {
        assert_eq!(cluster.get(zone_peer(owner), KEY, 2).ops().len(), 1);
    }
    cluster.finish();
}
