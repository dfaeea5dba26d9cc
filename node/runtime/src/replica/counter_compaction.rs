//! This replica's part in compacting the old subtotals of a counter: its vote and the commit.

use quorate_model::versions::{
    VersionSet,
    counter::{CompactedBase, Counter},
};

use super::{
    Replica,
    key_job::{ActiveKey, AwaitedStoreWrite, CompactionVoteRequest, JobRequester, Rejection},
    local_record::encode_as_local_record,
    record_location::Location,
};

impl Replica {
    /// Returns a compaction round number above all that this data directory has used. `None` if the node runs
    /// under a temporary UUID, or has exhausted its reserved numbers.
    pub fn next_compaction_round_number(&mut self) -> Option<u64> {
        let is_own = self.dot_allocator.uuid() == self.identity.uuid;
        is_own.then(|| self.dot_allocator.allocate_actor_epoch().ok())?
    }

    /// Votes for a counter compaction if the local subtotals match the proposal. The vote counts once on
    /// disk.
    pub(super) fn vote_on_compaction(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        vote: &CompactionVoteRequest,
    ) -> AwaitedStoreWrite {
        let base = &vote.base;
        let uuid = self.dot_allocator.uuid();
        self.update_counter_unless_suspect(entry, location, caller, |counter| {
            let is_counting = counter
                .newest_actor_of_data_dir(uuid)
                .is_some_and(|own| base.actors.contains(&own));
            let is_in_turn = counter.voted_round == base.round
                || counter.voted_round < base.round && vote.is_first_vote;
            let agrees = is_in_turn
                && !is_counting
                && counter.compaction_input_hash(base) == Some(vote.part_hash);
            counter.voted_round = base.round;
            agrees
        })
    }

    /// Applies an agreed compaction. Since the votes, only the counter's other parts may have changed.
    pub(super) fn commit_compaction(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        base: CompactedBase,
    ) -> AwaitedStoreWrite {
        self.update_counter_unless_suspect(entry, location, caller, |counter| {
            counter.commit_compaction(base)
        })
    }

    /// Applies `change` to a counter. Rejects the job if it is absent or suspect, or `change` returns false.
    fn update_counter_unless_suspect(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        change: impl FnOnce(&mut Counter) -> bool,
    ) -> AwaitedStoreWrite {
        let intact = entry.latest.version_set().filter(|_| !entry.latest.may_lack_writes());
        let mut counter = intact.and_then(VersionSet::counter).cloned();
        let Some(counter) = counter.take_if(change) else {
            self.reject_job(caller, location.clone(), Rejection::PreconditionFailed);
            return AwaitedStoreWrite::No;
        };
        if intact.and_then(VersionSet::counter) == Some(&counter) {
            return AwaitedStoreWrite::ForPendingWrites;
        }
        entry.latest =
            encode_as_local_record(&location.key, VersionSet::from_counter(counter), false);
        AwaitedStoreWrite::ForNextWrite
    }
}
