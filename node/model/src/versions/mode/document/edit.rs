//! Applies a put, a patch or a delete to the fields of a document.

use bytes::Bytes;

use super::{
    field_hashes::{FieldsReadByClient, PathHash},
    resolved_view::VisibleValue,
    state::{Expiry, Field, FieldContent, FieldEntry, OriginatingWrite, RequestDedupTag, tags_of},
};
use crate::{
    json::{FIELDS_MAX, Json, MERGED_FIELD_LIMIT_FACTOR, Object},
    sorted_set::SortedSet,
    versions::version_vector::VersionVector,
};

/// The field limit for writing back a document that merges have grown beyond the normal limit.
pub(super) const MERGED_DOCUMENT_FIELDS_MAX: usize =
    MERGED_FIELD_LIMIT_FACTOR as usize * FIELDS_MAX;

/// The kind of a write to a document, with its options and size limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EditOptions {
    /// What the write does to the document's fields.
    pub kind: EditKind,
    /// True if the write gives an existing document a new expiry.
    pub sets_expiry: bool,
    /// True if the write removes fields or the document, and has no causal context.
    pub removes_without_context: bool,
    /// The JSON text must not grow beyond this many bytes.
    pub bytes_max: u32,
    /// The document must not grow beyond this many fields.
    pub fields_max: usize,
}

/// What a write does to the fields of a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EditKind {
    /// Replaces the document, but does not rewrite the fields that the client left unchanged since its read.
    Put,
    /// Like `Put`, but fails if a field that it changes has been changed since the read.
    PutIfFieldsMatch,
    /// A put with a context that rewrites every field, and so resolves all conflicts that were read.
    PutAllFields,
    /// Adds its field values alongside the existing ones, as a concurrent write would.
    BlindPut,
    /// Sets and removes fields as in RFC 7396.
    Patch,
    /// A patch with a context that also replaces the conflicts that were read.
    ResolvingPatch,
    /// A patch whose writer has read the key, and found no record. It replaces and removes nothing.
    BlindPatch,
    /// Removes the document, as far as the writer has seen it.
    Delete,
    /// A delete whose writer has read the key, and found no record. It removes nothing.
    NoOpDelete,
    /// Gives a live document a new expiry, and leaves its content unchanged.
    Renew,
}

impl EditKind {
    pub(super) const fn is_patch(self) -> bool {
        matches!(self, Self::Patch | Self::ResolvingPatch | Self::BlindPatch)
    }

    /// True for a put that writes only its differences from what the client has read.
    pub(super) const fn writes_differences(self) -> bool {
        matches!(self, Self::Put | Self::PutIfFieldsMatch)
    }
}

/// Which existing field values (entries) a write may replace.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReplaceableEntries<'a> {
    Nothing,
    /// The entries that the write's causal context covers.
    InContext(&'a VersionVector),
    /// For retries: the entries no newer than the write. Newer ones may have followed its first attempt.
    Earlier,
    All,
}

/// Applies one write recursively to the fields of a document.
pub(super) struct Editor<'a> {
    pub(super) kind: EditKind,
    pub(super) origin: OriginatingWrite,
    pub(super) expiry: Expiry,
    pub(super) scope: ReplaceableEntries<'a>,
    /// True if the write also replaces expired entries, which a renewal elsewhere could bring back.
    pub(super) replaces_expired: bool,
    /// The fields that the client was shown, if the write may replace no others.
    pub(super) read_fields: Option<FieldsReadByClient>,
    /// False if another attempt of the write may have an earlier time, and so rank lower in conflicts.
    pub(super) has_stable_rank: bool,
}

impl Editor<'_> {
    pub(super) fn apply(&self, root: &mut Field, object: &Object) {
        match self.kind {
            EditKind::Put
            | EditKind::PutIfFieldsMatch
            | EditKind::PutAllFields
            | EditKind::BlindPut
            | EditKind::Patch
            | EditKind::ResolvingPatch
            | EditKind::BlindPatch => {
                self.write_children(root, PathHash::ROOT, object);
                self.set_field_content(root, PathHash::ROOT, FieldContent::Object);
            }
            EditKind::Delete => self.remove_replaceable_entries(root, PathHash::ROOT),
            EditKind::NoOpDelete | EditKind::Renew => {}
        }
    }

    /// Returns true if some field was set.
    fn write_children(&self, field: &mut Field, path: PathHash, object: &Object) -> bool {
        field.add_missing_children(object.keys().map(String::as_bytes));
        let mut values = object.iter().peekable();
        let mut is_set = false;
        field.children.retain_mut(|child| {
            let path = path.child_path_hash(&child.name);
            match values.next_if(|(name, _)| child.name == name.as_bytes()) {
                Some((_, value)) if self.kind.is_patch() && value.is_null() => {
                    self.remove_replaceable_entries(child, path);
                }
                Some((_, value)) => is_set |= self.write_field(child, path, value),
                None if self.kind.is_patch() => {}
                None => self.remove_replaceable_entries(child, path),
            }
            !child.is_empty()
        });
        is_set
    }

    /// Returns true if the field was set.
    fn write_field(&self, field: &mut Field, path: PathHash, value: &Json) -> bool {
        match value {
            Json::Leaf(text) => {
                if self.client_read_same_value(path, VisibleValue::Leaf(text)) {
                    return false;
                }
                self.remove_replaceable_children(field, path);
                // Copy the value, because a slice would pin the whole request buffer.
                self.set_field_content(
                    field,
                    path,
                    FieldContent::Leaf(Bytes::copy_from_slice(text)),
                );
            }
            Json::Object(object) => {
                if !self.write_children(field, path, object)
                    && self.client_read_same_value(path, VisibleValue::Object)
                {
                    return false;
                }
                self.set_field_content(field, path, FieldContent::Object);
            }
        }
        true
    }

    /// True if the client read exactly this value at `path`, so that its put does not change the field.
    fn client_read_same_value(&self, path: PathHash, value: VisibleValue<'_>) -> bool {
        let read = self.read_fields.as_ref().filter(|_| self.kind.writes_differences());
        read.is_some_and(|read| read.contains(path, value.leaf_json_text()))
    }

    fn may_replace_entry(&self, path: PathHash, entry: &FieldEntry) -> bool {
        let is_known = match (entry.visible_value(), &self.read_fields) {
            (None, _) => self.replaces_expired,
            // A context also covers the values that have lost a conflict, which the document does not show.
            (Some(value), Some(read)) if !entry.is_superseded => {
                path == PathHash::ROOT || read.contains(path, value.leaf_json_text())
            }
            (Some(_), _) => true,
        };
        if !is_known {
            return false;
        }
        match self.scope {
            ReplaceableEntries::Nothing => false,
            ReplaceableEntries::InContext(vector) => vector.covers(entry.origin.dot),
            ReplaceableEntries::Earlier => {
                entry.is_superseded || entry.origin.date_ms <= self.origin.date_ms
            }
            ReplaceableEntries::All => true,
        }
    }

    /// Removes the entries that the write may replace from a field and all its descendants.
    fn remove_replaceable_entries(&self, field: &mut Field, path: PathHash) {
        let seen =
            tags_of(field.entries.iter().filter(|entry| self.may_replace_entry(path, entry)));
        field.entries.retain(|entry| !seen.contains(&entry.origin.tag));
        self.remove_replaceable_children(field, path);
    }

    fn remove_replaceable_children(&self, field: &mut Field, path: PathHash) {
        field.children.retain_mut(|child| {
            self.remove_replaceable_entries(child, path.child_path_hash(&child.name));
            !child.is_empty()
        });
    }

    /// Writes `content` to this field, replacing the entries that the write has seen. Children are
    /// unaffected.
    fn set_field_content(&self, field: &mut Field, path: PathHash, content: FieldContent) {
        let entries = &mut field.entries;
        let unseen_leaves = tags_of(entries.iter().filter(|entry| {
            entry.content != FieldContent::Object && !self.may_replace_entry(path, entry)
        }));
        // One entry suffices to mark a field as an object, so the others are replaced even if unseen. Keep
        // those that hide an unseen value, which would reappear if a retry of this write were replaced.
        let is_redundant = |entry: &FieldEntry| {
            content == FieldContent::Object
                && entry.content == content
                && !matches!(self.scope, ReplaceableEntries::Earlier)
                && !entry.supersedes.iter().any(|tag| unseen_leaves.contains(tag))
        };
        let seen = tags_of(
            entries
                .iter()
                .filter(|entry| self.may_replace_entry(path, entry) || is_redundant(entry)),
        );
        let ranks = entries.iter().map(|entry| entry.origin.conflict_rank());
        let highest = ranks.filter(|(_, tag)| seen.contains(tag)).max();
        // If this write's rank varies by attempt, a retry of any current value may replace it elsewhere.
        let may_outrank = |entry: &&FieldEntry| {
            let is_current_leaf =
                !entry.is_superseded && matches!(entry.content, FieldContent::Leaf(_));
            self.origin.conflict_rank() < entry.origin.conflict_rank()
                || !self.has_stable_rank && is_current_leaf
        };
        let superseded: SortedSet<RequestDedupTag> = (entries.iter().filter(may_outrank))
            .map(|entry| entry.origin.tag)
            .filter(|tag| seen.contains(tag))
            .chain(highest.filter(|_| !self.has_stable_rank).map(|(_, tag)| tag))
            .collect();
        let stays = |tag: &RequestDedupTag| superseded.contains(tag) || !seen.contains(tag);
        let staying = tags_of(entries.iter().filter(|entry| stays(&entry.origin.tag)));
        // Inherit the `supersedes` lists of the replaced entries, so that hidden values stay hidden.
        let replaced = entries.iter().filter(|entry| seen.contains(&entry.origin.tag));
        let inherited = replaced.flat_map(|entry| &entry.supersedes);
        let hides: SortedSet<RequestDedupTag> = inherited
            .filter(|tag| !superseded.contains(tag) && staying.contains(tag))
            .chain(superseded.iter())
            .copied()
            .collect();
        entries.retain_mut(|entry| {
            entry.is_superseded |= superseded.contains(&entry.origin.tag);
            stays(&entry.origin.tag)
        });
        let entry = FieldEntry {
            origin: self.origin,
            content,
            expiry: self.expiry,
            is_superseded: false,
            supersedes: hides.iter().copied().collect(),
        };
        field.insert(entry);
    }
}
