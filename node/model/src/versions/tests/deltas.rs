//! Tests which data deltas omit, and which replicas can apply them. `reference_model` exercises them too.

use proptest::prelude::*;

use crate::versions::{
    Delta, HlcTimestamp, RetryStatus, VersionSet,
    fixtures::{NOW_MS, apply_write, dot_allocator, op, put, write},
    merge_remote_state,
    strong::{
        Ballot, Round,
        apply::{Condition, NotARetryEvidence, StrongCommand, Update, VersionNumberFloor, apply},
    },
};

/// Returns `local` after it has merged the delta. None if it lacks the base.
fn merged(local: Option<&VersionSet>, delta: &Delta) -> Option<VersionSet> {
    let mut state = delta.partial.clone();
    state.fill_delta_from_local(&delta.base, local).then(|| {
        let received = merge_remote_state(local, state, &mut dot_allocator(9));
        received.expect("no dot is reused").version_set
    })
}

#[test]
fn delta_omits_old_values_and_op_ids() {
    let mut a = dot_allocator(1);
    let one = put(None, &mut a, 1, &[], Some("one"));
    let two = put(Some(&one), &mut a, 2, &[&one], Some("two"));
    let three = put(Some(&two), &mut a, 3, &[], Some("three"));
    let four = put(Some(&three), &mut a, 4, &[&two], Some("four"));
    let delta = four.delta_since(&three, &[op(2), op(4)]);
    let values = delta.partial.siblings().filter_map(|(_, s)| s.value.clone());
    assert_eq!(values.collect::<Vec<_>>(), ["", "four"]);
    assert!(
        delta.partial.find_applied_op(op(1)).is_none()
            && delta.partial.find_applied_op(op(2)).is_some()
    );
    assert_eq!(merged(Some(&three), &delta).as_ref(), Some(&four));
    assert_eq!(merged(Some(&four), &delta).as_ref(), Some(&four));
    assert_eq!(merged(Some(&two), &delta), None);
    assert_eq!(merged(None, &delta), None);
}

#[test]
fn delta_does_not_revive_expired_value() {
    let mut a = dot_allocator(1);
    let mut expiring = write(1, Some("one"));
    expiring.expires_at_ms = Some(NOW_MS + 1);
    let one = apply_write(None, &mut a, expiring);
    let mut two = put(Some(&one), &mut a, 2, &[], Some("two"));
    let delta = two.delta_since(&one, &[op(2)]);
    let mut here = one;
    assert!(here.expire(NOW_MS + 1) && two.expire(NOW_MS + 1));
    assert_eq!(merged(Some(&here), &delta), Some(two));
}

#[test]
fn lww_delta_of_losing_retry_keeps_winning_value() {
    let mut a = dot_allocator(1);
    let mut timestamped = |local: Option<&VersionSet>, id, at_ms| {
        let mut write = write(id, Some("value"));
        write.timestamp = Some(HlcTimestamp::from_unix_ms(at_ms));
        write.retry = RetryStatus::Resent;
        apply_write(local, &mut a, write)
    };
    let winner = timestamped(None, 1, NOW_MS);
    let after = timestamped(Some(&winner), 2, NOW_MS - 1);
    let later = timestamped(Some(&after), 3, NOW_MS + 1);
    let delta = after.delta_since(&winner, &[op(2)]);
    assert_eq!(merged(Some(&winner), &delta), Some(after));
    assert_eq!(merged(Some(&later), &delta), None);
}

fn increment(id: u128) -> StrongCommand {
    StrongCommand {
        op: op(id),
        request_hash: 1,
        update: Update::Increment(1),
        condition: Condition::None,
        expires_at_ms: None,
        value_bytes_max: 100,
        may_run_elsewhere: false,
        dedup_proof: NotARetryEvidence::StateUnchanged,
        sent_ms: 0,
        keeps_expiry: false,
        content_type: None,
    }
}

proptest! {
    #[test]
    fn strong_delta_applies_only_to_its_base(
        batches in prop::collection::vec(prop_oneof![1..4_usize, 60..100_usize], 2..8),
    ) {
        let mut states = vec![VersionSet::new()];
        let mut ids = 0..;
        for (n, count) in (1..).zip(batches) {
            let commands: Vec<_> = ids.by_ref().take(count).map(increment).collect();
            let ballot = Ballot { round: Round::lowest_with_sequence(1 << 32), n };
            let before = states.last().expect("there is an initial state");
            let (next, _) = apply(before, ballot, VersionNumberFloor::default(), &commands, NOW_MS);
            let next = next.expect("an increment changes the key");
            let Delta { base, partial } = next.delta_since(before, &[]);
            prop_assert!(partial.recent_op_count() <= count);
            for local in &states {
                let mut state = partial.clone();
                // A proposal that has evicted all older operations is a full state, and needs no base.
                let fits = local == before || partial == next;
                prop_assert_eq!(state.fill_delta_from_local(&base, Some(local)), fits);
                prop_assert!(!fits || state == next);
            }
            states.push(next);
        }
    }
}

#[test]
fn delta_is_rejected_by_replica_with_concurrent_version() {
    let mut a = dot_allocator(1);
    let mut b = dot_allocator(2);
    let first = put(None, &mut a, 1, &[], Some("x"));
    let replaced = put(Some(&first), &mut a, 2, &[&first], Some("y"));
    // A retry of the first write, and a write whose context brings the version vector of `replaced`
    // without its ids.
    let duplicate = put(None, &mut b, 1, &[], Some("x"));
    let mut local = put(Some(&duplicate), &mut b, 3, &[&replaced], Some("z"));
    let next = put(Some(&replaced), &mut a, 4, &[&replaced], Some("w"));
    let delta = next.delta_since(&replaced, &[op(2), op(4)]);
    assert!(local.version_vector().dominates(&delta.base));
    assert_eq!(merged(Some(&local), &delta), None);
    local.merge(&next);
    assert!(local.siblings().all(|(_, version)| version.op != op(1)));
}
