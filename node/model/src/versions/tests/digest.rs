//! Tests merges with digests (records without their values) against merges with full records.

use proptest::prelude::*;

use super::reference_model::{
    CausalModel, HistoryStep, REPLICAS, faulty_history, retrying_history,
};
use crate::versions::{HlcTimestamp, VersionSet, fixtures};

fn merge_of(a: &VersionSet, b: &VersionSet) -> VersionSet {
    let mut merged = a.clone();
    merged.merge(b);
    merged
}

/// Asserts that merging a record without its values (a digest) gives the same result as merging the full
/// record, or reports a missing value.
pub(super) fn assert_matches_full_merge(a: &VersionSet, b: &VersionSet) {
    let unseen = |version_set: &VersionSet| {
        let mut values = version_set.siblings().filter(|(_, s)| s.value.is_some());
        values.any(|(dot, _)| !a.version_vector().covers(dot))
    };
    match a.merged_with_valueless_state(&b.without_values()) {
        Some(merged) => assert_eq!(merged, merge_of(a, b)),
        None => assert!(unseen(b), "{b:?} has no value that {a:?} lacks"),
    }
}

fn compare_all(history: &[HistoryStep]) {
    let mut world = CausalModel::from_history(&[]);
    for step in history {
        world.step(*step);
        let state_of = |replica: usize| world.states[replica].clone().unwrap_or_default();
        for one in 0..REPLICAS {
            for other in 0..REPLICAS {
                assert_matches_full_merge(&state_of(one), &state_of(other));
            }
        }
    }
}

proptest! {
    #[test]
    fn digest_merge_matches_full_merge_under_faults(history in faulty_history()) {
        compare_all(&history);
    }

    #[test]
    fn digest_merge_matches_full_merge_under_retries(history in retrying_history()) {
        compare_all(&history);
    }
}

#[test]
fn digest_merge_of_expired_value_needs_no_full_read() {
    let mut write = fixtures::write(1, Some("milk"));
    write.expires_at_ms = Some(fixtures::NOW_MS);
    let whole = fixtures::apply_write(None, &mut fixtures::dot_allocator(1), write);
    let mut expired = whole.clone();
    expired.expire(fixtures::NOW_MS);
    for (one, other) in [(&whole, &expired), (&expired, &whole)] {
        let merged = one.merged_with_valueless_state(&other.without_values());
        assert_eq!(merged, Some(expired.clone()));
    }
}

#[test]
fn digest_with_reused_dot_needs_full_read() {
    let one = fixtures::put(None, &mut fixtures::dot_allocator(1), 1, &[], Some("milk"));
    let other = fixtures::put(None, &mut fixtures::dot_allocator(1), 1, &[], Some("cream"));
    assert!(one.merged_with_valueless_state(&other.without_values()).is_none());
}

#[test]
fn lww_digest_merge_of_winning_retry_needs_full_read() {
    let mut one = fixtures::dot_allocator(1);
    let mut two = fixtures::dot_allocator(2);
    let timestamped = |id, ms| {
        let mut write = fixtures::write(id, Some("milk"));
        write.timestamp = Some(HlcTimestamp::from_unix_ms(ms));
        write
    };
    let first = fixtures::apply_write(None, &mut one, timestamped(1, 10));
    let replaced = fixtures::apply_write(Some(&first), &mut one, timestamped(2, 20));
    let again = fixtures::apply_write(None, &mut two, timestamped(1, 30));
    assert_eq!(replaced.merged_with_valueless_state(&again.without_values()), None);
    assert_matches_full_merge(&again, &replaced);
}
