//! The limits on a document's history and expired values, and restores of many conflicts.

use bytes::Bytes;
use quorate_wire::{BucketInfo, Conflicts, Mode, Restore, RestoredSibling, WriteRequest};

use super::replica_fixture::{Replicas, Request, encode};
use crate::{
    limits::RestoreLimits,
    versions::{
        ClientWriteOutcome, Rejection, RetryStatus,
        fixtures::{self, NOW_MS},
        mode::{
            backup_restore::{RestoreMethod, RestorePayload},
            document::{edit::EditKind, resolved_view::DocumentSize},
        },
    },
};

fn document(fields: usize, value: u64) -> String {
    let fields: Vec<_> = (0..fields).map(|field| format!(r#""{field:03}":{value}"#)).collect();
    format!("{{{}}}", fields.join(","))
}

/// Replaces a document of 100 fields with dates that fall from `from`, until that is rejected. Returns the
/// number of accepted writes.
fn backdate_until_rejected(replicas: &mut Replicas, at: usize, from: u64) -> u64 {
    let rejected = (0..100).find(|earlier| {
        let put = Request::new(EditKind::PutAllFields, from - earlier, &document(100, *earlier));
        match replicas.try_write(at, &put.with_context(&replicas.context(at))) {
            Err(Rejection::Invalid(why)) => why.contains("document_history"),
            other => !other.unwrap(),
        }
    });
    rejected.expect("the history has a limit")
}

#[test]
fn history_of_backdated_writes_is_limited_but_survives_merges() {
    let mut replicas = Replicas::new();
    assert_eq!(backdate_until_rejected(&mut replicas, 0, 1_000), 23);
    assert_eq!(replicas.read(0), document(100, 22));
    backdate_until_rejected(&mut replicas, 1, 2_000);
    let [one, other] = [0, 1].map(|at| encode(&replicas.states[at]).len());
    assert_eq!(replicas.converge(), document(100, 22));
    assert!(encode(&replicas.states[0]).len() > (one + other) * 9 / 10);

    // The merged document is above the limit, but accepts every write that has a later date.
    let context = replicas.context(0);
    replicas.write(0, &Request::new(EditKind::Patch, 3_000, r#"{"new":{"a":1}}"#));
    let put = Request::new(EditKind::PutAllFields, 3_001, &document(100, 7));
    replicas.write(1, &put.with_context(&context));
    assert!(encode(&replicas.states[1]).len() < one / 20);
    replicas.write(2, &Request::new(EditKind::Delete, 1, "").with_context(&context));
    assert_eq!(replicas.read(2), "");
}

#[test]
fn objects_left_by_retries_with_falling_dates_count_as_history() {
    let mut replicas = Replicas::new();
    let mut history_after = |patch: Request| {
        replicas.write(0, &patch);
        DocumentSize::measure(&replicas.states[0].document().unwrap().root).history
    };
    let patch = |date| Request::new(EditKind::Patch, date, r#"{"a":{}}"#);
    assert_eq!([9, 8, 7].map(|date| history_after(patch(date).resent())), [0, 2, 4]);
    assert_eq!(history_after(patch(10)), 0);
}

/// Sends writes that have expired when they arrive, until one is rejected. Returns its number.
fn expire_until_rejected(kind: EditKind, text: impl Fn(u64) -> String) -> Option<u64> {
    let mut replicas = Replicas::new();
    let rejected = (0..200).find(|number| {
        let mut late = Request::new(kind, 1 + number, &text(*number)).expiring_at(1_000);
        late.write.now_ms = NOW_MS + 2_000;
        replicas.states[0].expire(late.write.now_ms);
        match replicas.try_write(0, &late) {
            Err(Rejection::Invalid(why)) => why.contains("document_expired"),
            other => !other.unwrap(),
        }
    });
    replicas.write(0, &Request::new(EditKind::Put, 3_000, r#"{"a":1}"#));
    assert_eq!(DocumentSize::measure(&replicas.states[0].document().unwrap().root).entries, 2);
    rejected
}

#[test]
fn expired_fields_are_limited() {
    let new_fields = |number| format!(r#"{{"{number}":{}}}"#, document(999, 0));
    assert_eq!(expire_until_rejected(EditKind::Patch, new_fields), Some(5));
}

#[test]
fn expired_values_are_limited() {
    let values = vec![Bytes::from_static(b"1"); 9_000];
    let restore = Restore { conflicts: [("/a".to_owned(), values)].into(), ..Restore::default() };
    let payload = payload(Mode::Document, &restore).unwrap();
    let RestoreMethod::Document(tree) = &payload.restore_as else { panic!("{payload:?}") };
    let (mut state, mut allocator) = (None, fixtures::dot_allocator(1));
    let rejected = (1..5).find(|number| {
        let mut late = Request::new(EditKind::Put, number << 20, r#"{"a":0}"#).expiring_at(0).write;
        late.now_ms = NOW_MS + 1;
        match payload.restore_document(state.as_ref(), &mut allocator, &late, tree) {
            Ok(ClientWriteOutcome::NewVersion { version_set, .. }) => state = Some(version_set),
            other => return format!("{other:?}").contains("document_expired"),
        }
        false
    });
    assert_eq!(rejected, Some(3));
}

fn payload(mode: Mode, restore: &Restore) -> Result<RestorePayload, quorate_wire::ErrorBody> {
    let bucket = BucketInfo { mode, ..BucketInfo::default() };
    RestorePayload::new(&bucket, &WriteRequest::default(), restore, NOW_MS, RetryStatus::Resent)
}

#[test]
fn restore_recreates_thousands_of_conflicts_and_its_copies_merge() {
    let values = |count| (1..=count).map(|n: u32| Bytes::from(n.to_string())).collect();
    let conflicts = [("/a", 2), ("/a/b", 2_000), ("/a/c/d", 1), ("/e", 3)];
    let conflicts: Conflicts = conflicts.map(|(at, count)| (at.to_owned(), values(count))).into();
    let restore = Restore { conflicts: conflicts.clone(), ..Restore::default() };
    let payload = payload(Mode::Document, &restore).unwrap();
    let RestoreMethod::Document(tree) = &payload.restore_as else { panic!("{payload:?}") };
    let text = r#"{"a":{"b":0,"c":{"d":0}},"e":0}"#;
    let write = Request::new(EditKind::Put, 1 << 20, text).write;
    let mut replicas = Replicas::new();
    for at in [0, 1] {
        let outcome = payload.restore_document(None, &mut replicas.allocators[at], &write, tree);
        let Ok(ClientWriteOutcome::NewVersion { version_set, .. }) = outcome else { panic!() };
        assert!(encode(&version_set).len() < 64 * 2_000);
        replicas.states[at] = version_set;
    }
    let context = replicas.context(0);
    assert!(replicas.converge().starts_with(text));
    assert_eq!(replicas.states[2].conflicts(), conflicts);
    // A write that has seen one copy replaces both.
    replicas.write(2, &Request::new(EditKind::PutAllFields, 1, text).with_context(&context));
    assert_eq!(replicas.converge(), text);
}

#[test]
fn retry_of_restore_is_recognised_despite_many_conflicts() {
    let values = (1..=20_000).map(|n: u32| Bytes::from(n.to_string())).collect();
    let restore = Restore { conflicts: [("/a".to_owned(), values)].into(), ..Restore::default() };
    let payload = payload(Mode::Document, &restore).unwrap();
    let RestoreMethod::Document(tree) = &payload.restore_as else { panic!("{payload:?}") };
    let write = Request::new(EditKind::Put, 1 << 20, r#"{"a":0}"#).write;
    let outcome = payload.restore_document(None, &mut fixtures::dot_allocator(1), &write, tree);
    let Ok(ClientWriteOutcome::NewVersion { version_set, .. }) = outcome else { panic!() };
    assert!(payload.is_already_restored(&version_set, &write));
}

#[test]
fn restore_rejects_too_many_siblings_unless_bucket_allows_more() {
    let siblings = vec![RestoredSibling::default(); RestoreLimits::with_siblings_max(100).siblings];
    let restore = Restore { siblings, ..Restore::default() };
    let error = payload(Mode::Siblings, &restore).unwrap_err();
    assert!(error.message.contains("restored_siblings"), "{error:?}");
    let bucket = BucketInfo { siblings_max: 201, ..BucketInfo::default() };
    RestorePayload::new(&bucket, &WriteRequest::default(), &restore, 0, RetryStatus::No).unwrap();
}
