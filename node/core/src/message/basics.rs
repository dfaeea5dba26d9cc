//! Types that several messages share.

use bytes::Bytes;
use quorate_wire::Limit;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use super::fields::{codes, frame_id, share, slice, unknown};
use crate::storage::RecordKey;

/// Identifies a request of a node. The answer carries it back. Unique within a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RpcId(pub u64);

impl RpcId {
    /// The id of the message that is being decoded. It is in the header of the frame.
    pub(super) fn received() -> Self {
        Self(frame_id())
    }
}

/// Traffic classes. Each has its own lane, so that bulk transfers cannot delay control messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Read keys.
    Read = 1,
    /// Read and write keys.
    Write = 2,
    /// Administer the cluster.
    Admin = 3,
}

codes!(role: Role { Read, Write, Admin });

/// The authenticated sender of a request, as named by its certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principal {
    /// Name in the certificate.
    pub name: String,
    /// Role in the certificate.
    #[serde(with = "role")]
    pub role: Role,
}

/// A replica's state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// It has no record.
    Absent,
    /// Its record, in the format of `storage::format`.
    Present(Bytes),
    /// Its record fails the checksum. That is neither present nor absent.
    Unreadable,
}

impl ReplicaState {
    /// The code of [`Self::Present`].
    pub(super) const PRESENT: u8 = 2;

    /// The state as a code and a record, which is empty if there is none.
    #[inline]
    pub(super) fn to_code(&self) -> (u8, &[u8]) {
        match self {
            Self::Absent => (1, &[]),
            Self::Present(record) => (Self::PRESENT, record),
            Self::Unreadable => (3, &[]),
        }
    }

    /// The reverse of [`to_code`](Self::to_code).
    #[inline]
    pub(super) fn from_code<E: Error>(code: u8, record: &[u8]) -> Result<Self, E> {
        Ok(match code {
            1 => Self::Absent,
            Self::PRESENT => Self::Present(share(record)),
            3 => Self::Unreadable,
            code => return Err(unknown("replica state", code)),
        })
    }
}

/// The result of a write at a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Merged and fsynced.
    Durable,
    /// Merged, but not fsynced: the replica's durability is `interval` or `memory`.
    Stored,
    /// Refused because of this limit. Nothing was changed.
    Overloaded(Limit),
    /// Not stored, for this reason.
    Failed(String),
}

/// A verdict as a code and its detail.
#[derive(Serialize, Deserialize)]
struct Outcome<'a> {
    v: u8,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    d: Option<&'a str>,
}

impl Serialize for Verdict {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (v, d) = match self {
            Self::Durable => (1, None),
            Self::Stored => (2, None),
            Self::Overloaded(limit) => (3, Some(limit.as_str())),
            Self::Failed(reason) => (4, Some(&reason[..])),
        };
        Outcome { v, d }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Verdict {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Outcome { v, d } = Outcome::deserialize(deserializer)?;
        let detail = || d.unwrap_or_default().to_owned();
        Ok(match v {
            1 => Self::Durable,
            2 => Self::Stored,
            3 => Self::Overloaded(detail().parse().unwrap_or(Limit::Other)),
            4 => Self::Failed(detail()),
            code => return Err(unknown("verdict", code)),
        })
    }
}

/// A key in the answer to a scan, with its record as a digest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScannedKey {
    /// The record's key.
    #[serde(rename = "k")]
    pub key: RecordKey,
    /// The record with its values left out: each live value is present but empty. No bytes if the
    /// record is unreadable.
    #[serde(rename = "r", with = "slice")]
    pub record: Bytes,
}
