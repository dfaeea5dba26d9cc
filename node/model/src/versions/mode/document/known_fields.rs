//! Works out which fields of a document a client knows, so that its writes replace nothing else.

use bytes::Bytes;

use super::{
    edit::{EditKind, MERGED_DOCUMENT_FIELDS_MAX},
    field_hashes::{FieldHashes, FieldsReadByClient, PathHash},
    resolved_view::{ResolvedDocument, VisibleValue},
    state::{Document, Field, FieldContent},
};
use crate::{
    json::{self, Json, Object},
    versions::{causal_context::Context, version_vector::VersionVector},
};

/// Returns the fields that the client read before it sent `new`. `None` if a put cannot be merged without
/// knowing more about them.
pub(super) fn before_write(
    stored: ResolvedDocument<'_>,
    context: &Context,
    kind: EditKind,
    new: &Object,
) -> Option<FieldsReadByClient> {
    let read = &context.field_hashes;
    if kind != EditKind::PutIfFieldsMatch && !read.is_xor_compressed() {
        return Some(read.to_fields_read_by_client());
    }
    let put = if kind.is_patch() { Vec::new() } else { fields_of(new) };
    // The version vector of a whole context protects what was written later.
    let (fields, is_complete) =
        read.recover_field_hashes(&put, &stored.visible_fields(), !context.is_partial);
    (is_complete || kind.is_patch()).then_some(fields)
}

/// Returns the hashes of the fields that a client knows once it has sent a write: a put's own fields, or else
/// those of the `stored` document that it has read or patched.
pub(super) fn after_write(
    stored: &Document,
    read: &Context,
    kind: EditKind,
    sent: Option<&Bytes>,
) -> FieldHashes {
    let sent =
        sent.and_then(|text| json::parse_with_field_limit(text, MERGED_DOCUMENT_FIELDS_MAX).ok());
    let sent = sent.as_ref().map(fields_of);
    if let Some(put) = sent.as_ref().filter(|_| !kind.is_patch()) {
        return FieldHashes::from_fields(put);
    }
    let mut fields = ResolvedDocument::from_document(stored).visible_fields();
    let later = stored.writes_by_dot().into_iter().filter(|(dot, _)| !read.vector.covers(*dot));
    let is_only_change = !read.is_partial && later.count() <= 1;
    let (read, _) = read.field_hashes.recover_field_hashes(&[], &fields, is_only_change);
    let patched = FieldsReadByClient::from_fields(&sent.unwrap_or_default());
    fields.retain(|(path, text)| read.contains(*path, text) || patched.contains(*path, text));
    FieldHashes::from_fields(&fields)
}

/// Returns the path and the text of each field, at all levels.
fn fields_of(object: &Object) -> Vec<(PathHash, &[u8])> {
    fn collect<'a>(object: &'a Object, path: PathHash, out: &mut Vec<(PathHash, &'a [u8])>) {
        for (name, value) in object {
            let path = path.child_path_hash(name.as_bytes());
            out.push((path, text_of(value)));
            if let Json::Object(inner) = value {
                collect(inner, path, out);
            }
        }
    }
    let mut fields = Vec::new();
    collect(object, PathHash::ROOT, &mut fields);
    fields
}

fn text_of(value: &Json) -> &[u8] {
    match value {
        Json::Leaf(text) => VisibleValue::Leaf(text),
        Json::Object(_) => VisibleValue::Object,
    }
    .leaf_json_text()
}

/// Compares the fields that a write names with what its client knows of them.
pub(super) struct FieldCheck<'a> {
    pub(super) stored: ResolvedDocument<'a>,
    pub(super) read: &'a FieldsReadByClient,
    pub(super) vector: &'a VersionVector,
}

impl<'a> FieldCheck<'a> {
    /// True if `new` writes a field that the context covers, although its client has not seen the value.
    /// That client probably took the merged document from a write's response, but not its context.
    pub(super) fn writes_unseen(
        &self,
        field: &'a Field,
        path: PathHash,
        new: &Object,
        kind: EditKind,
    ) -> bool {
        self.stored.visible_children(field).any(|(child, stored)| {
            let path = path.child_path_hash(&child.name);
            match (stored, new.get(child.name())) {
                (_, None) => false,
                (VisibleValue::Object, Some(Json::Object(inner))) => {
                    self.writes_unseen(child, path, inner, kind)
                }
                (_, Some(value)) if kind.writes_differences() && self.is_unedited(path, value) => {
                    false
                }
                (_, Some(_)) => {
                    !self.read.contains(path, stored.leaf_json_text())
                        && child.any_entry_matches(|entry| self.vector.covers(entry.origin.dot))
                }
            }
        })
    }

    /// True if nobody else has changed what the put of `new` changes in the object at `path`, which is stored
    /// as `field`. A field that both have changed or removed is already noticed by [`before_write`].
    pub(super) fn has_no_overlap(&self, field: &'a Field, path: PathHash, new: &Object) -> bool {
        let may_remove = self.stored.visible_children(field).all(|(child, value)| {
            let path = path.child_path_hash(&child.name);
            new.contains_key(child.name())
                || !self.read.contains(path, value.leaf_json_text())
                || self.is_as_read(child, path)
        });
        may_remove
            && new.iter().all(|(name, value)| {
                let path = path.child_path_hash(name.as_bytes());
                let child = field.child_index(name.as_bytes()).ok().map(|at| &field.children[at]);
                match (
                    child.and_then(|child| Some((child, self.stored.visible_value(child)?))),
                    value,
                ) {
                    (Some((child, VisibleValue::Object)), Json::Object(inner)) => {
                        self.has_no_overlap(child, path, inner)
                    }
                    _ if self.read.contains(path, text_of(value)) => self.is_unedited(path, value),
                    (Some((child, _)), _) => self.is_as_read(child, path),
                    (None, _) => true,
                }
            })
    }

    /// True if the client has read all fields of the `value` that it puts.
    fn is_unedited(&self, path: PathHash, value: &Json) -> bool {
        self.read.contains(path, text_of(value))
            && match value {
                Json::Leaf(_) => true,
                Json::Object(inner) => inner.iter().all(|(name, value)| {
                    self.is_unedited(path.child_path_hash(name.as_bytes()), value)
                }),
            }
    }

    /// True if nothing was written to the field, or below it, since the client read it.
    fn is_as_read(&self, field: &'a Field, path: PathHash) -> bool {
        let mut leaves =
            field.entries.iter().filter(|entry| matches!(entry.content, FieldContent::Leaf(_)));
        let value = self.stored.visible_value(field);
        value.is_some_and(|value| self.read.contains(path, value.leaf_json_text()))
            && leaves.all(|entry| entry.is_superseded || self.vector.covers(entry.origin.dot))
            && (self.stored.visible_children(field))
                .all(|(child, _)| self.is_as_read(child, path.child_path_hash(&child.name)))
    }
}
