//! Disk faults: corrupt, lost and misdirected records, full disks, and truncated journals.

use std::time::Duration;

use quorate_sim::{Options, test_cluster::TestCluster, world::disk::Disk};
use quorate_wire::ErrorCode;

const KEY: u32 = 0;

#[test]
fn restart_keeps_acked_writes() {
    let mut cluster = TestCluster::new(24);
    let a = cluster.owner(KEY, 0);
    let (first, _) = cluster.put(a, KEY, None);
    let seen = cluster.get(a, KEY, 3).context();
    let (second, _) = cluster.put(a, KEY, Some(seen));
    cluster.wait(1_000);
    cluster.world.crash(a, None);
    cluster.world.start(a);
    cluster.wait(3_000);
    assert_eq!(cluster.get(a, KEY, 1).ops(), [second], "and not {first:?}");
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn corrupt_bytes_are_neither_served_nor_replicated() {
    for seed in 0..8 {
        let mut cluster = TestCluster::new(250 + seed);
        let a = cluster.owner(KEY, 0);
        let b = cluster.owner(KEY, 1);
        let (first, _) = cluster.put(a, KEY, None);
        cluster.wait(1_000);
        assert!(cluster.world.corrupt(b, KEY), "the record was there");
        assert_eq!(cluster.get(b, KEY, 1).ops(), [first], "from another replica");
        let (second, _) = cluster.put(b, KEY, None);
        cluster.wait(1_000);
        assert_eq!(cluster.get(b, KEY, 3).ops(), [first, second]);
        cluster.finish();
    }
}

/// A record in a lost block is refetched without a client request, even though it is still cached.
#[test]
fn lost_block_is_refetched_from_other_replicas() {
    let mut cluster = TestCluster::new(260);
    let a = cluster.owner(KEY, 0);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.lose_block(a, KEY);
    assert!(cluster.world.record(a, KEY).is_none());
    cluster.wait(3_000);
    assert_eq!(cluster.world.processes[a].disk.gaps(), []);
    assert!(cluster.world.record(a, KEY).is_some());
    assert_eq!(cluster.get(a, KEY, 1).ops(), [first]);
    cluster.finish();
}

/// Two replicas have lost the record, and the third is down: no read may report the key as absent. The
/// two replicas remember the lost blocks across a restart, and refill them when the third is back.
#[test]
fn lost_block_refill_waits_for_intact_replica() {
    let mut cluster = TestCluster::new(261);
    let [a, b, c] = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    let (first, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.crash(c, None);
    cluster.world.lose_block(a, KEY);
    cluster.world.lose_block(b, KEY);
    cluster.world.crash(b, None);
    cluster.world.start(b);
    cluster.wait(20_000);
    let gaps =
        |cluster: &TestCluster| [a, b].map(|node| cluster.world.processes[node].disk.gaps().len());
    assert_eq!(gaps(&cluster), [1, 1]);
    assert_eq!(cluster.get(a, KEY, 3).code(), Some(ErrorCode::Unavailable));
    cluster.world.start(c);
    cluster.wait(10_000);
    assert_eq!(gaps(&cluster), [0, 0]);
    assert!([a, b].iter().all(|node| cluster.world.record(*node, KEY).is_some()));
    assert_eq!(cluster.get(b, KEY, 3).ops(), [first]);
    cluster.finish();
}

/// The same block is lost again when its refill has already fetched the record.
#[test]
fn block_lost_again_during_refill_is_refetched() {
    let mut cluster = TestCluster::new(263);
    let a = cluster.owner(KEY, 0);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    let run_until = |cluster: &mut TestCluster, is_reached: &dyn Fn(&Disk) -> bool| {
        let reached = (0..100_000).any(|_| {
            cluster.world.run_until(cluster.world.now + 50_000);
            is_reached(&cluster.world.processes[a].disk)
        });
        assert!(reached, "within five simulated seconds");
    };
    cluster.world.lose_block(a, KEY);
    let close = cluster.world.processes[a].disk.gaps()[0].delete_marker();
    run_until(&mut cluster, &|disk| disk.is_writing(close.key()));
    cluster.world.lose_block(a, KEY);
    run_until(&mut cluster, &|disk| disk.gaps().is_empty());
    assert!(cluster.world.record(a, KEY).is_some());
    assert_eq!(cluster.get(a, KEY, 1).ops(), [first]);
    cluster.finish();
}

/// The checksum covers the key, so a record stored under the wrong key is detected as corrupt.
#[test]
fn misdirected_record_is_detected_as_corrupt() {
    let mut cluster = TestCluster::new(27);
    let a = cluster.owner(KEY, 0);
    let (first, _) = cluster.put(a, KEY, None);
    let other = (1..200)
        .find(|&key| (0..3).any(|position| cluster.owner(key, position) == a))
        .expect("a node has more than one key");
    cluster.put(a, other, None);
    cluster.wait(1_000);
    assert!(cluster.world.misdirect(a, KEY), "both records were there");
    assert_eq!(cluster.get(a, KEY, 1).ops(), [first]);
    cluster.finish();
}

/// A node with a full disk rejects writes but serves reads, and never reuses a dot.
#[test]
fn full_disk_serves_reads_and_reuses_no_dot() {
    let mut cluster = TestCluster::new(28);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.processes[a].disk.set_full(true);
    assert_eq!(cluster.get(a, KEY, 1).ops(), [first]);
    // The coordinator cannot store the write, but the other two replicas can.
    let (second, response) = cluster.put(a, KEY, None);
    assert_eq!(response.ops(), [first, second]);
    cluster.wait(1_000);
    cluster.world.processes[a].disk.set_full(false);
    let (third, _) = cluster.put(a, KEY, None);
    assert_eq!(cluster.get(b, KEY, 3).ops(), [first, second, third]);
    cluster.finish();
}

/// A replica that rejects read repair must not fail reads that the other two replicas can serve.
#[test]
fn reads_succeed_when_full_replica_rejects_read_repair() {
    let mut cluster = TestCluster::new(281);
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    let (_, mut response) = cluster.put(owners[0], KEY, None);
    for full in owners {
        cluster.wait(1_500);
        cluster.world.processes[full].disk.set_full(true);
        for coordinator in owners.into_iter().filter(|coordinator| *coordinator != full) {
            let (op, changed) = cluster.put(coordinator, KEY, Some(response.context()));
            for node in owners {
                assert_eq!(cluster.get(node, KEY, 2).ops(), [op]);
            }
            response = changed;
        }
        cluster.world.processes[full].disk.set_full(false);
    }
    cluster.finish();
}

/// A key's siblings may together exceed the value size limit. They must still be read, repaired, transferred
/// and merged.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn large_sibling_set_can_be_read_repaired_and_merged() {
    let mut cluster = TestCluster::new(282);
    let [a, b, c] = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    cluster.world.isolate(c);
    let mut ops = Vec::new();
    for _ in 0..8 {
        ops.push(cluster.put_large(a, KEY, None, 1 << 20).0);
    }
    let (_, rejected) = cluster.put_large(a, KEY, None, 1 << 20);
    assert_eq!(rejected.code(), Some(ErrorCode::TooManySiblings));
    cluster.world.network.restore_links();
    cluster.wait(8_000);
    let all = cluster.get(c, KEY, 1);
    assert_eq!(all.ops(), ops, "anti-entropy has copied them");
    let (merged, _) = cluster.put_large(b, KEY, Some(all.context()), 1 << 20);
    assert_eq!(cluster.get(a, KEY, 3).ops(), [merged]);
    cluster.finish();
}

#[test]
fn write_is_not_acked_when_all_disks_are_full() {
    let mut cluster = TestCluster::new(29);
    let a = cluster.owner(KEY, 0);
    for position in 0..3 {
        let node = cluster.owner(KEY, position);
        cluster.world.processes[node].disk.set_full(true);
    }
    let (op, response) = cluster.put(a, KEY, None);
    assert_eq!(response.code(), Some(ErrorCode::UnknownOutcome));
    for position in 0..3 {
        let node = cluster.owner(KEY, position);
        cluster.world.processes[node].disk.set_full(false);
    }
    let again = cluster.send(a, op);
    assert_eq!(again.ops(), [op], "the same operation, when there is space");
    cluster.finish();
}

/// Corruption in the middle of the journal must not be mistaken for its end. The node detects that it has
/// lost synced writes, and is excluded from read quorums until it is rebuilt.
#[test]
fn mid_journal_corruption_triggers_rebuild() {
    let mut cluster = TestCluster::new(23);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    let (op, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.processes[b].disk.corrupt_journal();
    cluster.world.crash(b, None);
    cluster.world.isolate(c);
    cluster.world.start(b);
    cluster.wait(3_000);
    assert_eq!(
        cluster.get(a, KEY, 2).code(),
        Some(ErrorCode::Unavailable),
        "one replica is isolated, and one is rebuilding"
    );
    cluster.world.network.restore_links();
    cluster.wait(10_000);
    cluster.world.isolate(c);
    assert_eq!(cluster.get(a, KEY, 2).ops(), [op], "it is rebuilt");
    cluster.finish();
}

/// A node must not repair a corrupt record from other replicas' responses if the record was rewritten and
/// corrupted again after the node requested them.
#[test]
fn recovery_ignores_responses_from_before_second_corruption() {
    let mut options = Options::fault_free(26);
    options.limits.cache_bytes_max = 0; // Read from the disk each time.
    let mut cluster = TestCluster::with_options(options);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.isolate(c);
    assert!(cluster.world.corrupt(a, KEY), "the record was there");
    // This read makes node `a` request its corrupt record from the other replicas. Only `b` responds.
    cluster.get(a, KEY, 1);
    let seen = cluster.get(b, KEY, 1).context();
    let (second, response) = cluster.put(b, KEY, Some(seen));
    assert_eq!(response.ops(), [second], "stored by A and B");
    assert!(cluster.world.corrupt(a, KEY), "it was written again");
    cluster.get(a, KEY, 1);
    cluster.world.network.restore_links();
    cluster.world.isolate(b);
    cluster.wait(4_000);
    let response = cluster.get(c, KEY, 2);
    assert_eq!(
        response.code(),
        Some(ErrorCode::Unavailable),
        "A cannot know what B has: {response:?}"
    );
    cluster.world.network.restore_links();
    cluster.wait(5_000);
    assert_eq!(cluster.get(a, KEY, 3).ops(), [second]);
    cluster.finish();
}

/// Some of a replica's records roll back on disk, but its Merkle trees do not. The scrub detects the
/// mismatch, and anti-entropy repairs the records without any client read.
#[test]
fn rolled_back_records_are_detected_and_repaired() {
    let mut options = Options::fault_free(329);
    options.anti_entropy.interval = Duration::from_secs(1);
    options.anti_entropy.audit_pause = Duration::from_secs(1);
    let mut cluster = TestCluster::with_options(options);
    let b = cluster.owner(KEY, 1);
    let owns =
        |cluster: &TestCluster, key: u32| (0..3).any(|position| cluster.owner(key, position) == b);
    let keys: Vec<u32> = (0..100).filter(|key| owns(&cluster, *key)).take(20).collect();
    let mut old = Vec::new();
    for &key in &keys {
        let node = cluster.owner(key, 0);
        cluster.put(node, key, None);
        cluster.wait(100);
        old.push(cluster.world.stored_record(b, key).expect("it owns the key"));
        cluster.put(node, key, None);
    }
    cluster.wait(5_000);
    for (&key, old) in keys.iter().zip(&old) {
        cluster.world.revert_record(b, key, old.clone());
    }
    cluster.wait(15_000);
    for (&key, old) in keys.iter().zip(&old) {
        assert_ne!(cluster.world.stored_record(b, key).as_ref(), Some(old), "key {key}");
    }
    cluster.finish();
}

/// Two of three copies are corrupted before either corruption is detected. Each corrupt replica counts
/// towards read quorums again once all other replicas have responded to its recovery request.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn two_corrupt_replicas_recover_from_third() {
    for seed in 0..4 {
        let mut cluster = TestCluster::new(260 + seed);
        let [a, b, c] = [0, 1, 2].map(|position| cluster.owner(KEY, position));
        let (op, _) = cluster.put(a, KEY, None);
        cluster.wait(1_000);
        for node in [a, b] {
            assert!(cluster.world.corrupt(node, KEY), "the record was there");
        }
        cluster.wait(30_000);
        cluster.world.isolate(c);
        let response = cluster.get(a, KEY, 2);
        assert_eq!(response.ops(), [op], "A and B have recovered");
        cluster.finish();
    }
}

/// Two of three copies are corrupt, and the third was never written. No replica has the lost value, but the
/// key must not be reported as absent. A new write makes the key readable again.
#[test]
fn key_with_all_copies_corrupt_is_unavailable_not_absent() {
    let mut options = Options::fault_free(268);
    options.limits.cache_bytes_max = 0; // Read from the disk each time.
    let mut cluster = TestCluster::with_options(options);
    let [a, b, c] = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    cluster.world.isolate(c);
    cluster.put(a, KEY, None);
    for node in [a, b] {
        assert!(cluster.world.corrupt(node, KEY), "the record was there");
    }
    cluster.world.network.restore_links();
    cluster.wait(20_000);
    let code = cluster.get(c, KEY, 2).code();
    assert_eq!(code, Some(ErrorCode::Unavailable), "one copy is no quorum");
    cluster.put(c, KEY, None);
    cluster.wait(30_000);
    // Skip `TestCluster::finish`, whose checks would fail because the acknowledged first put is really lost.
    for node in [a, b, c] {
        let record = cluster.world.record(node, KEY).expect("the second put");
        assert!(!record.suspect, "n{} counts for the key again", node + 1);
    }
}

/// Two of three copies are corrupt. A corrupt replica is excluded from read quorums until all other replicas
/// have responded to its recovery request.
#[test]
fn corrupt_replica_recovery_waits_for_unreachable_replica() {
    let mut options = Options::fault_free(264);
    options.limits.cache_bytes_max = 0; // Read from the disk each time.
    let mut cluster = TestCluster::with_options(options);
    let [a, b, c] = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    cluster.put(a, KEY, None);
    cluster.wait(1_000);
    for node in [a, b] {
        assert!(cluster.world.corrupt(node, KEY), "the record was there");
    }
    cluster.world.isolate(b);
    cluster.wait(10_000);
    let response = cluster.get(c, KEY, 2);
    assert_eq!(response.code(), Some(ErrorCode::Unavailable), "B is unreachable");
    cluster.world.network.restore_links();
    cluster.wait(30_000);
    cluster.world.isolate(b);
    assert_eq!(cluster.get(c, KEY, 2).ops().len(), 1);
    cluster.finish();
}

/// A key that never existed gets no repair write, so the end of the refill must clear its corrupt state.
#[test]
fn absent_key_stops_counting_as_corrupt_after_refill() {
    let mut cluster = TestCluster::new(262);
    let a = cluster.owner(KEY, 0);
    cluster.world.isolate(a);
    cluster.wait(5_000);
    cluster.world.lose_block(a, KEY);
    assert_eq!(cluster.get(a, KEY, 1).code(), Some(ErrorCode::Unavailable));
    cluster.wait(11_000);
    cluster.world.network.restore_links();
    cluster.wait(10_000);
    let gauges = cluster.world.processes[a].gauges();
    assert!(gauges.iter().any(|gauge| gauge.name == "damages" && gauge.value == 0));
}

/// A write that a full disk rejects leaves no suspect record, so no recovery would stop tracking the key.
#[test]
fn absent_key_stops_counting_as_corrupt_after_rejected_write() {
    let mut cluster = TestCluster::new(262);
    let [a, b, c] = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    // The refill waits for C.
    cluster.world.isolate(c);
    cluster.wait(5_000);
    cluster.world.lose_block(a, KEY);
    cluster.wait(1_000);
    for process in &mut cluster.world.processes {
        process.disk.set_full(true);
    }
    assert!(cluster.put(b, KEY, None).1.code().is_some(), "all disks are full");
    cluster.wait(30_000);
    for process in &mut cluster.world.processes {
        process.disk.set_full(false);
    }
    cluster.world.network.restore_links();
    cluster.wait(20_000);
    assert!(cluster.world.record(a, KEY).is_none(), "no replica has stored the write");
    let gauges = cluster.world.processes[a].gauges();
    assert!(gauges.iter().any(|gauge| gauge.name == "damages" && gauge.value == 0));
}
