//! Deltas of documents, which have only the fields that a write has changed.
//!
//! A changed field carries all its entries, and a removed field has none. Such a partial document is never
//! merged, because that would delete the omitted fields. The replica first applies the changes to a copy of
//! its own document, and accepts the result only if it has the hash of the sender's.

use super::{
    resolved_view::ResolvedDocument,
    state::{DeltaOmittedFields, Document, Expiry, Field, FieldEntry},
};
use crate::versions::{version_set::VersionSet, version_vector::VersionVector};

impl VersionSet {
    /// Reduces this delta to the fields that differ from `before`. Does nothing unless both states are
    /// documents with a value.
    pub fn omit_unchanged_fields(&mut self, before: &Self) {
        let (Some((new, hash)), Some((old, _))) =
            (self.live_document_and_hash(), before.live_document_and_hash())
        else {
            return;
        };
        let expiry = ResolvedDocument::from_document(new).expiry().unwrap_or(Expiry::NO_EXPIRY);
        let Some(root) = diff_fields(&old.root, &new.root, expiry) else {
            return;
        };
        let partial = Document {
            root,
            deleted_at_ms: new.deleted_at_ms,
            omitted: Some(DeltaOmittedFields { hash, expiry }),
        };
        self.set_document(partial.into());
    }

    /// Fills in the fields that this delta omits from `local`. False if `local` cannot merge the delta.
    pub(in crate::versions::mode) fn fill_omitted_fields(
        &mut self,
        base: &VersionVector,
        local: &Self,
    ) -> bool {
        // An entry unknown to the sender may stem from a retry. Only a full record has the ids to detect
        // that.
        let is_unseen = |dot| !self.vector.covers(dot);
        if !local.vector.dominates(base)
            || local.mode_behavior().any_live_dot_matches(local, &is_unseen)
        {
            return false;
        }
        let Some(partial @ &Document { omitted: Some(omitted), .. }) = self.document() else {
            return true;
        };
        let mut whole = local.document().cloned().unwrap_or_default();
        whole.deleted_at_ms = partial.deleted_at_ms;
        whole.root.update_entries_recursively(&|entries| {
            for entry in entries {
                entry.expiry = omitted.expiry;
            }
        });
        apply_changes(&mut whole.root, &partial.root);
        self.set_document(whole.into());
        self.live_document_and_hash().is_some_and(|(_, hash)| hash == omitted.hash)
    }

    /// Returns the document and its hash if it has a value; only then does the hash reflect expired entries.
    fn live_document_and_hash(&self) -> Option<(&Document, u64)> {
        let (dot, _) = self.siblings().find(|(_, version)| version.value.is_some())?;
        Some((self.document()?, dot.n))
    }
}

/// Returns the changes from `old` to `new`, treating all entries of `old` as having `expiry`. `None` if
/// equal.
fn diff_fields(old: &Field, new: &Field, expiry: Expiry) -> Option<Field> {
    let removal = |gone: &Field| {
        let empty = Field { name: gone.name.clone(), ..Field::default() };
        diff_fields(gone, &empty, expiry)
    };
    let mut children = Vec::new();
    let mut olds = old.children.iter().peekable();
    for child in &new.children {
        while let Some(gone) = olds.next_if(|gone| gone.name < child.name) {
            children.extend(removal(gone));
        }
        children.extend(match olds.next_if(|same| same.name == child.name) {
            Some(same) => diff_fields(same, child, expiry),
            None => Some(child.clone()),
        });
    }
    children.extend(olds.filter_map(removal));
    let is_kept = |(old, new): (&FieldEntry, &FieldEntry)| {
        (old.origin, old.is_superseded, expiry, &old.content)
            == (new.origin, new.is_superseded, new.expiry, &new.content)
    };
    let is_same = children.is_empty()
        && old.entries.len() == new.entries.len()
        && old.entries.iter().zip(&new.entries).all(is_kept);
    (!is_same).then(|| Field { name: new.name.clone(), entries: new.entries.clone(), children })
}

fn apply_changes(field: &mut Field, changes: &Field) {
    field.entries.clone_from(&changes.entries);
    field.add_missing_children(changes.children.iter().map(|child| &child.name[..]));
    for child in &changes.children {
        if let Ok(at) = field.child_index(&child.name) {
            apply_changes(&mut field.children[at], child);
        }
    }
    field.children.retain(|child| !child.is_empty());
}
