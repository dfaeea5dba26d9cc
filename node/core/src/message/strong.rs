//! Messages by which the owners of a strong key agree on its state.
//!
//! A state is in the format of `storage::format`. Its ballot is in the record.

use bytes::Bytes;
use quorate_ring::RingEpoch;
use serde::{Deserialize, Serialize};

use crate::{
    storage::RecordKey,
    versions::strong::{Ballot, Round},
};

/// Requests and answers about strong keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StrongMessage {
    /// Asks an owner to promise that it will ignore lower rounds.
    Prepare {
        /// The sender's epoch.
        epoch: RingEpoch,
        /// The record's key.
        key: RecordKey,
        /// The round.
        round: Round,
    },
    /// The promise, which is on disk.
    Promised {
        /// The state that the owner held when it promised.
        record: Bytes,
        /// The owner's write generation.
        generation: u64,
    },
    /// Asks an owner to accept a state.
    Accept {
        /// The sender's epoch.
        epoch: RingEpoch,
        /// The record's key.
        key: RecordKey,
        /// The state.
        record: Bytes,
        /// The sender's write generation when it made or read the state.
        generation: u64,
    },
    /// The state, or a later one of the same round, is accepted and on disk.
    Accepted {
        /// The round.
        round: Round,
        /// Number of the proposal in the round.
        n: u64,
    },
    /// The owner has promised a higher round.
    Refused {
        /// That round.
        promised: Round,
    },
}

impl StrongMessage {
    /// Confirms a ballot.
    pub(crate) const fn accepted(Ballot { round, n }: Ballot) -> Self {
        Self::Accepted { round, n }
    }
}
