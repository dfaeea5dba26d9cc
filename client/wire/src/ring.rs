//! Requests to query or change the ring, and their answers.

use quorate_ring::Phase;
use serde::{Deserialize, Serialize};

/// A query or change of the ring. Changes are staged first; a commit applies all of them together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RingRequest {
    /// Adds a change to the staged ones.
    Stage(StagedChange),
    /// Discards all staged changes.
    Unstage,
    /// Computes the ring that the staged changes would produce. The answer is a [`RingPlan`].
    Plan,
    /// Applies the staged changes.
    Commit {
        /// The digest of the plan. If the plan has changed since, the commit fails with `conflict`.
        digest: String,
        /// If set, commits without a majority of the members. The value must be the cluster's name,
        /// as a confirmation.
        force: Option<String>,
    },
    /// Returns to the old ring, if reads have not switched to the new one yet.
    Abort,
    /// Reports the progress of the current change.
    Transfers,
}

impl RingRequest {
    /// Returns true if the request changes nothing.
    #[must_use]
    pub const fn is_query(&self) -> bool {
        matches!(self, Self::Plan | Self::Transfers)
    }
}

/// A change of the ring that an operator stages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum StagedChange {
    /// Gives nodes that have joined the cluster their share of the data. Stages all nodes or none.
    Join {
        /// The names of the nodes.
        nodes: Vec<String>,
        /// A zone that overrides each node's own setting.
        zone: Option<String>,
        /// A weight that overrides each node's own setting.
        weight: Option<u32>,
    },
    /// Moves a member's data to the others, and removes it from the ring.
    Leave {
        /// The name of the member.
        node: String,
    },
    /// Removes a node that is lost for good, without waiting for its data.
    Remove {
        /// The name of the node.
        node: String,
    },
    /// Moves a member's data to a node that has joined the cluster.
    Replace {
        /// The name of the member.
        old: String,
        /// The name of the node that takes its place.
        new: String,
    },
    /// Changes a member's share of the data.
    Weight {
        /// The name of the member.
        node: String,
        /// The member's new share of the data, relative to the other members.
        weight: u32,
    },
    /// Changes a member's failure zone.
    Zone {
        /// The name of the member.
        node: String,
        /// The member's new failure zone.
        zone: String,
    },
    /// Doubles or halves the number of partitions.
    Resize {
        /// The new number of partitions.
        partitions: u32,
    },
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
    /// Name of the node.
    pub name: String,
    /// The node's failure zone.
    pub zone: String,
    /// Partition replicas that the node holds now.
    pub before: u64,
    /// Partition replicas that the node will hold after the change.
    pub after: u64,
    /// Partition replicas that the node receives.
    pub moves_in: u32,
    /// Partition replicas that the node gives up.
    pub moves_out: u32,
}

/// The plan that follows from the staged changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingPlan {
    /// The epoch of the ring that the plan starts from.
    pub epoch: u64,
    /// Descriptions of the staged changes.
    pub staged: Vec<String>,
    /// Identifies the plan in a commit.
    pub digest: String,
    /// The CLI command that commits this plan.
    pub commit: String,
    /// Partitions of the new ring.
    pub partitions: u32,
    /// The replicas that move.
    pub moves: Vec<PlanMove>,
    /// The effect on each node.
    pub nodes: Vec<PlanNode>,
    /// The highest load per weight before the change, divided by the mean, in millionths.
    pub balance_before_ppm: u64,
    /// The highest load per weight after the change, divided by the mean, in millionths.
    pub balance_after_ppm: u64,
    /// The fraction of all partition replicas that move, in millionths.
    pub moved_share_ppm: u64,
    /// A lower bound of `moved_share_ppm` for any plan.
    pub minimum_share_ppm: u64,
    /// What the operator should know before committing.
    pub warnings: Vec<String>,
}

/// The progress of one member in a ring change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferRow {
    /// Name of the member.
    pub node: String,
    /// True if gossip considers the member up.
    pub up: bool,
    /// True if the member has adopted the current epoch.
    pub adopted: bool,
    /// Range transfers that the member has completed.
    pub done: u32,
    /// Range transfers that the member needs in total.
    pub total: u32,
    /// Bytes that the member has received in these transfers.
    pub bytes: u64,
    /// True if the member holds no more records that belong to other nodes.
    pub clean: bool,
}

/// The state of the ring: the answer to every ring request but `Plan`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RingStatus {
    /// The epoch of the ring.
    pub epoch: u64,
    /// The step of the current change.
    pub state: Phase,
    /// A description of the last change.
    pub note: String,
    /// Descriptions of the staged changes.
    pub staged: Vec<String>,
    /// True if `Remove` named a node outside the ring: the cluster forgot that node, and staged nothing.
    pub forgotten: bool,
    /// The progress of each member.
    pub transfers: Vec<TransferRow>,
}
