//! Version vectors with siblings: the default mode keeps all concurrent versions (Dynamo, section 4.4).
//!
//! Each version has a unique *dot*, which consists of its coordinator and a counter. A replica's
//! [`VersionSet`] holds the current versions of a key, and a version vector that covers every dot that the
//! replica has seen. If a replica has seen a version but no longer holds it, a later write has superseded
//! that version. If it has not seen the version, a merge keeps that version beside its own, as a *sibling*.
//! That is the rule for siblings, and `keep_concurrent_versions` implements it.
//!
//! A write (`put`) supersedes the versions in its context, which are those that the client has read, and adds
//! one version under a new dot. Both happen in `dot_allocation::apply_client_write`.
//!
//! The submodules add what the paper does not have:
//!
//! - `retries` makes a write count once, even if several coordinators have applied it.
//! - `ttl_renewal` lets the expiry of a version change, and merges such changes.
//! - `dead_versions` keeps tombstones and expired values from accumulating.

pub(crate) mod dead_versions;
mod retries;
pub mod ttl_renewal;

use bytes::Bytes;
use quorate_wire::{BucketInfo, ErrorBody, UpdateKind, WriteBasis, WriteRequest};

use self::{dead_versions::ExpiredValueLimits, retries::LiveOps};
use super::interface::{
    BucketRules, RecordModeBehavior, ReplicationProtocol, RetryHandling, TtlStartPoint,
    WriteEffect, unsupported_update_error,
};
use crate::versions::{
    dot::{Dot, OpId},
    dot_allocation::{ClientPutOrDelete, ClientWriteOutcome, DotAllocator, apply_client_write},
    version_set::{ModeState, Sibling, SupersededOps, VersionSet, superseded_op_entry},
    write_checks::{Rejection, WriteConstraints},
};

impl VersionSet {
    /// The rule for siblings: a merge keeps each version of either side, unless the other side has superseded
    /// it. The discarded versions are listed in `superseded`.
    fn keep_concurrent_versions(
        &mut self,
        other: &Self,
        superseded: &mut SupersededOps,
    ) -> MergeCounts {
        let (our_ops, their_ops) = (LiveOps::new(), LiveOps::new());
        let mut unseen = Vec::new();
        for (dot, theirs) in &other.siblings {
            match self.status_of_version(*dot, theirs.op, &our_ops) {
                VersionStatus::Held => {}
                VersionStatus::Superseded => {
                    superseded.push(superseded_op_entry(theirs, theirs.written_at_ms));
                }
                VersionStatus::Unseen => unseen.push((*dot, theirs.clone())),
            }
        }
        let before = self.siblings.len();
        self.siblings.retain(|(dot, ours)| {
            let stays =
                other.status_of_version(*dot, ours.op, &their_ops) != VersionStatus::Superseded;
            if !stays {
                superseded.push(superseded_op_entry(ours, ours.written_at_ms));
            }
            stays
        });
        let (kept, added) = (self.siblings.len(), unseen.len());
        if added > 0 {
            self.siblings.reserve_exact(added);
            self.siblings.append(&mut unseen);
            self.siblings.sort_by_key(|(dot, _)| *dot);
        }
        MergeCounts { kept, dropped: before - kept, added }
    }

    /// Returns what this state knows about the version that the write `op` created under `dot`.
    fn status_of_version(&self, dot: Dot, op: OpId, live: &LiveOps) -> VersionStatus {
        if self.index_of_dot(dot).is_some() {
            VersionStatus::Held
        } else if self.vector.covers(dot) || self.has_superseded_op(op, live) {
            VersionStatus::Superseded
        } else {
            VersionStatus::Unseen
        }
    }

    /// Merges another replica's state into this one. Returns true if this state changed.
    pub(super) fn merge_siblings(&mut self, other: &Self) -> bool {
        let mut changed = self.merge_vectors_and_op_ids(other, Self::merge_versions);
        changed |= self.merge_dedup_horizon(other);
        changed
    }

    /// Applies the rule for siblings, and then the rules for TTLs and retries to the surviving versions.
    /// Returns true if the versions changed.
    fn merge_versions(&mut self, other: &Self, superseded: &mut SupersededOps) -> bool {
        let renewals = self.collect_ttl_renewals(other);
        let MergeCounts { kept, dropped, added } = self.keep_concurrent_versions(other, superseded);
        let expired = self.remove_values_expired_in(other);
        let renewed = self.apply_ttl_renewals(&renewals);
        // Duplicates appear only where versions of both sides meet, or where a value has expired.
        if expired || (added > 0 && kept > 0) {
            self.dedup_retries();
        }
        dropped > 0 || added > 0 || expired || renewed
    }

    /// Adds a version under a new dot, as a sibling of the existing versions.
    pub(in crate::versions) fn add(&mut self, dot: Dot, sibling: Sibling) {
        self.mode = ModeState::Siblings;
        self.vector.insert(dot);
        let index = self.siblings.partition_point(|(existing, _)| *existing < dot);
        self.siblings.insert(index, (dot, sibling));
    }
}

/// What one replica knows about a version that another replica holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VersionStatus {
    Held,
    /// The replica has seen the version, and a later write has replaced it.
    Superseded,
    /// The version is newer than the replica's own versions, or concurrent with them.
    Unseen,
}

/// How many of its own versions a state has kept and dropped in a merge, and how many it has added.
struct MergeCounts {
    kept: usize,
    dropped: usize,
    added: usize,
}

pub(super) const BUCKET_RULES: BucketRules = BucketRules {
    protocol: ReplicationProtocol::Eventual(write_effect_for_request),
    retries: RetryHandling::Merged,
    ttl_start: TtlStartPoint::FirstAttempt,
    uses_timestamps: false,
    has_version_numbers: false,
    supports_renewals: true,
    supports_blind_deletes: false,
    supports_indexes: Ok(()),
};

/// A record with siblings follows the default rules.
pub(super) struct Siblings;

impl RecordModeBehavior for Siblings {}

#[expect(clippy::wildcard_enum_match_arm, reason = "all other updates are rejected")]
fn write_effect_for_request(
    bucket: &BucketInfo,
    request: &WriteRequest,
) -> Result<WriteEffect, ErrorBody> {
    match request.update {
        UpdateKind::Set if request.basis == Some(WriteBasis::CopiedExpiry) => {
            Ok(WriteEffect::UpdateSiblings)
        }
        UpdateKind::Set => Ok(WriteEffect::AddSibling),
        UpdateKind::Add => Ok(WriteEffect::AddSetMember),
        UpdateKind::Renew => Ok(WriteEffect::Renew),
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
    // A set member's adds count as one sibling, except against empty puts, which could otherwise pile up.
    let is_empty = write.value.as_ref().is_some_and(Bytes::is_empty);
    let members_max = if is_empty { usize::MAX } else { 1 };
    checks.check_with_growth_limit(local, &write, |local| {
        check_sibling_limits(local, &write, checks, members_max)
    })?;
    Ok(apply_validated_write(local, allocator, write, checks))
}

/// Adds the version of a write that has passed its checks, and drops the dead versions.
pub(super) fn apply_validated_write(
    local: Option<&VersionSet>,
    allocator: &mut DotAllocator,
    write: ClientPutOrDelete,
    checks: &WriteConstraints,
) -> ClientWriteOutcome {
    let limits =
        ExpiredValueLimits { count: checks.siblings_max, bytes: checks.siblings_bytes_max };
    let pruned = local.and_then(|local| local.without_dead_versions(write.now_ms, limits));
    apply_client_write(pruned.as_ref().or(local), allocator, write)
}

/// Rejects a value that would create too many siblings, or too large ones. Only live versions
/// count. A write that replaces at least as much as it adds always passes.
/// At most `members_max` of the empty values (set adds) that the write does not replace are counted.
pub(super) fn check_sibling_limits(
    local: &VersionSet,
    write: &ClientPutOrDelete,
    checks: &WriteConstraints,
    members_max: usize,
) -> Result<(), Rejection> {
    let Some(bytes) = write.value.as_ref().map(Bytes::len) else {
        return Ok(());
    };
    let mut count = 0;
    let mut live_bytes = 0;
    let mut replaced = 0;
    let mut replaced_bytes = 0;
    let mut members_counted = 0..members_max;
    for (dot, sibling) in local.live_values(write.now_ms) {
        let is_replaced = write.context.covers_version(dot, sibling.op);
        if sibling.is_set_membership_marker() && !is_replaced && members_counted.next().is_none() {
            continue;
        }
        let size = sibling.value.as_ref().map_or(0, Bytes::len);
        count += 1;
        live_bytes += size;
        if is_replaced {
            replaced += 1;
            replaced_bytes += size;
        }
    }
    if count >= checks.siblings_max && replaced == 0 {
        return Err(Rejection::TooManySiblings(count));
    }
    let left = live_bytes - replaced_bytes;
    if replaced < count && left + bytes > checks.siblings_bytes_max && bytes > replaced_bytes {
        return Err(Rejection::SiblingsTooLarge {
            held: left,
            bytes,
            bytes_max: checks.siblings_bytes_max,
        });
    }
    Ok(())
}
