//! Messages that agree on garbage collection of tombstones and of closed epochs.

use quorate_ring::RingEpoch;
use serde::{Deserialize, Serialize};

use super::fields::{codes, halves, is_default};
use crate::storage::RecordKey;

/// What to do with a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Goal {
    /// Delete it: it has only tombstones.
    Collect = 1,
    /// Compact its clock: drop the entries of closed epochs.
    Compact = 2,
}

/// A GC candidate: a key, and the state that every owner must have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The key.
    #[serde(rename = "k")]
    pub place: RecordKey,
    /// Digest of its versions and clock.
    #[serde(flatten, with = "digest")]
    pub digest: u128,
    /// What to do with it.
    #[serde(rename = "w", with = "goal")]
    pub goal: Goal,
}

/// Whether a member allows garbage collection of a slot, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GcReadiness {
    /// It does.
    Good = 1,
    /// Its ring differs, it is moving data, or it holds records that it does not own.
    Moving = 2,
    /// It lost data and has not recovered all of it. Or the other members have not accepted its
    /// incarnation yet, so that it may still have to quarantine its data.
    Rebuilding = 3,
    /// It was out of the ring, and may still hold data from its previous membership.
    Away = 4,
    /// It holds a hint in the slot.
    Hints = 5,
    /// Its write generation of the slot is already as high as the proposed one.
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

    /// A description for people.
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

codes!(goal: Goal { Collect, Compact });
codes!(readiness: GcReadiness { Good, Moving, Rebuilding, Away, Hints, Behind });
halves!(digest { h, l });

/// Requests and answers of garbage collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GcMessage {
    /// Asks a member to vote: does it hold exactly these states, durably?
    #[serde(rename = "290")]
    Vote {
        /// The sender's epoch.
        #[serde(rename = "e", default, skip_serializing_if = "is_default")]
        epoch: RingEpoch,
        /// The slot of all candidates.
        #[serde(rename = "s", default)]
        slot: u8,
        /// The candidates that the receiver owns.
        #[serde(rename = "i", default, skip_serializing_if = "is_default")]
        candidates: Vec<Candidate>,
    },
    /// The answer to `Vote`.
    #[serde(rename = "291")]
    Voted {
        /// Its write generation of the slot.
        #[serde(rename = "g", default, skip_serializing_if = "is_default")]
        generation: u64,
        /// Whether the member allows garbage collection.
        #[serde(rename = "c", with = "readiness")]
        readiness: GcReadiness,
        /// For each candidate, in order: whether the member holds exactly this state.
        #[serde(rename = "a", default, skip_serializing_if = "is_default")]
        agreed: Vec<bool>,
    },
    /// Asks a member to raise its write generation, and to refuse older states from then on.
    #[serde(rename = "292")]
    Fence {
        /// The sender's epoch.
        #[serde(rename = "e", default, skip_serializing_if = "is_default")]
        epoch: RingEpoch,
        /// The slot.
        #[serde(rename = "s", default)]
        slot: u8,
        /// The new write generation.
        #[serde(rename = "g", default, skip_serializing_if = "is_default")]
        generation: u64,
    },
    /// The answer to `Fence`. If the member agrees, its new generation is durable.
    #[serde(rename = "293")]
    Fenced {
        /// Whether the member allows garbage collection.
        #[serde(rename = "c", with = "readiness")]
        readiness: GcReadiness,
    },
    /// Asks an owner to delete or compact these records, if they are still in the agreed state.
    #[serde(rename = "294")]
    Commit {
        /// The sender's epoch.
        #[serde(rename = "e", default, skip_serializing_if = "is_default")]
        epoch: RingEpoch,
        /// The slot.
        #[serde(rename = "s", default)]
        slot: u8,
        /// The write generation of the fence.
        #[serde(rename = "g", default, skip_serializing_if = "is_default")]
        generation: u64,
        /// The candidates that the receiver owns.
        #[serde(rename = "i", default, skip_serializing_if = "is_default")]
        candidates: Vec<Candidate>,
    },
    /// The answer to `Commit`.
    #[serde(rename = "295")]
    Committed {
        /// Number of records that were deleted or compacted.
        #[serde(rename = "c", default, skip_serializing_if = "is_default")]
        done: u32,
    },
    /// A state was refused because its write generation is too old. Read it again under this one.
    #[serde(rename = "296")]
    Behind {
        /// The slot.
        #[serde(rename = "s", default)]
        slot: u8,
        /// The write generation of the node that refused.
        #[serde(rename = "g", default, skip_serializing_if = "is_default")]
        generation: u64,
    },
}

#[cfg(test)]
mod tests;
