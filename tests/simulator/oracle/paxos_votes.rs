//! W8: a voter keeps its Paxos promises, even after a restart or corruption of its directory.
//!
//! Once it has promised or accepted a ballot for an epoch, it takes part in no lower one, and
//! reports what it accepted to every higher one. Otherwise two rings may be chosen for one epoch,
//! and each accepts writes that the other does not know (P1).
//!
//! Only messages that leave a node are checked: a node may forget what it has not sent.

use std::collections::BTreeMap;

use quorate_runtime::message::config_paxos::{Ballot, Vote};

use super::{CheckResult, Violation};

const GUARANTEE: &str = "votes (P1, W8)";

/// The Paxos promises and accepted ballots of each voter, by configuration epoch and node.
#[derive(Debug, Default)]
pub struct VoteOracle {
    acceptors: BTreeMap<(u64, usize), AcceptorState>,
}

#[derive(Debug, Default)]
struct AcceptorState {
    promised: Ballot,
    accepted: Option<Ballot>,
}

impl VoteOracle {
    /// Records and checks a voter's response to a Paxos ballot for a configuration epoch.
    ///
    /// # Errors
    ///
    /// If the response breaks an earlier promise.
    pub fn check_vote(
        &mut self,
        voter: usize,
        name: &str,
        epoch: u64,
        ballot: Ballot,
        vote: &Vote,
        at: u64,
    ) -> CheckResult {
        let acceptor = self.acceptors.entry((epoch, voter)).or_default();
        let known = match vote {
            Vote::Rejected(_) => return Ok(()),
            Vote::Promise(accepted) => accepted.as_ref().map(|(ballot, _)| *ballot),
            Vote::Accepted => Some(ballot),
        };
        let violation = |problem: &str| {
            let detail =
                format!("{name} votes in {ballot:?} for epoch {epoch} {problem}: {acceptor:?}");
            Err(Violation::new(GUARANTEE, at, detail))
        };
        if ballot < acceptor.promised {
            return violation("and has promised a higher one");
        }
        if known < acceptor.accepted {
            return violation("and omits its accepted ballot");
        }
        acceptor.promised = ballot;
        acceptor.accepted = known;
        Ok(())
    }

    /// Forgets old Paxos votes when the configuration of an epoch is decided.
    pub fn prune(&mut self, epoch: u64) {
        // Keep the last eight epochs, because a voter that missed the decision may still receive ballots.
        self.acceptors = self.acceptors.split_off(&(epoch.saturating_sub(8), 0));
    }
}
