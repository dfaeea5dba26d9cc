//! Messages that agree on ring changes and carry them out.
//!
//! Cluster configurations and staged changes are encoded in their own formats.

use bytes::Bytes;
use quorate_model::transfer_time_share::TransferShare;
use quorate_ring::{ClusterVersion, MemberId, RingEpoch};
use quorate_wire::{ConditionKind, JobProgress, Limit};
use serde::{Deserialize, Serialize};

use crate::message::config_paxos::{Ballot, Vote};

/// A node's progress with the current ring change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingChangeProgress {
    /// The ring epoch that the node has adopted durably.
    pub epoch: u64,
    /// The UUID of the node's data directory.
    pub uuid: u128,
    /// Hash of the staged ring changes that the node knows.
    #[serde(rename = "staged")]
    pub staged_hash: u64,
    /// Number of token range transfers that the node has completed in this ring change.
    pub done: u32,
    /// Number of token range transfers that the node has to make in this ring change.
    pub total: u32,
    /// Bytes that the node has received in transfers.
    pub bytes: u64,
    /// Bytes that the node's store uses on disk.
    pub disk_bytes: u64,
    /// Free bytes on the store's disk; zero if unknown.
    pub disk_free: u64,
    /// True if the node holds only records that it owns.
    #[serde(rename = "clean")]
    pub is_cleaned_up: bool,
    /// True while the node is draining.
    pub draining: bool,
    /// The progress of the transfers, or else of the cleanup, while they run.
    pub job: Option<JobProgress>,
    /// The node's latest known setting for the minimum share of time that transfers get.
    pub share: TransferShare,
    /// A health condition of the node that can stall a ring change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "obstacle")]
    pub blocking_condition: Option<ConditionKind>,
    /// The unreachable source of an unfinished transfer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable_source: Option<MemberId>,
    /// Why the transfers make no progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stall: Option<TransferStall>,
}

/// What a transfer that makes no progress is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferStall {
    /// The node from which the transfer pulls.
    pub source: MemberId,
    /// Why the transfer is stalled.
    pub cause: StallCause,
}

/// Why a transfer makes no progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StallCause {
    /// The source is down or partitioned away.
    Unreachable,
    /// The source is reachable, but sends no page.
    NoResponse,
    /// The source has too many range reads in progress.
    SourceBusy,
    /// The source's store fails to read the range.
    SourceUnreadable,
    /// The source rejects the request for another temporary reason.
    SourceNotReady,
    /// The page has a corrupt record, or was read before the latest tombstone GC.
    InvalidPage,
    /// The receiver rejects the page because of this limit, such as a full disk.
    Limit(Limit),
    /// The receiver's store has not completed a scan or a write.
    OwnDisk,
    /// The governor pauses the transfer in favour of clients.
    Throttled,
}

/// Asks a node to respond once it has adopted a cluster configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmEpoch {
    /// The epoch of the cluster configuration to wait for.
    pub epoch: RingEpoch,
}

/// A message about the ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RingMessage {
    /// Paxos phase 1: asks a voter to promise to ignore lower ballots, and to return what it
    /// accepted.
    Prepare {
        /// The epoch of the cluster configuration that is being chosen.
        epoch: RingEpoch,
        /// The ballot.
        ballot: Ballot,
    },
    /// Paxos phase 2: asks a voter to accept a configuration.
    Propose {
        /// The epoch of the cluster configuration that is being chosen.
        epoch: RingEpoch,
        /// The ballot.
        ballot: Ballot,
        /// The cluster configuration.
        value: Bytes,
    },
    /// A voter's response to `Prepare` or `Propose`, sent once the vote is durable.
    Voted {
        /// The epoch of the cluster configuration that the vote is about.
        epoch: RingEpoch,
        /// The ballot of the `Prepare` or `Propose` that this vote responds to.
        ballot: Ballot,
        /// The vote.
        vote: Vote,
    },
    /// Announces the cluster configuration that was chosen.
    ClusterConfig(Bytes),
    /// Rejects a request that was sent under a different cluster configuration, and carries the
    /// rejecting node's own. The request was not carried out, or its result does not count.
    #[serde(rename = "Stale")]
    StaleEpoch(Bytes),
    /// Asks for the receiver's cluster configuration.
    #[serde(rename = "Want")]
    FetchConfig,
    /// Asks the receiver to respond once it has adopted the cluster configuration of this or a later epoch.
    Confirm(ConfirmEpoch),
    /// Asks the receiver to mark its data directory, so that only releases that support this cluster version
    /// open it. It is sent only after all nodes have reported that they support the version.
    #[serde(rename = "RaiseDirectory")]
    RaiseDirectoryVersion(ClusterVersion),
    /// The response to `Confirm` and `RaiseDirectoryVersion`.
    Confirmed,
    /// Reports the sender's progress with the current ring change.
    #[serde(rename = "Beat")]
    ProgressReport(RingChangeProgress),
    /// Asks the receiver to merge these staged ring changes into its own, and to respond with `StagedAck`.
    Staged(Bytes),
    /// Confirms that staged changes are merged and durable, with the hash of the result.
    #[serde(rename = "StagedIs")]
    StagedAck(u64),
}
