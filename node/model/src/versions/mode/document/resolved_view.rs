//! Resolves a document's concurrent entries into one JSON object, a list of conflicts, and an expiry time.
//!
//! The result does not depend on the current time, because a document expires as a whole.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use smallvec::SmallVec;

use super::{
    field_hashes::{FieldHashes, PathHash},
    state::{Document, Expiry, Field, FieldContent, FieldEntry, RequestDedupTag},
};
use crate::{
    json,
    sorted_set::SortedSet,
    versions::{dot::Dot, mode::conflict_list::ConflictList},
};

/// The winning value of a field, which readers see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VisibleValue<'a> {
    Object,
    Leaf(&'a Bytes),
}

/// A document as its readers see it.
#[derive(Clone, Copy)]
pub(super) struct ResolvedDocument<'a> {
    root: &'a Field,
    /// The time of the last write. Entries that had expired by then are not revived by that write's TTL.
    last_write_ms: u64,
}

impl<'a> ResolvedDocument<'a> {
    pub(super) fn from_document(document: &'a Document) -> Self {
        let root = &document.root;
        let times = root.entries.iter().filter(|entry| !entry.is_superseded).flat_map(|entry| {
            let times = [entry.origin.date_ms, entry.expiry.set_at_ms];
            times.into_iter().filter(move |ms| *ms < entry.expiry.end_ms)
        });
        let last_write_ms = times.max().unwrap_or(0);
        Self { root, last_write_ms }
    }

    /// Returns the expiry that was set last. `None` if the document is deleted.
    pub(super) fn expiry(self) -> Option<Expiry> {
        let mut last = None;
        self.root.for_each_entry(|entry| {
            if self.was_unexpired_at_last_write(entry) {
                last = last.max(Some(entry.expiry));
            }
        });
        last
    }

    /// False if the entry had expired at the document's last write.
    pub(super) const fn was_unexpired_at_last_write(self, entry: &FieldEntry) -> bool {
        self.last_write_ms < entry.expiry.end_ms
    }

    pub(super) fn is_live(self, entry: &FieldEntry) -> bool {
        entry.content != FieldContent::Expired && self.was_unexpired_at_last_write(entry)
    }

    /// Returns the concurrent values of a field.
    fn concurrent_entries(self, field: &'a Field) -> impl Iterator<Item = &'a FieldEntry> {
        let live = field.entries.iter().filter(move |entry| self.is_live(entry));
        let has_superseded = live.clone().any(|entry| entry.is_superseded);
        let unhidden = has_superseded.then(|| unhidden_superseded_dots(&live));
        live.filter(move |entry| {
            !entry.is_superseded
                || unhidden.as_ref().is_some_and(|dots| dots.contains(&entry.origin.dot))
        })
    }

    /// Returns a field's winning value. An object wins over any other value, so no nested edit is hidden.
    pub(super) fn visible_value(self, field: &'a Field) -> Option<VisibleValue<'a>> {
        // An object nearly always has an entry that says so, which saves a descent at each level.
        let is_object = |entry: &FieldEntry| {
            entry.content == FieldContent::Object && !entry.is_superseded && self.is_live(entry)
        };
        if field.entries.iter().any(is_object)
            || field.children.iter().any(|child| self.visible_value(child).is_some())
        {
            return Some(VisibleValue::Object);
        }
        let order = |entry: &&FieldEntry| {
            (entry.content == FieldContent::Object, entry.origin.conflict_rank())
        };
        self.concurrent_entries(field).max_by_key(order).and_then(FieldEntry::visible_value)
    }

    pub(super) fn visible_children(
        self,
        field: &'a Field,
    ) -> impl Iterator<Item = (&'a Field, VisibleValue<'a>)> {
        field.children.iter().filter_map(move |child| Some((child, self.visible_value(child)?)))
    }

    /// Returns the names of the top-level fields.
    pub(super) fn top_level_names(self) -> impl Iterator<Item = &'a Bytes> {
        self.visible_children(self.root).map(|(child, _)| &child.name)
    }

    /// Returns the compact JSON text, with sorted names. `None` if the document is deleted or has expired.
    pub(super) fn render(self) -> Option<Bytes> {
        self.visible_value(self.root)?;
        let size = DocumentSize::measure(self.root);
        let mut out = Vec::with_capacity(size.bytes + 6 * size.fields + 2);
        self.write_object(self.root, &mut out);
        Some(out.into())
    }

    fn write_object(self, field: &'a Field, out: &mut Vec<u8>) {
        out.push(b'{');
        for (index, (child, visible)) in self.visible_children(field).enumerate() {
            if index > 0 {
                out.push(b',');
            }
            json::write_quoted_field_name(out, child.name());
            out.push(b':');
            match visible {
                VisibleValue::Object => self.write_object(child, out),
                VisibleValue::Leaf(text) => out.extend_from_slice(text),
            }
        }
        out.push(b'}');
    }

    /// Returns each field's distinct losing values, highest rank first.
    pub(super) fn conflicts(self, pointer_bytes_max: usize) -> ConflictList {
        let mut conflicts = ConflictList::with_limit(pointer_bytes_max);
        self.collect_conflicts(self.root, &mut String::new(), &mut conflicts);
        conflicts
    }

    fn collect_conflicts(self, field: &'a Field, pointer: &mut String, out: &mut ConflictList) {
        let parent_bytes = pointer.len();
        let may_have_any = |child: &&Field| child.entries.len() > 1 || !child.children.is_empty();
        for child in field.children.iter().filter(may_have_any) {
            pointer.push_str(&json::json_pointer([child.name()]));
            let visible = self.visible_value(child);
            let mut losers: Vec<_> = self
                .concurrent_entries(child)
                .filter(|entry| entry.visible_value() != visible)
                .collect();
            losers.sort_by_key(|entry| Reverse(entry.origin.conflict_rank()));
            let mut texts = Vec::new();
            let mut listed = BTreeSet::new();
            for loser in losers {
                if let FieldContent::Leaf(text) = &loser.content
                    && listed.insert(text)
                {
                    texts.push(text.clone());
                }
            }
            if !texts.is_empty() {
                out.add(pointer, texts);
            }
            self.collect_conflicts(child, pointer, out);
            pointer.truncate(parent_bytes);
        }
    }

    pub(super) fn field_hashes(self) -> FieldHashes {
        FieldHashes::from_fields(&self.visible_fields())
    }

    /// Returns the path hash and JSON text of each visible field.
    pub(super) fn visible_fields(self) -> Vec<(PathHash, &'a [u8])> {
        let mut fields = Vec::with_capacity(self.root.children.len());
        self.collect_visible_fields(self.root, PathHash::ROOT, &mut fields);
        fields
    }

    fn collect_visible_fields(
        self,
        field: &'a Field,
        path: PathHash,
        out: &mut Vec<(PathHash, &'a [u8])>,
    ) {
        for (child, visible) in self.visible_children(field) {
            let path = path.child_path_hash(&child.name);
            out.push((path, visible.leaf_json_text()));
            self.collect_visible_fields(child, path, out);
        }
    }
}

/// Returns the dots of those superseded entries among a field's `live` ones that no other entry hides.
///
/// Superseded entries can hide each other in a cycle. To leave one value visible, an entry that is itself
/// superseded and listed by another can hide only entries of lower rank.
fn unhidden_superseded_dots<'a>(
    live: &(impl Iterator<Item = &'a FieldEntry> + Clone),
) -> SortedSet<Dot> {
    let listed_by = |is_hider: &dyn Fn(&FieldEntry) -> bool| -> SortedSet<RequestDedupTag> {
        let hiders = live.clone().filter(|entry| is_hider(entry));
        hiders.flat_map(|hider| hider.supersedes.iter().copied()).collect()
    };
    let mut candidates: SmallVec<_, 4> = live.clone().filter(|entry| entry.is_superseded).collect();
    // A superseded entry is nearly always hidden by a current one.
    let hidden = listed_by(&|hider| !hider.is_superseded);
    candidates.retain(|entry| !hidden.contains(&entry.origin.tag));
    if !candidates.is_empty() {
        let listed = listed_by(&|_| true);
        let hidden = listed_by(&|hider| !listed.contains(&hider.origin.tag));
        let mut highest_hider = BTreeMap::new();
        for hider in live.clone() {
            let rank = hider.origin.conflict_rank();
            for tag in &hider.supersedes {
                let highest = highest_hider.entry(tag).or_insert(rank);
                *highest = rank.max(*highest);
            }
        }
        candidates.retain(|FieldEntry { origin, .. }| {
            let is_outranked = Some(&origin.conflict_rank()) < highest_hider.get(&origin.tag);
            !is_outranked && !hidden.contains(&origin.tag)
        });
    }
    candidates.iter().map(|entry| entry.origin.dot).collect()
}

impl<'a> VisibleValue<'a> {
    /// Returns the text of a leaf, which is never empty, or nothing for an object.
    pub(super) fn leaf_json_text(self) -> &'a [u8] {
        match self {
            Self::Object => &[],
            Self::Leaf(text) => text,
        }
    }
}

impl FieldEntry {
    pub(super) const fn visible_value(&self) -> Option<VisibleValue<'_>> {
        match &self.content {
            FieldContent::Object => Some(VisibleValue::Object),
            FieldContent::Leaf(text) => Some(VisibleValue::Leaf(text)),
            FieldContent::Expired => None,
        }
    }
}

/// The size of a document. Conflicting values count, but superseded and expired ones only where it says so.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DocumentSize {
    pub(crate) fields: usize,
    /// The bytes of names and leaves.
    pub(crate) bytes: usize,
    /// The greatest number of concurrent leaves in one field.
    pub(super) siblings_per_field: usize,
    /// The concurrent leaves in all fields.
    pub(super) leaves: usize,
    /// What readers do not see: superseded entries, each mention of one in a `supersedes` list, and the
    /// entries that mark a field as an object again. Expired entries do not count.
    pub(super) history: usize,
    /// The expired entries, and the mentions in their `supersedes` lists.
    pub(super) expired: usize,
    /// The fields that are not among `fields`, because they have no unexpired entry.
    pub(super) expired_fields: usize,
    /// The entries of all kinds.
    pub(super) entries: usize,
}

impl DocumentSize {
    pub(crate) fn measure(root: &Field) -> Self {
        let mut size = Self::default();
        root.for_each_field(&mut |field| {
            let has_content =
                |child: &&Field| child.entries.iter().any(|entry| entry.visible_value().is_some());
            size.entries += field.entries.len();
            size.expired_fields += field.children.len();
            for child in field.children.iter().filter(has_content) {
                size.fields += 1;
                size.bytes += child.name.len();
            }
            let (mut values, mut objects) = (0, 0_usize);
            for entry in &field.entries {
                match &entry.content {
                    FieldContent::Expired => {
                        size.expired += 1 + entry.supersedes.len();
                        continue;
                    }
                    _ if entry.is_superseded => size.history += 1,
                    FieldContent::Object => objects += 1,
                    FieldContent::Leaf(text) => {
                        size.bytes += text.len();
                        values += 1;
                    }
                }
                size.history += entry.supersedes.len();
            }
            size.history += objects.saturating_sub(1);
            size.leaves += values;
            size.siblings_per_field = size.siblings_per_field.max(values);
        });
        size.expired_fields -= size.fields;
        size
    }
}
