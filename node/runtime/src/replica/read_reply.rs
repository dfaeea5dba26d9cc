//! Builds the response to another node's read of a record.

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::storage::{
    RecordKey,
    format::{self, Record},
    lost_range::LostTokenRange,
};

use super::{
    Replica,
    key_job::ReadReplyOptions,
    local_record::{LocalRecord, StoredRecord},
};
use crate::message::{Message, ReplicaKeyState, RpcId, fetch_record::FetchReply};

/// A read sends the hash of its cached record only if the record has this many recent operation ids. For
/// smaller records, the bytes saved do not justify hashing on both nodes.
const CONDITIONAL_READ_OP_IDS_MIN: usize = 8;

impl Replica {
    /// True if any record may lack acknowledged writes: the store has lost its last commits, and the other
    /// replicas have not sent their records yet.
    pub fn has_outdated_records(&self) -> bool {
        self.non_voting_gaps.contains(&LostTokenRange::WHOLE_STORE)
    }

    /// Returns a cached record whose hash a read should send, so that replicas with identical bytes can omit
    /// them. The record may be outdated, but it is used only if a replica confirms the hash.
    pub fn record_for_conditional_read(&self, key: &RecordKey) -> Option<Arc<StoredRecord>> {
        let stored = self.cache.peek(&key.into())?;
        (stored.record.version_set.recent_op_count() >= CONDITIONAL_READ_OP_IDS_MIN)
            .then(|| Arc::clone(stored))
    }

    /// Builds the response to a peer's read. The response omits the values (a digest) if they exceed
    /// `digest_threshold` bytes. A suspect record, which may lack writes, is always sent whole: it does not
    /// count towards the quorum, but the reader needs its values. `accepted` says whether this replica
    /// has accepted a strong key's state in Paxos.
    pub fn build_read_reply(
        &self,
        id: RpcId,
        key: &RecordKey,
        local: &LocalRecord,
        ReadReplyOptions { digest_threshold, cached_hash }: ReadReplyOptions,
        accepted: bool,
    ) -> Message {
        let is_incomplete = !self.counts_for_reads || self.has_outdated_records();
        let mut digest = false;
        let (state, suspect) = match local {
            LocalRecord::Absent => (ReplicaKeyState::Absent, is_incomplete),
            LocalRecord::Unreadable => (ReplicaKeyState::Unreadable, true),
            LocalRecord::Present(stored)
                if cached_hash
                    .is_some_and(|cached_hash| cached_hash == stored.encoded_bytes_hash()) =>
            {
                (ReplicaKeyState::NotModified, is_incomplete || stored.record.suspect)
            }
            LocalRecord::Present(stored) => {
                let suspect = is_incomplete || stored.record.suspect;
                digest = !suspect
                    && digest_threshold.is_some_and(|max| values_exceed_bytes(stored, max));
                let bytes = if digest {
                    encode_without_values(key, &stored.record)
                } else {
                    stored.bytes.clone()
                };
                (ReplicaKeyState::Present(bytes), suspect)
            }
        };
        Message::Fetched {
            id,
            reply: FetchReply {
                state,
                suspect,
                digest,
                gc_epoch: self.gc_epoch_for_reads(key.token),
                accepted,
            },
        }
    }
}

/// True if the record's values are larger than `max` bytes.
fn values_exceed_bytes(stored: &StoredRecord, max: u32) -> bool {
    let max = usize::try_from(max).unwrap_or(usize::MAX);
    let values = || {
        let siblings = stored.record.version_set.siblings();
        let values = siblings.filter_map(|(_, sibling)| sibling.value.as_ref());
        values.map(Bytes::len).sum::<usize>()
    };
    stored.bytes.len() > max && values() > max
}

fn encode_without_values(key: &RecordKey, record: &Record) -> Bytes {
    let record = Record {
        version_set: record.version_set.without_values(),
        suspect: record.suspect,
        vote: record.vote,
    };
    format::encode(key, &record)
}
