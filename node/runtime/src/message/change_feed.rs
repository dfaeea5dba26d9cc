//! Messages for reading a member's change log and for watching its records.

use quorate_model::storage::{
    BucketId,
    change_log::{LogPosition, LoggedChange},
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// Asks a node to notify the sender once, when it next durably changes a record in the given scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchRequest {
    /// Begins the watch. There is no reply if the node has too many watchers.
    Begin(WatchScope),
    /// Extends the watch with the same id. If that watch has ended, the node notifies immediately.
    Renew(WatchScope),
}

/// The records of a bucket in a range of tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchScope {
    /// The bucket.
    pub bucket: BucketId,
    /// The first token.
    pub first: u64,
    /// The last token, included.
    pub last: u64,
    /// Narrows a watch to some items of a collection, which all share one token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub item: Option<KeyPrefixHash>,
}

/// Matches records by the hash of a key prefix. A hash collision only causes an unnecessary read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyPrefixHash {
    /// The length of the prefix in bytes, or [`MATCH_WHOLE_KEY`](Self::MATCH_WHOLE_KEY).
    pub length: u8,
    /// The XXH3 hash of the prefix.
    pub hash: u64,
}

impl KeyPrefixHash {
    /// The special `length` that matches the whole name instead of a prefix.
    pub const MATCH_WHOLE_KEY: u8 = u8::MAX;

    /// Hashes the first `length` bytes of `name`, or all of it if it is shorter.
    #[must_use]
    pub fn hash_prefix(name: &[u8], length: u8) -> Self {
        let prefix = name.get(..length.into()).filter(|_| length != Self::MATCH_WHOLE_KEY);
        Self { length, hash: xxh3_64(prefix.unwrap_or(name)) }
    }
}

impl WatchScope {
    /// True if the range includes this token.
    #[must_use]
    pub const fn covers_token(&self, token: u64) -> bool {
        self.first <= token && token <= self.last
    }
}

/// Asks for the entries of a log that follow a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    /// Selects the records whose log entries are returned.
    pub interest: WatchScope,
    /// The last position that the consumer has read; `None` to start after the newest entry.
    pub after: Option<LogPosition>,
    /// True if this request also begins a watch.
    #[serde(rename = "watches")]
    pub starts_watch: bool,
}

/// The reply to a [`LogRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPage {
    /// A short hash of the id of the node's data directory, to which the positions belong.
    pub directory: u64,
    /// The matching entries up to `read_up_to`, in ascending order.
    pub entries: Vec<(LogPosition, LoggedChange)>,
    /// How far the log was read.
    #[serde(rename = "reached")]
    pub read_up_to: LogPosition,
    /// True if `read_up_to` was the end of the log when the request arrived.
    pub is_head: bool,
}
