//! Translates the replica's state into answers for peers, and merge errors into refusals.

use bytes::Bytes;

use quorate_wire::Limit;

use super::{
    held::{Held, Stored},
    job::Refusal,
};
use crate::{
    message::{Message, ReplicaState, RpcId},
    storage::{
        RecordKey,
        format::{self, Record},
    },
    versions::ReceiveError,
};

/// The answer to a peer's read. It is a digest if the values have more bytes than `full_max`. A
/// suspect record is always sent whole: it does not count towards the quorum, but the reader needs
/// its values. `accepted` is for strong keys.
pub(crate) fn fetched(
    id: RpcId,
    (key, held): (&RecordKey, &Held),
    counts: bool,
    generation: u64,
    (full_max, accepted): (Option<u32>, bool),
) -> Message {
    let doubtful = !counts;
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
        generation,
        accepted,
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
    max < stored.bytes.len() && max < values()
}

fn without_values(key: &RecordKey, record: &Record) -> Bytes {
    let record = Record {
        container: record.container.without_values(),
        suspect: record.suspect,
        vote: record.vote,
    };
    format::encode(key, &record)
}

pub(super) fn refusal(error: &ReceiveError) -> Refusal {
    match error {
        ReceiveError::EqualDotsDiffer(_) => Refusal::EqualDotsDiffer,
        ReceiveError::LeaseExhausted(_) => Refusal::Limit(Limit::EpochLease),
    }
}
