//! Deletes that stay deleted: which tombstones are garbage-collected, and what arrives late.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::{
    message::{Message, RpcId},
    model::gc_epoch::GcEpoch,
};
use quorate_ring::{Phase, RingEpoch};
use quorate_sim::{
    Options,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
    world::{Event, Payload},
};
use quorate_wire::{
    BucketChange, BucketOptions, Condition, GetRequest, Request, Response, RingRequest,
    StagedChange, WriteRequest,
};

const KEY: u32 = 0;

/// Returns a simulated cluster that collects tombstones as soon as all owners agree.
pub(super) fn story(seed: u64) -> Story {
    Story::with(eager_gc_options(seed))
}

fn eager_gc_options(seed: u64) -> Options {
    let mut options = Options::fault_free(seed);
    options.limits.tombstone_age = Duration::ZERO;
    options.anti_entropy.audit_pause = Duration::from_millis(200);
    options.anti_entropy.interval = Duration::from_secs(1);
    options
}

pub(super) fn copy_count(story: &Story) -> usize {
    let nodes = 0..story.world.processes.len();
    nodes
        .filter(|&node| story.world.record(node, KEY).is_some())
        .count()
}

/// Puts a value and deletes it, on all owners.
fn put_and_delete(story: &mut Story) {
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    story.put(a, KEY, None);
    let seen = story.get(b, KEY, 3).context();
    story.delete(b, KEY, seen);
}

#[test]
fn a_deleted_key_is_forgotten_when_all_owners_agree() {
    let mut story = story(330);
    put_and_delete(&mut story);
    assert_eq!(copy_count(&story), 3);
    story.wait(15_000);
    assert_eq!(copy_count(&story), 0);
    let a = story.owner(KEY, 0);
    assert_eq!(story.get(a, KEY, 3).ops(), []);
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn nothing_is_collected_while_anybody_is_down_and_nothing_comes_back() {
    let mut story = story(331);
    let c = story.owner(KEY, 2);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    story.put(a, KEY, None);
    let seen = story.get(b, KEY, 3).context();
    story.world.crash(c, None);
    story.delete(b, KEY, seen);
    story.wait(60_000);
    assert_eq!(copy_count(&story), 3, "the one that is down holds the value");
    story.world.start(c);
    story.wait(20_000);
    assert_eq!(copy_count(&story), 0);
    assert_eq!(story.get(c, KEY, 3).ops(), []);
    story.end();
}

#[test]
fn a_member_that_owns_nothing_of_it_is_waited_for_too() {
    let mut story = story(332);
    let owners: Vec<usize> = (0..3).map(|position| story.owner(KEY, position)).collect();
    let other = (0..5).find(|node| !owners.contains(node)).unwrap();
    story.world.crash(other, None);
    put_and_delete(&mut story);
    story.wait(60_000);
    assert_eq!(copy_count(&story), 3);
    let blocker = |story: &Story| {
        let first = story.world.processes[owners[0]].machine.as_ref();
        first.unwrap().view().status().gc_blocker
    };
    let reported = blocker(&story).unwrap();
    assert_eq!(reported.node, story.world.processes[other].name);
    assert!((45..=60).contains(&reported.seconds), "{reported:?}");
    story.world.start(other);
    story.wait(20_000);
    assert_eq!(copy_count(&story), 0);
    assert_eq!(blocker(&story), None);
    story.end();
}

/// The slow owner still has the tombstone when the others have none, and may give it back to them.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_deleted_key_is_neither_read_nor_listed_while_a_slow_disk_removes_its_tombstone() {
    for slow in 0..3 {
        let mut story = story(339);
        put_and_delete(&mut story);
        let slow = story.owner(KEY, slow);
        story.world.processes[slow].disk.set_slow(true);
        let mut has_seen_partial_removal = false;
        for turn in 0..1_000 {
            story.wait(5);
            has_seen_partial_removal |= (1..3).contains(&copy_count(&story));
            let r = [1, 2, 3][turn % 3];
            let read = story.get(turn % 5, KEY, r);
            assert!(read.code().is_some() || read.ops().is_empty());
            let listing = quorate_wire::KeysRequest {
                bucket: "default".to_owned(),
                limit: 10,
                timeout_ms: 1_000,
                ..Default::default()
            };
            let listed = story.request(turn % 5, Request::Keys(listing), 1_000);
            assert!(
                matches!(&listed, Some(Response::Keys(page)) if page.items.is_empty()),
                "{listed:?}"
            );
            if copy_count(&story) == 0 {
                break;
            }
        }
        assert!(has_seen_partial_removal);
        story.end();
    }
}

/// A key is garbage-collected and created again. Then a message from before the
/// collection arrives.
#[test]
fn gc_then_recreate_then_late_message() {
    let mut story = story(333);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    story.put(a, KEY, None);
    let old = story.world.stored_record(a, KEY).unwrap();
    let seen = story.get(b, KEY, 3).context();
    story.delete(b, KEY, seen.clone());
    story.wait(15_000);
    assert_eq!(copy_count(&story), 0);
    let late = |story: &mut Story, to: usize| {
        let message = Message::Replicate {
            id: RpcId(1),
            epoch: RingEpoch::FIRST,
            key: story.world.layout.record_keys[0].clone(),
            record: old.clone(),
            gc_epoch: GcEpoch::ZERO,
        };
        let payload = Payload::Plain(Box::new(message));
        let at = story.world.now;
        let event = Event::Deliver {
            from: a,
            to,
            payload,
        };
        story.world.queue.push(at, event);
        story.wait(1_000);
    };
    late(&mut story, b);
    assert_eq!(copy_count(&story), 0, "nobody takes it in");
    let (new, _) = story.put(b, KEY, None);
    late(&mut story, a);
    assert_eq!(story.get(a, KEY, 3).ops(), [new]);
    // A context from before the garbage collection replaces only what it has seen.
    let (second, response) = story.put(a, KEY, Some(seen));
    assert_eq!(response.ops(), [new, second]);
    story.end();
}

/// The commit of a garbage collection reaches only one owner. The others collect the tombstone later.
#[test]
fn a_commit_that_reaches_one_owner_only_is_made_good_later() {
    let mut story = story(334);
    let b = story.owner(KEY, 1);
    let c = story.owner(KEY, 2);
    put_and_delete(&mut story);
    while !story.world.collected.contains_key(&true) {
        story.world.step();
    }
    story.world.crash(b, None);
    story.world.crash(c, None);
    story.wait(10_000);
    assert_eq!(copy_count(&story), 2);
    story.world.start(b);
    story.world.start(c);
    story.wait(30_000);
    assert_eq!(copy_count(&story), 0);
    assert_eq!(story.get(b, KEY, 3).ops(), []);
    story.end();
}

/// A write that arrives while the key's tombstone is being collected is not lost.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_write_that_meets_its_keys_gc_stays() {
    for (seed, position) in (340..360).zip([0, 1, 2].into_iter().cycle()) {
        let mut story = story(seed);
        let a = story.owner(KEY, position);
        put_and_delete(&mut story);
        // Each seed sends the write at another moment of the garbage collection round.
        let pause = (seed - 340) * 250_000;
        let is_gc_waiting = |story: &Story| {
            story.world.processes.iter().any(|process| {
                let levels = process.gauges().into_iter();
                let mut levels = levels.filter(|level| level.name == "gc_waiting");
                levels.any(|level| level.value > 0)
            })
        };
        while !is_gc_waiting(&story) {
            story.world.step();
        }
        let until = story.world.now + 1_000_000_000 + pause;
        while story.world.now < until && !story.world.collected.contains_key(&true) {
            story.world.step();
        }
        let op = story.prepare_write(KEY, false, None, Condition::None);
        assert_eq!(story.send(a, op).ops().last(), Some(&op));
        story.wait(20_000);
        assert_eq!(story.get(a, KEY, 3).ops(), [op]);
        story.end();
    }
}

/// A key that is written across a thousand restarts does not keep a version vector entry per restart.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_key_rewritten_across_a_thousand_restarts_keeps_a_small_clock() {
    let mut story = story(335);
    let owners: Vec<usize> = (0..3).map(|position| story.owner(KEY, position)).collect();
    let mut last = None;
    for round in 0..334 {
        for &node in &owners {
            story.world.crash(node, None);
            story.world.start(node);
        }
        story.wait(1_500);
        for &node in &owners {
            // Read a fresh context: an older one would bring back compacted version vector entries
            // for a while.
            let seen = last.map(|_| story.get(node, KEY, 3).context());
            last = Some(story.put(node, KEY, seen).0);
        }
        if round % 8 == 7 {
            story.wait(12_000);
        }
    }
    let record = story.world.record(owners[0], KEY).unwrap();
    let entries = record.version_set.version_vector().len();
    assert!(entries * 26 < 2_048, "{entries} entries");
    assert!(story.world.collected.contains_key(&false));
    let response = story.get(owners[1], KEY, 3);
    assert_eq!(response.ops(), [last.unwrap()]);
    story.end();
}

/// A node that has left the ring still keeps a hint, and cannot reach the owner.
/// Meanwhile the value in that hint is deleted.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn nothing_is_collected_while_one_who_left_keeps_a_hint() {
    let mut options = story(336).world.options;
    options.spare = 1;
    options.sloppy = true;
    let mut story = Story::with(options);
    story.wait(2_000);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let c = story.owner(KEY, 2);
    let cut = |story: &mut Story, node: usize, cut: bool| {
        story.world.network.set_cut(node, c, cut);
        story.world.network.set_cut(c, node, cut);
    };
    story.world.isolate(c);
    story.wait(15_000);
    let (op, _) = story.put(a, KEY, None);
    story.wait(1_000);
    let keeps = |node: &usize| story.world.hints_of(*node, KEY).next().is_some();
    let leaver = (0..6).find(keeps).expect("there is a fallback");
    for other in (0..6).filter(|other| ![c, leaver].contains(other)) {
        cut(&mut story, other, false);
    }
    let replace = RingRequest::Stage(StagedChange::Replace {
        old: format!("n{}", leaver + 1),
        new: "n6".to_owned(),
    });
    story.wait(5_000);
    story.ring_request(a, replace).expect("it is staged");
    let digest = story.plan_digest(a).expect("a plan");
    story.ring_request(a, commit(&digest)).expect("it is agreed on");
    story.wait(10_000);
    assert_eq!(story.config().phase, Phase::Stable);
    assert_eq!(story.get(b, KEY, 3).ops(), [op]);
    let seen = story.get(b, KEY, 3).context();
    story.delete(b, KEY, seen);
    story.wait(30_000);
    assert!(story.world.hints_of(leaver, KEY).next().is_some());
    assert_eq!(copy_count(&story), 3, "the one who left is waited for");
    cut(&mut story, leaver, false);
    story.wait(60_000);
    assert_eq!(copy_count(&story), 0);
    assert_eq!(story.get(c, KEY, 3).ops(), []);
    story.end();
}

/// A restore from a backup makes the version numbers of strong keys start from a very high minimum. Garbage
/// collection of such keys must still work, and their versions must keep rising.
#[test]
fn versions_above_a_floor_are_collected_and_keep_rising() {
    const FLOOR: u64 = 1 << 50;
    let bucket = "locks";
    let key = Bytes::from_static(b"0");
    let timeout_ms = 5_000;
    let mut story = story(338);
    story.fill_bucket(0, bucket, 3, 1);
    let raise = BucketChange::Set(BucketOptions {
        version_floor: Some(FLOOR),
        ..BucketOptions::default()
    })
    .for_bucket(bucket)
    .with_timeout(timeout_ms);
    let raised = story.request(0, raise, timeout_ms);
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
            let Some(Response::Written(written)) = story.request(0, request, timeout_ms) else {
                panic!("round {round} is not written");
            };
            assert!(written.version > Some(highest), "{written:?}");
            highest = written.version.expect("the key is strong");
        }
        story.wait(15_000);
        let get = Request::Get(GetRequest {
            bucket: bucket.to_owned(),
            key: key.clone(),
            timeout_ms,
            ..GetRequest::default()
        });
        let got = story.request(0, get, timeout_ms);
        let is_collected = matches!(&got, Some(Response::Got(got)) if got.version == Some(0));
        assert!(is_collected, "{got:?}");
    }
}

/// A node that has missed the removal takes the dead node for one that has left, and tells the others so.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn nobody_waits_for_a_node_that_was_given_up_while_another_was_away() {
    let mut options = eager_gc_options(349);
    options.spare = 1;
    let mut story = Story::with(options);
    let dead = 4;
    let away = 5;
    story.world.crash(dead, None);
    story.world.crash(away, None);
    story.wait(20_000);
    for change in [(NodeChange::Remove, dead), (NodeChange::Weight, 0)] {
        let digest = story.stage(0, &[change]);
        story.ring_request(0, commit(&digest)).expect("it is agreed on");
        story.wait(30_000);
    }
    story.world.start(away);
    story.wait(10_000);
    let seen = story.put(0, KEY, None).1.context();
    story.delete(0, KEY, seen);
    assert!(copy_count(&story) > 0);
    story.wait(15_000);
    assert_eq!(copy_count(&story), 0);
}
