//! Builds the response to another node's read of a record.

use bytes::Bytes;
use quorate_model::storage::{
    RecordKey,
    format::{self, Record},
};

use super::{
    Replica,
    key_job::ReadReplyOptions,
    local_record::{LocalRecord, StoredRecord},
};
use crate::message::{Message, RecordHash, ReplicaKeyState, RpcId, fetch_record::FetchReply};

impl Replica {
    /// Builds the response to a peer's read without reading the record, if that is known to have this hash.
    pub fn confirm_hash(&self, id: RpcId, key: &RecordKey, hash: RecordHash) -> Option<Message> {
        let reply = self.remembers_hash(key, hash).then(|| FetchReply {
            state: ReplicaKeyState::NotModified,
            suspect: !self.copies.may_serve_reads(false),
            digest: false,
            gc_epoch: self.gc_epoch(key.token),
            accepted: false,
        })?;
        Some(Message::Fetched { id, reply })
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
        let is_incomplete = !self.copies.may_serve_reads(false);
        let mut digest = false;
        let (state, suspect) = match local {
            LocalRecord::Absent => (ReplicaKeyState::Absent, is_incomplete),
            LocalRecord::Unreadable => (ReplicaKeyState::Unreadable, true),
            LocalRecord::Present(stored)
                if cached_hash.is_some_and(|hash| hash == self.hash_of_record(key, stored)) =>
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
                gc_epoch: self.gc_epoch(key.token),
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
