//! Tests that retried set adds and TTL renewals never revive removed values.

use proptest::prelude::*;

use crate::versions::{
    ClientPutOrDelete, ClientWriteOutcome, DotAllocator, VersionSet, apply_client_write,
    fixtures::{self, NOW_MS, apply_write, dot_allocator, put},
};

/// Merges two states, and checks that the reverse order and a digest merge give the same result.
fn merge_of(a: &VersionSet, b: &VersionSet) -> VersionSet {
    let [merged, reversed] = [(a, b), (b, a)].map(|(ours, theirs)| {
        let mut merged = ours.clone();
        merged.merge(theirs);
        if let Some(by_digest) = ours.merged_with_valueless_state(&theirs.without_values()) {
            assert_eq!(by_digest, merged);
        }
        merged
    });
    assert_eq!(merged, reversed);
    merged
}

/// Returns the expiries of the values that a reader is shown.
fn expiries(state: &VersionSet) -> Vec<Option<u64>> {
    state.visible_values(NOW_MS).map(|(_, visible)| visible.expires_at_ms).collect()
}

/// Applies a set add. Adds with a greater `id` count as later.
fn add(
    local: &VersionSet,
    dot_allocator: &mut DotAllocator,
    id: u128,
    end_ms: Option<u64>,
) -> VersionSet {
    let mut add = fixtures::write(id, Some(""));
    add.expires_at_ms = end_ms;
    let pruned = local.without_old_adds(&add);
    apply_write(pruned.as_ref().or(Some(local)), dot_allocator, add)
}

fn expiring_value(dot_allocator: &mut DotAllocator) -> VersionSet {
    let mut write = fixtures::write(1, Some("open"));
    write.expires_at_ms = Some(NOW_MS + 1);
    apply_write(None, dot_allocator, write)
}

fn renew(
    local: &VersionSet,
    dot_allocator: &mut DotAllocator,
    id: u128,
    end_ms: u64,
) -> VersionSet {
    let mut write = fixtures::write(id, None);
    write.expires_at_ms = Some(end_ms);
    let ClientWriteOutcome::NewVersion { dot, mut version_set, .. } =
        apply_client_write(Some(local), dot_allocator, write)
    else {
        panic!("the renewal is new");
    };
    version_set.apply_as_ttl_renewal(dot, NOW_MS, NOW_MS);
    version_set
}

#[test]
fn set_remove_deletes_retried_adds_but_not_unseen_add() {
    for (earlier, retried, is_unseen) in [0, 1, 7, 8, 49]
        .into_iter()
        .flat_map(|n| [(n, 1, false), (n, 70, false), (n, 8, true), (n, 63, true)])
    {
        let [mut one, mut other] = [1, 2].map(dot_allocator);
        let mut near =
            (0..earlier).fold(VersionSet::new(), |state, id| add(&state, &mut one, id, None));
        let mut far = near.clone();
        if is_unseen {
            far = add(&far, &mut other, 50, None);
        }
        for id in 100..100 + retried {
            far = add(&far, &mut other, id, None);
            near = add(&near, &mut one, id, None);
        }
        assert!(far.siblings().len() <= 64);
        assert_eq!(expiries(&far), [None]);
        let removed = put(Some(&near), &mut one, 200, &[&near], None);
        assert_eq!(expiries(&merge_of(&removed, &far)).len(), usize::from(is_unseen));
    }
}

#[test]
fn set_member_lasts_as_long_as_its_longest_add() {
    let mut dot_allocator = dot_allocator(1);
    let mut state = add(&VersionSet::new(), &mut dot_allocator, 1, Some(NOW_MS + 900));
    for id in 2..100 {
        state = add(&state, &mut dot_allocator, id, Some(NOW_MS + 5));
        assert_eq!(expiries(&state), [Some(NOW_MS + 900)]);
    }
    assert_eq!(expiries(&add(&state, &mut dot_allocator, 100, None)), [None]);
}

#[test]
fn set_add_replaces_adds_that_have_reached_all_replicas() {
    let state = add(&VersionSet::new(), &mut dot_allocator(1), 1, None);
    let is_replaced = |watermark_ms, expires_at_ms| {
        let add = fixtures::write(2, Some(""));
        let add = ClientPutOrDelete { now_ms: NOW_MS + 9, watermark_ms, expires_at_ms, ..add };
        state.without_old_adds(&add).is_some()
    };
    assert!(is_replaced(NOW_MS + 1, None));
    assert!(!is_replaced(NOW_MS, None));
    assert!(!is_replaced(NOW_MS + 1, Some(NOW_MS + 99)));
}

#[test]
fn set_add_keeps_existing_value() {
    let mut dot_allocator = dot_allocator(1);
    let value = put(None, &mut dot_allocator, 1, &[], Some("kept"));
    let state =
        (2..20).fold(value, |state, id| add(&state, &mut dot_allocator, id, Some(NOW_MS + 5)));
    assert_eq!(expiries(&state), [None, Some(NOW_MS + 5)]);
}

#[test]
fn reused_op_id_is_detected_by_request_hash() {
    let mut dot_allocator = dot_allocator(1);
    let write =
        |request_hash| ClientPutOrDelete { request_hash, ..fixtures::write(1, Some("open")) };
    let state = apply_write(None, &mut dot_allocator, write(7));
    assert!(matches!(
        apply_client_write(Some(&state), &mut dot_allocator, write(7)),
        ClientWriteOutcome::AlreadyApplied
    ));
    assert!(matches!(
        apply_client_write(Some(&state), &mut dot_allocator, write(8)),
        ClientWriteOutcome::OpIdReused
    ));
}

#[test]
fn late_retries_of_removed_adds_keep_newer_add() {
    let [mut one, mut other] = [1, 2].map(dot_allocator);
    let mut near = VersionSet::new();
    let mut far = add(&near, &mut other, 1, None);
    for writer in 0..20 {
        let id =
            quorate_wire::OpIdAllocator::default().allocate_op_id(NOW_MS - 100 + writer, || writer);
        near = add(&near, &mut one, id, None);
        far = add(&far, &mut other, id, None);
    }
    let removed = put(Some(&near), &mut one, 2, &[&near], None);
    assert_eq!(expiries(&merge_of(&removed, &far)), [None]);
}

#[test]
fn write_replaces_concurrently_renewed_version() {
    let read = expiring_value(&mut dot_allocator(1));
    let renewed = renew(&read, &mut dot_allocator(2), 2, NOW_MS + 9);
    assert!(!read.subsumes_state(&renewed));
    assert_ne!(
        read.context_at_time(NOW_MS).values_hash,
        renewed.context_at_time(NOW_MS).values_hash
    );
    for (value, left) in [(None, vec![]), (Some("other"), vec![None])] {
        let replaced = put(Some(&read), &mut dot_allocator(3), 3, &[&read], value);
        assert_eq!(expiries(&merge_of(&replaced, &renewed)), left);
    }
}

#[test]
fn renewal_applies_to_duplicate_and_expired_copies() {
    let mut second = dot_allocator(2);
    let read = expiring_value(&mut second);
    let renewed = renew(&read, &mut second, 2, NOW_MS + 9);
    let duplicate = expiring_value(&mut dot_allocator(1));
    for mut behind in [merge_of(&duplicate, &read), duplicate, read.clone()] {
        assert_eq!(expiries(&merge_of(&behind, &renewed)), [Some(NOW_MS + 9)]);
        assert!(behind.expire(NOW_MS + 1));
        assert_eq!(expiries(&merge_of(&behind, &renewed)), [Some(NOW_MS + 9)]);
        let mut delta = renewed.delta_since(&read, &[]);
        assert!(!delta.partial.fill_delta_from_local(&delta.base, Some(&behind)));
    }
    let shortened = renew(&renewed, &mut second, 3, NOW_MS + 4);
    assert_eq!(expiries(&merge_of(&renewed, &shortened)), [Some(NOW_MS + 4)]);
}

proptest! {
    #[test]
    fn merge_of_renewals_is_order_independent(
        steps in prop::collection::vec((0..3_u8, 0..3_usize, 0..3_usize, 1..5_u64), 0..20),
    ) {
        let mut allocators = [1, 2, 3].map(dot_allocator);
        let mut state = allocators.each_mut().map(expiring_value);
        for (id, (step, at, from, ms)) in (2..).zip(steps) {
            match step {
                0 => state[at] = renew(&state[at], &mut allocators[at], id, NOW_MS + ms),
                1 => state[at] = merge_of(&state[at], &state[from]),
                _ => _ = state[at].expire(NOW_MS + ms),
            }
            let [a, b, c] = &state;
            prop_assert_eq!(merge_of(&merge_of(a, b), c), merge_of(a, &merge_of(b, c)));
        }
    }
}
