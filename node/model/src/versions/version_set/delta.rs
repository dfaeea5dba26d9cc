//! Deltas: the changes made by one write, which are replicated instead of the key's full state.
//!
//! A delta has the whole version vector and the description of every version. It leaves out the values of the
//! older versions, and the operation ids that the write did not touch. Its *base* is the version vector
//! of the state before the write. Only a replica that includes the base can complete the delta. That
//! replica holds each older version or has superseded it, so it ends with the same versions and the same
//! version vector as if it had merged the whole state. This is the causal delta-merging condition of
//! "Delta State Replicated Data Types" (Almeida, Shoker, Baquero).
//!
//! The callers decide when to send a delta, and what to do if a replica lacks its base.

use bytes::Bytes;

use super::{Delta, ModeState, VersionSet};
use crate::versions::{dot::OpId, version_vector::VersionVector};

impl VersionSet {
    /// Returns the delta of the write that made this state from `before`. `op_ids` has the ids of that write
    /// and of its context.
    ///
    /// The delta has the ids of the context even if `before` had them. So a replica that holds the new
    /// version always knows which operations it replaced.
    #[must_use]
    pub fn delta_since(&self, before: &Self, op_ids: &[OpId]) -> Delta {
        self.mode_behavior().delta_since(self, before, op_ids)
    }

    /// Builds a delta of the versions and operation ids. `mode` supplies the mode-specific part.
    pub(in crate::versions) fn build_delta(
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
        let mut recent_ops = self.recent_ops.empty_with_same_dedup_horizon();
        // A replica that learned of a retry only from a context lacks its entry. The list is therefore sent
        // until that replica may have forgotten the id, and whenever a retry is replaced.
        let retried = &self.recent_ops.retried;
        let mut needs_retried = retried.has_entry_since(before.dedup_horizon_ms());
        let was_live = before.siblings().map(|(_, sibling)| &sibling.op);
        let touched = was_live.chain(op_ids).map(|op| op.hash());
        recent_ops.insert_all(touched.filter_map(|op| {
            needs_retried |= retried.find(op).is_some();
            self.recent_ops.find(op)
        }));
        if needs_retried {
            recent_ops.retried.clone_from(retried);
        }
        let partial = Self { siblings, vector: self.vector.clone(), recent_ops, mode };
        let base = before.vector.clone();
        Delta { base, partial }
    }

    /// Fills in the values that this delta omits from `local`. False if `local` cannot apply the delta.
    pub(in crate::versions) fn fill_omitted_values(
        &mut self,
        base: &VersionVector,
        local: &Self,
    ) -> bool {
        let has_timestamp = self.ordering_timestamp().is_some();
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
            match local.index_of_dot(*dot).map(|at| &local.siblings[at].1.value) {
                Some(Some(value)) => sibling.value = Some(value.clone()),
                // The value has expired here, so the merge removes it.
                Some(None) => {}
                // The version is superseded here, so the merge drops it.
                None if !has_timestamp => {}
                // Under last-write-wins, this version could win the merge although its value is missing.
                None => return false,
            }
        }
        // Under a reused dot, the local value is not that of the sender's version.
        self.reused_dots(local).is_empty()
    }

    /// Returns how many operations this state remembers, apart from those of its live siblings.
    #[must_use]
    pub fn recent_op_count(&self) -> usize {
        self.mode_behavior().recent_op_count(self)
    }
}
