//! What clients do in a cluster: the busiest keys, and the slow requests.
//!
//! Keys and names in these reports are cut to [`REPORT_FIELD_BYTES_MAX`]. Clients choose them, so escape them
//! wherever they are shown.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A report holds this many bytes of a key, a name or a message. `…` and a hash stand for the rest.
pub const REPORT_FIELD_BYTES_MAX: usize = 256;
/// The most requests in a [`SlowReport`].
pub const SLOW_REQUESTS_MAX: u32 = 1_000;

/// The rate of the requests for one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BusyKey {
    /// The bucket.
    pub bucket: String,
    /// The key. The items of a collection count as their key.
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

/// The most bytes that one request has read from a key, or written to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LargeKey {
    /// The bucket.
    pub bucket: String,
    /// The key.
    pub key: Bytes,
    /// The bytes of the values, with all siblings.
    pub bytes: u64,
}

/// Where the load goes. Rates are estimates for the last 5 to 10 seconds. Each list begins with its highest
/// figure.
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
    /// Names of the nodes that did not answer. Their requests are missing.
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
    /// The node that the client has asked, if that one has forwarded the request.
    pub forwarded_by: Option<String>,
    /// When the request ended, in Unix milliseconds by the node's clock.
    pub ended_ms: u64,
    /// How long it took, in microseconds.
    pub micros: u64,
    /// Who has left it without an answer for a quarter of that time or more, the longest wait first: names
    /// of other nodes, and `disk of NODE`.
    pub waited_for: Vec<String>,
    /// The code of its error, or `cancelled`.
    pub error: Option<String>,
    /// The message of its error, if the cluster is at fault.
    pub message: Option<String>,
}

/// Slow and failed requests of the last 15 minutes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowReport {
    /// The requests, the slowest first.
    pub requests: Vec<SlowRequest>,
    /// Names of the nodes that did not answer. Their requests are missing.
    pub silent: Vec<String>,
}
