//! Messages by which the owners of a strong key agree on its state.
//!
//! A state is in the format of `storage::format`. Its ballot is in the record.

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::RecordKey,
    versions::strong::{Ballot, Round},
};
use serde::{Deserialize, Serialize};

/// A proposer's request to an acceptor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StrongRequest {
    /// Paxos phase 1: asks an owner to promise that it will ignore lower rounds for the key.
    Prepare {
        /// The record's key.
        key: RecordKey,
        /// The Paxos round to promise.
        round: Round,
    },
    /// Paxos phase 2: asks an owner to accept a proposed state of the key.
    Accept {
        /// The record's key.
        key: RecordKey,
        /// The proposed state, as a record or a delta in the format of `storage::format`.
        record: Bytes,
        /// The sender's GC epoch when it created or read the state.
        gc_epoch: GcEpoch,
    },
}

/// An acceptor's reply to a [`StrongRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StrongVote {
    /// The response to `Prepare`: the owner has promised the Paxos round, and stored the promise on disk.
    Promised {
        /// The state that the owner held when it promised.
        record: Bytes,
        /// The owner's GC epoch for this key.
        gc_epoch: GcEpoch,
    },
    /// The response to `Accept`: the owner has durably accepted the state, or a later one of the same round.
    Accepted {
        /// The Paxos round of the accepted proposal.
        round: Round,
        /// The sequence number of the accepted proposal within its Paxos round. One round can carry
        /// many proposals.
        n: u64,
    },
    /// Rejects a `Prepare` or `Accept`, because the owner has promised a higher Paxos round.
    #[serde(rename = "Refused")]
    Rejected {
        /// The higher Paxos round that the owner has promised.
        promised: Round,
    },
}

impl StrongVote {
    /// Builds the `Accepted` response for a ballot.
    pub const fn accepted(Ballot { round, n }: Ballot) -> Self {
        Self::Accepted { round, n }
    }
}
