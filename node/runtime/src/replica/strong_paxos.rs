//! This replica's part in the agreement on strong keys: it promises rounds, accepts states, and
//! applies operations as a proposer.
//!
//! The rules are those of Paxos. A replica promises a round only if it has promised and holds
//! nothing above it, and accepts only states of rounds that it could still promise. Both are on disk
//! before it responds, whatever the node's durability. A corrupt record has lost its promise as well,
//! so it does neither until it is recovered.
//!
//! A copy from repair or a transfer is always stored if its ballot is greater, so that replicas
//! converge. The copy counts as accepted only if the replica could accept it now.

use std::sync::Arc;

use quorate_model::{
    storage::{
        RecordKey,
        format::{self, AcceptorState},
        gc_epochs::slot_of_token,
    },
    versions::{
        Actor, ActorEpochsExhausted, HlcTimestamp, VersionSet, VersionVector,
        strong::{Ballot, Round, apply},
    },
};
use quorate_ring::RingEpoch;
use quorate_wire::Limit;

use super::{
    Replica,
    corruption::CorruptionId,
    key_job::{ActiveKey, AwaitedStoreWrite, IncomingMerge, JobRequester, JobResult, Rejection},
    local_record::{LocalRecord, encode_with_paxos_vote},
    paxos_jobs::{AcceptorVote, PaxosResult, Proposal},
    record_location::Location,
};

impl JobResult {
    pub(super) const fn from_acceptor_vote(voted: AcceptorVote) -> Self {
        Self::Strong(PaxosResult::Voted(voted))
    }
}

/// A strong key's record on which this replica may vote, because it is intact and lacks no writes.
/// `round_min` is the lowest Paxos round in which the replica may still vote.
struct AcceptorRecord {
    version_set: VersionSet,
    vote: Option<AcceptorState>,
    round_min: Round,
}

impl Replica {
    /// Returns a new Paxos round for this node's proposals. It is higher than `above`, and belongs to
    /// ring epoch `epoch` or a later one.
    pub fn allocate_paxos_round(
        &mut self,
        above: Round,
        epoch: RingEpoch,
    ) -> Result<Round, ActorEpochsExhausted> {
        let sequence = above.sequence.next().get().max(epoch.get() << 32);
        Ok(Round {
            sequence: HlcTimestamp::new(sequence),
            actor: Actor {
                uuid: self.dot_allocator.uuid(),
                epoch: self.dot_allocator.allocate_actor_epoch()?,
            },
        })
    }

    /// Returns the proposer of a strong key's current state, if the record is active or cached.
    pub fn last_proposer(&self, key: &RecordKey) -> Option<Actor> {
        let location = &Location::from(key);
        let latest = |entry: &ActiveKey| entry.latest.version_set().and_then(VersionSet::ballot);
        let ballot = match self.active_keys.get(location) {
            Some(entry) => latest(entry),
            None => self.cache.peek(location)?.version_set()?.ballot(),
        };
        ballot.map(|ballot| ballot.round.actor)
    }

    fn acceptor_state(&self, entry: &ActiveKey, location: &Location) -> Option<AcceptorRecord> {
        let (version_set, vote) = match &entry.latest {
            LocalRecord::Unreadable => return None,
            LocalRecord::Present(stored) if stored.record.suspect => return None,
            LocalRecord::Present(stored) => (stored.record.version_set.clone(), stored.record.vote),
            LocalRecord::Absent => (VersionSet::new(), None),
        };
        // Garbage collection may have deleted the record together with its Paxos promise. Each GC round
        // raises the GC epoch above all such promises, so never vote in a Paxos round below the GC epoch.
        let gc_epoch = self.gc_epochs.epoch_of_slot(slot_of_token(location.key.token));
        let local = version_set.ballot().map(|ballot| ballot.round);
        let local = local.unwrap_or_else(|| Round::lowest_with_sequence(gc_epoch.get()));
        let round_min = vote.map_or(local, |vote| vote.promised.max(local));
        Some(AcceptorRecord { version_set, vote, round_min })
    }

    /// Delays the response to the caller until this replica's vote is on disk.
    pub(super) fn reply_when_vote_durable(
        &mut self,
        location: &Location,
        caller: JobRequester,
        voted: Result<(AcceptorVote, bool), Rejection>,
    ) -> AwaitedStoreWrite {
        match voted {
            Ok((voted, changed)) => AwaitedStoreWrite::ForVote(voted, changed),
            Err(why) => {
                self.reject_job(caller, location.clone(), why);
                AwaitedStoreWrite::No
            }
        }
    }

    /// Paxos phase 1: promises to ignore rounds below `round`, unless a higher round was promised.
    pub(super) fn promise(
        &self,
        entry: &mut ActiveKey,
        location: &Location,
        round: Round,
    ) -> Result<(AcceptorVote, bool), Rejection> {
        let local = self.acceptor_state(entry, location).ok_or(Rejection::Unreadable)?;
        if round < local.round_min {
            return Ok((AcceptorVote::Rejected(local.round_min), false));
        }
        let accepted = local.vote.is_some_and(|vote| vote.accepted);
        let vote = Some(AcceptorState { promised: round, accepted });
        let changed = vote != local.vote;
        if changed {
            set_state_and_vote(entry, location, local.version_set, vote);
        }
        let LocalRecord::Present(stored) = &entry.latest else {
            unreachable!("a promise makes a record")
        };
        Ok((AcceptorVote::Promised(Arc::clone(stored)), changed))
    }

    /// Paxos phase 2: accepts a proposed state, unless a higher round was promised. `base` is empty unless
    /// `incoming` is a delta.
    pub(super) fn accept(
        &self,
        entry: &mut ActiveKey,
        location: &Location,
        mut incoming: VersionSet,
        base: &VersionVector,
    ) -> Result<(AcceptorVote, bool), Rejection> {
        let local = self.acceptor_state(entry, location).ok_or(Rejection::Unreadable)?;
        let proposed = incoming.ballot().ok_or(Rejection::PreconditionFailed)?;
        if proposed.round < local.round_min {
            return Ok((AcceptorVote::Rejected(local.round_min), false));
        }
        // The replica may already hold this state, or a later one of the same round.
        let later = local.version_set.ballot().filter(|ours| proposed <= *ours);
        assert!(
            later.is_none_or(|ours| ours.round == proposed.round),
            "no state is accepted over one of a higher round"
        );
        let state = if later.is_some() {
            local.version_set
        } else if incoming.fill_delta_from_local(base, Some(&local.version_set)) {
            incoming
        } else {
            return Err(Rejection::BaseMissing);
        };
        let vote = Some(AcceptorState { promised: proposed.round, accepted: true });
        let changed = vote != local.vote || state.ballot() != latest_ballot_of_key(entry);
        if changed {
            set_state_and_vote(entry, location, state, vote);
        }
        Ok((AcceptorVote::Accepted(later.unwrap_or(proposed)), changed))
    }

    /// Applies a proposal's operations to a strong key, and accepts the new state locally, before the
    /// other owners do.
    pub(super) fn propose(
        &self,
        entry: &mut ActiveKey,
        location: &Location,
        proposal: Proposal,
    ) -> Result<(JobResult, AwaitedStoreWrite), Rejection> {
        let local = self.acceptor_state(entry, location).ok_or(Rejection::Unreadable)?;
        let promised = local.vote.map(|vote| vote.promised);
        let is_prepared = proposal.prepared.is_some();
        let ballot_hashes = apply::recent_op_ballot_hashes(&local.version_set);
        let (round, base, n) = match proposal.prepared {
            // Phase 1 has succeeded. Its round is usable only if this replica has promised no other since.
            Some((round, base, _)) if promised == Some(round) => (round, base, 0),
            None if self.may_skip_prepare(&local, proposal.epoch_min, proposal.highest_round) => {
                let ballot = local.version_set.ballot();
                let n = ballot.map_or(0, |ballot| ballot.n);
                (local.round_min, local.version_set, n)
            }
            _ => {
                let highest_round =
                    local.round_min.max(proposal.highest_round.unwrap_or(local.round_min));
                return Ok((
                    JobResult::Strong(PaxosResult::NeedsPrepare { highest_round, ballot_hashes }),
                    AwaitedStoreWrite::No,
                ));
            }
        };
        assert_eq!(
            promised,
            Some(round),
            "a proposer uses only the round that it has promised itself"
        );
        // A trusted wall clock is needed to decide whether the value has expired, and whether a retry
        // is older than the operation ids that the key still remembers.
        let has_forgotten = base.strong_state().is_some_and(|strong| strong.dedup_horizon_ms > 0);
        let is_repeated = proposal.commands.iter().any(|command| command.may_run_elsewhere);
        let can_expire = base.can_expire()
            || proposal.commands.iter().any(|command| command.expires_at_ms.is_some());
        if !proposal.is_time_confirmed && (can_expire || has_forgotten && is_repeated) {
            return Err(Rejection::Limit(Limit::ClocksCompared));
        }
        let ballot = Ballot { round, n: n + 1 };
        let version_min = self.gc_epochs.epoch_of_slot(slot_of_token(location.key.token)).get();
        let floor = proposal.version_floor.key_version_floor(version_min);
        let (next, results) =
            apply::apply(&base, ballot, floor, &proposal.commands, proposal.now_ms);
        assert_eq!(results.len(), proposal.commands.len(), "each operation has one outcome");
        let next = next.or_else(|| {
            is_prepared.then(|| apply::with_new_ballot(&base, ballot, floor, proposal.now_ms))
        });
        let changed = next.is_some();
        let delta = next.as_ref().map(|next| next.delta_since(&base, &[]));
        // If the operations changed nothing, the proposer asks the other owners to accept the present
        // state.
        if let Some(next) = next {
            let vote = AcceptorState { promised: round, accepted: true };
            set_state_and_vote(entry, location, next, Some(vote));
        }
        let LocalRecord::Present(stored) = &entry.latest else {
            unreachable!("a proposal makes a record")
        };
        let stored = Arc::clone(stored);
        let ballot = stored.record.version_set.ballot().unwrap_or(ballot);
        let delta =
            delta.and_then(|delta| format::encode_delta(&location.key, delta, stored.bytes.len()));
        let result =
            JobResult::Strong(PaxosResult::Proposed { stored, delta, results, ballot_hashes });
        Ok((result, AwaitedStoreWrite::ForVote(AcceptorVote::Accepted(ballot), changed)))
    }

    /// True if the proposer may skip Paxos phase 1: this process has proposed and accepted the state
    /// that it holds, and no replica is known to have promised a higher round.
    fn may_skip_prepare(
        &self,
        local: &AcceptorRecord,
        epoch_min: RingEpoch,
        above: Option<Round>,
    ) -> bool {
        let Some(ballot) = local.version_set.ballot() else {
            return false;
        };
        let round = ballot.round;
        let own = round.actor.uuid == self.dot_allocator.uuid()
            && self.dot_allocator.first_actor_epoch_of_process() <= round.actor.epoch;
        let accepted = AcceptorState { promised: round, accepted: true };
        own && local.vote == Some(accepted)
            && epoch_min <= round.epoch()
            && above.is_none_or(|above| above <= round)
    }

    /// Stores a strong key's state from a repair or range transfer, if its ballot is above the local
    /// one. It counts as accepted in Paxos only if this replica has promised no higher round.
    pub(super) fn store_strong_repair_copy(
        &self,
        entry: &mut ActiveKey,
        location: &Location,
        merge: IncomingMerge,
    ) -> AwaitedStoreWrite {
        let Some(local) = self.acceptor_state(entry, location) else {
            return overwrite_corrupt_record(entry, location, merge.incoming);
        };
        let ours = local.version_set.ballot();
        let theirs = merge.incoming.ballot();
        let may_accept =
            merge.may_vote && theirs.is_some_and(|ballot| local.round_min <= ballot.round);
        let accepted = local.vote.is_some_and(|vote| vote.accepted);
        let newer = ours < theirs;
        if !newer && (ours != theirs || accepted || !may_accept) {
            return AwaitedStoreWrite::ForPendingWrites;
        }
        let vote = if may_accept {
            theirs.map(|ballot| AcceptorState { promised: ballot.round, accepted: true })
        } else {
            let promised = local.vote.map(|vote| vote.promised);
            promised.map(|promised| AcceptorState { promised, accepted: false })
        };
        assert!(ours <= theirs, "a repair never lowers the ballot");
        set_state_and_vote(entry, location, merge.incoming, vote);
        AwaitedStoreWrite::ForNextWrite
    }

    /// Replaces a strong key's corrupt record with the newest state of the other owners. They have all
    /// promised `round`, and so does this replica now: the corrupt record may have held a promise that
    /// nobody else knows.
    pub(super) fn recover_strong_record(
        &self,
        entry: &mut ActiveKey,
        location: &Location,
        corruption: CorruptionId,
        round: Round,
        state: VersionSet,
    ) -> AwaitedStoreWrite {
        if self.corruptions.corruption_id_at(location) != Some(corruption)
            || !entry.latest.may_lack_writes()
        {
            return AwaitedStoreWrite::No;
        }
        let newest = match entry.latest.version_set() {
            Some(copied) if state.ballot() < copied.ballot() => copied.clone(),
            Some(_) | None => state,
        };
        let vote = AcceptorState { promised: round, accepted: false };
        set_state_and_vote(entry, location, newest, Some(vote));
        AwaitedStoreWrite::ForNextWrite
    }
}

/// Makes this state and this vote the key's latest record.
fn set_state_and_vote(
    entry: &mut ActiveKey,
    location: &Location,
    state: VersionSet,
    vote: Option<AcceptorState>,
) {
    if let LocalRecord::Present(before) = &entry.latest
        && !before.record.suspect
    {
        let promised = |vote: Option<AcceptorState>| vote.map(|vote| vote.promised);
        assert!(promised(before.record.vote) <= promised(vote), "a promise never falls");
    }
    entry.latest = encode_with_paxos_vote(&location.key, state, false, vote);
}

fn latest_ballot_of_key(entry: &ActiveKey) -> Option<Ballot> {
    entry.latest.version_set().and_then(VersionSet::ballot)
}

/// Stores a state from repair or transfer over a corrupt record. The record stays suspect, so the
/// replica does not vote on the key until the record is recovered from all other owners.
fn overwrite_corrupt_record(
    entry: &mut ActiveKey,
    location: &Location,
    incoming: VersionSet,
) -> AwaitedStoreWrite {
    if matches!(entry.latest, LocalRecord::Present(_))
        && incoming.ballot() <= latest_ballot_of_key(entry)
    {
        return AwaitedStoreWrite::ForPendingWrites;
    }
    entry.latest = encode_with_paxos_vote(&location.key, incoming, true, None);
    AwaitedStoreWrite::ForNextWrite
}
