//! Messages that agree on garbage collection of tombstones and of closed epochs.

use quorate_ring::RingEpoch;
use serde::{Deserialize, Serialize};

use crate::storage::RecordKey;

/// What garbage collection does with a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Goal {
    /// Delete the record, which holds only tombstones.
    Collect,
    /// Compact the record's clock: drop the entries of closed epochs.
    Compact,
}

/// A GC candidate: a key, and the state that every owner must have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The key.
    pub place: RecordKey,
    /// Digest of the record's versions and clock.
    pub digest: u128,
    /// Whether to delete the record or to compact its clock.
    pub goal: Goal,
}

/// Whether a member allows garbage collection in a slot (1/256 of the token space), or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GcReadiness {
    /// The member allows garbage collection.
    Good = 1,
    /// The member has another ring, is moving data, or holds records that it does not own.
    Moving = 2,
    /// The member lost data and has not recovered all of it. Or its process is not registered yet,
    /// so that it may still have to quarantine its data.
    Rebuilding = 3,
    /// The member was out of the ring, and may still hold data from its previous membership.
    Away = 4,
    /// The member holds a hint for a key in the slot.
    Hints = 5,
    /// The member's write generation of the slot is already as high as the proposed one.
    Behind = 6,
}

impl GcReadiness {
    /// All variants.
    pub const ALL: [Self; 6] = [
        Self::Good,
        Self::Moving,
        Self::Rebuilding,
        Self::Away,
        Self::Hints,
        Self::Behind,
    ];

    /// Describes this readiness in words, for operators.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Good => "is ready",
            Self::Moving => "is moving data",
            Self::Rebuilding => "is rebuilding, or has just been started",
            Self::Away => "was out of the ring and may hold old data",
            Self::Hints => "holds hints",
            Self::Behind => "was asked by another at the same time",
        }
    }
}

/// Requests and answers of garbage collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GcMessage {
    /// Asks a member whether it durably holds exactly the record states that the candidates name.
    Vote {
        /// The sender's epoch.
        epoch: RingEpoch,
        /// The slot of all candidates.
        slot: u8,
        /// The candidates that the receiver owns.
        candidates: Vec<Candidate>,
    },
    /// The answer to `Vote`.
    Voted {
        /// The voter's write generation for the slot.
        generation: u64,
        /// Whether the member allows garbage collection.
        readiness: GcReadiness,
        /// For each candidate, in order: whether the member holds exactly this state.
        agreed: Vec<bool>,
    },
    /// Asks a member to raise a slot's write generation, and to refuse records read under older ones.
    Fence {
        /// The sender's epoch.
        epoch: RingEpoch,
        /// The slot.
        slot: u8,
        /// The new write generation.
        generation: u64,
    },
    /// The answer to `Fence`. If the member agrees, it has stored the new write generation durably.
    Fenced {
        /// Whether the member allows garbage collection.
        readiness: GcReadiness,
    },
    /// Asks an owner to delete or compact these records, if they are still in the agreed state.
    Commit {
        /// The sender's epoch.
        epoch: RingEpoch,
        /// The slot.
        slot: u8,
        /// The write generation that the preceding `Fence` message set.
        generation: u64,
        /// The candidates that the receiver owns.
        candidates: Vec<Candidate>,
    },
    /// The answer to `Commit`.
    Committed {
        /// Number of records that were deleted or compacted.
        done: u32,
    },
    /// Reports that the sender refused a record that was read under an outdated write generation. The
    /// receiver must adopt the sender's write generation and read the record again.
    Behind {
        /// The slot.
        slot: u8,
        /// The write generation of the node that refused.
        generation: u64,
    },
}
