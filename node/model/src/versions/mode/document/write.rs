//! Coordinates a write to a document: checks it, allocates its dot, decides the expiry, and edits the fields.

use std::mem;

use bytes::Bytes;
use quorate_wire::{Limit, OpIdParts};

use super::{
    edit::{EditKind, EditOptions, Editor, MERGED_DOCUMENT_FIELDS_MAX, ReplaceableEntries},
    field_hashes::{FieldsReadByClient, PathHash},
    known_fields::{self, FieldCheck},
    resolved_view::{DocumentSize, ResolvedDocument},
    state::{Document, Expiry, FieldContent, FieldEntry, OriginatingWrite, RequestDedupTag},
};
use crate::{
    json,
    versions::{
        causal_context::Context,
        dot::short_request_hash,
        dot_allocation::{ClientPutOrDelete, ClientWriteOutcome, DotAllocator, apply_client_write},
        version_set::{VersionSet, superseded_op_entry},
        write_checks::{Precondition, Rejection, WriteConstraints},
    },
};

/// How long expired entries are kept in case a delayed TTL renewal revives them, in milliseconds.
const EXPIRED_RETENTION_MS: u64 = 24 * 3_600 * 1_000;

/// The limit `document_history`: how much [history](DocumentSize::history) a write may leave in a document,
/// and how much more for each field. A write keeps the values that it replaces but does not outrank, so n
/// writes with falling dates leave n²/2 in each field. The limit admits 14 such writes to all fields of the
/// widest document, and 120 to a document with one field.
const HISTORY_MAX: usize = 16_384;
const HISTORY_PER_FIELD_MAX: usize = 128;

/// Applies a write to `local`, the merged state of its key.
pub fn apply(
    local: Option<&VersionSet>,
    allocator: &mut DotAllocator,
    mut write: ClientPutOrDelete,
    checks: &WriteConstraints,
    mut edit: EditOptions,
) -> Result<ClientWriteOutcome, Rejection> {
    let tag = RequestDedupTag::from_op_and_request(
        write.op.hash(),
        short_request_hash(write.request_hash),
    );
    let absent = (VersionSet::new(), Document::default());
    let before = local.unwrap_or(&absent.0);
    let old = before.document().unwrap_or(&absent.1);
    if old.root.any_entry_matches(|entry| entry.origin.tag == tag) {
        return Ok(ClientWriteOutcome::AlreadyApplied);
    }
    write.value.take_if(|_| edit.kind == EditKind::Renew);
    if before.find_applied_op(write.op).is_none() {
        check_write_applicable(before, &write, checks, edit)?;
        checks.check_disk_and_precondition(local, &write)?;
    }
    let object = write
        .value
        .as_ref()
        .map(|text| {
            json::parse_with_field_limit(text, MERGED_DOCUMENT_FIELDS_MAX.max(edit.fields_max))
        })
        .transpose();
    let object = object.map_err(|error| Rejection::Invalid(error.to_string()))?.unwrap_or_default();
    // Do not merge the context into the version vector: it covers all fields, but only some are replaced.
    let context = mem::take(&mut write.context);
    let mut coordinated = allocate_dot(local, allocator, write.clone());
    let ClientWriteOutcome::NewVersion { dot, version_set, .. } = &mut coordinated else {
        return Ok(coordinated);
    };
    let is_live = before.live_values(write.now_ms).next().is_some();
    let expiry = expiry_after_write(old, is_live, &write, edit);
    let mut new = with_expiry(old, is_live.then_some(expiry), write.now_ms);
    let read_fields = fields_shown_to_client(old, is_live, &context, edit.kind, &object)?;
    // A patch that sets nothing does not create a document, unless that is all it can be meant to do.
    let sets_nothing = json::only_removes(&object) || object.is_empty() && !context.is_empty();
    if !is_live && edit.kind.is_patch() && sets_nothing {
        edit.kind = EditKind::NoOpDelete;
    }
    if matches!(edit.kind, EditKind::Delete | EditKind::NoOpDelete) {
        new.deleted_at_ms = new.deleted_at_ms.max(write.written_at_ms).max(write.now_ms);
    }
    let editor = Editor {
        kind: edit.kind,
        origin: OriginatingWrite { dot: *dot, tag, date_ms: entry_timestamp_ms(&write) },
        expiry,
        scope: replaceable_entries(&write, &context, edit),
        replaces_expired: replaces_expired_entries(&context, &new, edit),
        read_fields,
        has_stable_rank: write.sent_ms.is_none() || op_id_has_timestamp(&write),
    };
    editor.apply(&mut new.root, &object);
    if let Some(renewal) = ttl_renewal_entry(old, &editor)
        && ResolvedDocument::from_document(&new).visible_value(&new.root).is_some()
    {
        new.root.insert(renewal);
    }
    version_set.set_document(new.into());
    if write.value.is_some() {
        check_document_size_limits(before, version_set, checks, edit)?;
    }
    Ok(coordinated)
}

/// Returns the fields that the client was shown, if the write may replace no others. Fails if the write
/// cannot be merged with what has happened since the client's read.
fn fields_shown_to_client(
    old: &Document,
    is_live: bool,
    context: &Context,
    kind: EditKind,
    new: &json::Object,
) -> Result<Option<FieldsReadByClient>, Rejection> {
    let writes_a_part = kind.writes_differences() || kind.is_patch();
    if writes_a_part && context.values_hash != 0 && (!is_live || was_recreated(old, context)) {
        return Err(Rejection::Overtaken);
    }
    let is_overwrite = context.is_empty() && kind != EditKind::PutIfFieldsMatch;
    if is_overwrite || !writes_a_part || kind == EditKind::ResolvingPatch {
        // These replace all that the context covers, so the client must have seen all of it.
        let replaces_unseen = context.is_partial && kind != EditKind::Renew;
        return if replaces_unseen { Err(Rejection::Overtaken) } else { Ok(None) };
    }
    let stored = ResolvedDocument::from_document(old);
    let read = known_fields::before_write(stored, context, kind, new);
    let passes = |read: &FieldsReadByClient| {
        let check = FieldCheck { stored, read, vector: &context.vector };
        if kind == EditKind::PutIfFieldsMatch && is_live {
            check.has_no_overlap(&old.root, PathHash::ROOT, new)
        } else {
            !(context.is_partial && check.writes_unseen(&old.root, PathHash::ROOT, new, kind))
        }
    };
    read.filter(passes).map(Some).ok_or(Rejection::Overtaken)
}

/// True if none of the fields that the client read is left, and the document has once ended. It is then most
/// likely another document under the same key.
fn was_recreated(document: &Document, context: &Context) -> bool {
    let is_expired =
        |entry: &FieldEntry| entry.content == FieldContent::Expired && !entry.is_ttl_renewal();
    !context.field_hashes.is_empty()
        && (document.deleted_at_ms != 0 || document.root.any_entry_matches(is_expired))
        && client_read_predates_expiry(context, document)
}

/// Returns the renewal entry to store with this write, if the document's expiry was set by a TTL renewal.
fn ttl_renewal_entry(old: &Document, editor: &Editor<'_>) -> Option<FieldEntry> {
    let is_in_force = |entry: &&FieldEntry| entry.is_ttl_renewal() && entry.expiry == editor.expiry;
    let current = old.root.entries.iter().find(is_in_force).cloned();
    let is_renewal = editor.kind == EditKind::Renew;
    current
        .or_else(|| is_renewal.then(|| FieldEntry::for_ttl_renewal(editor.origin, editor.expiry)))
}

/// Returns a copy of `old` without renewal entries, and with `expiry` on all live entries. Pass `None` if the
/// document has expired.
///
/// The most recently expired entries are kept for a while, without content. Dropping them would act as a
/// delete, which would override a renewal on the other side of a network partition.
fn with_expiry(old: &Document, expiry: Option<Expiry>, now_ms: u64) -> Document {
    let view = ResolvedDocument::from_document(old);
    let ended = view.expiry().filter(|_| expiry.is_none());
    let kept_ms = now_ms.saturating_sub(EXPIRED_RETENTION_MS)..=now_ms;
    let mut new = old.clone();
    new.root.entries.retain(|entry| !entry.is_ttl_renewal());
    new.root.update_entries_recursively(&|entries| {
        entries.retain_mut(|entry| {
            match (expiry, ended) {
                (Some(expiry), _) if view.is_live(entry) => {
                    entry.expiry = expiry;
                    return true;
                }
                (_, Some(_)) if !view.was_unexpired_at_last_write(entry) => return false,
                (_, Some(ended)) => entry.expiry = ended,
                (_, None) => {}
            }
            entry.content = FieldContent::Expired;
            kept_ms.contains(&entry.expiry.end_ms)
        });
    });
    new
}

/// True if a write also replaces expired entries. It keeps them only if the client read the document after
/// the expiry, and so never saw their values.
fn replaces_expired_entries(context: &Context, document: &Document, edit: EditOptions) -> bool {
    edit.kind == EditKind::Delete
        || context.is_empty()
        || client_read_predates_expiry(context, document)
}

/// True if the client read a live document, but none of the entries written since it last expired.
fn client_read_predates_expiry(context: &Context, document: &Document) -> bool {
    context.values_hash != 0
        && !document.root.any_entry_matches(|entry| {
            entry.content != FieldContent::Expired && context.vector.covers(entry.origin.dot)
        })
}

/// Rejects a new write that cannot be applied to the state `before`.
fn check_write_applicable(
    before: &VersionSet,
    write: &ClientPutOrDelete,
    checks: &WriteConstraints,
    edit: EditOptions,
) -> Result<(), Rejection> {
    if write.now_ms == 0 && before.can_expire() && write.value.is_some() {
        return Err(Rejection::Limit(Limit::ClocksCompared));
    }
    let is_live = before.live_values(write.now_ms).next().is_some();
    if edit.kind == EditKind::Renew {
        return is_live.then_some(()).ok_or(Rejection::NoValue);
    }
    // Let the `If-Match` check fail instead: after tombstone GC, the replica would wrongly seem to be behind.
    let is_unseen = |dot| !write.context.vector.covers(dot);
    if checks.precondition == Precondition::Match
        && (!is_live
            || before.document().is_some_and(|current| current.any_edit_dot_matches(is_unseen)))
    {
        return Ok(());
    }
    // Fields have no tombstones, so a coordinator cannot replace a value that it has not received.
    if write.context.values_hash != 0 && !before.vector.dominates(&write.context.vector) {
        return Err(Rejection::BehindContext);
    }
    Ok(())
}

/// Gives a write its dot, unless it is a retry. The new state has only the version vector and the
/// operation ids.
fn allocate_dot(
    local: Option<&VersionSet>,
    allocator: &mut DotAllocator,
    mut write: ClientPutOrDelete,
) -> ClientWriteOutcome {
    // The id of a backdated write is remembered under the time when it was sent.
    write.written_at_ms = write.written_at_ms.max(write.sent_ms.unwrap_or(0));
    let history = local.map(|local| VersionSet {
        vector: local.vector.clone(),
        recent_ops: local.recent_ops.clone(),
        ..VersionSet::new()
    });
    let (now_ms, op_id_clock_ms) = (write.now_ms, write.op_id_clock_ms());
    let mut coordinated = apply_client_write(history.as_ref(), allocator, write);
    if let ClientWriteOutcome::NewVersion { version_set, .. } = &mut coordinated
        && let Some((_, version)) = version_set.siblings.pop()
    {
        let recent = &mut version_set.recent_ops;
        let at_ms = recent.timestamp_for_superseded_ops(version.written_at_ms.max(now_ms), now_ms);
        recent.insert(superseded_op_entry(&version, at_ms));
        recent.flush_tail_and_evict_if_due(op_id_clock_ms);
    }
    coordinated
}

/// Returns the time for a write's entries. A time from a client's UUID is capped at the present: otherwise a
/// fast client clock would keep the retry of a later write from replacing these entries.
fn entry_timestamp_ms(write: &ClientPutOrDelete) -> u64 {
    if write.now_ms != 0 && matches!(OpIdParts::from_op_id(write.op.id), OpIdParts::UuidV7 { .. }) {
        write.written_at_ms.min(write.now_ms)
    } else {
        write.written_at_ms
    }
}

fn op_id_has_timestamp(write: &ClientPutOrDelete) -> bool {
    matches!(
        OpIdParts::from_op_id(write.op.id),
        OpIdParts::Sequenced { date_ms, .. } if date_ms == write.written_at_ms
    )
}

fn replaceable_entries<'a>(
    write: &ClientPutOrDelete,
    context: &'a Context,
    edit: EditOptions,
) -> ReplaceableEntries<'a> {
    if matches!(edit.kind, EditKind::BlindPut | EditKind::BlindPatch) {
        ReplaceableEntries::Nothing
    } else if !context.is_empty() || edit.kind == EditKind::PutIfFieldsMatch {
        ReplaceableEntries::InContext(&context.vector)
    } else if write.retry.must_keep_timestamp() {
        ReplaceableEntries::Earlier
    } else {
        ReplaceableEntries::All
    }
}

/// Returns the document's expiry after a write. `is_live` tells whether the document has a value before.
fn expiry_after_write(
    old: &Document,
    is_live: bool,
    write: &ClientPutOrDelete,
    edit: EditOptions,
) -> Expiry {
    let date_ms = write.written_at_ms;
    // A retry must not undo a later renewal. `PutAllFields` is exempt, as restores use it with old times.
    let yields = write.retry.must_keep_timestamp() && edit.kind != EditKind::PutAllFields;
    let has_no_ttl = !edit.sets_expiry && write.expires_at_ms.is_none();
    let never = |set_at_ms| Expiry { set_at_ms, ..Expiry::NO_EXPIRY };
    let least_ms = match ResolvedDocument::from_document(old).expiry() {
        // Override only the expiry that has passed, so that a concurrent renewal on another replica wins.
        Some(current) if !is_live && has_no_ttl && current.end_ms <= date_ms => {
            return never(current.set_at_ms.saturating_add(1));
        }
        Some(current) if !is_live => {
            current.end_ms.min(write.now_ms).max(current.set_at_ms.saturating_add(1))
        }
        Some(current) if !edit.sets_expiry || yields && date_ms < current.set_at_ms => {
            return current;
        }
        // The new expiry must win over the one that it replaces, regardless of clock skew.
        Some(current) => current.set_at_ms.saturating_add(1),
        // If another replica has the document, its expiry should win, unless set before the last delete.
        None if has_no_ttl => return never(old.deleted_at_ms.min(date_ms)),
        None => 0,
    };
    Expiry { set_at_ms: date_ms.max(least_ms), end_ms: write.expires_at_ms.unwrap_or(u64::MAX) }
}

/// Rejects a write that grows a document beyond a limit. Merges can leave a document above its limits, so a
/// write that does not grow it always passes.
fn check_document_size_limits(
    before: &VersionSet,
    after: &VersionSet,
    checks: &WriteConstraints,
    edit: EditOptions,
) -> Result<(), Rejection> {
    let [(old, old_text), (new, new_text)] = [before, after].map(|state| {
        let size = state.document().map(|document| DocumentSize::measure(&document.root));
        let text = state.siblings().find_map(|(_, version)| version.value.as_ref());
        (size.unwrap_or_default(), text.map_or(0, Bytes::len))
    });
    let text_max = edit.bytes_max as usize;
    for (had, has, max, unit, limit) in [
        (old.fields, new.fields, edit.fields_max, "fields", "document_fields"),
        (old_text, new_text, text_max, "bytes", "value_bytes_max"),
    ] {
        if has > max.max(had) {
            return Err(Rejection::Invalid(format!(
                "the document would have {has} {unit}, and the limit is {max} ({limit}), so remove \
                 fields first"
            )));
        }
    }
    if new.siblings_per_field > checks.siblings_max.max(old.siblings_per_field) {
        return Err(Rejection::TooManySiblings(old.siblings_per_field));
    }
    // Any write may resolve all conflicts, although it may have to keep and list each value.
    let history_max = HISTORY_MAX + HISTORY_PER_FIELD_MAX * new.fields + 2 * old.leaves;
    if new.history > history_max.max(old.history) {
        return Err(Rejection::Invalid(
            "too many writes were dated before the values that they replaced (limit \
             document_history), so check the client's clock, and write again with a new operation id"
                .into(),
        ));
    }
    // A document keeps only what has expired last, but backdated writes can all seem to expire together.
    let fields = json::FIELDS_MAX.min(new.fields + new.expired_fields);
    let keeps_too_much = new.expired > HISTORY_MAX + HISTORY_PER_FIELD_MAX * fields
        || new.expired_fields > MERGED_DOCUMENT_FIELDS_MAX;
    if keeps_too_much && new.entries > old.entries {
        return Err(Rejection::Invalid(
            "the document keeps too many expired values (limit document_expired), so delete it, or \
             put it without a context"
                .into(),
        ));
    }
    Ok(())
}
