//! Requests from clients to nodes.
//!
//! Every request contains its remaining time; nodes drop a request whose time is over. Absent
//! quorums come from the bucket's settings.
//!
//! A node refuses a request with a field that it does not know, because the field might change which
//! key is meant. So a field that is added later must be left out while it has its default.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    access::AccessRequest, bucket::BucketRequest, feed::FeedRequest,
    maintenance::MaintenanceRequest, query::QueryRequest, ring::RingRequest,
};

/// A request; the variant determines the kind of the frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Read a key.
    Get(GetRequest),
    /// Write a value.
    Put(WriteRequest),
    /// Write a tombstone.
    Delete(WriteRequest),
    /// Give a key all its values from a backup in one step, regardless of the bucket's limits. Needs the
    /// role `admin` and a `guard`. Fails with `conflict` if the key has changed since `context` was read,
    /// or if it has a record and there is no context.
    Restore(WriteRequest),
    /// Create many keys in one operation.
    WriteBatch(crate::WriteBatchRequest),
    /// List one page of a bucket's keys.
    Keys(KeysRequest),
    /// Read one page of a collection's items, or of the hits in an index.
    Query(QueryRequest),
    /// Read a key or a range of items once it differs from what the caller has seen.
    Wait(Box<WaitRequest>),
    /// Read one page of a bucket's feed.
    Feed(FeedRequest),
    /// Show the copy of each replica of a key.
    Explain(ExplainRequest),
    /// Create, change, show, list or drop buckets.
    Bucket(WithTimeout<BucketRequest>),
    /// Get the current ring.
    Ring,
    /// Get the state of the cluster, as the node knows it.
    Status,
    /// Compare, scrub or verify replicas, manage hints and quarantine, or drain a node.
    Maintenance(WithTimeout<MaintenanceRequest>),
    /// Query or change the ring.
    RingChange(WithTimeout<RingRequest>),
    /// List or change grants and revocations.
    Access(WithTimeout<AccessRequest>),
}

/// Read a key from `r` replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// The key: 1 to 4,096 bytes.
    pub key: Bytes,
    /// The item's sort key, in a sorted bucket: at most 1,024 bytes.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub sort: Bytes,
    /// Replicas that must answer; the bucket's `r` if absent.
    #[serde(default)]
    pub r: Option<u8>,
    /// How many of the `r` replicas must be primaries; the bucket's `pr` if absent.
    #[serde(default)]
    pub pr: Option<u8>,
    /// In how many sites the quorum must be met; one if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<crate::Sites>,
    /// The causal contexts that the reader has already seen for this key. The answer is at least as
    /// new as each of them, or else a `stale` error.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "seen")]
    pub session_contexts: Vec<Bytes>,
    /// True for a read by a background job, such as a backup. The answer's `share` then tells the job
    /// what fraction of the time it may work.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub background: bool,
    /// Milliseconds left until the request's deadline.
    pub timeout_ms: u32,
    /// True to list the conflicts that a response normally [omits](crate::Version::omitted_conflicts), as
    /// far as they fit into a frame. A node runs only a few such reads at a time. Since protocol 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_conflicts: bool,
}

/// The maximum number of contexts in [`GetRequest::session_contexts`].
pub const SESSION_CONTEXTS_MAX: usize = 16;

/// A precondition that the node checks before a write; if it fails, the write is not applied. In
/// strong buckets, check and write are atomic. In other buckets, two racing writers may both succeed.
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

/// What a write does to the value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateKind {
    /// Replaces or deletes the value.
    #[default]
    #[serde(rename = "set")]
    Set,
    /// Adds the request's `value`, a decimal integer, to the stored number. In strong and counter buckets.
    #[serde(rename = "increment")]
    Increment,
    /// Appends the request's `value` to the stored value. In strong buckets.
    #[serde(rename = "append")]
    Append,
    /// Makes an item a member of its set: writes the empty value, in place of the empty values that the
    /// coordinator has. In sorted buckets.
    #[serde(rename = "add")]
    Add,
    /// Leaves the value unchanged: a linearizable read that has to run a Paxos round. Used between
    /// nodes only.
    #[serde(rename = "read")]
    Read,
    /// Deletes the value if it has expired. Used between nodes only.
    #[serde(rename = "expire")]
    Expire,
    /// Gives the stored value the request's ttl; the request's `value` is empty. In strong buckets and
    /// those with siblings.
    #[serde(rename = "renew")]
    Renew,
    /// Applies the request's `value`, a JSON merge patch (RFC 7396), to the stored object. In document and
    /// strong buckets.
    #[serde(rename = "patch")]
    Patch,
}

/// Write a value, or a tombstone when `value` is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WriteRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// The key: 1 to 4,096 bytes.
    pub key: Bytes,
    /// The item's sort key, in a sorted bucket: at most 1,024 bytes.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub sort: Bytes,
    /// The value; absent only in a delete.
    #[serde(default)]
    pub value: Option<Bytes>,
    /// The value's media type. Only a write that sets a value may have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<crate::ContentType>,
    /// The opaque causal context from an earlier answer; absent in a blind write.
    #[serde(default)]
    pub context: Option<Bytes>,
    /// True for a delete whose sender has not read the key. Without a context, buckets with siblings or
    /// counters refuse it, because it would remove nothing.
    ///
    /// A blind put of a document writes all its fields, and replaces only what its context covers: without
    /// one, nothing. Other modes ignore the flag on a put.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blind: bool,
    /// Distinct nodes that must have the write on disk; the bucket's `w` if absent.
    #[serde(default)]
    pub w: Option<u8>,
    /// How many of the `w` nodes must be primaries; the bucket's `pw` if absent.
    #[serde(default)]
    pub pw: Option<u8>,
    /// In how many sites the quorum must be met; one if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<crate::Sites>,
    /// Whether fallbacks may replace primaries; the bucket's setting if absent.
    #[serde(default)]
    pub sloppy: Option<bool>,
    /// The 128-bit operation id: 16 bytes, big-endian. The same in every retry.
    pub op_id: Bytes,
    /// True if this operation may have been sent before. The coordinator then asks a quorum whether
    /// it has been applied.
    #[serde(default)]
    pub retry: bool,
    /// True if the sender knows of an earlier attempt that may have been applied. A counter then keeps a
    /// record of this operation until it is folded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resent: bool,
    /// The write's date, instead of the one in its [id](crate::op_id): the cluster's time in Unix
    /// milliseconds, or zero. The first node sets it before it forwards the write, and `salvage` backdates
    /// its writes with it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub issued_ms: u64,
    /// Time to live in milliseconds; zero means forever, absent means the bucket's setting.
    #[serde(default)]
    pub ttl_ms: Option<u64>,
    /// When the value expires, in unix milliseconds by the cluster's time, instead of `ttl_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// The precondition that must hold for the write to be applied.
    #[serde(default)]
    pub condition: Condition,
    /// What the write does to the value.
    #[serde(default, skip_serializing_if = "is_set")]
    pub update: UpdateKind,
    /// In strong buckets: refuse the write unless the key has this version. 0 means that the key
    /// does not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_version: Option<u64>,
    /// Milliseconds left until the request's deadline.
    pub timeout_ms: u32,
    /// Required in a [`Request::Restore`], and rejected in a put or a delete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<crate::Restore>>,
    /// How the write depends on an earlier read of the key. Since protocol 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub basis: Option<WriteBasis>,
    /// What the sender assumed about the bucket when it planned the write. Since protocol 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guard: Option<WriteGuard>,
}

/// What a write has taken from an earlier read, besides a context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteBasis {
    /// The read found no key. In a strong bucket, the key must still have no value, unless the write has
    /// another condition.
    MissingKey,
    /// The expiry of this put is the one that was read. A renewal since then takes precedence.
    CopiedExpiry,
}

/// An assumption about the bucket of a write. If it no longer holds, the write fails with `unknown_bucket`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteGuard {
    /// The bucket has this [id](crate::BucketInfo::id), so it has been neither recreated nor swapped.
    BucketId(u64),
    /// The write belongs to the open bulk load with this [ticket](crate::bulk_load::BulkLoad::ticket).
    #[serde(rename = "load_ticket")]
    BulkLoadTicket(u64),
}

impl Request {
    /// Returns the request without the fields that a node with this protocol version would reject.
    #[must_use]
    pub fn for_protocol(&self, protocol: u16) -> Cow<'_, Self> {
        if protocol >= 2 {
            return Cow::Borrowed(self);
        }
        let mut request = self.clone();
        if let Self::Put(write) | Self::Delete(write) = &mut request {
            write.guard = None;
            write.basis = None;
        } else if let Self::Get(get) = &mut request {
            get.all_conflicts = false;
        }
        Cow::Owned(request)
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes it so")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes it so")]
fn is_set(update: &UpdateKind) -> bool {
    *update == UpdateKind::Set
}

/// Asks for one page of a bucket's keys, in token order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeysRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// Only keys that begin with these bytes.
    #[serde(default)]
    pub prefix: Bytes,
    /// The cursor of the previous page; empty for the first page.
    #[serde(default)]
    pub cursor: Bytes,
    /// The maximum number of keys in the page, 1 to 1,000.
    pub limit: u32,
    /// Replicas of each key that must answer, 1 to n; the bucket's r if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r: Option<u8>,
    /// The listing ends with the keys of this token, so that several ranges can be listed at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_token: Option<u64>,
    /// True to get the values of the keys on which the replicas agree.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub values: bool,
    /// As [`GetRequest::background`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub background: bool,
    /// Milliseconds left until the request's deadline.
    pub timeout_ms: u32,
}

/// Asks what each replica stores for a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExplainRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// The key: 1 to 4,096 bytes.
    pub key: Bytes,
    /// The item's sort key, in a sorted bucket: at most 1,024 bytes.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub sort: Bytes,
    /// Milliseconds left until the request's deadline.
    pub timeout_ms: u32,
}

/// An operator's request, with its timeout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WithTimeout<T> {
    /// What the operator asks for.
    pub action: T,
    /// Milliseconds left until the request's deadline.
    pub timeout_ms: u32,
}

impl BucketRequest {
    /// Wraps this action in a request with a timeout of `timeout_ms` milliseconds.
    #[must_use]
    pub const fn with_timeout(self, timeout_ms: u32) -> Request {
        let action = self;
        Request::Bucket(WithTimeout { action, timeout_ms })
    }
}

impl AccessRequest {
    /// Wraps this action in a request with a timeout of `timeout_ms` milliseconds.
    #[must_use]
    pub const fn with_timeout(self, timeout_ms: u32) -> Request {
        let action = self;
        Request::Access(WithTimeout { action, timeout_ms })
    }
}

impl RingRequest {
    /// Wraps this action in a request with a timeout of `timeout_ms` milliseconds.
    #[must_use]
    pub const fn with_timeout(self, timeout_ms: u32) -> Request {
        let action = self;
        Request::RingChange(WithTimeout { action, timeout_ms })
    }
}

impl MaintenanceRequest {
    /// Wraps this action in a request with a timeout of `timeout_ms` milliseconds.
    #[must_use]
    pub const fn with_timeout(self, timeout_ms: u32) -> Request {
        let action = self;
        Request::Maintenance(WithTimeout { action, timeout_ms })
    }
}

/// Waits until a key, or a range of items, differs from what the caller has seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WaitRequest {
    /// What is read.
    pub watched: WatchedRead,
    /// How long to wait for a difference, in milliseconds. The node may answer earlier.
    pub wait_ms: u32,
    /// Milliseconds left until the request's deadline, the waiting included.
    pub timeout_ms: u32,
}

/// A read, and the result that the caller has already. The read's own timeout is ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum WatchedRead {
    /// One key or item.
    Key {
        /// The read.
        get: GetRequest,
        /// The context of an earlier answer. Without one, the caller has seen no value.
        unless: Option<Bytes>,
    },
    /// One page of a collection: its first `limit` items or 1 MiB, however many deleted ones lie between.
    /// If time is too short to read that far, the answer is a shorter page with a cursor.
    Items {
        /// The read.
        query: QueryRequest,
        /// The digest of an earlier page; zero for a page without items.
        unless: u64,
    },
}

impl WatchedRead {
    /// Returns the name of the bucket.
    #[must_use]
    pub fn bucket(&self) -> &str {
        match self {
            Self::Key { get, .. } => &get.bucket,
            Self::Items { query, .. } => &query.bucket,
        }
    }
}
