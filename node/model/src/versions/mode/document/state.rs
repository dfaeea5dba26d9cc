//! The state of a document, and its merge: an observed-remove map whose fields are multi-value registers.
//!
//! After a retry, two coordinators may apply one request under different dots. These *copies* share a
//! [`RequestDedupTag`], write the same paths, and count as one write. If a state knows a tag but has no entry
//! with that tag in some field, it has replaced the field's value for every copy.

use std::cell::OnceCell;

use bytes::Bytes;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    sorted_set::SortedSet,
    versions::{
        comparison_count::counted_comparisons,
        dot::{Dot, OpHash},
        version_vector::VersionVector,
    },
};

/// Identifies a request and its retries. Hashes the request as well as its id, since a client may reuse an
/// id.
#[derive(Clone, Copy, Debug, Eq)]
#[cfg_attr(not(debug_assertions), derive(PartialEq, PartialOrd, Ord))]
pub(crate) struct RequestDedupTag(pub(crate) u64);

counted_comparisons!(RequestDedupTag: 0);

impl RequestDedupTag {
    /// The tag shared by all [renewal entries](FieldEntry::for_ttl_renewal), which merges tell apart by dot
    /// only.
    const TTL_RENEWAL: Self = Self(0);

    pub(super) fn from_op_and_request(op: OpHash, request_hash: u32) -> Self {
        Self(xxh3_64_with_seed(&op.to_bytes(), request_hash.into()))
    }
}

/// The write that has made an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OriginatingWrite {
    pub(crate) dot: Dot,
    pub(crate) tag: RequestDedupTag,
    /// The time of the first attempt, in Unix milliseconds.
    pub(crate) date_ms: u64,
}

impl OriginatingWrite {
    /// Orders concurrent values consistently across all fields. Readers see the value of the highest rank.
    pub(super) const fn conflict_rank(&self) -> (u64, RequestDedupTag) {
        (self.date_ms, self.tag)
    }
}

/// When a document expires: a last-write-wins register. Times are in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Expiry {
    pub(crate) set_at_ms: u64,
    /// `u64::MAX` means never.
    pub(crate) end_ms: u64,
}

impl Expiry {
    /// The default of never expiring. Any explicitly set expiry wins over it in a merge.
    pub(crate) const NO_EXPIRY: Self = Self { set_at_ms: 0, end_ms: u64::MAX };
}

/// The value that a write has assigned to a field.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FieldContent {
    /// The field is an object, even if it has no fields itself.
    Object,
    /// The JSON text of a scalar or an array.
    Leaf(Bytes),
    /// The content has expired. The entry stays, because another replica may have renewed it in time.
    Expired,
}

/// One of the concurrent values of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FieldEntry {
    pub(crate) origin: OriginatingWrite,
    pub(crate) content: FieldContent,
    /// The document's expiry after the last write that has seen this entry.
    pub(crate) expiry: Expiry,
    /// True if a write of lower rank has replaced this entry. The entry is kept, hidden, because the retries
    /// of two writes can replace each other, which would otherwise lose both values.
    pub(crate) is_superseded: bool,
    /// The tags of the superseded entries that this entry replaced. `ResolvedDocument` decides which of them
    /// stay hidden.
    pub(crate) supersedes: Box<[RequestDedupTag]>,
}

impl FieldEntry {
    /// Returns the root entry for a TTL renewal. It carries the new expiry even if concurrent writes replace
    /// all other entries. It is marked superseded and has no content, so it cannot undo a concurrent delete.
    pub(super) fn for_ttl_renewal(origin: OriginatingWrite, expiry: Expiry) -> Self {
        Self {
            origin: OriginatingWrite { tag: RequestDedupTag::TTL_RENEWAL, ..origin },
            content: FieldContent::Expired,
            expiry,
            is_superseded: true,
            supersedes: Box::default(),
        }
    }

    pub(super) fn is_ttl_renewal(&self) -> bool {
        self.origin.tag == RequestDedupTag::TTL_RENEWAL
    }
}

/// A document field with its concurrent values and nested fields. Only the root may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Field {
    /// Valid UTF-8, without escapes.
    pub(crate) name: Bytes,
    /// Strictly ascending by dot.
    pub(crate) entries: SmallVec<FieldEntry, 1>,
    /// Strictly ascending by name.
    pub(crate) children: Vec<Self>,
}

/// A JSON object that merges field by field. The record's version vector covers all its dots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Document {
    pub(crate) root: Field,
    /// When the last delete was applied, in Unix milliseconds; zero if never.
    pub(crate) deleted_at_ms: u64,
    /// Present only in a [delta](super::delta) whose `root` has just the changed fields.
    pub(crate) omitted: Option<DeltaOmittedFields>,
}

/// What a replica needs to fill in the fields that a delta omits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeltaOmittedFields {
    /// The hash of all entries of the whole document.
    pub(crate) hash: u64,
    /// The expiry of the omitted entries. A write with a TTL changes it in every field.
    pub(crate) expiry: Expiry,
}

/// The writes that one side of a merge has seen.
pub(super) struct WritesSeenByMergeSide<'a> {
    pub(super) vector: &'a VersionVector,
    /// The request tags of the writes, sorted.
    pub(super) tags: Vec<RequestDedupTag>,
}

impl WritesSeenByMergeSide<'_> {
    /// Returns those of the other side's `entries` that this side has not seen and replaced. `existing` is
    /// this side's field.
    fn unreplaced_entries<'e>(
        &self,
        entries: &'e [FieldEntry],
        existing: &[FieldEntry],
    ) -> impl Iterator<Item = &'e FieldEntry> {
        let existing_tags = OnceCell::new();
        entries.iter().filter(move |entry| {
            let OriginatingWrite { dot, tag, .. } = entry.origin;
            if self.vector.covers(dot) {
                return existing.binary_search_by_key(&dot, |own| own.origin.dot).is_ok();
            }
            let is_copy = self.tags.binary_search(&tag).is_ok();
            !is_copy || existing_tags.get_or_init(|| tags_of(existing)).contains(&tag)
        })
    }
}

/// Returns the request tags of some entries. Going by tag includes the copies that retries have made.
pub(super) fn tags_of<'a>(
    entries: impl IntoIterator<Item = &'a FieldEntry>,
) -> SortedSet<RequestDedupTag> {
    entries.into_iter().map(|entry| entry.origin.tag).collect()
}

impl Field {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.children.is_empty()
    }

    pub(super) fn name(&self) -> &str {
        str::from_utf8(&self.name).unwrap_or_default()
    }

    pub(super) fn child_index(&self, name: &[u8]) -> Result<usize, usize> {
        self.children.binary_search_by(|child| child.name[..].cmp(name))
    }

    /// Adds an entry whose dot this field does not have.
    pub(super) fn insert(&mut self, entry: FieldEntry) {
        let is_lower = |existing: &FieldEntry| existing.origin.dot < entry.origin.dot;
        let at = self.entries.partition_point(is_lower);
        self.entries.insert(at, entry);
    }

    /// Adds an empty child for each of the distinct `names` that has none.
    pub(super) fn add_missing_children<'a>(&mut self, names: impl Iterator<Item = &'a [u8]>) {
        let new: Vec<_> = names.filter(|name| self.child_index(name).is_err()).collect();
        if !new.is_empty() {
            self.children.reserve_exact(new.len());
            self.children.extend(
                new.into_iter()
                    .map(|name| Self { name: Bytes::copy_from_slice(name), ..Self::default() }),
            );
            self.children.sort_by(|a, b| a.name.cmp(&b.name));
        }
    }

    /// Visits this field and all below it, parents first.
    pub(crate) fn for_each_field(&self, visit: &mut impl FnMut(&Self)) {
        visit(self);
        for child in &self.children {
            child.for_each_field(visit);
        }
    }

    pub(super) fn for_each_entry(&self, mut visit: impl FnMut(&FieldEntry)) {
        self.for_each_field(&mut |field| field.entries.iter().for_each(&mut visit));
    }

    pub(super) fn any_entry_matches(&self, test: impl Fn(&FieldEntry) -> bool) -> bool {
        let mut is_found = false;
        self.for_each_entry(|entry| is_found |= test(entry));
        is_found
    }

    /// Changes the entries of this field and of all below it, and drops the fields that become empty.
    pub(super) fn update_entries_recursively(
        &mut self,
        change: &impl Fn(&mut SmallVec<FieldEntry, 1>),
    ) {
        change(&mut self.entries);
        self.children.retain_mut(|child| {
            child.update_entries_recursively(change);
            !child.is_empty()
        });
    }

    /// Merges the same field of another state into this one. Returns true if this one changed.
    pub(super) fn merge(
        &mut self,
        ours: &WritesSeenByMergeSide<'_>,
        other: &Self,
        theirs: &WritesSeenByMergeSide<'_>,
    ) -> bool {
        let mut changed =
            self.entries != other.entries && self.merge_entries(ours, &other.entries, theirs);
        let names = other.children.iter().map(|child| &child.name[..]);
        if !names.clone().eq(self.children.iter().map(|child| &child.name[..])) {
            self.add_missing_children(names);
        }
        let mut others = other.children.iter().peekable();
        let absent = Self::default();
        self.children.retain_mut(|child| {
            let same = others.next_if(|same| same.name == child.name);
            changed |= child.merge(ours, same.unwrap_or(&absent), theirs);
            !child.is_empty()
        });
        changed
    }

    fn merge_entries(
        &mut self,
        ours: &WritesSeenByMergeSide<'_>,
        other: &[FieldEntry],
        theirs: &WritesSeenByMergeSide<'_>,
    ) -> bool {
        let kept = theirs.unreplaced_entries(&self.entries, other);
        let taken = ours.unreplaced_entries(other, &self.entries);
        let mut both: SmallVec<&FieldEntry, 4> = kept.chain(taken).collect();
        // For equal dots, the last-set expiry wins, so a late renewal restores content that had expired.
        both.sort_by_key(|&entry| (entry.origin.dot, entry.expiry, &entry.content));
        let superseded = tags_of(both.iter().copied().filter(|copy| copy.is_superseded));
        let merged: SmallVec<FieldEntry, 1> = both
            .chunk_by(|a, b| a.origin.dot == b.origin.dot)
            .filter_map(<[_]>::last)
            .map(|&entry| FieldEntry {
                is_superseded: superseded.contains(&entry.origin.tag),
                ..entry.clone()
            })
            .collect();
        drop(both);
        let changed = merged != self.entries;
        self.entries = merged;
        changed
    }
}
