//! What a replica and the proposers of a strong key tell each other.

use std::sync::Arc;

use bytes::Bytes;
use quorate_ring::RingEpoch;

use super::held::Stored;
use crate::versions::{
    Container,
    strong::{
        Ballot, Round,
        apply::{OpAnswer, StrongCommand},
    },
};

/// Operations that this node proposes for a strong key.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) commands: Vec<StrongCommand>,
    /// The result of Paxos phase 1: the round that a majority has promised, their newest state, and the
    /// write generation under which it was read. If `None`, the node tries to continue its previous
    /// round.
    pub(crate) prepared: Option<(Round, Container, u64)>,
    /// The proposer must not use a Paxos round that began in a ring epoch below this one.
    pub(crate) epoch_min: RingEpoch,
    /// The highest round that another replica has promised, as far as known.
    pub(crate) above: Option<Round>,
    /// The bucket's lower bound for version numbers. It is set when a bucket is restored.
    pub(crate) version_floor: u64,
    pub(crate) now_ms: u64,
    /// False if the node cannot trust its wall clock. The replica then refuses proposals that need
    /// `now_ms`.
    pub(crate) is_time_confirmed: bool,
}

/// A replica's answer to a proposer.
#[derive(Clone, Debug)]
pub(crate) enum Voted {
    /// The replica has promised the round. This was its record at that time.
    Promised(Arc<Stored>),
    /// The replica has accepted the state with this ballot: the proposed one, or a later one of its round.
    Accepted(Ballot),
    /// The replica refuses, because it has promised this higher round.
    Refused(Round),
}

/// The result of a job on a strong key.
#[derive(Debug)]
pub(crate) enum Agreed {
    /// This replica's vote. A promise or an accepted state is on disk.
    Voted(Voted),
    /// The replica has applied the operations, with these answers; its vote on the new state follows.
    /// `known` has the ballot hashes of the operations that the record remembered before.
    Proposed {
        stored: Arc<Stored>,
        /// The encoded delta, if it is worth sending instead of the record.
        delta: Option<Bytes>,
        answers: Vec<OpAnswer>,
        known: Arc<[u64]>,
    },
    /// Nothing was applied: the proposer must first collect promises for a round higher than `above`.
    Unprepared { above: Round, known: Arc<[u64]> },
}
