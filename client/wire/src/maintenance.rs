//! Maintenance requests: compare replicas, scrub and verify records, list hints, manage quarantine,
//! and drain nodes.

use bytes::Bytes;
use quorate_ring::ClusterVersion;
use serde::{Deserialize, Serialize};

use super::{
    job_progress::JobProgress,
    string_enum::string_enum,
    traffic_reports::{SlowReport, TopReport},
    value_version::Version,
};

/// A maintenance request. Its response is the variant of [`MaintenanceReply`] with the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MaintenanceRequest {
    /// Reports which pairs of replicas agree, by the roots of their Merkle trees.
    Repair {
        /// Reports only the replicas that hold keys of this bucket.
        bucket: Option<String>,
        /// Also starts an anti-entropy session for every pair.
        start: bool,
    },
    /// Reports the progress of each node's scrub, which checks all its stored records.
    Scrub {
        /// Also starts a new scrub on every node.
        start: bool,
    },
    /// Reports the progress of each node's compaction, which reclaims disk space.
    Compact {
        /// Also starts a new compaction on every node.
        start: bool,
    },
    /// Compares one page of the records of all nodes.
    Verify {
        /// The `next` cursor of the previous page; `None` for the first page.
        after: Option<Bytes>,
    },
    /// Reports which nodes keep hints, and for which replicas.
    Hints,
    /// Lists one page of a node's quarantine: records that it has set aside because they might bring
    /// deleted data back.
    Quarantine {
        /// The name of the node.
        node: String,
        /// The `next` cursor of the previous page; `None` for the first page.
        after: Option<Bytes>,
    },
    /// Deletes records from a node's quarantine (the records that it has set aside as possibly outdated).
    Discard {
        /// The name of the node.
        node: String,
        /// The ids of the records, from a [`QuarantinePage`].
        ids: Vec<Bytes>,
    },
    /// Reports the minimum percentage of a busy node's time for rebuilds, ring changes and hint delivery.
    TransferShare {
        /// If present, sets the percentage for the whole cluster first: 1 to 100.
        percent: Option<u8>,
    },
    /// Makes a node reject clients, or serve them again.
    Drain {
        /// The name of the node.
        node: String,
        /// True to start draining, false to end it.
        on: bool,
    },
    /// Reports the busiest keys, buckets and users, and the largest keys.
    Top,
    /// Reports slow and failed requests.
    Slow {
        /// The maximum number of requests to report: 1 to 1,000.
        limit: u32,
    },
    /// Completes a rolling upgrade: raises the cluster version to the newest one of the node's release.
    Finalize,
    /// Reports the ranges in which a node has lost records that no replica can restore.
    AcceptLoss {
        /// The name of the node.
        node: String,
        /// Ranges from an earlier [`LossReport`] whose loss the operator accepts. Applied before reporting.
        ranges: Vec<LostRange>,
    },
}

/// The response to the variant of [`MaintenanceRequest`] with the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MaintenanceReply {
    /// Which pairs of replicas agree.
    Repair(RepairReport),
    /// The progress of each node's scrub, ordered by name.
    Scrub(Vec<ScrubStatus>),
    /// The progress of each node's compaction, ordered by name.
    Compact(Vec<CompactionStatus>),
    /// The findings for one page of keys.
    Verify(Box<VerifyPage>),
    /// The hints of all nodes.
    Hints(HintsReport),
    /// One page of quarantined records.
    Quarantine(QuarantinePage),
    /// The number of records deleted from the quarantine.
    Discard(u64),
    /// The percentage of a busy node's time that is reserved for data transfers.
    TransferShare(u8),
    /// The node has started or ended draining.
    Drain,
    /// The busiest keys, buckets and users, and the largest keys.
    Top(Box<TopReport>),
    /// Slow and failed requests of all nodes.
    Slow(SlowReport),
    /// The cluster version after finalizing.
    Finalize(ClusterVersion),
    /// The lost ranges of one node.
    AcceptLoss(LossReport),
}

/// A range of tokens in which a bucket has lost records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostRange {
    /// The name of the bucket.
    pub bucket: String,
    /// The id of the bucket, which unlike its name is never reused.
    pub bucket_id: u64,
    /// The first token.
    pub first: u64,
    /// The last token, included.
    pub last: u64,
}

/// The ranges in which a node has lost records that no replica can restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LossReport {
    /// The first 4,096 ranges.
    pub lost: Vec<LostRange>,
    /// True until the acceptance of the requested ranges is durable. Repeat the request until then.
    pub is_pending: bool,
}

/// The anti-entropy state of two replicas, as reported by `node`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct PairStatus {
    /// Name of the node that starts the comparisons.
    pub node: String,
    /// Name of the other node.
    pub peer: String,
    /// The total replication factor of the buckets that this comparison covers.
    pub n: u8,
    /// True if the Merkle trees of the two replicas are equal now.
    pub equal: bool,
    /// True if the last requested comparison has completed.
    pub done: bool,
    /// Milliseconds since the two replicas were last known to agree.
    pub agreed_ms_ago: Option<u64>,
    /// The number of keys that differ between the two replicas, and have not been repaired yet.
    pub behind_keys: u64,
    /// The number of records that anti-entropy has sent between the two replicas.
    pub moved_keys: u64,
    /// Bytes that the Merkle tree comparisons of this pair have transferred.
    pub moved_bytes: u64,
    /// Why the last comparison failed, if it did.
    pub trouble: Option<String>,
}

/// The hints that one node keeps for another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HintStatus {
    /// Name of the fallback node that keeps the hints.
    pub holder: String,
    /// Name of the replica that the hints are meant for.
    pub owner: String,
    /// Number of hints.
    pub count: u64,
    /// Total size of the hints in bytes.
    pub bytes: u64,
    /// Age of the oldest hint in milliseconds, as far as the holder knows.
    pub oldest_ms: u64,
    /// Hints delivered per minute at present.
    pub per_minute: u64,
    /// The reason why these hints cannot be delivered at present, if there is one.
    pub trouble: Option<String>,
}

/// Whether the replicas of the cluster agree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairReport {
    /// True if every member responded, no hints are left and all trees are equal.
    pub converged: bool,
    /// Human-readable reasons why the replicas have not converged.
    pub reasons: Vec<String>,
    /// Names of the members that did not respond.
    pub silent: Vec<String>,
    /// Number of hints on all nodes.
    pub hints: u64,
    /// The anti-entropy state of each pair of replicas; every pair appears once.
    pub pairs: Vec<PairStatus>,
    /// True if every member responded, has scanned its store and holds no hints. Replicas may still differ.
    pub settled: bool,
    /// The epoch of the configuration that the pairs belong to.
    pub epoch: u64,
    /// A hash of all Merkle roots, which changes whenever any replica's data changes.
    pub digest: u64,
    /// Set if only hints keep the report from being `settled`, and those that were stored at least this many
    /// milliseconds ago have been delivered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint_lag_ms: Option<u64>,
}

/// The hints that nodes keep for each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HintsReport {
    /// One row for each pair of a fallback node and a replica for which it keeps hints, ordered by name.
    pub kept: Vec<HintStatus>,
    /// Human-readable reasons why the list `kept` may be incomplete.
    pub reasons: Vec<String>,
    /// Names of the nodes that did not respond.
    pub silent: Vec<String>,
}

/// Why a node set a record aside (quarantined it) instead of serving it. The discriminants are stored
/// on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
pub enum QuarantineReason {
    /// The node was out of the ring while the others garbage-collected tombstones, so the record may
    /// have been deleted.
    #[serde(rename = "away")]
    OutOfRing = 1,
    /// The node's data directory was restored, rolled back or copied, so the record may be outdated.
    #[serde(rename = "old")]
    RolledBack = 2,
    /// The data directory had lost writes, which may have replaced the record: its log was truncated, or a
    /// block was corrupt.
    #[serde(rename = "lossy")]
    LostWrites = 3,
    /// The node received the record before the members had agreed to rebuild it from other replicas.
    #[serde(rename = "early")]
    BeforeRebuild = 4,
}

impl QuarantineReason {
    /// Returns the reason with this number: the reverse of `as u8`.
    #[must_use]
    pub fn from_code(number: u8) -> Option<Self> {
        let all = [Self::OutOfRing, Self::RolledBack, Self::LostWrites, Self::BeforeRebuild];
        all.into_iter().find(|why| *why as u8 == number)
    }

    /// Returns a human-readable description.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::OutOfRing => "was out of the ring",
            Self::RolledBack => "directory restored or copied",
            Self::LostWrites => "later writes may be lost",
            Self::BeforeRebuild => "taken in too early",
        }
    }
}

/// A quarantined record. No node merges it, because it might resurrect deleted data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuarantineRow {
    /// The id by which a `Discard` request names this quarantined record.
    pub id: Bytes,
    /// The record's bucket; `None` if the bucket was dropped.
    pub bucket: Option<String>,
    /// The record's key.
    pub key: Bytes,
    /// The sort key, in a sorted bucket.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub sort: Bytes,
    /// When the record was quarantined, in Unix milliseconds by the node's clock.
    pub since_ms: u64,
    /// Why the record was quarantined; `None` if the entry is corrupt.
    #[serde(rename = "why")]
    pub reason: Option<QuarantineReason>,
    /// For a hint, the node that it was meant for; `None` for the node's own record.
    pub hint_for: Option<String>,
    /// The record's size in bytes.
    pub bytes: u64,
    /// True if the record is corrupt and cannot be decoded.
    #[serde(rename = "damaged")]
    pub corrupt: bool,
    /// The record's versions, with values.
    pub versions: Vec<Version>,
    /// The remaining time to live of each version in milliseconds; `None` means forever.
    pub ttls_ms: Vec<Option<u64>>,
}

/// A page of the quarantine of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuarantinePage {
    /// The records, ordered by token.
    pub rows: Vec<QuarantineRow>,
    /// The cursor for the next page; `None` after the last page.
    pub next: Option<Bytes>,
}

/// The progress of one node's scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubStatus {
    /// Name of the node.
    pub node: String,
    /// True if the node did not respond; the other fields are then meaningless.
    pub silent: bool,
    /// The number of scrubs that were requested of the node.
    pub wished: u64,
    /// The sequence number of the latest completed scrub request. Equals `wished` when none is pending.
    pub fulfilled: u64,
    /// Scrub passes completed since the node started.
    pub passes: u64,
    /// True if a scrub pass is running.
    pub running: bool,
    /// The part of the token space that the scrub pass has covered, in millionths.
    pub reached_millionths: u32,
    /// Records read by the running scrub pass, or else by the last pass.
    pub records: u64,
    /// Total size of the records read, in bytes.
    pub bytes: u64,
    /// The number of corrupt records that the scrub has found.
    pub damaged: u64,
    /// Milliseconds since the last scrub pass ended.
    pub ended_ms_ago: Option<u64>,
    /// The rate and the time left of the running pass.
    pub progress: Option<JobProgress>,
}

/// The progress of the compaction that an operator has requested of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CompactionStatus {
    /// Name of the node.
    pub node: String,
    /// True if the node did not respond; the other fields are then meaningless.
    pub silent: bool,
    /// The sequence number of the latest compaction request that the node has received since it started.
    pub wished: u64,
    /// The sequence number of the latest request whose compaction has ended.
    pub fulfilled: u64,
    /// True during the first step, which removes expired values and dropped buckets. The second
    /// step rewrites the files of the store.
    pub scrubbing: bool,
    /// The progress of the compaction's current step, in percent.
    pub percent: u8,
    /// The size of the node's store on disk, in bytes.
    pub disk_bytes: u64,
    /// Why the last compaction ended early, if it did.
    pub failure: Option<String>,
}

string_enum! {
    /// What is wrong with one node's copy of a key.
    pub enum Defect {
        /// The record cannot be read.
        Corrupt = "damaged",
        /// The node's copy was corrupt and has been rewritten. It may lack versions until the node
        /// has merged the copies of all other replicas.
        Suspect = "suspect",
        /// The node holds the record, but is not a replica of the key.
        Misplaced = "misplaced",
        /// The node is a replica of the key, but lacks the record.
        Missing = "missing",
        /// The record differs from that of most replicas.
        Differs = "differs",
    }
}

/// A problem with one node's copy of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaDifference {
    /// The node.
    pub node: String,
    /// The bucket.
    pub bucket: String,
    /// The key.
    pub key: Bytes,
    /// The sort key, in a sorted bucket.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub sort: Bytes,
    /// What is wrong with the copy.
    #[serde(rename = "what")]
    pub defect: Defect,
}

/// The result of `verify` for one page of keys, over all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifyPage {
    /// The cursor for the next page; `None` after the last page.
    pub next: Option<Bytes>,
    /// The number of records that the nodes read for this page.
    pub records: u64,
    /// The number of bytes that the nodes read for this page.
    pub bytes: u64,
    /// Number of keys that could not be compared, because they changed during every attempt.
    #[serde(rename = "changing")]
    pub changing_keys: u64,
    /// Nodes that are down or did not respond.
    #[serde(rename = "silent")]
    pub unresponsive: Vec<String>,
    /// Nodes whose store is so corrupt that their keys cannot be listed.
    #[serde(rename = "unlisted")]
    pub unlistable_nodes: Vec<String>,
    /// The problems found, ordered by token.
    pub differences: Vec<ReplicaDifference>,
}
