//! The request by which a coordinator reads one record from a replica, and its reply.

use quorate_model::{gc_epoch::GcEpoch, storage::RecordKey};
use serde::{Deserialize, Serialize};

use super::{common::ReplicaKeyState, record_hash::RecordHash};

/// Asks a replica for its record of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fetch {
    /// The record's key.
    pub key: RecordKey,
    /// If the values exceed this many bytes, the replica may leave them out. None asks for a full read.
    #[serde(rename = "full_max")]
    pub digest_threshold: Option<u32>,
    /// The hash of a record that the sender has, or is reading. A replica with the same bytes does not send
    /// them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "known")]
    pub cached_hash: Option<RecordHash>,
}

impl Fetch {
    /// The `digest_threshold` of a node whose own record is corrupt. It asks for a full read, and tells the
    /// receiver that the sender may have lost writes that it has acknowledged.
    pub const FOR_RECOVERY: Option<u32> = Some(u32::MAX);
}

/// A replica's reply to a [`Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchReply {
    /// The record or its absence.
    pub state: ReplicaKeyState,
    /// True if this replica may have lost an earlier state of the key. Its response must not
    /// count towards a read quorum.
    pub suspect: bool,
    /// True if the record is a digest: each value is present but empty. Sent only if the
    /// request allowed it with `digest_threshold`.
    pub digest: bool,
    /// The replica's GC epoch when it read the record.
    pub gc_epoch: GcEpoch,
    /// For a strongly consistent key: true if this replica has accepted the record in a Paxos
    /// round that no ring change has invalidated, or if it certainly has no record of the key.
    pub accepted: bool,
}

/// Asks a replica which keys of a write batch have no record, not even a tombstone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindAbsentKeys {
    /// Distinct keys of one bucket, in ascending order.
    pub keys: Vec<RecordKey>,
}
