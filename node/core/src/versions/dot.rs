//! Names for the history of a key at a node (actor), for a write (dot), and for a request
//! (operation id).
//!
//! A dot is used once and never again, even if data is lost or restored; see [`super::rules`].

use std::fmt;

use quorate_ring::NodeUuid;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The id under which a node counts its writes to a key, in version vectors and dots. If the node can no
/// longer prove that it knows all those writes, it starts a new epoch, which is a new actor.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Actor {
    /// The UUID of the data directory (node) that mints the dots.
    pub uuid: NodeUuid,
    /// Distinguishes the successive actors of one node UUID. Above zero, and never reused: the node
    /// reserves these numbers on disk in advance.
    pub epoch: u64,
}

/// The unique name of one write to one key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The actor that coordinated the write.
    pub actor: Actor,
    /// Counts the actor's writes to this key, from one.
    pub n: u64,
}

/// The unique id of a client's write request. Retries have the same id, at whichever node they arrive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId {
    /// Hash of the name in the client's certificate, so that ids of different clients cannot
    /// collide.
    pub principal: u64,
    /// The 128-bit id chosen by the client.
    pub id: u128,
}

/// A 64-bit hash of an operation id. A key stores these instead of the full ids of its superseded
/// operations, to save space: a hot key remembers many.
///
/// A new write whose hash equals a remembered one would be taken for a retry. With 1,024 remembered
/// operations, that happens to one write in 10^16. An attacker gains nothing by it: whoever can write
/// the key can also delete it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpHash(u64);

impl OpHash {
    /// Wraps a number that [`get`](Self::get) returned.
    #[must_use]
    pub const fn new(hash: u64) -> Self {
        Self(hash)
    }

    /// The hash as a number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl OpId {
    /// Returns the hash under which a key remembers this id.
    #[must_use]
    pub fn hash(self) -> OpHash {
        let mut out = [0; 24];
        out[..8].copy_from_slice(&self.principal.to_le_bytes());
        out[8..].copy_from_slice(&self.id.to_le_bytes());
        OpHash(xxh3_64(&out))
    }
}

/// Shortens a request hash to the 32 bits that a key's record stores. The result is never zero.
#[must_use]
pub(super) fn short_hash(request_hash: u64) -> u32 {
    let lower = u32::try_from(request_hash & u64::from(u32::MAX)).expect("half of 64 bits");
    lower.max(1)
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.uuid, self.epoch)
    }
}

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}:{}", self.uuid, self.epoch)
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Actor { uuid, epoch } = self.actor;
        write!(f, "{uuid}:{epoch}:{}", self.n)
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}:{}", self.actor, self.n)
    }
}

impl fmt::Display for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.id)
    }
}

impl fmt::Debug for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}/{:x}", self.principal, self.id)
    }
}
