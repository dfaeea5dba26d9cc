//! Reads that carry a context, and requests that are cancelled.

use quorate_sim::story::Story;
use quorate_wire::{Condition, ErrorCode};

use super::KEY;

/// With r = 1, a replica that missed a write answers from its own copy. A reader that has seen the
/// write gets the answer of another replica, or an error.
#[test]
fn a_reader_is_shown_nothing_older_than_what_it_has_seen() {
    let mut story = Story::begin(61);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let c = story.owner(KEY, 2);
    let (first, _) = story.put(a, KEY, None);
    story.wait(1_000);
    story.world.isolate(c);
    let seen = story.get(a, KEY, 2).context();
    let (second, written) = story.put(a, KEY, Some(seen));
    let seen = written.context();
    // The replica is cut off, so it has only its stale copy. The reader's context makes it return an
    // error.
    assert_eq!(story.get(c, KEY, 1).ops(), [first]);
    let rejected = story.get_in_session(c, KEY, 1, &seen);
    assert_eq!(rejected.code(), Some(ErrorCode::Stale));
    story.world.network.restore_links();
    // Wait for the next heartbeat, from which the nodes learn that they can reach each other again.
    story.wait(1_100);
    assert_eq!(story.get_in_session(c, KEY, 1, &seen).ops(), [second]);
    assert_eq!(story.get_in_session(b, KEY, 1, &seen).ops(), [second]);
    story.end();
}

/// A deleted key stays deleted for a reader that has seen the delete.
#[test]
fn a_reader_that_saw_a_delete_is_not_shown_what_was_deleted() {
    let mut story = Story::begin(62);
    let a = story.owner(KEY, 0);
    let c = story.owner(KEY, 2);
    story.put(a, KEY, None);
    story.wait(1_000);
    story.world.isolate(c);
    let seen = story.get(a, KEY, 2).context();
    let (_, deleted) = story.delete(a, KEY, seen);
    let seen = deleted.context();
    assert_eq!(story.get(c, KEY, 1).ops().len(), 1);
    let rejected = story.get_in_session(c, KEY, 1, &seen);
    assert_eq!(rejected.code(), Some(ErrorCode::Stale));
    story.world.network.restore_links();
    // Wait for the next heartbeat, from which the nodes learn that they can reach each other again.
    story.wait(1_100);
    assert!(story.get_in_session(c, KEY, 1, &seen).ops().is_empty());
    story.end();
}

/// A write that is cancelled while its coordinator still asks other replicas was certainly not
/// applied.
#[test]
fn a_write_cancelled_before_it_is_minted_is_not_applied() {
    let mut story = Story::begin(63);
    let a = story.owner(KEY, 0);
    story.put(a, KEY, None);
    story.wait(1_000);
    let before = story.get(a, KEY, 3).ops();
    // The precondition makes the coordinator ask the others, and none answers.
    story.world.isolate(a);
    let op = story.prepare_write(KEY, false, None, Condition::IfAbsent);
    let serial = story.start_write(a, op);
    story.wait(20);
    story.cancel(a, serial);
    assert_eq!(story.await_result(serial).code(), Some(ErrorCode::Unavailable));
    story.world.network.restore_links();
    story.wait(5_000);
    assert_eq!(story.get(a, KEY, 3).ops(), before);
    story.end();
}

/// Once the coordinator has minted a write's dot, the write completes even if the client cancels it.
#[test]
fn a_write_cancelled_too_late_is_applied() {
    let mut story = Story::begin(64);
    let a = story.owner(KEY, 0);
    story.wait(1_000);
    story.world.isolate(a);
    let op = story.prepare_write(KEY, false, None, Condition::None);
    let serial = story.start_write(a, op);
    story.wait(20);
    story.cancel(a, serial);
    story.world.network.restore_links();
    // Wait for the next heartbeat, from which the nodes learn that they can reach each other again.
    story.wait(1_100);
    assert_eq!(story.await_result(serial).ops(), [op]);
    assert_eq!(story.get(a, KEY, 3).ops(), [op]);
    story.end();
}
