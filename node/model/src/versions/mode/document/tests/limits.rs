//! The limit on a document's history, and restores of many conflicts.

use bytes::Bytes;
use quorate_wire::{BucketInfo, Conflicts, Mode, Restore, RestoredSibling, WriteRequest};

use super::replica_fixture::{Replicas, Request, encode};
use crate::{
    limits::RESTORED_SIBLINGS_MAX,
    versions::{
        ClientWriteOutcome, Rejection, RetryStatus,
        fixtures::NOW_MS,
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

fn payload(mode: Mode, restore: &Restore) -> Result<RestorePayload, quorate_wire::ErrorBody> {
    let bucket = BucketInfo { mode, ..BucketInfo::default() };
    RestorePayload::new(&bucket, &WriteRequest::default(), restore, NOW_MS, RetryStatus::No)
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
fn restore_rejects_too_many_siblings() {
    let siblings = vec![RestoredSibling::default(); RESTORED_SIBLINGS_MAX];
    let error = payload(Mode::Siblings, &Restore { siblings, ..Restore::default() }).unwrap_err();
    assert!(error.message.contains("restored_siblings"), "{error:?}");
}
