//! Decides how one node gets a value chosen for one epoch.
//!
//! Each attempt is a ballot with two phases. First, a majority of voters promises to ignore lower
//! ballots. Then the proposer sends the accepted value of the highest ballot among their responses,
//! or its own value if there is none. A rejection carries the ballot that the next attempt must exceed.

use std::collections::BTreeSet;

use bytes::Bytes;
use litemap::LiteMap;
use quorate_ring::MemberId;
use quorate_runtime::message::config_paxos::{Ballot, Vote};

/// The proposer's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProposerStep {
    /// Wait for more responses.
    Wait,
    /// Send the value to all voters.
    Propose(Ballot, Bytes),
    /// The value is chosen.
    Chosen(Bytes),
    /// A voter has promised a higher ballot: begin a new ballot after a pause.
    Preempted,
}

#[derive(Debug)]
enum BallotPhase {
    Preparing(LiteMap<MemberId, Option<(Ballot, Bytes)>>),
    Proposing(Bytes, BTreeSet<MemberId>),
    Idle,
}

/// One node's proposal for one epoch.
#[derive(Debug)]
pub(crate) struct Proposer {
    epoch: u64,
    voters: Vec<MemberId>,
    quorum: usize,
    own_value: Bytes,
    ballot: Ballot,
    round_to_beat: u64,
    phase: BallotPhase,
}

impl Proposer {
    /// Returns a proposer of the value `own_value` for `epoch`, which needs `quorum` of the voters.
    /// [`begin_ballot`](Self::begin_ballot) starts the first ballot.
    pub(crate) fn new(
        epoch: u64,
        voters: Vec<MemberId>,
        quorum: usize,
        own_value: Bytes,
        own: Ballot,
    ) -> Self {
        assert!(quorum > 0 && 2 * quorum >= voters.len(), "a quorum intersects every majority");
        Self {
            epoch,
            voters,
            quorum,
            own_value,
            round_to_beat: own.round,
            ballot: own,
            phase: BallotPhase::Idle,
        }
    }

    pub(crate) const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The value that this proposer started with, which may differ from the chosen value.
    pub(crate) const fn initial_proposed_value(&self) -> &Bytes {
        &self.own_value
    }

    /// Starts the next ballot, above every ballot seen so far.
    pub(crate) fn begin_ballot(&mut self) -> Ballot {
        self.ballot.round = self.ballot.round.max(self.round_to_beat) + 1;
        self.phase = BallotPhase::Preparing(LiteMap::new());
        self.ballot
    }

    /// Returns the request to resend: the ballot, the value in phase 2, and the voters that have not voted.
    pub(crate) fn pending_ballot_request(&self) -> Option<(Ballot, Option<Bytes>, Vec<MemberId>)> {
        let pending = |has_voted: &dyn Fn(&MemberId) -> bool| {
            let voters = self.voters.iter().copied();
            voters.filter(|node| !has_voted(node)).collect()
        };
        match &self.phase {
            BallotPhase::Preparing(promises) => {
                let pending = pending(&|node| promises.contains_key(node));
                Some((self.ballot, None, pending))
            }
            BallotPhase::Proposing(value, accepted) => {
                let pending = pending(&|node| accepted.contains(node));
                Some((self.ballot, Some(value.clone()), pending))
            }
            BallotPhase::Idle => None,
        }
    }

    /// Handles a voter's response.
    pub(crate) fn on_vote(&mut self, from: MemberId, ballot: Ballot, vote: Vote) -> ProposerStep {
        if ballot != self.ballot || !self.voters.contains(&from) {
            return ProposerStep::Wait;
        }
        let quorum = self.quorum;
        match (vote, &mut self.phase) {
            (Vote::Rejected(other), BallotPhase::Preparing(_) | BallotPhase::Proposing(..)) => {
                self.round_to_beat = self.round_to_beat.max(other.round_to_beat());
                self.phase = BallotPhase::Idle;
                ProposerStep::Preempted
            }
            (Vote::Promise(accepted), BallotPhase::Preparing(promises)) => {
                promises.insert(from, accepted);
                if promises.len() < quorum {
                    return ProposerStep::Wait;
                }
                assert_eq!(promises.len(), quorum, "a ballot proposes only once");
                // A value that was accepted earlier may have been chosen already, so it replaces
                // our own.
                let earlier = promises.values().flatten();
                let earlier = earlier.max_by_key(|(ballot, _)| *ballot);
                let value = earlier.map_or_else(|| self.own_value.clone(), |(_, v)| v.clone());
                self.phase = BallotPhase::Proposing(value.clone(), BTreeSet::new());
                ProposerStep::Propose(self.ballot, value)
            }
            (Vote::Accepted, BallotPhase::Proposing(value, accepted)) => {
                accepted.insert(from);
                if accepted.len() < quorum {
                    return ProposerStep::Wait;
                }
                debug_assert!(
                    accepted.iter().all(|node| self.voters.contains(node)),
                    "only voters choose a value"
                );
                let value = value.clone();
                self.phase = BallotPhase::Idle;
                ProposerStep::Chosen(value)
            }
            (Vote::Promise(_) | Vote::Accepted | Vote::Rejected(_), _) => ProposerStep::Wait,
        }
    }
}
