//! The expiry of counters. Each increment gets an *end* when it is applied, and that end never changes.
//!
//! The increments with one end are a *window*. A counter usually has one. It has more if two nodes began
//! to count without hearing of each other, or if the ttl has become shorter. One end for the whole counter
//! would not do: a merge would give the counts of an expired window the end of the next one.

use super::state::{Counter, Increment, IncrementCopies, Shard, WindowEnd, WindowSums};
use crate::model::versions::dot::{Actor, Dot};

/// The arguments of an increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IncrementArgs {
    pub(crate) amount: i64,
    /// How long a window lasts that this increment begins.
    pub(crate) lifetime: WindowLifetime,
}

/// How long a new window lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WindowLifetime {
    /// For this many milliseconds.
    Ttl(u64),
    /// Until this end.
    Until(WindowEnd),
}

impl Counter {
    /// Returns the windows that have increments which are neither deleted nor known to have expired.
    #[must_use]
    pub fn windows(&self) -> WindowSums {
        self.sums_by_window(self.shards.values(), self.duplicates.iter())
    }

    /// Adds up what is live of the base, these shards and these duplicates.
    pub(super) fn sums_by_window<'a>(
        &self,
        shards: impl Iterator<Item = &'a Shard>,
        duplicates: impl Iterator<Item = (&'a Increment, &'a IncrementCopies)>,
    ) -> WindowSums {
        let mut sums = WindowSums::new();
        if self.base_deleted < self.base.round {
            sums.clone_from(&self.base.sums);
        }
        let mut add = |end: WindowEnd, amount: i64| {
            let sum = sums.entry(end).or_default();
            *sum = sum.wrapping_add(amount);
        };
        for shard in shards.filter(|shard| shard.is_live()) {
            add(shard.window_end, shard.net_total());
        }
        for (increment, duplicate) in duplicates.filter(|(_, duplicate)| duplicate.dots.len() > 1) {
            for end in self.surplus_copy_expiries(duplicate) {
                add(end, increment.amount.wrapping_neg());
            }
        }
        sums.retain(|end, _| self.expired_until < *end);
        sums
    }

    /// Returns the ends of those copies of an increment that must not count. Only the copy that ends first
    /// counts, and only while no copy is deleted.
    fn surplus_copy_expiries(&self, duplicate: &IncrementCopies) -> Vec<WindowEnd> {
        let end = |dot: &Dot| {
            // A copy that was folded cannot be subtracted, so it is the one that counts.
            let Some(shard) = self.shards.get(&dot.actor) else {
                return Some(WindowEnd::default());
            };
            (shard.deleted.n < dot.n).then_some(shard.window_end)
        };
        let mut ends: Vec<WindowEnd> = duplicate.dots.iter().filter_map(end).collect();
        ends.sort_unstable();
        let counted = usize::from(ends.len() == duplicate.dots.len());
        ends.into_iter().skip(counted).collect()
    }

    /// Ends the windows whose end is at or before `now_ms`.
    pub fn expire(&mut self, now_ms: u64) {
        let ends = self.shards.values().map(|shard| shard.window_end);
        let ends = ends.chain(self.base.sums.keys().copied());
        let passed = ends.filter(|end| end.0 <= now_ms);
        self.expired_until = passed.fold(self.expired_until, WindowEnd::max);
    }

    /// Returns the end of a window that begins at `now_ms`. No increment of that time may end later.
    #[must_use]
    pub fn new_window_end(&self, now_ms: u64, lifetime: WindowLifetime) -> WindowEnd {
        match lifetime {
            // The clock that has ended the last window may be ahead of this one.
            WindowLifetime::Ttl(ttl_ms) => {
                WindowEnd(now_ms.max(self.expired_until.0).saturating_add(ttl_ms))
            }
            WindowLifetime::Until(end) => end,
        }
    }

    /// Returns the end of an actor's shard, if some of its increments still count.
    fn live_shard_expiry(&self, actor: Actor) -> Option<WindowEnd> {
        let shard = self.shards.get(&actor)?;
        (shard.is_live() && self.expired_until < shard.window_end).then_some(shard.window_end)
    }

    /// True if the shard of `actor` ends after `new_end`, as it does when the ttl has become shorter. The
    /// next increment then needs a new shard.
    #[must_use]
    pub fn shard_ends_after(&self, actor: Actor, new_end: WindowEnd) -> bool {
        self.live_shard_expiry(actor)
            .is_some_and(|end| new_end < end)
    }

    /// Prepares the shard of `actor` for an increment, which must follow. A shard in which nothing counts
    /// joins the first window that ends by `new_end`, or else begins one that ends then.
    pub fn enter_window(&mut self, actor: Actor, new_end: WindowEnd) {
        if self.live_shard_expiry(actor).is_some() {
            return;
        }
        let end = self.windows().into_keys().fold(new_end, WindowEnd::min);
        let shard = self.shards.entry(actor).or_default();
        // The expired increments of the shard must not get its new end.
        shard.deleted = shard.current;
        shard.window_end = end;
    }
}
