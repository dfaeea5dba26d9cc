//! The ballots and votes by which the members agree on a cluster configuration.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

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
    /// Returns the round that a proposer must exceed to pre-empt this ballot. The result is capped, so that a
    /// forged round cannot make the proposer's own rounds overflow.
    pub fn round_to_beat(self) -> u64 {
        self.round.min(u64::MAX / 2)
    }
}

/// A voter's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vote {
    /// The voter will ignore lower ballots. Contains the value it accepted in the highest ballot so
    /// far.
    Promise(Option<(Ballot, Bytes)>),
    /// The voter has accepted the value.
    Accepted,
    /// The voter has promised this higher ballot.
    #[serde(rename = "Refused")]
    Rejected(Ballot),
}
