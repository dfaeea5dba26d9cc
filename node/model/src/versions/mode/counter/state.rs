//! The state of a counter, and how it counts, merges and deletes.
//!
//! | part | content | merge |
//! |---|---|---|
//! | [`Subtotal`] of an actor | dot count `n`, total, [`TtlWindowEnd`] and last increments | higher `n` |
//! | [`Tally`] of a subtotal | the `n` and total that a delete saw | higher `n` |
//! | [`DuplicateIncrementDots`] of an operation | the dots under which it was applied | union |
//! | [`CompactedBase`] | for each window, the sum of the compacted subtotals and duplicates | higher round |
//! | `voted_round`, `base_deleted`, `deleted_ms`, `expired_until` | two rounds and two times | maximum |
//!
//! ```text
//! value   = (base if base_deleted < base.round) + Σ (current.total − deleted.total) − Σ surplus
//! surplus = amount × (its dots above their subtotal's `deleted` − (1 if that is all of its dots))
//! ```
//!
//! Compaction replaces old subtotals and duplicates with their sum, the *base*. Each term of the formula
//! belongs to a TTL window, and counts only if that window ends after `expired_until`.
//!
//! Only its actor changes a subtotal, so this is a PN-counter (Shapiro, Preguiça, Baquero, Zawirski). An
//! increment that was applied twice stays in both subtotals, and a *duplicate* entry
//! ([`DuplicateIncrementDots`]) subtracts the surplus. No rule assumes a quorum.
//!
//! The value is exact, even if concurrent increments take it beyond 64 bits. Each stored number has 64 bits,
//! so an actor takes a new subtotal before its total grows too large, and a sum that is too large for the
//! base is not compacted.
//!
//! `versions::new_actor_rules` retires actors, and `gc` gets the owners to agree on a compaction.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Add as _, Range},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::duplicates::{
    DuplicateIncrementDots, DuplicateIncrements, IncrementIdentity, NewDuplicates,
};
use crate::versions::{
    dot::{Actor, Dot, OpHash},
    last_op_per_writer::{self, RetentionDecision, StrandedOps, TimestampedOp, WRITERS_MAX},
};

/// Maximum number of duplicate entries in a counter. An increment that would add another is rejected.
pub const DUPLICATE_INCREMENTS_MAX: usize = 2_048;
/// The number of recent and in-flight increments, besides the last increment of each writer (the writer
/// table), at which a subtotal rejects further ones. It is checked only once every few increments.
const RECENT_INCREMENTS_MAX: usize = 1_024;
/// Beyond this many subtotals, each subtotal remembers fewer writers, so that the record stays bounded.
const SUBTOTALS_WITH_FULL_DEDUP_MAX: usize = 4;

/// A subtotal is continued only within this range, so that the difference of two totals fits in 64 bits.
const CONTINUED_TOTALS: Range<i64> = i64::MIN / 2..-(i64::MIN / 2);

/// The time at which a group of increments expires, in Unix milliseconds. The default is in the past.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TtlWindowEnd(pub u64);

impl TtlWindowEnd {
    /// The expiry time of increments without a TTL.
    pub const NEVER_EXPIRES: Self = Self(u64::MAX);

    /// Returns the time in Unix milliseconds, or `None` for [`NEVER_EXPIRES`](Self::NEVER_EXPIRES).
    #[must_use]
    pub fn at_ms(self) -> Option<u64> {
        (self != Self::NEVER_EXPIRES).then_some(self.0)
    }
}

/// The sums of a counter's increments, grouped by expiry time.
pub type TtlWindowSums = BTreeMap<TtlWindowEnd, i64>;

/// The total of a counter's old subtotals and duplicate entries, which compaction has removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactedBase {
    /// The round of the last compaction; zero if there was none.
    pub round: CompactionRound,
    /// The sum for each expiry time. Empty if all compacted increments were deleted or had expired.
    pub sums: TtlWindowSums,
    /// The last compaction's subtotals, ascending, which merges drop. The GC epoch excludes older states.
    #[serde(rename = "names")]
    pub actors: Vec<Actor>,
    /// Duplicate entries up to this time, in Unix milliseconds, are compacted and never recreated.
    pub upto_ms: u64,
}

/// Uniquely identifies one attempt to compact a counter. Later attempts have higher rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CompactionRound {
    /// The epoch of the ring.
    pub epoch: u64,
    /// A unique number from a range that the initiating node has reserved on disk.
    pub number: u64,
}

/// An increment that a subtotal remembers in order to recognise retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentIncrement {
    /// The sequence number of the increment's dot.
    pub n: u64,
    /// The increment's operation id and amount.
    pub increment: IncrementIdentity,
    /// When it was first sent, in Unix milliseconds.
    pub at_ms: u64,
}

impl RecentIncrement {
    const fn timestamped_op(&self) -> TimestampedOp {
        TimestampedOp { at_ms: self.at_ms, op: self.increment.op }
    }
}

/// Decides which increments a subtotal remembers, besides those in flight.
#[derive(Clone, Copy, Debug)]
pub struct IncrementRetention<'a> {
    /// The subtotal remembers this many of its last increments, and each recent writer's last one.
    pub recent_max: usize,
    /// The cluster's time in Unix milliseconds, or zero. No id ages by the later date of a wrong clock.
    pub now_ms: u64,
    /// It also remembers the older ones that may be stranded.
    ///
    /// Every increment copies its whole subtotal. So, unlike other modes, a counter does not keep all ids
    /// after the watermark, which would halve its throughput during a long outage.
    pub stranded: StrandedOps<'a>,
}

impl IncrementRetention<'_> {
    /// For tests: a retention under which no increment is stranded.
    #[must_use]
    pub const fn with_recent_max(recent_max: usize) -> Self {
        Self { recent_max, now_ms: u64::MAX, stranded: StrandedOps::NONE }
    }
}

/// A subtotal's running total as of one of its writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tally {
    /// The sequence number of that write's dot.
    pub n: u64,
    /// The sum of the increments up to that dot.
    pub total: i64,
}

/// One actor's contribution to a counter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subtotal {
    /// The current total. A delete also advances its sequence number, without changing the sum.
    pub current: Tally,
    /// The earlier total to subtract from `current`, because it was deleted or has expired.
    pub deleted: Tally,
    /// When the increments after `deleted` expire.
    pub window_end: TtlWindowEnd,
    /// The bucket's TTL from which `window_end` was computed, in milliseconds. Zero if that is unknown, or if
    /// the window has its own expiry or none.
    pub window_ttl_ms: u64,
    /// The latest increments, and each writer's last one, ascending by dot. Empty only before the first.
    pub recent: Arc<[RecentIncrement]>,
    /// The time of the newest increment evicted from the writer table. Older retries may go unrecognised.
    pub dedup_horizon_ms: u64,
}

impl Subtotal {
    /// True if some increment of this subtotal is not deleted.
    pub(super) fn is_live(&self) -> bool {
        self.recent.last().is_some_and(|last| self.deleted.n < last.n)
    }

    /// Wraps because release 0.6.0 lets totals wrap, which leaves their difference intact.
    pub(super) fn total_minus_deleted(&self) -> i64 {
        self.current.total.wrapping_sub(self.deleted.total)
    }

    /// Adds `new` to `recent`, keeping the last `recent_max` increments, those in flight, and the last one of
    /// up to `capacity` writers. Returns the evicted increments that were never acknowledged.
    fn remember_increment(
        &mut self,
        new: RecentIncrement,
        IncrementRetention { recent_max, now_ms, stranded }: IncrementRetention<'_>,
        capacity: usize,
        ack_state: impl Fn(u64) -> IncrementAckState,
    ) -> Result<Vec<RecentIncrement>, CounterRejection> {
        // Eviction needs a sort, so it runs only once every few increments.
        let is_due = new.n.is_multiple_of(recent_max as u64 / 8 + 1);
        let unlisted = (self.recent.len() + 1).saturating_sub(recent_max.max(1));
        let (old, young) = self.recent.split_at(if is_due { unlisted } else { 0 });
        let since_ms = young.iter().fold(new.at_ms.min(now_ms), |ms, one| ms.min(one.at_ms));
        let dates: Vec<_> = old.iter().map(RecentIncrement::timestamped_op).collect();
        let mut kept = Vec::with_capacity(self.recent.len() + 1);
        let mut unacknowledged = Vec::new();
        let mut pending = 0;
        for (old, retention) in old
            .iter()
            .zip(last_op_per_writer::decide_retention(&dates, since_ms, stranded, capacity))
        {
            let ack_state = ack_state(old.n);
            pending += usize::from(ack_state == IncrementAckState::Pending);
            if ack_state == IncrementAckState::Pending || retention == RetentionDecision::InTable {
                kept.push(*old);
                continue;
            }
            if retention == RetentionDecision::Evicted {
                self.dedup_horizon_ms = self.dedup_horizon_ms.max(old.at_ms);
            }
            unacknowledged.extend((ack_state == IncrementAckState::Unacknowledged).then_some(old));
        }
        if is_due && pending + young.len() >= RECENT_INCREMENTS_MAX {
            return Err(CounterRejection::TooManyInFlight);
        }
        kept.extend_from_slice(young);
        kept.push(new);
        self.recent = kept.into();
        Ok(unacknowledged)
    }

    /// True if this subtotal has evicted an increment of `before` that may be `stranded`.
    fn has_evicted_stranded_op(&self, before: &Self, stranded: StrandedOps<'_>) -> bool {
        let is_lost = |old: &RecentIncrement| {
            old.at_ms <= self.dedup_horizon_ms
                && self.recent.binary_search_by_key(&old.n, |kept| kept.n).is_err()
                && stranded.may_include(old.timestamped_op())
        };
        before.dedup_horizon_ms < self.dedup_horizon_ms && before.recent.iter().any(is_lost)
    }

    pub(super) fn last_increment_ms(&self) -> u64 {
        let times = self.recent.iter().map(|listed| listed.at_ms);
        times.fold(self.dedup_horizon_ms, u64::max)
    }
}

impl DuplicateIncrementDots {
    fn from_recent_increment(actor: Actor, listed: &RecentIncrement) -> Self {
        let n = listed.n;
        let at_ms = listed.at_ms;
        let dots = [Dot { actor, n }].into();
        Self { at_ms, dots }
    }
}

/// The causal context of a counter read. A delete with this context removes exactly the increments read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CounterCausalContext {
    /// The state of each subtotal, ascending by actor.
    pub subtotals: Vec<(Actor, Tally)>,
    /// The last compaction round that was voted on.
    pub voted_round: CompactionRound,
    /// The last compaction round that was applied.
    pub base_round: CompactionRound,
}

/// Whether the coordinator has acknowledged an increment to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IncrementAckState {
    /// The increment is still in progress.
    Pending,
    /// The coordinator has reported success to the client.
    Acknowledged,
    /// The request ended without success, so the client is likely to retry.
    Unacknowledged,
}

/// Why an increment or delete was not applied to a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CounterRejection {
    /// The increment was applied before.
    AlreadyApplied,
    /// The operation id was already used with a different amount.
    OpIdReused,
    /// The retry is so old that the first attempt may have been forgotten.
    TooOld,
    /// The counter already has [`DUPLICATE_INCREMENTS_MAX`] entries for retried increments.
    TooManyDuplicates,
    /// Too many increments of this subtotal are in progress.
    TooManyInFlight,
    /// The increment would leave the value outside the range of 64 bits.
    Overflow,
    /// The delete's context covers updates that this replica has not received.
    BehindContext,
    /// The owners have voted on a compaction since the delete's context was read.
    OutdatedContext,
}

/// The state of a counter on one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counter {
    /// Each actor's contribution to the value.
    pub subtotals: BTreeMap<Actor, Subtotal>,
    /// The increments that retries may have applied twice. All are newer than `base.upto_ms`.
    pub duplicates: DuplicateIncrements,
    /// The total of the subtotals and duplicate entries that were compacted.
    pub base: CompactedBase,
    /// The last compaction round on which an owner has voted.
    pub voted_round: CompactionRound,
    /// `base` counts as deleted unless its round is later than this one.
    pub base_deleted: CompactionRound,
    /// When the last delete was sent, in Unix milliseconds. The age of a tombstone counts from then.
    pub deleted_ms: u64,
    /// The end of the latest TTL window that some node has seen expire.
    pub expired_until: TtlWindowEnd,
}

impl Counter {
    /// Returns the value, or `None` if every increment is deleted or has [expired](Self::expire).
    #[must_use]
    pub fn value(&self) -> Option<i128> {
        self.live_sums_by_ttl_window().into_values().reduce(i128::add)
    }

    /// Checks that the value fits in 64 bits after adding `amount`.
    ///
    /// # Errors
    ///
    /// `Overflow` if it does not.
    pub fn check_no_overflow(&self, amount: i64) -> Result<(), CounterRejection> {
        let sum = self.value().unwrap_or(0) + i128::from(amount);
        i64::try_from(sum).map(drop).map_err(|_| CounterRejection::Overflow)
    }

    /// True if `amount` may be added to the subtotal of `actor`. Otherwise it needs a new subtotal.
    #[must_use]
    pub fn subtotal_has_room(&self, actor: Actor, amount: i64) -> bool {
        self.subtotals.get(&actor).is_none_or(|subtotal| {
            let total = subtotal.current.total;
            CONTINUED_TOTALS.contains(&total)
                && CONTINUED_TOTALS.contains(&total.saturating_add(amount))
        })
    }

    /// True if `actor` already has a subtotal, or its data directory has fewer than `subtotals_max`. The
    /// limit is per node, so other nodes' subtotals never block this node's increments.
    #[must_use]
    pub fn within_subtotal_limit(&self, actor: Actor, subtotals_max: usize) -> bool {
        let own = self.subtotals.keys().filter(|other| other.uuid == actor.uuid);
        self.subtotals.contains_key(&actor) || own.count() < subtotals_max
    }

    /// Returns the newest time of an increment or delete, in Unix milliseconds.
    #[must_use]
    pub fn modified_ms(&self) -> u64 {
        let times = self.subtotals.values().map(Subtotal::last_increment_ms);
        times.fold(self.base.upto_ms.max(self.deleted_ms), u64::max)
    }

    /// True if tracking all unacknowledged increments of `actor` would exceed [`DUPLICATE_INCREMENTS_MAX`].
    pub fn unacked_exceed_duplicate_limit(
        &self,
        actor: Actor,
        ack_state: impl Fn(Dot) -> IncrementAckState,
    ) -> bool {
        let capacity = DUPLICATE_INCREMENTS_MAX.saturating_sub(self.duplicates.len());
        let subtotal =
            self.subtotals.get(&actor).filter(|subtotal| capacity < subtotal.recent.len());
        let is_unacknowledged = |listed: &&RecentIncrement| {
            ack_state(Dot { actor, n: listed.n }) == IncrementAckState::Unacknowledged
        };
        subtotal.is_some_and(|subtotal| {
            capacity < subtotal.recent.iter().filter(is_unacknowledged).count()
        })
    }

    /// Merges the state of another replica into this one.
    pub fn merge(&mut self, other: &Self) {
        // Each side has already detected its own duplicates, so only newly received increments are checked.
        let mut added = BTreeSet::new();
        for (actor, theirs) in &other.subtotals {
            let ours = self.subtotals.entry(*actor).or_default();
            let deleted = ours.deleted.max(theirs.deleted);
            if ours.current.n < theirs.current.n {
                let listed = theirs.recent.iter().filter(|listed| ours.current.n < listed.n);
                added.extend(listed.map(|listed| listed.increment));
                *ours = theirs.clone();
            }
            ours.deleted = deleted;
        }
        let received = other.duplicates.difference(&self.duplicates);
        added.extend(received.keys());
        self.duplicates.add(received);
        if self.base.round < other.base.round {
            self.base = other.base.clone();
        }
        for actor in &self.base.actors {
            self.subtotals.remove(actor);
        }
        self.record_duplicate_increments(&added);
        self.duplicates.remove_entries_up_to_ms(self.base.upto_ms);
        self.voted_round = self.voted_round.max(other.voted_round);
        self.base_deleted = self.base_deleted.max(other.base_deleted);
        self.deleted_ms = self.deleted_ms.max(other.deleted_ms);
        self.expired_until = self.expired_until.max(other.expired_until);
    }

    /// Searches all subtotals for copies of `increments`, and records those found in `duplicates` as needed.
    fn record_duplicate_increments(&mut self, increments: &BTreeSet<IncrementIdentity>) {
        let mut copies = Vec::new();
        for (actor, subtotal) in self.subtotals.iter().filter(|_| !increments.is_empty()) {
            // Skip copies that compaction has already corrected for, or they would be subtracted twice.
            let listed = subtotal.recent.iter().filter(|listed| self.base.upto_ms < listed.at_ms);
            let listed = listed.filter(|listed| increments.contains(&listed.increment));
            copies.extend(listed.map(|listed| (listed, *actor)));
        }
        copies.sort_unstable_by_key(|(listed, _)| listed.increment);
        let mut found = NewDuplicates::new();
        for copies in copies.chunk_by(|(a, _), (b, _)| a.increment == b.increment) {
            let increment = copies[0].0.increment;
            if copies.len() > 1 || self.duplicates.contains(increment) {
                let dots = copies.iter().map(|&(listed, actor)| Dot { actor, n: listed.n });
                let at_ms = copies.iter().map(|(listed, _)| listed.at_ms).max().unwrap_or(0);
                let copies = DuplicateIncrementDots { at_ms, dots: dots.collect() };
                found.entry(increment).or_default().merge(&copies);
            }
        }
        self.duplicates.add(found);
    }

    /// Returns the amount of the increment `op`, if the counter still remembers it.
    #[must_use]
    pub fn remembered_amount_of_op(&self, op: OpHash) -> Option<i64> {
        let listed = self.subtotals.values().flat_map(|subtotal| subtotal.recent.iter());
        let mut known = listed.map(|listed| listed.increment).chain(self.duplicates.find_op(op));
        known.find(|known| known.op == op).map(|known| known.amount)
    }

    /// True if the increment `op`, first sent at or after `at_ms`, may have been applied and since forgotten.
    /// Meaningful only if [`remembered_amount_of_op`](Self::remembered_amount_of_op) does not find it.
    #[must_use]
    pub fn may_have_evicted_increment(&self, op: OpHash, at_ms: u64) -> bool {
        let forgotten = self.subtotals.values().map(|subtotal| subtotal.dedup_horizon_ms);
        let mut listed = self.subtotals.values().flat_map(|subtotal| subtotal.recent.iter());
        at_ms <= forgotten.fold(self.base.upto_ms, u64::max)
            || listed.any(|listed| {
                listed.timestamped_op().displaces_earlier_op(TimestampedOp { at_ms, op })
            })
    }

    /// True if a subtotal has evicted an increment of `before` that may be `stranded`.
    pub(in crate::versions) fn has_evicted_stranded_op(
        &self,
        before: &Self,
        stranded: StrandedOps<'_>,
    ) -> bool {
        before.subtotals.iter().any(|(actor, old)| {
            self.subtotals.get(actor).is_some_and(|new| new.has_evicted_stranded_op(old, stranded))
        })
    }

    /// Checks that an increment from `at_ms` may be applied. `is_resent` is true if an earlier attempt may
    /// have been applied.
    ///
    /// # Errors
    ///
    /// `AlreadyApplied` or `OpIdReused` if the id is remembered, and `TooOld` if it may have been forgotten.
    pub fn check_retry_is_safe(
        &self,
        increment: IncrementIdentity,
        at_ms: u64,
        is_resent: bool,
    ) -> Result<(), CounterRejection> {
        let is_old = is_resent && self.may_have_evicted_increment(increment.op, at_ms);
        match self.remembered_amount_of_op(increment.op) {
            Some(amount) if amount == increment.amount => Err(CounterRejection::AlreadyApplied),
            Some(_) => Err(CounterRejection::OpIdReused),
            None if is_old => Err(CounterRejection::TooOld),
            None => Ok(()),
        }
    }

    /// Applies an increment under the next dot of `actor`, and returns that dot. The subtotal remembers the
    /// increments that `retention` names, and those whose `ack_state` is pending.
    ///
    /// # Errors
    ///
    /// `TooManyInFlight` or `TooManyDuplicates`. The caller must then discard this partly updated state.
    pub fn apply_increment(
        &mut self,
        actor: Actor,
        increment: IncrementIdentity,
        at_ms: u64,
        is_resent: bool,
        retention: IncrementRetention<'_>,
        ack_state: impl Fn(Dot) -> IncrementAckState,
    ) -> Result<Dot, CounterRejection> {
        let duplicates_before = self.duplicates.len();
        let dot = self.next_dot(actor);
        let capacity =
            WRITERS_MAX.min(WRITERS_MAX * SUBTOTALS_WITH_FULL_DEDUP_MAX / self.subtotals.len());
        let subtotal = self.subtotals.entry(actor).or_default();
        subtotal.current.total = subtotal.current.total.wrapping_add(increment.amount);
        let n = dot.n;
        let new = RecentIncrement { n, increment, at_ms };
        let mut repeatable = Vec::from_iter(is_resent.then_some(new));
        repeatable.extend(
            subtotal
                .remember_increment(new, retention, capacity, |n| ack_state(Dot { actor, n }))?,
        );
        let mut entries = NewDuplicates::new();
        for recent in repeatable.iter().filter(|recent| self.base.upto_ms < recent.at_ms) {
            let duplicate = entries.entry(recent.increment).or_default();
            duplicate.merge(&DuplicateIncrementDots::from_recent_increment(actor, recent));
        }
        self.duplicates.add(entries);
        let fits = self.duplicates.len() <= DUPLICATE_INCREMENTS_MAX.max(duplicates_before);
        fits.then_some(dot).ok_or(CounterRejection::TooManyDuplicates)
    }

    /// Allocates the actor's next dot without changing the counter's value.
    pub fn next_dot(&mut self, actor: Actor) -> Dot {
        let subtotal = self.subtotals.entry(actor).or_default();
        subtotal.current.n += 1;
        let n = subtotal.current.n;
        Dot { actor, n }
    }

    /// Returns the context with which a later delete removes exactly the increments in this state.
    #[must_use]
    pub fn causal_context(&self) -> CounterCausalContext {
        let subtotals = self.subtotals.iter();
        CounterCausalContext {
            subtotals: subtotals.map(|(actor, subtotal)| (*actor, subtotal.current)).collect(),
            voted_round: self.voted_round,
            base_round: self.base.round,
        }
    }

    /// Deletes the increments that a reader has seen.
    ///
    /// # Errors
    ///
    /// `BehindContext` if this state lacks some of them; `OutdatedContext` if they may have been compacted.
    pub fn delete(&mut self, seen: &CounterCausalContext) -> Result<(), CounterRejection> {
        if seen.voted_round < self.voted_round {
            return Err(CounterRejection::OutdatedContext);
        }
        let holds = |(actor, tally): &(Actor, Tally)| {
            let subtotal = self.subtotals.get(actor);
            self.base.actors.binary_search(actor).is_ok()
                || subtotal.is_some_and(|subtotal| tally.n <= subtotal.current.n)
        };
        let covers = seen.voted_round == self.voted_round
            && seen.base_round <= self.base.round
            && seen.subtotals.iter().all(holds);
        if !covers {
            return Err(CounterRejection::BehindContext);
        }
        self.delete_seen_increments(seen);
        Ok(())
    }

    fn delete_seen_increments(&mut self, seen: &CounterCausalContext) {
        for (actor, tally) in &seen.subtotals {
            if let Some(subtotal) = self.subtotals.get_mut(actor) {
                subtotal.deleted = subtotal.deleted.max(*tally);
            }
        }
        // A reader that saw a compaction vote also saw all increments of that round, even before its commit.
        self.base_deleted = self.base_deleted.max(seen.voted_round);
    }
}
