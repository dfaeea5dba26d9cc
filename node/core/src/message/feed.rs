//! Messages by which a node follows the logs of the members, and waits for changes on their disks.

use bytes::Bytes;
use quorate_ring::RingEpoch;
use serde::{Deserialize, Serialize};

use crate::storage::{
    BucketId,
    feed::{LogPosition, LoggedName},
};

/// Requests and answers of feeds and waiters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedMessage {
    /// Asks a node to notify once, at its next durable change of such a record.
    Watch(Interest),
    /// The answer to `Watch`. There is none if the node has too many watchers.
    Watching,
    /// A record has changed.
    Notify,
    /// Asks for the next entries of a log.
    Ask(LogRequest),
    /// The answer to `Ask`. There is none while the node's log does not count.
    Log(LogAnswer),
    /// The answer to `Ask` if entries after the position are gone.
    Gone,
    /// Prolongs the `Watch` with the same id. The answer is `Watching`, or `Notify` if that has ended.
    Renew(Interest),
}

/// The records of a bucket in a range of tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interest {
    /// The bucket.
    pub bucket: BucketId,
    /// The first token.
    pub first: u64,
    /// The last token, included.
    pub last: u64,
}

impl Interest {
    /// True if the range includes this token.
    #[must_use]
    pub const fn covers(&self, token: u64) -> bool {
        self.first <= token && token <= self.last
    }
}

/// A request for the names that follow a position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    /// The epoch of the sender's cluster configuration.
    pub epoch: RingEpoch,
    /// The names that are wanted.
    pub interest: Interest,
    /// The last position that the consumer has passed; `None` to begin at the head.
    pub after: Option<LogPosition>,
    /// The store key from which the node also lists its records, if it does.
    pub listing: Option<Bytes>,
    /// The maximum number of entries, and of listed records.
    pub limit: u32,
    /// True if this request is also a `Watch`, without its answer.
    pub watches: bool,
}

/// The answer to a [`LogRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogAnswer {
    /// A short hash of the id of the node's data directory, to which the positions belong.
    pub directory: u64,
    /// The wanted entries up to `reached`, ascending.
    pub entries: Vec<(LogPosition, LoggedName)>,
    /// How far the log was read.
    pub reached: LogPosition,
    /// True if that was its head when the request arrived.
    pub is_head: bool,
    /// The listed records, ascending, tombstones and those of other owners included.
    pub listed: Vec<LoggedName>,
    /// Where the listing goes on; `None` if it is complete.
    pub listing: Option<Bytes>,
}
