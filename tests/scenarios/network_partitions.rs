//! Requests on both sides of complete, partial and one-way network partitions between six nodes.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quorate_sim::{
    Options, clients::history::OpIndex, faults::nemesis::Fault, test_cluster::TestCluster,
};
use quorate_wire::{Condition, ErrorCode, Request, Response, WriteRequest};

const MS: u64 = 1_000_000;
const KEYS: u32 = 24;
const NODES: usize = 6;
const LOCK_BUCKET: &str = "locks";

type Links = Vec<(usize, usize)>;

/// Returns a cluster in which every key has a value on all its replicas, and the puts of these values.
fn filled_cluster(seed: u64) -> (TestCluster, Vec<OpIndex>) {
    let mut options = Options::fault_free(seed);
    options.nodes = NODES;
    options.sloppy = true;
    options.workload.keys = KEYS as usize;
    options.workload.timeout = Duration::from_secs(5);
    let mut cluster = TestCluster::with_options(options);
    let old = (0..KEYS).map(|key| cluster.put(0, key, None).0).collect();
    cluster.wait(1_000);
    (cluster, old)
}

fn one_way_links(from: &[usize], to: &[usize]) -> Links {
    let pairs = from.iter().flat_map(|a| to.iter().map(move |b| (*a, *b)));
    pairs.collect()
}

fn links_between(one: &[usize], other: &[usize]) -> Links {
    [one_way_links(one, other), one_way_links(other, one)].concat()
}

fn cut(cluster: &mut TestCluster, links: &Links) {
    cluster.world.inject(Fault::Partition(links.clone(), 60_000 * MS));
}

fn owners(cluster: &TestCluster, key: u32) -> [usize; 3] {
    [0, 1, 2].map(|position| cluster.owner(key, position))
}

/// Every node still reaches at least one peer, so it accepts all sloppy writes. It serves each key that has a
/// reachable replica, and reports the other keys as unavailable, never as absent.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn sloppy_requests_are_fast_three_seconds_into_network_partition() {
    let cuts = [
        links_between(&[0, 1], &[2, 3, 4, 5]),
        links_between(&[0, 2, 4], &[1, 3, 5]),
        one_way_links(&[4, 5], &[0, 1, 2, 3]),
        links_between(&[0, 1], &[3, 4, 5]),
        links_between(&[0], &[2]),
    ];
    let mut unknown = 0;
    for (seed, links) in (600..).zip(cuts) {
        let (mut cluster, old) = filled_cluster(seed);
        cut(&mut cluster, &links);
        cluster.wait(3_000);
        for (key, old) in (0..KEYS).zip(old) {
            for node in 0..NODES {
                let is_cut = |owner: &usize| {
                    links.contains(&(node, *owner)) || links.contains(&(*owner, node))
                };
                let began = cluster.world.now;
                let response = cluster.get(node, key, 2);
                if owners(&cluster, key).iter().all(is_cut) {
                    assert_eq!(response.code(), Some(ErrorCode::Unavailable));
                    unknown += 1;
                } else {
                    assert_eq!(response.ops(), [old], "seed {seed}, key {key}, node {node}");
                }
                assert!(cluster.world.now - began < 100 * MS);
            }
            let node = key as usize % NODES;
            let began = cluster.world.now;
            let (new, response) = cluster.put(node, key, None);
            assert!(response.ops().contains(&new));
            assert!(cluster.get(node, key, 2).ops().contains(&new));
            assert!(cluster.world.now - began < 200 * MS);
        }
        cluster.finish();
    }
    assert!(unknown > 0, "some side had no replica of some key");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn read_at_start_of_network_partition_succeeds() {
    let (mut cluster, old) = filled_cluster(610);
    let [a, b, c] = owners(&cluster, 0);
    cut(&mut cluster, &links_between(&[a], &[b, c]));
    assert_eq!(cluster.get(a, 0, 2).ops(), [old[0]]);
    cluster.finish();
}

/// A delete removes only what its client has seen, so a hinted tombstone does not prove the key is gone.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn hinted_tombstone_does_not_prove_key_absent() {
    let (mut cluster, old) = filled_cluster(611);
    let owners = owners(&cluster, 0);
    let others: Vec<usize> = (0..NODES).filter(|node| !owners.contains(node)).collect();
    cut(&mut cluster, &links_between(&owners, &others));
    cluster.wait(3_000);
    let (_, response) = cluster.put(others[0], 0, None);
    cluster.delete(others[1], 0, response.context());
    for node in others.iter().copied() {
        assert_eq!(cluster.get(node, 0, 2).code(), Some(ErrorCode::Unavailable));
    }
    let (_, response) = cluster.put_if(others[0], 0, None, Condition::IfAbsent);
    assert_eq!(response.code(), Some(ErrorCode::Unavailable));
    assert_eq!(cluster.get(owners[0], 0, 2).ops(), [old[0]]);
    cluster.finish();
}

/// Nodes that restart in a minority cannot register their data directories, but must still serve sloppy
/// reads. Covers keys with one and with two replicas on the restarted nodes.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn replicas_restarted_in_minority_serve_sloppy_reads() {
    let (mut cluster, old) = filled_cluster(617);
    let side = [4, 5];
    cut(&mut cluster, &links_between(&side, &[0, 1, 2, 3]));
    for node in side {
        cluster.world.crash(node, None);
        cluster.world.start(node);
    }
    cluster.wait(3_000);
    let mut kinds = BTreeSet::new();
    for (key, old) in (0..KEYS).zip(old) {
        let replicas = owners(&cluster, key).iter().filter(|node| side.contains(node)).count();
        kinds.insert(replicas);
        if replicas > 0 {
            assert_eq!(cluster.get(4, key, 2).ops(), [old]);
            let (new, _) = cluster.put(5, key, None);
            assert_eq!(cluster.get(4, key, 2).ops(), [old, new]);
        }
    }
    assert!(kinds.contains(&1) && kinds.contains(&2));
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn isolated_node_rejects_quorum_requests_immediately() {
    let (mut cluster, old) = filled_cluster(612);
    let alone = cluster.owner(0, 0);
    let others: Vec<usize> = (0..NODES).filter(|node| *node != alone).collect();
    cut(&mut cluster, &one_way_links(&others, &[alone]));
    cluster.wait(3_000);
    let began = cluster.world.now;
    assert_eq!(cluster.get(alone, 0, 2).code(), Some(ErrorCode::Unavailable));
    let (_, response) = cluster.put(alone, 0, None);
    assert_eq!(response.code(), Some(ErrorCode::Unavailable));
    assert_eq!(cluster.get(alone, 0, 1).ops(), [old[0]]);
    assert!(cluster.world.now - began < 20 * MS);
    cluster.finish();
}

/// A node starts with its clock two minutes behind, and reaches only one node with a correct clock.
#[test]
fn node_with_unconfirmed_clock_forwards_ttl_write() {
    let (mut cluster, _) = filled_cluster(613);
    let [late, peer, _] = owners(&cluster, 0);
    let others: Vec<usize> = (0..NODES).filter(|node| ![late, peer].contains(node)).collect();
    cluster.world.crash(late, None);
    cluster.world.processes[late].clock.set_offset(-120_000);
    cut(&mut cluster, &links_between(&[late], &others));
    cluster.world.start(late);
    cluster.wait(5_000);
    let seen = cluster.get(peer, 0, 2).context();
    let lease = cluster.prepare_write(0, false, Some(seen), Condition::None);
    cluster.world.history.ops[lease.index()].ttl_ms = 60_000;
    assert_eq!(cluster.send(late, lease).ops(), [lease]);
    assert_eq!(cluster.get(peer, 0, 2).ops(), [lease]);
    assert_eq!(cluster.get(late, 0, 1).code(), Some(ErrorCode::Overloaded));
    assert_eq!(cluster.get(late, 1, 1).code(), None, "this value cannot expire");
    cluster.finish();
}

fn lock_request(key: &str, id: u128) -> Request {
    Request::Put(WriteRequest {
        bucket: LOCK_BUCKET.to_owned(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Some(Bytes::from_static(b"mine")),
        condition: Condition::IfAbsent,
        ttl_ms: Some(60_000),
        op_id: Bytes::copy_from_slice(&(1 << 100 | id).to_be_bytes()),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    })
}

/// Node 2 reaches all nodes, so all its requests succeed, even though some owners lack a majority. Requests
/// through the other nodes succeed or are rejected, but never wait.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strong_requests_do_not_wait_for_unreachable_owners() {
    let (mut cluster, _) = filled_cluster(614);
    cluster.fill_bucket(0, LOCK_BUCKET, 3, 1);
    cut(&mut cluster, &links_between(&[0, 1], &[3, 4, 5]));
    cluster.wait(3_000);
    for number in 0..120_u8 {
        let node = usize::from(number) % NODES;
        let began = cluster.world.now;
        let response =
            cluster.request(node, lock_request(&format!("l{number}"), number.into()), 5_000);
        match response {
            Some(Response::Written(_)) => {}
            Some(Response::Error(error)) if node != 2 => {
                assert_eq!(error.code, ErrorCode::Unavailable);
            }
            other => panic!("node {node}: {other:?}"),
        }
        assert!(cluster.world.now - began < 100 * MS);
    }
}

/// One owner of a strong key is cut off, and the other two propose at the same moment. The rejected
/// proposer begins a higher Paxos round, and does not wait for the vote of the cut-off owner.
#[test]
fn rejected_proposer_does_not_wait_for_unreachable_owner() {
    let mut cluster = TestCluster::with_options(Options { nodes: 3, ..Options::fault_free(618) });
    cluster.fill_bucket(0, LOCK_BUCKET, 3, 1);
    cut(&mut cluster, &links_between(&[0, 1], &[2]));
    cluster.wait(3_000);
    for number in 0..20_u128 {
        let began = cluster.world.now;
        let serials = [0, 1].map(|node| {
            let request = lock_request(&format!("l{number}"), 2 * number + node as u128);
            cluster.start_admin(node, request, 5_000)
        });
        let mut codes = serials.map(|serial| cluster.await_result(serial).code());
        codes.sort_by_key(Option::is_some);
        assert_eq!(codes, [None, Some(ErrorCode::Conflict)]);
        assert!(cluster.world.now - began < 200 * MS);
    }
}

/// An isolated node starts with a skewed clock, and then reconnects to its peers one by one. Meanwhile it
/// receives requests for free locks if its clock is behind, and for held locks if its clock is ahead.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn skewed_clock_never_grants_lock_twice() {
    for (seed, wrong_ms) in [(615, -120_000), (616, 120_000)] {
        let mut cluster =
            TestCluster::with_options(Options { nodes: 3, ..Options::fault_free(seed) });
        cluster.fill_bucket(0, LOCK_BUCKET, 3, 1);
        cluster.world.crash(0, None);
        cluster.world.processes[0].clock.set_offset(wrong_ms);
        for (other, ms) in [(1, 4_000), (2, 8_000)] {
            let links = links_between(&[0], &[other]);
            cluster.world.inject(Fault::Partition(links, ms * MS));
        }
        cluster.world.start(0);
        cluster.wait(4_000);
        let order = if wrong_ms < 0 { [0, 1] } else { [1, 0] };
        let mut taken = 0;
        for number in 0..80_u128 {
            let holders = order.into_iter().filter(|node| {
                let request = lock_request(&format!("l{number}"), 2 * number + *node as u128);
                matches!(cluster.request(*node, request, 5_000), Some(Response::Written(_)))
            });
            let holders = holders.count();
            assert!(holders <= 1, "lock {number} has two holders");
            taken += holders;
            cluster.wait(100);
        }
        assert_eq!(taken, 80);
    }
}
