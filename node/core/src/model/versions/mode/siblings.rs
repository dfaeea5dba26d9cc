//! Version vectors with siblings: the default mode keeps all concurrent versions (Dynamo, section 4.4).
//!
//! Each version has a unique *dot*, which consists of its coordinator and a counter. A replica's
//! [`VersionSet`] holds the current versions of a key, and a version vector that covers every dot that the
//! replica has seen. If a replica has seen a version but no longer holds it, a later write has superseded
//! that version. If it has not seen the version, a merge keeps that version beside its own, as a *sibling*.
//! `dot_allocation::apply_client_write` creates versions, and `merge_siblings` merges them. An *operation* is
//! one write of a client, including its retries.
//!
//! A write replaces only the versions in its context, so that no value is lost. Clients that write without
//! contexts would therefore accumulate tombstones and expired values indefinitely. These *dead* versions
//! have no value to lose, so the coordinator drops them whenever it creates a version. The version vector
//! still covers them, so a merge drops them on the other replicas too.

pub(crate) mod ttl_renewal;

use std::cmp::Reverse;

use bytes::Bytes;
use quorate_wire::{BucketInfo, ErrorBody, UpdateKind, WriteBasis, WriteRequest};

use super::interface::{
    BucketRules, RecordModeBehavior, ReplicationProtocol, RetryHandling, TtlStartPoint,
    WriteEffect, unsupported_update_error,
};
use crate::model::versions::{
    causal_context::Context,
    dot::{Dot, OpId},
    dot_allocation::{ClientPutOrDelete, ClientWriteOutcome, DotAllocator, apply_client_write},
    version_set::{
        DotCollision, ModeState, Sibling, SupersededOps, VersionSet, superseded_op_entry,
    },
    write_checks::{Rejection, WriteConstraints},
};

impl VersionSet {
    /// Merges the versions, and adds the discarded ones to `superseded`. Returns true if the versions
    /// changed.
    ///
    /// A version survives if both sides have it. It also survives if the side without it has neither
    /// seen its dot nor superseded its operation. If several versions belong to one operation, the one
    /// with the lowest dot survives.
    fn keep_concurrent_versions(&mut self, other: &Self, superseded: &mut SupersededOps) -> bool {
        let renewals = self.collect_ttl_renewals(other);
        let mut new = Vec::new();
        let mut expired = false;
        for (dot, their) in &other.siblings {
            match self.index_of_dot(*dot) {
                Some(at)
                    if their.is_expiry_tombstone()
                        && their.expiry_merge_priority()
                            == self.siblings[at].1.expiry_merge_priority() =>
                {
                    expired |= self.siblings[at].1.value.take().is_some();
                }
                Some(_) => {}
                None if self.has_superseded_version(*dot, their.op) => {
                    superseded.push(superseded_op_entry(their, their.written_at_ms));
                }
                None => new.push((*dot, their.clone())),
            }
        }
        let before = self.siblings.len();
        self.siblings.retain(|(dot, ours)| {
            let stays =
                other.index_of_dot(*dot).is_some() || !other.has_superseded_version(*dot, ours.op);
            if !stays {
                superseded.push(superseded_op_entry(ours, ours.written_at_ms));
            }
            stays
        });
        let kept = self.siblings.len();
        let added = new.len();
        if added > 0 {
            self.siblings.reserve_exact(added);
            self.siblings.append(&mut new);
            self.siblings.sort_by_key(|(dot, _)| *dot);
        }
        let renewed = self.apply_ttl_renewals(&renewals);
        if expired || (added > 0 && kept > 0) {
            self.dedup_retries();
        }
        kept < before || added > 0 || expired || renewed
    }

    /// True if this state has superseded the version: its version vector covers `dot`, or it lists `op` as
    /// superseded. Call it only for a version that this state does not hold.
    fn has_superseded_version(&self, dot: Dot, op: OpId) -> bool {
        self.vector.covers(dot)
            || self.recent_ops.contains(op.hash())
            || self.is_retried_op_superseded(op)
    }

    /// True if `op` was applied as a retry, and none of its versions is left.
    fn is_retried_op_superseded(&self, op: OpId) -> bool {
        self.recent_ops.retried.find(op.hash()).is_some()
            && self.siblings().all(|(_, live)| live.op != op)
    }

    pub(super) fn merge_siblings(&mut self, other: &Self) -> Result<bool, DotCollision> {
        let mut changed = self.merge_vectors_and_op_ids(other, Self::keep_concurrent_versions)?;
        changed |= self.merge_dedup_horizon(other);
        Ok(changed)
    }

    /// Adds a version under a new dot, as a sibling of the existing versions.
    pub(in crate::model::versions) fn add(&mut self, dot: Dot, sibling: Sibling) {
        self.mode = ModeState::Siblings;
        self.vector.insert(dot);
        let index = self.siblings.partition_point(|(existing, _)| *existing < dot);
        self.siblings.insert(index, (dot, sibling));
    }

    /// Records which operations a retried write has replaced, from the write's `context`. This state
    /// may not know them, if it has learnt the write's id only from the context of a later write.
    /// Returns true if the state changed.
    ///
    /// No version is added here, so a reused id must not remove one. The context is therefore used only
    /// if every version that it covers is already superseded.
    pub(crate) fn record_replaced_ops(
        &mut self,
        op: OpId,
        context: &Context,
        issued_ms: u64,
        now_ms: u64,
    ) -> bool {
        let Context { vector, seen_ops, .. } = context;
        let is_new = self.find_applied_op(op) == Some(0)
            && self.mode == ModeState::Siblings
            && seen_ops.iter().any(|op| !self.recent_ops.contains(op.hash()))
            && self.vector.dominates(vector)
            && self.siblings().all(|(dot, _)| !vector.covers(dot))
            && self.siblings().any(|(_, live)| !seen_ops.contains(&live.op));
        if is_new {
            self.discard_versions_in_context(context, issued_ms, now_ms);
        }
        is_new
    }

    /// Returns a copy without tombstones and expired values. Returns `None` if there is nothing to drop.
    ///
    /// The most recently expired values stay, as many as `limits` allows. If this node's wall clock is
    /// ahead, they may not really have expired.
    #[must_use]
    pub(crate) fn without_tombstones_and_expired(
        &self,
        now_ms: u64,
        limits: ExpiredValueLimits,
    ) -> Option<Self> {
        let is_dead = |(_, sibling): &&(_, Sibling)| !sibling.is_live_value(now_ms);
        let mut dead: Vec<_> = self.siblings.iter().filter(is_dead).collect();
        if dead.is_empty() {
            return None;
        }
        // Sort the most recently expired values first, because they are kept. Tombstones sort last, and
        // are never kept.
        dead.sort_by_key(|(dot, sibling)| {
            let expires = sibling.expires_at_ms.filter(|_| sibling.value.is_some());
            (Reverse(expires), *dot)
        });
        let mut bytes = 0;
        let stays = dead.iter().take(limits.count).take_while(|(_, sibling)| {
            bytes += sibling.value.as_ref().map_or(0, Bytes::len);
            sibling.value.is_some() && bytes <= limits.bytes
        });
        let stays = stays.count();
        let superseded = dead.split_off(stays);
        self.without_versions(&superseded)
    }

    /// Returns a copy in which these versions are superseded.
    pub(super) fn without_versions(&self, superseded: &[&(Dot, Sibling)]) -> Option<Self> {
        if superseded.is_empty() || self.mode != ModeState::Siblings {
            return None;
        }
        let mut pruned = self.clone();
        pruned.siblings.retain(|(dot, _)| superseded.iter().all(|(dropped, _)| dropped != dot));
        for (_, sibling) in superseded {
            if pruned.siblings.iter().all(|(_, live)| live.op != sibling.op) {
                pruned.recent_ops.insert(superseded_op_entry(sibling, sibling.written_at_ms));
            }
        }
        Some(pruned)
    }

    /// Removes the duplicate versions of retried writes, and keeps the one with the lowest dot.
    /// Different values under one operation id are a client's mistake, and all stay, so that no value
    /// is lost. An expired version has no value left, so its request hash is compared instead.
    pub(in crate::model::versions) fn dedup_retries(&mut self) {
        let siblings = &mut self.siblings;
        let mut index = 1;
        while index < siblings.len() {
            let (earlier, later) = siblings.split_at(index);
            let (_, this) = &later[0];
            let duplicate = earlier
                .iter()
                .any(|(_, other)| other.op == this.op && is_retry_duplicate(other, this));
            if duplicate {
                siblings.remove(index);
            } else {
                index += 1;
            }
        }
    }
}

/// True if two versions with the same operation id are duplicates from a retry, not from a reused id.
fn is_retry_duplicate(one: &Sibling, other: &Sibling) -> bool {
    let expired = one.is_expiry_tombstone() || other.is_expiry_tombstone();
    let is_equal = one.value == other.value && one.content_type == other.content_type;
    is_equal || (expired && one.request_hash == other.request_hash)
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

/// Limits on the number and total size of expired values that a coordinator keeps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpiredValueLimits {
    pub(crate) count: usize,
    pub(crate) bytes: usize,
}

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
pub(crate) fn put(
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
    let pruned = local.and_then(|local| local.without_tombstones_and_expired(write.now_ms, limits));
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
    let vector = &write.context.vector;
    let mut count = 0;
    let mut live_bytes = 0;
    let mut replaced = 0;
    let mut replaced_bytes = 0;
    let mut members_counted = 0..members_max;
    for (dot, sibling) in local.live_values(write.now_ms) {
        if sibling.is_set_membership_marker()
            && !vector.covers(dot)
            && members_counted.next().is_none()
        {
            continue;
        }
        let size = sibling.value.as_ref().map_or(0, Bytes::len);
        count += 1;
        live_bytes += size;
        if vector.covers(dot) {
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
