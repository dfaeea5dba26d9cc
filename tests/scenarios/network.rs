//! Faults of networks and schedulers: one-way links, duplicated messages, paused nodes.

use quorate_sim::{Options, story::Story};
use quorate_wire::{Condition, ErrorCode};

const KEY: u32 = 0;

/// Two acknowledgements from one node count once.
#[test]
fn doubled_acknowledgements_count_once() {
    let mut options = Options::fault_free(18);
    options.net.duplicate = 1_000_000;
    let mut story = Story::with(options);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let c = story.owner(KEY, 2);
    story.world.isolate(c);
    let three = story.prepare_write(KEY, false, None, Condition::None);
    story.world.history.ops[three.index()].w = 3;
    let response = story.send(a, three);
    assert_ne!(response.code(), None, "two nodes are not three");
    let (two, response) = story.put(b, KEY, None);
    assert!(response.ops().contains(&two), "w = 2 has its two");
    story.world.network.restore_links();
    story.wait(10_000);
    story.end();
}

/// A replica that cannot send its acknowledgement does not count. A retry through
/// another node does not apply the write twice.
#[test]
fn an_answer_that_cannot_return_is_not_counted() {
    let mut story = Story::begin(45);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let c = story.owner(KEY, 2);
    story.world.network.set_cut(b, a, true);
    story.world.network.set_cut(c, a, true);
    let (op, response) = story.put(a, KEY, None);
    assert_eq!(response.code(), Some(ErrorCode::UnknownOutcome));
    let again = story.send(b, op);
    assert_eq!(again.ops(), [op]);
    assert_eq!(story.world.history.op(op).dots.len(), 1, "applied once");
    story.world.network.restore_links();
    story.wait(5_000);
    assert_eq!(story.get(c, KEY, 3).ops(), [op]);
    story.end();
}

/// A coordinator that was paused in the middle of a write undoes nothing when it
/// continues.
#[test]
fn a_node_that_stood_still_undoes_nothing() {
    let mut story = Story::begin(44);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    story.put(a, KEY, None);
    story.wait(1_000);
    let late = story.prepare_write(KEY, false, None, Condition::None);
    let serial = story.start_write(a, late);
    story.world.pause(a);
    let seen = story.get(b, KEY, 2).context();
    let (newer, _) = story.put(b, KEY, Some(seen));
    story.wait(30_000);
    story.world.resume(a);
    story.wait(1_000);
    story.await_result(serial);
    let live = story.get(b, KEY, 3).ops();
    assert!(live.contains(&newer), "{live:?}");
    story.end();
}

/// Later quorum reads show what one quorum read has shown, whichever nodes were
/// down meanwhile.
#[test]
fn a_value_read_once_is_read_again_after_a_power_cut() {
    let mut story = Story::begin(32);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let c = story.owner(KEY, 2);
    story.world.isolate(c);
    story.world.processes[b].disk.set_slow(true);
    let op = story.prepare_write(KEY, false, None, Condition::None);
    story.start_write(a, op);
    story.wait(4);
    let read = story.get(a, KEY, 2).ops();
    story.world.crash(a, None);
    story.world.crash(b, None);
    story.world.processes[b].disk.set_slow(false);
    story.world.network.restore_links();
    story.world.start(a);
    story.world.start(b);
    story.wait(10_000);
    let later = story.get(c, KEY, 2).ops();
    assert!(
        read.iter().all(|seen| later.contains(seen)),
        "{read:?}, {later:?}"
    );
    story.end();
}
