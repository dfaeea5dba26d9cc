//! Applies increments and deletes to counters, and keeps the state that this needs besides their records.

use std::collections::BTreeMap;

use quorate_wire::Limit;

use super::{
    fallback_shards::{FallbackShards, LastWrite},
    job::{Intent, Refusal},
    location::Location,
};
use crate::model::{
    gc_epoch::GcEpoch,
    limits::Limits,
    versions::{
        Actor, Coordinated, Dot, Minter, Rule, VersionSet, VersionWrite,
        counter::{Answer, Counter, CounterRefusal, Counting, End, Increment},
    },
};

/// The most increments without an acknowledgement that a node remembers. Then it ends all its shards.
const UNANSWERED_MAX: usize = 16_384;

#[derive(Debug)]
pub(crate) struct Counters {
    /// The increments that this process has coordinated and not acknowledged. Their retries may come late,
    /// so they must become duplicates when they leave the list of their shard.
    unanswered: BTreeMap<Dot, Answer>,
    pub(crate) fallback_shards: FallbackShards,
    /// See [`Limits::counter_listed`].
    listed: usize,
    /// See [`Limits::counter_shards_max`].
    shards_max: usize,
}

impl Counters {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            unanswered: BTreeMap::new(),
            fallback_shards: FallbackShards::new(limits.hints_max),
            listed: limits.counter_listed,
            shards_max: limits.counter_shards_max,
        }
    }

    /// Applies an increment, or a delete if there is no `counting`, to the merged state of the key.
    pub(super) fn apply(
        &mut self,
        minter: &mut Minter,
        location: &Location,
        gc_epoch: GcEpoch,
        local: Option<&VersionSet>,
        write: &VersionWrite,
        counting: Option<Counting>,
    ) -> Result<Coordinated, Refusal> {
        let mut counter = local
            .and_then(VersionSet::counter)
            .cloned()
            .unwrap_or_default();
        let increment = counting.map(|counting| Increment {
            op: write.op.hash(),
            amount: counting.amount,
        });
        let at_ms = write.written_at_ms;
        let admitted = match (increment, &write.context.counter) {
            (Some(increment), _) => counter.admit(
                increment,
                write.sent_ms.unwrap_or(at_ms),
                write.sent_ms.is_some(),
            ),
            (None, Some(seen)) => counter.delete(seen),
            // As in other buckets, a delete without a context removes nothing.
            (None, None) => Ok(()),
        };
        if admitted == Err(CounterRefusal::Known) {
            return Ok(Coordinated::AlreadyApplied);
        }
        admitted.map_err(Refusal::from)?;
        if self.unanswered.len() >= UNANSWERED_MAX {
            // No increment leaves the list of a shard that has ended.
            minter.retire_actors();
            self.unanswered.clear();
        }
        counter.expire(write.now_ms);
        let fresh = counting.map_or(End::NEVER, |counting| {
            counter.fresh_end(write.now_ms, counting.lifetime)
        });
        let (actor, rule) =
            self.choose_actor(minter, location, gc_epoch, local, &counter, fresh)?;
        let dot = if let Some(increment) = increment {
            if write.now_ms == 0 && local.is_some_and(VersionSet::can_expire) {
                // This increment might join a window that has ended.
                return Err(Refusal::Limit(Limit::ClocksCompared));
            }
            if !counter.has_room_for(actor, self.shards_max) {
                return Err(Refusal::CounterFull);
            }
            counter.enter_window(actor, fresh);
            let dot = counter.count(
                actor,
                increment,
                at_ms,
                write.retry.is_resent(),
                self.listed,
                |dot| self.increment_outcome(dot),
            )?;
            self.unanswered.insert(dot, Answer::Open);
            dot
        } else {
            counter.deleted_ms = counter.deleted_ms.max(at_ms);
            counter.next_dot(actor)
        };
        if location.is_hint() {
            let last = LastWrite {
                dot,
                gc_epoch,
                at_ms,
            };
            self.fallback_shards
                .record_hinted_write(&location.key, last);
        }
        let version_set = VersionSet::of_counter(counter);
        Ok(Coordinated::Minted {
            dot,
            version_set,
            rule,
        })
    }

    /// Returns the actor of a write that must end by `fresh`, and why it is a new one.
    fn choose_actor(
        &self,
        minter: &mut Minter,
        location: &Location,
        gc_epoch: GcEpoch,
        local: Option<&VersionSet>,
        counter: &Counter,
        fresh: End,
    ) -> Result<(Actor, Option<Rule>), Refusal> {
        let proof;
        let vector = if location.is_hint() {
            proof = local.and_then(|hint| {
                self.fallback_shards
                    .last_own_dot_vector(&location.key, gc_epoch, hint)
            });
            proof.as_ref()
        } else {
            local.map(VersionSet::version_vector)
        };
        let uuid = minter.uuid();
        let vector = vector.filter(|vector| {
            let (epoch, _) = vector.highest(uuid);
            let actor = Actor { uuid, epoch };
            // A shard that cannot make its duplicates ends, and keeps its list instead.
            let lacks_duplicates =
                counter.lacks_duplicates_for(actor, |dot| self.increment_outcome(dot));
            !lacks_duplicates && !counter.outlasts(actor, fresh)
        });
        let actor = minter.actor(vector);
        actor.map_err(|_| Refusal::Limit(Limit::EpochLease))
    }

    fn increment_outcome(&self, dot: Dot) -> Answer {
        let answer = self.unanswered.get(&dot);
        answer.copied().unwrap_or(Answer::Acknowledged)
    }

    /// Lets the write of a fallback build on the hint that it has delivered last, if that is of a counter.
    pub(super) fn build_on_delivered_hint(
        &self,
        location: &Location,
        gc_epoch: GcEpoch,
        intent: &mut Intent,
    ) {
        let at_ms = intent.write.written_at_ms;
        let kept = self
            .fallback_shards
            .delivered_hint(&location.key, gc_epoch, at_ms);
        if let Some(kept) = kept.and_then(VersionSet::counter) {
            let base = intent.base.get_or_insert_default();
            base.change_counter(|counter| counter.merge(kept));
        }
    }

    /// Records how the write with this dot has ended, if it is an increment.
    pub(crate) fn record_outcome(&mut self, dot: Dot, answer: Answer) {
        if self.unanswered.remove(&dot).is_some() && answer == Answer::Missing {
            self.unanswered.insert(dot, answer);
        }
    }
}

impl From<CounterRefusal> for Refusal {
    fn from(why: CounterRefusal) -> Self {
        match why {
            CounterRefusal::Known | CounterRefusal::Reused => Self::OpIdReused,
            CounterRefusal::TooOld => Self::TooOld,
            CounterRefusal::Full => Self::CounterFull,
            CounterRefusal::Busy => Self::Limit(Limit::KeyQueue),
            CounterRefusal::Behind => Self::BehindContext,
            CounterRefusal::Outdated => Self::OutdatedContext,
        }
    }
}
