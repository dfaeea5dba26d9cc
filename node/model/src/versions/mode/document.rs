//! Documents: JSON objects that merge field by field.
//!
//! Each field holds dotted values under the record's one version vector, so a removed field needs no
//! tombstone ("Delta State Replicated Data Types", Almeida, Shoker, Baquero). The rest of the node sees
//! one computed version: the JSON text, or a tombstone. Its dot is a hash of the fields' dots.
//!
//! | module | has |
//! |---|---|
//! | `state` | the tree of fields, and its merge |
//! | `resolved_view` | what a reader sees: the JSON text, the conflicts, the expiry |
//! | `write`, `edit` | what a write does to the record, and to its fields |
//! | `restore` | how a restore recreates conflicts |
//! | `delta` | what a write sends to the other replicas |
//! | `field_hashes`, `known_fields` | what a context remembers of the fields, and what follows from that |

mod delta;
pub mod edit;
pub(crate) mod field_hashes;
mod known_fields;
pub(crate) mod resolved_view;
mod restore;
pub(crate) mod state;
#[cfg(test)]
mod tests;
pub mod write;

use std::{mem, sync::Arc};

use bytes::Bytes;
use quorate_ring::NodeUuid;
use quorate_wire::{BucketInfo, Condition, ErrorBody, UpdateKind, WriteBasis, WriteRequest};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::{
    edit::{EditKind, EditOptions, MERGED_DOCUMENT_FIELDS_MAX},
    resolved_view::{DocumentSize, ResolvedDocument},
    state::{
        Field, FieldContent, FieldEntry, OriginatingWrite, RequestDedupTag, WritesSeenByMergeSide,
    },
};
pub use self::{field_hashes::FieldHashes, state::Document};
use super::conflict_list::ConflictList;
use super::interface::{
    BucketRules, ReadBeforeWriteRule, RecordModeBehavior, ReplicationProtocol, RetryHandling,
    TtlStartPoint, WriteCoordinationRules, WriteEffect, unsupported_update_error,
};
use crate::{
    json::{self, FIELDS_MAX, Json, Object},
    sorted_set::SortedSet,
    versions::{
        causal_context::Context,
        dot::{Actor, Dot, OpId},
        version_set::{ModeState, Sibling, VersionSet},
    },
};

pub(super) const BUCKET_RULES: BucketRules = BucketRules {
    protocol: ReplicationProtocol::Eventual(write_effect_for_request),
    retries: RetryHandling::Merged,
    ttl_start: TtlStartPoint::FirstAttempt,
    uses_timestamps: false,
    has_version_numbers: false,
    supports_renewals: true,
    supports_blind_deletes: true,
    supports_indexes: Ok(()),
};

pub(super) const fn write_rules(edit: EditOptions) -> WriteCoordinationRules {
    let is_renewal = matches!(edit.kind, EditKind::Renew);
    WriteCoordinationRules {
        pre_read: if is_renewal {
            ReadBeforeWriteRule::Always
        } else {
            ReadBeforeWriteRule::LikeGet { is_removal: edit.removes_without_context }
        },
        needs_cluster_time: is_renewal,
        replaces_context: !is_renewal,
        // All copies of a retried write need the same time, so that they rank equally in conflicts.
        uses_first_attempt_time: true,
        may_be_backdated: matches!(edit.kind, EditKind::BlindPut | EditKind::PutAllFields),
        counts_changes: edit.kind.is_patch(),
        ..WriteCoordinationRules::PUT
    }
}

fn write_effect_for_request(
    bucket: &BucketInfo,
    request: &WriteRequest,
) -> Result<WriteEffect, ErrorBody> {
    let lacks_context = request.context.is_none();
    let has_ttl = request.ttl_ms.or(request.expires_at_ms).is_some() || bucket.ttl_ms != 0;
    let (kind, sets_expiry, removes) = match (request.update, &request.value) {
        (UpdateKind::Set, None) if lacks_context && !request.blind => {
            (EditKind::NoOpDelete, false, false)
        }
        (UpdateKind::Set, None) => (EditKind::Delete, false, true),
        (UpdateKind::Set, Some(value)) => {
            json::parse_with_field_limit(
                value,
                if lacks_context { FIELDS_MAX } else { MERGED_DOCUMENT_FIELDS_MAX },
            )?;
            let is_edit = request.condition == Condition::IfFieldsMatch;
            let kind = match (request.blind, lacks_context) {
                _ if is_edit => EditKind::PutIfFieldsMatch,
                (false, _) => EditKind::Put,
                (true, false) => EditKind::PutAllFields,
                (true, true) => EditKind::BlindPut,
            };
            // A put with a context writes only its changes, so it must not undo a concurrent TTL renewal.
            let has_new_ttl = has_ttl && request.basis != Some(WriteBasis::CopiedExpiry);
            (kind, has_new_ttl || !is_edit && (lacks_context || request.blind), false)
        }
        (UpdateKind::Patch, Some(value)) => {
            let removes = patch_contains_null(&json::parse(value)?);
            match (request.blind, lacks_context) {
                (false, _) => (EditKind::Patch, has_ttl, removes),
                (true, false) => (EditKind::ResolvingPatch, has_ttl, removes),
                (true, true) => (EditKind::BlindPatch, has_ttl, false),
            }
        }
        (UpdateKind::Renew, _) => (EditKind::Renew, true, false),
        (other, _) => return Err(unsupported_update_error(bucket, other)),
    };
    Ok(WriteEffect::EditDocument(EditOptions {
        kind,
        sets_expiry,
        removes_without_context: removes && lacks_context,
        bytes_max: bucket.value_bytes_max,
        fields_max: FIELDS_MAX,
    }))
}

fn patch_contains_null(patch: &Object) -> bool {
    patch.values().any(|value| match value {
        Json::Leaf(_) => value.is_null(),
        Json::Object(inner) => patch_contains_null(inner),
    })
}

impl RecordModeBehavior for Document {
    fn has_computed_value(&self) -> bool {
        true
    }

    fn find_applied_op(&self, set: &VersionSet, op: OpId) -> Option<u32> {
        set.recent_ops.find(op.hash()).map(|known| known.request_hash)
    }

    fn context(&self, set: &VersionSet) -> Context {
        Context {
            vector: set.vector.clone(),
            field_hashes: ResolvedDocument::from_document(self).field_hashes(),
            ..Context::default()
        }
    }

    fn context_of_writer(
        &self,
        whole: Context,
        _: OpId,
        read: &Context,
        (effect, sent): (&WriteEffect, Option<&Bytes>),
    ) -> Context {
        let WriteEffect::EditDocument(edit) = effect else {
            return Context { field_hashes: FieldHashes::default(), ..whole }.into_partial();
        };
        let view = ResolvedDocument::from_document(self);
        let field_hashes = known_fields::after_write(self, read, edit.kind, sent);
        if field_hashes == whole.field_hashes && view.conflicts(usize::MAX).by_pointer.is_empty() {
            return whole;
        }
        Context { field_hashes, ..whole }.into_partial()
    }

    fn any_live_dot_matches(&self, _: &VersionSet, test: &dyn Fn(Dot) -> bool) -> bool {
        self.root.any_entry_matches(|entry| test(entry.origin.dot))
    }

    /// Also compares the context's field hashes, because a delete leaves no dot to compare.
    fn is_unchanged_since(&self, set: &VersionSet, context: &Context) -> bool {
        let is_same = || {
            !set.is_all_tombstones()
                && context.field_hashes == ResolvedDocument::from_document(self).field_hashes()
        };
        !self.any_edit_dot_matches(|dot| !context.vector.covers(dot))
            && (context.values_hash == 0 || is_same())
    }

    fn conflicts(&self, pointer_bytes_max: usize) -> ConflictList {
        ResolvedDocument::from_document(self).conflicts(pointer_bytes_max)
    }

    /// Counts the top-level fields that have appeared or disappeared.
    fn count_changed_fields(&self, before: Option<&VersionSet>, now_ms: u64) -> Option<i64> {
        let live = before.filter(|before| before.live_values(now_ms).next().is_some());
        let old = live.and_then(VersionSet::document).map(ResolvedDocument::from_document);
        let mut old = old.into_iter().flat_map(ResolvedDocument::top_level_names).peekable();
        let mut count = 0;
        for name in ResolvedDocument::from_document(self).top_level_names() {
            while old.next_if(|gone| *gone < name).is_some() {
                count += 1;
            }
            count += usize::from(old.next_if_eq(&name).is_none());
        }
        (count + old.count()).try_into().ok()
    }

    fn decoded_memory_bytes(&self) -> usize {
        let size = DocumentSize::measure(&self.root);
        let fields = size.fields + size.expired_fields + 1;
        // A field has room for one entry.
        let entries = size.entries.saturating_sub(fields);
        // Names and values are in memory twice: in the rendered JSON, and in their original buffers.
        fields * size_of::<Field>() + entries * size_of::<FieldEntry>() + 2 * size.bytes
    }
}

impl Document {
    /// True if some entry's dot passes `test`. Ignores TTL renewals, which do not invalidate contexts.
    fn any_edit_dot_matches(&self, test: impl Fn(Dot) -> bool) -> bool {
        self.root.any_entry_matches(|entry| !entry.is_ttl_renewal() && test(entry.origin.dot))
    }

    /// Returns the writes that have entries, ascending by dot.
    pub(in crate::versions) fn writes_by_dot(&self) -> Vec<(Dot, OriginatingWrite)> {
        let mut writes: Vec<(Dot, OriginatingWrite)> = Vec::new();
        self.root.for_each_entry(|entry| {
            // Neighbouring fields usually come from one write.
            if writes.last().is_none_or(|(dot, _)| *dot != entry.origin.dot) {
                writes.push((entry.origin.dot, entry.origin));
            }
        });
        writes.sort_by_key(|(dot, _)| *dot);
        writes.dedup_by_key(|(dot, _)| *dot);
        writes
    }

    /// Renders the document as the single version that the rest of the node works with.
    fn render_as_sibling(&self) -> (Dot, Sibling) {
        let view = ResolvedDocument::from_document(self);
        let value = view.render();
        let writes = self.root.entries.iter().filter(|entry| !entry.is_superseded);
        let dot = Dot {
            actor: Actor { uuid: NodeUuid::ANY, epoch: 0 },
            // Replicas remove an expired document at different times, so that removal must not change the
            // dot.
            n: self.hash(|content| value.is_some() && *content == FieldContent::Expired),
        };
        let version = Sibling {
            value,
            content_type: Some(json::json_content_type()),
            op: OpId { principal: 0, id: 0 },
            request_hash: 0,
            written_at_ms: writes
                .map(|entry| entry.origin.date_ms)
                .max()
                .unwrap_or(self.deleted_at_ms),
            expires_at_ms: view.expiry().map(|expiry| expiry.end_ms).filter(|ms| *ms != u64::MAX),
            renewed_at_ms: 0,
        };
        (dot, version)
    }

    /// Hashes all entries. Dot and path determine a value, so of the value only `is_missing` is hashed.
    fn hash(&self, is_missing: impl Fn(&FieldContent) -> bool) -> u64 {
        let mut hash = 0;
        self.root.for_each_field(&mut |field| {
            hash = xxh3_64_with_seed(&field.name, hash ^ field.children.len() as u64);
            for entry in &field.entries {
                let Dot { actor, n } = entry.origin.dot;
                let words = [
                    hash,
                    xxh3_64(&actor.uuid.get().to_le_bytes()),
                    actor.epoch,
                    n,
                    entry.expiry.set_at_ms,
                    entry.expiry.end_ms,
                    entry.is_superseded.into(),
                    is_missing(&entry.content).into(),
                ];
                hash = xxh3_64(words.map(u64::to_le_bytes).as_flattened());
            }
        });
        hash.max(1)
    }
}

impl VersionSet {
    /// Returns the state of a document. `None` for other modes, and for absent keys.
    fn document(&self) -> Option<&Document> {
        let ModeState::Document(document) = &self.mode else {
            return None;
        };
        Some(document)
    }

    /// True if this is a delta of a document whose omitted fields have not been filled in.
    pub(in crate::versions) fn is_partial_document(&self) -> bool {
        self.document().is_some_and(|document| document.omitted.is_some())
    }

    /// Takes the document out of this state. It is empty if the key is absent.
    fn take_document(&mut self) -> Arc<Document> {
        let ModeState::Document(document) = mem::take(&mut self.mode) else {
            return Arc::default();
        };
        document
    }

    fn set_document(&mut self, document: Arc<Document>) {
        self.siblings = vec![document.render_as_sibling()];
        self.mode = ModeState::Document(document);
    }

    /// Gives the entries under the `reused` dots their [substitute dots](crate::versions::reused_dots).
    pub(in crate::versions) fn substitute_document_dots(&mut self, reused: &SortedSet<Dot>) {
        let substitute = |OriginatingWrite { dot, tag, date_ms }| {
            let write: [&[u8]; 2] = [&tag.0.to_le_bytes(), &date_ms.to_le_bytes()];
            if reused.contains(&dot) { dot.substitute_for(&write) } else { dot }
        };
        let mut document = self.take_document();
        let root = &mut Arc::make_mut(&mut document).root;
        root.update_entries_recursively(&|entries| {
            for entry in entries.iter_mut() {
                entry.origin.dot = substitute(entry.origin);
            }
            entries.sort_by_key(|entry| entry.origin.dot);
        });
        self.vector.insert_all(document.writes_by_dot().into_iter().map(|(dot, _)| dot));
        self.set_document(document);
    }

    /// Derives the version of a decoded document. `None` if the record wrongly stored a version of its own.
    pub(super) fn finish_document_decoding(mut self) -> Option<Self> {
        let version = self.document().filter(|_| self.siblings.is_empty())?.render_as_sibling();
        self.siblings = vec![version];
        Some(self)
    }

    /// Returns the sorted request tags of this state's writes, so that a merge can recognise their retries.
    /// Empty in the usual case that one state dominates the other, which rules out unseen copies.
    fn dedup_tags_for_merge(&self, other: &Self) -> Vec<RequestDedupTag> {
        if other.vector.dominates(&self.vector) || self.vector.dominates(&other.vector) {
            return Vec::new();
        }
        let mut tags: Vec<_> = self
            .superseded_ops()
            .chain(self.retried_ops())
            .map(|known| RequestDedupTag::from_op_and_request(known.op, known.request_hash))
            .collect();
        if let Some(document) = self.document() {
            document.root.for_each_entry(|entry| tags.push(entry.origin.tag));
        }
        tags.sort_unstable();
        tags
    }

    pub(super) fn merge_document(&mut self, other: &Self) -> bool {
        let mut changed = match other.document() {
            Some(_) if self.vector.is_empty() => {
                self.clone_from(other);
                return true;
            }
            Some(theirs) if self.mode != other.mode => self.merge_fields(other, theirs),
            Some(_) | None => false,
        };
        changed |= self.vector.join(&other.vector);
        changed |= self.recent_ops.merge(&other.recent_ops);
        changed |= self.merge_dedup_horizon(other);
        changed
    }

    fn merge_fields(&mut self, other: &Self, their_document: &Document) -> bool {
        debug_assert!(
            !self.is_partial_document() && !other.is_partial_document(),
            "decoding and `merge_remote_state` reject a partial document"
        );
        let theirs =
            WritesSeenByMergeSide { vector: &other.vector, tags: other.dedup_tags_for_merge(self) };
        let tags = self.dedup_tags_for_merge(other);
        let mut changed = self.document().is_none();
        let mut document = self.take_document();
        let ours = WritesSeenByMergeSide { vector: &self.vector, tags };
        let Document { root, deleted_at_ms, .. } = Arc::make_mut(&mut document);
        changed |= root.merge(&ours, &their_document.root, &theirs);
        changed |= *deleted_at_ms < their_document.deleted_at_ms;
        *deleted_at_ms = their_document.deleted_at_ms.max(*deleted_at_ms);
        if changed {
            self.set_document(document);
        } else {
            self.mode = ModeState::Document(document);
        }
        changed
    }

    pub(super) fn expire_document(&mut self, before_ms: u64) -> bool {
        let is_due = self.expires_at_ms().is_some_and(|at_ms| at_ms <= before_ms);
        if is_due {
            let mut document = self.take_document();
            Arc::make_mut(&mut document).root.update_entries_recursively(&|entries| {
                for entry in entries {
                    entry.content = FieldContent::Expired;
                }
            });
            self.set_document(document);
        }
        is_due
    }
}
