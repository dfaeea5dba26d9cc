//! The state of a counter, and how it counts, merges and deletes.
//!
//! | part | content | merge |
//! |---|---|---|
//! | [`Shard`] of an actor | its count of dots `n`, total, [`WindowEnd`] and last increments | higher `n` |
//! | [`ShardTotal`] of a shard | the `n` and total that a delete saw | higher `n` |
//! | [`IncrementCopies`] of an operation | the dots under which it was applied | union |
//! | [`CompactedBase`] | for each end, the sum of the shards and duplicates that were folded | higher round |
//! | `voted`, `base_deleted`, `deleted_ms`, `expired` | two rounds and two times | maximum |
//!
//! ```text
//! value   = (base if base_deleted < base.round) + Σ (now.total − deleted.total) − Σ surplus
//! surplus = amount × (its dots above their shard's `deleted` − (1 if that is all of its dots))
//! ```
//!
//! To *fold* is to compact: old shards and duplicates become one sum, the base.
//! Each term has an end, and counts only while that is after `expired`.
//!
//! Only its actor changes a shard, so this is a PN-counter (Shapiro, Preguiça, Baquero, Zawirski). An
//! increment that was applied twice is never taken out of a shard: its [`IncrementCopies`] subtracts it. Sums wrap
//! at 64 bits. No rule assumes a quorum.
//!
//! Not decided here: when an actor ends (`versions::rules`), and how owners agree on a fold (`gc`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::model::versions::{
    dot::{Actor, Dot, OpHash},
    writer_table::{self, DatedOp, Retention, WRITERS_MAX},
};

/// No increment adds a duplicate to a counter that has this many.
pub const DUPLICATES_MAX: usize = 2_048;
/// A shard lists at most this many increments besides its writer table, those in progress included. Further
/// ones are refused.
const RECENT_INCREMENTS_MAX: usize = 1_024;
/// A counter with more shards than this has smaller writer tables, so that its record stays bounded.
const FULL_WRITER_TABLES_MAX: usize = 4;

/// When increments expire, in unix milliseconds. The default has always passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WindowEnd(pub u64);

impl WindowEnd {
    /// The end of increments without a ttl.
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the time in unix milliseconds, or `None` for [`NEVER`](Self::NEVER).
    #[must_use]
    pub fn at_ms(self) -> Option<u64> {
        (self != Self::NEVER).then_some(self.0)
    }
}

/// The sum of each window.
pub type WindowSums = BTreeMap<WindowEnd, i64>;

/// The sum of all that was folded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactedBase {
    /// The round of the last fold; zero if there was none.
    pub round: CompactionRound,
    /// The sums. Empty if every folded increment was deleted or had expired.
    pub sums: WindowSums,
    /// The shards that the last fold took, ascending. Merges drop them. Older states are fenced off.
    #[serde(rename = "names")]
    pub actors: Vec<Actor>,
    /// The duplicates up to this time, in unix milliseconds, are folded, and are never made again.
    pub upto_ms: u64,
}

/// Names one attempt to fold. No two attempts have the same round, and later ones have higher rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CompactionRound {
    /// The epoch of the ring.
    pub epoch: u64,
    /// A number that the initiator has reserved on its disk.
    pub number: u64,
}

/// Identifies an increment and all its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Increment {
    /// The hash of its operation id.
    pub op: OpHash,
    /// What it adds.
    pub amount: i64,
}

/// An increment in the list of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentIncrement {
    /// The counter of its dot.
    pub n: u64,
    /// Which increment it is.
    pub increment: Increment,
    /// When it was first sent, in unix milliseconds.
    pub at_ms: u64,
}

impl RecentIncrement {
    const fn dated_op(&self) -> DatedOp {
        DatedOp {
            at_ms: self.at_ms,
            op: self.increment.op,
        }
    }
}

/// The state of a shard at one of its dots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardTotal {
    /// The counter of the dot.
    pub n: u64,
    /// The sum of the increments up to that dot.
    pub total: i64,
}

/// What one actor has counted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shard {
    /// The newest state. A delete takes a dot too, but adds nothing.
    pub current: ShardTotal,
    /// The newest state that a delete has seen, or that belongs to an earlier window.
    pub deleted: ShardTotal,
    /// When the increments after `deleted` expire.
    pub window_end: WindowEnd,
    /// The writer table and the last increments, ascending by dot. Never empty once there was one.
    pub recent: Arc<[RecentIncrement]>,
    /// The newest time of an increment that has left the writer table.
    pub dedup_horizon_ms: u64,
}

impl Shard {
    /// True if some increment of this shard is not deleted.
    pub(super) fn is_live(&self) -> bool {
        self.recent
            .last()
            .is_some_and(|last| self.deleted.n < last.n)
    }

    pub(super) fn net_total(&self) -> i64 {
        self.current.total.wrapping_sub(self.deleted.total)
    }

    /// Lists `new`, and drops what is neither among the last `recent_max` increments, nor in progress, nor in a
    /// writer table of `capacity` entries. Returns the dropped increments whose answer is missing.
    fn remember_increment(
        &mut self,
        new: RecentIncrement,
        recent_max: usize,
        capacity: usize,
        ack_state: impl Fn(u64) -> AckState,
    ) -> Result<Vec<RecentIncrement>, CounterRejection> {
        // Choosing the table costs a sort, so increments leave the list in steps.
        let is_due = new.n.is_multiple_of(recent_max as u64 / 8 + 1)
            || RECENT_INCREMENTS_MAX <= self.recent.len();
        let unlisted = (self.recent.len() + 1).saturating_sub(recent_max.max(1));
        let (old, young) = self.recent.split_at(if is_due { unlisted } else { 0 });
        let since_ms = young.iter().fold(new.at_ms, |ms, one| ms.min(one.at_ms));
        let dates: Vec<_> = old.iter().map(RecentIncrement::dated_op).collect();
        let mut kept = Vec::with_capacity(self.recent.len() + 1);
        let mut missing = Vec::new();
        let mut pending = 0;
        for (old, retention) in old
            .iter()
            .zip(writer_table::decide_retention(&dates, since_ms, capacity))
        {
            let ack_state = ack_state(old.n);
            pending += usize::from(ack_state == AckState::Pending);
            if ack_state == AckState::Pending || retention == Retention::InTable {
                kept.push(*old);
                continue;
            }
            if retention == Retention::Evicted {
                self.dedup_horizon_ms = self.dedup_horizon_ms.max(old.at_ms);
            }
            missing.extend((ack_state == AckState::Unacknowledged).then_some(old));
        }
        if pending + young.len() >= RECENT_INCREMENTS_MAX {
            return Err(CounterRejection::TooManyInFlight);
        }
        kept.extend_from_slice(young);
        kept.push(new);
        self.recent = kept.into();
        Ok(missing)
    }

    pub(super) fn last_increment_ms(&self) -> u64 {
        let times = self.recent.iter().map(|listed| listed.at_ms);
        times.fold(self.dedup_horizon_ms, u64::max)
    }
}

/// Where an increment was applied, if that may be more than once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IncrementCopies {
    /// The newest time among its copies, in unix milliseconds.
    pub at_ms: u64,
    /// The dots of its copies.
    pub dots: BTreeSet<Dot>,
}

impl IncrementCopies {
    fn of(actor: Actor, listed: &RecentIncrement) -> Self {
        let n = listed.n;
        let at_ms = listed.at_ms;
        let dots = BTreeSet::from([Dot { actor, n }]);
        Self { at_ms, dots }
    }

    fn join(&mut self, other: &Self) {
        self.at_ms = self.at_ms.max(other.at_ms);
        self.dots.extend(&other.dots);
    }
}

/// What a reader has seen of a counter. A delete removes exactly this.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CounterContext {
    /// The state of each shard, ascending by actor.
    pub shards: Vec<(Actor, ShardTotal)>,
    /// The last round of folding that was voted on.
    pub voted_round: CompactionRound,
    /// The round of the base.
    pub base_round: CompactionRound,
}

/// What the coordinator knows of the answer to one of its increments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckState {
    /// The increment is still in progress.
    Pending,
    /// The client was told that it is stored.
    Acknowledged,
    /// The increment has ended otherwise, so a retry is likely.
    Unacknowledged,
}

/// Why a counter did not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CounterRejection {
    /// The increment was applied before.
    AlreadyApplied,
    /// The operation id has added another amount.
    OpIdReused,
    /// The retry is so old that the first attempt may have been forgotten.
    TooOld,
    /// The counter has its maximum of duplicates.
    TooManyDuplicates,
    /// Too many increments of this shard are in progress.
    TooManyInFlight,
    /// The context of the delete has seen more than this state.
    BehindContext,
    /// The owners have voted on a fold since the context of the delete was read.
    OutdatedContext,
}

/// The state of a counter on one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counter {
    /// What each actor has counted.
    pub shards: BTreeMap<Actor, Shard>,
    /// The increments that were, or may be, applied twice. All are newer than the base.
    pub duplicates: BTreeMap<Increment, IncrementCopies>,
    /// What was folded.
    pub base: CompactedBase,
    /// The last round of folding on which an owner has voted.
    pub voted_round: CompactionRound,
    /// The bases of the rounds up to this one are deleted.
    pub base_deleted: CompactionRound,
    /// When the last delete was sent, in unix milliseconds. The age of a tombstone counts from then.
    pub deleted_ms: u64,
    /// The latest end that a node has seen pass.
    pub expired_until: WindowEnd,
}

impl Counter {
    /// Returns the value, or `None` if every increment is deleted or has [expired](Self::expire).
    #[must_use]
    pub fn value(&self) -> Option<i64> {
        self.windows().into_values().reduce(i64::wrapping_add)
    }

    /// True if `actor` has a shard, or its data directory has fewer than `shards_max`. The shards of
    /// other nodes do not count, so they never stop this one.
    #[must_use]
    pub fn within_shard_limit(&self, actor: Actor, shards_max: usize) -> bool {
        let own = self.shards.keys().filter(|other| other.uuid == actor.uuid);
        self.shards.contains_key(&actor) || own.count() < shards_max
    }

    /// Returns the newest time of an increment or delete, in unix milliseconds.
    #[must_use]
    pub fn modified_ms(&self) -> u64 {
        let times = self.shards.values().map(Shard::last_increment_ms);
        times.fold(self.base.upto_ms.max(self.deleted_ms), u64::max)
    }

    /// True if the shard of `actor` may soon need more duplicates than the counter has room for.
    pub fn nears_duplicate_limit(&self, actor: Actor, ack_state: impl Fn(Dot) -> AckState) -> bool {
        let capacity = DUPLICATES_MAX.saturating_sub(self.duplicates.len());
        let shard = self
            .shards
            .get(&actor)
            .filter(|shard| capacity < shard.recent.len());
        let is_missing = |listed: &&RecentIncrement| {
            ack_state(Dot { actor, n: listed.n }) == AckState::Unacknowledged
        };
        shard.is_some_and(|shard| capacity < shard.recent.iter().filter(is_missing).count())
    }

    /// Merges the state of another replica into this one.
    pub fn merge(&mut self, other: &Self) {
        // Both states have linked their own lists and duplicates. Only what is new here needs that again.
        let mut added = BTreeSet::new();
        for (actor, theirs) in &other.shards {
            let ours = self.shards.entry(*actor).or_default();
            let deleted = ours.deleted.max(theirs.deleted);
            if ours.current.n < theirs.current.n {
                let listed = theirs
                    .recent
                    .iter()
                    .filter(|listed| ours.current.n < listed.n);
                added.extend(listed.map(|listed| listed.increment));
                *ours = theirs.clone();
            }
            ours.deleted = deleted;
        }
        for (increment, theirs) in &other.duplicates {
            if self.duplicates.get(increment) != Some(theirs) {
                self.duplicates.entry(*increment).or_default().join(theirs);
                added.insert(*increment);
            }
        }
        if self.base.round < other.base.round {
            self.base = other.base.clone();
        }
        for actor in &self.base.actors {
            self.shards.remove(actor);
        }
        self.record_duplicates(&added);
        self.duplicates
            .retain(|_, duplicate| self.base.upto_ms < duplicate.at_ms);
        self.voted_round = self.voted_round.max(other.voted_round);
        self.base_deleted = self.base_deleted.max(other.base_deleted);
        self.deleted_ms = self.deleted_ms.max(other.deleted_ms);
        self.expired_until = self.expired_until.max(other.expired_until);
    }

    /// Adds each listed copy of these increments to its duplicate. Two copies without a duplicate get one.
    fn record_duplicates(&mut self, increments: &BTreeSet<Increment>) {
        let mut copies = Vec::new();
        for (actor, shard) in self.shards.iter().filter(|_| !increments.is_empty()) {
            // The duplicate of an older copy is folded, and would subtract it a second time.
            let listed = shard
                .recent
                .iter()
                .filter(|listed| self.base.upto_ms < listed.at_ms);
            let listed = listed.filter(|listed| increments.contains(&listed.increment));
            copies.extend(listed.map(|listed| (listed, *actor)));
        }
        copies.sort_unstable_by_key(|(listed, _)| listed.increment);
        for copies in copies.chunk_by(|(a, _), (b, _)| a.increment == b.increment) {
            let increment = copies[0].0.increment;
            if copies.len() > 1 || self.duplicates.contains_key(&increment) {
                let duplicate = self.duplicates.entry(increment).or_default();
                for (listed, actor) in copies {
                    duplicate.join(&IncrementCopies::of(*actor, listed));
                }
            }
        }
    }

    /// Returns the amount that an operation has added, if the counter lists it or has a duplicate for it.
    #[must_use]
    pub fn amount_of(&self, op: OpHash) -> Option<i64> {
        let listed = self.shards.values().flat_map(|shard| shard.recent.iter());
        let mut known = listed
            .map(|listed| &listed.increment)
            .chain(self.duplicates.keys());
        known.find(|known| known.op == op).map(|known| known.amount)
    }

    /// True if an increment that is neither listed nor a duplicate may have been applied nevertheless. It was
    /// not sent before `at_ms`.
    #[must_use]
    pub fn may_have_dropped(&self, op: OpHash, at_ms: u64) -> bool {
        let forgotten = self.shards.values().map(|shard| shard.dedup_horizon_ms);
        let mut listed = self.shards.values().flat_map(|shard| shard.recent.iter());
        at_ms <= forgotten.fold(self.base.upto_ms, u64::max)
            || listed.any(|listed| listed.dated_op().subsumes(DatedOp { at_ms, op }))
    }

    /// Checks that an increment from `at_ms` may be applied. `is_resent` is true if an earlier attempt may
    /// have been applied.
    ///
    /// # Errors
    ///
    /// If it was applied before, or may have been.
    pub fn check_retry(
        &self,
        increment: Increment,
        at_ms: u64,
        is_resent: bool,
    ) -> Result<(), CounterRejection> {
        let is_old = is_resent && self.may_have_dropped(increment.op, at_ms);
        match self.amount_of(increment.op) {
            Some(amount) if amount == increment.amount => Err(CounterRejection::AlreadyApplied),
            Some(_) => Err(CounterRejection::OpIdReused),
            None if is_old => Err(CounterRejection::TooOld),
            None => Ok(()),
        }
    }

    /// Applies an increment under the next dot of `actor`. The shard then lists its last `recent_max`
    /// increments, its writer table, and the older ones whose `ack_state` is still open.
    ///
    /// # Errors
    ///
    /// If the counter would outgrow a limit. It must then be dropped.
    pub fn apply_increment(
        &mut self,
        actor: Actor,
        increment: Increment,
        at_ms: u64,
        is_resent: bool,
        recent_max: usize,
        ack_state: impl Fn(Dot) -> AckState,
    ) -> Result<Dot, CounterRejection> {
        let duplicates_before = self.duplicates.len();
        let dot = self.next_dot(actor);
        let capacity = WRITERS_MAX.min(WRITERS_MAX * FULL_WRITER_TABLES_MAX / self.shards.len());
        let shard = self.shards.entry(actor).or_default();
        shard.current.total = shard.current.total.wrapping_add(increment.amount);
        let n = dot.n;
        let new = RecentIncrement {
            n,
            increment,
            at_ms,
        };
        let mut repeatable = Vec::from_iter(is_resent.then_some(new));
        repeatable.extend(
            shard.remember_increment(new, recent_max, capacity, |n| ack_state(Dot { actor, n }))?,
        );
        for recent_max in repeatable
            .iter()
            .filter(|recent_max| self.base.upto_ms < recent_max.at_ms)
        {
            let duplicate = self.duplicates.entry(recent_max.increment).or_default();
            duplicate.join(&IncrementCopies::of(actor, recent_max));
        }
        let fits = self.duplicates.len() <= DUPLICATES_MAX.max(duplicates_before);
        fits.then_some(dot)
            .ok_or(CounterRejection::TooManyDuplicates)
    }

    /// Takes the next dot of an actor, and adds nothing.
    pub fn next_dot(&mut self, actor: Actor) -> Dot {
        let shard = self.shards.entry(actor).or_default();
        shard.current.n += 1;
        let n = shard.current.n;
        Dot { actor, n }
    }

    /// Returns what a reader of this state sees.
    #[must_use]
    pub fn causal_context(&self) -> CounterContext {
        let shards = self.shards.iter();
        CounterContext {
            shards: shards
                .map(|(actor, shard)| (*actor, shard.current))
                .collect(),
            voted_round: self.voted_round,
            base_round: self.base.round,
        }
    }

    /// Deletes the increments that a reader has seen.
    ///
    /// # Errors
    ///
    /// If this state lacks some of them, or they may have been folded with others since.
    pub fn delete(&mut self, seen: &CounterContext) -> Result<(), CounterRejection> {
        if seen.voted_round < self.voted_round {
            return Err(CounterRejection::OutdatedContext);
        }
        let holds = |(actor, tally): &(Actor, ShardTotal)| {
            let shard = self.shards.get(actor);
            self.base.actors.contains(actor)
                || shard.is_some_and(|shard| tally.n <= shard.current.n)
        };
        let covers = seen.voted_round == self.voted_round
            && seen.base_round <= self.base.round
            && seen.shards.iter().all(holds);
        if !covers {
            return Err(CounterRejection::BehindContext);
        }
        self.delete_seen(seen);
        Ok(())
    }

    fn delete_seen(&mut self, seen: &CounterContext) {
        for (actor, tally) in &seen.shards {
            if let Some(shard) = self.shards.get_mut(actor) {
                shard.deleted = shard.deleted.max(*tally);
            }
        }
        // A reader who saw the vote saw all that its round folds, even before the commit.
        self.base_deleted = self.base_deleted.max(seen.voted_round);
    }
}
