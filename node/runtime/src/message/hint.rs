//! Messages for storing and looking up hints.
//!
//! A fallback acknowledges a hint in the same way that a replica acknowledges a write. Delivery to the
//! key's owners uses a separate message, [`Handoff`](super::handoff::Handoff).

use bytes::Bytes;
use quorate_model::{gc_epoch::GcEpoch, storage::RecordKey};
use quorate_ring::{MemberId, RingEpoch};
use serde::{Deserialize, Serialize};

/// Totals of the hints that a node keeps for one other node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintTotals {
    /// Number of hints.
    pub count: u64,
    /// Bytes that these hints count towards the node's limit on hints.
    pub bytes: u64,
    /// Approximate age of the oldest hint in milliseconds.
    pub oldest_ms: u64,
    /// Hints delivered per minute at present.
    pub per_minute: u64,
    /// Why the node cannot deliver these hints; empty if it can.
    #[serde(rename = "trouble")]
    pub last_error: String,
}

/// A request for the hints of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchHints {
    /// The record's key.
    pub key: RecordKey,
}

/// The hints that a node keeps for one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredHints {
    /// False if the node may have further hints of the key.
    pub complete: bool,
    /// The owner and record of each hint.
    pub hints: Vec<(MemberId, Bytes)>,
    /// The sender's GC epoch when it read the hints.
    pub gc_epoch: GcEpoch,
}

/// The totals of all hints that a node keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintCounts {
    /// False while the node is still building its index of hints.
    pub complete: bool,
    /// The totals for each owner.
    #[serde(rename = "kept")]
    pub by_owner: Vec<(MemberId, HintTotals)>,
}

/// Requests and responses about hints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HintMessage {
    /// Asks a fallback to keep a record for an owner that is down or unresponsive. The response is
    /// [`Message::Replicated`](crate::message::Message::Replicated).
    Store {
        /// The epoch of the sender's cluster configuration.
        epoch: RingEpoch,
        /// The record's key.
        key: RecordKey,
        /// The node that the hint is meant for.
        owner: MemberId,
        /// The hinted record, in the format of `storage::format`.
        record: Bytes,
        /// The sender's GC epoch when it read or created the record.
        gc_epoch: GcEpoch,
    },
    /// Asks a node for all hints that it keeps for a key.
    #[serde(rename = "Ask")]
    Fetch(FetchHints),
    /// The response to `Fetch`.
    #[serde(rename = "Held")]
    Fetched(StoredHints),
    /// Asks a node for the number and size of the hints that it keeps for each owner.
    Count,
    /// The response to `Count`.
    Counted(HintCounts),
}

impl HintMessage {
    /// Approximate size of the message in bytes.
    #[must_use]
    pub fn estimated_size(&self) -> usize {
        20 + match self {
            Self::Store { key, record, .. } => 40 + key.key.len() + record.len(),
            Self::Fetch(FetchHints { key, .. }) => 40 + key.key.len(),
            Self::Fetched(StoredHints { hints, .. }) => {
                let records = hints.iter().map(|(_, record)| 12 + record.len());
                records.sum()
            }
            Self::Count => 0,
            Self::Counted(HintCounts { by_owner, .. }) => 60 * by_owner.len(),
        }
    }
}
