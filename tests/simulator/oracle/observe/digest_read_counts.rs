//! Counts how many replica read responses carry full records, and how many only digests.

use quorate_runtime::message::{Message, ReplicaKeyState, fetch_record::FetchReply};

use crate::world::trace::approx_bytes;

/// Counts of the responses that replicas sent to the coordinators of reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct DigestCounts {
    /// The number of responses with full records.
    pub full_records: u64,
    /// The number of digests, which are records without values.
    pub digest: u64,
    /// The number of `NotModified` responses, sent when the coordinator already has the record.
    pub not_modified: u64,
    /// The approximate size of all responses, in bytes.
    pub bytes: u64,
}

impl DigestCounts {
    /// Counts a message if it is a replica's response to a read.
    pub fn record(&mut self, message: &Message) {
        if let Message::Fetched { reply: FetchReply { state, digest, .. }, .. } = message {
            let present = matches!(state, ReplicaKeyState::Present(_));
            self.full_records += u64::from(present && !digest);
            self.digest += u64::from(*digest);
            self.not_modified += u64::from(*state == ReplicaKeyState::NotModified);
            self.bytes += u64::try_from(approx_bytes(message)).expect("lengths fit 64 bits");
        }
    }
}
