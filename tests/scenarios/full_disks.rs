//! A completely full disk, which stores neither records nor GC epochs, together with GC or a corrupt copy.

use std::time::Duration;

use bytes::Bytes;
use quorate_model::storage::{
    Table,
    gc_epochs::{META_GC_EPOCHS_KEY, slot_of_token},
};
use quorate_ring::Token;
use quorate_sim::{Options, test_cluster::TestCluster, world::key_owners::TOKEN_SEED};
use quorate_wire::{Condition, GetRequest, Request, Response, WriteRequest};

use crate::gc::{eager_gc_options, put_and_delete};

const KEY: u32 = 0;
const MS: u64 = 1_000_000;

fn owners(cluster: &TestCluster) -> [usize; 3] {
    [0, 1, 2].map(|position| cluster.owner(KEY, position))
}

fn set_full(cluster: &mut TestCluster, nodes: &[usize], is_full: bool) {
    for &node in nodes {
        cluster.world.processes[node].disk.set_full(is_full);
    }
}

fn set_cut(cluster: &mut TestCluster, one: usize, other: usize, is_cut: bool) {
    cluster.world.network.set_cut(one, other, is_cut);
    cluster.world.network.set_cut(other, one, is_cut);
}

fn has_stored_gc_epochs(cluster: &TestCluster, node: usize) -> bool {
    cluster.world.processes[node].disk.synced(Table::Meta, META_GC_EPOCHS_KEY).is_some()
}

/// Returns how many values of `KEY` a node has on its disk; `None` if it has no readable record.
fn value_count(cluster: &TestCluster, node: usize) -> Option<usize> {
    Some(cluster.world.record(node, KEY)?.version_set.live_values(0).count())
}

/// Fills the disks of `nodes`, and lets a GC round raise the GC epoch of `KEY` on all other members.
fn miss_gc_fence(cluster: &mut TestCluster, nodes: &[usize]) {
    put_and_delete(cluster);
    cluster.wait(20);
    set_full(cluster, nodes, true);
    cluster.wait(10_000);
    for node in 0..cluster.world.processes.len() {
        assert_eq!(has_stored_gc_epochs(cluster, node), !nodes.contains(&node));
    }
}

#[test]
fn full_node_delivers_hint_after_gc_and_keeps_it_until_gc_epoch_is_stored() {
    let mut options = eager_gc_options(352);
    options.sloppy = true;
    let mut cluster = TestCluster::with_options(options);
    let owners @ [first, _, away] = owners(&cluster);
    let fallbacks: Vec<usize> = (0..5).filter(|node| !owners.contains(node)).collect();
    miss_gc_fence(&mut cluster, &fallbacks);
    cluster.world.isolate(away);
    cluster.wait(20_000);
    set_full(&mut cluster, &fallbacks, false);
    cluster.put(first, KEY, None);
    cluster.wait(100);
    set_full(&mut cluster, &fallbacks, true);
    let has_hint = |cluster: &TestCluster, node| cluster.world.hints_of(node, KEY).next().is_some();
    let holder = *fallbacks.iter().find(|node| has_hint(&cluster, **node)).expect("a fallback");
    assert!(!has_stored_gc_epochs(&cluster, holder));

    set_cut(&mut cluster, holder, away, false);
    cluster.wait(10_000);
    assert_eq!(value_count(&cluster, away), Some(1));

    set_full(&mut cluster, &fallbacks, false);
    for _ in 0..1_000 {
        assert!(has_hint(&cluster, holder) || has_stored_gc_epochs(&cluster, holder));
        cluster.wait(5);
    }
    assert!(!has_hint(&cluster, holder));
    cluster.finish();
}

/// The read must bring the only other replica up to date, because a new Paxos round needs the full disk.
#[test]
fn full_node_completes_strong_read_after_gc() {
    let mut options = eager_gc_options(353);
    options.nodes = 3;
    options.anti_entropy.interval = Duration::from_hours(1);
    let mut cluster = TestCluster::with_options(options);
    let [first, full, stale] = owners(&cluster);
    let (bucket, timeout_ms) = ("strong".to_owned(), 2_000);
    cluster.fill_bucket(first, &bucket, 3, 0);
    cluster.wait(5_000);
    let slot = slot_of_token(cluster.world.layout.record_keys[0].token);
    let key = (0..u32::MAX)
        .map(|number| Bytes::from(number.to_string()))
        .find(|key| slot_of_token(Token::for_key(TOKEN_SEED, &bucket, key).get()) == slot)
        .expect("every slot has keys");
    for (id, value, is_missed) in [(1, "old", false), (2, "newest", true)] {
        let put = WriteRequest {
            bucket: bucket.clone(),
            key: key.clone(),
            value: Some(value.into()),
            op_id: vec![id; 16].into(),
            timeout_ms,
            ..WriteRequest::default()
        };
        set_cut(&mut cluster, first, stale, is_missed);
        let written = cluster.request(first, Request::Put(put), timeout_ms);
        assert!(matches!(written, Some(Response::Written(_))), "{written:?}");
        set_cut(&mut cluster, first, stale, false);
        cluster.wait(100);
    }
    miss_gc_fence(&mut cluster, &[full]);
    cluster.world.crash(first, None);
    cluster.wait(5_000);
    let has_newest = |node: usize| {
        let records = cluster.world.processes[node].disk.readable(Table::Objects);
        records.iter().any(|(_, record)| record.windows(6).any(|bytes| bytes == b"newest"))
    };
    assert!(has_newest(full) && !has_newest(stale));

    let get = GetRequest { bucket, key, timeout_ms, ..GetRequest::default() };
    let got = cluster.request(full, Request::Get(get), timeout_ms);
    let Some(Response::Got(got)) = got else { panic!("{got:?}") };
    assert_eq!(got.siblings[0].value, Some("newest".into()));
    set_full(&mut cluster, &[full], false);
    cluster.finish();
}

#[test]
fn first_write_of_full_coordinator_after_gc_succeeds() {
    let mut cluster = TestCluster::with_options(eager_gc_options(354));
    let [first, full, _] = owners(&cluster);
    miss_gc_fence(&mut cluster, &[full]);
    let (op, response) = cluster.put(full, KEY, None);
    assert_eq!(response.code(), None);
    assert!(cluster.get(first, KEY, 2).ops().contains(&op));
    assert_eq!(value_count(&cluster, first), Some(1));
    set_full(&mut cluster, &[full], false);
    cluster.finish();
}

/// One replica acknowledges a write, loses it, and recovers the key from two nodes that lack the write: the
/// coordinator, whose disk is full or slow, and a replica that the write has yet to reach.
#[test]
fn write_has_w_copies_although_a_replica_has_recovered_without_it() {
    for (is_full, loses_block) in [(true, false), (true, true), (false, false), (false, true)] {
        let mut options = Options::fault_free(355);
        options.limits.cache_bytes_max = 0;
        options.disk.sync_min = 10 * MS;
        let mut cluster = TestCluster::with_options(options);
        let owners @ [coordinator, forgetful, late] = owners(&cluster);
        cluster.put(coordinator, KEY, None);
        cluster.wait(1_000);
        let wait_for_values = |cluster: &mut TestCluster, count| {
            let is_there = (0..300).any(|_| {
                cluster.wait(1);
                value_count(cluster, forgetful) == Some(count)
            });
            assert!(is_there, "{count} values, full: {is_full}, block: {loses_block}");
        };

        cluster.world.processes[coordinator].disk.set_full(is_full);
        cluster.world.processes[coordinator].disk.set_slow(!is_full);
        cluster.world.network.stall(coordinator, late, cluster.world.now + 600 * MS);
        let op = cluster.prepare_write(KEY, false, None, Condition::None);
        let write = cluster.start_write(coordinator, op);
        wait_for_values(&mut cluster, 2);
        cluster.wait(2);
        if loses_block {
            cluster.world.lose_block(forgetful, KEY);
        } else {
            assert!(cluster.world.corrupt(forgetful, KEY));
            cluster.get(forgetful, KEY, 1);
        }
        wait_for_values(&mut cluster, 1);

        assert_eq!(cluster.await_result(write).code(), None);
        let copies = owners.iter().filter(|node| value_count(&cluster, **node) == Some(2));
        assert!(copies.count() >= 2, "full: {is_full}, block: {loses_block}");
        cluster.world.processes[coordinator].disk.set_full(false);
        cluster.world.processes[coordinator].disk.set_slow(false);
        cluster.finish();
    }
}
