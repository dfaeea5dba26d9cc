//! Hinted handoff: a hint counts towards the write quorum only once it is on disk, and is deleted only after
//! delivery. Fallbacks never reuse a dot.

use quorate_sim::{
    Options, clients::history::ReadContext, oracle::ExemptionCounts, test_cluster::TestCluster,
};
use quorate_store::memory::DiskImage;
use quorate_wire::Condition;

const KEY: u32 = 0;

fn sloppy_options(seed: u64) -> Options {
    let mut options = Options::fault_free(seed);
    options.sloppy = true;
    options
}

fn owners(cluster: &TestCluster) -> [usize; 3] {
    [0, 1, 2].map(|position| cluster.owner(KEY, position))
}

/// Returns the nodes that do not own the key.
fn non_owners(cluster: &TestCluster) -> Vec<usize> {
    let owners = owners(cluster);
    (0..5).filter(|node| !owners.contains(node)).collect()
}

/// Kills nodes, and waits until all others know that they are down.
fn kill(cluster: &mut TestCluster, nodes: &[usize]) {
    for &node in nodes {
        cluster.world.crash(node, None);
    }
    cluster.wait(20_000);
}

fn start(cluster: &mut TestCluster, nodes: &[usize]) {
    for &node in nodes {
        cluster.world.start(node);
    }
    cluster.wait(20_000);
}

fn hint_count(cluster: &TestCluster, node: usize) -> usize {
    cluster.world.hints_of(node, KEY).count()
}

fn total_hints(cluster: &TestCluster) -> usize {
    (0..5).map(|node| hint_count(cluster, node)).sum()
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn full_disk_replicas_get_hints_only_if_quorum_needs_them() {
    let mut cluster = TestCluster::with_options(sloppy_options(103));
    let [a, b, c] = owners(&cluster);
    cluster.world.processes[b].disk.set_full(true);
    let (first, response) = cluster.put(a, KEY, None);
    assert_eq!(response.ops(), [first]);
    assert_eq!(total_hints(&cluster), 0, "two replicas are enough");
    cluster.world.processes[c].disk.set_full(true);
    let (second, response) = cluster.put(a, KEY, Some(response.context()));
    assert_eq!(response.ops(), [second]);
    cluster.wait(10_000);
    assert!(total_hints(&cluster) > 0);
    for node in [b, c] {
        cluster.world.processes[node].disk.set_full(false);
    }
    cluster.wait(60_000);
    assert_eq!(total_hints(&cluster), 0);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn fallback_that_rejected_stale_gc_epoch_is_asked_again() {
    let mut cluster = TestCluster::with_options(sloppy_options(104));
    let [a, b, c] = owners(&cluster);
    let [fallback, other] = non_owners(&cluster).try_into().expect("there are five nodes");
    cluster.wait(1_000);
    // `a` misses a rebuild, which raises all GC epochs.
    cluster.world.crash(a, None);
    let copy = cluster.world.processes[b].disk.snapshot();
    cluster.world.replace_directory(b, None, copy);
    cluster.world.processes[b].disk.set_store_aside();
    start(&mut cluster, &[b]);
    // Without a majority, it cannot catch up.
    kill(&mut cluster, &[b, c, other]);
    start(&mut cluster, &[a]);
    let write = cluster.prepare_write(KEY, false, None, Condition::None);
    let serial = cluster.start_write(a, write);
    cluster.wait(100);
    assert_eq!(hint_count(&cluster, fallback), 0);
    cluster.world.start(other);
    assert_eq!(cluster.await_result(serial).ops(), [write]);
    assert_eq!(hint_count(&cluster, fallback), 1);
    start(&mut cluster, &[b, c]);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn write_is_readable_with_one_replica_dead_and_one_full() {
    let mut cluster = TestCluster::with_options(sloppy_options(103));
    let [a, full, dead] = owners(&cluster);
    let (_, response) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    cluster.world.processes[full].disk.set_full(true);
    kill(&mut cluster, &[dead]);
    let (second, _) = cluster.put(a, KEY, Some(response.context()));
    for node in (0..5).filter(|node| *node != dead) {
        assert_eq!(cluster.get(node, KEY, 2).ops(), [second]);
    }
    cluster.world.processes[full].disk.set_full(false);
    start(&mut cluster, &[dead]);
    cluster.finish();
}

/// All replicas are reachable, so only their rejections tell the read that its repair cannot succeed.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn write_is_readable_with_two_replicas_full() {
    let mut cluster = TestCluster::with_options(sloppy_options(103));
    let [a, b, c] = owners(&cluster);
    let (_, response) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    for full in [b, c] {
        cluster.world.processes[full].disk.set_full(true);
    }
    let (second, _) = cluster.put(a, KEY, Some(response.context()));
    assert_eq!(cluster.get(a, KEY, 2).ops(), [second]);
    for full in [b, c] {
        cluster.world.processes[full].disk.set_full(false);
    }
    cluster.finish();
}

/// The first fallback of a dead replica responds so late that the third is asked for the same replica. The
/// second, which stands in for a full replica, is cut off. One of the other two must take its place.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn second_fallback_of_one_replica_is_reassigned_to_another() {
    let mut was_reassigned = false;
    for (slow, cut) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        let mut options = sloppy_options(106);
        options.nodes = 6;
        let mut cluster = TestCluster::with_options(options);
        let owners @ [a, dead, full] = owners(&cluster);
        let fallbacks: Vec<_> = (0..6).filter(|node| !owners.contains(node)).collect();
        kill(&mut cluster, &[dead]);
        cluster.world.processes[full].disk.set_full(true);
        cluster.world.network.stall(a, fallbacks[slow], cluster.world.now + 200_000_000);
        cluster.world.network.set_cut(a, fallbacks[cut], true);
        let write = cluster.prepare_write(KEY, false, None, Condition::None);
        cluster.world.history.ops[write.index()].w = 3;
        assert_eq!(cluster.send(a, write).ops(), [write], "{slow} {cut}");
        was_reassigned |= fallbacks.iter().any(|node| hint_count(&cluster, *node) == 2);
    }
    assert!(was_reassigned);
}

/// A fallback has no state for a key after it has delivered and deleted its hint. If it coordinates another
/// write to that key, it must use a new actor epoch, so that no dot is reused.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn fallback_reuses_no_dot_after_handoff() {
    let mut cluster = TestCluster::with_options(sloppy_options(104));
    let [a, b, c] = owners(&cluster);
    let f = non_owners(&cluster)[0];
    kill(&mut cluster, &[a, b, c]);
    let (first, response) = cluster.put(f, KEY, None);
    assert_eq!(response.ops(), [first]);
    assert!(total_hints(&cluster) > 0);
    start(&mut cluster, &[a, b]);
    assert_eq!(total_hints(&cluster), 0, "all of it is delivered");
    kill(&mut cluster, &[a, b]);
    let (second, response) = cluster.put(f, KEY, None);
    assert_eq!(response.ops(), [second], "the fallback no longer has the first write");
    start(&mut cluster, &[a, b, c]);
    assert_eq!(cluster.get(c, KEY, 3).ops(), [first, second]);
    cluster.finish();
}

/// While a coordinating fallback waits for the last acknowledgement, it delivers its own hint, and a replica
/// that has acknowledged loses its disk. The write succeeds, and survives on the two remaining copies.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn write_survives_hint_delivery_and_disk_loss_before_last_ack() {
    let mut options = sloppy_options(105);
    options.nodes = 4;
    options.dir_faults.wipe = true;
    let mut cluster = TestCluster::with_options(options);
    let [a, b, c] = owners(&cluster);
    let f = non_owners(&cluster)[0];
    let set_cut = |cluster: &mut TestCluster, is_cut| {
        for node in [a, b, c] {
            cluster.world.network.set_cut(f, node, is_cut);
        }
    };
    set_cut(&mut cluster, true);
    let write = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.world.history.ops[write.index()].w = 3;
    let serial = cluster.start_write(f, write);
    cluster.wait(900); // the forwards to all owners are lost
    cluster.world.pause(c);
    set_cut(&mut cluster, false);
    // If the first replica acknowledged now, the coordinator would store a second hint.
    cluster.world.network.set_cut(f, a, true);
    cluster.wait(120);
    set_cut(&mut cluster, true); // no other node may take over
    cluster.wait(150); // the next forward is lost too
    cluster.world.network.set_cut(f, a, false);
    cluster.wait(100);
    assert_eq!(hint_count(&cluster, f), 0, "the coordinator has delivered its hint");
    assert!(cluster.world.stored_record(b, KEY).is_some());
    cluster.world.replace_directory(b, None, DiskImage::default());
    cluster.world.resume(c);
    assert_eq!(cluster.await_result(serial).ops(), [write]);
    let exemptions = ExemptionCounts::take().to_string();
    assert!(exemptions.contains("the coordinator cannot know yet"), "{exemptions}");
    set_cut(&mut cluster, false);
    start(&mut cluster, &[b]);
    assert_eq!(cluster.get(b, KEY, 3).ops(), [write]);
    cluster.finish();
}

/// A fallback coordinates a write and delivers its hint, a hundred times, and no
/// write is lost.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn hundred_handoff_cycles_lose_no_write() {
    let mut cluster = TestCluster::with_options(sloppy_options(105));
    let nodes = owners(&cluster);
    let f = non_owners(&cluster)[0];
    let mut seen: Option<ReadContext> = None;
    let mut blind = Vec::new();
    for round in 0..100 {
        kill(&mut cluster, &nodes);
        let context = seen.take().filter(|_| round % 3 != 0);
        let replaced = context.is_some();
        let (op, response) = cluster.put(f, KEY, context);
        assert!(response.ops().contains(&op), "round {round}");
        start(&mut cluster, &nodes);
        assert_eq!(total_hints(&cluster), 0, "round {round}");
        let read = cluster.get(nodes[round % 3], KEY, 3);
        if replaced {
            blind.clear();
        }
        blind.push(op);
        assert_eq!(read.ops(), blind, "round {round}");
        seen = Some(read.context());
    }
    cluster.finish();
}

/// A fallback that has no space rejects new hints instead of evicting acknowledged ones.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn full_fallback_rejects_new_hints_and_keeps_old_ones() {
    let mut options = sloppy_options(114);
    options.limits.hint_bytes_max = 1;
    let mut cluster = TestCluster::with_options(options);
    let [a, b, c] = owners(&cluster);
    kill(&mut cluster, &[b, c]);
    let (first, response) = cluster.put(a, KEY, None);
    assert_eq!(response.ops(), [first], "each fallback has space for one hint");
    cluster.wait(200);
    assert_eq!(total_hints(&cluster), 2);
    let before = cluster.world.limit_hits;
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.world.history.ops[op.index()].w = 3;
    let response = cluster.send(a, op);
    assert!(response.code().is_some(), "{response:?}");
    assert!(before < cluster.world.limit_hits, "a limit was hit");
    assert_eq!(total_hints(&cluster), 2);
    start(&mut cluster, &[b, c]);
    assert!(cluster.get(c, KEY, 3).ops().contains(&first));
    cluster.finish();
}

/// An owner that dies before it has synced a delivered hint loses it, and must get
/// it again.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn hint_is_kept_until_owner_has_synced_it() {
    let mut cluster = TestCluster::with_options(sloppy_options(116));
    let [a, b, c] = owners(&cluster);
    kill(&mut cluster, &[b, c]);
    let (op, response) = cluster.put(a, KEY, None);
    assert_eq!(response.ops(), [op]);
    cluster.wait(200);
    assert_eq!(total_hints(&cluster), 2);
    for node in [b, c] {
        cluster.world.processes[node].disk.set_slow(true);
        cluster.world.start(node);
    }
    for _ in 0..20 {
        cluster.wait(100);
        cluster.world.crash(b, None);
        cluster.world.start(b);
    }
    for node in [b, c] {
        cluster.world.processes[node].disk.set_slow(false);
    }
    cluster.wait(30_000);
    assert_eq!(total_hints(&cluster), 0);
    cluster.finish();
}

/// A node that kept hints and restarts delivers them, although no client sends a request.
#[test]
fn hints_are_delivered_after_restart_without_traffic() {
    let mut cluster = TestCluster::with_options(sloppy_options(117));
    let [a, b, c] = owners(&cluster);
    let holders = non_owners(&cluster);
    kill(&mut cluster, &[b, c]);
    let (op, response) = cluster.put(a, KEY, None);
    assert_eq!(response.ops(), [op]);
    cluster.wait(200);
    for &node in &holders {
        assert_eq!(hint_count(&cluster, node), 1);
        cluster.world.crash(node, None);
    }
    // Anti-entropy cannot repair the others: the only replica that has the write is down.
    kill(&mut cluster, &[a]);
    start(&mut cluster, &[b, c]);
    assert!(cluster.world.record(b, KEY).is_none());
    start(&mut cluster, &holders);
    assert_eq!(total_hints(&cluster), 0);
    assert!(cluster.world.record(b, KEY).is_some() && cluster.world.record(c, KEY).is_some());
    cluster.finish();
}

/// A write fails if it forbids fallbacks and too few replicas are up, or if fewer than `pw` owners are up.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strict_and_pw_writes_fail_instead_of_using_fallbacks() {
    let mut cluster = TestCluster::with_options(sloppy_options(118));
    let [a, b, c] = owners(&cluster);
    kill(&mut cluster, &[b, c]);
    let strict = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.world.history.ops[strict.index()].sloppy = false;
    assert!(cluster.send(a, strict).code().is_some());
    let primary = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.world.history.ops[primary.index()].pw = 2;
    assert!(cluster.send(a, primary).code().is_some());
    assert_eq!(total_hints(&cluster), 0);
    start(&mut cluster, &[b, c]);
    cluster.finish();
}

/// A fallback that was paused while it delivered hints deletes no newer hint when
/// it resumes.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn resumed_fallback_does_not_delete_newer_hint() {
    let mut cluster = TestCluster::with_options(sloppy_options(144));
    let [a, b, c] = owners(&cluster);
    let holders = non_owners(&cluster);
    kill(&mut cluster, &[b, c]);
    let (first, _) = cluster.put(a, KEY, None);
    for &node in &[b, c] {
        cluster.world.start(node);
    }
    cluster.wait(150);
    cluster.world.pause(holders[0]);
    cluster.wait(500);
    cluster.world.crash(b, None);
    cluster.world.crash(c, None);
    cluster.wait(3_000);
    cluster.world.resume(holders[0]);
    cluster.wait(20_000);
    let (second, response) = cluster.put(a, KEY, None);
    assert!(response.ops().contains(&second));
    start(&mut cluster, &[b, c]);
    assert_eq!(cluster.get(b, KEY, 3).ops(), [first, second]);
    cluster.finish();
}

/// Only one owner and the fallbacks have a write, and the owner's copy is corrupted before the hints are
/// delivered. Only a hint can repair the record, so recovery must fetch hints as well as the other owners'
/// copies.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn corrupt_record_is_recovered_from_hints_for_other_owners() {
    let mut options = sloppy_options(255);
    options.limits.cache_bytes_max = 0; // Read from the disk each time.
    let mut cluster = TestCluster::with_options(options);
    let [a, b, c] = owners(&cluster);
    let others = non_owners(&cluster);
    cluster.world.isolate(b);
    cluster.world.isolate(c);
    cluster.wait(10_000);
    let (op, response) = cluster.put(a, KEY, None);
    assert_eq!(response.ops(), [op], "two fallbacks");
    cluster.world.network.restore_links();
    for owner in [b, c] {
        for other in &others {
            cluster.world.network.set_cut(*other, owner, true);
            cluster.world.network.set_cut(owner, *other, true);
        }
    }
    assert!(cluster.world.flip_bit(a, KEY), "the record was there");
    cluster.wait(10_000);
    let record = cluster.world.record(a, KEY).expect("it was repaired");
    assert!(!record.suspect && record.version_set.siblings().len() == 1);
    assert_eq!(cluster.get(b, KEY, 3).ops(), [op]);
    cluster.world.network.restore_links();
    cluster.finish();
}
