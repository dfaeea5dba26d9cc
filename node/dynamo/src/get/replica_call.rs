//! The request that a read sends to each node, and the parts of the response that the coordinator
//! retains.

use std::sync::Arc;

use quorate_gossip::Instant;
use quorate_model::{storage::format::Record, versions::VersionSet};
use quorate_ring::RingEpoch;
use quorate_runtime::{
    message::{
        Message, RpcId, TrafficClass,
        fetch_record::{Fetch, FetchReply},
        hint::{FetchHints, StoredHints},
        rpc::RpcRequest,
    },
    replica::StoredRecord,
};

/// A read's request to one node.
#[derive(Debug)]
pub(super) struct ReadCall {
    pub(super) fetch: Fetch,
    /// True if the node is asked for its hints of the key, and not for its record.
    pub(super) is_fallback: bool,
    /// When to send a hedged request if this node has not responded. `None` to never hedge.
    pub(super) hedge_at: Option<Instant>,
}

impl ReadCall {
    /// True if the response must include large values.
    pub(super) const fn wants_full_record(&self) -> bool {
        matches!(self.fetch.digest_threshold, None | Fetch::FOR_RECOVERY)
    }
}

#[derive(Debug)]
pub(super) enum ReadResponse {
    Record(FetchReply),
    Hints(StoredHints),
}

impl RpcRequest for ReadCall {
    type Reply = ReadResponse;

    fn class(&self) -> TrafficClass {
        TrafficClass::Data
    }

    fn message(&self, id: RpcId, epoch: RingEpoch) -> Message {
        if self.is_fallback {
            let key = self.fetch.key.clone();
            return FetchHints { key }.message(id, epoch);
        }
        self.fetch.message(id, epoch)
    }

    fn reply(message: Message) -> Option<ReadResponse> {
        if let Message::Fetched { reply: fetched, .. } = message {
            return Some(ReadResponse::Record(fetched));
        }
        FetchHints::reply(message).map(ReadResponse::Hints)
    }
}

/// What the coordinator retains of a node's response.
#[derive(Debug)]
pub(super) enum FetchResult {
    /// The node's copy. It is merged even if it does not count towards the quorum.
    Copy { copy: FetchedCopy, counts: bool },
    /// The node has the same record as the coordinator, which is still reading its own.
    Confirmed { counts: bool },
    /// The node has no usable copy.
    Failed,
}

impl FetchResult {
    pub(super) const fn fetched_copy(&self) -> Option<&FetchedCopy> {
        match self {
            Self::Copy { copy, .. } => Some(copy),
            Self::Confirmed { .. } | Self::Failed => None,
        }
    }
}

/// The record that a node returned.
#[derive(Debug)]
pub(super) enum FetchedCopy {
    Absent,
    Full(Arc<StoredRecord>),
    /// The record without its large values.
    Digest(Box<Record>),
}

impl FetchedCopy {
    /// Returns the versions and version vector of the fetched record. Large values may have been left out.
    pub(super) fn version_set(&self) -> Option<&VersionSet> {
        match self {
            Self::Absent => None,
            Self::Full(stored) => Some(&stored.record.version_set),
            Self::Digest(record) => Some(&record.version_set),
        }
    }
}
