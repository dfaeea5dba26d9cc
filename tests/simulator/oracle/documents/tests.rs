//! Tests that the document oracle accepts valid responses and diagnoses invalid ones.

use serde_json::{Value, json};

use super::*;

const READER: ReadInfo =
    ReadInfo { quorum: TimedQuorum { at: 100, sites: 1 }, write: None, is_final: false, at: 101 };

/// Returns a history of patches with strict quorums, each acknowledged before the next begins.
fn sequential_patches(patches: &[Value]) -> DocumentHistory {
    let write = |(patch, turn): (&Value, u64)| DocumentWrite {
        change: FieldChanges::patch(patch),
        context: None,
        resolves: false,
        began: 10 * turn,
        read_sites: 1,
        applied: vec![10 * turn + 1],
        unrejected_attempts: 1,
        acked_sites: 1,
        quorum_ack: TimedQuorum { at: 10 * turn + 2, sites: 1 },
    };
    DocumentHistory {
        writes: patches.iter().zip(0..).map(write).collect(),
        ..DocumentHistory::default()
    }
}

fn concurrent_patches(patches: &[Value]) -> DocumentHistory {
    let mut document = sequential_patches(patches);
    for write in &mut document.writes {
        write.began = 0;
    }
    document
}

fn fields(shown: Value, conflicts: &[(&str, usize)]) -> Fields {
    let conflicts =
        conflicts.iter().map(|(path, write)| ((*path).to_owned(), vec![write.to_string().into()]));
    Fields::parse(shown.to_string().as_bytes(), &conflicts.collect()).unwrap()
}

#[track_caller]
fn accepts(document: &DocumentHistory, shown: Value, conflicts: &[(&str, usize)]) {
    document.check(fields(shown, conflicts), READER).unwrap();
}

#[track_caller]
fn rejects(document: &DocumentHistory, shown: Value, conflicts: &[(&str, usize)], why: &str) {
    let violation = document.check(fields(shown, conflicts), READER).unwrap_err();
    assert!(violation.detail.contains(why), "{violation}");
}

#[test]
fn concurrent_patches_to_different_fields_must_all_survive() {
    let document = concurrent_patches(&[json!({"b": {"x": 0}}), json!({"b": {"y": 1}})]);
    accepts(&document, json!({"b": {"x": 0, "y": 1}}), &[]);
    rejects(&document, json!({"b": {"y": 1}}), &[], "/b/x = 0 is lost");
    rejects(&document, json!({"b": {"x": 1, "y": 1}}), &[], "never written");
}

#[test]
fn later_patch_must_win_over_retry_without_conflict() {
    let mut document = sequential_patches(&[json!({"a": 0}), json!({"a": 1})]);
    document.writes[0].applied.push(50);
    accepts(&document, json!({"a": 1}), &[]);
    rejects(&document, json!({"a": 1}), &[("/a", 0)], "is back");
    rejects(&document, json!({"a": 0}), &[], "/a = 1 is lost");
}

#[test]
fn retried_patches_must_not_erase_each_other() {
    let mut document = concurrent_patches(&[json!({"a": 0}), json!({"a": 1})]);
    document.writes[0].applied.push(50);
    accepts(&document, json!({"a": 0}), &[]);
    rejects(&document, json!({}), &[], "is lost");
    document.writes[1].change = FieldChanges::patch(&json!({"a": {"x": 1}}));
    accepts(&document, json!({"a": {"x": 1}}), &[]);
    rejects(&document, json!({"a": {}}), &[], "is lost");
}

#[test]
fn unacknowledged_patch_must_be_atomic() {
    let mut document = sequential_patches(&[json!({"c": 0}), json!({"a": 1, "b": 1, "c": null})]);
    document.writes[1].quorum_ack = TimedQuorum::default();
    accepts(&document, json!({"c": 0}), &[]);
    accepts(&document, json!({"a": 1, "b": 1}), &[]);
    rejects(&document, json!({"a": 1}), &[], "/b = 1 is lost");
    rejects(&document, json!({"a": 1, "b": 1, "c": 0}), &[], "is back");
    document.writes[1].unrejected_attempts = 0;
    rejects(&document, json!({"a": 1, "b": 1}), &[], "rejected");
}

#[test]
fn conflicts_must_have_one_winner_and_keep_losing_scalar() {
    let document = concurrent_patches(&[json!({"a": 0, "b": 0}), json!({"a": 1, "b": 1})]);
    accepts(&document, json!({"a": 0, "b": 0}), &[("/a", 1), ("/b", 1)]);
    rejects(&document, json!({"a": 0, "b": 1}), &[("/a", 1), ("/b", 0)], "each win");
    let document = concurrent_patches(&[json!({"b": {"x": 0}}), json!({"b": 1})]);
    accepts(&document, json!({"b": {"x": 0}}), &[("/b", 1)]);
    rejects(&document, json!({"b": {"x": 0}}), &[], "/b = 1 is lost");
}

#[test]
fn delete_must_remove_exactly_fields_in_its_context() {
    let mut document =
        sequential_patches(&[json!({"a": 0, "c": {}}), json!({"b": 1}), Value::Null]);
    let read = document.check(fields(json!({"a": 0, "c": {}}), &[]), ReadInfo::default());
    document.writes[2].context = Some(Rc::new(read.unwrap()));
    document.writes[2].resolves = true;
    accepts(&document, json!({"b": 1}), &[]);
    rejects(&document, json!({"a": 0, "b": 1}), &[], "is back");
    rejects(&document, json!({"b": 1, "c": {}}), &[], "left over");
    document.check(Fields::default(), READER).unwrap_err();
}

#[test]
fn document_must_be_visible_only_until_ttl_expires() {
    let mut document = sequential_patches(&[json!({"a": 0})]);
    document.ttl = Some(2 * CLOCK_ERROR);
    document.check(Fields::default(), READER).unwrap_err();
    let at = 4 * CLOCK_ERROR;
    let late = ReadInfo { quorum: TimedQuorum { at, sites: 1 }, at, ..READER };
    document.check(Fields::default(), late).unwrap();
    document.check(fields(json!({"a": 0}), &[]), late).unwrap_err();
}

#[test]
fn write_after_expiry_must_be_visible() {
    let mut document = sequential_patches(&[json!({"a": 0}), json!({"b": 1})]);
    let at = 4 * CLOCK_ERROR;
    document.ttl = Some(2 * CLOCK_ERROR);
    document.writes[1].read_sites = 0;
    document.writes[1].began = at;
    document.writes[1].applied = vec![at];
    let late = ReadInfo { at, ..READER };
    document.check(fields(json!({"b": 1}), &[]), late).unwrap();
    document.check(Fields::default(), late).unwrap_err();
}
