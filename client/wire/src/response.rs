//! Responses from nodes to clients.

use bytes::Bytes;
use quorate_ring::{ClusterVersion, Phase};
use serde::{Deserialize, Serialize};

use super::{
    access::AccessReply,
    bucket::BucketInfo,
    error::ErrorBody,
    error_cause::ConnectCause,
    feed::FeedReply,
    health::NodeCondition,
    job_progress::{JobProgress, NodeJob},
    maintenance::MaintenanceReply,
    query::{QueryItem, QueryReply},
    record_name::Name,
    ring::{RingPlan, RingStatus},
    string_enum::string_enum,
    value_version::Version,
};

/// A response; the variant determines the kind of the frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The result of a get, even if the key does not exist.
    Got(GetReply),
    /// The result of a put or delete that reached its quorum.
    Written(WriteReply),
    /// A page of keys.
    Keys(KeysReply),
    /// A page of a query.
    #[serde(rename = "Found")]
    Query(QueryReply),
    /// A long poll ended without a change.
    Unchanged,
    /// A page of a feed.
    #[serde(rename = "Changes")]
    Feed(FeedReply),
    /// The copy of a key on each replica.
    Explained(Explanation),
    /// The bucket that was shown, created, changed or dropped.
    Bucket(BucketInfo),
    /// All buckets, ordered by name.
    Buckets(Vec<BucketInfo>),
    /// The ring.
    Ring(RingReply),
    /// The state of the cluster, as the node knows it.
    Status(ClusterStatus),
    /// The result of a maintenance request.
    Maintenance(MaintenanceReply),
    /// The state of the ring after a ring request.
    RingChange(Box<RingStatus>),
    /// The plan for the staged changes of the ring.
    Plan(Box<RingPlan>),
    /// The request failed.
    Error(ErrorBody),
    /// The result of an access control request.
    Access(Box<AccessReply>),
    /// The outcomes of a batch of writes.
    #[serde(rename = "Page")]
    WriteBatch(crate::WriteBatchReply),
}

/// The result of a get.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetReply {
    /// Live values; empty when the key is absent or deleted.
    pub siblings: Vec<Version>,
    /// The opaque causal context for a later write; absent only if no replica knows the key.
    #[serde(default)]
    pub context: Option<Bytes>,
    /// Number of replicas that the coordinator asked.
    #[serde(rename = "asked")]
    pub contacted: u8,
    /// The number of replicas that responded in time.
    #[serde(rename = "answered")]
    pub responded: u8,
    /// How many of the responses came from fallback nodes, which serve reads from their hints, or from
    /// replicas that could not store the result of the read.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub fallbacks: u8,
    /// For routing: the bucket's number of replicas in the responding node's site, if that exceeds
    /// [`DEFAULT_REPLICAS`](Self::DEFAULT_REPLICAS).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// In strong buckets: the key's version, which rises with each write. 0 if never written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Set for a read by a background job, such as a backup: the fraction of the time that the job
    /// may work, in thousandths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "share")]
    pub background_share: Option<u32>,
    /// A hash of the key's state, for the internal reads of a change feed. Never sent on the wire.
    #[serde(skip)]
    pub digest: Option<u64>,
}

impl GetReply {
    /// The number of replicas that clients assume for routing, unless a response reports more.
    pub const DEFAULT_REPLICAS: u8 = 3;
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
const fn is_zero(value: &u8) -> bool {
    *value == 0
}

/// A write that reached its quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteReply {
    /// The opaque causal context, which covers exactly the versions in `siblings`. It is for a caller that
    /// merges them; others use [`context_for_next_write`](Self::context_for_next_write).
    pub context: Bytes,
    /// All siblings of the key at the coordinator after the write.
    pub siblings: Vec<Version>,
    /// Names of the distinct nodes that had the write on disk before this response.
    pub durable_on: Vec<String>,
    /// Names of the distinct nodes that had the write, even if only in memory.
    pub stored_on: Vec<String>,
    /// How many of the nodes in `stored_on` are primary replicas rather than fallbacks.
    pub primaries: u8,
    /// How many fallbacks keep the write as a hint.
    pub hinted: u8,
    /// The operation id: 16 bytes, big-endian.
    pub op_id: Bytes,
    /// The cluster's time in Unix milliseconds; zero if the node does not know it.
    #[serde(default, skip_serializing_if = "is_zero_u64")]
    pub time_ms: u64,
    /// In strong buckets: the key's version after the write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// After an increment, the key's new value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<i64>,
    /// True if a client or node retried the write. Its [writer](crate::op_id) must then not be reused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resent: bool,
    /// Present if the values of other writers were [omitted](Self::omit_values). This context covers them,
    /// so a session may use it for reads, but not for writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unread_context: Option<Bytes>,
    /// Present if `siblings` has other values than the one written. A write with this context replaces only
    /// what this writer has read or written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_context: Option<Bytes>,
}

impl WriteReply {
    /// True if `siblings` has another write's value, or one that was merged from several writes.
    #[must_use]
    pub fn lists_other_values(&self) -> bool {
        let is_foreign = |version: &Version| version.op_id != self.op_id && !version.tombstone;
        self.version.is_none() && self.siblings.iter().any(is_foreign)
    }

    /// Returns the context with which the writer can write again without replacing anything that it has not
    /// seen. Until an upgrade is finalized, there may be none.
    #[must_use]
    pub fn context_for_next_write(&self) -> Option<&Bytes> {
        let is_all_own = self.unread_context.is_none() && !self.lists_other_values();
        self.own_context.as_ref().or_else(|| is_all_own.then_some(&self.context))
    }

    /// Shrinks an oversized response to the outcome of the write and the metadata of its own version.
    ///
    /// A later write with `context` would overwrite values that the client never saw. So `context` is cleared
    /// if other writers' values are omitted, except in strong buckets, where it is only a condition.
    pub fn omit_values(&mut self) {
        if self.lists_other_values() {
            self.unread_context = Some(std::mem::take(&mut self.context));
            // Without the document, clients would mistake this count of changed fields for a counter value.
            self.number = None;
        }
        self.siblings.retain(|version| version.op_id == self.op_id);
        for version in &mut self.siblings {
            version.value = None;
            version.conflicts.clear();
        }
    }
}

/// A key in a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyItem {
    /// The key.
    pub key: Bytes,
    /// The sort key. A sorted bucket lists each of its items.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub sort: Bytes,
    /// A hash that changes whenever the key's values do: the sum of the XXH3-64 hashes of their dots
    /// (version ids). Absent if too many copies are corrupt; then the key may not exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<u64>,
    /// If the listing requested values: the result of a get, without key and sort key. If it is absent
    /// nevertheless, `digest` is zero or absent, and only a get can tell whether the key has values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "found")]
    pub values: Option<QueryItem>,
}

/// One page of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysReply {
    /// The keys of this page, in token order.
    pub items: Vec<KeyItem>,
    /// The cursor of the next page; absent at the end.
    #[serde(default)]
    pub cursor: Option<Bytes>,
    /// As [`GetReply::background_share`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "share")]
    pub background_share: Option<u32>,
}

string_enum! {
    /// The state of one replica's copy of a key.
    pub enum CopyState {
        /// The replica has a record.
        Present = "present",
        /// The replica has no record.
        Absent = "absent",
        /// The replica's record is corrupt.
        Unreadable = "unreadable",
        /// The replica's copy was corrupt and has been rewritten. It may lack versions until the node
        /// has merged the copies of all other replicas.
        Suspect = "suspect",
        /// The replica did not respond.
        Silent = "silent",
    }
}

/// The copy of a key on one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// Name of the node.
    pub node: String,
    /// Whether the replica has a readable record.
    pub state: CopyState,
    /// The versions of the key that this replica holds, without their values.
    #[serde(default)]
    pub versions: Vec<Version>,
    /// The version vector of this copy, as pairs of actor and counter.
    #[serde(default)]
    pub clock: Vec<(String, u64)>,
    /// The replica's Paxos state for the key, if the key is in a strong (linearizable) bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agreement: Option<AgreementReport>,
}

/// A replica's Paxos state for a strong key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AgreementReport {
    /// The key's version in this copy.
    pub version: u64,
    /// The Paxos round in which the copy was written.
    pub round: RoundReport,
    /// True if the replica holds this copy as a Paxos acceptor's accepted value. Only such copies
    /// count towards a majority.
    pub accepted: bool,
    /// The Paxos round that the replica has promised; it ignores all earlier rounds.
    pub promised: RoundReport,
}

/// A Paxos round (ballot) for one key of a strong bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RoundReport {
    /// The ring epoch in which the round began.
    pub epoch: u64,
    /// The round's number within that ring epoch.
    pub number: u64,
    /// Name of the node that proposed the round, or its id if it is not a member.
    pub node: String,
}

/// The location of a key, and the copy of each replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// The key's token.
    pub token: u64,
    /// The key's partition.
    pub partition: u32,
    /// What each replica stores for the key, in preference-list order.
    pub replicas: Vec<ReplicaReport>,
    /// The names of the key's fallback nodes, in order of preference.
    pub fallbacks: Vec<String>,
    /// The hints that fallback nodes keep for this key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hints: Vec<HintReport>,
}

/// A hint: a record that a fallback keeps for a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintReport {
    /// Name of the fallback node that keeps the hint.
    pub holder: String,
    /// Name of the replica that the hint is meant for.
    pub owner: String,
    /// The versions of the key in this hint, without their values.
    #[serde(default)]
    pub versions: Vec<Version>,
    /// The version vector of this hint, as pairs of actor and counter.
    #[serde(default)]
    pub clock: Vec<(String, u64)>,
}

/// The ring, for routing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingReply {
    /// The canonical bytes of the ring (`quorate_ring::Ring::from_bytes`).
    pub ring: Bytes,
    /// The phase of the current ring change.
    pub state: Phase,
    /// The cluster's time in Unix milliseconds; zero if the node does not know it.
    #[serde(default, skip_serializing_if = "is_zero_u64")]
    pub time_ms: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_zero_u64(value: &u64) -> bool {
    *value == 0
}

string_enum! {
    /// Whether a node is alive and is in the ring, as another node sees it.
    #[derive(Default)]
    pub enum NodeState {
        /// The node is alive, and a member of the ring.
        #[default]
        Up = "up",
        /// The node is alive, and does not serve reads of any partition yet.
        Joining = "joining",
        /// The node is alive, and hands its data over to others.
        Leaving = "leaving",
        /// The node has missed gossip probes, and has a few seconds to refute the suspicion.
        Suspect = "suspect",
        /// Gossip has declared the node dead.
        Down = "down",
    }
}

impl NodeState {
    /// Returns true if gossip considers the node alive.
    #[must_use]
    pub const fn is_alive(self) -> bool {
        matches!(self, Self::Up | Self::Joining | Self::Leaving)
    }
}

/// The state of one node, as the responding node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct NodeStatus {
    /// Name of the node.
    pub name: String,
    /// Uuid of the node's data directory in hex, if known.
    pub id: Option<String>,
    /// The address at which the node accepts QUIC connections.
    pub address: String,
    /// Whether the node is alive, and is in the ring.
    pub state: NodeState,
    /// The node's site. Empty while there is only one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub site: String,
    /// The replication lag between this node and its peers in each other site.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub site_lags: Vec<SiteLag>,
    /// The node's failure zone.
    pub zone: String,
    /// The node's share of the data, relative to the other members.
    pub weight: u32,
    /// The node's share of all primary replicas, in millionths.
    pub owned_millionths: u32,
    /// The ring epoch that the node has adopted.
    pub epoch: u64,
    /// Number of hints that the node keeps for other nodes.
    pub hints_held: u64,
    /// Number of hints that other nodes keep for this node.
    pub hints_owed: u64,
    /// The replicas for which the node keeps hints, each with its number of hints. Absent if none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hints_for: Vec<(String, u64)>,
    /// Corrupt records found since the node started.
    pub corrupt: u64,
    /// Corrupt records repaired since the node started, including some that were found earlier.
    #[serde(skip_serializing_if = "is_zero_u64")]
    pub repaired: u64,
    /// The number of unreadable disk blocks whose records the node has not yet fetched again from all
    /// other replicas.
    #[serde(skip_serializing_if = "is_zero_u64")]
    pub gaps: u64,
    /// Seconds since the node's last scrub pass ended; absent if none has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrubbed_seconds_ago: Option<u64>,
    /// True while the node is draining and rejects clients.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
    /// The number of keys in which this node is known to differ from other replicas.
    pub behind_keys: u64,
    /// The size of the node's data on disk, in bytes.
    pub disk_bytes: u64,
    /// Free bytes on the node's disk; set only if they are so few that the node rejects new values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_low: Option<u64>,
    /// The Quorate release that the node runs; `None` if the node has not responded.
    pub version: Option<String>,
    /// The newest cluster version that the node's release supports; `None` if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub supported_version: Option<ClusterVersion>,
    /// The cluster version that a release must support to open the node's data directory; `None` if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory_version: Option<ClusterVersion>,
    /// The storage engine that the node has reported. See [`engine_name`](Self::engine_name).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<String>,
    /// Seconds since the node started.
    pub uptime_seconds: u64,
    /// The peer that has gone longest without a successful anti-entropy comparison with this node,
    /// and that time in seconds. If there was never one, the time counts from the start of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_pair: Option<(String, u64)>,
    /// The number of records that the node has quarantined because they might resurrect deleted data.
    /// `quorate salvage` lists them.
    #[serde(skip_serializing_if = "is_zero_u64")]
    pub quarantine: u64,
    /// True while the node refetches its data after a loss. It does not count towards read quorums.
    pub rebuilding: bool,
    /// Peers that the node cannot connect to, and why. Absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<(String, String)>,
    /// The typed cause for each peer in `unreachable`. Read it with [`Self::connect_failures`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable_causes: Vec<(String, ConnectCause)>,
    /// The earliest expiry among the node's certificates, in Unix seconds; zero if unknown.
    #[serde(skip_serializing_if = "is_zero_u64")]
    pub certificate_expires: u64,
    /// The name of the CA that has signed the certificate which the node has loaded; empty if unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub issuer: String,
    /// The names of the CAs that the node trusts, sorted. There are two during a rotation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trusted_issuers: Vec<String>,
    /// True if the node has asked to join, and no admin has staged it. Such a node reports nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub applicant: bool,
    /// The indexes that the node has not built yet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub building: Vec<IndexBuild>,
    /// The node's long-running jobs, apart from index builds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<NodeJob>,
    /// A human-readable reason for each stalled transfer, rebuild or refill.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stalls: Vec<String>,
    /// The member that prevents this node from purging tombstones that are due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gc_blocker: Option<GcBlocker>,
    /// The node's health. Empty if it is healthy or has not responded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<NodeCondition>,
    /// The nodes that were removed as dead, but have contacted this node within the last minute.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed_but_running: Vec<String>,
    /// How many milliseconds the node's wall clock is ahead of the median of all clocks; negative if it is
    /// behind. `None` if the node has not responded, or the node that was asked has no sample of that clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_offset_ms: Option<i64>,
    /// True if no majority has confirmed cluster time to the node, so that it rejects requests that need it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_cluster_time: bool,
    /// True for the node that has assembled this status. The states of the other nodes are as it sees them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_observer: bool,
}

impl NodeStatus {
    /// Returns each peer that the node cannot connect to, with the cause and its description.
    pub fn connect_failures(&self) -> impl Iterator<Item = (&str, ConnectCause, &str)> {
        self.unreachable.iter().map(|(peer, why)| {
            let typed = self.unreachable_causes.iter().find(|(name, _)| name == peer);
            let cause = typed.map_or(ConnectCause::Other, |(_, cause)| *cause);
            (peer.as_str(), cause, why.as_str())
        })
    }

    /// True if the node has lost data, and an operator has not yet accepted the loss.
    #[must_use]
    pub fn has_data_loss(&self) -> bool {
        self.conditions.iter().any(|condition| condition.kind == crate::ConditionKind::DataLoss)
    }
}

/// A member that blocks tombstone GC, which needs all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GcBlocker {
    /// The member's name.
    pub node: String,
    /// The human-readable reason, phrased to follow the member's name in a sentence.
    pub reason: String,
    /// How long the member has blocked GC, in seconds. Resets when the reporting node restarts.
    pub seconds: u64,
}

/// The replication lag between a node and its anti-entropy peers in another site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteLag {
    /// The other site.
    pub site: String,
    /// Seconds since all these peers were last known to be in sync: all earlier writes are in both sites.
    /// `None` if some peer has not been in sync since the node started.
    pub agreed_seconds_ago: Option<u64>,
    /// The number of keys that are known to differ.
    pub behind_keys: u64,
}

impl KeyItem {
    /// Estimates the item's size in a response, in bytes.
    #[must_use]
    pub fn estimated_size(&self) -> usize {
        self.key.len() + self.sort.len() + self.values.as_ref().map_or(0, QueryItem::estimated_size)
    }

    /// Returns the key with the sort key.
    #[must_use]
    pub fn name(&self) -> Name {
        Name::new(self.key.clone(), self.sort.clone())
    }
}

/// An index that a node has not built yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct IndexBuild {
    /// Name of the bucket.
    pub bucket: String,
    /// Name of the index.
    pub index: String,
    /// The progress of the build.
    pub progress: JobProgress,
}

impl NodeStatus {
    /// Returns true if this node responded to the status query. Otherwise the status contains only what other
    /// nodes know about it, and `state` may still be `Up`.
    #[must_use]
    pub const fn has_answered(&self) -> bool {
        self.version.is_some()
    }

    /// Returns the node's storage engine, `fjall` or `rocksdb`; empty if the node has not responded.
    #[must_use]
    pub fn engine_name(&self) -> &str {
        self.engine.as_deref().unwrap_or_default()
    }
}

/// The state of the cluster, as one node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Name of the cluster.
    pub cluster_name: String,
    /// Id of the cluster in hex.
    pub cluster_id: String,
    /// Ring epoch.
    pub epoch: u64,
    /// The phase of the current ring change.
    pub ring_state: Phase,
    /// The status of each node, ordered by name. Each further shard of a node has a row of its own, under a
    /// name such as `db1/3`, and the node's row covers only its first shard.
    /// [`ClusterReport`](crate::by_node::ClusterReport) folds them.
    pub nodes: Vec<NodeStatus>,
    /// Set while the ring has fewer nodes than a bucket has replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub under_replicated: Option<UnderReplicated>,
    /// The former members that are still running, ordered by name. They are not in `nodes`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub departed: Vec<NodeStatus>,
    /// The cluster version, which `quorate cluster finalize` raises.
    #[serde(default, skip_serializing_if = "is_cluster_v1")]
    pub cluster_version: ClusterVersion,
}

impl ClusterStatus {
    /// Returns the name of the node whose view this status shows, if it is known.
    #[must_use]
    pub fn observer(&self) -> Option<&str> {
        let mut all = self.nodes.iter().chain(&self.departed);
        all.find(|node| node.is_observer).map(|node| node.name.as_str())
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_cluster_v1(version: &ClusterVersion) -> bool {
    *version == ClusterVersion::V1
}

/// Buckets that have more replicas than the ring has nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicated {
    /// The number of nodes in the ring. Each holds a replica of every key of the under-replicated buckets.
    pub nodes: u8,
    /// The names of the buckets, in order.
    pub buckets: Vec<String>,
}

impl std::fmt::Display for UnderReplicated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "under-replicated buckets: {}. ", self.buckets.join(", "))?;
        match self.nodes {
            1 => f.write_str("The ring has one node, so one lost disk loses their data")?,
            nodes => write!(f, "The ring has {nodes} nodes, so their keys have {nodes} replicas")?,
        }
        f.write_str(". To add a node: quorate init --add HOST")
    }
}
