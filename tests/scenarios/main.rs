//! Scripted scenarios on the simulated cluster. Each tests one way to lose data, with every oracle enabled.
//!
//! Case numbers refer to the list of known ways in which leaderless stores lose data.
//!
//! | cases | where |
//! |---|---|
//! | 1, 3, 5, 12, 19, 21, 26, 31, 42 | here |
//! | 23, 24, 25, 27, 28, 29 | `disk_faults`; 25 also `scrub_and_verify` |
//! | 2, 35 | `clocks` |
//! | 7, 39, 48 | `data_dir_identity` |
//! | 18, 32, 44, 45 | `network` |
//! | 43, 46, 50 | `misbehaving_clients` |
//! | retries on busy keys; clients' clocks | `retries` |
//! | session reads from stale replicas | `sessions` |
//! | requests while replicas are down | `availability` |
//! | both sides of a network partition | `network_partitions` |
//! | grants and revocations | `access_revocation` |
//! | bulk loads | `bulk_loads` |
//! | the reads of backups | `sweeps` |
//! | keys from backups | `restores` |
//! | the figures of `ring plan` | `ring_plans` |
//! | several sites | `sites` |
//! | nodes with several shards | `shards` |
//! | large clusters | `large_clusters` |
//! | paths that few seeds reach | `rare_path_regressions` |
//! | large values | `reads` |
//! | delta replication | `delta_replication` |
//! | strong keys while members join, leave, and are lost | `strong_keys` |
//! | 8, 30 | no scenario: oracles W4 and W5 in every run, mutant `merge_by_overwrite` |
//! | 20, 22, 49 | real files: the store's conformance suite, golden files |
//! | 40, 47 | real processes: `tests/process` |
//! | 4, 10, 14 to 17 | `hints` |
//! | 9 | no scenario: oracle W7 in every run, mutant `hint_deleted_on_send` |
//! | 11, 13, 36 to 38 | `ring_changes`; 37 also `buckets` |
//! | 6, 33, 44 | `gc` |
//! | 7, 34, 48 after garbage collection | `stale_data_quarantine` |
//! | 34 for a former member | `gc` |
//! | 41 | `counters`, and the counter oracle in every run with counters |
//! | JSON that merges field by field | `documents` |
//! | racing conditions, and the context of a write | `conditions` |
//! | waiters, and the cursors of feeds | `feeds` |
//! | the cost of querying and repairing collections | `collection_costs` |
//!
//! Quorate does not tolerate a disk that acknowledges a write but keeps the old version (the other half of
//! case 27), because the node may then reuse a dot. To simulate such a disk, use `--extras lying_disk`.

use quorate_sim::{Options, test_cluster::TestCluster};
use quorate_wire::{Condition, ErrorCode};

mod access_revocation;
mod anti_entropy;
mod availability;
mod background_expiry;
mod batches;
mod buckets;
mod bulk_loads;
mod clocks;
mod collection_costs;
mod conditions;
mod counters;
mod data_dir_identity;
mod data_type_storage;
mod delta_replication;
mod disk_faults;
mod documents;
mod feeds;
mod fencing_tokens;
mod full_disks;
mod gc;
mod hanging_disk_reads;
mod hints;
mod large_clusters;
mod lost_log_tails;
mod membership;
mod misbehaving_clients;
mod network;
mod network_partitions;
mod node_admission;
mod one_bad_node;
mod rare_path_regressions;
mod reads;
mod rebuilt_nodes;
mod restores;
mod retries;
mod reused_dots;
mod ring_changes;
mod ring_plans;
mod scrub_and_verify;
mod sessions;
mod shards;
mod sites;
mod skipped_reads;
mod stale_data_quarantine;
mod strong_keys;
mod sweeps;
mod unopenable_store;
mod unrecoverable_ranges;
mod upgrade;
mod zones;

const KEY: u32 = 0;

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn concurrent_writes_become_siblings_until_merged() {
    let mut cluster = TestCluster::new(1);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let (first, _) = cluster.put(a, KEY, None);
    let (second, _) = cluster.put(b, KEY, None);
    let both = cluster.get(a, KEY, 2);
    assert_eq!(both.ops(), [first, second]);
    let (third, response) = cluster.put(b, KEY, Some(both.context()));
    assert_eq!(response.ops(), [third]);
    assert_eq!(cluster.get(a, KEY, 2).ops(), [third]);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn stale_context_replaces_only_versions_it_covers() {
    let mut cluster = TestCluster::new(2);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.put(a, KEY, None);
    let stale = cluster.get(b, KEY, 2).context();
    let (second, _) = cluster.put(a, KEY, Some(stale.clone()));
    let (third, _) = cluster.put(b, KEY, Some(stale));
    assert_eq!(cluster.get(a, KEY, 3).ops(), [second, third]);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn retry_storm_with_lost_responses_applies_write_once() {
    for seed in 0..5 {
        let mut options = Options::fault_free(seed);
        options.net.client_loss = 400_000;
        options.net.loss = 100_000;
        let mut cluster = TestCluster::with_options(options);
        let op = cluster.prepare_write(KEY, false, None, Condition::None);
        for round in 0..12 {
            let node = cluster.owner(KEY, round % 3);
            cluster.start_write(node, op);
            cluster.wait(3);
        }
        cluster.wait(5_000);
        cluster.world.network.heal();
        let a = cluster.owner(KEY, 0);
        assert_eq!(cluster.get(a, KEY, 3).ops(), [op]);
        cluster.finish();
    }
}

#[test]
fn retry_does_not_resurrect_overwritten_value() {
    let mut cluster = TestCluster::new(3);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    let (first, _) = cluster.put(a, KEY, None);
    let seen = cluster.get(a, KEY, 2).context();
    let (second, _) = cluster.put(b, KEY, Some(seen));
    let again = cluster.send(c, first);
    assert_eq!(again.ops(), [second], "the retry returns the current value");
    assert_eq!(cluster.get(a, KEY, 3).ops(), [second]);
    cluster.finish();
}

#[test]
fn retry_on_stale_replica_is_deduplicated() {
    let mut cluster = TestCluster::new(13);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    cluster.world.isolate(c);
    let (first, _) = cluster.put(a, KEY, None);
    let seen = cluster.get(a, KEY, 2).context();
    let (second, _) = cluster.put(b, KEY, Some(seen));
    cluster.world.network.restore_links();
    let again = cluster.send(c, first);
    assert_eq!(again.ops(), [second], "it asked the others first");
    assert_eq!(cluster.world.history.op(first).dots.len(), 1, "one dot");
    cluster.finish();
}

#[test]
fn coordinator_that_lost_record_reuses_no_dot() {
    let mut cluster = TestCluster::new(4);
    let a = cluster.owner(KEY, 0);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    assert!(cluster.world.lose_record(a, KEY), "the record was there");
    let (second, _) = cluster.put(a, KEY, None);
    assert_eq!(cluster.get(a, KEY, 3).ops(), [first, second]);
    cluster.finish();
}

#[test]
fn crash_between_send_and_fsync_reuses_no_dot() {
    let mut cluster = TestCluster::new(5);
    let a = cluster.owner(KEY, 0);
    cluster.put(a, KEY, None);
    cluster.wait(1_000);
    // The coordinator's own sync is so slow that the other two replicas acknowledge before it.
    cluster.world.processes[a].disk.set_slow(true);
    let seen = cluster.get(a, KEY, 2).context();
    let (second, response) = cluster.put(a, KEY, Some(seen));
    assert_eq!(response.ops(), [second]);
    cluster.world.crash(a, None);
    cluster.world.processes[a].disk.set_slow(false);
    cluster.world.start(a);
    cluster.wait(3_000);
    let (third, _) = cluster.put(a, KEY, None);
    assert_eq!(cluster.get(a, KEY, 3).ops(), [second, third]);
    cluster.finish();
}

#[test]
fn unknown_outcome_write_stays_visible_once_read() {
    let mut cluster = TestCluster::new(6);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.world.isolate(a);
    let (op, response) = cluster.put(a, KEY, None);
    assert_eq!(response.code(), Some(ErrorCode::UnknownOutcome));
    assert_eq!(cluster.get(b, KEY, 2).ops(), [], "no other replica has the write");
    cluster.world.network.restore_links();
    cluster.wait(10_000);
    assert_eq!(cluster.get(b, KEY, 3).ops(), [op]);
    cluster.world.isolate(a);
    assert_eq!(cluster.get(b, KEY, 2).ops(), [op], "the write stays visible after it was read");
    cluster.finish();
}

#[test]
fn corrupt_record_is_not_treated_as_absent() {
    let mut cluster = TestCluster::new(7);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let (first, _) = cluster.put(b, KEY, None);
    cluster.wait(1_000);
    assert!(cluster.world.corrupt(a, KEY), "the record was there");
    let (_, response) = cluster.put_if(a, KEY, None, Condition::IfAbsent);
    assert_eq!(response.code(), Some(ErrorCode::Conflict));
    assert_eq!(cluster.get(a, KEY, 2).ops(), [first]);
    let (second, _) = cluster.put(a, KEY, None);
    assert_eq!(cluster.get(b, KEY, 3).ops(), [first, second]);
    cluster.finish();
}

#[test]
fn deleted_key_stays_deleted_when_stale_replica_returns() {
    let mut cluster = TestCluster::new(8);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 2);
    cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.crash(b, None);
    let seen = cluster.get(a, KEY, 2).context();
    cluster.delete(a, KEY, seen);
    assert_eq!(cluster.get(a, KEY, 2).ops(), []);
    cluster.world.start(b);
    cluster.wait(10_000);
    assert_eq!(cluster.get(b, KEY, 2).ops(), []);
    assert_eq!(cluster.get(b, KEY, 3).ops(), []);
    cluster.finish();
}

#[test]
fn future_clock_does_not_block_later_overwrite() {
    let mut cluster = TestCluster::new(9);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.world.processes[a].clock.set_offset(1_000 * 3_600 * 1_000);
    cluster.put(a, KEY, None);
    let seen = cluster.get(b, KEY, 2).context();
    let (second, _) = cluster.put(b, KEY, Some(seen));
    assert_eq!(cluster.get(a, KEY, 3).ops(), [second]);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn acked_writes_survive_power_loss_on_all_nodes() {
    let mut cluster = TestCluster::new(10);
    let a = cluster.owner(KEY, 0);
    let (op, _) = cluster.put(a, KEY, None);
    for node in 0..5 {
        cluster.world.crash(node, None);
    }
    for node in 0..5 {
        cluster.world.start(node);
    }
    cluster.wait(10_000);
    assert_eq!(cluster.get(a, KEY, 2).ops(), [op]);
    cluster.finish();
}

#[test]
fn failed_fsync_stops_node_without_data_loss() {
    let mut cluster = TestCluster::new(11);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.world.processes[b].disk.fail_next_sync();
    let (second, response) = cluster.put(a, KEY, None);
    assert_eq!(response.ops(), [first, second], "two of three are enough");
    cluster.wait(100);
    assert!(cluster.world.processes[b].machine.is_none(), "the node must stop");
    cluster.finish();
}

#[test]
fn racing_conditional_writes_keep_every_acked_value() {
    let mut cluster = TestCluster::new(12);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.put(a, KEY, None);
    cluster.wait(1_000);
    let seen = cluster.get(a, KEY, 3).context();
    let first = cluster.prepare_write(KEY, false, Some(seen.clone()), Condition::IfMatch);
    let second = cluster.prepare_write(KEY, false, Some(seen), Condition::IfMatch);
    let one = cluster.start_write(a, first);
    let two = cluster.start_write(b, second);
    let failed =
        [cluster.await_result(one), cluster.await_result(two)].map(|response| response.code());
    let live = cluster.get(a, KEY, 3).ops();
    match failed {
        [None, None] => assert_eq!(live, [first, second]),
        [None, Some(ErrorCode::Conflict)] => assert_eq!(live, [first]),
        [Some(ErrorCode::Conflict), None] => assert_eq!(live, [second]),
        other => panic!("{other:?}"),
    }
    cluster.finish();
}
