//! Messages by which nodes agree to garbage-collect tombstones and obsolete version vector entries.

use quorate_model::{gc_epoch::GcEpoch, storage::RecordKey, versions::counter::CompactedBase};
use quorate_ring::RingEpoch;
use serde::{Deserialize, Serialize};

/// What garbage collection does with a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GcAction {
    /// Delete the record, which holds only tombstones.
    #[serde(rename = "Collect")]
    Purge,
    /// Keep the record, but drop the obsolete entries (closed epochs) from its version vector.
    #[serde(rename = "Compact")]
    PruneVector,
    /// Replace a counter's old subtotals and duplicate corrections with this base, which holds their sum.
    #[serde(rename = "Fold")]
    CompactCounter(Box<CompactedBase>),
}

/// A GC candidate: a key, and the state that every owner must have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The key.
    pub record_key: RecordKey,
    /// Digest of the record's versions and version vector; for counter compaction, of the compacted part.
    pub digest: u128,
    /// What happens to the record.
    #[serde(rename = "goal")]
    pub action: GcAction,
}

/// Whether a member allows garbage collection in a slot (1/256 of the token space), or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GcReadiness {
    /// The member allows garbage collection.
    #[serde(rename = "Good")]
    Ready = 1,
    /// The member has another ring, is moving data, or holds records that it does not own.
    #[serde(rename = "Moving")]
    MovingData = 2,
    /// The member lost data and has not recovered all of it. Or it has just started, and the other
    /// members have not yet confirmed that its data directory is up to date.
    Rebuilding = 3,
    /// The member was out of the ring, and may still hold data from its previous membership.
    #[serde(rename = "Away")]
    LeftRing = 4,
    /// The member holds a hint for a key in the token range (slot) of this GC round.
    #[serde(rename = "Hints")]
    HasHints = 5,
    /// The member's GC epoch for this key range is already as high as the proposed one.
    #[serde(rename = "Behind")]
    StaleGcEpoch = 6,
}

impl GcReadiness {
    /// All variants.
    pub const ALL: [Self; 6] = [
        Self::Ready,
        Self::MovingData,
        Self::Rebuilding,
        Self::LeftRing,
        Self::HasHints,
        Self::StaleGcEpoch,
    ];

    /// Describes this readiness in words, for operators.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "is ready",
            Self::MovingData => "is moving data",
            Self::Rebuilding => "is rebuilding, or has just been started",
            Self::LeftRing => "was out of the ring and may hold old data",
            Self::HasHints => "holds hints",
            Self::StaleGcEpoch => "received a concurrent request from another node",
        }
    }
}

/// Requests and responses of garbage collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GcMessage {
    /// Asks a member whether its records on disk are identical to those proposed for garbage collection.
    Vote {
        /// The epoch of the sender's cluster configuration.
        epoch: RingEpoch,
        /// The slot that contains all the candidate keys.
        slot: u8,
        /// The keys proposed for garbage collection, limited to those that the receiver owns. Ascending.
        candidates: Vec<Candidate>,
        /// True for the additional vote that counter compaction needs after the `Fence` step.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        #[serde(rename = "again")]
        is_second_vote: bool,
    },
    /// The response to `Vote`.
    Voted {
        /// The voter's GC epoch for the slot.
        gc_epoch: GcEpoch,
        /// Whether the member allows garbage collection.
        readiness: GcReadiness,
        /// For each candidate, in order: whether the member holds exactly this state.
        agreed: Vec<bool>,
    },
    /// Asks a member to raise a slot's GC epoch, so that it rejects all copies of the slot's records that
    /// were read earlier.
    Fence {
        /// The epoch of the sender's cluster configuration.
        epoch: RingEpoch,
        /// The affected slot (1/256 of the token space).
        slot: u8,
        /// The slot's new GC epoch: the member must reject records that were read under a lower one.
        gc_epoch: GcEpoch,
    },
    /// The response to `Fence`. If the member agrees, it has the new GC epoch on disk.
    Fenced {
        /// Whether the member allows garbage collection.
        readiness: GcReadiness,
    },
    /// Asks an owner to delete or compact these records, if they are still in the agreed state.
    Commit {
        /// The epoch of the sender's cluster configuration.
        epoch: RingEpoch,
        /// The affected slot (1/256 of the token space).
        slot: u8,
        /// The GC epoch that the `Fence` message of this GC round has set.
        gc_epoch: GcEpoch,
        /// The keys proposed for garbage collection, limited to those that the receiver owns.
        candidates: Vec<Candidate>,
    },
    /// The response to `Commit`.
    Committed {
        /// Number of records that were deleted or compacted.
        done: u32,
    },
    /// Reports that the sender rejected a record that was read under an outdated GC epoch. The receiver must
    /// adopt the sender's GC epoch and read the record again.
    #[serde(rename = "Behind")]
    StaleGcEpoch {
        /// The affected slot (1/256 of the token space).
        slot: u8,
        /// The current GC epoch of the node that rejected the record.
        gc_epoch: GcEpoch,
    },
}
