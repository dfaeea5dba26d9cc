//! Types that several messages share.

use bytes::Bytes;
use quorate_wire::{CredentialId, Limit};
use serde::{Deserialize, Serialize};

/// Identifies a request between nodes; the response repeats this id. Unique within the sender's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RpcId(pub u64);

impl RpcId {
    /// The number of low bits that identify the sending operation. The high bits count its request rounds.
    pub(crate) const OPERATION_ID_BITS: u32 = 48;

    /// Returns the id for the same operation's next round of requests. Ids repeat after 65,536 rounds.
    #[must_use]
    pub const fn next_round_id(self) -> Self {
        Self(self.0.wrapping_add(1 << Self::OPERATION_ID_BITS))
    }

    /// Returns the same operation's id 32,768 rounds away, which is least likely to collide with this one.
    pub(crate) const fn id_of_most_distant_round(self) -> Self {
        Self(self.0 ^ 1 << 63)
    }
}

/// Traffic classes. Each has its own send queue, so that bulk transfers cannot delay control messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TrafficClass {
    /// SWIM probes. Unreliable; the oldest is dropped first.
    Gossip = 0,
    /// Small messages about the cluster.
    Control = 1,
    /// Client requests, and the messages they cause.
    Data = 2,
    /// Background transfers.
    Bulk = 3,
}

/// The permissions of a principal. Each role includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    /// Read keys.
    Read = 1,
    /// Read and write keys.
    Write = 2,
    /// Administer the cluster.
    Admin = 3,
}

impl Role {
    /// Returns the role's name in commands and messages.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }
}

/// The authenticated sender of a request, as named by its certificate or token.
///
/// The node that receives a client's request authorizes it, so forwarded writes omit scope and credential.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principal {
    /// The name in the credential.
    pub name: String,
    /// The role in the credential.
    pub role: Role,
    /// True if the credential may use only the buckets that are granted to its name.
    #[serde(skip)]
    pub scoped: bool,
    /// Identifies the credential.
    #[serde(skip)]
    pub credential: CredentialId,
}

impl Principal {
    /// Returns a principal for a node's own requests. Grants and revocations do not apply to it.
    pub fn for_internal_request(name: impl Into<String>, role: Role) -> Self {
        Self { name: name.into(), role, scoped: false, credential: CredentialId::None }
    }
}

/// A replica's state of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaKeyState {
    /// The replica has no record of the key.
    Absent,
    /// The replica's record, in the format of `storage::format`.
    Present(Bytes),
    /// The replica's record matches the `cached_hash` of the `Fetch`, and is omitted.
    #[serde(rename = "Known")]
    NotModified,
    /// The replica's record fails its checksum, so the key counts as neither present nor absent.
    Unreadable,
}

/// The result of a write at a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteAck {
    /// Merged and fsynced.
    Durable,
    /// Merged, but not fsynced: the replica's durability is `interval`.
    Stored,
    /// The replica rejected the write because of this limit, and changed nothing.
    Overloaded(Limit),
    /// The replica failed to store the write, for this reason.
    Failed(String),
}
