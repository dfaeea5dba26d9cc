//! Replicas that confirm and overwrite records by their hashes, without reading them.
//!
//! No node caches records here, and anti-entropy hardly runs. The oracle `skipped_reads` checks every
//! shortcut.

use std::time::Duration;

use quorate_sim::{Options, test_cluster::TestCluster};
use quorate_wire::Condition;

const KEY: u32 = 0;
const HOUR: Duration = Duration::from_hours(1);

/// Returns a cluster in which all replicas have just stored the key, and these replicas.
fn cluster_with_key(seed: u64) -> (TestCluster, [usize; 3]) {
    let mut options = Options::fault_free(seed);
    options.limits.cache_bytes_max = 0;
    options.anti_entropy.interval = HOUR;
    options.anti_entropy.audit_pause = HOUR;
    let mut cluster = TestCluster::with_options(options);
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    cluster.put(owners[0], KEY, None);
    cluster.wait(1_000);
    (cluster, owners)
}

fn scrub(cluster: &mut TestCluster, node: usize) {
    cluster.world.processes[node].machine.as_mut().expect("it runs").start_or_poll_scrub(true);
    cluster.world.handle_outputs(node);
}

fn assert_replicas_agree(cluster: &TestCluster, owners: [usize; 3]) {
    let [a, b, c] = owners.map(|node| cluster.world.stored_record(node, KEY));
    assert!(a.is_some() && a == b && b == c, "{a:?} {b:?} {c:?}");
}

#[test]
fn replicas_skip_their_reads_for_gets_puts_and_deletes() {
    let (mut cluster, owners @ [a, ..]) = cluster_with_key(700);
    for round in 0..6 {
        let seen = cluster.get(a, KEY, 3).context();
        if round == 4 {
            cluster.delete(a, KEY, seen);
        } else {
            cluster.put(a, KEY, Some(seen));
        }
        cluster.wait(20);
        assert_replicas_agree(&cluster, owners);
    }
    let skipped = cluster.world.skipped_reads;
    // A request that is sent again is confirmed again.
    assert!(skipped.confirmed >= 12 && skipped.overwritten == 12, "{skipped:?}");
    cluster.finish();
}

#[test]
fn replica_with_another_sibling_reads_and_keeps_it() {
    let (mut cluster, [a, _, c]) = cluster_with_key(701);
    let seen = cluster.get(a, KEY, 3).context();
    cluster.world.isolate(c);
    let hidden = cluster.prepare_write(KEY, false, Some(seen.clone()), Condition::None);
    let serial = cluster.start_write(c, hidden);
    cluster.wait(20);
    cluster.world.network.restore_links();
    let (second, _) = cluster.put(a, KEY, Some(seen));
    cluster.wait(20);
    assert_eq!(cluster.world.skipped_reads.overwritten, 1, "only the replica that agreed");
    assert_eq!(cluster.get(c, KEY, 1).ops().len(), 2, "{hidden:?} and {second:?}");
    cluster.await_result(serial);
    cluster.finish();
}

/// The replicas confirm a record that the coordinator then cannot read.
#[test]
fn get_asks_again_if_local_record_is_corrupt_lost_or_slow() {
    for fault in 0..3 {
        let (mut cluster, [a, ..]) = cluster_with_key(702);
        let expected = cluster.get(a, KEY, 3).ops();
        let before = cluster.world.skipped_reads.confirmed;
        match fault {
            0 => assert!(cluster.world.flip_bit(a, KEY)),
            1 => assert!(cluster.world.lose_record(a, KEY)),
            _ => cluster.world.hang_reads(a),
        }
        assert_eq!(cluster.get(a, KEY, 2).ops(), expected, "{fault}");
        assert!(cluster.world.skipped_reads.confirmed > before);
        cluster.world.resume_reads(a);
        cluster.wait(2_000);
        assert_eq!(cluster.get(a, KEY, 1).ops(), expected, "{fault}");
    }
}

#[test]
fn scrub_repairs_corrupt_record_that_is_only_ever_confirmed() {
    let (mut cluster, owners @ [a, b, _]) = cluster_with_key(703);
    let intact = cluster.world.stored_record(b, KEY);
    assert!(cluster.world.flip_bit(b, KEY));
    cluster.get(a, KEY, 3);
    cluster.wait(1_000);
    assert_ne!(cluster.world.stored_record(b, KEY), intact, "no get reads it");
    scrub(&mut cluster, b);
    cluster.wait(2_000);
    assert_replicas_agree(&cluster, owners);
}

#[test]
fn get_repairs_corrupt_record_once_any_scan_has_seen_it() {
    let (mut cluster, owners @ [a, b, _]) = cluster_with_key(704);
    assert!(cluster.world.flip_bit(b, KEY));
    cluster.world.verify_page(bytes::Bytes::new()).expect("a response");
    cluster.get(a, KEY, 3);
    cluster.wait(2_000);
    assert_replicas_agree(&cluster, owners);
}

#[test]
fn replica_confirms_nothing_of_a_lost_block() {
    let (mut cluster, [a, b, _]) = cluster_with_key(705);
    let expected = cluster.get(a, KEY, 3).ops();
    cluster.world.lose_block(b, KEY);
    for _ in 0..20 {
        cluster.get(a, KEY, 3);
    }
    cluster.wait(5_000);
    assert_eq!(cluster.get(b, KEY, 1).ops(), expected);
}

#[test]
fn replica_reads_again_after_full_disk_has_rejected_overwrite() {
    let (mut cluster, owners @ [a, b, _]) = cluster_with_key(706);
    let first = cluster.get(a, KEY, 3);
    cluster.world.processes[b].disk.set_full(true);
    let (second, _) = cluster.put(a, KEY, Some(first.context()));
    assert!(cluster.world.skipped_reads.overwritten >= 2);
    assert_eq!(cluster.get(b, KEY, 1).ops(), first.ops(), "the old record is still there");
    cluster.world.processes[b].disk.set_full(false);
    assert_eq!(cluster.get(a, KEY, 3).ops(), [second]);
    cluster.wait(1_000);
    assert_replicas_agree(&cluster, owners);
    cluster.finish();
}

#[test]
fn get_that_waits_for_rejected_overwrite_finds_old_record() {
    let (mut cluster, [a, b, _]) = cluster_with_key(707);
    let first = cluster.get(a, KEY, 3);
    cluster.world.processes[b].disk.set_full(true);
    cluster.world.processes[b].disk.set_slow(true);
    let second = cluster.prepare_write(KEY, false, Some(first.context()), Condition::None);
    cluster.start_write(a, second);
    while cluster.world.skipped_reads.overwritten < 2 {
        cluster.world.step();
    }
    // Otherwise another replica could give the result.
    cluster.world.isolate(b);
    assert_eq!(cluster.get(b, KEY, 1).ops(), first.ops());
}

#[test]
fn replica_confirms_no_record_that_it_has_found_missing() {
    let (mut cluster, owners @ [a, b, _]) = cluster_with_key(708);
    assert!(cluster.world.lose_record(b, KEY));
    cluster.world.isolate(b);
    assert_eq!(cluster.get(b, KEY, 1).ops(), []);
    cluster.wait(1_000);
    cluster.world.network.restore_links();
    cluster.get(a, KEY, 3);
    cluster.wait(2_000);
    assert_replicas_agree(&cluster, owners);
}
