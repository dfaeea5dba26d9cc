//! A write that follows a read replaces only what its client was shown.

use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::replica_fixture::{Replicas, Request};
use crate::versions::{
    Context, Rejection,
    fixtures::NOW_MS,
    mode::{WriteEffect, document::edit::EditKind},
};

const EDIT: EditKind = EditKind::PutIfFieldsMatch;

fn holding(document: &str) -> Replicas {
    let mut replicas = Replicas::new();
    replicas.write(0, &Request::new(EditKind::Put, 0, document));
    replicas.converge();
    replicas
}

/// Returns replicas whose field `a` shows 2, and has the conflict 1.
fn with_conflict() -> Replicas {
    let mut replicas = holding(r#"{"a":0,"b":0}"#);
    replicas.write(0, &Request::new(EditKind::Patch, 1, r#"{"a":1}"#));
    replicas.write(1, &Request::new(EditKind::Patch, 2, r#"{"a":2}"#));
    assert_eq!(replicas.converge(), r#"{"a":2,"b":0} /a=1"#);
    replicas
}

/// Applies a request, and returns the context that its response has for the next write.
fn context_after(replicas: &mut Replicas, request: &Request) -> Context {
    replicas.write(0, request);
    let (state, write) = (&replicas.states[0], &request.write);
    let sent = (&WriteEffect::EditDocument(request.options()), write.value.as_ref());
    let whole = state.context_at_time(NOW_MS);
    state.mode_behavior().context_of_writer(whole, write.op, &write.context, sent).for_write()
}

#[test]
fn conflict_outlasts_writes_with_context_until_it_is_resolved() {
    for (kind, text, expected) in [
        (EditKind::Put, r#"{"a":3,"b":0}"#, r#"{"a":3,"b":0} /a=1"#),
        (EDIT, r#"{"a":3,"b":0}"#, r#"{"a":3,"b":0} /a=1"#),
        (EDIT, r#"{"a":{"x":3},"b":0}"#, r#"{"a":{"x":3},"b":0} /a=1"#),
        (EDIT, r#"{"b":0}"#, r#"{"a":1,"b":0}"#),
        (EditKind::Patch, r#"{"a":3}"#, r#"{"a":3,"b":0} /a=1"#),
        (EditKind::ResolvingPatch, r#"{"b":3}"#, r#"{"a":2,"b":3} /a=1"#),
        (EditKind::ResolvingPatch, r#"{"a":3}"#, r#"{"a":3,"b":0}"#),
        (EditKind::Delete, "", ""),
    ] {
        let mut replicas = with_conflict();
        replicas.write(2, &Request::new(kind, 3, text).with_context(&replicas.context(2)));
        assert_eq!(replicas.converge(), expected, "{kind:?} {text}");
    }
}

#[test]
fn write_whose_context_saw_a_deleted_or_expired_document_fails() {
    for kind in [EditKind::Put, EDIT, EditKind::Patch, EditKind::ResolvingPatch] {
        for is_deleted in [false, true] {
            let mut replicas = Replicas::new();
            replicas.write(0, &Request::new(EditKind::Put, 0, r#"{"a":0}"#).expiring_at(5));
            let read = replicas.context(0);
            if is_deleted {
                replicas.write(0, &Request::new(EditKind::Delete, 1, ""));
            }
            let at = if is_deleted { 2 } else { 6 };
            let write = Request::new(kind, at, r#"{"a":0,"b":1}"#).expiring_at(9);
            assert_eq!(
                replicas.try_write(0, &write.with_context(&read)),
                Err(Rejection::Overtaken)
            );
            replicas.write(0, &Request::new(EditKind::Patch, 7, r#"{"new":0}"#));
            let write = Request::new(kind, 8, r#"{"a":0,"b":1}"#).with_context(&read);
            assert_eq!(replicas.try_write(0, &write), Err(Rejection::Overtaken));
        }
    }
}

#[test]
fn patch_that_sets_nothing_creates_no_document() {
    let mut replicas = holding(r#"{"a":0}"#);
    replicas.write(0, &Request::new(EditKind::Delete, 1, ""));
    replicas.write(0, &Request::new(EditKind::Patch, 2, r#"{"a":null,"b":{"c":null}}"#));
    replicas.write(0, &Request::new(EditKind::Patch, 3, "{}").with_context(&replicas.context(0)));
    assert_eq!(replicas.converge(), "");
    replicas.write(0, &Request::new(EditKind::Patch, 4, r#"{"b":{}}"#));
    assert_eq!(replicas.converge(), r#"{"b":{}}"#);
}

#[test]
fn context_of_a_write_spares_the_fields_of_others() {
    let mut replicas = holding(r#"{"theirs":0}"#);
    let own = context_after(&mut replicas, &Request::new(EditKind::Patch, 1, r#"{"a":1,"b":1}"#));
    let put = Request::new(EditKind::Put, 2, r#"{"a":2}"#).with_context(&own);
    let own = context_after(&mut replicas, &put);
    assert_eq!(replicas.read(0), r#"{"a":2,"theirs":0}"#);
    for kind in [EditKind::Delete, EditKind::ResolvingPatch, EditKind::Patch, EditKind::Put, EDIT] {
        let write = Request::new(kind, 3, r#"{"theirs":3}"#).with_context(&own);
        assert_eq!(replicas.try_write(0, &write), Err(Rejection::Overtaken));
    }
    replicas.write(0, &Request::new(EditKind::Put, 4, r#"{"a":1}"#).with_context(&own));
    assert_eq!(replicas.converge(), r#"{"a":1,"theirs":0}"#);
}

#[test]
fn context_of_a_patch_to_a_wide_document_is_whole_only_if_nobody_else_has_written() {
    let wide: BTreeMap<_, _> = (0..200).map(|field| (format!("f{field}"), 0)).collect();
    let mut replicas = holding(&json!(wide).to_string());
    let patch = |at, text| Request::new(EditKind::Patch, at, text);
    let read = replicas.context(0);
    let own = context_after(&mut replicas, &patch(1, r#"{"f1":1}"#).with_context(&read));
    assert_eq!(own, replicas.context(0));
    replicas.write(0, &patch(2, r#"{"f2":2}"#));
    let own = context_after(&mut replicas, &patch(3, r#"{"f1":3}"#).with_context(&own));
    let stale = patch(4, r#"{"f2":0}"#).with_context(&own);
    assert_eq!(replicas.try_write(0, &stale), Err(Rejection::Overtaken));
}

#[test]
fn context_of_a_put_is_whole_if_nobody_else_has_written() {
    let mut replicas = holding(r#"{"a":0}"#);
    let put = Request::new(EditKind::Put, 1, r#"{"b": {"c": [1, 2]}}"#);
    assert_eq!(context_after(&mut replicas, &put), replicas.context(0));
}

/// Maps the path of each field to its value, which is `{}` for an object.
fn flatten(value: &Value) -> BTreeMap<String, Value> {
    let mut all = BTreeMap::new();
    for (name, inner) in value.as_object().into_iter().flatten() {
        all.insert(format!("/{name}/"), if inner.is_object() { json!({}) } else { inner.clone() });
        all.extend(flatten(inner).into_iter().map(|(path, leaf)| (format!("/{name}{path}"), leaf)));
    }
    all
}

/// Returns the paths that differ.
fn changes(before: &Value, after: &Value) -> BTreeMap<String, Option<Value>> {
    let (before, after) = (flatten(before), flatten(after));
    let changed = before.keys().chain(after.keys()).filter(|at| before.get(*at) != after.get(*at));
    changed.map(|path| (path.clone(), after.get(path).cloned())).collect()
}

fn document() -> impl Strategy<Value = Value> {
    let object_of = |field: BoxedStrategy<Value>| {
        prop::collection::btree_map(prop::sample::select(vec!["a", "b"]), field, 0..=2)
            .prop_map(|map| json!(map))
    };
    let leaf = prop::sample::select(vec![Value::Null, json!(1), json!([2])]);
    object_of(leaf.prop_recursive(2, 6, 2, object_of).boxed())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn second_edit_fails_exactly_if_the_first_has_changed_its_fields(
        mut documents in [document(), document(), document()],
        padding in prop_oneof![9 => Just(0), 1 => Just(130)],
    ) {
        for document in &mut documents {
            (0..padding).for_each(|field| document[format!("p{field}")] = json!(field));
        }
        let [read, first, second] = &documents;
        let mut replicas = holding(&read.to_string());
        let context = replicas.context(0);
        let edit = |at, value: &Value| Request::new(EDIT, at, &value.to_string()).with_context(&context);
        replicas.write(0, &edit(1, first));
        let outcome = replicas.try_write(0, &edit(2, second));

        let (ours, theirs) = (changes(read, second), changes(read, first));
        // Two edits that create the same object may add different fields to it.
        let is_new_object = |path: &String, value: &Option<Value>| {
            *value == Some(json!({})) && !flatten(read).contains_key(path)
        };
        let overlaps = ours.keys().any(|one| theirs.keys().any(|other| {
            let is_shared = |path| ours.get(path).zip(theirs.get(path))
                .is_some_and(|(a, b)| a == b && is_new_object(path, a));
            one.starts_with(other) && !is_shared(other) || other.starts_with(one) && !is_shared(one)
        }));
        prop_assert_eq!(&outcome, &if overlaps { Err(Rejection::Overtaken) } else { Ok(true) });
        let mut expected = flatten(first);
        for (path, value) in ours.into_iter().filter(|_| !overlaps) {
            match value {
                Some(value) => expected.insert(path, value),
                None => expected.remove(&path),
            };
        }
        // The text is valid JSON only if there are no conflicts.
        prop_assert_eq!(flatten(&replicas.converge().parse().unwrap()), expected);
    }
}
