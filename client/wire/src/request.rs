//! Requests from clients to nodes.
//!
//! Every request contains its remaining time; nodes drop a request whose time is over. Absent
//! quorums come from the bucket's settings.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{maintenance::MaintenanceRequest, ring::RingRequest};

/// A request; the variant determines the kind of the frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Read a key.
    Get(GetRequest),
    /// Write a value.
    Put(WriteRequest),
    /// Write a tombstone.
    Delete(WriteRequest),
    /// List one page of a bucket's keys.
    Keys(KeysRequest),
    /// Show the copy of each replica of a key.
    Explain(ExplainRequest),
    /// Create, change, show, list or drop buckets.
    Bucket(BucketRequest),
    /// The current ring.
    Ring,
    /// The state of the cluster, as the node knows it.
    Status,
    /// Compare, scrub or verify replicas, and manage hints and quarantine.
    Maintenance(MaintenanceRequest),
    /// Query or change the ring.
    RingChange(RingRequest),
}

/// Read a key from `r` replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// 1 to 4,096 bytes.
    pub key: Bytes,
    /// Replicas that must answer; the bucket's `r` if absent.
    #[serde(default)]
    pub r: Option<u8>,
    /// How many of those must be primaries; the bucket's `pr` if absent.
    #[serde(default)]
    pub pr: Option<u8>,
    /// Contexts that the reader has seen for this key. The answer contains nothing older than any
    /// of them, or is an error with code `stale`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seen: Vec<Bytes>,
    /// True if nobody waits for this read, as in a backup. The answer then has a `share`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub background: bool,
    /// The remaining time in milliseconds.
    pub timeout_ms: u32,
}

/// Most contexts in a get.
pub const SEEN_MAX: usize = 16;

/// A precondition, checked before the write. If the write is refused, it was certainly not applied.
/// In strong buckets, it is exact. In others, two racing writers may both succeed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// No precondition.
    #[default]
    #[serde(rename = "none")]
    None,
    /// Refuse unless the live versions are exactly those that the context covers.
    #[serde(rename = "match")]
    IfMatch,
    /// Refuse if a live value exists.
    #[serde(rename = "absent")]
    IfAbsent,
}

/// What a write does to the value. Only strong buckets know more than `Set`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Update {
    /// Replaces or deletes it.
    #[default]
    #[serde(rename = "set")]
    Set,
    /// Adds `value`, a decimal integer.
    #[serde(rename = "increment")]
    Increment,
    /// Appends `value`.
    #[serde(rename = "append")]
    Append,
    /// Nothing. Used between nodes only.
    #[serde(rename = "read")]
    Read,
    /// Deletes the value if it has expired. Used between nodes only.
    #[serde(rename = "expire")]
    Expire,
}

/// Write a value, or a tombstone when `value` is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// 1 to 4,096 bytes.
    pub key: Bytes,
    /// The value; absent only in a delete.
    #[serde(default)]
    pub value: Option<Bytes>,
    /// The sealed context of an earlier answer; absent in a blind write.
    #[serde(default)]
    pub context: Option<Bytes>,
    /// Distinct nodes that must have the write on disk; the bucket's `w` if absent.
    #[serde(default)]
    pub w: Option<u8>,
    /// How many of those must be primaries; the bucket's `pw` if absent.
    #[serde(default)]
    pub pw: Option<u8>,
    /// Whether fallbacks may replace primaries; the bucket's setting if absent.
    #[serde(default)]
    pub sloppy: Option<bool>,
    /// The 128-bit operation id: 16 bytes, big-endian. The same in every retry.
    pub op_id: Bytes,
    /// True if this operation may have been sent before. The coordinator then asks a quorum whether
    /// it has been applied.
    #[serde(default)]
    pub retry: bool,
    /// The cluster's time at the first attempt, in Unix milliseconds; the same in every retry. Zero
    /// if unknown: then the first node that receives the request uses its own time.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub issued_ms: u64,
    /// Time to live in milliseconds; zero means forever, absent means the bucket's setting.
    #[serde(default)]
    pub ttl_ms: Option<u64>,
    /// When the value expires, in unix milliseconds by the cluster's time, instead of `ttl_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// Precondition.
    #[serde(default)]
    pub condition: Condition,
    /// What the write does.
    #[serde(default, skip_serializing_if = "is_set")]
    pub update: Update,
    /// In strong buckets: refuse the write unless the key has this version. 0 means that the key
    /// does not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_version: Option<u64>,
    /// The remaining time in milliseconds.
    pub timeout_ms: u32,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes it so")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes it so")]
fn is_set(update: &Update) -> bool {
    *update == Update::Set
}

/// One page of a bucket's keys, in token order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// Only keys that begin with these bytes.
    #[serde(default)]
    pub prefix: Bytes,
    /// The cursor of the previous page; empty for the first page.
    #[serde(default)]
    pub cursor: Bytes,
    /// Most keys in the page, 1 to 1,000.
    pub limit: u32,
    /// Replicas of each key that must answer, 1 to n; the bucket's r if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r: Option<u8>,
    /// The remaining time in milliseconds.
    pub timeout_ms: u32,
}

/// Shows the copy of each replica of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// 1 to 4,096 bytes.
    pub key: Bytes,
    /// The remaining time in milliseconds.
    pub timeout_ms: u32,
}

/// An operation on buckets. `verb` is one of `create`, `set`, `show`, `list`, `drop`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketRequest {
    /// `create`, `set`, `show`, `list` or `drop`.
    pub verb: String,
    /// The bucket; empty for `list`.
    #[serde(default)]
    pub name: String,
    /// Settings for `create` and `set`. Absent ones get their default, or keep their value.
    #[serde(default)]
    pub options: BucketOptions,
    /// The remaining time in milliseconds.
    pub timeout_ms: u32,
}

/// Settings of a bucket, each optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BucketOptions {
    /// Replicas of each key; fixed at creation.
    pub n: Option<u8>,
    /// Replicas a read waits for.
    pub r: Option<u8>,
    /// Replicas that must have a write on disk.
    pub w: Option<u8>,
    /// Primaries among the replicas that a read waits for.
    pub pr: Option<u8>,
    /// Primaries among the replicas that a write waits for.
    pub pw: Option<u8>,
    /// Whether fallbacks may replace primaries that are down.
    pub sloppy: Option<bool>,
    /// `siblings`, `lww` or `strong`; fixed at creation.
    pub mode: Option<String>,
    /// Default time to live in milliseconds; zero means forever.
    pub ttl_ms: Option<u64>,
    /// Largest value in bytes.
    pub value_bytes_max: Option<u32>,
    /// Number of siblings from which a warning event is raised.
    pub siblings_warn: Option<u32>,
    /// Number of siblings from which blind writes are refused.
    pub siblings_max: Option<u32>,
    /// Each later write to a strong key gets a version above this one. It is never lowered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version_floor: Option<u64>,
}
