//! Counter expiry. Each increment gets an expiry time when it is applied, and that time never changes.
//!
//! The increments that expire together form a *window*. A counter usually has one. It has more if two nodes
//! started counting concurrently, or if the TTL has changed. A single expiry time per counter would be
//! wrong: a merge would carry the counts of an expired window into the next one.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::{
    duplicates::DuplicateIncrementDots,
    state::{Counter, Subtotal, TtlWindowEnd},
};
use crate::versions::dot::{Actor, Dot};

/// The arguments of an increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IncrementArgs {
    /// The number to add to the counter. It is negative for a decrement.
    pub amount: i64,
    /// The lifetime of the new TTL window, if this increment starts one.
    pub lifetime: TtlWindowLifetime,
    /// The bucket's TTL in milliseconds, or `u64::MAX` if it has none. Zero if `lifetime` has another source.
    pub bucket_ttl_ms: u64,
}

/// The lifetime of a counter's new TTL window: the group of increments that expire together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlWindowLifetime {
    /// The window ends after this many milliseconds.
    Ttl(u64),
    /// The window ends at this fixed time.
    Until(TtlWindowEnd),
}

impl Counter {
    /// Returns the sum of each TTL window, excluding increments that are deleted or known to have expired.
    #[must_use]
    pub fn live_sums_by_ttl_window(&self) -> BTreeMap<TtlWindowEnd, i128> {
        self.sums_by_ttl_window(self.subtotals.values(), u64::MAX)
    }

    /// Sums the compacted base and `subtotals` per TTL window, minus deleted or expired counts, and minus the
    /// duplicates up to `upto_ms`.
    pub(super) fn sums_by_ttl_window<'a>(
        &self,
        subtotals: impl Iterator<Item = &'a Subtotal>,
        upto_ms: u64,
    ) -> BTreeMap<TtlWindowEnd, i128> {
        let mut sums = BTreeMap::new();
        let mut add = |end: TtlWindowEnd, amount: i128| *sums.entry(end).or_default() += amount;
        if self.base_deleted < self.base.round {
            self.base.sums.iter().for_each(|(end, sum)| add(*end, (*sum).into()));
        }
        for subtotal in subtotals.filter(|subtotal| subtotal.is_live()) {
            add(subtotal.window_end, subtotal.total_minus_deleted().into());
        }
        let duplicates = self.duplicates.entries_applied_repeatedly().iter();
        for (increment, duplicate) in duplicates.filter(|(_, duplicate)| duplicate.at_ms <= upto_ms)
        {
            for end in self.duplicate_increment_expiries(duplicate) {
                add(end, -i128::from(increment.amount));
            }
        }
        sums.retain(|end, _| self.expired_until < *end);
        sums
    }

    /// For an increment that was applied more than once, returns the expiry times of the copies to subtract.
    /// Only the copy that expires first counts, and none does if any copy was deleted.
    fn duplicate_increment_expiries(
        &self,
        duplicate: &DuplicateIncrementDots,
    ) -> impl Iterator<Item = TtlWindowEnd> {
        let end = |dot: &Dot| {
            // A copy that was compacted cannot be subtracted, so it is the one that counts.
            let Some(subtotal) = self.subtotals.get(&dot.actor) else {
                return Some(TtlWindowEnd::default());
            };
            (subtotal.deleted.n < dot.n).then_some(subtotal.window_end)
        };
        let mut ends: SmallVec<TtlWindowEnd, 2> = duplicate.dots.iter().filter_map(end).collect();
        ends.sort_unstable();
        let counted = usize::from(ends.len() == duplicate.dots.len());
        ends.into_iter().skip(counted)
    }

    /// Marks the TTL windows that end at or before `now_ms` (Unix ms) as expired.
    pub fn expire(&mut self, now_ms: u64) {
        let ends = self.subtotals.values().map(|subtotal| subtotal.window_end);
        let ends = ends.chain(self.base.sums.keys().copied());
        let passed = ends.filter(|end| end.0 <= now_ms);
        self.expired_until = passed.fold(self.expired_until, TtlWindowEnd::max);
    }

    /// Returns the end of a TTL window that starts at `now_ms`: the latest expiry for a new increment.
    #[must_use]
    pub fn new_ttl_window_end(&self, now_ms: u64, lifetime: TtlWindowLifetime) -> TtlWindowEnd {
        match lifetime {
            // The previous window may have been expired by a node whose clock is ahead of this node's.
            TtlWindowLifetime::Ttl(ttl_ms) => {
                TtlWindowEnd(now_ms.max(self.expired_until.0).saturating_add(ttl_ms))
            }
            TtlWindowLifetime::Until(end) => end,
        }
    }

    /// Returns when the actor's subtotal expires, or `None` if it has no live increments.
    fn live_subtotal_expiry(&self, actor: Actor) -> Option<TtlWindowEnd> {
        let subtotal = self.subtotals.get(&actor)?;
        (subtotal.is_live() && self.expired_until < subtotal.window_end)
            .then_some(subtotal.window_end)
    }

    /// Returns the bucket's TTL under which a window began, or zero. `None` if all its subtotals are
    /// compacted.
    fn ttl_of_window(&self, end: TtlWindowEnd) -> Option<u64> {
        let in_window = self.subtotals.values().filter(|subtotal| subtotal.window_end == end);
        in_window.map(|subtotal| subtotal.window_ttl_ms).max()
    }

    /// True if an increment that expires by `new_end` may join the window that ends at `end`. After a change
    /// of the bucket's TTL, that window may end too late, or may have begun under a shorter TTL.
    fn may_join_window(
        &self,
        end: TtlWindowEnd,
        new_end: TtlWindowEnd,
        bucket_ttl_ms: u64,
    ) -> bool {
        end <= new_end && !(1..bucket_ttl_ms).contains(&self.ttl_of_window(end).unwrap_or(0))
    }

    /// True if the subtotal of `actor` may take an increment that expires by `new_end`. Otherwise that needs
    /// a new subtotal. See [`IncrementArgs::bucket_ttl_ms`].
    #[must_use]
    pub fn subtotal_fits_ttl(
        &self,
        actor: Actor,
        new_end: TtlWindowEnd,
        bucket_ttl_ms: u64,
    ) -> bool {
        let end = self.live_subtotal_expiry(actor);
        end.is_none_or(|end| self.may_join_window(end, new_end, bucket_ttl_ms))
    }

    /// Assigns the actor's subtotal to a TTL window; an increment must follow. A subtotal without live
    /// increments joins the earliest window that it may, or else starts one that ends at `new_end`.
    pub fn assign_subtotal_to_ttl_window(
        &mut self,
        actor: Actor,
        new_end: TtlWindowEnd,
        bucket_ttl_ms: u64,
    ) {
        if self.live_subtotal_expiry(actor).is_some() {
            return;
        }
        let ends = self.live_sums_by_ttl_window().into_keys();
        let joinable = ends.filter(|end| self.may_join_window(*end, new_end, bucket_ttl_ms));
        // A compacted window comes last, because it may have begun under any TTL.
        let joined = joinable.map(|end| (end, self.ttl_of_window(end)));
        let joined = joined.min_by_key(|(_, ttl_ms)| ttl_ms.is_none());
        let (end, ttl_ms) =
            joined.unwrap_or_else(|| (new_end, new_end.at_ms().map(|_| bucket_ttl_ms)));
        let subtotal = self.subtotals.entry(actor).or_default();
        // Mark the subtotal's expired increments as deleted, so that the new window does not revive them.
        subtotal.deleted = subtotal.current;
        subtotal.window_end = end;
        subtotal.window_ttl_ms = ttl_ms.unwrap_or(0);
    }
}
