//! Requests to query or change the ring, and their responses.

use quorate_ring::Phase;
use serde::{Deserialize, Serialize};

use super::{health::ConditionKind, job_progress::JobProgress};

/// A query or change of the ring. Changes are staged first; a commit applies all of them together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RingRequest {
    /// Stages one more change of the ring. It takes effect only after a commit.
    Stage(StagedChange),
    /// Discards all staged changes.
    Unstage,
    /// Computes the ring that the staged changes would produce. The response is a [`RingPlan`].
    Plan,
    /// Applies the staged changes.
    Commit {
        /// The hash of the plan that the operator has reviewed. If the plan has changed since, the
        /// commit fails with `conflict`.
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
    pub const fn is_read_only(&self) -> bool {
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
    /// Removes a permanently lost node, without waiting for its data.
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
    /// Creates a placement, or changes its replica counts.
    Placement {
        /// The name of the placement.
        name: String,
        /// The number of replicas in each site.
        counts: quorate_ring::SiteCounts,
    },
    /// Changes a bucket's replication factor or placement.
    Bucket {
        /// The name of the bucket.
        name: String,
        /// The new replication factor or placement.
        target: quorate_ring::Target,
    },
    /// Sets the number of shards of every node. Each node must already run at least that many.
    Shards {
        /// The new number of shards.
        count: quorate_ring::ShardCount,
    },
}

/// One replica of a partition that a planned ring change moves to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanMove {
    /// The partition.
    pub partition: u32,
    /// The node that loses the replica. If the partition only gains a replica, a node that has a copy.
    pub from: String,
    /// The new owner.
    pub to: String,
    /// The estimated size of the moved replica in bytes. Zero if [`RingPlan::bytes`] is `None`.
    pub bytes: u64,
}

/// The effect of a plan on one node.
///
/// A partition counts once, however many of its buckets are concerned. The sizes are like
/// [`RingPlan::bytes`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanNode {
    /// Name of the node.
    pub name: String,
    /// The node's site. Empty while there is only one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub site: String,
    /// The node's failure zone.
    pub zone: String,
    /// The node's weight now; `None` if it joins.
    #[serde(default)]
    pub weight_before: Option<u32>,
    /// The node's weight after the change; `None` if it leaves.
    #[serde(default)]
    pub weight_after: Option<u32>,
    /// The number of partitions that the node owns now.
    pub before: u64,
    /// The number of partitions of the new ring that the node will own.
    pub after: u64,
    /// The number of partitions from which the node receives data.
    pub moves_in: u32,
    /// The number of partitions from which the node deletes data.
    pub moves_out: u32,
    /// The bytes that the node stores now; `None` if unknown.
    #[serde(default)]
    pub bytes_before: Option<u64>,
    /// The bytes that the node will store; `None` if unknown.
    #[serde(default)]
    pub bytes_after: Option<u64>,
    /// The bytes that the node receives; `None` if unknown.
    #[serde(default)]
    pub bytes_in: Option<u64>,
}

/// The plan for the staged ring changes: which replicas move, and how balanced the new ring is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingPlan {
    /// The epoch of the ring that the plan starts from.
    pub epoch: u64,
    /// Descriptions of the staged changes.
    pub staged: Vec<String>,
    /// A hash of the plan. A commit must repeat it, so that exactly the reviewed plan is applied.
    pub digest: String,
    /// The CLI command that commits this plan.
    pub commit: String,
    /// The number of partitions of the new ring.
    pub partitions: u32,
    /// The replicas that move, in any bucket.
    pub moves: Vec<PlanMove>,
    /// The bytes that move: stored records with their keys, before compression. Large buckets are
    /// extrapolated from a sample. `None` if the size of any bucket is unknown.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// The effect on each node.
    pub nodes: Vec<PlanNode>,
    /// The imbalance before the change: the fullest node's replicas per unit of weight, divided by
    /// the mean, in the bucket for which that is highest. In millionths.
    pub balance_before_ppm: u64,
    /// The same imbalance after the change.
    pub balance_after_ppm: u64,
    /// The fraction of all partition replicas that move, in millionths.
    pub moved_share_ppm: u64,
    /// A lower bound of that fraction for any plan that gives the nodes the same shares, in millionths.
    pub minimum_share_ppm: u64,
    /// A description of the old and new settings of each bucket whose N or quorums change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quorums: Vec<String>,
    /// A description of the impact of losing each site of the new ring. Empty with a single site.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub site_losses: Vec<String>,
    /// True if a site of the new ring has fewer nodes than a bucket has replicas there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub under_replicated: bool,
    /// What the operator should know before committing.
    pub warnings: Vec<String>,
}

/// The progress of one member in a ring change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TransferRow {
    /// Name of the member.
    pub node: String,
    /// True if gossip considers the member up.
    pub up: bool,
    /// True if the member has adopted the current epoch.
    pub adopted: bool,
    /// The number of token ranges that the member has finished receiving in this ring change.
    pub done: u32,
    /// The number of token ranges that the member must receive in this ring change.
    pub total: u32,
    /// The bytes that the member has received in this ring change.
    pub bytes: u64,
    /// True if the member no longer stores records of partitions that it does not own.
    pub clean: bool,
    /// The progress of the transfers, or else of the cleanup, while they run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<JobProgress>,
    /// A health condition of the member that can stall a ring change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<ConditionKind>,
    /// A node from which the member still needs data, and which it cannot reach.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable_source: Option<String>,
    /// What the member's transfers are waiting for, if they make no progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
}

/// The state of the ring: the response to every ring request but `Plan`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RingStatus {
    /// The epoch of the ring.
    pub epoch: u64,
    /// The phase of the current ring change.
    pub state: Phase,
    /// A description of the last change.
    pub note: String,
    /// Descriptions of the staged changes.
    pub staged: Vec<String>,
    /// True if the request removed a node that was not in the ring. The cluster then forgets
    /// that node immediately, and no change is staged.
    pub forgotten: bool,
    /// The progress of each member.
    pub transfers: Vec<TransferRow>,
}
