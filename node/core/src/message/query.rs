//! Messages by which a coordinator reads a range of items, or of the entries of an index, from their owners.

use bytes::Bytes;
use quorate_ring::RingEpoch;
use serde::{Deserialize, Serialize};

use crate::storage::RecordKey;

/// Requests and answers of queries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryMessage {
    /// Asks an owner for the first rows of a range.
    Ask(RowsRequest),
    /// The answer to `Ask`.
    Rows(RowsAnswer),
    /// Names entries of an index whose records did not have the term. The receiver deletes those that its
    /// own records do not have either. There is no answer.
    Stale {
        /// The entries, as keys of the table `Index`.
        entries: Vec<Bytes>,
    },
}

/// What the rows of a query are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowSource {
    /// The items of a collection, which this key with an empty sort key names.
    Items(RecordKey),
    /// The entries of the index with this id.
    Index(u64),
}

impl RowSource {
    /// Returns the bytes with which the store keys of all rows begin. The rest is the *place* of a row.
    #[must_use]
    pub fn prefix(&self) -> Bytes {
        match self {
            Self::Items(collection) => collection.store_key(),
            Self::Index(id) => Bytes::copy_from_slice(&id.to_be_bytes()),
        }
    }
}

/// A request for rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowsRequest {
    /// Numbers the requests of one query. The answer repeats it.
    pub step: u32,
    /// The epoch (version number) of the sender's cluster configuration.
    pub epoch: RingEpoch,
    /// What is read.
    pub source: RowSource,
    /// The lowest store key of the range, included.
    pub start: Bytes,
    /// The end of the range, excluded.
    pub end: Bytes,
    /// True to begin at the end of the range.
    pub reverse: bool,
    /// The maximum number of rows.
    pub limit: u32,
    /// True if the rows must have the records of live items.
    pub values: bool,
}

/// The answer to a [`RowsRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowsAnswer {
    /// From the request.
    pub step: u32,
    /// The rows in the order of the request, tombstones included.
    pub rows: Vec<Row>,
    /// Why the rows end.
    pub end: RowsEnd,
}

/// Why an answer has no more rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowsEnd {
    /// The range is over.
    Over,
    /// The owner has stopped at its last row. More may follow.
    Stopped,
    /// The answer does not count: the owner has not built the index.
    Building,
    /// The answer does not count, for this reason.
    Refused(String),
}

/// An item or an entry, as one owner has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Row {
    /// The store key after the [prefix](RowSource::prefix). Of an item, that is its sort key.
    #[serde(rename = "p")]
    pub place: Bytes,
    /// A hash of the item's versions and clock. Absent for an entry, and if the copy proves nothing: it is
    /// damaged or suspect, or a strong state that this owner has not accepted.
    #[serde(rename = "d", skip_serializing_if = "Option::is_none")]
    pub digest: Option<u64>,
    /// True if the item has no value.
    #[serde(rename = "t", skip_serializing_if = "std::ops::Not::not")]
    pub is_deleted: bool,
    /// The item's record, if it has a value and the request asked for that.
    #[serde(rename = "r", skip_serializing_if = "Bytes::is_empty")]
    pub record: Bytes,
}
