//! Queries: a range of the items of one key, or of the terms of an index.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::version::{Version, is_zero};

/// Asks for one page of items, in the order of their sort keys or of their terms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueryRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// What is queried.
    pub source: QuerySource,
    /// The sort keys or terms that are wanted.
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
    /// Replicas of each item that must answer; the bucket's `r` if absent.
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

/// A range of sort keys or terms. Every given condition must hold. Bytes are compared as such; in an
/// index of numbers, the bounds are decimal numbers, and there is no prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QueryRange {
    /// Only this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eq: Option<Bytes>,
    /// Only those that begin with these bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Bytes>,
    /// The lower bound, included, whatever the direction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<Bytes>,
    /// The upper bound, excluded, whatever the direction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<Bytes>,
    /// Of an index, instead of any other condition: the keys with a value that it has skipped, whole or in
    /// part. Other queries may miss these keys.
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
    /// How many records were looked at for this page, deleted ones included.
    pub examined: u32,
    /// A hash of the items' sort keys and versions, for [waiting](crate::Watched::Items). Zero without items.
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
    /// Returns about how many bytes the item adds to a page.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let of = |version: &Version| 128 + version.value_bytes();
        let values: usize = self.siblings.iter().map(of).sum();
        self.key.len() + self.sort.len() + self.context.len() + values
    }
}
