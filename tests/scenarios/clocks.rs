//! Wrong clocks with last-write-wins, and values that expire.

use std::time::Duration;

use quorate_sim::{Options, faults::nemesis::Fault, story::Story};
use quorate_wire::{Condition, ErrorCode};

const KEY: u32 = 0;
const HOUR_MS: i64 = 3_600_000;

fn story(seed: u64) -> Story {
    Story::with(Options {
        lww: true,
        ..Options::fault_free(seed)
    })
}

/// A node whose clock is an hour ahead must not use it for last-write-wins timestamps, or
/// its writes would win for an hour. A node whose clock is behind must not lose its own writes.
#[test]
fn doomed_future_timestamp() {
    for (seed, wrong) in [(60, HOUR_MS), (61, -HOUR_MS), (62, 24 * HOUR_MS)] {
        let mut story = story(seed);
        let a = story.owner(KEY, 0);
        let b = story.owner(KEY, 1);
        story.world.processes[a].clock.set_offset(wrong);
        let (_, response) = story.put(a, KEY, None);
        assert_eq!(response.ops().len(), 1);
        story.wait(100);
        let (second, _) = story.put(b, KEY, None);
        story.wait(100);
        assert_eq!(story.get(a, KEY, 2).ops(), [second]);
        let (third, _) = story.put(a, KEY, None);
        story.wait(100);
        assert_eq!(story.get(b, KEY, 2).ops(), [third]);
        story.end();
    }
}

/// While all clocks are a day ahead, so are the last-write-wins timestamps. When the clocks
/// are right again, only the keys written meanwhile keep such timestamps. They can be read and written as
/// before, also without a context. Other keys get correct timestamps, also after a restart.
#[test]
fn a_day_ahead_for_a_moment_stays_with_the_keys_written_in_it() {
    let mut story = story(63);
    story.world.set_clocks(24 * HOUR_MS);
    story.wait(10_000);
    let owners = [0, 1, 2].map(|position| story.owner(KEY, position));
    let first = story.prepare_write(KEY, false, None, Condition::None);
    // Move the write's send time a day ahead too, because real clients take their time from the nodes.
    story.world.history.ops[first.index()].started += 24 * HOUR_MS.unsigned_abs() * 1_000_000;
    assert_eq!(story.send(owners[0], first).ops(), [first]);
    let ahead = story.world.history.op(first).stamps[0];
    story.world.set_clocks(0);
    story.wait(10_000);
    assert_eq!(story.get(owners[1], KEY, 2).ops(), [first]);
    let all = story.world.processes.len();
    for restarted in [false, true] {
        for node in owners {
            let (next, response) = story.put(node, KEY, None);
            assert_eq!(response.ops(), [next]);
            assert_eq!(story.get(owners[0], KEY, 2).ops(), [next]);
        }
        for node in 0..all {
            let other = u32::try_from(1 + node).expect("a few");
            let (next, response) = story.put(node, other, None);
            assert_eq!(response.ops(), [next]);
            let stamp = story.world.history.op(next).stamps[0];
            let now_ms = story.world.processes[node]
                .clock
                .moment(story.world.now)
                .wall_ms;
            assert!(stamp < ahead);
            assert!(stamp.ms() < now_ms + 11_000, "{restarted}: {stamp}");
        }
        for node in 0..all {
            story.world.crash(node, None);
            story.world.start(node);
        }
        story.wait(10_000);
    }
    story.end();
}

/// A node that has not compared its clock with others yet, for example because it started alone,
/// refuses writes that need a last-write-wins timestamp.
#[test]
fn a_clock_compared_with_nobody_stamps_nothing() {
    let mut story = story(64);
    let a = story.owner(KEY, 0);
    story.put(a, KEY, None);
    for node in 0..story.world.processes.len() {
        story.world.crash(node, None);
    }
    story.world.start(a);
    story.wait(5_000);
    let op = story.prepare_write(KEY, false, None, Condition::None);
    story.world.history.ops[op.index()].w = 1;
    assert_eq!(story.send(a, op).code(), Some(ErrorCode::Overloaded));
    story.end();
}

/// An expired value leaves a tombstone. So a replica that missed that value's write does
/// not bring back older values, whether or not the other replicas have removed the expired value.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn what_an_expired_value_replaced_does_not_come_back() {
    for (seed, away_ms) in [(350, 2_000), (351, 60_000)] {
        let mut options = Options::fault_free(seed);
        // Makes the expiry oracle check the disks at the end.
        options.workload.expiring = 1;
        let mut story = Story::with(options);
        let a = story.owner(KEY, 0);
        let b = story.owner(KEY, 1);
        story.put(a, KEY, None);
        let seen = story.get(a, KEY, 3).context();
        story.world.crash(b, None);
        let op = story.prepare_write(KEY, false, Some(seen), Condition::None);
        story.world.history.ops[op.index()].ttl_ms = 1_500;
        assert_eq!(story.send(a, op).ops(), [op]);
        assert_eq!(story.get(a, KEY, 2).ops(), [op]);
        story.wait(away_ms);
        story.world.start(b);
        story.wait(5_000);
        assert_eq!(story.get(b, KEY, 3).ops(), []);
        let seen = story.get(b, KEY, 2).context();
        let (next, response) = story.put(b, KEY, Some(seen));
        assert_eq!(response.ops(), [next]);
        story.end();
    }
}

/// The node may issue timestamps only after it has stored a bound for them.
#[test]
fn the_first_write_after_a_start_waits_for_the_lease_of_timestamps() {
    let mut story = story(70);
    let a = story.owner(KEY, 0);
    story.world.crash(a, None);
    story.wait(10_000);
    story.world.processes[a].disk.set_slow(true);
    story.world.start(a);
    story.wait(5);
    let (op, response) = story.put(a, KEY, None);
    assert_eq!(response.ops(), [op]);
    story.end();
}

/// The client may have given up on the delayed write, and written again through another node.
#[test]
fn a_write_that_waits_long_for_the_lease_does_not_overtake_a_later_one() {
    let mut options = Options::fault_free(71);
    options.lww = true;
    options.sloppy = true;
    options.workload.timeout = Duration::from_secs(5);
    let mut story = Story::with(options);
    let [a, b] = [0, 1].map(|position| story.owner(KEY, position));
    story.world.crash(a, None);
    story.wait(10_000);
    story.world.inject(Fault::HangingReads(a, 2_500_000_000));
    story.world.start(a);
    story.wait(100);
    let delayed = story.prepare_write(KEY, false, None, Condition::None);
    let serial = story.start_write(a, delayed);
    story.wait(2_000);
    let (later, _) = story.put(b, KEY, None);
    assert!(story.world.history.op(delayed).dots.is_empty());
    assert_eq!(story.await_result(serial).code(), None);
    assert_eq!(story.get(b, KEY, 3).ops(), [later]);
    story.end();
}
