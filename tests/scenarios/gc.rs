//! Tombstone garbage collection: when tombstones are purged, and that late messages resurrect no values.

use std::time::Duration;

use bytes::Bytes;
use quorate_model::gc_epoch::GcEpoch;
use quorate_ring::{Phase, RingEpoch};
use quorate_runtime::message::{Message, RpcId};
use quorate_sim::{
    Options,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
    world::{Event, Payload},
};
use quorate_wire::{
    BucketChange, BucketOptions, Condition, GetRequest, Request, Response, RingRequest,
    StagedChange, WriteRequest,
};

const KEY: u32 = 0;

/// Returns a simulated cluster that purges tombstones as soon as all owners agree.
pub(super) fn eager_gc_cluster(seed: u64) -> TestCluster {
    TestCluster::with_options(eager_gc_options(seed))
}

pub(super) fn eager_gc_options(seed: u64) -> Options {
    let mut options = Options::fault_free(seed);
    options.limits.tombstone_age = Duration::ZERO;
    options.anti_entropy.audit_pause = Duration::from_millis(200);
    options.anti_entropy.interval = Duration::from_secs(1);
    options
}

pub(super) fn copy_count(cluster: &TestCluster) -> usize {
    let nodes = 0..cluster.world.processes.len();
    nodes.filter(|&node| cluster.world.record(node, KEY).is_some()).count()
}

/// Puts a value and deletes it, on all owners.
pub(super) fn put_and_delete(cluster: &mut TestCluster) {
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.put(a, KEY, None);
    let seen = cluster.get(b, KEY, 3).context();
    cluster.delete(b, KEY, seen);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gc_purges_tombstone_when_all_owners_agree() {
    let mut cluster = eager_gc_cluster(330);
    put_and_delete(&mut cluster);
    assert_eq!(copy_count(&cluster), 3);
    cluster.wait(15_000);
    assert_eq!(copy_count(&cluster), 0);
    let a = cluster.owner(KEY, 0);
    assert_eq!(cluster.get(a, KEY, 3).ops(), []);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gc_waits_for_down_owner_and_resurrects_nothing() {
    let mut cluster = eager_gc_cluster(331);
    let c = cluster.owner(KEY, 2);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.put(a, KEY, None);
    let seen = cluster.get(b, KEY, 3).context();
    cluster.world.crash(c, None);
    cluster.delete(b, KEY, seen);
    cluster.wait(60_000);
    assert_eq!(copy_count(&cluster), 3, "the owner that is down still has the value");
    cluster.world.start(c);
    cluster.wait(20_000);
    assert_eq!(copy_count(&cluster), 0);
    assert_eq!(cluster.get(c, KEY, 3).ops(), []);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gc_waits_for_down_non_owner() {
    let mut cluster = eager_gc_cluster(332);
    let owners: Vec<usize> = (0..3).map(|position| cluster.owner(KEY, position)).collect();
    let other = (0..5).find(|node| !owners.contains(node)).unwrap();
    cluster.world.crash(other, None);
    put_and_delete(&mut cluster);
    cluster.wait(60_000);
    assert_eq!(copy_count(&cluster), 3);
    let blocker = |cluster: &TestCluster| {
        let first = cluster.world.processes[owners[0]].machine.as_ref();
        first.unwrap().state_view().status().gc_blocker
    };
    let reported = blocker(&cluster).unwrap();
    assert_eq!(reported.node, cluster.world.processes[other].name);
    assert!((45..=60).contains(&reported.seconds), "{reported:?}");
    cluster.world.start(other);
    cluster.wait(20_000);
    assert_eq!(copy_count(&cluster), 0);
    assert_eq!(blocker(&cluster), None);
    cluster.finish();
}

/// The slow owner still has the tombstone after the others have purged it, and may replicate it back to them.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn deleted_key_stays_hidden_while_slow_disk_purges_tombstone() {
    for slow in 0..3 {
        let mut cluster = eager_gc_cluster(339);
        put_and_delete(&mut cluster);
        let slow = cluster.owner(KEY, slow);
        cluster.world.processes[slow].disk.set_slow(true);
        let mut has_seen_partial_removal = false;
        for turn in 0..1_000 {
            cluster.wait(5);
            has_seen_partial_removal |= (1..3).contains(&copy_count(&cluster));
            let r = [1, 2, 3][turn % 3];
            let read = cluster.get(turn % 5, KEY, r);
            assert!(read.code().is_some() || read.ops().is_empty());
            let listing = quorate_wire::KeysRequest {
                bucket: "default".to_owned(),
                limit: 10,
                timeout_ms: 1_000,
                ..Default::default()
            };
            let listed = cluster.request(turn % 5, Request::Keys(listing), 1_000);
            assert!(
                matches!(&listed, Some(Response::Keys(page)) if page.items.is_empty()),
                "{listed:?}"
            );
            if copy_count(&cluster) == 0 {
                break;
            }
        }
        assert!(has_seen_partial_removal);
        cluster.finish();
    }
}

/// A key's tombstone is purged, and the key is recreated. Then a message sent before the purge arrives.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn late_message_after_gc_does_not_resurrect_value() {
    let mut cluster = eager_gc_cluster(333);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.put(a, KEY, None);
    let old = cluster.world.stored_record(a, KEY).unwrap();
    let seen = cluster.get(b, KEY, 3).context();
    cluster.delete(b, KEY, seen.clone());
    cluster.wait(15_000);
    assert_eq!(copy_count(&cluster), 0);
    let late = |cluster: &mut TestCluster, to: usize| {
        let message = Message::Replicate {
            id: RpcId(1),
            epoch: RingEpoch::FIRST,
            key: cluster.world.layout.record_keys[0].clone(),
            record: old.clone(),
            gc_epoch: GcEpoch::ZERO,
            overwrite: None,
        };
        let payload = Payload::Plain(Box::new(message));
        let at = cluster.world.now;
        let event = Event::Deliver { from: a, to, only_boot: None, payload };
        cluster.world.queue.push(at, event);
        cluster.wait(1_000);
    };
    late(&mut cluster, b);
    assert_eq!(copy_count(&cluster), 0, "the old record is rejected");
    let (new, _) = cluster.put(b, KEY, None);
    late(&mut cluster, a);
    assert_eq!(cluster.get(a, KEY, 3).ops(), [new]);
    // A context from before the purge must not replace the new value.
    let (second, response) = cluster.put(a, KEY, Some(seen));
    assert_eq!(response.ops(), [new, second]);
    cluster.finish();
}

/// The commit of a garbage collection round reaches only one owner. The others purge the tombstone later.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn partially_committed_gc_completes_later() {
    let mut cluster = eager_gc_cluster(334);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    put_and_delete(&mut cluster);
    while !cluster.world.gc_counts.contains_key(&true) {
        cluster.world.step();
    }
    cluster.world.crash(b, None);
    cluster.world.crash(c, None);
    cluster.wait(10_000);
    assert_eq!(copy_count(&cluster), 2);
    cluster.world.start(b);
    cluster.world.start(c);
    cluster.wait(30_000);
    assert_eq!(copy_count(&cluster), 0);
    assert_eq!(cluster.get(b, KEY, 3).ops(), []);
    cluster.finish();
}

/// A write that arrives while the key's tombstone is being purged is not lost.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn write_concurrent_with_gc_survives() {
    for (seed, position) in (340..360).zip([0, 1, 2].into_iter().cycle()) {
        let mut cluster = eager_gc_cluster(seed);
        let a = cluster.owner(KEY, position);
        put_and_delete(&mut cluster);
        // Each seed sends the write at another moment of the garbage collection round.
        let pause = (seed - 340) * 250_000;
        let is_gc_waiting = |cluster: &TestCluster| {
            cluster.world.processes.iter().any(|process| {
                let gauges = process.gauges().into_iter();
                let mut gauges = gauges.filter(|gauge| gauge.name == "gc_waiting");
                gauges.any(|gauge| gauge.value > 0)
            })
        };
        while !is_gc_waiting(&cluster) {
            cluster.world.step();
        }
        let until = cluster.world.now + 1_000_000_000 + pause;
        while cluster.world.now < until && !cluster.world.gc_counts.contains_key(&true) {
            cluster.world.step();
        }
        let op = cluster.prepare_write(KEY, false, None, Condition::None);
        assert_eq!(cluster.send(a, op).ops().last(), Some(&op));
        cluster.wait(20_000);
        assert_eq!(cluster.get(a, KEY, 3).ops(), [op]);
        cluster.finish();
    }
}

/// A key that is written across a thousand restarts does not keep a version vector entry per restart.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn version_vector_stays_small_across_thousand_restarts() {
    let mut cluster = eager_gc_cluster(335);
    let owners: Vec<usize> = (0..3).map(|position| cluster.owner(KEY, position)).collect();
    let mut last = None;
    for round in 0..334 {
        for &node in &owners {
            cluster.world.crash(node, None);
            cluster.world.start(node);
        }
        cluster.wait(1_500);
        for &node in &owners {
            // Read a fresh context: an older one would bring back compacted version vector entries
            // for a while.
            let seen = last.map(|_| cluster.get(node, KEY, 3).context());
            last = Some(cluster.put(node, KEY, seen).0);
        }
        if round % 8 == 7 {
            cluster.wait(12_000);
        }
    }
    let record = cluster.world.record(owners[0], KEY).unwrap();
    let entries = record.version_set.version_vector().len();
    assert!(entries * 26 < 2_048, "{entries} entries");
    assert!(cluster.world.gc_counts.contains_key(&false));
    let response = cluster.get(owners[1], KEY, 3);
    assert_eq!(response.ops(), [last.unwrap()]);
    cluster.finish();
}

/// A node that has left the ring still keeps a hint, and cannot reach the owner.
/// Meanwhile the value in that hint is deleted.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gc_waits_for_former_member_with_hint() {
    let mut options = eager_gc_cluster(336).world.options;
    options.spare = 1;
    options.sloppy = true;
    let mut cluster = TestCluster::with_options(options);
    cluster.wait(2_000);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    let cut = |cluster: &mut TestCluster, node: usize, cut: bool| {
        cluster.world.network.set_cut(node, c, cut);
        cluster.world.network.set_cut(c, node, cut);
    };
    cluster.world.isolate(c);
    cluster.wait(15_000);
    let (op, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    let keeps = |node: &usize| cluster.world.hints_of(*node, KEY).next().is_some();
    let leaver = (0..6).find(keeps).expect("there is a fallback");
    for other in (0..6).filter(|other| ![c, leaver].contains(other)) {
        cut(&mut cluster, other, false);
    }
    let replace = RingRequest::Stage(StagedChange::Replace {
        old: format!("n{}", leaver + 1),
        new: "n6".to_owned(),
    });
    cluster.wait(5_000);
    cluster.ring_request(a, replace).expect("it is staged");
    let digest = cluster.plan_digest(a).expect("a plan");
    cluster.ring_request(a, commit(&digest)).expect("the commit succeeds");
    cluster.wait(10_000);
    assert_eq!(cluster.config().phase, Phase::Stable);
    assert_eq!(cluster.get(b, KEY, 3).ops(), [op]);
    let seen = cluster.get(b, KEY, 3).context();
    cluster.delete(b, KEY, seen);
    cluster.wait(30_000);
    assert!(cluster.world.hints_of(leaver, KEY).next().is_some());
    assert_eq!(copy_count(&cluster), 3, "GC waits for the former member");
    cut(&mut cluster, leaver, false);
    cluster.wait(60_000);
    assert_eq!(copy_count(&cluster), 0);
    assert_eq!(cluster.get(c, KEY, 3).ops(), []);
    cluster.finish();
}

/// Commits one change through n1, and waits until it has ended.
fn change_ring(cluster: &mut TestCluster, change: NodeChange, node: usize) {
    let digest = cluster.stage(0, &[(change, node)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    cluster.wait(20_000);
    assert_eq!(cluster.config().phase, Phase::Stable);
}

/// Deletes enough keys that every member is the first owner of one, and checks that no tombstone remains.
fn assert_every_member_purges(cluster: &mut TestCluster, members: &[usize]) {
    let keys = 0..u32::try_from(cluster.world.options.workload.keys).expect("there are few keys");
    for key in keys.clone() {
        let seen = cluster.put(0, key, None).1.context();
        cluster.delete(0, key, seen);
    }
    cluster.wait(30_000);
    for &node in members {
        assert!(keys.clone().any(|key| cluster.owner(key, 0) == node));
        let mut keys = keys.clone();
        let kept = keys.find(|key| cluster.world.record(node, *key).is_some());
        assert_eq!(kept, None, "n{} keeps a tombstone", node + 1);
    }
}

/// Returns a cluster from which n5 has left, and was then stopped. n6 is a spare node that is not running.
fn cluster_with_stopped_former_member(seed: u64) -> TestCluster {
    let mut options = eager_gc_options(seed);
    options.spare = 1;
    options.workload.keys = 40;
    let mut cluster = TestCluster::with_options(options);
    cluster.wait(2_000);
    cluster.world.crash(5, None);
    change_ring(&mut cluster, NodeChange::Leave, 4);
    cluster.world.crash(4, None);
    cluster.wait(10_000);
    cluster
}

/// A stopped node cannot repeat its report that it is empty, so the members must have stored it.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gc_ignores_stopped_former_member_after_all_members_restart() {
    let mut cluster = cluster_with_stopped_former_member(351);
    let members = [0, 1, 2, 3];
    for node in members {
        cluster.world.crash(node, None);
    }
    for node in members {
        cluster.world.start(node);
    }
    cluster.wait(10_000);
    assert_every_member_purges(&mut cluster, &members);
}

/// The joining node never received a report from the former member.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gc_ignores_former_member_that_stopped_before_another_node_joined() {
    let mut cluster = cluster_with_stopped_former_member(352);
    cluster.world.start(5);
    cluster.wait(10_000);
    change_ring(&mut cluster, NodeChange::Join, 5);
    assert_every_member_purges(&mut cluster, &[0, 1, 2, 3, 5]);
}

/// A restore from a backup makes the version numbers of strong keys start from a very high minimum. Garbage
/// collection of such keys must still work, and their versions must keep rising.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn very_high_strong_versions_keep_increasing_across_gc() {
    const FLOOR: u64 = 1 << 50;
    let bucket = "locks";
    let key = Bytes::from_static(b"0");
    let timeout_ms = 5_000;
    let mut cluster = eager_gc_cluster(338);
    cluster.fill_bucket(0, bucket, 3, 1);
    let raise =
        BucketChange::Set(BucketOptions { version_floor: Some(FLOOR), ..BucketOptions::default() })
            .for_bucket(bucket)
            .with_timeout(timeout_ms);
    let raised = cluster.request(0, raise, timeout_ms);
    assert!(matches!(raised, Some(Response::Bucket(_))), "{raised:?}");

    let mut highest = FLOOR;
    for round in 1..=3_u128 {
        let write = |id: u128, value| WriteRequest {
            bucket: bucket.to_owned(),
            key: key.clone(),
            value,
            op_id: Bytes::copy_from_slice(&id.to_be_bytes()),
            timeout_ms,
            ..WriteRequest::default()
        };
        let put = Request::Put(write(2 * round, Some(Bytes::new())));
        for request in [put, Request::Delete(write(2 * round + 1, None))] {
            let Some(Response::Written(written)) = cluster.request(0, request, timeout_ms) else {
                panic!("round {round} is not written");
            };
            assert!(written.version > Some(highest), "{written:?}");
            highest = written.version.expect("the key is strong");
        }
        cluster.wait(15_000);
        let get = Request::Get(GetRequest {
            bucket: bucket.to_owned(),
            key: key.clone(),
            timeout_ms,
            ..GetRequest::default()
        });
        let got = cluster.request(0, get, timeout_ms);
        let is_purged = matches!(&got, Some(Response::Got(got)) if got.version == Some(0));
        assert!(is_purged, "{got:?}");
    }
}

/// A node that missed a dead member's removal reports that member to its peers as having left normally.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gc_ignores_dead_node_whose_removal_one_member_missed() {
    let mut options = eager_gc_options(349);
    options.spare = 1;
    let mut cluster = TestCluster::with_options(options);
    let dead = 4;
    let away = 5;
    cluster.world.crash(dead, None);
    cluster.world.crash(away, None);
    cluster.wait(20_000);
    for change in [(NodeChange::Remove, dead), (NodeChange::Weight, 0)] {
        let digest = cluster.stage(0, &[change]);
        cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
        cluster.wait(30_000);
    }
    cluster.world.start(away);
    cluster.wait(10_000);
    let seen = cluster.put(0, KEY, None).1.context();
    cluster.delete(0, KEY, seen);
    assert!(copy_count(&cluster) > 0);
    cluster.wait(15_000);
    assert_eq!(copy_count(&cluster), 0);
}

/// The other members store the new GC epoch of the fence, and reject forwarded writes with an older one.
#[test]
fn node_too_full_to_store_gc_epoch_still_forwards_writes() {
    let mut cluster = eager_gc_cluster(350);
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    let full = (0..5).find(|node| !owners.contains(node)).unwrap();
    cluster.world.processes[full].disk.set_full(true);
    put_and_delete(&mut cluster);
    cluster.wait(10_000);
    let first = cluster.world.processes[owners[0]].machine.as_ref();
    let blocker = first.unwrap().state_view().status().gc_blocker;
    assert_eq!(blocker.unwrap().node, cluster.world.processes[full].name);

    let (op, response) = cluster.put(full, KEY, None);
    assert_eq!(response.ops(), [op]);
    cluster.world.processes[full].disk.set_full(false);
    cluster.finish();
}

#[test]
fn node_too_full_to_store_gc_epoch_still_counts_for_reads() {
    let mut cluster = eager_gc_cluster(351);
    let [first, full] = [0, 1].map(|position| cluster.owner(KEY, position));
    put_and_delete(&mut cluster);
    cluster.wait(20);
    cluster.world.processes[full].disk.set_full(true);
    cluster.wait(10_000);
    let machine = cluster.world.processes[first].machine.as_ref();
    let blocker = machine.unwrap().state_view().status().gc_blocker;
    assert_eq!(blocker.unwrap().node, cluster.world.processes[full].name);

    assert_eq!(cluster.get(first, KEY, 3).ops(), []);
    cluster.world.processes[full].disk.set_full(false);
    cluster.finish();
}
