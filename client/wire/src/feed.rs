//! The change feed of a bucket.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::query::QueryItem;

/// A page of a feed waits for at most this many milliseconds. A waiter checks its replicas this often.
pub const WAIT_MS_MAX: u32 = 5_000;
/// A request for a page of the feed brings at most this many digests.
pub const DIGESTS_MAX: usize = 2_000;

/// One of several equal ranges of tokens, by which consumers share a feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeedPart {
    /// Which part, from 1.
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
            Some(Self {
                number: number.parse().ok()?,
                of: of.parse().ok()?,
            })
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
    /// The cursor of the last page that the consumer has applied. Empty to begin.
    pub cursor: Bytes,
    /// Without a cursor: true to leave out the snapshot.
    pub from_now: bool,
    /// Narrows the feed, and its cursors, to this part.
    pub part: Option<FeedPart>,
    /// The digests of the last pages that the consumer has applied. These states are not read again.
    pub digests: Vec<u64>,
    /// The maximum number of changes, 1 to 1,000.
    pub limit: u32,
    /// How long to wait if nothing has changed, in milliseconds. The node may answer earlier.
    pub wait_ms: u32,
    /// Milliseconds left until the request's deadline, the waiting included.
    pub timeout_ms: u32,
}

/// One page of a feed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedReply {
    /// Keys or items, each with its present state. One without siblings is deleted.
    pub changes: Vec<QueryItem>,
    /// Names the states in `changes`, for the next requests.
    pub digests: Vec<u64>,
    /// The cursor of the next page. It works on any node.
    pub cursor: Bytes,
    /// True for the one page with which every key of the bucket has been handed out.
    pub snapshot_ends: bool,
    /// True if no write is missing that a majority of its replicas had acknowledged before the request.
    pub current: bool,
    /// The members whose logs could not be read.
    #[serde(rename = "silent")]
    pub unresponsive: Vec<String>,
    /// True if the node cannot read some key from a majority of its replicas, so that the feed cannot become
    /// current there. Ask another node for the next page.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stalled: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feed_parts_cover_all_tokens_and_split_exactly() {
        let tokens = |text: &str| text.parse().ok().and_then(FeedPart::tokens);
        assert_eq!(tokens("1/1"), Some((0, u64::MAX)));
        let [first, second, third, fourth] =
            ["1/3", "2/3", "3/6", "4/6"].map(|text| tokens(text).unwrap());
        assert_eq!((first.1 + 1, second), (second.0, (third.0, fourth.1)));
        assert_eq!(["0/4", "5/4", "1/0", "0/0", "1"].map(tokens), [None; 5]);
    }
}
