//! Restores a key of an eventually consistent bucket from a backup.
//!
//! A restore is a compare-and-set at its coordinator. If the key is unchanged since the request's context was
//! read, all its values are replaced in one step, under new dots. The result is a state that ordinary writes
//! could have produced through merges, so no limit of the bucket applies, and replicas need no new rule.
//! Only the far higher [`RestoreLimits`] do, and the limits on what repeated writes leave behind.
//!
//! Two coordinators may both find the key unchanged. The operation id is therefore derived from the values
//! and the context: equal restores by different commands merge like the attempts of one write, instead of
//! doubling siblings or counts.

pub(super) mod payload;

use quorate_wire::{BucketInfo, ErrorBody, Limit, Mode, Restore, WriteRequest};
use xxhash_rust::xxh3::Xxh3;

pub use self::payload::{RestoreMethod, RestorePayload};
use super::{
    counter::{IncrementArgs, TtlWindowEnd, TtlWindowLifetime},
    document::{
        self,
        edit::{EditKind, EditOptions},
    },
    interface::{
        ReadBeforeWriteRule, WriteCoordinationRules, invalid_argument_error,
        invalid_for_bucket_error, parse_increment_amount,
    },
};
use crate::{
    json::ConflictTree,
    limits::RestoreLimits,
    versions::{
        causal_context::Context,
        dot::{Dot, OpId, short_request_hash},
        dot_allocation::{ClientPutOrDelete, ClientWriteOutcome, DotAllocator, apply_client_write},
        hlc_timestamp::HlcTimestamp,
        retry_status::RetryStatus,
        version_set::{RecentOp, Sibling, VersionSet},
        write_checks::{Precondition, Rejection, WriteConstraints},
    },
};

/// The clock skew, in milliseconds, up to which a write during a restore wins over the restored value.
pub const RESTORE_BACKDATE_MS: u64 = 60_000;

/// Identical restores share an operation id only within a period of this length. Otherwise a later restore of
/// a key that was deleted again could be dropped by a replica whose tombstone still lists the id.
const RESTORE_OP_ID_WINDOW_MS: u64 = 300_000;

pub(super) const RESTORE_RULES: WriteCoordinationRules = WriteCoordinationRules {
    pre_read: ReadBeforeWriteRule::Always,
    uses_first_attempt_time: true,
    ..WriteCoordinationRules::PUT
};

/// Write checks without any condition or limit, for the individual writes of a restore.
pub const NO_WRITE_CHECKS: WriteConstraints = WriteConstraints {
    precondition: Precondition::None,
    disk_low: false,
    siblings_max: usize::MAX,
    siblings_bytes_max: usize::MAX,
};

impl RestorePayload {
    /// Checks that the bucket's mode can hold the values of a request that was first sent at `issued_ms`.
    pub fn new(
        bucket: &BucketInfo,
        request: &WriteRequest,
        restore: &Restore,
        issued_ms: u64,
        retry: RetryStatus,
    ) -> Result<Self, ErrorBody> {
        if !restore.siblings.is_empty() && bucket.mode != Mode::Siblings {
            let why = "stores only one value per key, but this key has siblings";
            return Err(invalid_for_bucket_error(bucket, why).not_applied());
        }
        if !restore.conflicts.is_empty() && bucket.mode != Mode::Document {
            let why = "is not in document mode, so it cannot store conflicts";
            return Err(invalid_for_bucket_error(bucket, why).not_applied());
        }
        let limits = RestoreLimits::with_siblings_max(bucket.siblings_max);
        if restore.siblings.len() >= limits.siblings {
            let message = format!(
                "the key has more than {} siblings (limit restored_siblings), so raise the bucket's \
                 siblings_max",
                limits.siblings
            );
            return Err(invalid_argument_error(message).not_applied());
        }
        let restore_as = match bucket.mode {
            Mode::Siblings | Mode::Lww | Mode::Strong => RestoreMethod::Versions,
            Mode::Counter => RestoreMethod::Counter(IncrementArgs {
                amount: parse_increment_amount(request)?,
                lifetime: TtlWindowLifetime::Until(
                    request.expires_at_ms.map_or(TtlWindowEnd::NEVER_EXPIRES, TtlWindowEnd),
                ),
                bucket_ttl_ms: 0,
            }),
            Mode::Document => {
                RestoreMethod::Document(ConflictTree::new(&restore.conflicts, limits)?)
            }
        };
        let began_ms = restore.began_ms.unwrap_or(issued_ms).min(issued_ms);
        Ok(Self {
            restore_as,
            fields_max: limits.fields,
            siblings: restore.siblings.clone(),
            conflicts: restore.conflicts.clone(),
            write_time_ms: began_ms.saturating_sub(RESTORE_BACKDATE_MS),
            retry,
        })
    }

    /// Derives the operation id. `request_hash` covers the first value and the context.
    #[expect(clippy::missing_panics_doc, reason = "encoding into memory cannot fail")]
    pub fn derive_op_id(
        &self,
        request_hash: u64,
        expires_at_ms: Option<u64>,
        issued_ms: u64,
    ) -> OpId {
        let parts =
            (expires_at_ms, issued_ms / RESTORE_OP_ID_WINDOW_MS, &self.siblings, &self.conflicts);
        let mut hash = Xxh3::with_seed(request_hash);
        hash.update(&rmp_serde::to_vec(&parts).expect("writing to memory cannot fail"));
        // Clear the UUID version bits, so that the id is never parsed as containing a time.
        OpId { principal: 0, id: hash.digest128() & !(0xf << 76) }
    }

    /// True if an earlier attempt has been applied, and `local` still has exactly its values.
    pub fn is_already_restored(&self, local: &VersionSet, write: &ClientPutOrDelete) -> bool {
        if !self.retry.is_resent() || local.find_applied_op(write.op).is_none() {
            return false;
        }
        let others = self.siblings.iter().map(|other| (Some(&other.value), other.expires_at_ms));
        let mut expected: Vec<_> =
            others.chain([(write.value.as_ref(), write.expires_at_ms)]).collect();
        let live = local.live_values(write.now_ms);
        let mut stored: Vec<_> =
            live.map(|(_, stored)| (stored.value.as_ref(), stored.expires_at_ms)).collect();
        expected.sort_unstable();
        stored.sort_unstable();
        // Each pointer repeats the names of its ancestors, so all of them can be far larger than the record.
        let found = local.mode_behavior().conflicts(self.conflicts.keys().map(String::len).sum());
        stored == expected && found.omitted_fields == 0 && found.by_pointer == self.conflicts
    }

    /// Rejects the restore if the disk is full, or if the key has changed since its context was read.
    pub fn check_restore_preconditions(
        &self,
        local: Option<&VersionSet>,
        write: &ClientPutOrDelete,
        checks: &WriteConstraints,
    ) -> Result<(), Rejection> {
        if checks.disk_low {
            return Err(Rejection::Limit(Limit::DiskFull));
        }
        let further_writes = match &self.restore_as {
            RestoreMethod::Document(conflicts) => conflicts.layer_count(),
            RestoreMethod::Versions | RestoreMethod::Counter(_) => self.siblings.len(),
        } as u64;
        // The context has seen this restore on another replica. Its values would be both live and superseded.
        let is_further_write = |seen: &OpId| {
            seen.principal == write.op.principal
                && (1..=further_writes.into()).contains(&(seen.id ^ write.op.id))
        };
        if write.context.seen_ops.iter().any(is_further_write) {
            return Err(Rejection::PreconditionFailed);
        }
        let Some(local) = local else { return Ok(()) };
        let seen = &write.context.vector;
        let is_changed = if seen.is_empty() || local.mode_behavior().has_derived_version_vector() {
            !seen.dominates(&local.vector)
        } else {
            local.mode_behavior().any_live_dot_matches(local, &|dot| !seen.covers(dot))
        };
        let is_superseded = |n| local.recent_ops.contains(nth_value_op_id(write.op, n).hash());
        if is_changed
            || local.find_applied_op(write.op).is_some()
            || (1..=further_writes).any(is_superseded)
        {
            return Err(Rejection::PreconditionFailed);
        }
        Ok(())
    }

    /// Replaces the versions of a key in a bucket with siblings, or in which the last write wins.
    pub fn restore_versions(
        &self,
        local: Option<&VersionSet>,
        allocator: &mut DotAllocator,
        mut write: ClientPutOrDelete,
    ) -> ClientWriteOutcome {
        write.timestamp = write
            .timestamp
            .map(|timestamp| timestamp.min(HlcTimestamp::from_unix_ms(self.write_time_ms)));
        write.written_at_ms = write.written_at_ms.max(write.now_ms);
        let mut coordinated = apply_client_write(local, allocator, write.clone());
        if let ClientWriteOutcome::NewVersion { dot, version_set, .. } = &mut coordinated {
            for (n, other) in (1..).zip(&self.siblings) {
                let sibling = Sibling {
                    value: Some(other.value.clone()),
                    content_type: other.content_type.clone(),
                    op: nth_value_op_id(write.op, n),
                    request_hash: write.request_hash,
                    written_at_ms: write.written_at_ms,
                    expires_at_ms: other.expires_at_ms,
                    renewed_at_ms: 0,
                };
                version_set.add(Dot { n: dot.n + n, ..*dot }, sibling);
            }
        }
        coordinated
    }

    /// Restores a document, and adds its `conflicts` with older times, so that the same values win.
    pub fn restore_document(
        &self,
        local: Option<&VersionSet>,
        allocator: &mut DotAllocator,
        write: &ClientPutOrDelete,
        conflicts: &ConflictTree,
    ) -> Result<ClientWriteOutcome, Rejection> {
        let edit = EditOptions {
            kind: if write.context.is_empty() {
                EditKind::BlindPut
            } else {
                EditKind::PutAllFields
            },
            sets_expiry: true,
            removes_without_context: false,
            bytes_max: u32::MAX,
            fields_max: self.fields_max,
        };
        let put = ClientPutOrDelete {
            written_at_ms: self.write_time_ms,
            retry: RetryStatus::No,
            ..write.clone()
        };
        let mut coordinated =
            document::write::apply(local, allocator, put, &NO_WRITE_CHECKS, edit)?;
        if let ClientWriteOutcome::NewVersion { dot, version_set, .. } = &mut coordinated {
            let issued_ms = self.write_time_ms.max(write.now_ms);
            let at_ms =
                version_set.recent_ops.timestamp_for_superseded_ops(issued_ms, write.now_ms);
            // If there are too many ids to keep, the restore's own must stay, so that a retry is recognised.
            let at_ms = at_ms.saturating_sub(1);
            let request_hash = short_request_hash(write.request_hash);
            let layers = (1..=conflicts.layer_count() as u64).map(|n| {
                let op = RecentOp { op: nth_value_op_id(write.op, n).hash(), request_hash, at_ms };
                (op, self.write_time_ms.saturating_sub(n))
            });
            version_set.add_restored_conflicts(*dot, conflicts, &layers.collect::<Vec<_>>());
            version_set.recent_ops.flush_tail_and_evict_if_due(write.op_id_clock_ms());
        }
        Ok(coordinated)
    }
}

/// Returns a copy of a counter without the increments that `context` has seen.
pub fn without_seen_increments(
    local: &VersionSet,
    context: &Context,
) -> Result<VersionSet, Rejection> {
    let mut counter = local.counter().cloned().unwrap_or_default();
    if let Some(seen) = &context.counter {
        counter.delete(seen).map_err(|_| Rejection::PreconditionFailed)?;
    }
    Ok(VersionSet::from_counter(counter))
}

/// Returns the operation id of a restore's value with this index.
fn nth_value_op_id(first: OpId, n: u64) -> OpId {
    OpId { id: first.id ^ u128::from(n), ..first }
}
