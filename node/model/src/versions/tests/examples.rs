//! One short example for each rule of the version set.

use crate::{
    storage::{
        RecordKey,
        format::{self, Record},
    },
    versions::{
        Actor, ClientWriteOutcome, Context, Dot, DotAllocator, NewActorReason, OP_ID_RETENTION_MS,
        RETAINED_OP_IDS_MAX, RETAINED_OP_IDS_MIN, RemoteMergeError, VersionSet, apply_client_write,
        fixtures::{NOW_MS, apply_write, dot_allocator, op, put, uuid, write},
        merge_remote_state,
    },
};

fn values(version_set: &VersionSet) -> Vec<&str> {
    let live = version_set.live_values(NOW_MS);
    live.map(|(_, sibling)| {
        let value = sibling.value.as_ref().expect("live values are values");
        std::str::from_utf8(value).expect("tests write text")
    })
    .collect()
}

fn merge_of(a: &VersionSet, b: &VersionSet) -> VersionSet {
    let mut merged = a.clone();
    merged.merge(b);
    merged
}

#[test]
fn blind_writes_at_one_node_become_siblings() {
    let mut a = dot_allocator(1);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let two = put(Some(&one), &mut a, 2, &[], Some("two"));
    assert_eq!(values(&two), ["one", "two"]);
    assert_eq!(merge_of(&one, &two), two);
}

#[test]
fn write_replaces_only_versions_in_context() {
    let mut a = dot_allocator(1);
    let mut b = dot_allocator(2);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let elsewhere = put(None, &mut b, 2, &[], Some("elsewhere"));
    let replaced = put(Some(&one), &mut a, 3, &[&one], Some("three"));
    assert_eq!(values(&replaced), ["three"]);
    assert_eq!(values(&merge_of(&replaced, &elsewhere)), ["three", "elsewhere"]);
}

#[test]
fn writes_with_same_context_become_siblings() {
    let mut a = dot_allocator(1);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let two = put(Some(&one), &mut a, 2, &[&one], Some("two"));
    let three = put(Some(&two), &mut a, 3, &[&one], Some("three"));
    assert_eq!(values(&three), ["two", "three"]);
}

#[test]
fn tombstone_wins_over_stale_replica_until_overwritten() {
    let mut a = dot_allocator(1);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let deleted = put(Some(&one), &mut a, 2, &[&one], None);
    assert!(deleted.reads_as_deleted(NOW_MS));
    let stale = merge_of(&deleted, &one);
    assert_eq!(stale, deleted, "an old replica brings nothing back");
    let again = put(Some(&deleted), &mut a, 3, &[&deleted], Some("again"));
    assert_eq!(values(&again), ["again"]);
    assert_eq!(again.siblings().len(), 1, "the tombstone is superseded");
}

#[test]
fn blind_delete_keeps_unseen_values() {
    let mut a = dot_allocator(1);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let deleted = put(Some(&one), &mut a, 2, &[], None);
    assert_eq!(values(&deleted), ["one"]);
    assert_eq!(deleted.siblings().len(), 2);
}

#[test]
fn expired_value_reads_as_tombstone() {
    let mut dated = write(1, Some("short-lived"));
    dated.expires_at_ms = Some(NOW_MS + 1);
    let current = apply_write(None, &mut dot_allocator(1), dated);
    assert_eq!(values(&current), ["short-lived"]);
    assert!(current.live_values(NOW_MS + 1).next().is_none());
    assert!(current.reads_as_deleted(NOW_MS + 1));
}

#[test]
fn retry_at_same_coordinator_is_applied_once() {
    let mut a = dot_allocator(1);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let retry = apply_client_write(Some(&one), &mut a, write(1, Some("one")));
    assert_eq!(retry, ClientWriteOutcome::AlreadyApplied);
    let two = put(Some(&one), &mut a, 2, &[&one], Some("two"));
    let late = apply_client_write(Some(&two), &mut a, write(1, Some("one")));
    assert_eq!(late, ClientWriteOutcome::AlreadyApplied, "also when superseded");
}

#[test]
fn reused_op_id_is_rejected() {
    let mut a = dot_allocator(1);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let other = apply_client_write(Some(&one), &mut a, write(1, Some("another")));
    assert_eq!(other, ClientWriteOutcome::OpIdReused);
    let mut based = write(1, Some("one"));
    based.context = one.context();
    let elsewhere = apply_client_write(None, &mut dot_allocator(2), based);
    assert_eq!(elsewhere, ClientWriteOutcome::OpIdReused, "the context already contains this id");
}

#[test]
fn retry_at_other_coordinator_merges_into_one_version() {
    let one = put(None, &mut dot_allocator(1), 1, &[], Some("one"));
    let duplicate = put(None, &mut dot_allocator(2), 1, &[], Some("one"));
    let merged = merge_of(&one, &duplicate);
    assert_eq!(values(&merged), ["one"]);
    assert_eq!(merge_of(&duplicate, &one), merged);
    assert_eq!(merge_of(&merged, &duplicate), merged);
}

#[test]
fn overwrite_replaces_all_copies_of_retried_write() {
    let mut a = dot_allocator(1);
    let mut b = dot_allocator(2);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let duplicate = put(None, &mut b, 1, &[], Some("one"));
    let replaced = put(Some(&duplicate), &mut b, 2, &[&duplicate], Some("two"));
    assert_eq!(values(&merge_of(&replaced, &one)), ["two"]);
    assert_eq!(values(&merge_of(&one, &replaced)), ["two"]);
    // The writer has read the version that a retry created, but the coordinator holds only the original.
    let crossed = put(Some(&one), &mut a, 2, &[&duplicate], Some("two"));
    assert_eq!(values(&crossed), ["two"]);
}

#[test]
fn merge_keeps_different_values_with_same_op_id() {
    let one = put(None, &mut dot_allocator(1), 1, &[], Some("one"));
    let other = put(None, &mut dot_allocator(2), 1, &[], Some("other"));
    assert_eq!(values(&merge_of(&one, &other)), ["one", "other"]);
}

#[test]
fn overwrite_keeps_unseen_value_with_same_op_id() {
    let mut a = dot_allocator(1);
    let mut b = dot_allocator(2);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let other = put(None, &mut b, 1, &[], Some("other"));
    let later = put(Some(&other), &mut b, 2, &[&other], Some("later"));
    // After a second overwrite, the key's context no longer lists operation id 1.
    let last = put(Some(&later), &mut b, 3, &[&later], Some("last"));
    let mut write = write(4, Some("new"));
    write.context = Context::new(last.version_vector().clone(), vec![op(3)]);
    let both = merge_of(&one, &other);
    let current = apply_write(Some(&both), &mut a, write);
    assert_eq!(values(&current), ["one", "new"]);
    let record = Record::from_version_set(current);
    let stored = format::encode(&RecordKey::token_lower_bound(1), &record);
    assert_eq!(format::decode(&RecordKey::token_lower_bound(1), &stored), Ok(record));
}

#[test]
fn absent_key_lost_writes_or_restart_start_new_version_vector_entry() {
    let mut first = dot_allocator(1);
    let one = put(None, &mut first, 1, &[], Some("one"));
    let two = put(Some(&one), &mut first, 2, &[], Some("two"));
    let rule = |local: Option<&VersionSet>, dot_allocator: &mut DotAllocator, seen: &VersionSet| {
        let mut next = write(9, Some("nine"));
        next.context = seen.context();
        let ClientWriteOutcome::NewVersion { rule, dot, .. } =
            apply_client_write(local, dot_allocator, next)
        else {
            panic!("the write was not given a dot");
        };
        (rule, dot.actor.epoch, dot.n)
    };
    let none = VersionSet::new();
    assert_eq!(rule(Some(&two), &mut first, &two), (None, 1, 3));
    assert_eq!(rule(None, &mut first, &none), (Some(NewActorReason::Absent), 2, 1));
    assert_eq!(rule(Some(&one), &mut first, &two), (Some(NewActorReason::LostWrites), 3, 1));
    let mut second = DotAllocator::new(uuid(1), 10_001, 20_001);
    let restarted = rule(Some(&two), &mut second, &two);
    assert_eq!(restarted, (Some(NewActorReason::Restart), 10_001, 1));
}

#[test]
fn receiving_own_lost_write_starts_new_version_vector_entry() {
    let mut a = dot_allocator(1);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let received = merge_remote_state(None, one.clone(), &mut a).expect("nothing conflicts");
    assert!(received.took_new_actor && received.changed);
    let actor = Actor { uuid: uuid(1), epoch: 2 };
    assert_eq!(received.version_set.version_vector().get(actor), 1);
    assert_eq!(received.version_set.siblings().len(), 1);
    let next = put(Some(&received.version_set), &mut a, 2, &[], Some("two"));
    assert!(next.siblings().any(|(dot, _)| dot == Dot { actor, n: 2 }));
    let again = merge_remote_state(Some(&next), one.clone(), &mut a).expect("nothing conflicts");
    assert!(!again.took_new_actor && !again.changed);
}

#[test]
fn writes_and_merges_are_rejected_when_reserved_actor_ids_run_out() {
    let mut empty = DotAllocator::new(uuid(1), 5, 5);
    let rejected = apply_client_write(None, &mut empty, write(1, Some("one")));
    assert_eq!(rejected, ClientWriteOutcome::LeaseExhausted);
    let own = put(None, &mut dot_allocator(1), 1, &[], Some("one"));
    let rejected = merge_remote_state(None, own.clone(), &mut empty);
    assert!(matches!(rejected, Err(RemoteMergeError::LeaseExhausted(_))));
    empty.extend_reserved_epochs(6);
    assert!(merge_remote_state(None, own.clone(), &mut empty).is_ok());
}

/// A key written `times` times, with `pause_ms` milliseconds between the writes.
fn overwritten(times: u128, pause_ms: u64) -> VersionSet {
    let mut a = dot_allocator(1);
    let mut current = put(None, &mut a, 0, &[], Some("v"));
    for (id, number) in (1..times).zip(1_u64..) {
        let mut next = write(id, Some("v"));
        next.context = current.context();
        next.written_at_ms += number * pause_ms;
        next.now_ms = next.written_at_ms;
        current = apply_write(Some(&current), &mut a, next);
    }
    current
}

#[test]
fn recent_op_ids_are_bounded_by_count_and_age() {
    let slow = overwritten(200, 1_000);
    // Each id counts as a separate writer, so the writer table keeps 30 more seconds of ids. Ids are evicted
    // only when the tail is flushed, so the current tail adds to the count.
    assert!(
        (RETAINED_OP_IDS_MIN + 30..RETAINED_OP_IDS_MIN + 30 + 64)
            .contains(&slow.superseded_ops().count())
    );
    let burst = overwritten(200, 10);
    assert_eq!(burst.superseded_ops().count(), 199, "all within ten seconds");
    let flood = overwritten(5_700, 1);
    let most = RETAINED_OP_IDS_MAX + crate::versions::WRITERS_MAX;
    assert!((most..most + 512).contains(&flood.superseded_ops().count()));
    assert!(flood.find_applied_op(op(5_698)).is_some());
    assert!(burst.dedup_horizon_ms() == 0 && flood.dedup_horizon_ms() != 0);
}

#[test]
fn superseded_op_ids_expire_after_15_minutes() {
    let current = overwritten(3, 10);
    let mut late = write(100, Some("v"));
    late.now_ms += 1_000 + OP_ID_RETENTION_MS;
    let current = apply_write(Some(&current), &mut dot_allocator(1), late);
    assert_eq!(current.superseded_ops().count(), 0);
    assert!(current.find_applied_op(op(2)).is_some(), "still live");
}

#[test]
fn superseded_op_ids_do_not_expire_after_watermark() {
    let mut late = write(100, Some("v"));
    late.now_ms += 2 * OP_ID_RETENTION_MS;
    late.watermark_ms = NOW_MS;
    let current = apply_write(Some(&overwritten(3, 10)), &mut dot_allocator(1), late);
    assert_eq!(current.superseded_ops().count(), 2);
}

#[test]
fn all_old_op_ids_of_busy_key_expire_after_retry_window() {
    let mut late = write(1_000, Some("v"));
    late.now_ms += 2 * OP_ID_RETENTION_MS;
    let current = apply_write(Some(&overwritten(200, 10)), &mut dot_allocator(1), late);
    assert_eq!(current.superseded_ops().count(), 0);
}

#[test]
fn lagging_replica_converges_to_same_stored_op_ids() {
    let mut behind = overwritten(100, 1_000);
    let mut current = overwritten(150, 1_000);
    behind.merge(&current);
    assert!((86..149).all(|id| behind.find_applied_op(op(id)).is_some()));
    let mut dot_allocator = dot_allocator(2);
    for id in 150..200 {
        let mut next = write(id, Some("v"));
        next.context = current.context();
        next.written_at_ms += 1_000 * u64::try_from(id).unwrap();
        next.now_ms = next.written_at_ms;
        let named = next.context.seen_ops.clone();
        let before = std::mem::take(&mut current);
        current = apply_write(Some(&before), &mut dot_allocator, next);
        let mut delta = current.delta_since(&before, &named);
        assert!(delta.partial.fill_delta_from_local(&delta.base, Some(&behind)));
        delta.partial.merge(&behind);
        behind = delta.partial;
    }
    assert_eq!(behind.recent_ops().segment_and_tail(), current.recent_ops().segment_and_tail());
}

#[test]
fn retry_older_than_remembered_op_ids_is_rejected() {
    let current = overwritten(200, 1_000);
    let mut old = write(5, Some("v"));
    old.sent_ms = Some(old.written_at_ms + 5_000);
    let outcome = apply_client_write(Some(&current), &mut dot_allocator(2), old.clone());
    assert_eq!(outcome, ClientWriteOutcome::TooOld);
    old.op = op(1_000);
    old.sent_ms = Some(old.written_at_ms + 190_000);
    let outcome = apply_client_write(Some(&current), &mut dot_allocator(2), old);
    assert!(
        matches!(outcome, ClientWriteOutcome::NewVersion { .. }),
        "a write after the horizon cannot be a forgotten retry"
    );
}

#[test]
fn unconfirmed_fast_clock_evicts_no_op_ids() {
    let mut other = overwritten(200, 10);
    let mut current = other.clone();
    let mut dot_allocator = dot_allocator(2);
    for id in 1_000..1_300 {
        let mut next = write(id, Some("v"));
        next.context = current.context();
        next.written_at_ms += 3_600_000;
        next.now_ms = 0;
        current = apply_write(Some(&current), &mut dot_allocator, next);
        other.merge(&current);
    }
    for state in [current, other] {
        assert_eq!(state.dedup_horizon_ms(), 0);
        assert!((0..200).all(|id| state.find_applied_op(op(id)).is_some()));
    }
}

#[test]
fn merge_propagates_time_up_to_which_op_ids_are_forgotten() {
    let mut other = put(None, &mut dot_allocator(2), 5_000, &[], Some("other"));
    let current = overwritten(200, 1_000);
    assert!(other.merge(&current));
    assert_eq!(other.dedup_horizon_ms(), current.dedup_horizon_ms());
    assert!(!other.clone().merge(&current));
}

#[test]
fn retry_of_superseded_write_records_replaced_op_ids() {
    let mut there = dot_allocator(1);
    let first = put(None, &mut there, 1, &[], Some("first"));
    let second = put(Some(&first), &mut there, 2, &[&first], Some("second"));
    // On the other side of a network partition, a client replaces the second write.
    let mut here = put(None, &mut dot_allocator(2), 3, &[&second], Some("third"));
    assert_eq!(here.find_applied_op(op(1)), None);
    let mut retry = write(2, Some("second"));
    retry.context = here.context();
    assert!(!here.record_replaced_ops(&retry));
    retry.context = first.context();
    assert!(here.record_replaced_ops(&retry));
    let late = apply_client_write(Some(&here), &mut dot_allocator(2), write(1, Some("first")));
    assert_eq!(late, ClientWriteOutcome::AlreadyApplied);
}
