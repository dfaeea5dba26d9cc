//! Anti-entropy messages, which compare Merkle trees and transfer the records that differ.
//!
//! The responding node is stateless between requests. The initiating node tracks the comparison, and
//! retransmits a request if no response arrives.

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{RecordKey, merkle_trie::TokenPrefix},
    versions::VersionVector,
};
use quorate_ring::{MemberId, Placement, RingEpoch};
use serde::{Deserialize, Serialize};

use super::common::ReplicaKeyState;

/// Maximum number of subranges in one `AskSubranges` request.
pub const SUBRANGES_PER_REQUEST_MAX: usize = 64;

/// Size limits for one anti-entropy request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchLimits {
    /// Merkle subtrees in one `CompareHashes` request.
    pub branches: usize,
    /// Merkle leaves in one request.
    pub leaves: usize,
    /// Keys in one `Leaves` response, as a multiple of the subrange size.
    pub subranges_listed: usize,
    /// Keys in one batch of records.
    pub batch_keys: usize,
    /// The size at which a batch of records is closed, in bytes.
    pub batch_bytes: usize,
}

impl BatchLimits {
    /// Limits within a site. They are small, so that anti-entropy hardly delays clients.
    pub const SAME_SITE_LIMITS: Self = Self {
        branches: 64,
        leaves: 256,
        subranges_listed: 1,
        batch_keys: 256,
        batch_bytes: 512 << 10,
    };
    /// Limits between sites. They are large, because each request costs a long round trip.
    pub const CROSS_SITE_LIMITS: Self = Self {
        branches: 1_024,
        leaves: 2_048,
        subranges_listed: 16,
        batch_keys: 2_048,
        batch_bytes: 2 << 20,
    };
}

/// A subtree of the Merkle tree, with its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubtreeHash {
    /// The token prefix that identifies the subtree.
    pub prefix: TokenPrefix,
    /// The subtree's hash at the requesting node.
    #[serde(rename = "sum")]
    pub hash: u64,
}

/// A subtree whose hashes differ, with the hashes of its children at the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DifferingSubtree {
    /// The token prefix that identifies the subtree.
    pub prefix: TokenPrefix,
    /// The children's hashes, in ascending order of their prefixes.
    #[serde(rename = "sums")]
    pub hashes: Vec<u64>,
}

/// Whether two nodes can compare their Merkle trees now, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TreeReadiness {
    /// The trees can be compared.
    Ready,
    /// The responding node is still building its Merkle tree.
    Building,
    /// The two nodes have different versions (epochs) of the cluster configuration.
    #[serde(rename = "OtherRing")]
    EpochMismatch,
}

/// A summary of a node's record of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordSummary {
    /// A readable record.
    Record {
        /// The version vector of the record.
        #[serde(rename = "clock")]
        vector: VersionVector,
        /// Hash of its versions and version vector.
        hash: u64,
    },
    /// An unreadable record.
    Unreadable,
}

/// A key in a Merkle leaf, with a summary of its record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeafKey {
    /// The key.
    pub record_key: RecordKey,
    /// A summary of the node's record of the key.
    #[serde(rename = "holds")]
    pub summary: RecordSummary,
}

/// A range of keys. An absent bound is open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// The range begins after this key.
    pub after: Option<RecordKey>,
    /// The last key, included.
    pub until: Option<RecordKey>,
}

/// The state of anti-entropy with one peer, for all buckets with one placement (replication factor).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSyncReport {
    /// The peer.
    pub peer: MemberId,
    /// The placement (replication factor) of the buckets whose keys are compared.
    pub placement: Placement,
    /// This node's Merkle root hash over all keys that both nodes own.
    pub root: u64,
    /// True if this node starts the comparisons with this peer.
    #[serde(rename = "leads")]
    pub is_initiator: bool,
    /// The sequence number of the last operator request for a comparison that is fulfilled for this
    /// peer. Only valid if `is_initiator` is true.
    pub repair_seq: u64,
    /// Time since the two nodes' records were last known to agree, in milliseconds.
    pub agreed_ms_ago: Option<u64>,
    /// Keys found to differ and not repaired yet.
    pub behind_keys: u64,
    /// Records transferred since the node started.
    pub moved_keys: u64,
    /// Bytes sent and received for the transferred records.
    pub moved_bytes: u64,
    /// Why the last comparison failed; empty if it succeeded.
    #[serde(rename = "trouble")]
    pub last_error: String,
}

/// A request for a node's Merkle roots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskRoots {
    /// True to start a comparison with each peer now.
    pub compare: bool,
}

/// A node's Merkle roots, and the state of its anti-entropy with each peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MerkleRoots {
    /// False until the tree and the index of hints are complete.
    pub ready: bool,
    /// Number of hints kept for other nodes.
    pub hints: u64,
    /// The sequence number of the latest operator request to compare the replicas.
    pub repair_seq: u64,
    /// One report for each peer and replication factor.
    pub pairs: Vec<PeerSyncReport>,
    /// The hints that were stored at least this many milliseconds ago have been delivered. `None` if that is
    /// unknown, or if there are no hints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint_lag_ms: Option<u64>,
}

/// Requests and responses about Merkle trees.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TreeMessage {
    /// Asks a peer to compare the hashes of Merkle subtrees.
    #[serde(rename = "Ask")]
    CompareHashes {
        /// The epoch of the sender's cluster configuration.
        epoch: RingEpoch,
        /// The placement (replication factor) of the buckets whose keys are compared.
        placement: Placement,
        /// The subtrees to compare, each with the sender's hash.
        branches: Vec<SubtreeHash>,
        /// Merkle leaves whose hashes differed between the two nodes although all their records
        /// matched. The receiver recomputes these hashes from its store.
        #[serde(rename = "doubtful")]
        suspect_leaves: Vec<u32>,
    },
    /// Notifies a peer that a comparison with it has left no differences.
    Agreed {
        /// The placement of the compared buckets.
        placement: Placement,
        /// How many milliseconds ago the comparison began.
        ms_ago: u64,
    },
    /// The response to `CompareHashes`: the subtrees that differ.
    #[serde(rename = "Sums")]
    Hashes {
        /// Whether the receiver could compare.
        readiness: TreeReadiness,
        /// The subtrees whose hashes differ, in the order of the request.
        differing: Vec<DifferingSubtree>,
    },
    /// Asks for the keys of these leaves.
    AskLeaves {
        /// The epoch of the sender's cluster configuration.
        epoch: RingEpoch,
        /// The placement (replication factor) of the buckets whose keys are requested.
        placement: Placement,
        /// The numbers of the leaves, in ascending order.
        leaves: Vec<u32>,
        /// Only the keys in this range.
        range: KeyRange,
    },
    /// The response to `AskLeaves`: the keys in the requested Merkle leaves, in order.
    Leaves {
        /// The keys and their records' summaries.
        entries: Vec<LeafKey>,
        /// True if there are more keys after the last one.
        more: bool,
        /// True if keys are missing, because a part of the store cannot be listed.
        #[serde(rename = "blind")]
        is_incomplete: bool,
    },
    /// Asks for the hashes of consecutive key ranges (*subranges*) in Merkle leaves that have too many keys
    /// to list.
    #[serde(rename = "AskChunks")]
    AskSubranges {
        /// The placement (replication factor) of the buckets whose keys are hashed.
        placement: Placement,
        /// The numbers of the leaves, in ascending order.
        leaves: Vec<u32>,
        /// The first subrangebegins after this key.
        after: Option<RecordKey>,
        /// The last key of each subrange. `None` for the subrange that runs to the end of the leaves.
        ends: Vec<Option<RecordKey>>,
    },
    /// The response to `AskSubranges`.
    #[serde(rename = "Chunks")]
    Subranges {
        /// One hash per subrange, in order. The list ends early at an oversized or unreadable subrange.
        #[serde(rename = "sums")]
        hashes: Vec<u64>,
    },
    /// Asks a peer for its records of these keys.
    Pull {
        /// The keys of the requested records.
        record_keys: Vec<RecordKey>,
    },
    /// The response to `Pull`. It may contain fewer records than requested.
    Pulled {
        /// Each record with its key, and the sender's GC epoch when it read the record.
        records: Vec<(RecordKey, ReplicaKeyState, GcEpoch)>,
    },
    /// Sends records for the receiver to merge and store.
    Push {
        /// Each record with its key, and the sender's GC epoch when it read the record.
        records: Vec<(RecordKey, Bytes, GcEpoch)>,
    },
    /// The response to `Push`, sent once the receiver has merged and stored the records.
    Pushed {
        /// Number of pushed records that could not be merged and stored.
        failed: u32,
    },
    /// Asks a node for the state of its comparisons with all peers.
    AskRoots(AskRoots),
    /// The response to `AskRoots`.
    Roots(MerkleRoots),
}

impl TreeMessage {
    /// Approximate size of the message in bytes.
    #[must_use]
    pub fn estimated_size(&self) -> usize {
        let record_key = |record_key: &RecordKey| 28 + record_key.key.len();
        20 + match self {
            Self::CompareHashes { branches, suspect_leaves, .. } => {
                20 + branches.len() * 17 + suspect_leaves.len() * 5
            }
            Self::Hashes { differing, .. } => {
                let sizes = differing.iter().map(|part| 12 + part.hashes.len() * 9);
                8 + sizes.sum::<usize>()
            }
            Self::AskLeaves { leaves, .. } => 40 + leaves.len() * 5,
            Self::Leaves { entries, .. } => {
                let entries = entries.iter().map(|entry| match &entry.summary {
                    RecordSummary::Record { vector, .. } => {
                        record_key(&entry.record_key) + 16 + 26 * vector.len()
                    }
                    RecordSummary::Unreadable => record_key(&entry.record_key) + 4,
                });
                8 + entries.sum::<usize>()
            }
            Self::AskSubranges { leaves, ends, .. } => {
                40 + leaves.len() * 5 + ends.iter().flatten().map(record_key).sum::<usize>()
            }
            Self::Agreed { .. } => 10,
            Self::Subranges { hashes } => 8 + hashes.len() * 9,
            Self::Pull { record_keys } => record_keys.iter().map(record_key).sum(),
            Self::Pulled { records } => {
                let records = records.iter().map(|(at, state, _)| match state {
                    ReplicaKeyState::Present(bytes) => record_key(at) + 8 + bytes.len(),
                    ReplicaKeyState::Absent
                    | ReplicaKeyState::NotModified
                    | ReplicaKeyState::Unreadable => record_key(at) + 4,
                });
                records.sum()
            }
            Self::Push { records } => {
                let records = records.iter().map(|(at, bytes, _)| record_key(at) + 5 + bytes.len());
                records.sum()
            }
            Self::Pushed { .. } | Self::AskRoots(_) => 8,
            Self::Roots(MerkleRoots { pairs, .. }) => 20 + pairs.len() * 80,
        }
    }
}
