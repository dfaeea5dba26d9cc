//! Decides one value per epoch, by single-decree Paxos (the Synod of Lamport, 1998).
//!
//! The voters of an epoch choose one value, however many nodes propose or fail. An `Acceptor` keeps
//! what a voter has promised and accepted; its answers may be sent only once that state is durable.
//! A `Proposer` first asks a majority for accepted values. If there is one, it proposes that
//! instead of its own. Values are opaque bytes here.
//!
//! Not decided here: what a value means, who votes, when to propose, how a decision spreads.

use serde::{Deserialize, Serialize};

mod acceptor;
mod proposer;
#[cfg(test)]
mod tests;

pub(crate) use acceptor::Acceptor;
pub use acceptor::Vote;
pub(crate) use proposer::{Proposer, Turn};

/// Identifies one attempt to get a value chosen. No two attempts share a ballot.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ballot {
    /// A higher round wins over a lower one.
    pub round: u64,
    /// The uuid of the proposer's data directory.
    pub uuid: u128,
    /// Identifies the proposer's process, so that a reopened or restored data directory never reuses
    /// a ballot.
    pub boot: u64,
}

impl Ballot {
    /// Returns the round above which a proposer goes on. Only a forged round reaches the limit, which keeps
    /// the proposer's own rounds from overflowing.
    pub(crate) fn round_to_beat(self) -> u64 {
        self.round.min(u64::MAX / 2)
    }
}
