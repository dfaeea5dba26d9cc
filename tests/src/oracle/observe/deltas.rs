//! Counts how many writes to replicas are whole records, and how many are deltas.

use quorate_core::{
    message::{Message, strong::StrongRequest},
    storage::format,
};

/// The `Replicate` and `Accept` messages that nodes have sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeltaCounts {
    /// The number of whole records.
    pub whole: u64,
    /// The number of deltas.
    pub delta: u64,
    /// How often a replica lacked the base of a delta.
    pub base_missing: u64,
    /// The size of all records and deltas, in bytes.
    pub bytes: usize,
}

impl DeltaCounts {
    /// Counts a message if it brings a write to a replica, or refuses a delta.
    pub fn record(&mut self, message: &Message) {
        self.base_missing += u64::from(matches!(message, Message::BaseMissing { .. }));
        if let Message::Replicate { record, .. }
        | Message::Strong {
            request: StrongRequest::Accept { record, .. },
            ..
        } = message
        {
            let is_delta = format::is_delta(record);
            self.delta += u64::from(is_delta);
            self.whole += u64::from(!is_delta);
            self.bytes += record.len();
        }
    }
}
