//! TTL renewals: a version gets a new expiry, and keeps its dot and its operation id.
//!
//! So a put or delete that has seen the version replaces it, however often it was renewed. The expiry is a
//! last-write-wins register. It belongs to the operation, so the duplicates of a retried write share it.
//!
//! A renewal still takes a dot, which only the version vector keeps. Hints, read repair, anti-entropy and
//! sessions compare version vectors, and so notice a missing renewal like any other write.

use std::{cell::LazyCell, mem};

use crate::versions::{
    dot::Dot,
    dot_allocation::{ClientPutOrDelete, ClientWriteOutcome, DotAllocator, apply_client_write},
    mode::interface::{ReadBeforeWriteRule, WriteCoordinationRules},
    version_set::{Sibling, VersionSet, superseded_op_entry},
    write_checks::{Precondition, Rejection, WriteConstraints},
};

/// A TTL renewal needs a quorum read to find the value, and the cluster's time to check its expiry.
pub(crate) const RENEW_RULES: WriteCoordinationRules = WriteCoordinationRules {
    pre_read: ReadBeforeWriteRule::Always,
    needs_cluster_time: true,
    replaces_context: false,
    ..WriteCoordinationRules::PUT
};

/// Applies a renewal to `local`, the merged state of its key. All live values must be equal.
pub fn renew(
    local: Option<&VersionSet>,
    allocator: &mut DotAllocator,
    mut write: ClientPutOrDelete,
    checks: &WriteConstraints,
) -> Result<ClientWriteOutcome, Rejection> {
    let local = local.ok_or(Rejection::NoValue)?;
    let (now_ms, op_id_clock_ms) = (write.now_ms, write.op_id_clock_ms());
    // The write takes a dot, but has no value, and replaces none.
    let context = mem::take(&mut write.context);
    write.value = None;
    if local.find_applied_op(write.op).is_none() {
        let mut live = local.live_values(now_ms).map(|(_, sibling)| sibling);
        let first = live.next().ok_or(Rejection::NoValue)?;
        if checks.precondition == Precondition::Match && !local.passes_if_match(&context, now_ms) {
            return Err(Rejection::PreconditionFailed);
        }
        if live.any(|other| other.value != first.value || other.content_type != first.content_type)
        {
            return Err(Rejection::ValuesDiffer);
        }
    }
    // A renewal adds no version, so unlike a put it must keep the tombstones, which represent other writes.
    let mut coordinated = apply_client_write(Some(local), allocator, write);
    if let ClientWriteOutcome::NewVersion { dot, version_set, .. } = &mut coordinated {
        version_set.apply_as_ttl_renewal(*dot, now_ms, op_id_clock_ms);
    }
    Ok(coordinated)
}

/// Applies a put whose expiry was copied from a read. If a value that it replaces has been renewed, the put
/// takes the latest current expiry of those values instead.
pub fn put_keeping_expiry(
    local: Option<&VersionSet>,
    allocator: &mut DotAllocator,
    mut write: ClientPutOrDelete,
    checks: &WriteConstraints,
) -> Result<ClientWriteOutcome, Rejection> {
    let read = &write.context.vector;
    // Skip this if the replica lags behind the client's read, because its expiry may be outdated.
    if let Some(local) = local.filter(|local| local.vector.dominates(read))
        && write.value.is_some()
    {
        let replaced = || local.live_values(0).filter(|(dot, _)| read.covers(*dot));
        if replaced().any(|(_, value)| value.renewed_at_ms > 0)
            && let Some((_, latest)) = replaced().max_by_key(|(_, value)| value.expiry_or_max_ms())
        {
            write.expires_at_ms = latest.expires_at_ms;
        }
    }
    super::put(local, allocator, write, checks)
}

impl Sibling {
    /// When the value expires, in Unix milliseconds; `u64::MAX` if it never does.
    pub(in crate::versions) fn expiry_or_max_ms(&self) -> u64 {
        self.expires_at_ms.unwrap_or(u64::MAX)
    }

    /// Ranks the conflicting expiry times of one version in a merge. The latest renewal wins.
    fn expiry_merge_priority(&self) -> (u64, u64) {
        (self.renewed_at_ms, self.expiry_or_max_ms())
    }
}

/// Copies of renewed versions, sorted by operation.
pub(super) struct TtlRenewals(Vec<Sibling>);

impl TtlRenewals {
    fn among<'a>(versions: impl Iterator<Item = (Dot, &'a Sibling)>) -> Self {
        let renewed = versions.filter(|(_, sibling)| sibling.renewed_at_ms > 0);
        let mut renewed: Vec<_> = renewed.map(|(_, sibling)| sibling.clone()).collect();
        renewed.sort_by_key(|sibling| sibling.op);
        Self(renewed)
    }

    /// Returns the renewed copies of the write that made `version`.
    fn of(&self, version: &Sibling) -> impl Iterator<Item = &Sibling> + use<'_> {
        let (op, request_hash) = (version.op, version.request_hash);
        let from_op = &self.0[self.0.partition_point(|copy| copy.op < op)..];
        let of_op = from_op.iter().take_while(move |copy| copy.op == op);
        of_op.filter(move |copy| copy.request_hash == request_hash)
    }
}

impl VersionSet {
    /// Turns the new version under `dot` into a renewal: values that are live at `now_ms` take its expiry.
    /// Its operation is remembered, so that a retry is not applied again.
    pub(crate) fn apply_as_ttl_renewal(&mut self, dot: Dot, now_ms: u64, op_id_clock_ms: u64) {
        let Some(at) = self.index_of_dot(dot) else {
            return;
        };
        let (_, renewal) = self.siblings.remove(at);
        self.recent_ops.insert(superseded_op_entry(&renewal, renewal.written_at_ms));
        self.recent_ops.flush_tail_and_evict_if_due(op_id_clock_ms);
        let date_ms = renewal.op.first_sent_ms(renewal.written_at_ms);
        for (_, sibling) in &mut self.siblings {
            if sibling.is_live_value(now_ms) {
                // A renewal must win over the renewals that it has seen, regardless of clock skew.
                let least_ms = sibling.renewed_at_ms.saturating_add(1);
                sibling.renewed_at_ms = date_ms.max(least_ms);
                sibling.expires_at_ms = renewal.expires_at_ms;
            }
        }
    }

    /// Returns the renewed versions of both states. Call it before a merge drops duplicates.
    pub(super) fn collect_ttl_renewals(&self, other: &Self) -> TtlRenewals {
        TtlRenewals::among(self.siblings().chain(other.siblings()))
    }

    /// Removes the values that `other` has removed as expired, if both states agree on their expiry.
    /// Returns true if there were any.
    pub(super) fn remove_values_expired_in(&mut self, other: &Self) -> bool {
        let mut changed = false;
        for (dot, theirs) in &other.siblings {
            if theirs.is_expiry_tombstone()
                && let Some(at) = self.index_of_dot(*dot)
                && theirs.expiry_merge_priority() == self.siblings[at].1.expiry_merge_priority()
            {
                changed |= self.siblings[at].1.value.take().is_some();
            }
        }
        changed
    }

    /// Gives each version the latest of its `renewals`. Returns true if one changed.
    pub(super) fn apply_ttl_renewals(&mut self, renewals: &TtlRenewals) -> bool {
        let rank = |sibling: &Sibling| (sibling.expiry_merge_priority(), sibling.value.is_none());
        let mut changed = false;
        for (_, ours) in &mut self.siblings {
            let newer = renewals.of(ours).filter(|copy| rank(ours) < rank(copy));
            let Some(latest) = newer.max_by_key(|copy| rank(copy)) else {
                continue;
            };
            // Copy the value only if one side has removed it as expired. Otherwise keep the local bytes,
            // because `latest` may come from a digest, which has only a placeholder.
            if ours.value.is_none() || latest.value.is_none() {
                ours.value.clone_from(&latest.value);
            }
            ours.renewed_at_ms = latest.renewed_at_ms;
            ours.expires_at_ms = latest.expires_at_ms;
            changed = true;
        }
        changed
    }

    /// True if this state has removed a value as expired which `other` has renewed. A digest or a delta of
    /// `other` cannot bring that value back.
    pub(in crate::versions) fn lacks_renewed_value(&self, other: &Self) -> bool {
        let mut expired = self.siblings().filter(|(_, ours)| ours.is_expiry_tombstone());
        let renewals = LazyCell::new(|| TtlRenewals::among(other.live_values(0)));
        expired.any(|(_, ours)| {
            renewals
                .of(ours)
                .any(|theirs| ours.expiry_merge_priority() < theirs.expiry_merge_priority())
        })
    }
}
