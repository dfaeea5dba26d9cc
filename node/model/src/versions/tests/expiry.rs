//! Tests that each replica removes expired values independently, and that merges still agree.

use proptest::prelude::*;

use crate::versions::{DotAllocator, VersionSet, fixtures};

const EXPIRY_MS: u64 = fixtures::NOW_MS + 1_000;

fn put_expiring(
    local: Option<&VersionSet>,
    dot_allocator: &mut DotAllocator,
    id: u128,
    at_ms: u64,
) -> VersionSet {
    let mut write = fixtures::write(id, Some("milk"));
    write.expires_at_ms = Some(at_ms);
    fixtures::apply_write(local, dot_allocator, write)
}

fn merge_of(a: &VersionSet, b: &VersionSet) -> VersionSet {
    let mut merged = a.clone();
    let changed = merged.merge(b);
    assert_eq!(changed, merged != *a);
    merged
}

#[test]
fn expiry_leaves_tombstone_with_same_dot() {
    let whole = put_expiring(None, &mut fixtures::dot_allocator(1), 1, EXPIRY_MS);
    let mut expired = whole.clone();
    assert!(!expired.expire(EXPIRY_MS - 1), "not yet");
    assert!(expired.expire(EXPIRY_MS) && !expired.expire(EXPIRY_MS));
    assert!(expired.reads_as_deleted(0), "expiry is permanent, even if the clock goes back");
    assert_eq!(expired.version_vector(), whole.version_vector());
    assert_eq!(expired.context(), whole.context());
    assert_eq!(expired.expires_at_ms(), None);
    for merged in [merge_of(&whole, &expired), merge_of(&expired, &whole)] {
        assert_eq!(merged, expired);
    }
}

#[test]
fn expiry_does_not_resurrect_replaced_value() {
    let mut dot_allocator = fixtures::dot_allocator(1);
    let first = fixtures::put(None, &mut dot_allocator, 1, &[], Some("eggs"));
    let mut write = fixtures::write(2, Some("milk"));
    write.context = first.context();
    write.expires_at_ms = Some(EXPIRY_MS);
    let mut second = fixtures::apply_write(Some(&first), &mut dot_allocator, write);
    second.expire(EXPIRY_MS);
    assert_eq!(merge_of(&first, &second).live_values(0).count(), 0);
}

#[test]
fn copies_of_retried_write_expire_as_one_version() {
    let one = put_expiring(None, &mut fixtures::dot_allocator(1), 1, EXPIRY_MS);
    let other = put_expiring(None, &mut fixtures::dot_allocator(2), 1, EXPIRY_MS + 5);
    let mut both = merge_of(&one, &other);
    both.expire(EXPIRY_MS + 5);
    assert_eq!(both.siblings().len(), 1);
    let mut early = one;
    early.expire(EXPIRY_MS);
    assert_eq!(merge_of(&early, &other).siblings().len(), 1);
}

#[test]
fn expiry_keeps_other_value_with_same_op_id() {
    let mut one = put_expiring(None, &mut fixtures::dot_allocator(1), 1, EXPIRY_MS);
    let other = fixtures::put(None, &mut fixtures::dot_allocator(2), 1, &[], Some("cream"));
    one.expire(EXPIRY_MS);
    assert_eq!(merge_of(&one, &other).live_values(EXPIRY_MS).count(), 1);
}

#[test]
fn merge_keeps_value_and_tombstone_with_same_dot() {
    let one = fixtures::put(None, &mut fixtures::dot_allocator(1), 1, &[], Some("milk"));
    let mut other = fixtures::put(None, &mut fixtures::dot_allocator(1), 1, &[], None);
    assert!(other.merge(&one));
    assert_eq!(other.siblings().len(), 2);
}

proptest! {
    #[test]
    fn replicas_converge_despite_different_expiry_times(
        ends in prop::collection::vec(0..20_u64, 1..6),
        times in prop::array::uniform3(0..25_u64),
    ) {
        let mut allocators =
            [fixtures::dot_allocator(1), fixtures::dot_allocator(2), fixtures::dot_allocator(3)];
        let mut states = vec![VersionSet::new(); 3];
        for (id, end) in (1..).zip(ends) {
            let at = usize::try_from(end % 3).expect("a few");
            let local = (!states[at].version_vector().is_empty()).then(|| states[at].clone());
            states[at] = put_expiring(local.as_ref(), &mut allocators[at], id, end);
            states[2] = merge_of(&states[2], &states[at]);
        }
        for (version_set, time) in states.iter_mut().zip(times) {
            version_set.expire(time);
        }
        let a = &states[0];
        let b = &states[1];
        let c = &states[2];
        prop_assert_eq!(merge_of(a, b), merge_of(b, a));
        prop_assert_eq!(merge_of(&merge_of(a, b), c), merge_of(a, &merge_of(b, c)));
        let mut all = merge_of(&merge_of(a, b), c);
        let mut later = all.clone();
        all.expire(20);
        for version_set in &mut states {
            version_set.expire(20);
        }
        later = merge_of(&later, &merge_of(&merge_of(&states[0], &states[1]), &states[2]));
        prop_assert_eq!(later, all);
    }
}

#[test]
fn merge_keeps_both_values_on_request_hash_collision() {
    let one = fixtures::put(None, &mut fixtures::dot_allocator(1), 1, &[], Some("milk"));
    let other = fixtures::put(None, &mut fixtures::dot_allocator(2), 1, &[], Some("eggs"));
    assert_eq!(merge_of(&one, &other).siblings().len(), 2);
}
