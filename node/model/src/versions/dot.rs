//! Identifiers for a node's sequence of writes to a key (actor), for one write (dot), and for a client's
//! request (operation id).
//!
//! A dot is never reused, even if data is lost or restored; see [`super::new_actor_rules`]. If that
//! fails, [`super::reused_dots`] separates the writes.

#![allow(clippy::derived_hash_with_manual_eq, reason = "counted comparisons equal derived ones")]

use std::fmt;

use quorate_ring::NodeUuid;
use quorate_wire::OpIdParts;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use super::comparison_count::counted_comparisons;

counted_comparisons!(Actor: uuid, epoch);
counted_comparisons!(Dot: actor, n);
counted_comparisons!(OpId: principal, id);
counted_comparisons!(OpHash: writer_and_seq, id_hash);

/// The id under which a node counts its writes to a key, in version vectors and dots. If the node can no
/// longer prove that it knows all those writes, it starts a new epoch, which is a new actor.
#[derive(Clone, Copy, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(not(debug_assertions), derive(PartialEq, PartialOrd, Ord))]
pub struct Actor {
    /// The UUID of the data directory (node) that allocates the dots.
    pub uuid: NodeUuid,
    /// Distinguishes the successive actors of one node UUID. Above zero, and never reused: the node
    /// reserves these numbers on disk in advance.
    pub epoch: u64,
}

impl Actor {
    /// True for a placeholder actor that belongs to no node. Modes that derive their version vector from
    /// other state, such as counters, add one.
    pub fn is_placeholder(self) -> bool {
        self.uuid == NodeUuid::ANY
    }
}

/// The unique identifier of one write to one key: an actor and its sequence number.
#[derive(Clone, Copy, Eq, Hash)]
#[cfg_attr(not(debug_assertions), derive(PartialEq, PartialOrd, Ord))]
pub struct Dot {
    /// The actor that coordinated the write.
    pub actor: Actor,
    /// Counts the actor's writes to this key, from one.
    pub n: u64,
}

impl Dot {
    /// Returns `UUID:EPOCH:N`, the name under which clients see a version. Every response has one, and
    /// `format!` would take twice as long.
    #[must_use]
    pub fn name(self) -> String {
        let mut text = Vec::with_capacity(48);
        text.extend_from_slice(&self.actor.uuid.to_hex_digits());
        for number in [self.actor.epoch, self.n] {
            text.push(b':');
            text.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        }
        String::from_utf8(text).unwrap_or_default()
    }
}

/// The unique id of a client's write request. Retries have the same id, at whichever node they arrive.
#[derive(Clone, Copy, Eq, Hash)]
#[cfg_attr(not(debug_assertions), derive(PartialEq, PartialOrd, Ord))]
pub struct OpId {
    /// Hash of the name in the client's certificate, so that ids of different clients cannot
    /// collide.
    pub principal: u64,
    /// The 128-bit id chosen by the client.
    pub id: u128,
}

/// A 96-bit hash of an operation id. A key stores these instead of the full ids of its superseded operations,
/// because a hot key remembers many. The hashes of one [writer](quorate_wire::op_id) sort next to each other,
/// in the order of their sequence numbers.
///
/// A new write whose hash collides with a remembered one is mistaken for a retry. This gives an attacker
/// nothing: anyone who can write the key can also delete it.
#[derive(Clone, Copy, Debug, Eq, Hash)]
#[cfg_attr(not(debug_assertions), derive(PartialEq, PartialOrd, Ord))]
pub struct OpHash {
    /// 48 bits of the writer's hash, and then the operation's number.
    writer_and_seq: u64,
    /// A hash of the whole id.
    id_hash: u32,
}

impl OpHash {
    /// The encoded length in bytes.
    pub const BYTES: usize = 12;

    /// Makes a hash for a test. Small numbers belong to different writers.
    pub const fn new(number: u64) -> Self {
        let writer_and_seq = number.rotate_left(u16::BITS);
        Self { writer_and_seq, id_hash: 0 }
    }

    /// Decodes what [`to_bytes`](Self::to_bytes) returned.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        let [writer_and_seq @ .., a, b, c, d] = bytes;
        Self {
            writer_and_seq: u64::from_le_bytes(writer_and_seq),
            id_hash: u32::from_le_bytes([a, b, c, d]),
        }
    }

    /// Encodes the hash.
    #[must_use]
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.writer_and_seq.to_le_bytes());
        bytes[8..].copy_from_slice(&self.id_hash.to_le_bytes());
        bytes
    }

    /// Returns a hash of the operation's writer.
    pub(super) const fn writer(self) -> u64 {
        self.writer_and_seq >> u16::BITS
    }

    /// True if both operations have the same writer, and this one has the higher sequence number.
    pub(super) const fn is_later_op_of_same_writer(self, earlier: Self) -> bool {
        self.writer() == earlier.writer() && earlier.writer_and_seq < self.writer_and_seq
    }

    /// Deterministic sampling: true for one in `count` ids, on average.
    pub(super) const fn is_sampled_one_in(self, count: usize) -> bool {
        (self.id_hash as usize).is_multiple_of(count)
    }
}

impl OpId {
    /// Returns when the write was first sent, in Unix milliseconds, from the time embedded in its id. Falls
    /// back to `applied_ms` if the id has no time within the 24 hours before `applied_ms`.
    pub(super) fn first_sent_ms(self, applied_ms: u64) -> u64 {
        const DAY_MS: u64 = 24 * 3_600 * 1_000;
        let credible = applied_ms.saturating_sub(DAY_MS)..=applied_ms;
        match OpIdParts::from_op_id(self.id) {
            OpIdParts::Sequenced { date_ms, .. } if credible.contains(&date_ms) => date_ms,
            OpIdParts::Sequenced { .. } | OpIdParts::UuidV7 { .. } | OpIdParts::Opaque => {
                applied_ms
            }
        }
    }

    /// Returns the hash under which a key remembers this id.
    #[must_use]
    #[expect(clippy::cast_possible_truncation, reason = "any bits of a hash will do")]
    pub fn hash(self) -> OpHash {
        let mut out = [0; 24];
        out[..8].copy_from_slice(&self.principal.to_le_bytes());
        out[8..].copy_from_slice(&self.id.to_le_bytes());
        let whole = xxh3_128(&out);
        let writer_and_seq = match OpIdParts::from_op_id(self.id) {
            OpIdParts::Sequenced { writer, number, .. } => {
                let writer = xxh3_64_with_seed(&writer.to_le_bytes(), self.principal);
                writer << u16::BITS | u64::from(number)
            }
            OpIdParts::UuidV7 { .. } | OpIdParts::Opaque => (whole >> 64) as u64,
        };
        let id_hash = whole as u32;
        OpHash { writer_and_seq, id_hash }
    }
}

/// Shortens a request hash to the 32 bits that a key's record stores. The result is never zero.
#[must_use]
pub(super) fn short_request_hash(request_hash: u64) -> u32 {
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
        f.write_str(&self.name())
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
