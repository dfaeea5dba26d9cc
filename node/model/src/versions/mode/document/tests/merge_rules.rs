//! Example histories for each merge rule of documents, and for the edge cases where a rule does not apply.

use std::ops::Range;

use serde_json::{Value, json};

use super::replica_fixture::{Replicas, Request, encode, key};
use crate::{
    storage::format,
    versions::{
        DotAllocator, OP_ID_RETENTION_MS, Precondition, Rejection, RemoteMergeError,
        fixtures::{NOW_MS, uuid},
        merge_remote_state,
        mode::document::edit::EditKind,
    },
};

fn patch(at: u64, text: &str) -> Request {
    Request::new(EditKind::Patch, at, text)
}

fn put(at: u64, text: &str) -> Request {
    Request::new(EditKind::Put, at, text)
}

fn delete(at: u64) -> Request {
    Request::new(EditKind::Delete, at, "")
}

fn starting_with(request: &Request) -> Replicas {
    let mut replicas = Replicas::new();
    replicas.write(0, request);
    replicas.converge();
    replicas
}

/// Applies the requests of two sides of a partition to `{"a":{"x":0},"b":0}`, and reads the merge.
fn merge_of(left: &[Request], right: &[Request]) -> String {
    let mut replicas = starting_with(&put(0, r#"{"a":{"x":0},"b":0}"#));
    for (at, requests) in [left, right].into_iter().enumerate() {
        for request in requests {
            replicas.write(at, request);
        }
    }
    replicas.converge()
}

fn numbered_fields(numbers: Range<u32>) -> Value {
    numbers.map(|number| (format!("f{number}"), 0)).collect()
}

#[test]
fn concurrent_patches_of_different_fields_both_survive() {
    let merged =
        merge_of(&[patch(1, r#"{"a":{"y":1.10}}"#)], &[patch(2, r#"{"a":{"x":null,"z":2}}"#)]);
    assert_eq!(merged, r#"{"a":{"y":1.10,"z":2},"b":0}"#);
}

#[test]
fn field_conflict_persists_until_field_is_rewritten() {
    let mut replicas = Replicas::new();
    replicas.write(0, &patch(3, r#"{"a":1,"b":9}"#));
    replicas.write(1, &patch(2, r#"{"a":9,"b":1}"#));
    assert_eq!(replicas.converge(), r#"{"a":1,"b":9} /a=9 /b=1"#);
    replicas.write(2, &patch(1, r#"{"a":5}"#));
    replicas.write(2, &put(4, r#"{"a":5,"b":9,"c":null}"#).with_context(&replicas.context(2)));
    assert_eq!(replicas.converge(), r#"{"a":5,"b":9,"c":null} /b=1"#);
}

#[test]
fn nested_edit_wins_over_concurrent_scalar_or_delete() {
    let edit = [patch(1, r#"{"a":{"y":1}}"#)];
    assert_eq!(merge_of(&edit, &[patch(2, r#"{"a":2}"#)]), r#"{"a":{"y":1},"b":0} /a=2"#);
    assert_eq!(merge_of(&edit, &[patch(2, r#"{"a":null}"#)]), r#"{"a":{"y":1},"b":0}"#);
    assert_eq!(merge_of(&edit, &[delete(2)]), r#"{"a":{"y":1}}"#);
    assert_eq!(merge_of(&[], &[delete(2)]), "");
    assert_eq!(merge_of(&[], &[patch(1, r#"{"a":{"x":null},"b":null}"#)]), r#"{"a":{}}"#);
}

#[test]
fn retried_patch_does_not_resurrect_replaced_fields() {
    let first = patch(1, r#"{"a":1,"b":1,"c":1}"#);
    let retry = first.resent();
    assert_eq!(merge_of(&[first, patch(2, r#"{"a":2,"b":null}"#)], &[retry]), r#"{"a":2,"c":1}"#);
}

#[test]
fn retried_patch_keeps_later_writes() {
    let first = patch(1, r#"{"a":1,"b":null}"#);
    let retry = first.resent();
    assert_eq!(merge_of(&[first], &[patch(2, r#"{"a":2,"b":2}"#), retry]), r#"{"a":2,"b":2} /a=1"#);
}

#[test]
fn patches_with_reused_op_id_both_survive() {
    assert_eq!(
        merge_of(&[patch(1, r#"{"a":1}"#)], &[patch(1, r#"{"b":22}"#)]),
        r#"{"a":1,"b":22}"#
    );
}

#[test]
fn mutually_replacing_retries_survive_concurrent_write() {
    let [one, two] = [patch(1, r#"{"a":1}"#), patch(2, r#"{"a":2}"#)];
    let mut replicas = Replicas::new();
    for (at, request) in [(0, &one), (0, &two), (1, &two), (1, &one)] {
        replicas.write(at, request);
    }
    replicas.write(2, &patch(3, r#"{"a":3}"#));
    assert_eq!(replicas.converge(), r#"{"a":3} /a=2"#);
}

/// Each value was replaced by the other, so here one replaced value has to reappear.
#[test]
fn mutually_replacing_retries_keep_later_value() {
    let [one, two] = [patch(1, r#"{"a":1}"#), patch(2, r#"{"a":2}"#)];
    assert_eq!(merge_of(&[one.clone(), two.clone()], &[two, one]), r#"{"a":2,"b":0}"#);
}

#[test]
fn mutually_replacing_retries_do_not_revive_third_value() {
    let [one, two, last] = [1, 2, 3].map(|at| patch(at, &format!(r#"{{"a":{at}}}"#)));
    assert_eq!(
        merge_of(&[last.clone(), one.clone(), two.clone()], &[last, two, one]),
        r#"{"a":2,"b":0}"#
    );
}

/// Each coordinator assigns its own time to an undated write, so the second attempts rank highest.
#[test]
fn patches_without_client_time_retried_in_opposite_orders_keep_one_value() {
    let undated = |number, at| {
        let mut request = patch(number, &format!(r#"{{"a":{number}}}"#));
        request.write.sent_ms = Some(NOW_MS);
        request.write.written_at_ms = NOW_MS + at;
        request
    };
    let mut replicas = starting_with(&put(0, r#"{"b":0}"#));
    let concurrent = patch(3, r#"{"a":3}"#).with_context(&replicas.context(0));
    for (at, first, second) in [(0, 1, 2), (1, 2, 1)] {
        replicas.write(at, &undated(first, 1));
        replicas.write(at, &concurrent);
        replicas.write(at, &undated(second, 5));
    }
    let merged = replicas.converge();
    assert!(merged.contains(['1', '2']), "{merged}");
}

/// The second write keeps the first value as a hidden entry. A late retry then replaces the second write, but
/// is dropped by the merge, because the other side has replaced its first attempt.
#[test]
fn superseded_value_stays_hidden_after_late_retry() {
    for first_at in [3, 5] {
        let mut second = patch(4, r#"{"a":2}"#);
        second.write.sent_ms = Some(NOW_MS);
        let twice = patch(1, r#"{"a":3}"#);
        assert_eq!(
            merge_of(
                &[patch(first_at, r#"{"a":1}"#), second, twice.clone()],
                &[twice, patch(9, r#"{"a":4}"#)]
            ),
            r#"{"a":4,"b":0} /a=2"#
        );
    }
}

#[test]
fn stale_retry_does_not_revive_scalar_replaced_by_object() {
    for (leaf_at, twice_at) in [(3, 1), (3, 6), (5, 1), (5, 6)] {
        let mut replicas = starting_with(&put(0, "{}"));
        let twice = patch(twice_at, r#"{"a":{"y":1}}"#).with_context(&replicas.context(0));
        let mut object = patch(4, r#"{"a":{"x":1}}"#);
        object.write.sent_ms = Some(NOW_MS);
        for request in [&patch(leaf_at, r#"{"a":1}"#), &object, &twice] {
            replicas.write(0, request);
        }
        replicas.write(1, &twice);
        replicas.write(1, &patch(9, r#"{"a":{"y":2}}"#));
        assert_eq!(replicas.converge(), r#"{"a":{"x":1,"y":2}}"#);
    }
}

#[test]
fn put_with_context_writes_only_changed_fields() {
    for count in [5, 127, 128, 1_000] {
        let mut document = numbered_fields(0..count);
        let mut replicas = starting_with(&put(0, &document.to_string()));
        let context = replicas.context(0);
        replicas.write(0, &patch(1, r#"{"f0":1,"f1":null,"new":1}"#));
        document["f2"] = json!(2);
        document.as_object_mut().unwrap().remove("f3");
        replicas.write(0, &put(2, &document.to_string()).with_context(&context));
        json_patch::merge(&mut document, &json!({"f0": 1, "f1": null, "new": 1}));
        assert_eq!(replicas.converge().parse::<Value>().unwrap(), document);
    }
}

#[test]
fn large_document_put_merges_with_concurrent_patch() {
    for theirs in [":1", ":null"] {
        let mut document = numbered_fields(0..1_000);
        let mut replicas = starting_with(&put(0, &document.to_string()));
        let context = replicas.context(0);
        let other = numbered_fields(0..500).to_string().replace(":0", theirs);
        replicas.write(0, &patch(1, &other));
        for number in 500..1_000 {
            document[format!("f{number}")] = json!(2);
        }
        replicas.write(0, &put(2, &document.to_string()).with_context(&context));
        json_patch::merge(&mut document, &other.parse().unwrap());
        assert_eq!(replicas.converge().parse::<Value>().unwrap(), document);
    }
}

#[test]
fn put_is_rejected_if_changed_fields_cannot_be_determined() {
    // Cases: a large document in which put and patch change the same field, and a small expired one.
    for (count, end_ms) in [(1_000, 50), (2, 10)] {
        let mut document = numbered_fields(0..count);
        let mut replicas = starting_with(&put(0, &document.to_string()).expiring_at(end_ms));
        let context = replicas.context(0);
        replicas.write(0, &patch(1, r#"{"f0":1,"f1":null}"#));
        document["f0"] = json!(2);
        let late = put(11, &document.to_string()).with_context(&context).expiring_at(50);
        assert_eq!(replicas.try_write(0, &late), Err(Rejection::Overtaken));
    }
}

/// No serial order of the puts gives this result, but each put removes only fields that it has seen.
#[test]
fn mutually_replacing_put_retries_leave_empty_document() {
    let [one, two] = [put(1, r#"{"a":1}"#), put(2, r#"{"b":2}"#)];
    assert_eq!(merge_of(&[one.clone(), two.clone()], &[two, one]), "{}");
}

#[test]
fn renewal_restores_fields_expired_on_other_replica() {
    let mut replicas = starting_with(&put(0, r#"{"a":0,"b":0}"#).expiring_at(10));
    replicas.write(0, &Request::new(EditKind::Renew, 5, "").expiring_at(50));
    replicas.write(1, &patch(6, r#"{"b":1}"#));
    replicas.write(1, &patch(15, r#"{"c":1}"#));
    replicas.write(1, &patch(16, r#"{"c":2}"#));
    assert_eq!(replicas.read(1), r#"{"c":2}"#);
    // The new value of b has expired before any renewal saw it.
    assert_eq!(replicas.converge(), r#"{"a":0,"c":2}"#);
}

#[test]
fn concurrent_renewal_does_not_revive_replaced_fields() {
    let mut replicas = starting_with(&put(0, r#"{"a":0,"b":0}"#).expiring_at(10));
    replicas.write(0, &Request::new(EditKind::Renew, 5, "").expiring_at(50));
    replicas.write(1, &put(12, r#"{"a":1}"#).expiring_at(50));
    assert_eq!(replicas.converge(), r#"{"a":1}"#);
}

#[test]
fn write_is_rejected_if_coordinator_is_behind_context() {
    let mut replicas = Replicas::new();
    replicas.write(0, &put(0, r#"{"a":0,"b":0}"#));
    let removal = patch(1, r#"{"a":null}"#).with_context(&replicas.context(0));
    assert_eq!(replicas.try_write(1, &removal), Err(Rejection::BehindContext));
}

#[test]
fn if_match_fails_after_patch_removal_or_delete() {
    for change in [patch(1, r#"{"a":1}"#), patch(1, r#"{"a":null}"#), delete(1)] {
        let mut replicas = starting_with(&put(0, r#"{"a":0}"#));
        let mut request = patch(2, "{}").with_context(&replicas.context(0));
        request.precondition = Precondition::Match;
        replicas.write(0, &change);
        assert_eq!(replicas.try_write(0, &request), Err(Rejection::PreconditionFailed));
        replicas.write(1, &request);
    }
}

#[test]
fn blind_puts_add_conflicts_and_full_put_resolves_them() {
    let mut replicas = starting_with(&put(5, r#"{"a":{"x":1},"b":1}"#));
    replicas.write(0, &Request::new(EditKind::BlindPut, 4, r#"{"a":2,"b":null}"#));
    replicas.write(0, &Request::new(EditKind::BlindPut, 3, r#"{"a":{"x":3}}"#));
    assert_eq!(replicas.converge(), r#"{"a":{"x":1},"b":1} /a=2 /a/x=3 /b=null"#);
    replicas.write(
        0,
        &Request::new(EditKind::PutAllFields, 2, r#"{"b":1}"#).with_context(&replicas.context(0)),
    );
    assert_eq!(replicas.converge(), r#"{"b":1}"#);
}

#[test]
fn write_without_context_also_replaces_expired_fields() {
    for at in [9, 11] {
        for (write, expected) in [
            (put(at, r#"{"c":1}"#), r#"{"c":1}"#),
            (patch(at, r#"{"a":null,"c":1}"#), r#"{"b":0,"c":1}"#),
        ] {
            let mut replicas = starting_with(&put(0, r#"{"a":0,"b":0}"#).expiring_at(10));
            replicas.write(0, &Request::new(EditKind::Renew, 5, "").expiring_at(50));
            replicas.write(1, &write.expiring_at(50));
            assert_eq!(replicas.converge(), expected, "at {at}");
        }
    }
}

#[test]
fn renewal_restores_document_expired_on_other_replica() {
    let mut replicas = starting_with(&put(0, r#"{"a":0}"#).expiring_at(10));
    replicas.write(0, &Request::new(EditKind::Renew, 5, "").expiring_at(50));
    replicas.write(1, &patch(6, r#"{"b":1}"#));
    assert!(replicas.states[2].expire(NOW_MS + 10));
    assert_eq!(replicas.converge(), r#"{"a":0,"b":1}"#);
    assert!(!replicas.states[0].expire(NOW_MS + 49));
    assert!(replicas.states[0].expire(NOW_MS + 50));
    assert_eq!(replicas.converge(), "");
}

#[test]
fn document_expiry_preserves_dot() {
    let [mut removed, stored, _] = starting_with(&put(0, r#"{"a":0}"#).expiring_at(10)).states;
    assert!(removed.expire(NOW_MS + 10));
    assert_eq!(removed.siblings[0].0, stored.siblings[0].0);
}

fn renew(at: u64, end: u64) -> Request {
    Request::new(EditKind::Renew, at, "").expiring_at(end)
}

#[test]
fn write_without_ttl_keeps_concurrent_renewal() {
    let first = put(0, r#"{"a":0}"#);
    for first in [first.clone().expiring_at(10), first.clone().expiring_at(90), first] {
        for write in [
            patch(4, r#"{"a":1}"#),
            patch(6, r#"{"a":null}"#),
            patch(15, r#"{"a":1}"#),
            put(6, r#"{"b":1}"#).with_context(&starting_with(&first).context(1)),
        ] {
            let mut replicas = starting_with(&first);
            replicas.write(0, &renew(5, 50));
            replicas.write(1, &write);
            replicas.converge();
            assert_eq!(replicas.states[0].expires_at_ms(), Some(NOW_MS + 50), "{write:?}");
        }
    }
}

#[test]
fn renewal_survives_retried_patch() {
    let mut replicas = starting_with(&put(0, r#"{"a":0}"#).expiring_at(10));
    let twice = patch(2, r#"{"a":1}"#);
    replicas.write(0, &renew(1, 50));
    replicas.write(0, &twice.resent());
    replicas.write(1, &twice);
    replicas.write(1, &patch(3, r#"{"a":2}"#));
    assert_eq!(replicas.converge(), r#"{"a":2}"#);
    assert_eq!(replicas.states[0].expires_at_ms(), Some(NOW_MS + 50));
}

#[test]
fn renewal_has_no_effect_after_concurrent_delete() {
    assert_eq!(merge_of(&[renew(2, 50)], &[delete(1)]), "");
    for is_merged_first in [false, true] {
        let mut replicas = starting_with(&put(0, r#"{"a":0}"#));
        replicas.write(0, &renew(1, 50));
        replicas.write(1, &delete(2));
        if is_merged_first {
            replicas.converge();
        }
        replicas.write(1, &patch(3, r#"{"b":1}"#));
        assert_eq!(replicas.converge(), r#"{"b":1}"#);
        assert!(!replicas.states[0].can_expire());
    }
}

#[test]
fn repeated_ttl_renewals_do_not_accumulate() {
    let mut replicas = starting_with(&put(0, "{}"));
    for at in 1..10 {
        replicas.write(0, &renew(at, at + 2));
    }
    assert_eq!(replicas.states[0].document().unwrap().root.entries.len(), 2);
}

#[test]
fn if_match_fails_after_expiry_or_gc_but_not_renewal() {
    let mut replicas = starting_with(&put(0, r#"{"a":0}"#).expiring_at(10));
    let mut request = patch(11, r#"{"b":1}"#).with_context(&replicas.context(0));
    request.precondition = Precondition::Match;
    replicas.states[1] = <_>::default();
    for at in [0, 1] {
        assert_eq!(replicas.try_write(at, &request), Err(Rejection::PreconditionFailed));
    }
    replicas.write(2, &renew(5, 50));
    replicas.write(2, &request);
}

#[test]
fn patch_after_expiry_does_not_revive_old_fields() {
    for at in [0, 1] {
        let mut replicas = Replicas::new();
        replicas.write(0, &put(0, r#"{"a":0}"#).expiring_at(10));
        replicas.write(at, &patch(10, r#"{"b":1}"#));
        assert_eq!(replicas.converge(), r#"{"b":1}"#);
        assert!(!replicas.states[0].can_expire());
    }
}

#[test]
fn oversized_document_can_shrink_but_not_grow() {
    let long = "x".repeat(40_000);
    for halves in [
        [numbered_fields(0..1_000), numbered_fields(1_000..2_000)],
        [json!({"f0": 0, "a": long}), json!({"b": long})],
    ] {
        let mut replicas = Replicas::new();
        replicas.write(0, &patch(0, &halves[0].to_string()));
        replicas.write(1, &patch(1, &halves[1].to_string()));
        replicas.converge();
        assert!(matches!(
            replicas.try_write(0, &patch(2, r#"{"new":1}"#)),
            Err(Rejection::Invalid(_))
        ));
        replicas.write(0, &patch(3, r#"{"f0":null}"#));
    }
}

#[test]
fn patch_counts_added_and_removed_top_level_fields() {
    let mut replicas = starting_with(&put(0, r#"{"a":0,"c":0,"z":0}"#));
    replicas.write(0, &patch(1, r#"{"a":null,"b":{"x":1},"c":1,"d":null,"z":null}"#));
    let [after, before, _] = &replicas.states;
    assert_eq!(after.mode_behavior().count_changed_fields(Some(before), NOW_MS), Some(3));
}

#[test]
fn vector_pruning_keeps_actors_of_live_fields() {
    let mut replicas = starting_with(&put(0, r#"{"a":0}"#));
    for restart in 1..=3 {
        replicas.allocators[0] = DotAllocator::new(uuid(1), restart * 10, 100);
        replicas.write(0, &patch(restart, r#"{"b":1}"#));
    }
    replicas.states[0] = replicas.states[0].with_pruned_vector();
    assert_eq!(replicas.states[0].version_vector().len(), 2);
    assert_eq!(replicas.converge(), r#"{"a":0,"b":1}"#);
}

#[test]
fn document_delta_merges_like_full_record() {
    let mut replicas = Replicas::new();
    for at in 0..25 {
        replicas.converge();
        replicas.write(0, &patch(at, r#"{"a":1}"#));
    }
    replicas.write(2, &patch(30, r#"{"b":1}"#));
    let [after, before, concurrent] = &replicas.states;
    let delta = after.delta_since(before, &[patch(24, "").write.op]);
    let bytes = format::encode_delta(&key(), delta, encode(after).len()).unwrap();
    let (record, base) = format::decode_record_or_delta(&key(), &bytes).unwrap();
    let mut partial = record.version_set;
    assert!(!partial.fill_delta_from_local(&base, Some(concurrent)));
    assert!(partial.fill_delta_from_local(&base, Some(before)));
    partial.merge(before);
    assert_eq!(partial, *after);
}

#[test]
fn record_size_does_not_grow_with_patch_count() {
    let mut replicas = Replicas::new();
    let mut now = 0;
    for patches in [20, 5_000] {
        for number in 0..=patches {
            // The pause before the last patch lets the key forget its operation ids.
            now += if number == patches { 2 * OP_ID_RETENTION_MS } else { 1_000 };
            let text =
                format!(r#"{{"field_{:02}":"{number:024}","gone_{number}":null}}"#, number % 20);
            let at = number % 3;
            replicas.write(at, &patch(now, &text));
            replicas.states[(at + 1) % 3] = replicas.states[at].clone();
            if number + 1 >= patches {
                let sizes = [encode(&replicas.states[at]).len(), replicas.read(at).len()];
                eprintln!("record and JSON after {number} patches: {sizes:?}");
                let percent_max = if number == patches { 155 } else { 450 };
                assert!(100 * sizes[0] <= percent_max * sizes[1], "{sizes:?}");
            }
        }
    }
}

#[test]
fn partial_document_from_peer_is_rejected() {
    let mut replicas = starting_with(&put(0, r#"{"a":0,"b":0}"#));
    replicas.write(0, &patch(1, r#"{"a":1}"#));
    let before = replicas.states[1].clone();
    let mut partial = replicas.states[0].clone();
    partial.omit_unchanged_fields(&before);
    for local in [Some(&before), None] {
        let merged = merge_remote_state(local, partial.clone(), &mut replicas.allocators[1]);
        assert_eq!(merged, Err(RemoteMergeError::PartialDocument));
    }
}
