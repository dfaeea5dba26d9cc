//! The call by which a node hands off a hint, or a record that it no longer owns.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::basics::Verdict;
use crate::{
    model::{gc_epoch::GcEpoch, versions::Clock},
    storage::RecordKey,
};

/// Asks an owner to merge and sync a record, so that the sender may delete its copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handoff {
    /// The record's key.
    pub key: RecordKey,
    /// The record, in the format of `storage::format`.
    pub record: Bytes,
    /// The sender's GC epoch when it read the record.
    pub gc_epoch: GcEpoch,
}

/// The reply to a [`Handoff`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// Whether the record is merged and synced.
    pub verdict: Verdict,
    /// The clock of the owner's durable record; empty after a refusal.
    pub clock: Clock,
}
