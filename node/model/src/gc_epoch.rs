//! The GC epoch: the fencing token that keeps old copies of deleted data from coming back.
//!
//! Once a tombstone is purged, nothing in the key's record says that its values were deleted. A copy from
//! before the delete, in a delayed message or a hint, would look like a new write. Cassandra trusts that no
//! such copy outlives `gc_grace_seconds`. Here, three rules prevent this, and need no clock:
//!
//! 1. A record travels with the GC epoch under which its sender read or created it.
//! 2. Every member raises its GC epoch, durably, before a tombstone is purged.
//! 3. A node rejects a record whose GC epoch is below its own. The sender then reads the record again.
//!
//! A node whose disk is full confirms no fence. It still adopts the GC epoch that its peers report, so that
//! they accept its records.
//!
//! A node has one GC epoch for each *slot*, a 256th of the token space, so that a GC round disturbs few
//! requests. `storage::gc_epochs` stores them, and `gc` raises them.

use std::fmt;

use quorate_ring::RingEpoch;
use serde::{Deserialize, Serialize};

/// Set if garbage collection raised the GC epoch; clear if the suspension of a member did.
const RAISED_BY_GC_FLAG: u64 = 1 << 31;

/// The fencing token for tombstone GC in one slot (1/256 of the token space). It never decreases.
///
/// The upper 32 bits are the ring epoch in which it was raised. If GC raised it, the lowest 31 bits count the
/// GC rounds. If a member's suspension did, they hold the ring epoch of the last GC round.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GcEpoch(u64);

impl GcEpoch {
    /// The GC epoch of a new cluster.
    pub const ZERO: Self = Self(0);

    /// Returns the GC epoch with this number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the raw number. A strong key that is created after a GC round numbers its versions from here.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Returns the lowest GC epoch of a ring epoch. It is above all those of earlier ring epochs.
    #[must_use]
    pub const fn first_in_ring_epoch(ring: RingEpoch) -> Self {
        Self(ring.get() << 32)
    }

    /// Returns the ring epoch in which this GC epoch was raised.
    pub const fn ring_epoch(self) -> RingEpoch {
        RingEpoch::new(self.0 >> 32)
    }

    /// Returns the ring epoch of the last GC round. A node that has left the ring uses it to decide whether
    /// its records may still be merged.
    pub const fn last_gc_ring_epoch(self) -> RingEpoch {
        if self.0 & RAISED_BY_GC_FLAG == 0 {
            RingEpoch::new(self.0 & (RAISED_BY_GC_FLAG - 1))
        } else {
            self.ring_epoch()
        }
    }

    /// Returns the GC epoch for the next GC round, which runs in ring epoch `ring`.
    #[must_use]
    pub fn next(self, ring: RingEpoch) -> Self {
        Self(self.0.saturating_add(1).max(Self::first_in_ring_epoch(ring).0) | RAISED_BY_GC_FLAG)
    }

    /// Returns the GC epoch that follows the suspension of a member in `ring`.
    pub(crate) const fn after_member_suspension(self, ring: RingEpoch) -> Self {
        Self(Self::first_in_ring_epoch(ring).0 | self.last_gc_ring_epoch().get())
    }
}

impl fmt::Debug for GcEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
