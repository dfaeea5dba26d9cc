//! Reports on client traffic: the busiest keys, and slow requests.
//!
//! Keys and names in these reports are truncated to [`REPORT_FIELD_BYTES_MAX`]. They are untrusted input, so
//! escape them for display.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Keys, names and messages in reports are truncated to this many bytes. `…` and a hash replace the rest.
pub const REPORT_FIELD_BYTES_MAX: usize = 256;
/// The maximum number of requests in a [`SlowReport`].
pub const SLOW_REQUESTS_MAX: u32 = 1_000;

/// The rate of the requests for one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BusyKey {
    /// The bucket.
    pub bucket: String,
    /// The key. Requests for the items of a collection count towards the collection's key.
    pub key: Bytes,
    /// Requests per minute.
    pub per_minute: u64,
}

/// The rate of the requests for one bucket, or of one user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BusyName {
    /// The name of the bucket or user.
    pub name: String,
    /// Requests per minute.
    pub per_minute: u64,
}

/// A key, and the size of the largest single read or write of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LargeKey {
    /// The bucket.
    pub bucket: String,
    /// The key.
    pub key: Bytes,
    /// The total size of the values in bytes, including all siblings.
    pub bytes: u64,
}

/// The busiest keys, buckets and users, and the largest keys, each in descending order. Rates are estimates
/// for the last 5 to 10 seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TopReport {
    /// The busiest keys.
    pub keys: Vec<BusyKey>,
    /// The busiest buckets.
    pub buckets: Vec<BusyName>,
    /// The busiest users.
    pub users: Vec<BusyName>,
    /// The largest keys that were read or written in the last 5 to 10 minutes.
    pub largest: Vec<LargeKey>,
    /// Names of the nodes that did not respond. Their requests are missing.
    pub silent: Vec<String>,
}

/// A request that took 10 ms or more, or failed through no fault of its client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowRequest {
    /// `get`, `put`, `delete`, `keys` or `query`.
    pub op: String,
    /// The bucket.
    pub bucket: String,
    /// The key; empty for a listing, and for a query of an index.
    pub key: Bytes,
    /// The name in the client's credential.
    pub user: String,
    /// The node that has served the request.
    pub node: String,
    /// The node that received the request from the client, if it forwarded the request.
    pub forwarded_by: Option<String>,
    /// When the request ended, in Unix milliseconds by the node's clock.
    pub ended_ms: u64,
    /// The request's latency in microseconds.
    pub micros: u64,
    /// The nodes and disks (as `disk of NODE`) that the request waited on for at least a quarter of its
    /// latency, longest wait first.
    pub waited_for: Vec<String>,
    /// The error code if the request failed, or `cancelled`.
    pub error: Option<String>,
    /// The error message, if the cluster is at fault.
    pub message: Option<String>,
}

/// Slow and failed requests of the last 15 minutes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowReport {
    /// The requests, the slowest first.
    pub requests: Vec<SlowRequest>,
    /// Names of the nodes that did not respond. Their requests are missing.
    pub silent: Vec<String>,
}
