//! Deltas: the state after a write, without what the state before it already had.
//!
//! A delta has the whole version vector and the description of every version. It leaves out the values of the
//! older versions, and the operation ids that the write did not touch. Its *base* is the version vector
//! of the state before the write. Only a replica that includes the base can complete the delta. That
//! replica holds each older version or has superseded it, so it ends with the same versions and the same
//! version vector as if it had merged the whole state. This is the causal delta-merging condition of
//! "Delta State Replicated Data Types" (Almeida, Shoker, Baquero).
//!
//! Not decided here: when a delta is worth sending, and what follows if its base is missing.

use bytes::Bytes;

use super::{Delta, ModeState, VersionSet};
use crate::model::versions::{dot::OpId, version_vector::VersionVector};

impl VersionSet {
    /// Returns the delta of the write that made this state from `before`. `op_ids` has the ids of that write
    /// and of its context.
    ///
    /// The delta has the ids of the context even if `before` had them. So a replica that holds the new
    /// version always knows which operations it replaced.
    #[must_use]
    pub fn delta_since(&self, before: &Self, op_ids: &[OpId]) -> Delta {
        self.rules().delta_since(self, before, op_ids)
    }

    /// Returns the delta of the versions and operation ids, with `mode` as the state of its mode.
    pub(in crate::model::versions) fn build_delta(
        &self,
        before: &Self,
        op_ids: &[OpId],
        mode: ModeState,
    ) -> Delta {
        let mut siblings = self.siblings.clone();
        for (dot, sibling) in &mut siblings {
            if before.vector.covers(*dot) {
                sibling.value = sibling.value.as_ref().map(|_| Bytes::new());
            }
        }
        let mut recent = self.recent_ops.without_ops();
        let was_live = before.siblings().map(|(_, sibling)| &sibling.op);
        for op in was_live.chain(op_ids) {
            if let Some(entry) = self.recent_ops.find(op.hash()) {
                recent.insert(entry);
            }
        }
        let partial = Self {
            siblings,
            vector: self.vector.clone(),
            recent_ops: recent,
            mode,
        };
        let base = before.vector.clone();
        Delta { base, partial }
    }

    /// Takes the values that this outline lacks from `local`. False if `local` does not include `base`.
    pub(in crate::model::versions) fn complete_values(
        &mut self,
        base: &VersionVector,
        local: &Self,
    ) -> bool {
        let has_timestamp = self.timestamp().is_some();
        if !local.vector.dominates(base) {
            return false;
        }
        // A version that the sender has not seen may duplicate an operation that the sender has replaced.
        // Only the whole state has the id that removes it.
        if local.siblings().any(|(dot, _)| !self.vector.covers(dot)) {
            return false;
        }
        if local.lacks_renewed_value(self) {
            return false;
        }
        for (dot, sibling) in &mut self.siblings {
            if sibling.value.is_none() || !base.covers(*dot) {
                continue;
            }
            match local.position(*dot).map(|at| &local.siblings[at].1.value) {
                Some(Some(value)) => sibling.value = Some(value.clone()),
                // The value has expired here, so the merge removes it.
                Some(None) => {}
                // The version is superseded here, so the merge drops it.
                None if !has_timestamp => {}
                // Timestamps decide which version stays, so this one might, without its value.
                None => return false,
            }
        }
        true
    }

    /// Returns how many operations this state remembers, apart from those of its live siblings.
    #[must_use]
    pub fn recent_op_count(&self) -> usize {
        self.rules().recent_op_count(self)
    }
}
