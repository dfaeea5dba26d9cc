//! Placements: which nodes of a preference list own the keys of a bucket.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Says which nodes own the keys of a bucket: the first n of each preference list.
///
/// Only a [`Ring`](crate::Ring) turns a placement into nodes. Other code compares placements, and
/// stores or sends their one-byte [`id`](Self::id).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Placement(u8);

impl Placement {
    /// The placement in which every node of the preference list is an owner. Every other placement is
    /// a prefix of it.
    pub const ALL: Self = Self(u8::MAX);

    /// Returns the placement with this number of replicas.
    #[must_use]
    pub const fn new(replicas: u8) -> Self {
        Self(replicas)
    }

    /// Returns the number of replicas, n. In a ring of fewer nodes, a key has fewer owners.
    #[must_use]
    pub const fn replicas(self) -> u8 {
        self.0
    }

    /// Returns the byte that names this placement on disk and in messages.
    #[must_use]
    pub const fn id(self) -> u8 {
        self.0
    }

    /// Returns the placement that [`id`](Self::id) has encoded as this byte.
    #[must_use]
    pub const fn from_id(id: u8) -> Self {
        Self(id)
    }
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n={}", self.0)
    }
}
