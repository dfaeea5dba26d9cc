//! The arguments and results of a replica's Paxos jobs on strongly consistent keys.

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    versions::{
        VersionSet,
        strong::{
            Ballot, Round,
            apply::{BucketVersionFloor, OpResult, StrongCommand},
        },
    },
};
use quorate_ring::RingEpoch;

use super::local_record::StoredRecord;

/// Operations that this node proposes for a strong key.
#[derive(Debug)]
pub struct Proposal {
    /// The operations to apply, in order.
    pub commands: Vec<StrongCommand>,
    /// The result of Paxos phase 1: the round that a majority has promised, their newest state, and the GC
    /// epoch when they were asked. If `None`, the node tries to skip phase 1 and continue its previous round.
    pub prepared: Option<(Round, VersionSet, GcEpoch)>,
    /// The proposer must not use a Paxos round that began in a ring epoch below this one.
    pub epoch_min: RingEpoch,
    /// The highest Paxos round that another replica is known to have promised.
    pub highest_round: Option<Round>,
    /// The bucket's lower bound for version numbers.
    pub version_floor: BucketVersionFloor,
    /// The time that the proposal uses for expiry, in Unix milliseconds.
    pub now_ms: u64,
    /// False if the node cannot trust its wall clock. The replica then rejects proposals that need
    /// `now_ms`.
    pub is_time_confirmed: bool,
}

/// A replica's response to a proposer.
#[derive(Clone, Debug)]
pub enum AcceptorVote {
    /// The replica has promised the Paxos round. Contains its record at the time of the promise.
    Promised(Arc<StoredRecord>),
    /// The replica has accepted the state with this ballot: the proposed one, or a later one of its round.
    Accepted(Ballot),
    /// The replica rejects, because it has promised this higher round.
    Rejected(Round),
}

/// The result of a job on a strong key.
#[derive(Debug)]
pub enum PaxosResult {
    /// This replica's vote. A promise or an accepted state is on disk.
    Voted(AcceptorVote),
    /// The local replica has computed the new state, and a result for each operation. Its Paxos vote
    /// on that state follows separately. `ballot_hashes` identifies, by ballot hash, the earlier operations
    /// that the record remembered.
    Proposed {
        /// The record with the proposed state.
        stored: Arc<StoredRecord>,
        /// The encoded delta, if it is worth sending instead of the record.
        delta: Option<Bytes>,
        /// The result of each operation, in the order of the proposal's commands.
        results: Vec<OpResult>,
        /// The ballot hashes of the earlier operations that the record remembered.
        ballot_hashes: Arc<[u64]>,
    },
    /// Nothing was applied: the proposer must first collect promises for a round higher than `highest_round`.
    NeedsPrepare {
        /// The highest Paxos round that is known to have been promised.
        highest_round: Round,
        /// The ballot hashes of the earlier operations that the record remembered.
        ballot_hashes: Arc<[u64]>,
    },
}
