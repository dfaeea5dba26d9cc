//! Plans a ring change: computes the new ring from the staged changes, and how much data must move.
//!
//! A plan is a function of the configuration and the staged changes, so every node computes the same one.
//! Its digest identifies the result: an operator commits exactly the plan that was shown.
//!
//! The node, not this module, commits the plan and moves the data.

mod movement;
mod weight_warnings;

use std::collections::{BTreeMap, BTreeSet};

use self::movement::Movement;
pub use self::movement::{NodePartitions, RangeOwners, ReplicaMove};
use crate::{
    apply_changes::{BucketPlacements, PlanError, PlannedTopology},
    cluster_config::ClusterConfig,
    ids::{MemberId, NodeUuid},
    member::Member,
    partition::PartitionCount,
    placement::Placement,
    rebalance::ReplicaCounts,
    ring::Ring,
    shard::Shard,
    shared_hosts::shared_host_warnings,
    staged_changes::StagedChanges,
};

/// The ring that the staged changes would produce, and the data movement that it needs.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangePlan {
    /// The new ring.
    pub ring: Ring,
    /// The current ring, extended with a rule for each newly allocated placement id.
    pub old: Ring,
    /// The placement id that each bucket has once the change begins.
    pub buckets: BucketPlacements,
    /// Members that the operator has declared dead.
    pub dead: Vec<MemberId>,
    /// The replicas that move in any bucket, in order of partition.
    pub moves: Vec<ReplicaMove>,
    /// The effect on each member of either ring.
    pub nodes: BTreeMap<MemberId, NodePartitions>,
    /// The imbalance before and after the change: the fullest node's partitions per unit of weight,
    /// divided by the mean of its site, in the bucket for which that is highest.
    pub imbalance: (f64, f64),
    /// The fraction of the new ring's partition replicas that receive data.
    pub moved_share: f64,
    /// A lower bound of `moved_share` for any plan that gives each node the same number of partitions. If all
    /// buckets have the same placement and nodes have one shard, it is the exact minimum.
    pub min_moved_share: f64,
    /// What the operator should know before committing.
    pub warnings: Vec<String>,
    /// True if a site of the new ring has fewer nodes than a bucket has replicas there.
    pub under_replicated: bool,
    /// A hash of this plan in 12 hex digits. The operator repeats it to commit exactly this plan.
    pub digest: String,
}

impl ChangePlan {
    /// True if so many members of the old ring are declared dead that no majority can agree on the plan.
    #[must_use]
    pub fn declares_majority_dead(&self, old: &Ring) -> bool {
        is_majority_dead(&self.dead, old)
    }

    /// Returns the configuration that starts this ring change. `stable` is the one it was planned from.
    #[must_use]
    pub fn into_config_starting_change(
        self,
        stable: &ClusterConfig,
        note: String,
        uuid: impl Fn(MemberId) -> NodeUuid,
    ) -> ClusterConfig {
        ClusterConfig {
            old_ring: Some(self.old),
            ..stable.begin_ring_change(self.ring, self.dead, note, uuid)
        }
    }

    /// Checks the staged changes without rebalancing, which can take seconds in a large ring.
    ///
    /// # Errors
    ///
    /// Exactly if [`new`](Self::new) would fail.
    pub fn check(
        config: &ClusterConfig,
        staged: &StagedChanges,
        buckets: BucketPlacements,
    ) -> Result<(), PlanError> {
        PlannedTopology::without_lists(config, staged, buckets).map(drop)
    }

    /// Plans the staged changes to a configuration's ring, for these buckets.
    ///
    /// # Errors
    ///
    /// If nothing is staged, or the changes do not lead to a valid ring.
    pub fn new(
        config: &ClusterConfig,
        staged: &StagedChanges,
        buckets: impl Into<BucketPlacements>,
    ) -> Result<Self, PlanError> {
        let planned = PlannedTopology::without_lists(config, staged, buckets.into())?.with_lists();
        let PlannedTopology { old, ring, .. } = &planned;
        let used = planned.buckets.placements_in_use();
        let Movement { moves, nodes, moved_ranges } = Movement::new(old, ring, used.clone());
        let digest = Self::digest_of(old, ring, &planned.dead);
        // Shares and redundancy are properties of whole nodes.
        let (old, ring) = (&*old.by_node(), &*ring.by_node());
        let ranges = u64::from(movement::ranges(old, ring).count());
        let owners = |site| used.iter().map(|id| ring.owner_count(site, *id)).max().unwrap_or(0);
        let replicas = ranges * ring.sites().map(owners).sum::<usize>() as u64;
        let mut warnings = Vec::new();
        let mut fewest_moves = 0;
        for site in ring.sites() {
            let counts = ring.replica_counts_since(old, site, &used);
            let fewest = counts.iter().map(|counts| fewest_moved_ranges(old, ring, site, *counts));
            fewest_moves += fewest.max().unwrap_or(0);
            warnings.extend(redundancy_warnings(ring, site, &used));
            for replicas in counts.iter().map(|counts| counts.after).collect::<BTreeSet<_>>() {
                warnings.extend(weight_warnings::explain_shares(&planned, ring, site, replicas));
            }
        }
        let copies = ring.sites().map(|site| largest_replica_count(ring, site, &used)).max();
        warnings.extend(shared_host_warnings(ring.members(), copies.unwrap_or(0)));
        warnings.extend(data_loss_warnings(config, &planned.dead));
        let under_replicated = ring.sites().any(|site| is_under_replicated(ring, site, &used));
        Ok(Self {
            imbalance: (imbalance(old, &used), imbalance(ring, &used)),
            moved_share: ratio(moved_ranges, replicas),
            min_moved_share: ratio(fewest_moves as u64, replicas),
            under_replicated,
            digest,
            ring: planned.ring,
            old: planned.old,
            buckets: planned.buckets,
            dead: planned.dead,
            moves,
            nodes,
            warnings,
        })
    }

    /// Returns the id of a member's first shard, which stands for its node in [`by_node`](Self::by_node).
    #[must_use]
    pub fn node_of(&self, id: MemberId) -> MemberId {
        let member = self.ring.member(id).or_else(|| self.old.member(id));
        member.map_or(id, |member| member.id_of_shard(Shard::FIRST))
    }

    /// Returns this plan for the rings [by node](Ring::by_node), to be described and never committed. A
    /// move between two shards of a node has the same `from` and `to`.
    #[must_use]
    pub fn by_node(&self) -> Self {
        let (old, ring) = (self.old.by_node().into_owned(), self.ring.by_node().into_owned());
        let nodes = Movement::new(&old, &ring, self.buckets.placements_in_use()).nodes;
        let mut plan = Self { ring, old, nodes, ..self.clone() };
        // The shards of a dead node follow its first one.
        plan.dead.dedup_by_key(|id| id.node());
        for step in &mut plan.moves {
            (step.from, step.to) = (self.node_of(step.from), self.node_of(step.to));
        }
        plan
    }

    /// Returns the [`digest`](Self::digest) of the plan that leads from `old` to `ring`.
    #[must_use]
    pub fn digest_of(old: &Ring, ring: &Ring, dead: &[MemberId]) -> String {
        let mut bytes = ring.to_bytes();
        bytes.extend(old.hash().to_le_bytes());
        for node in dead {
            bytes.extend(node.get().to_le_bytes());
        }
        let hash = murmur3::murmur3_x64_128_of_slice(&bytes, 0);
        format!("{:012x}", hash & 0xffff_ffff_ffff)
    }

    /// Returns the token ranges that move as a whole: the partitions of the ring that has more of them.
    #[must_use]
    pub fn ranges(&self) -> PartitionCount {
        movement::ranges(&self.old, &self.ring)
    }

    /// Returns the old and new owners of each of the [`ranges`](Self::ranges), for each placement in use.
    pub fn range_owners(&self) -> impl Iterator<Item = RangeOwners> {
        movement::range_owners(&self.old, &self.ring, self.buckets.placements_in_use())
    }
}

#[expect(clippy::cast_precision_loss, reason = "counts of replicas are far below 2^52")]
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

/// Returns the [imbalance](ChangePlan::imbalance) of one ring; zero without buckets.
fn imbalance(ring: &Ring, used: &BTreeSet<Placement>) -> f64 {
    let mut worst = 0.0_f64;
    for table in &ring.tables {
        let members: Vec<&Member> = ring.members_in_site(&table.site).collect();
        let weights: u64 = members.iter().map(|member| u64::from(member.weight)).sum();
        for replicas in used.iter().map(|id| ring.owner_count(&table.site, *id)) {
            let total = u64::from(ring.partitions().count()) * replicas as u64;
            for (owned, member) in table.owned_partitions(&members, replicas).iter().zip(&members) {
                worst = worst.max(ratio(*owned as u64 * weights, total * u64::from(member.weight)));
            }
        }
    }
    worst
}

/// Returns the fewest moves that give the nodes of a site as many partitions as they have in `ring`.
fn fewest_moved_ranges(old: &Ring, ring: &Ring, site: &str, counts: ReplicaCounts) -> usize {
    let (Some(before), Some(after)) =
        (old.site_preference_lists(site), ring.site_preference_lists(site))
    else {
        return movement::ranges(old, ring).count() as usize * counts.after;
    };
    let members: Vec<&Member> = ring.members_in_site(site).collect();
    let rebalance = before.rebalance(&members, ring.partitions());
    rebalance.fewest_moves(counts, &after.owned_partitions(&members, counts.after))
}

/// Returns the highest number of replicas that any bucket should have in a site.
fn largest_replica_count(ring: &Ring, site: &str, used: &BTreeSet<Placement>) -> usize {
    let counts = used.iter().flat_map(|placement| ring.replicas_per_site(*placement));
    counts.filter(|(named, _)| *named == site).map(|(_, count)| count.into()).max().unwrap_or(0)
}

fn is_under_replicated(ring: &Ring, site: &str, used: &BTreeSet<Placement>) -> bool {
    ring.members_in_site(site).count() < largest_replica_count(ring, site, used)
}

/// Warns if a site has too few nodes or zones for the replicas of a bucket.
fn redundancy_warnings(ring: &Ring, site: &str, used: &BTreeSet<Placement>) -> Vec<String> {
    let mut warnings = Vec::new();
    let count = ring.members_in_site(site).count();
    let n = largest_replica_count(ring, site, used);
    let (scope, there) = if ring.has_several_sites() {
        (format!("site {site}"), format!(" in site {site}"))
    } else {
        ("the ring".to_owned(), String::new())
    };
    if is_under_replicated(ring, site, used) {
        warnings.push(format!(
            "{scope} has fewer nodes ({count}) than a bucket has replicas ({n}): buckets are \
             under-replicated, and quorums are limited to the existing nodes"
        ));
    }
    let zones =
        ring.members_in_site(site).map(|member| &member.zone).collect::<BTreeSet<_>>().len();
    if zones > 1 && zones < n.min(count) {
        warnings.push(format!(
            "{zones} zones are fewer than {n} replicas{there}: some replicas of a key will \
             share a zone"
        ));
    }
    warnings
}

fn is_majority_dead(dead: &[MemberId], old: &Ring) -> bool {
    let members = dead.iter().filter(|node| old.member(**node).is_some());
    2 * members.count() >= old.members().len()
}

fn data_loss_warnings(config: &ClusterConfig, dead: &[MemberId]) -> Vec<String> {
    let mut warnings = Vec::new();
    let name = |node: &MemberId| config.member(*node).map_or("", |member| member.name.as_str());
    let is_node =
        |id: &&MemberId| config.member(**id).is_none_or(|member| member.shard == Shard::FIRST);
    let names: Vec<&str> = dead.iter().filter(is_node).map(name).collect();
    for name in &names {
        warnings.push(format!(
            "data that only {name} holds is lost: writes that only this node acknowledged, and \
             writes that the other replicas have since lost"
        ));
    }
    if is_majority_dead(dead, &config.ring) {
        warnings.push(format!(
            "a majority of the members is being removed as dead: this needs commit --force. Stop \
             {} first, and keep them stopped. If they are only behind a network partition, both \
             sides continue as separate clusters: every lock can have two holders, and writes \
             that the other side acknowledges are lost unless its nodes join again",
            names.join(", ")
        ));
    }
    warnings
}
