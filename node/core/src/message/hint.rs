//! Messages that store and deliver hints.
//!
//! A fallback stores a hint on request, and answers as for any other write to a replica. When it
//! delivers the hint, the owner returns a receipt: the clock of its durable record. The fallback
//! deletes the hint only if that clock covers it.

use bytes::Bytes;
use quorate_ring::{NodeId, RingEpoch};
use serde::{Deserialize, Serialize};

use super::{
    basics::Verdict,
    fields::{empty, rows, slice},
};
use crate::{storage::RecordKey, versions::Clock};

/// Totals of the hints that a node keeps for one other node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintTotals {
    /// Number of hints.
    pub count: u64,
    /// Bytes counted for them.
    pub bytes: u64,
    /// Approximate age of the oldest hint in milliseconds.
    pub oldest_ms: u64,
    /// Hints delivered per minute at present.
    pub per_minute: u64,
    /// Why no hints are delivered; empty if there is no obstacle.
    pub trouble: String,
}

/// Requests and answers about hints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HintMessage {
    /// Asks a fallback to keep a record for an owner that is down or silent. The answer is
    /// [`Message::Replicated`](crate::message::Message::Replicated).
    #[serde(rename = "240")]
    Store {
        /// The sender's epoch.
        #[serde(rename = "e")]
        epoch: RingEpoch,
        /// The record's key.
        #[serde(rename = "k")]
        key: RecordKey,
        /// The node that the hint is meant for.
        #[serde(rename = "o")]
        owner: NodeId,
        /// In the format of `storage::format`.
        #[serde(rename = "r", with = "slice")]
        record: Bytes,
        /// The sender's write generation when it read or minted the record.
        #[serde(rename = "g", default)]
        generation: u64,
    },
    /// Delivers a hint to its owner, which merges the record and returns a receipt.
    #[serde(rename = "241")]
    Deliver {
        /// The sender's epoch.
        #[serde(rename = "e")]
        epoch: RingEpoch,
        /// The record's key.
        #[serde(rename = "k")]
        key: RecordKey,
        /// In the format of `storage::format`.
        #[serde(rename = "r", with = "slice")]
        record: Bytes,
        /// The sender's write generation when it read the record.
        #[serde(rename = "g", default)]
        generation: u64,
    },
    /// The receipt for a delivered hint.
    #[serde(rename = "242")]
    Delivered {
        /// Whether the record is merged and synced.
        #[serde(flatten)]
        verdict: Verdict,
        /// The clock of the owner's durable record.
        #[serde(rename = "c")]
        clock: Clock,
    },
    /// Asks for all hints of a key.
    #[serde(rename = "243")]
    Ask {
        /// The record's key.
        #[serde(rename = "k")]
        key: RecordKey,
    },
    /// The answer to `Ask`.
    #[serde(rename = "244")]
    Held {
        /// False if the node may have further hints of the key.
        complete: bool,
        /// The owner and record of each hint.
        #[serde(with = "hints")]
        hints: Vec<(NodeId, Bytes)>,
        /// The write generation under which the hints were read.
        #[serde(default)]
        generation: u64,
    },
    /// Asks for the totals of all hints.
    #[serde(rename = "245", with = "empty")]
    Count,
    /// The answer to `Count`.
    #[serde(rename = "246")]
    Counted {
        /// False while the node is still building its index of hints.
        complete: bool,
        /// The totals for each owner.
        #[serde(with = "totals")]
        kept: Vec<(NodeId, HintTotals)>,
    },
}

rows!(hints {
    #[serde(rename = "o")]
    owner: NodeId,
    #[serde(rename = "r", with = "slice")]
    record: Bytes,
});

rows!(totals {
    owner: NodeId,
    #[serde(flatten)]
    totals: HintTotals,
});

impl HintMessage {
    /// Approximate size of the message in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        20 + match self {
            Self::Store { key, record, .. } | Self::Deliver { key, record, .. } => {
                40 + key.key.len() + record.len()
            }
            Self::Delivered { clock, .. } => 8 + 26 * clock.len(),
            Self::Ask { key, .. } => 40 + key.key.len(),
            Self::Held { hints, .. } => {
                let records = hints.iter().map(|(_, record)| 12 + record.len());
                records.sum()
            }
            Self::Count => 0,
            Self::Counted { kept, .. } => 60 * kept.len(),
        }
    }
}

#[cfg(test)]
mod tests;
