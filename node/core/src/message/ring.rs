//! Messages that agree on ring changes and carry them out.
//!
//! Cluster configurations and staged changes are encoded in their own formats, and records in that
//! of `storage::format`.

use bytes::Bytes;
use quorate_ring::RingEpoch;
use serde::{Deserialize, Serialize};

use crate::{
    message::paxos::{Ballot, Vote},
    model::gc_epoch::GcEpoch,
    storage::RecordKey,
};

/// A node's progress with the current ring change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The ring epoch that the node has adopted durably.
    pub epoch: u64,
    /// The UUID of the node's data directory.
    pub uuid: u128,
    /// Hash of the staged ring changes that the node knows.
    pub staged: u64,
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
    pub clean: bool,
    /// True while the node is draining.
    pub draining: bool,
}

/// A record that is being transferred to a new owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// The record's key.
    pub key: RecordKey,
    /// The record, in the format of `storage::format`.
    pub record: Bytes,
    /// The sender's GC epoch when it began to read the record.
    pub gc_epoch: GcEpoch,
}

/// A request that a node answers once it has adopted a cluster configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirm {
    /// The epoch (version number) of the cluster configuration to wait for.
    pub epoch: RingEpoch,
}

/// A message about the ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RingMessage {
    /// Paxos phase 1: asks a voter to promise to ignore lower ballots, and to return what it
    /// accepted.
    Prepare {
        /// The epoch (version number) of the cluster configuration that is being chosen.
        epoch: RingEpoch,
        /// The ballot.
        ballot: Ballot,
    },
    /// Paxos phase 2: asks a voter to accept a configuration.
    Propose {
        /// The epoch (version number) of the cluster configuration that is being chosen.
        epoch: RingEpoch,
        /// The ballot.
        ballot: Ballot,
        /// The cluster configuration.
        value: Bytes,
    },
    /// A voter's answer to `Prepare` or `Propose`, sent once the vote is durable.
    Voted {
        /// The epoch (version number) of the cluster configuration that the vote is about.
        epoch: RingEpoch,
        /// The ballot of the `Prepare` or `Propose` that this vote answers.
        ballot: Ballot,
        /// The vote.
        vote: Vote,
    },
    /// Announces the cluster configuration that was chosen.
    ClusterConfig(Bytes),
    /// Refuses a request that was sent under a different cluster configuration, and carries the
    /// refusing node's own. The request was not carried out, or its result does not count.
    Stale(Bytes),
    /// Asks for the receiver's cluster configuration.
    Want,
    /// Asks the receiver to answer once it has adopted the cluster configuration of this epoch, or
    /// a later one.
    Confirm(Confirm),
    /// The answer to `Confirm`.
    Confirmed,
    /// Reports the sender's progress with the current ring change.
    Beat(Progress),
    /// Asks the receiver to merge these staged ring changes into its own, and to answer with `StagedIs`.
    Staged(Bytes),
    /// Confirms that staged changes are merged and durable, with the hash of the result.
    StagedIs(u64),
    /// Asks for one page of the receiver's records in a range of tokens.
    Pull(PullRequest),
    /// The answer to `Pull`.
    Page {
        /// The `after` key of the [`RingMessage::Pull`] request that this page answers.
        after: Bytes,
        /// Where this page ends; empty if it is the last one.
        next: Bytes,
        /// The page's records, in the order of store keys.
        items: Vec<Item>,
        /// Why the sender returns no page; `None` on success.
        error: Option<String>,
        /// The share of time that the sender grants to background work, in thousandths. The
        /// receiver paces its transfers accordingly.
        share: u32,
        /// The sender's GC epochs for the token range, as pairs of key-space slot and GC epoch. Zero GC
        /// epochs are left out.
        gc_epochs: Vec<(u8, GcEpoch)>,
    },
}

/// A request for one page of a transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullRequest {
    /// The epoch (version number) of the cluster configuration under which the transfer runs.
    pub epoch: RingEpoch,
    /// Where the previous page ended; empty for the first page.
    pub after: Bytes,
    /// First token of the range.
    pub first: u64,
    /// Last token of the range, included.
    pub last: u64,
    /// Hashes of records that the sender already holds. The receiver leaves them out.
    pub held: Vec<u64>,
}
