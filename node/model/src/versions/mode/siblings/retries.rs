//! Retried writes: one write counts once, even if several coordinators have applied it.
//!
//! An *operation* is one write of a client, including its retries. Each coordinator that applies the
//! operation creates a version under a dot of its own, so version vectors alone would make these duplicates
//! siblings. The operation id ties them together. A merge keeps only one of the duplicates, and a write that
//! supersedes one of them supersedes them all.

use std::cell::OnceCell;

use smallvec::SmallVec;

use crate::{
    sorted_set::SortedSet,
    versions::{
        causal_context::Context,
        dot::OpId,
        dot_allocation::ClientPutOrDelete,
        version_set::{ModeState, Sibling, VersionSet},
    },
};

/// The operations of a state's live versions, which are collected when they are first needed.
pub(super) type LiveOps = OnceCell<SortedSet<OpId>>;

impl VersionSet {
    /// True if this state has superseded a version of `op`, and thereby its duplicates under other dots.
    pub(super) fn has_superseded_op(&self, op: OpId, live: &LiveOps) -> bool {
        self.recent_ops.contains(op.hash()) || self.is_retried_op_superseded(op, live)
    }

    /// True if `op` was applied as a retry, and none of its versions is left.
    fn is_retried_op_superseded(&self, op: OpId, live: &LiveOps) -> bool {
        let collect = || self.siblings().map(|(_, live)| live.op).collect();
        self.recent_ops.retried.find(op.hash()).is_some()
            && !live.get_or_init(collect).contains(&op)
    }

    /// Records which operations a retried write has replaced, from the write's context. This state
    /// may not know them, if it has learnt the write's id only from the context of a later write.
    /// Returns true if the state changed.
    ///
    /// No version is added here, so a reused id must not remove one. The context is therefore used only
    /// if every version that it covers is already superseded.
    pub fn record_replaced_ops(&mut self, write: &ClientPutOrDelete) -> bool {
        let Context { vector, seen_ops, .. } = &write.context;
        let is_new = self.find_applied_op(write.op) == Some(0)
            && self.mode == ModeState::Siblings
            && seen_ops.iter().any(|op| !self.recent_ops.contains(op.hash()))
            && self.vector.dominates(vector)
            && self.siblings().all(|(dot, _)| !vector.covers(dot))
            && self.siblings().any(|(_, live)| !seen_ops.contains(&live.op));
        if is_new {
            self.discard_versions_in_context(write);
        }
        is_new
    }

    /// Removes the duplicate versions of retried writes, and keeps the one with the lowest dot.
    /// Different values under one operation id are a client's mistake, and all stay, so that no value
    /// is lost. An expired version has no value left, so its request hash is compared instead.
    pub(in crate::versions) fn dedup_retries(&mut self) {
        let ops = self.siblings().map(|(_, sibling)| sibling.op);
        let mut by_op: SmallVec<(OpId, usize), 4> = ops.zip(0..).collect();
        by_op.sort_unstable();
        let mut duplicates = Vec::new();
        // A coordinator applies an operation only once, so it has few versions.
        for versions in by_op.chunk_by(|a, b| a.0 == b.0).filter(|versions| versions.len() > 1) {
            let mut kept: Vec<&Sibling> = Vec::new();
            for (dot, this) in versions.iter().map(|(_, at)| &self.siblings[*at]) {
                if kept.iter().any(|other| is_retry_duplicate(other, this)) {
                    duplicates.push(*dot);
                } else {
                    kept.push(this);
                }
            }
        }
        let duplicates = SortedSet::from_iter(duplicates);
        self.siblings.retain(|(dot, _)| !duplicates.contains(dot));
    }
}

/// True if two versions with the same operation id are duplicates from a retry, not from a reused id.
fn is_retry_duplicate(one: &Sibling, other: &Sibling) -> bool {
    let expired = one.is_expiry_tombstone() || other.is_expiry_tombstone();
    let is_equal = one.value == other.value && one.content_type == other.content_type;
    is_equal || (expired && one.request_hash == other.request_hash)
}
