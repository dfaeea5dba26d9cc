//! Maintenance requests: compare replicas, scrub and verify records, list hints, and manage
//! quarantine.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::version::Version;

/// A maintenance request for the cluster. `verb` is one of:
///
/// - `compare`: starts a comparison of all pairs of replicas, and returns their state;
/// - `roots`: returns that state only;
/// - `scrub`: starts a scrub on every node;
/// - `scrubs`: returns the progress of the scrubs;
/// - `compact`: starts a scrub on every node, and then a compaction of its store;
/// - `compactions`: returns their progress;
/// - `verify`: compares one page of all records;
/// - `hints`: returns which nodes keep hints, and for whom;
/// - `salvage`: returns a page of the records that one node has in quarantine;
/// - `salvage-discard`: deletes some of these records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceRequest {
    /// What is requested.
    pub verb: String,
    /// Only replicas with keys of this bucket; all buckets if empty.
    #[serde(default)]
    pub bucket: String,
    /// For `verify` and `salvage`: the end of the previous page; empty for the first.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub after: Bytes,
    /// For `salvage` and `salvage-discard`: the node with the quarantine.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// For `salvage-discard`: the ids of the records, from `salvage`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ids: Vec<Bytes>,
    /// The remaining time in milliseconds.
    pub timeout_ms: u32,
}

/// The state of two replicas, as the first one knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PairStatus {
    /// Name of the node that starts the comparisons.
    pub node: String,
    /// Name of the other node.
    pub peer: String,
    /// The replication factor of the buckets compared.
    pub n: u8,
    /// True if their Merkle trees are equal now.
    pub equal: bool,
    /// True if the last requested comparison has completed.
    pub done: bool,
    /// Milliseconds since they were last known to agree.
    pub agreed_ms_ago: Option<u64>,
    /// Keys that differ and have not been repaired yet.
    pub behind_keys: u64,
    /// Records sent from one to the other.
    pub moved_keys: u64,
    /// Bytes that their comparisons have transferred.
    pub moved_bytes: u64,
    /// Why the last comparison failed; empty if it did not.
    pub trouble: String,
}

/// The hints that one node keeps for another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HintStatus {
    /// Name of the fallback that keeps them.
    pub holder: String,
    /// Name of the node that they are meant for.
    pub owner: String,
    /// Number of hints.
    pub count: u64,
    /// Their size in bytes.
    pub bytes: u64,
    /// Age of the oldest in milliseconds, as far as is known.
    pub oldest_ms: u64,
    /// Hints delivered per minute at present.
    pub per_minute: u64,
    /// Why no hints are delivered; empty if nothing prevents it.
    pub trouble: String,
}

/// The answer to a maintenance request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MaintenanceReply {
    /// True if every member answered, no hints are left and all trees are equal.
    pub converged: bool,
    /// The reasons why `converged` is false.
    pub reasons: Vec<String>,
    /// Number of hints on all nodes.
    pub hints: u64,
    /// Each pair of replicas once.
    pub pairs: Vec<PairStatus>,
    /// For `hints`: the hints of each fallback and owner.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<HintStatus>,
    /// For `scrub` and `scrubs`: the progress of each node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub scrubs: Vec<ScrubStatus>,
    /// For `compact` and `compactions`: the progress of each node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub compactions: Vec<CompactionStatus>,
    /// For `verify`: a page of results.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verified: Option<Box<Verified>>,
    /// For `salvage` and `salvage-discard`: a page of the quarantine, or the number of deleted
    /// records.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "aside")]
    pub quarantined: Option<Box<QuarantinePage>>,
}

/// A record in quarantine: it is too old to be merged by any node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuarantineRow {
    /// The id of the record.
    pub id: Bytes,
    /// Its bucket; empty if the bucket no longer exists.
    pub bucket: String,
    /// Its key.
    pub key: Bytes,
    /// When it was quarantined, in Unix milliseconds by the node's clock.
    pub since_ms: u64,
    /// Why it was quarantined.
    pub why: String,
    /// For a hint, the node that it was meant for; empty for the node's own record.
    pub hint_for: String,
    /// Its size in bytes.
    pub bytes: u64,
    /// True if the record is damaged and cannot be decoded.
    pub damaged: bool,
    /// Its versions, with values.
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
    /// The start of the next page; absent at the end.
    pub next: Option<Bytes>,
    /// Number of deleted records.
    pub discarded: u64,
}

/// The progress of one node's scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubStatus {
    /// Its name.
    pub node: String,
    /// True if the node did not answer; the other fields are then meaningless.
    pub silent: bool,
    /// Number of requests for a pass since the node started.
    pub wished: u64,
    /// The last of these requests that a complete pass has fulfilled.
    pub fulfilled: u64,
    /// Completed passes since the node started.
    pub passes: u64,
    /// True if a pass is running.
    pub running: bool,
    /// The part of the token space that the pass has covered, in millionths.
    pub reached_millionths: u32,
    /// Records read by the running pass, or by the last one.
    pub records: u64,
    /// The size of these records in bytes.
    pub bytes: u64,
    /// Damaged records found.
    pub damaged: u64,
    /// Milliseconds since the last pass ended.
    pub ended_ms_ago: Option<u64>,
}

/// The progress of the compaction that an operator has requested of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CompactionStatus {
    /// Its name.
    pub node: String,
    /// True if the node did not answer; the other fields are then meaningless.
    pub silent: bool,
    /// The number of the last request since the node started. Numbers rise.
    pub wished: u64,
    /// The number of the last request whose compaction has ended.
    pub fulfilled: u64,
    /// True during the first step, which removes expired values and dropped buckets. The second
    /// step rewrites the files of the store.
    pub scrubbing: bool,
    /// How far the current step is.
    pub percent: u8,
    /// The size of the store.
    pub disk_bytes: u64,
    /// Why the last compaction ended early, if it did.
    pub failure: Option<String>,
}

/// A problem with one node's copy of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// The node.
    pub node: String,
    /// The bucket.
    pub bucket: String,
    /// The key.
    pub key: Bytes,
    /// `damaged`, `suspect`, `misplaced`, `missing` or `differs`.
    pub what: String,
}

/// The result of `verify` for one page of keys, over all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verified {
    /// The start of the next page; absent at the end.
    pub next: Option<Bytes>,
    /// Records read.
    pub records: u64,
    /// Bytes read.
    pub bytes: u64,
    /// Keys that changed during every attempt to compare them.
    pub changing: u64,
    /// Nodes that are down or did not answer.
    pub silent: Vec<String>,
    /// Nodes whose store is so damaged that their keys cannot be listed.
    pub unlisted: Vec<String>,
    /// The problems found, ordered by token.
    pub differences: Vec<Difference>,
}
