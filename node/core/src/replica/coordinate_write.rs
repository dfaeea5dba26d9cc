//! The local step of coordinating a write.
//!
//! Any state read from other replicas is merged first. The write is then applied according to the
//! bucket's mode, and the result becomes the key's latest state.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use quorate_wire::Limit;
use smallvec::SmallVec;

use super::{
    Replica,
    key_job::{ActiveKey, AwaitedStoreWrite, ClientWriteJob, JobRequester, JobResult, Rejection},
    local_record::{LocalRecord, StoredRecord, encode_as_local_record},
    record_location::Location,
    size_limit::check_record_size,
};
use crate::{
    model::versions::{
        ClientPutOrDelete, ClientWriteOutcome, MergeOutcome, OpId, RemoteMergeError, VersionSet,
        WriteConstraints,
        counter::{IncrementAckState, IncrementArgs},
        merge_given_actor_reason, merge_remote_state,
        mode::{
            WriteEffect,
            backup_restore::{self, RestoreMethod, RestorePayload},
            document, lww, or_set, siblings,
        },
    },
    storage::format,
};

impl Replica {
    pub(super) fn run_client_write_job(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        intent: ClientWriteJob,
    ) -> AwaitedStoreWrite {
        match self.try_apply_client_write(entry, location, intent) {
            Ok((result, waits)) => {
                self.job_results.push_back((caller, location.clone(), result));
                waits
            }
            Err(rejection) => {
                self.reject_job(caller, location.clone(), rejection);
                AwaitedStoreWrite::No
            }
        }
    }

    fn try_apply_client_write(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        mut intent: ClientWriteJob,
    ) -> Result<(JobResult, AwaitedStoreWrite), Rejection> {
        if location.is_hint() {
            let gc_epoch = self.gc_epoch(location.key.token);
            self.counters.merge_last_delivered_hint(location, gc_epoch, &mut intent);
        }
        let suspect =
            entry.latest.may_lack_writes() && !self.corruptions.is_unrecoverable(&location.key);
        let merged = match (&entry.latest, &intent.base) {
            (LocalRecord::Unreadable, None) if suspect => return Err(Rejection::Unreadable),
            (latest, Some(base)) => {
                let received =
                    self.merge_received_state(location, latest.version_set(), base.clone())?;
                // If the key is absent here and the other replicas' state is empty too, the key stays
                // absent.
                let is_absent = received.version_set.version_vector().is_empty();
                (!is_absent).then_some((Cow::Owned(received.version_set), received.changed))
            }
            (latest, None) => latest.version_set().map(|local| (Cow::Borrowed(local), false)),
        };
        let mut changed = merged.as_ref().is_some_and(|(_, changed)| *changed);
        let local = merged.map(|(version_set, _)| version_set);
        let seen = local.as_deref();
        let write = &intent.write;
        let rules = intent.effect.coordination_rules();
        let replaces = rules.replaces_context;
        let is_known = seen.is_some_and(|local| local.find_applied_op(write.op).is_some());
        let retry = (is_known && replaces).then(|| write.clone());
        let mut op_ids = SmallVec::<[OpId; 2]>::new();
        if replaces {
            op_ids.extend_from_slice(&write.context.seen_ops);
        }
        op_ids.push(write.op);
        let counted_at_ms = rules.counts_changes.then_some(write.now_ms);
        let allows_delta = seen.is_some_and(|before| intent.may_replicate_as_delta_of(before));
        let (bytes_max, now_ms) = (intent.record_bytes_max(), write.now_ms);
        match self.apply_write_by_mode(location, seen, intent)? {
            ClientWriteOutcome::NewVersion { dot, version_set, rule } => {
                let mode = version_set.mode_behavior();
                let count =
                    counted_at_ms.and_then(|now_ms| mode.count_changed_fields(seen, now_ms));
                let new = encode_as_local_record(&location.key, version_set, suspect);
                let LocalRecord::Present(stored) = &new else { unreachable!("just encoded") };
                // A rejected increment has never left this node, so it needs no tracking.
                let untracked = IncrementAckState::Acknowledged;
                check_record_size(&location.key, seen, stored, bytes_max, now_ms)
                    .inspect_err(|_| self.counters.record_ack_state(dot, untracked))?;
                // A fallback sends no delta, because the owners are unlikely to have the state that it builds
                // on.
                let before = seen.filter(|_| !location.is_hint());
                let delta = before
                    .filter(|_| allows_delta)
                    .and_then(|before| encode_delta_if_smaller(location, stored, before, &op_ids));
                let result = JobResult::Coordinated {
                    dot: Some(dot),
                    changes: count,
                    rule,
                    stored: Arc::clone(stored),
                    delta,
                };
                entry.latest = new;
                Ok((result, AwaitedStoreWrite::ForNextWrite))
            }
            ClientWriteOutcome::AlreadyApplied => {
                let mut known = local.expect("the key knows the operation").into_owned();
                if let Some(retry) = retry {
                    let issued_ms = retry.written_at_ms;
                    changed |=
                        known.record_replaced_ops(retry.op, &retry.context, issued_ms, now_ms);
                }
                if changed {
                    entry.latest = encode_as_local_record(&location.key, known, suspect);
                }
                let LocalRecord::Present(stored) = &entry.latest else {
                    unreachable!("the operation was found in it")
                };
                let result = JobResult::Coordinated {
                    dot: None,
                    rule: None,
                    stored: Arc::clone(stored),
                    delta: None,
                    changes: None,
                };
                let waits = if changed {
                    AwaitedStoreWrite::ForNextWrite
                } else {
                    AwaitedStoreWrite::ForPendingWrites
                };
                Ok((result, waits))
            }
            ClientWriteOutcome::OpIdReused => Err(Rejection::OpIdReused),
            ClientWriteOutcome::TooOld => Err(Rejection::TooOld),
            ClientWriteOutcome::LeaseExhausted => Err(Rejection::Limit(Limit::EpochLease)),
        }
    }

    /// Applies a write under its bucket's mode. `local` is the key's merged state, or `None` if it is absent.
    fn apply_write_by_mode(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        intent: ClientWriteJob,
    ) -> Result<ClientWriteOutcome, Rejection> {
        let write = intent.write;
        let checks = &intent.checks;
        let allocator = &mut self.dot_allocator;
        let (op, request_hash) = (write.op, write.request_hash);
        let at_ms = write.written_at_ms.max(write.now_ms);
        let mut outcome = match intent.effect {
            WriteEffect::AddSibling => siblings::put(local, allocator, write, checks),
            WriteEffect::UpdateSiblings => {
                siblings::ttl_renewal::put_keeping_expiry(local, allocator, write, checks)
            }
            WriteEffect::Renew => siblings::ttl_renewal::renew(local, allocator, write, checks),
            WriteEffect::AddSetMember => or_set::add(local, allocator, write, checks),
            WriteEffect::Overwrite => lww::put(local, allocator, write, checks),
            WriteEffect::EditDocument(edit) => {
                document::write::apply(local, allocator, write, checks, edit)
            }
            WriteEffect::Increment(increment) => {
                self.apply_counter_write(location, local, &write, checks, Some(increment))
            }
            WriteEffect::DeleteCounter => {
                self.apply_counter_write(location, local, &write, checks, None)
            }
            WriteEffect::Restore(payload) => {
                self.restore_from_backup(location, local, write, checks, &payload)
            }
        }?;
        if intent.remembers_retry
            && let ClientWriteOutcome::NewVersion { version_set, .. } = &mut outcome
        {
            version_set.record_write_as_retry(op, request_hash, at_ms);
        }
        Ok(outcome)
    }

    fn apply_counter_write(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        write: &ClientPutOrDelete,
        checks: &WriteConstraints,
        increment: Option<IncrementArgs>,
    ) -> Result<ClientWriteOutcome, Rejection> {
        checks.check_disk_and_precondition(local, write)?;
        let gc_epoch = self.gc_epoch(location.key.token);
        self.counters.apply_increment_or_delete(
            &mut self.dot_allocator,
            location,
            gc_epoch,
            local,
            write,
            increment,
        )
    }

    /// Merges a received state into the local one. Merging into a counter's hint never starts a new actor,
    /// because a fallback tracks its last dot in memory instead (see `fallback_counter_shards`).
    pub(super) fn merge_received_state(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        incoming: VersionSet,
    ) -> Result<MergeOutcome, RemoteMergeError> {
        if location.is_hint() && incoming.counter().is_some() {
            return merge_given_actor_reason(None, local, incoming, &mut self.dot_allocator);
        }
        merge_remote_state(local, incoming, &mut self.dot_allocator)
    }

    /// Replaces all values of a key with those from a backup.
    fn restore_from_backup(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        mut write: ClientPutOrDelete,
        checks: &WriteConstraints,
        payload: &RestorePayload,
    ) -> Result<ClientWriteOutcome, Rejection> {
        if local.is_some_and(|local| payload.is_already_restored(local, &write)) {
            return Ok(ClientWriteOutcome::AlreadyApplied);
        }
        payload.check_restore_preconditions(local, &write, checks)?;
        // The key is unchanged, so it cannot have applied and forgotten an earlier attempt.
        write.sent_ms = None;
        match &payload.restore_as {
            RestoreMethod::Versions => {
                Ok(payload.restore_versions(local, &mut self.dot_allocator, write))
            }
            RestoreMethod::Document(layers) => {
                payload.restore_document(local, &mut self.dot_allocator, &write, layers)
            }
            RestoreMethod::Counter(increment) => {
                let cleared = local
                    .map(|local| backup_restore::without_seen_increments(local, &write.context))
                    .transpose()?;
                self.apply_counter_write(
                    location,
                    cleared.as_ref(),
                    &write,
                    &backup_restore::NO_WRITE_CHECKS,
                    Some(*increment),
                )
            }
        }
    }
}

/// Encodes the change from `before` to `stored`. Returns `None` if the full record should be sent instead.
fn encode_delta_if_smaller(
    location: &Location,
    stored: &StoredRecord,
    before: &VersionSet,
    op_ids: &[OpId],
) -> Option<Bytes> {
    let version_set = &stored.record.version_set;
    if !format::may_benefit_from_delta(version_set, before, stored.bytes.len()) {
        return None;
    }
    let mut delta = version_set.delta_since(before, op_ids);
    delta.partial.omit_unchanged_fields(before);
    format::encode_delta(&location.key, delta, stored.bytes.len())
}
