//! What a replica and the proposers of a strong key tell each other.

use std::sync::Arc;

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
    /// The round that a majority has promised, the newest state among them, and the write generation
    /// under which it was read. Without it, the node continues a round of its own, if it may.
    pub(crate) prepared: Option<(Round, Container, u64)>,
    /// Rounds of earlier ring epochs are over for this key.
    pub(crate) epoch_min: RingEpoch,
    /// The highest round that another replica has promised, as far as known.
    pub(crate) above: Option<Round>,
    /// The bucket's lower bound for version numbers. It is set when a bucket is restored.
    pub(crate) version_floor: u64,
    pub(crate) now_ms: u64,
    /// False if `now_ms` is only a guess. A proposal that depends on it is refused.
    pub(crate) is_time_confirmed: bool,
}

/// A replica's answer to a proposer.
#[derive(Clone, Debug)]
pub(crate) enum Voted {
    /// The replica has promised the round. This was its record at that time.
    Promised(Arc<Stored>),
    /// The state is accepted, or a later one of the same round.
    Accepted(Ballot),
    /// The replica has promised this round, which is higher.
    Refused(Round),
}

/// The result of a job on a strong key.
#[derive(Debug)]
pub(crate) enum Agreed {
    /// This replica's vote. A promise or an accepted state is on disk.
    Voted(Voted),
    /// The operations were applied, with these answers. This replica's vote on the new state follows.
    /// `known` identifies the operations that the record listed before.
    Proposed {
        stored: Arc<Stored>,
        answers: Vec<OpAnswer>,
        known: Arc<[u64]>,
    },
    /// Nothing was applied: the proposer must first collect promises for a round higher than `above`.
    Unprepared { above: Round, known: Arc<[u64]> },
}
