//! Changes a counter on this replica: increments, deletes, and the votes and commits of folds.

use quorate_wire::Limit;

use super::{
    Replica,
    held::hold,
    job::{ActiveKey, Caller, Counting, FoldVote, Refusal, Waits},
    location::Location,
};
use crate::versions::{
    Container, Coordinated, Dot, VersionWrite,
    counter::{Answer, Base, Counter, End, Increment, Uncounted},
};

/// The most increments without an acknowledgement that a node remembers. Then it ends all its shares.
const UNANSWERED_MAX: usize = 16_384;

impl Replica {
    /// Applies an increment, or a delete if there is no `counting`, to the merged state of the key.
    pub(super) fn count(
        &mut self,
        local: Option<&Container>,
        write: &VersionWrite,
        counting: Option<Counting>,
    ) -> Result<Coordinated, Refusal> {
        let mut counter = local
            .and_then(Container::counter)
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
        if admitted == Err(Uncounted::Known) {
            return Ok(Coordinated::AlreadyApplied);
        }
        admitted.map_err(Refusal::from)?;
        if self.unanswered.len() >= UNANSWERED_MAX {
            // No increment leaves the list of a share that has ended.
            self.renew_epochs();
            self.unanswered.clear();
        }
        let unanswered = &self.unanswered;
        let answer = |dot| {
            unanswered
                .get(&dot)
                .map_or(Answer::Acknowledged, |answer| *answer)
        };
        counter.expire(write.now_ms);
        let fresh = counting.map_or(End::NEVER, |counting| {
            counter.fresh_end(write.now_ms, counting.lifetime)
        });
        // A share that cannot make its notes ends, and keeps its list instead.
        let newest = counter.newest_of(self.minter.uuid());
        let goes_on = newest.is_none_or(|actor| {
            !counter.lacks_notes_for(actor, answer) && !counter.outlasts(actor, fresh)
        });
        let actor = self
            .minter
            .actor(local.filter(|_| goes_on).map(Container::clock));
        let (actor, rule) = actor.map_err(|_| Refusal::Limit(Limit::EpochLease))?;
        let minted = |dot, counter| Coordinated::Minted {
            dot,
            container: Container::of_counter(counter),
            rule,
        };
        let Some((increment, counting)) = increment.zip(counting) else {
            counter.deleted_ms = counter.deleted_ms.max(at_ms);
            return Ok(minted(counter.next_dot(actor), counter));
        };
        if write.now_ms == 0 && local.is_some_and(Container::can_expire) {
            // If the counter has expired, this increment would be deleted with it.
            return Err(Refusal::Limit(Limit::ClocksCompared));
        }
        if !counter.has_room_for(actor, counting.shares_max) {
            return Err(Refusal::CounterFull);
        }
        counter.enter_window(actor, fresh);
        let dot = counter.count(
            actor,
            (increment, at_ms),
            write.repeated,
            counting.listed,
            answer,
        )?;
        self.unanswered.insert(dot, Answer::Open);
        Ok(minted(dot, counter))
    }

    /// Notes how the write with this dot has ended, if it is an increment.
    pub(crate) fn answered(&mut self, dot: Dot, answer: Answer) {
        if self.unanswered.remove(&dot).is_some() && answer == Answer::Missing {
            self.unanswered.insert(dot, answer);
        }
    }

    /// Returns a number for a round of folding that this data directory has never used, and that is higher
    /// than all that it has. `None` if there is none now.
    pub(crate) fn fold_number(&mut self) -> Option<u64> {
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
        let (base, uuid) = (&vote.base, self.minter.uuid());
        self.change_sound(entry, location, caller, |counter| {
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
    pub(super) fn fold(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: Caller,
        base: Base,
    ) -> Waits {
        self.change_sound(entry, location, caller, |counter| counter.commit(base))
    }

    /// Changes an undamaged counter. Refuses the job if there is none, or `change` returns false.
    fn change_sound(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: Caller,
        change: impl FnOnce(&mut Counter) -> bool,
    ) -> Waits {
        let sound = entry
            .latest
            .container()
            .filter(|_| !entry.latest.is_suspect());
        let mut counter = sound.and_then(Container::counter).cloned();
        let Some(counter) = counter.take_if(change) else {
            self.refuse_for(caller, location.clone(), Refusal::PreconditionFailed);
            return Waits::No;
        };
        if sound.and_then(Container::counter) == Some(&counter) {
            return Waits::ForWhatIsThere;
        }
        entry.latest = hold(&location.key, Container::of_counter(counter), false);
        Waits::ForNextWrite
    }
}

impl From<Uncounted> for Refusal {
    fn from(why: Uncounted) -> Self {
        match why {
            Uncounted::Known | Uncounted::Reused => Self::OpIdReused,
            Uncounted::TooOld => Self::TooOld,
            Uncounted::Full => Self::CounterFull,
            Uncounted::Busy => Self::Limit(Limit::KeyQueue),
            Uncounted::Behind => Self::BehindContext,
            Uncounted::Outdated => Self::OutdatedContext,
        }
    }
}
