//! The coordinator's local write, which creates the version that it then sends to the other replicas.
//!
//! 1. **Merge the base.** If the coordinator has read the key from other replicas, their state is merged with
//!    the local record. The result is the *base*, the state that the write builds on.
//! 2. **Apply** the write to the base, according to the bucket's mode. This creates a new version, unless the
//!    write is a retry that the base already contains.
//! 3. **Store** the result as the key's latest state, which the replica then writes to disk.
//!
//! The key's record changes only at the end of step 3, so a rejected write leaves it as it was.

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::{
    format_gate::COUNTER_WINDOW_TTL,
    storage::format,
    versions::{
        ClientPutOrDelete, ClientWriteOutcome, Dot, MergeOutcome, NewActorReason, OpId,
        RemoteMergeError, StrandedOps, VersionSet, WriteConstraints,
        counter::{IncrementAckState, IncrementArgs},
        merge_given_actor_reason, merge_remote_state,
        mode::{
            WriteEffect,
            backup_restore::{self, RestoreMethod, RestorePayload},
            document, lww, or_set, siblings,
        },
    },
};
use quorate_wire::Limit;
use smallvec::SmallVec;

use super::{
    Replica,
    key_job::{
        ActiveKey, AwaitedStoreWrite, ClientWriteJob, Finding, JobRequester, JobResult, Rejection,
    },
    local_record::{LocalRecord, StoredRecord, encode_as_local_record},
    record_location::Location,
    size_limit::check_record_size,
};

/// The state that a write builds on.
struct Base {
    state: BaseState,
    /// True if corruption may have cost the local record some writes. The new record inherits this mark.
    is_suspect: bool,
}

#[expect(
    clippy::large_enum_variant,
    reason = "lives only on the stack, and a box would cost an allocation"
)]
enum BaseState {
    /// No other replica was read, so the base is the local record.
    Local,
    /// The local record, merged with the state of other replicas.
    Merged(MergeOutcome),
    /// Other replicas were read, but neither they nor this node have seen a write to the key.
    Absent,
}

impl Base {
    /// Returns the base's state, or `None` if the key is absent. `latest` is the local record.
    fn version_set<'a>(&'a self, latest: &'a LocalRecord) -> Option<&'a VersionSet> {
        match &self.state {
            BaseState::Local => latest.version_set(),
            BaseState::Merged(merged) => Some(&merged.version_set),
            BaseState::Absent => None,
        }
    }
}

/// A write that was applied to its base, but is not stored yet.
enum AppliedWrite {
    New(NewVersion),
    /// The base already contains the write. Holds the write if it replaces the versions in its context.
    Retry(Option<ClientPutOrDelete>),
}

struct NewVersion {
    dot: Dot,
    /// The key's state with the new version.
    version_set: VersionSet,
    /// Why the node took a new actor for this write. `None` if it kept its previous one.
    rule: Option<NewActorReason>,
    /// For a document patch: the number of top-level fields added or removed.
    changes: Option<i64>,
    /// The operations that a delta must list. `None` if the write must be replicated as a full record.
    delta_op_ids: Option<SmallVec<OpId, 2>>,
    /// True if the other replicas can use an `Overwrite`.
    allows_overwrite: bool,
    /// The limit on the size of the record, in which values that have expired by `now_ms` do not count.
    bytes_max: usize,
    now_ms: u64,
}

impl Replica {
    pub(super) fn run_client_write_job(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        intent: Box<ClientWriteJob>,
    ) -> AwaitedStoreWrite {
        // Each write that the disk rejects retires this node's actors, but still reaches other replicas.
        // A counter would gain a subtotal every time, until it is full. Even a retry that was already
        // applied can add one, when its base is merged.
        if self.is_disk_full
            && matches!(intent.effect, WriteEffect::Increment(_) | WriteEffect::DeleteCounter)
        {
            self.probe_full_disk(io_ids);
            self.reject_job_over_limit(caller, location.clone(), Limit::DiskFull);
            return AwaitedStoreWrite::No;
        }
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
        mut intent: Box<ClientWriteJob>,
    ) -> Result<(JobResult, AwaitedStoreWrite), Rejection> {
        let base = self.merge_base(location, &entry.latest, &mut intent)?;
        match self.apply_write(location, base.version_set(&entry.latest), intent)? {
            AppliedWrite::New(new) => self.store_new_version(entry, location, &base, new),
            AppliedWrite::Retry(write) => Ok(store_retry(entry, location, base, write)),
        }
    }

    /// Step 1: merges the state that was read from other replicas, if any, with the local record `latest`.
    fn merge_base(
        &mut self,
        location: &Location,
        latest: &LocalRecord,
        intent: &mut ClientWriteJob,
    ) -> Result<Base, Rejection> {
        if location.is_hint() {
            let gc_epoch = self.gc_epoch(location.key.token);
            self.counters.merge_last_delivered_hint(location, gc_epoch, intent);
        }
        let is_suspect = latest.may_lack_writes() && !self.copies.may_skip_recovery(&location.key);
        let state = match intent.base.take() {
            None if is_suspect && matches!(latest, LocalRecord::Unreadable) => {
                return Err(Rejection::Unreadable);
            }
            None => BaseState::Local,
            Some(remote) => {
                let merged = self.merge_received_state(location, latest.version_set(), remote)?;
                if merged.version_set.version_vector().is_empty() {
                    BaseState::Absent
                } else {
                    BaseState::Merged(merged)
                }
            }
        };
        Ok(Base { state, is_suspect })
    }

    /// Step 2: applies the write to the base. `before` is the base's state, or `None` if the key is absent.
    fn apply_write(
        &mut self,
        location: &Location,
        before: Option<&VersionSet>,
        intent: Box<ClientWriteJob>,
    ) -> Result<AppliedWrite, Rejection> {
        // The mode consumes the write, so first take from it what step 3 needs.
        let write = &intent.write;
        let rules = intent.effect.coordination_rules();
        let is_retry = before.is_some_and(|before| before.find_applied_op(write.op).is_some());
        let retry = (is_retry && rules.replaces_context).then(|| write.clone());
        // A fallback sends no delta, because the owners are unlikely to have the state that it builds on.
        let allows_delta = !location.is_hint()
            && before.is_some_and(|before| intent.may_replicate_as_delta_of(before));
        let delta_op_ids = allows_delta.then(|| op_ids_for_delta(write, rules.replaces_context));
        let (bytes_max, now_ms) = (intent.record_bytes_max(), write.now_ms);
        let is_resent = intent.is_resent;
        let allows_overwrite = intent.allows_overwrite && !location.is_hint();
        let watermark_ms = self.watermark.at_ms.unwrap_or(write.watermark_ms);

        match self.apply_write_by_mode(location, before, intent)? {
            ClientWriteOutcome::NewVersion { dot, version_set, rule } => {
                self.watermark.has_applied_retry |= is_resent;
                let stranded = StrandedOps { watermark_ms, writers: &self.counters.writers };
                if before
                    .is_some_and(|before| version_set.has_evicted_stranded_op(before, stranded))
                {
                    self.watermark.early_evictions += 1;
                }
                let changes = if rules.counts_changes {
                    version_set.mode_behavior().count_changed_fields(before, now_ms)
                } else {
                    None
                };
                Ok(AppliedWrite::New(NewVersion {
                    dot,
                    version_set,
                    rule,
                    changes,
                    delta_op_ids,
                    allows_overwrite,
                    bytes_max,
                    now_ms,
                }))
            }
            ClientWriteOutcome::AlreadyApplied => Ok(AppliedWrite::Retry(retry)),
            ClientWriteOutcome::OpIdReused => Err(Rejection::OpIdReused),
            ClientWriteOutcome::TooOld => Err(Rejection::TooOld),
            ClientWriteOutcome::LeaseExhausted => Err(Rejection::Limit(Limit::EpochLease)),
        }
    }

    /// Step 3: encodes the new state and makes it the key's latest, unless the record is too large.
    fn store_new_version(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        base: &Base,
        new: NewVersion,
    ) -> Result<(JobResult, AwaitedStoreWrite), Rejection> {
        let before = base.version_set(&entry.latest);
        let record = encode_as_local_record(&location.key, new.version_set, base.is_suspect);
        let LocalRecord::Present(stored) = &record else { unreachable!("just encoded") };
        // A rejected increment has never left this node, so it needs no tracking.
        let untracked = IncrementAckState::Acknowledged;
        check_record_size(&location.key, before, stored, new.bytes_max, new.now_ms)
            .inspect_err(|_| self.counters.record_ack_state(new.dot, untracked))?;
        let old = entry.latest.stored().filter(|_| new.allows_overwrite);
        let overwrite = old.and_then(|old| self.overwrite_if_exact(&location.key, old, stored));
        // A replica needs its record to apply a delta. That read costs more than sending a few operation ids.
        let delta = before
            .filter(|before| overwrite.is_none() || keeps_value_of(stored, before))
            .zip(new.delta_op_ids.as_deref())
            .and_then(|(before, op_ids)| encode_delta_if_smaller(location, stored, before, op_ids));
        let result = JobResult::Coordinated {
            dot: Some(new.dot),
            changes: new.changes,
            rule: new.rule,
            stored: Arc::clone(stored),
            overwrite: overwrite.filter(|_| delta.is_none()),
            delta,
        };
        entry.latest = record;
        Ok((result, AwaitedStoreWrite::ForNextWrite))
    }

    /// Applies a write under its bucket's mode. `local` is the key's merged state, or `None` if it is absent.
    fn apply_write_by_mode(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        intent: Box<ClientWriteJob>,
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
            WriteEffect::Increment(mut increment) => {
                if !COUNTER_WINDOW_TTL.is_enabled_at_version(intent.cluster_version) {
                    increment.bucket_ttl_ms = 0;
                }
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
    /// because a fallback tracks its last dot in memory instead (see `fallback_counter_subtotals`).
    pub(super) fn merge_received_state(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        incoming: VersionSet,
    ) -> Result<MergeOutcome, RemoteMergeError> {
        let horizon_ms =
            incoming.dedup_horizon_ms().max(local.map_or(0, VersionSet::dedup_horizon_ms));
        let merged = if location.is_hint() && incoming.counter().is_some() {
            merge_given_actor_reason(None, local, incoming, &mut self.dot_allocator)
        } else {
            merge_remote_state(local, incoming, &mut self.dot_allocator)
        }?;
        self.findings.extend(merged.reused_dot.map(|_| (location.key.clone(), Finding::ReusedDot)));
        let watermark_ms = self.watermark.at_ms.unwrap_or(u64::MAX);
        let stranded = StrandedOps { watermark_ms, ..StrandedOps::NONE };
        if merged.version_set.has_raised_horizon_over_stranded_op(horizon_ms, stranded) {
            self.watermark.early_evictions += 1;
        }
        Ok(merged)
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
            RestoreMethod::Document(conflicts) => {
                payload.restore_document(local, &mut self.dot_allocator, &write, conflicts)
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

/// Step 3 for a retry. There is no new version, so the base is stored only if it adds to the local record.
fn store_retry(
    entry: &mut ActiveKey,
    location: &Location,
    base: Base,
    write: Option<ClientPutOrDelete>,
) -> (JobResult, AwaitedStoreWrite) {
    let (mut state, mut changed) = if let BaseState::Merged(merged) = base.state {
        (merged.version_set, merged.changed)
    } else {
        (entry.latest.version_set().expect("the key knows the operation").clone(), false)
    };
    if let Some(write) = write {
        changed |= state.record_replaced_ops(&write);
    }
    let waits = if changed {
        entry.latest = encode_as_local_record(&location.key, state, base.is_suspect);
        AwaitedStoreWrite::ForNextWrite
    } else {
        AwaitedStoreWrite::ForPendingWrites
    };
    let LocalRecord::Present(stored) = &entry.latest else {
        unreachable!("the operation was found in it")
    };
    let stored = Arc::clone(stored);
    let (delta, overwrite) = (None, None);
    (
        JobResult::Coordinated { dot: None, rule: None, stored, delta, overwrite, changes: None },
        waits,
    )
}

/// Returns the operations that a write adds to a record: those that it replaces, and its own.
fn op_ids_for_delta(write: &ClientPutOrDelete, replaces_context: bool) -> SmallVec<OpId, 2> {
    let mut op_ids = SmallVec::new();
    if replaces_context {
        op_ids.extend(&write.context.seen_ops);
    }
    op_ids.push(write.op);
    op_ids
}

/// True if `stored` still has a value that `before` had, and that a delta would omit.
fn keeps_value_of(stored: &StoredRecord, before: &VersionSet) -> bool {
    let mut siblings = stored.record.version_set.siblings();
    siblings.any(|(dot, sibling)| sibling.value.is_some() && before.version_vector().covers(dot))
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
