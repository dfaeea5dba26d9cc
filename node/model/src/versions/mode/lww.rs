//! The mode in which the last write wins: only the version with the highest (timestamp, dot) is kept.
//!
//! Each write gets a timestamp (`HlcTimestamp`) above everything that it has seen. So if a state's version
//! vector covers a dot, the state's timestamp is at least that dot's. The state with the greater version
//! vector is therefore the later one in this mode too, and version vectors never decide between
//! concurrent writes.

use std::{cmp::Ordering, mem};

use quorate_wire::{BucketInfo, ErrorBody, UpdateKind, WriteRequest};

use super::interface::{
    BucketRules, ReadBeforeWriteRule, RecordModeBehavior, ReplicationProtocol, RetryHandling,
    TtlStartPoint, WriteCoordinationRules, WriteEffect, invalid_for_bucket_error,
    unsupported_update_error,
};
use crate::versions::{
    dot::Dot,
    dot_allocation::{ClientPutOrDelete, ClientWriteOutcome, DotAllocator, apply_client_write},
    hlc_timestamp::HlcTimestamp,
    version_set::{ModeState, Sibling, SupersededOps, VersionSet, superseded_op_entry},
    write_checks::{Rejection, WriteConstraints},
};

pub(super) const BUCKET_RULES: BucketRules = BucketRules {
    protocol: ReplicationProtocol::Eventual(write_effect_for_request),
    retries: RetryHandling::Merged,
    ttl_start: TtlStartPoint::FirstAttempt,
    uses_timestamps: true,
    has_version_numbers: false,
    supports_renewals: false,
    supports_blind_deletes: true,
    supports_indexes: Ok(()),
};

/// Reading a majority first lets a write take a timestamp above all earlier writes, despite clock skew.
pub(super) const OVERWRITE_RULES: WriteCoordinationRules = WriteCoordinationRules {
    pre_read: ReadBeforeWriteRule::IfStrictMajority,
    ..WriteCoordinationRules::PUT
};

/// Apart from its merge, a last-write-wins record follows the default rules.
pub(super) struct Lww;

impl RecordModeBehavior for Lww {}

#[expect(clippy::wildcard_enum_match_arm, reason = "all other updates are rejected")]
fn write_effect_for_request(
    bucket: &BucketInfo,
    request: &WriteRequest,
) -> Result<WriteEffect, ErrorBody> {
    match request.update {
        UpdateKind::Set | UpdateKind::Add => Ok(WriteEffect::Overwrite),
        UpdateKind::Renew => Err(invalid_for_bucket_error(
            bucket,
            "is last-write-wins and does not support ttl renewals: put the value again with a ttl",
        )),
        other => Err(unsupported_update_error(bucket, other)),
    }
}

/// Applies a put or delete to `local`, the merged state of its key.
pub fn put(
    local: Option<&VersionSet>,
    allocator: &mut DotAllocator,
    write: ClientPutOrDelete,
    checks: &WriteConstraints,
) -> Result<ClientWriteOutcome, Rejection> {
    checks.check_disk_and_precondition(local, &write)?;
    Ok(apply_client_write(local, allocator, write))
}

impl ClientPutOrDelete {
    /// True if reapplying this write is harmless, because its timestamp is no later than its first attempt's.
    pub(in crate::versions) fn is_safe_to_reapply(&self) -> bool {
        self.retry.must_keep_timestamp()
            && self.timestamp.is_some_and(|at| Some(at.unix_ms()) <= self.sent_ms)
    }

    /// Returns the last-write-wins timestamp to store for this write; `None` in other modes.
    ///
    /// It is raised above every version that the client has read. A first attempt is also raised above the
    /// local version. A retry is not, or it could replace a version that superseded its first attempt.
    pub(in crate::versions) fn effective_timestamp(
        &self,
        local: &VersionSet,
    ) -> Option<HlcTimestamp> {
        let own = self.timestamp?;
        let before = if self.retry.must_keep_timestamp() {
            self.context.timestamp
        } else {
            local.ordering_timestamp().max(self.context.timestamp)
        };
        let least = before.map(HlcTimestamp::next);
        least.max(Some(own))
    }
}

/// Returns a version's rank: its timestamp, then its dot. The version with the greatest rank wins.
const fn lww_rank_of_version(timestamp: HlcTimestamp, dot: Dot) -> (HlcTimestamp, Dot) {
    (timestamp, dot)
}

impl VersionSet {
    /// Returns the rank of the only version, or `None` if there is no version.
    fn current_lww_rank(&self) -> Option<(HlcTimestamp, Dot)> {
        let (dot, _) = self.siblings.first()?;
        Some(lww_rank_of_version(self.ordering_timestamp()?, *dot))
    }

    /// Adds a version under a new dot, and keeps the version with the greatest rank. The new version loses
    /// if it is the late retry of a write that has been replaced.
    pub(in crate::versions) fn add_lww_version(
        &mut self,
        dot: Dot,
        sibling: Sibling,
        timestamp: HlcTimestamp,
    ) {
        let issued_ms = sibling.written_at_ms;
        self.vector.insert(dot);
        let mut losers = vec![(dot, sibling)];
        if Some(lww_rank_of_version(timestamp, dot)) > self.current_lww_rank() {
            self.mode = ModeState::Lww { timestamp };
            mem::swap(&mut self.siblings, &mut losers);
        }
        for (_, loser) in &losers {
            self.recent_ops.insert(superseded_op_entry(loser, issued_ms));
        }
        self.remove_winner_from_superseded();
        self.recent_ops.flush_tail_and_evict_if_due(self.last_write_ms());
    }

    pub(super) fn merge_lww(&mut self, other: &Self) -> bool {
        let mut changed = self.merge_vectors_and_op_ids(other, Self::keep_latest);
        changed |= self.remove_winner_from_superseded();
        changed |= self.merge_dedup_horizon(other);
        changed
    }

    /// Keeps the version with the greater rank, and adds the other one to `superseded`. Returns true if this
    /// version set's version changed.
    fn keep_latest(&mut self, other: &Self, superseded: &mut SupersededOps) -> bool {
        let lost = |(_, loser): &(Dot, Sibling)| superseded_op_entry(loser, loser.written_at_ms);
        match self.current_lww_rank().cmp(&other.current_lww_rank()) {
            Ordering::Less => {
                superseded.extend(self.siblings.iter().map(lost));
                self.siblings.clone_from(&other.siblings);
                self.mode = other.mode.clone();
                true
            }
            Ordering::Equal => {
                // Both replicas have the same version. Drop its value if the other replica has expired it.
                let is_expired = other.siblings().any(|(_, theirs)| theirs.is_expiry_tombstone());
                is_expired && self.siblings.iter_mut().any(|(_, ours)| ours.value.take().is_some())
            }
            Ordering::Greater => {
                superseded.extend(other.siblings.iter().map(lost));
                false
            }
        }
    }

    /// Removes the live version's operation from the list of superseded operations; true if it was listed. It
    /// is listed if a retried write created two versions, and the second one is the last write.
    fn remove_winner_from_superseded(&mut self) -> bool {
        let live = self.siblings.first().map(|(_, live)| live.op.hash());
        live.is_some_and(|op| self.recent_ops.remove(op))
    }
}
