//! Range queries over the items of a collection, or over the terms (indexed values) of a secondary index.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::value_version::{Version, is_zero};

/// Asks for one page of items, in the order of their sort keys or of their terms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueryRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// The collection or index to query.
    pub source: QuerySource,
    /// The range of sort keys or index terms to return.
    #[serde(default)]
    pub range: QueryRange,
    /// True for descending order.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reverse: bool,
    /// The cursor of the previous page of the same query; empty for the first page.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub cursor: Bytes,
    /// The maximum number of items in the page, 1 to 1,000.
    pub limit: u32,
    /// The read quorum for each item; the bucket's `r` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub r: Option<u8>,
    /// Milliseconds left until the request's deadline.
    pub timeout_ms: u32,
}

/// What a query reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuerySource {
    /// The collection of this key, in a sorted bucket.
    Items(Bytes),
    /// The index of this name.
    Index(String),
}

/// A range of sort keys or index terms. Every given condition must hold. Comparison is bytewise, except in a
/// numeric index, where the bounds are decimal numbers and `prefix` is not allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QueryRange {
    /// Matches only this exact sort key or term.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eq: Option<Bytes>,
    /// Matches only the sort keys or terms with this prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Bytes>,
    /// The inclusive lower bound, in both ascending and descending queries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<Bytes>,
    /// The exclusive upper bound, in both ascending and descending queries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<Bytes>,
    /// Selects the keys whose values could not be fully indexed, and which other queries may therefore miss.
    /// Valid only for an index, and without any other condition.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skipped: bool,
}

/// One page of a query. It may be empty although more follows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryReply {
    /// The items that have a value.
    pub items: Vec<QueryItem>,
    /// The cursor of the next page; absent only at the end.
    #[serde(default)]
    pub cursor: Option<Bytes>,
    /// The number of records scanned for this page, including tombstones.
    pub examined: u32,
    /// A hash of the sort keys and versions, for [long polls](crate::WatchedRead::Items). Zero if empty.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub digest: u64,
}

/// An item of a collection, or a hit in an index, as a get would return it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryItem {
    /// The key of a hit in an index, or of a change in a feed. Empty for the items of a collection.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub key: Bytes,
    /// The sort key, in a sorted bucket.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub sort: Bytes,
    /// The live values; at least one, except in a feed.
    pub siblings: Vec<Version>,
    /// The opaque causal context for a later write.
    pub context: Bytes,
    /// In strong buckets: the item's version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}

impl QueryItem {
    /// Estimates the item's size in a response, in bytes.
    #[must_use]
    pub fn estimated_size(&self) -> usize {
        let of = |version: &Version| 128 + version.value_bytes();
        let values: usize = self.siblings.iter().map(of).sum();
        self.key.len() + self.sort.len() + self.context.len() + values
    }
}
