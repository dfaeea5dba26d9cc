//! Flattens documents and writes into JSON pointer paths. A *leaf* is any value other than an object.

use std::collections::{BTreeMap, BTreeSet};

use quorate_wire::{Conflicts, Version};
use serde_json::Value;

/// The flattened document of a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fields {
    /// The document; null if there is none.
    pub(crate) json: Value,
    /// The writes that have a leaf at each path: the winner first, then the conflicts.
    pub(super) leaves: BTreeMap<String, Vec<usize>>,
    /// The paths of the empty objects.
    pub(super) empty_objects: Vec<String>,
}

/// The paths that a write sets and removes.
#[derive(Debug, Default)]
pub(crate) struct FieldChanges {
    /// The paths at which the write sets leaves.
    pub(super) leaves: Vec<String>,
    /// The paths at which the write sets objects, replacing any leaves there.
    pub(super) objects: Vec<String>,
    /// The write removes all values that it has seen at and below these paths.
    cleared: Vec<String>,
    /// The objects that already existed in the read behind a put. Leaves that conflict with them may remain.
    unchanged: Vec<String>,
}

/// Returns a value and all values within its objects, each with its path.
fn walk(value: &Value) -> Vec<(String, &Value)> {
    let mut all = Vec::new();
    let mut open = vec![(String::new(), value)];
    while let Some((path, value)) = open.pop() {
        let fields = value.as_object().into_iter().flatten();
        open.extend(fields.map(|(name, value)| (format!("{path}/{name}"), value)));
        all.push((path, value));
    }
    all
}

/// True if `path` is at or below `outer`.
fn is_within(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the index of the write that set a leaf, which has the form `index` or `[index]`.
fn write_of(leaf: &Value) -> Option<usize> {
    leaf.get(0).unwrap_or(leaf).as_u64()?.try_into().ok()
}

impl Fields {
    /// Parses a response's siblings. Returns `None` unless they are empty, a tombstone or one valid document.
    pub(crate) fn of(siblings: &[Version]) -> Option<Self> {
        match siblings {
            [] => Some(Self::default()),
            [only] if only.tombstone => Some(Self::default()),
            [only] => Self::parse(only.value.as_ref()?, &only.conflicts),
            _ => None,
        }
    }

    pub(super) fn parse(text: &[u8], conflicts: &Conflicts) -> Option<Self> {
        let shown = Value::Object(serde_json::from_slice(text).ok()?);
        let mut fields = Self::default();
        for (path, value) in walk(&shown) {
            match value.as_object() {
                Some(object) => fields.empty_objects.extend(object.is_empty().then_some(path)),
                None => fields.leaves.entry(path).or_default().push(write_of(value)?),
            }
        }
        for (path, hidden) in conflicts {
            shown.pointer(path)?;
            let writes = fields.leaves.entry(path.clone()).or_default();
            for text in hidden {
                let write = write_of(&serde_json::from_slice(text).ok()?)?;
                if writes.contains(&write) {
                    return None;
                }
                writes.push(write);
            }
        }
        Some(Self { json: shown, ..fields })
    }

    /// Returns the write whose leaf is shown at `path`.
    pub(crate) fn winner(&self, path: &str) -> Option<usize> {
        write_of(self.json.pointer(path)?)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = (&str, usize)> {
        self.leaves
            .iter()
            .flat_map(|(path, writes)| writes.iter().map(move |write| (path.as_str(), *write)))
    }

    pub(super) fn has(&self, path: &str, write: usize) -> bool {
        self.leaves.get(path).is_some_and(|writes| writes.contains(&write))
    }

    /// Finds two writes that each win a conflict against the other.
    pub(super) fn mixed_winners(&self) -> Option<String> {
        let pairs: BTreeSet<_> =
            self.values().map(|(path, write)| (self.leaves[path][0], write)).collect();
        let (one, other) =
            pairs.iter().find(|(one, other)| one < other && pairs.contains(&(*other, *one)))?;
        Some(format!("the writes {one} and {other} each win a field"))
    }
}

impl FieldChanges {
    /// Returns the changes of a merge patch. A null patch deletes the document.
    pub(crate) fn patch(patch: &Value) -> Self {
        let mut change = Self::default();
        for (path, value) in walk(patch) {
            if value.is_object() {
                change.objects.push(path);
            } else {
                change.leaves.extend((!value.is_null()).then(|| path.clone()));
                change.cleared.push(path);
            }
        }
        change
    }

    /// Returns the changes of a put without a context.
    pub(crate) fn put(document: &Value) -> Self {
        Self { cleared: vec![String::new()], ..Self::patch(document) }
    }

    /// Returns the changes of a read-modify-write that applies `patch` to the document `read`.
    pub(crate) fn edit(read: &Value, patch: &Value) -> Self {
        let objects = walk(read).into_iter().filter(|(_, value)| value.is_object());
        Self { unchanged: objects.map(|(path, _)| path).collect(), ..Self::patch(patch) }
    }

    pub(super) fn sets(&self, path: &str) -> bool {
        self.leaves.iter().any(|leaf| leaf == path)
    }

    pub(super) fn clears(&self, path: &str) -> bool {
        self.cleared.iter().any(|outer| is_within(path, outer))
    }

    /// Returns the leaves that the write sets at, above or below `path`.
    pub(super) fn replacements_at(&self, path: &str) -> Vec<&str> {
        let leaves = self.leaves.iter().map(String::as_str);
        leaves.filter(|leaf| is_within(path, leaf) || is_within(leaf, path)).collect()
    }

    pub(super) fn may_replace(&self, path: &str) -> bool {
        self.clears(path) || self.objects.iter().any(|object| object == path)
    }

    pub(super) fn must_replace(&self, path: &str) -> bool {
        self.clears(path)
            || self.may_replace(path) && self.unchanged.iter().all(|kept| kept != path)
    }
}
