//! Requests from clients to nodes.
//!
//! Every request carries its remaining timeout, and nodes drop expired requests. Quorums that are not set
//! default to the bucket's settings.
//!
//! A node rejects a request with an unknown field, because that field might change which key is meant. A
//! field that a later release adds must therefore be omitted when it has its default value.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    access::AccessRequest,
    bucket::BucketRequest,
    feed::FeedRequest,
    maintenance::MaintenanceRequest,
    query::{QueryRequest, QuerySource},
    ring::RingRequest,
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
    /// Atomically restore all values of a key from a backup, ignoring the bucket's limits. Requires the role
    /// `admin` and a `guard`. Fails with `conflict` if the key has changed since `context` was read, or if
    /// the key has a record and the request has no context.
    Restore(WriteRequest),
    /// Create many keys in one operation.
    WriteBatch(crate::WriteBatchRequest),
    /// List one page of a bucket's keys.
    Keys(KeysRequest),
    /// Read one page of a collection's items, or of the hits in an index.
    Query(QueryRequest),
    /// Long poll: read a key or a range of items as soon as it differs from an earlier result.
    Wait(Box<WaitRequest>),
    /// Read one page of a bucket's feed.
    Feed(FeedRequest),
    /// Show what each replica stores for a key.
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

const fn collection_key(query: &QueryRequest) -> Option<&Bytes> {
    match &query.source {
        QuerySource::Items(key) => Some(key),
        QuerySource::Index(_) => None,
    }
}

impl Request {
    /// Returns the bucket and the key whose replicas are best suited to serve this request. `None` if any
    /// node is as good as another.
    #[must_use]
    pub fn routing_key(&self) -> Option<(&str, &[u8])> {
        let (bucket, key) = match self {
            Self::Get(get) => (&get.bucket, &get.key),
            Self::Put(write) | Self::Delete(write) | Self::Restore(write) => {
                (&write.bucket, &write.key)
            }
            Self::WriteBatch(batch) => (&batch.bucket, &batch.writes.first()?.key),
            Self::Explain(explain) => (&explain.bucket, &explain.key),
            Self::Query(query) => (&query.bucket, collection_key(query)?),
            Self::Wait(wait) => match &wait.watched {
                WatchedRead::Key { get, .. } => (&get.bucket, &get.key),
                WatchedRead::Items { query, .. } => (&query.bucket, collection_key(query)?),
            },
            Self::Keys(_)
            | Self::Feed(_)
            | Self::Bucket(_)
            | Self::Ring
            | Self::Status
            | Self::Maintenance(_)
            | Self::Access(_)
            | Self::RingChange(_) => return None,
        };
        Some((bucket, key))
    }

    /// True for an administrative request that changes nothing.
    #[must_use]
    pub const fn is_report(&self) -> bool {
        match self {
            Self::Ring | Self::Status => true,
            Self::Bucket(request) => !matches!(request.action, BucketRequest::Change { .. }),
            Self::RingChange(request) => request.action.is_read_only(),
            Self::Access(request) => matches!(request.action, AccessRequest::List),
            Self::Maintenance(request) => matches!(
                request.action,
                MaintenanceRequest::Repair { start: false, .. }
                    | MaintenanceRequest::Scrub { start: false }
                    | MaintenanceRequest::Compact { start: false }
                    | MaintenanceRequest::Verify { .. }
                    | MaintenanceRequest::Hints
                    | MaintenanceRequest::Quarantine { .. }
                    | MaintenanceRequest::Top
                    | MaintenanceRequest::Slow { .. }
            ),
            Self::Get(_)
            | Self::Put(_)
            | Self::Delete(_)
            | Self::Restore(_)
            | Self::WriteBatch(_)
            | Self::Keys(_)
            | Self::Query(_)
            | Self::Wait(_)
            | Self::Feed(_)
            | Self::Explain(_) => false,
        }
    }
}

/// Read a key from `r` replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetRequest {
    /// Name of the bucket.
    pub bucket: String,
    /// The key: 1 to 4,096 bytes.
    pub key: Bytes,
    /// The item's sort key: at most 1,024 bytes. A sorted bucket requires one, and others accept only the
    /// empty one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<Bytes>,
    /// The number of replicas that must respond; the bucket's `r` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub r: Option<u8>,
    /// How many of the `r` replicas must be primaries; the bucket's `pr` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pr: Option<u8>,
    /// The number of sites in which the quorum must be met; one if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<crate::Sites>,
    /// The causal contexts that the reader has already seen for this key. The response is at least as
    /// new as each of them, or else a `stale` error.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "seen")]
    pub session_contexts: Vec<Bytes>,
    /// True for a read by a background job, such as a backup. The response's `background_share` then gives
    /// the fraction of the time that the job may run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub background: bool,
    /// Milliseconds left until the request's deadline.
    pub timeout_ms: u32,
    /// True to list the conflicts that a response normally [omits](crate::Version::omitted_conflicts), as
    /// far as they fit into a frame. A node runs only a few such reads at a time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all_conflicts: bool,
    /// If set, replaces the read quorum and the session. The read then repairs nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Coverage>,
}

/// Makes a get or a listing merge the replicas and the hints on all reachable nodes, in all sites, and says
/// how many of them are enough. It needs cluster version 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Coverage {
    /// The result has every write that was acknowledged with the bucket's `w`, or the request fails.
    Complete,
    /// The request fails only if the node reaches no majority, so that another node would read more.
    MajoritySide,
    /// Whatever the node reaches is enough.
    AnySide,
}

/// The maximum number of contexts in [`GetRequest::session_contexts`].
pub const SESSION_CONTEXTS_MAX: usize = 16;

/// A precondition that the node checks before a write; if it fails, the write is not applied. Check
/// and write are atomic. Outside strong buckets, two racing writers may both succeed during a failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// No precondition.
    #[default]
    #[serde(rename = "none")]
    None,
    /// Reject unless the live versions are exactly those that the context covers.
    #[serde(rename = "match")]
    IfMatch,
    /// Reject if a live value exists.
    #[serde(rename = "absent")]
    IfAbsent,
    /// Reject unless a live value exists.
    #[serde(rename = "exists")]
    IfExists,
    /// For the put of a document: reject if a field that the put changes has been changed since the context
    /// was read. In a strong bucket, reject if anything has.
    #[serde(rename = "fields")]
    IfFieldsMatch,
    /// For the put or delete of an update: like `IfMatch`, or without a context like `IfAbsent`. But if too
    /// few replicas respond to check that outside a strong bucket, the write proceeds with only its context.
    #[serde(rename = "unchanged")]
    IfUnchanged,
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
    /// Adds a set member in a sorted bucket: writes an empty value that replaces the coordinator's existing
    /// empty values of that item.
    #[serde(rename = "add")]
    Add,
    /// Leaves the value unchanged: a linearizable read that has to run a Paxos round. Used between
    /// nodes only.
    #[serde(rename = "read")]
    Read,
    /// Deletes the value if it has expired. Used between nodes only.
    #[serde(rename = "expire")]
    Expire,
    /// Sets the TTL of the stored value; the request's `value` is empty. In strong and siblings buckets.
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
    /// The item's sort key: at most 1,024 bytes. A sorted bucket requires one, and others accept only the
    /// empty one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<Bytes>,
    /// The value; absent only in a delete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Bytes>,
    /// The value's media type. Only a write that sets a value may have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<crate::ContentType>,
    /// The opaque causal context from an earlier response; absent in a blind write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub context: Option<Bytes>,
    /// True for a delete that was not preceded by a read. Siblings and counter buckets reject a blind delete
    /// without a context, because it would remove nothing.
    ///
    /// A blind put of a document writes all its fields, but replaces only the versions that its context
    /// covers, if it has a context. A blind patch with a context also replaces the conflicts that were read,
    /// in the fields that it names. Other bucket modes ignore the flag on a put or a patch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blind: bool,
    /// Distinct nodes that must have the write on disk; the bucket's `w` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub w: Option<u8>,
    /// How many of the `w` nodes must be primaries; the bucket's `pw` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pw: Option<u8>,
    /// The number of sites in which the quorum must be met; one if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<crate::Sites>,
    /// Whether fallbacks may replace primaries; the bucket's setting if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sloppy: Option<bool>,
    /// The 128-bit operation id: 16 bytes, big-endian. The same in every retry.
    pub op_id: Bytes,
    /// True if this operation may have been sent before. The coordinator then asks a quorum whether
    /// it has been applied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub retry: bool,
    /// True if the sender knows of an earlier attempt that may have been applied. A counter then remembers
    /// this operation until the counter is compacted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resent: bool,
    /// When the write was issued, in Unix milliseconds of cluster time. Unless zero, it overrides the time in
    /// the [operation id](crate::op_id). The first node sets it before forwarding the write, and `quorate
    /// salvage` uses it to backdate writes.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub issued_ms: u64,
    /// Time to live in milliseconds; zero means forever, absent means the bucket's setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// When the value expires, in Unix milliseconds by the cluster's time, instead of `ttl_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// The precondition that must hold for the write to be applied.
    #[serde(default, skip_serializing_if = "is_default")]
    pub condition: Condition,
    /// What the write does to the value.
    #[serde(default, skip_serializing_if = "is_default")]
    pub update: UpdateKind,
    /// In strong buckets: reject the write unless the key has this version. 0 means that the key
    /// does not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_version: Option<u64>,
    /// Milliseconds left until the request's deadline.
    pub timeout_ms: u32,
    /// Required in a [`Request::Restore`], and rejected in a put or a delete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<crate::Restore>>,
    /// How the write depends on an earlier read of the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub basis: Option<WriteBasis>,
    /// Makes the write fail if the bucket was replaced or its bulk load has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guard: Option<WriteGuard>,
}

impl WriteRequest {
    /// Returns the sort key, which is empty if the request has none.
    #[must_use]
    pub fn sort_key(&self) -> &[u8] {
        self.sort.as_deref().unwrap_or_default()
    }
}

/// How a write depends on an earlier read, apart from the causal context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteBasis {
    /// The read found no key. For a delete outside last-write-wins buckets, and for any write in a strong
    /// bucket, the key must still have no value, unless the write has another condition.
    MissingKey,
    /// The put's expiry was copied from the read. A TTL renewal since that read takes precedence.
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

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn is_default<T: Default + PartialEq>(field: &T) -> bool {
    *field == T::default()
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
    /// The number of replicas of each key that must respond, 1 to n; the bucket's r if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub r: Option<u8>,
    /// The last token to list, inclusive, so that several token ranges can be listed in parallel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_token: Option<u64>,
    /// True to get the values of the keys on which the replicas agree.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub values: bool,
    /// As [`GetRequest::background`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub background: bool,
    /// As [`GetRequest::coverage`]. A key that has a hint is listed with the digest zero, and only a get can
    /// tell its values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Coverage>,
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
    /// The item's sort key: at most 1,024 bytes. A sorted bucket requires one, and others accept only the
    /// empty one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<Bytes>,
    /// Milliseconds left until the request's deadline.
    pub timeout_ms: u32,
}

/// An administrative request and its timeout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WithTimeout<T> {
    /// The requested action.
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

/// A long poll: waits until a key or a range of items differs from an earlier result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WaitRequest {
    /// The read to repeat, and its earlier result.
    pub watched: WatchedRead,
    /// How long to wait for a difference, in milliseconds. The node may respond earlier.
    pub wait_ms: u32,
    /// Milliseconds left until the request's deadline, including `wait_ms`.
    pub timeout_ms: u32,
}

/// The read of a long poll, and the earlier result to compare it with. The read's own timeout is ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum WatchedRead {
    /// One key or item.
    Key {
        /// The read.
        get: GetRequest,
        /// The context of the earlier response, or `None` to wait until the key has a value.
        unless: Option<Bytes>,
    },
    /// One page of a collection: its first `limit` items or 1 MiB, skipping any number of deleted items. If
    /// the timeout is too short to read that far, the response is a shorter page with a cursor.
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
