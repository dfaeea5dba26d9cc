//! Compares documents with a reference model that has no dots, version vectors or tree. The model is the set
//! of all field assignments ever made, plus the subset that some write has seen and replaced.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use serde_json::{Value, json};

use super::replica_fixture::{Replicas, Request};
use crate::versions::{
    Context, Rejection, VersionSet,
    fixtures::{self, NOW_MS},
    mode::document::edit::EditKind,
};

/// The text of an assignment that makes its path an object.
const OBJECT: &str = "{}";

/// The JSON pointer, the date of the request, and the text.
type Assignment = (String, u64, String);

#[derive(Clone, Default)]
struct ReferenceDocument {
    requests: BTreeSet<u64>,
    assignments: BTreeSet<Assignment>,
    replaced: BTreeSet<Assignment>,
    /// Assignments that a retry of an earlier request has replaced. Another copy of that request may be
    /// deleted without them, so they count again when nothing hides them.
    superseded: BTreeSet<Assignment>,
    /// Each superseded assignment, with the time of a request that hides it.
    hidden: BTreeSet<(Assignment, u64)>,
}

fn is_within(path: &str, parent: &str) -> bool {
    format!("{path}/").starts_with(&format!("{parent}/"))
}

fn flatten(path: &str, value: &Value, out: &mut BTreeMap<String, String>) {
    out.insert(path.into(), if value.is_object() { OBJECT.into() } else { value.to_string() });
    for (name, inner) in value.as_object().into_iter().flatten() {
        flatten(&format!("{path}/{name}"), inner, out);
    }
}

impl ReferenceDocument {
    fn live(&self) -> impl Iterator<Item = &Assignment> {
        let kept = self.assignments.difference(&self.replaced);
        kept.clone().filter(move |one| {
            let mut in_field = kept.clone().filter(|other| other.0 == one.0);
            !self.superseded.contains(one)
                || in_field.all(|other| {
                    self.superseded.contains(other) && other.1 <= one.1
                        || !self.hidden.contains(&((*one).clone(), other.1))
                })
        })
    }

    fn visible_fields(&self) -> BTreeMap<String, String> {
        let mut visible: BTreeMap<_, _> =
            self.live().map(|(path, _, text)| (path.clone(), text.clone())).collect();
        for (path, _, text) in self.live() {
            let ends = path
                .match_indices('/')
                .map(|(at, _)| at)
                .chain((text == OBJECT).then_some(path.len()));
            visible.extend(ends.map(|end| (path[..end].to_owned(), OBJECT.to_owned())));
        }
        visible
    }

    fn document(&self) -> Value {
        let mut document = Value::Null;
        for (path, text) in self.visible_fields() {
            let field =
                path.split('/').skip(1).fold(&mut document, |parent, name| &mut parent[name]);
            *field = text.parse().unwrap();
        }
        document
    }

    fn read(&self) -> String {
        let document = Some(self.document()).filter(Value::is_object);
        let mut parts: Vec<_> = document.iter().map(Value::to_string).collect();
        let live: Vec<_> = self.live().collect();
        for (path, visible) in self.visible_fields() {
            for (_, _, text) in live.iter().rev().filter(|one| one.0 == path && one.2 != visible) {
                let conflict = format!("{path}={text}");
                if !parts.contains(&conflict) {
                    parts.push(conflict);
                }
            }
        }
        parts.join(" ")
    }

    fn write(&mut self, request: &Request, read: Option<&Self>) {
        let date = request.write.written_at_ms;
        let mut fields = BTreeMap::new();
        if let Some(text) = &request.write.value {
            flatten("", &serde_json::from_slice(text).unwrap(), &mut fields);
        }
        let is_patch = request.kind == EditKind::Patch;
        let is_removal = |(path, text): (&String, &String)| {
            text == "null" || fields.keys().any(|inner| inner != path && is_within(inner, path))
        };
        if is_patch && self.document().is_null() && fields.iter().all(is_removal) {
            // It creates no document, and so cancels the objects of its other copies.
            self.replaced.extend(fields.into_iter().map(|(path, text)| (path, date, text)));
            return;
        }
        let old = read.filter(|_| !is_patch).map_or_default(Self::visible_fields);
        let has_change = |parent: &str| {
            fields.iter().any(|(path, text)| is_within(path, parent) && old.get(path) != Some(text))
        };
        let mut written = fields.clone();
        written.retain(|path, _| path.is_empty() || has_change(path));
        let shown = read.map_or_default(Self::visible_fields);
        let is_seen = |one: &Assignment| match read {
            Some(read) => {
                let may_be_hidden =
                    request.kind == EditKind::Delete || self.superseded.contains(one);
                read.assignments.contains(one)
                    && (may_be_hidden || shown.get(&one.0) == Some(&one.2))
                    || one.2 == OBJECT && written.get(&one.0) == Some(&one.2)
            }
            None => {
                !request.write.retry.must_keep_timestamp()
                    || one.1 <= date
                    || self.superseded.contains(one)
            }
        };
        let is_touched = |path: &String| {
            written.contains_key(path)
                || written.iter().any(|(parent, text)| text != OBJECT && is_within(path, parent))
                || !is_patch && !fields.contains_key(path)
        };
        let kept = self.assignments.difference(&self.replaced);
        let mut replaced: BTreeSet<_> =
            kept.filter(|one| is_seen(one) && is_touched(&one.0)).cloned().collect();
        written.retain(|_, text| !is_patch || text != "null");
        for (superseded, by) in self.hidden.clone() {
            if replaced.iter().any(|one| one.0 == superseded.0 && one.1 == by) {
                self.hidden.insert((superseded, date));
            }
        }
        for path in written.keys().filter(|_| request.write.retry.must_keep_timestamp()) {
            for later in replaced.extract_if(.., |one| one.0 == *path && date < one.1) {
                self.hidden.insert((later.clone(), date));
                self.superseded.insert(later);
            }
        }
        self.replaced.extend(replaced);
        self.assignments.extend(written.into_iter().map(|(path, text)| (path, date, text)));
    }
}

#[derive(Clone, Debug)]
enum HistoryStep {
    Write(EditKind, Value),
    /// A write with the context of the last read. A put changes the top-level fields of what was read.
    WriteAfterRead(EditKind, Value),
    Retry(usize),
    Read,
    SendTo(usize),
}

struct DocumentModel {
    replicas: Replicas,
    histories: [ReferenceDocument; 3],
    requests: Vec<(Request, Option<ReferenceDocument>)>,
    read: Option<(Context, ReferenceDocument)>,
}

impl DocumentModel {
    fn new() -> Self {
        Self {
            replicas: Replicas::new(),
            histories: <_>::default(),
            requests: Vec::new(),
            read: None,
        }
    }

    fn step(&mut self, at: usize, date: u64, step: &HistoryStep) {
        match (step, self.read.clone()) {
            (HistoryStep::WriteAfterRead(kind, value), Some((context, history))) => {
                let mut fields = history.document().as_object().cloned().unwrap_or_default();
                fields.extend(value.as_object().unwrap().clone());
                fields.retain(|_, field| !field.is_null());
                let value = if *kind == EditKind::Put { &Value::Object(fields) } else { value };
                self.write(
                    at,
                    Request::new(*kind, date, &value.to_string()).with_context(&context),
                    Some(history),
                );
            }
            (HistoryStep::Write(kind, value) | HistoryStep::WriteAfterRead(kind, value), _) => {
                self.write(at, Request::new(*kind, date, &value.to_string()), None);
            }
            (HistoryStep::Retry(back), _) => {
                if let Some((request, read)) = self.requests.iter().nth_back(*back).cloned() {
                    self.write(at, request.resent(), read);
                }
            }
            (HistoryStep::Read, _) => {
                let context = self.replicas.context(at);
                self.read =
                    (context.values_hash != 0).then(|| (context, self.histories[at].clone()));
            }
            (HistoryStep::SendTo(to), _) => {
                self.replicas.send(at, *to);
                let ReferenceDocument { requests, assignments, replaced, superseded, hidden } =
                    self.histories[at].clone();
                self.histories[*to].requests.extend(requests);
                self.histories[*to].assignments.extend(assignments);
                self.histories[*to].replaced.extend(replaced);
                self.histories[*to].superseded.extend(superseded);
                self.histories[*to].hidden.extend(hidden);
            }
        }
    }

    fn write(&mut self, at: usize, request: Request, read: Option<ReferenceDocument>) {
        let outcome = self.replicas.try_write(at, &request);
        if !matches!(outcome, Err(Rejection::BehindContext | Rejection::Overtaken)) {
            let is_new = self.histories[at].requests.insert(request.write.written_at_ms);
            assert_eq!(outcome, Ok(is_new));
            if is_new {
                self.histories[at].write(&request, read.as_ref());
            }
        }
        self.requests.push((request, read));
    }
}

fn assert_merge_laws([a, b, c]: &[VersionSet; 3]) {
    let merge = |ours: &VersionSet, theirs: &VersionSet| {
        let mut merged = ours.clone();
        assert_eq!(ours.reused_dots(theirs), []);
        assert_eq!(merged.merge(theirs), merged != *ours);
        merged
    };
    let ab = merge(a, b);
    assert_eq!(ab, merge(b, a), "commutative");
    assert_eq!(ab, merge(&ab, a), "idempotent");
    assert_eq!(merge(&ab, c), merge(a, &merge(b, c)), "associative");
    assert_eq!(merge(&ab, c), merge(b, &merge(a, c)), "associative");
}

/// Runs steps under the dates that `date_of` gives their numbers, and then merges all replicas.
fn check_history(steps: &[(usize, HistoryStep)], date_of: fn(u64) -> u64) {
    let mut world = DocumentModel::new();
    let healing = [(1, HistoryStep::SendTo(0)), (2, HistoryStep::SendTo(0))];
    for ((at, step), number) in steps.iter().chain(&healing).zip(1..) {
        world.step(*at, date_of(number), step);
        let changed = if let HistoryStep::SendTo(to) = step { *to } else { *at };
        assert_eq!(
            world.replicas.read(changed),
            world.histories[changed].read(),
            "{number} of {steps:?}"
        );
        assert_merge_laws(&world.replicas.states);
    }
}

fn object() -> impl Strategy<Value = Value> {
    let object_of = |field: BoxedStrategy<Value>| {
        prop::collection::btree_map(prop::sample::select(vec!["a", "b"]), field, 0..=2)
            .prop_map(|map| json!(map))
    };
    let leaf = prop::sample::select(vec![Value::Null, json!(1), json!(2), json!(3), json!([null])]);
    object_of(leaf.prop_recursive(2, 6, 2, object_of).boxed())
}

fn steps() -> impl Strategy<Value = Vec<(usize, HistoryStep)>> {
    let kind = || {
        prop_oneof![
            4 => Just(EditKind::Patch),
            3 => Just(EditKind::Put),
            1 => Just(EditKind::Delete),
        ]
    };
    let step = prop_oneof![
        3 => (kind(), object()).prop_map(|(kind, value)| HistoryStep::Write(kind, value)),
        2 => (kind(), object()).prop_map(|(kind, value)| HistoryStep::WriteAfterRead(kind, value)),
        2 => (0..4_usize).prop_map(HistoryStep::Retry),
        1 => Just(HistoryStep::Read),
        4 => (0..3_usize).prop_map(HistoryStep::SendTo),
    ];
    prop::collection::vec((0..3_usize, step), 1..28)
}

#[test]
#[ignore = "second tier"]
fn all_four_step_histories_match_model() {
    let mut choices = Vec::new();
    for at in 0..2 {
        let patches = [json!({"a": at, "b": at}), json!({"a": {"b": at}}), json!({"a": null})];
        choices.extend(patches.map(|patch| (at, HistoryStep::Write(EditKind::Patch, patch))));
        choices.extend([(at, HistoryStep::Retry(1)), (at, HistoryStep::SendTo(1 - at))]);
    }
    let count = choices.len();
    // By symmetry, it suffices to test the histories that begin with a write on the first replica.
    for number in 0..3 * count.pow(3) {
        let steps = [3, 2, 1, 0].map(|digit| choices[number / count.pow(digit) % count].clone());
        check_history(&steps, |number| number);
    }
}

#[test]
fn late_retry_does_not_let_delete_remove_unseen_patch() {
    let patch = || HistoryStep::Write(EditKind::Patch, json!({}));
    let steps = [
        (0, patch()),
        (0, HistoryStep::Read),
        (0, HistoryStep::SendTo(1)),
        (1, HistoryStep::WriteAfterRead(EditKind::Patch, json!({}))),
        (0, patch()),
        (1, HistoryStep::Write(EditKind::Delete, json!({}))),
        (0, HistoryStep::Retry(2)),
    ];
    check_history(&steps, |number| number);
}

proptest! {
    #[test]
    fn histories_with_retries_match_model(steps in steps()) {
        check_history(&steps, |number| number);
    }

    #[test]
    fn histories_with_clock_skew_match_model(mut steps in steps()) {
        steps.retain(|(_, step)| !matches!(step, HistoryStep::Retry(_)));
        check_history(&steps, |number| number * 12 % 31);
    }

    #[test]
    fn reordered_duplicate_patches_never_empty_field(
        steps in prop::collection::vec((0..3_usize, 0..7_u8), 1..24),
    ) {
        let mut replicas = Replicas::new();
        for (at, choice) in steps {
            if choice < 3 {
                replicas.send(choice.into(), at);
            } else {
                let patch = Request::new(EditKind::Patch, choice.into(), &json!({"a": choice}).to_string());
                replicas.try_write(at, &patch).unwrap();
            }
            assert_merge_laws(&replicas.states);
            prop_assert!(replicas.states[at].version_vector().is_empty() || replicas.read(at).contains('a'));
            // A concurrent write that has seen none of the patches must leave one of them as a conflict.
            let mut outside = Replicas::new();
            outside.allocators[0] = fixtures::dot_allocator(4);
            outside.write(0, &Request::new(EditKind::Patch, 9, r#"{"a":9}"#));
            let is_merged = outside.states[0].merge(&replicas.states[at]);
            prop_assert_eq!(is_merged, outside.read(0).contains("/a="));
        }
    }

    #[test]
    fn merge_laws_hold_with_expiry_and_renewal(
        steps in prop::collection::vec((0..3_usize, 0..7_usize, object(), 1..9_u64), 1..24),
    ) {
        let mut replicas = Replicas::new();
        for ((at, choice, value, ttl), now) in steps.into_iter().zip(1..) {
            let request = |kind| Request::new(kind, now, &value.to_string());
            match choice {
                0..3 => replicas.send(choice, at),
                3 => replicas.write(at, &request(EditKind::Patch)),
                4 => replicas.write(at, &request(EditKind::Patch).expiring_at(now + ttl)),
                5 => _ = replicas.try_write(at, &request(EditKind::Renew).expiring_at(now + ttl)),
                _ => _ = replicas.states[at].expire(NOW_MS + now),
            }
            assert_merge_laws(&replicas.states);
        }
    }
}
