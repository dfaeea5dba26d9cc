//! Builds the answer to another node's read of a record.

use bytes::Bytes;

use super::{
    Replica,
    held::{Held, Stored},
};
use crate::{
    message::{Message, ReplicaState, RpcId},
    storage::{
        RecordKey,
        format::{self, Record},
    },
};

impl Replica {
    /// Builds the answer to a peer's read. The answer omits the values (a digest) if they exceed
    /// `full_max` bytes. A suspect record, which may lack writes, is always sent whole: it does not
    /// count towards the quorum, but the reader needs its values. `accepted` says whether this replica
    /// has accepted a strong key's state in Paxos.
    pub(crate) fn fetched(
        &self,
        id: RpcId,
        key: &RecordKey,
        held: &Held,
        full_max: Option<u32>,
        accepted: bool,
    ) -> Message {
        let doubtful = !self.counts;
        let mut digest = false;
        let (state, suspect) = match held {
            Held::Absent => (ReplicaState::Absent, doubtful),
            Held::Unreadable => (ReplicaState::Unreadable, true),
            Held::Present(stored) => {
                let suspect = doubtful || stored.record.suspect;
                digest = !suspect && full_max.is_some_and(|max| is_larger(stored, max));
                let bytes = if digest {
                    without_values(key, &stored.record)
                } else {
                    stored.bytes.clone()
                };
                (ReplicaState::Present(bytes), suspect)
            }
        };
        Message::Fetched {
            id,
            state,
            suspect,
            digest,
            generation: self.generation(key.token),
            accepted,
        }
    }
}

/// True if the values have more than `max` bytes.
fn is_larger(stored: &Stored, max: u32) -> bool {
    let max = usize::try_from(max).unwrap_or(usize::MAX);
    let values = || {
        let siblings = stored.record.container.siblings();
        let values = siblings.filter_map(|(_, sibling)| sibling.value.as_ref());
        values.map(Bytes::len).sum::<usize>()
    };
    stored.bytes.len() > max && values() > max
}

fn without_values(key: &RecordKey, record: &Record) -> Bytes {
    let record = Record {
        container: record.container.without_values(),
        suspect: record.suspect,
        vote: record.vote,
    };
    format::encode(key, &record)
}
