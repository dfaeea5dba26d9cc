//! Separates two histories of one subtotal, whose actor has [reused its dots](crate::versions::reused_dots).
//!
//! The longer history keeps the subtotal. From the first difference on, each increment that the other history
//! still remembers gets a subtotal of its own. Increments that it no longer remembers are lost. Its
//! deletes still apply to the increments before that difference.

use super::{
    duplicates::IncrementIdentity,
    state::{Counter, RecentIncrement, Subtotal, Tally},
};
use crate::versions::dot::Dot;

impl Subtotal {
    fn history_rank(&self) -> (Tally, Option<IncrementIdentity>) {
        (self.current, self.recent.last().map(|last| last.increment))
    }

    /// True if this subtotal has another increment under the dot of `theirs`.
    fn contradicts(&self, theirs: &RecentIncrement) -> bool {
        let found = self.recent.binary_search_by_key(&theirs.n, |ours| ours.n);
        found.is_ok_and(|at| self.recent[at].increment != theirs.increment)
    }

    /// True if `other` ranks higher, although it does not continue this subtotal's history.
    fn loses_to_other_history(&self, other: &Self) -> bool {
        self.history_rank() < other.history_rank()
            && (self.current.n == other.current.n
                || self.recent.last().is_some_and(|last| other.contradicts(last)))
    }
}

impl Counter {
    /// Returns one reused dot of each subtotal that has different histories in the two states.
    pub(in crate::versions) fn reused_dots(&self, other: &Self) -> Vec<Dot> {
        let diverged = self.subtotals.iter().filter_map(|(&actor, ours)| {
            let theirs = other.subtotals.get(&actor)?;
            (ours.loses_to_other_history(theirs) || theirs.loses_to_other_history(ours))
                .then(|| Dot { actor, n: ours.current.n.min(theirs.current.n) })
        });
        diverged.collect()
    }

    /// Replaces each subtotal that loses to its history in `other` by subtotals for its differing increments.
    pub(in crate::versions) fn substitute_reused_dots(&mut self, other: &Self) {
        let mut substitutes = Self::default();
        self.subtotals.retain(|&actor, ours| {
            let winner = other.subtotals.get(&actor);
            let Some(winner) = winner.filter(|theirs| ours.loses_to_other_history(theirs)) else {
                return true;
            };
            let differing = ours.recent.iter().skip_while(|listed| !winner.contradicts(listed));
            // The subtotal's dots mean the same in both histories only up to here.
            let last_shared = match differing.clone().next() {
                Some(first) => first.n - 1,
                None => ours.recent.last().map_or(0, |last| last.n),
            };
            let mut deleted = Tally { n: ours.deleted.n.min(last_shared), ..ours.deleted };
            for listed in differing {
                let IncrementIdentity { op, amount } = listed.increment;
                if listed.n <= ours.deleted.n {
                    deleted.total = deleted.total.wrapping_sub(amount);
                    continue;
                }
                let dot = Dot { actor, n: listed.n }
                    .substitute_for(&[&op.to_bytes(), &amount.to_le_bytes()]);
                let subtotal = Subtotal {
                    current: Tally { n: dot.n, total: amount },
                    window_end: ours.window_end,
                    window_ttl_ms: ours.window_ttl_ms,
                    recent: [RecentIncrement { n: dot.n, ..*listed }].into(),
                    ..Subtotal::default()
                };
                substitutes.subtotals.insert(dot.actor, subtotal);
            }
            substitutes
                .subtotals
                .insert(actor, Subtotal { deleted: deleted.max(winner.deleted), ..winner.clone() });
            false
        });
        self.merge(&substitutes);
    }
}
