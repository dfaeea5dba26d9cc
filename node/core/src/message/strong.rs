//! Messages by which the owners of a strong key agree on its state.
//!
//! A state is in the format of `storage::format`. Its ballot is in the record.

use bytes::Bytes;
use quorate_ring::{NodeUuid, RingEpoch};
use serde::{Deserialize, Serialize};

use super::fields::{halves, is_default, slice};
use crate::{
    storage::RecordKey,
    versions::{
        Actor, Stamp,
        strong::{Ballot, Round},
    },
};

/// A round as one map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "RoundFields", into = "RoundFields")]
pub struct RoundName(pub Round);

#[derive(Serialize, Deserialize)]
struct RoundFields {
    s: u64,
    #[serde(flatten, with = "uuid")]
    u: u128,
    e: u64,
}

halves!(uuid { h, l });

impl From<RoundName> for RoundFields {
    fn from(RoundName(round): RoundName) -> Self {
        Self {
            s: round.stamp.get(),
            u: round.actor.uuid.get(),
            e: round.actor.epoch,
        }
    }
}

impl From<RoundFields> for RoundName {
    fn from(RoundFields { s, u, e }: RoundFields) -> Self {
        let uuid = NodeUuid::new(u);
        Self(Round {
            stamp: Stamp::new(s),
            actor: Actor { uuid, epoch: e },
        })
    }
}

/// Requests and answers about strong keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StrongMessage {
    /// Asks an owner to promise that it will ignore lower rounds.
    #[serde(rename = "300")]
    Prepare {
        /// The sender's epoch.
        #[serde(rename = "e")]
        epoch: RingEpoch,
        /// The record's key.
        #[serde(rename = "k")]
        key: RecordKey,
        /// The round.
        #[serde(rename = "p")]
        round: RoundName,
    },
    /// The promise, which is on disk.
    #[serde(rename = "301")]
    Promised {
        /// The state that the owner held when it promised.
        #[serde(rename = "r", with = "slice")]
        record: Bytes,
        /// The owner's write generation.
        #[serde(rename = "g", default, skip_serializing_if = "is_default")]
        generation: u64,
    },
    /// Asks an owner to accept a state.
    #[serde(rename = "302")]
    Accept {
        /// The sender's epoch.
        #[serde(rename = "e")]
        epoch: RingEpoch,
        /// The record's key.
        #[serde(rename = "k")]
        key: RecordKey,
        /// The state.
        #[serde(rename = "r", with = "slice")]
        record: Bytes,
        /// The sender's write generation when it made or read the state.
        #[serde(rename = "g", default, skip_serializing_if = "is_default")]
        generation: u64,
    },
    /// The state, or a later one of the same round, is accepted and on disk.
    #[serde(rename = "303")]
    Accepted {
        /// The round.
        #[serde(rename = "p")]
        round: RoundName,
        /// Number of the proposal in the round.
        #[serde(rename = "n")]
        n: u64,
    },
    /// The owner has promised a higher round.
    #[serde(rename = "304")]
    Refused {
        /// That round.
        #[serde(rename = "p")]
        promised: RoundName,
    },
}

impl StrongMessage {
    /// Confirms a ballot.
    pub(crate) const fn accepted(Ballot { round, n }: Ballot) -> Self {
        let round = RoundName(round);
        Self::Accepted { round, n }
    }
}

#[cfg(test)]
mod tests;
