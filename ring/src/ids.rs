//! Newtypes that identify nodes, data directories and ring epochs.
//!
//! A *member* of the ring is identified by its name, which is bound to its certificate. [`MemberId`] is a
//! hash of that name, used in messages and comparisons. A [`NodeUuid`] identifies a data directory, and is
//! part of every dot (version id). A wiped or cloned directory gets a new one.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::shard::{SHARDS_MAX, Shard};

/// Identifies a whole node: all its shards have the same one. Whatever must survive the loss of a node
/// counts these, not [`MemberId`]s.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u64);

/// A member's id: the first 64 bits of the murmur3 hash of its node's name, so that every node derives the
/// same id. The number of its shard is combined with the lowest four bits by exclusive or. A ring rejects two
/// nodes whose other bits collide.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberId(u64);

impl MemberId {
    /// The id of the member with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        let (node, shard) = Shard::split_member_name(name);
        let hash = murmur3::murmur3_x64_128_of_slice(node.as_bytes(), 0);
        #[expect(clippy::cast_possible_truncation, reason = "the low half is the id")]
        Self(hash as u64).toggle_shard(shard)
    }

    /// Turns the id of a node's first shard into that of `shard`, and back.
    pub(crate) const fn toggle_shard(self, shard: Shard) -> Self {
        Self(self.0 ^ shard.get() as u64)
    }

    /// Returns the node of which this member is a shard.
    #[must_use]
    pub const fn node(self) -> NodeId {
        NodeId(self.0 / SHARDS_MAX as u64)
    }

    /// True if both members are shards of one node, or the same member.
    #[must_use]
    pub fn shares_node_with(self, other: Self) -> bool {
        self.node() == other.node()
    }

    /// Wraps an id read from the wire or from disk.
    #[must_use]
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the id as a number, for encoding.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Debug for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node-{:016x}", self.0)
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The id of a data directory. Random; a wiped, restored or cloned directory gets a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeUuid(u128);

impl NodeUuid {
    /// Matches any data directory: the configuration has not registered one for the member yet.
    pub const ANY: Self = Self(0);
    /// Matches no data directory: the member's data is lost or untrusted, and the member has to be rebuilt.
    pub const NONE: Self = Self(u128::MAX);

    /// Wraps a random number, or one read from the wire or from disk.
    #[must_use]
    pub const fn new(raw: u128) -> Self {
        Self(raw)
    }

    /// Returns the id as a number, for encoding.
    #[must_use]
    pub const fn get(self) -> u128 {
        self.0
    }
}

impl fmt::Debug for NodeUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0 >> 96)
    }
}

impl NodeUuid {
    /// Returns the 32 hexadecimal digits with which the id is displayed.
    #[must_use]
    pub fn to_hex_digits(self) -> [u8; 32] {
        // Encode the hex digits by hand: `fmt` is slow for 128-bit numbers, and every version in a response
        // contains a directory id.
        let mut text = [0; 32];
        for (pair, byte) in text.as_chunks_mut::<2>().0.iter_mut().zip(self.0.to_be_bytes()) {
            pair[0] = HEX_DIGITS[usize::from(byte >> 4)];
            pair[1] = HEX_DIGITS[usize::from(byte & 15)];
        }
        text
    }
}

impl fmt::Display for NodeUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::str::from_utf8(&self.to_hex_digits()).expect("hex digits are ASCII"))
    }
}

const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";

/// The version number of the ring. The first ring of a cluster has epoch 1; the default, 0, means "no ring".
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RingEpoch(u64);

impl RingEpoch {
    /// The epoch of a cluster's first ring.
    pub const FIRST: Self = Self(1);

    /// Wraps an epoch read from the wire or from disk.
    #[must_use]
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the epoch as a number, for encoding.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for RingEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
