//! Counts how many writes to replicas are whole records, and how many are deltas.

use quorate_model::storage::format;
use quorate_runtime::message::{
    Message, anti_entropy::TreeMessage, range_read::PageExtra, strong_paxos::StrongRequest,
};

/// The records that nodes have sent in `Replicate` and `Accept` messages, and in bulk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeltaCounts {
    /// The number of whole records.
    pub full_records: u64,
    /// The number of deltas.
    pub delta: u64,
    /// How often a replica lacked the base of a delta.
    pub base_missing: u64,
    /// The size of all records and deltas, in bytes.
    pub bytes: usize,
    /// The records in transfers, handoffs and anti-entropy, which the other fields exclude.
    pub bulk_records: usize,
}

impl DeltaCounts {
    /// Counts the records, deltas and `BaseMissing` rejections in a message.
    pub fn record(&mut self, message: &Message) {
        self.bulk_records += bulk_records(message);
        self.base_missing += u64::from(matches!(message, Message::BaseMissing { .. }));
        if let Message::Replicate { record, .. }
        | Message::Strong { request: StrongRequest::Accept { record, .. }, .. } = message
        {
            let is_delta = format::is_delta(record);
            self.delta += u64::from(is_delta);
            self.full_records += u64::from(!is_delta);
            self.bytes += record.len();
        }
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the rest moves no records in bulk")]
fn bulk_records(message: &Message) -> usize {
    match message {
        Message::RangePage { page, .. } => page
            .iter()
            .filter(|page| matches!(page.extra, Some(PageExtra::Transfer { .. })))
            .map(|page| page.rows.len())
            .sum(),
        Message::Handoff { request, .. } => request.records.len(),
        Message::Tree { body: TreeMessage::Push { records }, .. } => records.len(),
        Message::Tree { body: TreeMessage::Pulled { records }, .. } => records.len(),
        _ => 0,
    }
}
