//! W8: a voter keeps its Paxos promises, even after a restart or damage to its directory.
//!
//! Once it has promised or accepted a ballot for an epoch, it takes part in no lower one, and
//! reports what it accepted to every higher one. Otherwise two rings may be chosen for one epoch,
//! and each accepts writes that the other does not know (P1).
//!
//! Only messages that leave a node are checked: a node may forget what it has not sent.

use std::collections::BTreeMap;

use quorate_core::message::paxos::{Ballot, Vote};

use super::{Broken, CheckResult};

const PROMISE: &str = "votes (P1, W8)";

/// The Paxos promises and accepted ballots of each voter, by configuration epoch and node.
#[derive(Debug, Default)]
pub struct Votes {
    said: BTreeMap<(u64, usize), Said>,
}

#[derive(Debug, Default)]
struct Said {
    promised: Ballot,
    accepted: Option<Ballot>,
}

impl Votes {
    /// Records and checks a voter's answer to a Paxos ballot for a configuration epoch.
    ///
    /// # Errors
    ///
    /// If the answer breaks an earlier promise.
    pub fn voted(
        &mut self,
        voter: usize,
        name: &str,
        epoch: u64,
        ballot: Ballot,
        vote: &Vote,
        at: u64,
    ) -> CheckResult {
        let said = self.said.entry((epoch, voter)).or_default();
        let known = match vote {
            Vote::Refused(_) => return Ok(()),
            Vote::Promise(accepted) => accepted.as_ref().map(|(ballot, _)| *ballot),
            Vote::Accepted => Some(ballot),
        };
        let broken = |what: &str| {
            let detail = format!("{name} votes in {ballot:?} for epoch {epoch} {what}: {said:?}");
            Err(Broken::new(PROMISE, at, detail))
        };
        if ballot < said.promised {
            return broken("and has promised a higher one");
        }
        if known < said.accepted {
            return broken("and keeps what it has accepted to itself");
        }
        said.promised = ballot;
        said.accepted = known;
        Ok(())
    }

    /// Forgets old Paxos votes when the configuration of an epoch is decided.
    pub fn decided(&mut self, epoch: u64) {
        // A voter that has not heard of the decision may still be asked, so keep the votes of the last
        // eight epochs.
        self.said = self.said.split_off(&(epoch.saturating_sub(8), 0));
    }
}
