//! Requests to query or change the ring, and their answers.

use serde::{Deserialize, Serialize};

/// A query or change of the ring. `verb` is one of `join`, `leave`, `remove`, `replace`, `weight`,
/// `zone`, `resize`, `unstage`, `plan`, `commit`, `abort`, `transfers`, `drain`, `undrain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RingRequest {
    /// The action.
    pub verb: String,
    /// The node to change; for `replace`, the node to be replaced.
    pub node: String,
    /// For `replace`, the new node.
    pub other: String,
    /// For `join`, a zone that overrides the node's own; for `zone`, the new zone.
    pub zone: Option<String>,
    /// The weight.
    pub weight: Option<u32>,
    /// For `resize`, the number of partitions.
    pub partitions: u32,
    /// For `commit`, the digest of the plan.
    pub digest: String,
    /// Commit without a majority of the members.
    pub force: bool,
    /// The name of the cluster, which the operator must type to force a commit.
    pub cluster: String,
    /// The remaining time in milliseconds.
    pub timeout_ms: u32,
}

/// A replica that a plan moves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanMove {
    /// The partition.
    pub partition: u32,
    /// The node that loses the replica, or another one that has a copy.
    pub from: String,
    /// The new owner.
    pub to: String,
    /// The estimated size in bytes.
    pub bytes: u64,
}

/// The effect of a plan on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanNode {
    /// Its name.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// Replicas it holds now.
    pub before: u64,
    /// Replicas it will hold.
    pub after: u64,
    /// Replicas it receives.
    pub moves_in: u32,
    /// Replicas it gives up.
    pub moves_out: u32,
}

/// The plan that follows from the staged changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanReply {
    /// Identifies the plan.
    pub digest: String,
    /// The command that applies it.
    pub commit: String,
    /// Partitions of the new ring.
    pub partitions: u32,
    /// The replicas that move.
    pub moves: Vec<PlanMove>,
    /// The effect on each node.
    pub nodes: Vec<PlanNode>,
    /// The highest load per weight before the change, divided by the mean, in millionths.
    pub balance_before_ppm: u64,
    /// The same after the change.
    pub balance_after_ppm: u64,
    /// Replicas that move, in millionths of all.
    pub moved_share_ppm: u64,
    /// A lower bound of `moved_share_ppm` for any plan.
    pub minimum_share_ppm: u64,
    /// What the operator should know before committing.
    pub warnings: Vec<String>,
}

/// The progress of one member in a ring change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferRow {
    /// Its name.
    pub node: String,
    /// Whether it is believed to be up.
    pub up: bool,
    /// Whether it has adopted the current step.
    pub adopted: bool,
    /// Transfers it has completed.
    pub done: u32,
    /// Transfers it has to make.
    pub total: u32,
    /// Bytes it has received.
    pub bytes: u64,
    /// Whether it has no more records that belong to other nodes.
    pub clean: bool,
}

/// The answer to every ring request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RingAnswer {
    /// The epoch of the ring.
    pub epoch: u64,
    /// `stable`, `moving` or `switched`.
    pub state: String,
    /// A description of the last change.
    pub note: String,
    /// The staged changes.
    pub staged: Vec<String>,
    /// The plan, if requested.
    pub plan: Option<PlanReply>,
    /// The progress of each member.
    pub transfers: Vec<TransferRow>,
}
