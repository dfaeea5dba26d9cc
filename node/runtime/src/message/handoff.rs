//! The call by which a node hands off a batch of hints, or of records that it no longer owns.

use bytes::Bytes;
use quorate_model::{gc_epoch::GcEpoch, storage::RecordKey, versions::VersionVector};
use serde::{Deserialize, Serialize};

use super::common::WriteAck;

/// Maximum number of records in a [`Handoff`].
pub const HANDOFF_RECORDS_MAX: usize = 256;

/// Asks an owner to merge and sync a batch of records, so that the sender may delete its copies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handoff {
    /// The records.
    pub records: Vec<HandoffRecord>,
}

/// One record of a [`Handoff`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoffRecord {
    /// The record's key.
    pub key: RecordKey,
    /// The record, in the format of `storage::format`.
    pub record: Bytes,
    /// Always `None`, and ignored. The field keeps its place, because batched messages are positional.
    pub hash: Option<u64>,
    /// The sender's GC epoch when it read the record.
    pub gc_epoch: GcEpoch,
}

/// The reply to a [`Handoff`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoffReceipt {
    /// For each record, whether it is merged and synced, and the version vector of the owner's durable
    /// record.
    pub verdicts: Vec<(WriteAck, VersionVector)>,
    /// The share of its time that the owner grants to handoffs, in thousandths.
    #[serde(rename = "share")]
    pub time_share: u32,
}
