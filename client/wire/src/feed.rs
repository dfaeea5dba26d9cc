//! The change feed of a bucket.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::query::QueryItem;

/// The longest wait of a feed request, and the interval at which long polls recheck replicas, in ms.
pub const WAIT_MS_MAX: u32 = 5_000;
/// The maximum length of [`FeedRequest::digests`].
pub const DIGESTS_PER_REQUEST_MAX: usize = 2_000;

/// One of several equal token ranges, which let consumers read a feed in parallel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeedPart {
    /// The number of this part, from 1 to `of`.
    pub number: u32,
    /// How many parts there are.
    pub of: u32,
}

impl FeedPart {
    /// Returns the first and the last token. `None` if there is no such part.
    #[must_use]
    pub fn tokens(self) -> Option<(u64, u64)> {
        let edge = |number: u32| (u128::from(number) << 64).checked_div(self.of.into());
        let first = edge(self.number.checked_sub(1)?)?;
        let end = edge(self.number)?;
        Some((first.try_into().ok()?, (end - 1).try_into().ok()?))
    }
}

impl std::str::FromStr for FeedPart {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |(number, of): (&str, &str)| {
            Some(Self { number: number.parse().ok()?, of: of.parse().ok()? })
        };
        let part = text.split_once('/').and_then(parse);
        part.filter(|part| part.tokens().is_some())
            .ok_or("a feed part must be written like 1/4 (the first of four)")
    }
}

/// Asks for one page of a bucket's feed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FeedRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// The cursor of the last page that the consumer has applied. Empty for the first request.
    pub cursor: Bytes,
    /// Skips the initial snapshot. Ignored when resuming from a cursor.
    pub from_now: bool,
    /// Narrows the feed, and its cursors, to this part.
    pub part: Option<FeedPart>,
    /// The [`FeedReply::digests`] of recently applied pages, so that the node can skip duplicate changes.
    pub digests: Vec<u64>,
    /// The maximum number of changes, 1 to 1,000.
    pub limit: u32,
    /// How long to wait if nothing has changed, in milliseconds. The node may respond earlier.
    pub wait_ms: u32,
    /// Milliseconds left until the request's deadline, including `wait_ms`.
    pub timeout_ms: u32,
}

/// One page of a feed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedReply {
    /// The current state of each changed key or item. An entry without siblings is a deletion.
    pub changes: Vec<QueryItem>,
    /// Hashes of the states in `changes`, to pass back in [`FeedRequest::digests`].
    pub digests: Vec<u64>,
    /// The cursor of the next page. It works on any node.
    pub cursor: Bytes,
    /// True if this page completes the initial snapshot of the bucket.
    pub snapshot_ends: bool,
    /// True if the feed has caught up with all writes that a majority acknowledged before the request.
    pub current: bool,
    /// The members whose logs could not be read.
    #[serde(rename = "silent")]
    pub unresponsive: Vec<String>,
    /// True if the feed cannot catch up on this node, because the node cannot read some key from a majority
    /// of its replicas. Request the next page from another node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stalled: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feed_parts_cover_whole_hash_range_and_subdivide_without_overlap() {
        let tokens = |text: &str| text.parse().ok().and_then(FeedPart::tokens);
        assert_eq!(tokens("1/1"), Some((0, u64::MAX)));
        let [first, second, third, fourth] =
            ["1/3", "2/3", "3/6", "4/6"].map(|text| tokens(text).unwrap());
        assert_eq!((first.1 + 1, second), (second.0, (third.0, fourth.1)));
        assert_eq!(["0/4", "5/4", "1/0", "0/0", "1"].map(tokens), [None; 5]);
    }
}
