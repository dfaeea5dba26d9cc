//! Deltas: the state after a write, without what the state before it already had.
//!
//! A delta has the whole clock and the description of every version. It leaves out the values of the
//! older versions, and the operation ids that the write did not touch. Its *base* is the clock of the
//! state before the write. Only a replica that includes the base can complete the delta. That replica
//! holds each older version or has superseded it, so it ends with the same versions and the same clock
//! as if it had merged the whole state. This is the causal delta-merging condition of "Delta State
//! Replicated Data Types" (Almeida, Shoker, Baquero).
//!
//! A strong state is not merged. It is rebuilt exactly, from the state that the proposal was applied to.
//!
//! Not decided here: when a delta is worth sending, and what follows if its base is missing.

use std::{mem, sync::Arc};

use bytes::Bytes;

use super::{Delta, ModeState, VersionSet};
use crate::model::versions::{clock::Clock, dot::OpId, strong::Strong};

impl VersionSet {
    /// Returns the delta of the write that made this state from `before`. `named` has the ids of that write
    /// and of its context.
    ///
    /// The delta has the ids of the context even if `before` had them. So a replica that holds the new
    /// version always knows which operations it replaced.
    #[must_use]
    pub fn since(&self, before: &Self, named: &[OpId]) -> Delta {
        let mut siblings = self.siblings.clone();
        for (dot, sibling) in &mut siblings {
            if before.clock.covers(*dot) {
                sibling.value = sibling.value.as_ref().map(|_| Bytes::new());
            }
        }
        let mut recent = self.recent.emptied();
        let was_live = before.siblings().map(|(_, sibling)| &sibling.op);
        for op in was_live.chain(named) {
            if let Some(known) = self.recent.find(op.hash()) {
                recent.remember(known);
            }
        }
        let mode = match (&self.mode, self.ballot()) {
            (ModeState::Strong { round, state }, Some(ballot)) => ModeState::Strong {
                round: *round,
                state: Box::new(Strong {
                    ops: state.applied_under(ballot).to_vec(),
                    writers: Arc::default(),
                    ..**state
                }),
            },
            (mode, _) => mode.clone(),
        };
        let outline = Self {
            siblings,
            clock: self.clock.clone(),
            recent,
            mode,
        };
        // A proposal with so many operations that none of the older ones is left needs no base.
        let is_whole = self.strong().is_some() && outline == *self;
        let base = if is_whole {
            Clock::new()
        } else {
            before.clock.clone()
        };
        Delta { base, outline }
    }

    /// Completes the outline of a delta from the `local` state, so that it can be merged into that state.
    /// Returns false if `local` does not include `base`; the outline must then be dropped. A whole state has
    /// an empty base, and needs nothing.
    #[must_use]
    pub fn complete(&mut self, base: &Clock, local: Option<&Self>) -> bool {
        if base.is_empty() {
            return true;
        }
        let Some(local) = local else {
            return false;
        };
        if let ModeState::Strong { state, .. } = &mut self.mode {
            // The clock of a strong state is the dot of its ballot, and one ballot names one state.
            let Some(before) = local.strong().filter(|_| local.clock == *base) else {
                return false;
            };
            let proposed = mem::replace(&mut state.ops, before.ops.clone());
            state.writers = Arc::clone(&before.writers);
            state.list(&proposed);
            return true;
        }
        if !local.clock.dominates(base) {
            return false;
        }
        // A version that the sender has not seen may duplicate an operation that the sender has replaced.
        // Only the whole state has the id that removes it.
        if local.siblings().any(|(dot, _)| !self.clock.covers(dot)) {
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
                None if self.mode == ModeState::Siblings => {}
                // Timestamps decide which version stays, so this one might, without its value.
                None => return false,
            }
        }
        true
    }

    /// Returns how many operations this state remembers, apart from those of its live siblings.
    #[must_use]
    pub fn remembered(&self) -> usize {
        self.recent.len()
            + self
                .strong()
                .map_or(0, |strong| strong.ops.len() + strong.writers.len())
    }
}
