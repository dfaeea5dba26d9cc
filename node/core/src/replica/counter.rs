//! Changes a counter on this replica: increments, deletes, and the votes and commits of folds.

use quorate_wire::Limit;

use super::{
    Replica,
    fallback_shards::LastWrite,
    held::encode_record,
    job::{ActiveKey, Caller, FoldVote, Intent, Refusal, Waits},
    location::Location,
};
use crate::model::versions::{
    Actor, Admission, Coordinated, Dot, ReceiveError, Received, Rule, VersionSet, VersionWrite,
    counter::{Answer, Base, Counter, CounterRefusal, Counting, End, Increment},
    receive, receive_under,
};

/// The most increments without an acknowledgement that a node remembers. Then it ends all its shards.
const UNANSWERED_MAX: usize = 16_384;

impl Replica {
    /// Applies an increment, or a delete if there is no `counting`, to the merged state of the key.
    pub(super) fn apply_counter_write(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        write: &VersionWrite,
        admission: &Admission,
        counting: Option<Counting>,
    ) -> Result<Coordinated, Refusal> {
        admission.check(local, write)?;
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
            self.retire_actors();
            self.unanswered.clear();
        }
        counter.expire(write.now_ms);
        let fresh = counting.map_or(End::NEVER, |counting| {
            counter.fresh_end(write.now_ms, counting.lifetime)
        });
        let (actor, rule) = self.choose_counter_actor(location, local, &counter, fresh)?;
        let dot = if let Some(increment) = increment {
            if write.now_ms == 0 && local.is_some_and(VersionSet::can_expire) {
                // This increment might join a window that has ended.
                return Err(Refusal::Limit(Limit::ClocksCompared));
            }
            if !counter.has_room_for(actor, self.counter_shards_max) {
                return Err(Refusal::CounterFull);
            }
            counter.enter_window(actor, fresh);
            let dot = counter.count(
                actor,
                increment,
                at_ms,
                write.repeated,
                self.counter_listed,
                |dot| self.increment_outcome(dot),
            )?;
            self.unanswered.insert(dot, Answer::Open);
            dot
        } else {
            counter.deleted_ms = counter.deleted_ms.max(at_ms);
            counter.next_dot(actor)
        };
        if location.is_hint() {
            let gc_epoch = self.gc_epoch(location.key.token);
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
    fn choose_counter_actor(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        counter: &Counter,
        fresh: End,
    ) -> Result<(Actor, Option<Rule>), Refusal> {
        let proof;
        let vector = if location.is_hint() {
            let gc_epoch = self.gc_epoch(location.key.token);
            proof = local.and_then(|hint| {
                self.fallback_shards
                    .last_own_dot_vector(&location.key, gc_epoch, hint)
            });
            proof.as_ref()
        } else {
            local.map(VersionSet::version_vector)
        };
        let uuid = self.minter.uuid();
        let vector = vector.filter(|vector| {
            let (epoch, _) = vector.highest(uuid);
            let actor = Actor { uuid, epoch };
            // A shard that cannot make its duplicates ends, and keeps its list instead.
            let lacks_duplicates =
                counter.lacks_duplicates_for(actor, |dot| self.increment_outcome(dot));
            !lacks_duplicates && !counter.outlasts(actor, fresh)
        });
        let actor = self.minter.actor(vector);
        actor.map_err(|_| Refusal::Limit(Limit::EpochLease))
    }

    fn increment_outcome(&self, dot: Dot) -> Answer {
        let answer = self.unanswered.get(&dot);
        answer.copied().unwrap_or(Answer::Acknowledged)
    }

    /// Merges a received state into the local one. The hint of a counter needs no new actor for that: a
    /// fallback does not rely on it to know its last dot.
    pub(super) fn merge_received(
        &mut self,
        location: &Location,
        local: Option<&VersionSet>,
        incoming: VersionSet,
    ) -> Result<Received, ReceiveError> {
        if location.is_hint() && incoming.counter().is_some() {
            return receive_under(None, local, incoming, &mut self.minter);
        }
        receive(local, incoming, &mut self.minter)
    }

    /// Lets the write of a fallback build on the hint that it has delivered last, if that is of a counter.
    pub(super) fn build_on_delivered_hint(&self, location: &Location, intent: &mut Intent) {
        if !location.is_hint() {
            return;
        }
        let gc_epoch = self.gc_epoch(location.key.token);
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
    pub(crate) fn record_increment_outcome(&mut self, dot: Dot, answer: Answer) {
        if self.unanswered.remove(&dot).is_some() && answer == Answer::Missing {
            self.unanswered.insert(dot, answer);
        }
    }

    /// Returns a number for a round of folding that this data directory has never used, and that is higher
    /// than all that it has. `None` if there is none now.
    pub(crate) fn next_fold_number(&mut self) -> Option<u64> {
        let is_own = self.minter.uuid() == self.identity.uuid;
        is_own.then(|| self.minter.take().ok())?
    }

    /// Votes for a fold, if this replica has the same part. The vote counts once it is on disk.
    pub(super) fn vote_on_fold(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: Caller,
        vote: &FoldVote,
    ) -> Waits {
        let base = &vote.base;
        let uuid = self.minter.uuid();
        self.update_intact_counter(entry, location, caller, |counter| {
            let is_counting = counter
                .newest_of(uuid)
                .is_some_and(|own| base.names.contains(&own));
            let is_in_turn =
                counter.voted == base.round || counter.voted < base.round && vote.is_first;
            let agrees = is_in_turn && !is_counting && counter.part(base) == Some(vote.part);
            counter.voted = base.round;
            agrees
        })
    }

    /// Commits a fold. The counter may have changed since the votes, but not its folded part.
    pub(super) fn commit_fold(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: Caller,
        base: Base,
    ) -> Waits {
        self.update_intact_counter(entry, location, caller, |counter| counter.commit(base))
    }

    /// Changes an undamaged counter. Refuses the job if there is none, or `change` returns false.
    fn update_intact_counter(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: Caller,
        change: impl FnOnce(&mut Counter) -> bool,
    ) -> Waits {
        let sound = entry
            .latest
            .version_set()
            .filter(|_| !entry.latest.is_suspect());
        let mut counter = sound.and_then(VersionSet::counter).cloned();
        let Some(counter) = counter.take_if(change) else {
            self.refuse_job(caller, location.clone(), Refusal::PreconditionFailed);
            return Waits::No;
        };
        if sound.and_then(VersionSet::counter) == Some(&counter) {
            return Waits::ForPendingWrites;
        }
        entry.latest = encode_record(&location.key, VersionSet::of_counter(counter), false);
        Waits::ForNextWrite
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
