//! The ring as JSON, its staged changes, and the progress of a change.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{ClusterConfig, MemberId, Partition, Phase, Placement, Ring, SiteCounts, Token};
use quorate_wire::{RingPlan, RingStatus, TransferRow};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::health::ring_change_stall_reasons;

/// The response to `ring show`: the replicas of every partition.
#[derive(Debug, Serialize, JsonSchema)]
pub struct RingView<'a> {
    /// The ring's epoch, which rises with every step of a change.
    pub epoch: u64,
    /// The phase of the current ring change.
    #[schemars(with = "String")]
    pub state: Phase,
    /// All partitions, in order.
    pub partitions: Vec<ReplicasView>,
    nodes: Vec<MemberView<'a>>,
    /// The site of buckets that have an `n` but no placement. Absent if there is only one site.
    #[serde(skip_serializing_if = "Option::is_none")]
    home: Option<&'a str>,
    /// The replicas in each site, by the name of the placement.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, Value>")]
    pub placements: BTreeMap<&'a str, &'a SiteCounts>,
}

/// One partition with its preference list.
#[derive(Debug, Serialize, JsonSchema)]
pub struct ReplicasView {
    /// The partition's number.
    pub partition: u32,
    /// The names of the nodes, site by site, and in each in order of preference.
    pub replicas: Vec<String>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct MemberView<'a> {
    name: &'a str,
    address: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    site: Option<&'a str>,
    zone: &'a str,
    weight: u32,
}

impl<'a> RingView<'a> {
    /// Creates the view of all partitions and members of `ring`.
    pub fn new(ring: &'a Ring, state: Phase) -> Self {
        let partitions = (0..ring.partitions().count()).map(|partition| ReplicasView {
            partition,
            replicas: owner_names(ring, Partition(partition), Placement::ALL_REPLICAS),
        });
        let nodes = ring.members().iter().map(|member| MemberView {
            name: &member.name,
            address: &member.address,
            site: ring.has_several_sites().then_some(&member.site),
            zone: &member.zone,
            weight: member.weight,
        });
        let named = ring.placement_rules().values().filter(|rule| !rule.name.is_empty());
        Self {
            placements: named.map(|rule| (rule.name.as_str(), &rule.counts)).collect(),
            epoch: ring.epoch().get(),
            state,
            partitions: partitions.collect(),
            nodes: nodes.collect(),
            home: ring.has_several_sites().then(|| ring.default_bucket_site()),
        }
    }
}

/// One partition, or the partition of one key, with its owners and the fallbacks.
#[derive(Debug, Serialize, JsonSchema)]
pub struct PartitionView {
    /// The partition's number.
    pub partition: u32,
    /// The names of the owners, in order of preference.
    pub replicas: Vec<String>,
    /// The names of the nodes that keep hints for owners that are down, in order of preference.
    pub fallbacks: Vec<String>,
    /// The key's token (its position on the ring), if the view was made for a key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

impl PartitionView {
    /// Creates the view of one partition.
    pub fn new(ring: &Ring, partition: Partition, placement: Placement) -> Self {
        let fallbacks = ring.fallbacks(partition, placement);
        Self {
            partition: partition.0,
            replicas: owner_names(ring, partition, placement),
            fallbacks: fallbacks.map(|node| node_name(ring, node)).collect(),
            token: None,
        }
    }

    /// Creates the view of the partition that contains `token`.
    pub fn for_partition_of_token(ring: &Ring, token: Token, placement: Placement) -> Self {
        Self {
            token: Some(token.to_string()),
            ..Self::new(ring, ring.partitions().partition_of_token(token), placement)
        }
    }
}

fn owner_names(ring: &Ring, partition: Partition, placement: Placement) -> Vec<String> {
    let owners = ring.partition_owners(partition, placement);
    owners.iter().map(|node| node_name(ring, *node)).collect()
}

fn node_name(ring: &Ring, node: MemberId) -> String {
    ring.member(node).map_or_else(|| node.to_string(), |member| member.name.clone())
}

/// A partition whose owners change, with the nodes that lose it and the nodes that receive it.
#[derive(Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct MovingView {
    partition: u32,
    from: Vec<String>,
    to: Vec<String>,
}

/// Returns the partitions whose owners differ between the two rings of a change, or nothing if no
/// change is running. Partitions are numbered as in the ring that serves reads.
pub fn moving_partitions(config: &ClusterConfig, placements: &[Placement]) -> Vec<MovingView> {
    let Some(other) = config.write_only_ring() else {
        return Vec::new();
    };
    let reading = config.ring_for_reads();
    let name = |node: &MemberId| {
        let member = config.member(*node);
        member.map_or_else(|| node.to_string(), |member| member.node_name().to_owned())
    };
    let count = reading.partitions().count();
    let differing = (0..count).filter_map(|partition| {
        let mut from = BTreeSet::new();
        let mut to = BTreeSet::new();
        for placement in placements {
            let here = owners_of_token_range(&reading, partition, count, *placement);
            let there = owners_of_token_range(&other, partition, count, *placement);
            from.extend(here.difference(&there).map(name));
            to.extend(there.difference(&here).map(name));
        }
        if config.phase == Phase::Switched {
            std::mem::swap(&mut from, &mut to);
        }
        (!from.is_empty() || !to.is_empty()).then(|| MovingView {
            partition,
            from: from.into_iter().collect(),
            to: to.into_iter().collect(),
        })
    });
    differing.collect()
}

/// Divides the token space into `count` partitions, and returns the nodes that own any part of
/// partition number `partition` in `ring`. `ring` itself may have a different number of partitions.
fn owners_of_token_range(
    ring: &Ring,
    partition: u32,
    count: u32,
    placement: Placement,
) -> BTreeSet<MemberId> {
    let own = u64::from(ring.partitions().count());
    let at = u64::from(partition);
    let count = u64::from(count);
    let covered = at * own / count..=((at + 1) * own - 1) / count;
    let lists = covered.map(|part| {
        let part = Partition(u32::try_from(part).expect("below the number of partitions"));
        ring.partition_owners(part, placement)
    });
    lists.flatten().collect()
}

/// The response to `ring plan`: the effects and the cost of the staged changes.
#[derive(Debug, Serialize, JsonSchema)]
pub struct PlanView<'a> {
    epoch: u64,
    staged: &'a [String],
    digest: &'a str,
    partitions: u32,
    moves: Vec<PlanMoveView<'a>>,
    /// The estimated size of all moves, before compression; null if unknown.
    bytes: Option<u64>,
    nodes: Vec<PlanNodeView<'a>>,
    balance_before: f64,
    balance_after: f64,
    moved_share: f64,
    minimum_share: f64,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    quorums: &'a [String],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    site_losses: &'a [String],
    warnings: &'a [String],
    commit: &'a str,
}

/// A partition from which a node receives data.
#[derive(Debug, Serialize, JsonSchema)]
struct PlanMoveView<'a> {
    partition: u32,
    /// The node that loses the replica. If the partition only gains a replica, a node that has a copy.
    from: &'a str,
    to: &'a str,
    /// The estimated size; null if unknown.
    bytes: Option<u64>,
}

/// A node's weight, partitions and bytes. A weight is null outside the ring, and a size if it is unknown.
#[derive(Debug, Serialize, JsonSchema)]
struct PlanNodeView<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    site: &'a str,
    zone: &'a str,
    weight_before: Option<u32>,
    weight_after: Option<u32>,
    before: u64,
    after: u64,
    #[serde(rename = "in")]
    moves_in: u32,
    #[serde(rename = "out")]
    moves_out: u32,
    bytes_before: Option<u64>,
    bytes_after: Option<u64>,
    bytes_in: Option<u64>,
}

impl<'a> PlanView<'a> {
    /// Creates the view, with shares and balances as fractions.
    pub fn new(plan: &'a RingPlan) -> Self {
        let nodes = plan.nodes.iter().map(|node| PlanNodeView {
            name: &node.name,
            site: &node.site,
            zone: &node.zone,
            weight_before: node.weight_before,
            weight_after: node.weight_after,
            before: node.before,
            after: node.after,
            moves_in: node.moves_in,
            moves_out: node.moves_out,
            bytes_before: node.bytes_before,
            bytes_after: node.bytes_after,
            bytes_in: node.bytes_in,
        });
        let moves = plan.moves.iter().map(|step| PlanMoveView {
            partition: step.partition,
            from: &step.from,
            to: &step.to,
            bytes: plan.bytes.map(|_| step.bytes),
        });
        Self {
            epoch: plan.epoch,
            staged: &plan.staged,
            digest: &plan.digest,
            partitions: plan.partitions,
            moves: moves.collect(),
            bytes: plan.bytes,
            nodes: nodes.collect(),
            balance_before: ppm_to_fraction(plan.balance_before_ppm),
            balance_after: ppm_to_fraction(plan.balance_after_ppm),
            moved_share: ppm_to_fraction(plan.moved_share_ppm),
            minimum_share: ppm_to_fraction(plan.minimum_share_ppm),
            quorums: &plan.quorums,
            site_losses: &plan.site_losses,
            warnings: &plan.warnings,
            commit: &plan.commit,
        }
    }
}

/// Converts millionths to a fraction.
#[expect(clippy::cast_precision_loss, reason = "millionths are small numbers")]
pub fn ppm_to_fraction(ppm: u64) -> f64 {
    ppm as f64 / 1e6
}

/// The response to `ring transfers`: the progress of each member.
#[derive(Debug, Serialize, JsonSchema)]
pub struct TransfersView<'a> {
    epoch: u64,
    #[schemars(with = "String")]
    state: Phase,
    note: &'a str,
    transfers: &'a [TransferRow],
    /// The faults that the change is waiting on, each with its remedy.
    stalls: Vec<String>,
}

impl<'a> TransfersView<'a> {
    /// Creates the view of the transfers in a ring response.
    pub fn new(status: &'a RingStatus) -> Self {
        Self {
            epoch: status.epoch,
            state: status.state,
            note: &status.note,
            transfers: &status.transfers,
            stalls: ring_change_stall_reasons(status),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_ring::{Member, NodeUuid, PartitionCount};

    use super::*;

    fn ring(names: &[&str], partitions: u32) -> Ring {
        let members = names.iter().map(|name| Member::new(name, "127.0.0.1:1", "z", 1).unwrap());
        let partitions = PartitionCount::new(partitions).unwrap();
        Ring::initial(members.collect(), partitions, 1, 1).unwrap()
    }

    #[test]
    fn partitions_are_listed_as_moving_until_ring_change_completes() {
        let uuid = |_| NodeUuid::new(1);
        let stable = ClusterConfig::initial(ring(&["n1"], 64));
        assert!(moving_partitions(&stable, &[Placement::new(1)]).is_empty());
        let under_way =
            stable.begin_ring_change(ring(&["n2"], 64), Vec::new(), String::new(), uuid);
        let before = moving_partitions(&under_way, &[Placement::new(1)]);
        assert_eq!(before.len(), 64);
        assert_eq!(
            before[0],
            MovingView { partition: 0, from: vec!["n1".to_owned()], to: vec!["n2".to_owned()] }
        );
        let switched = under_way.switch_reads_to_new_ring(uuid);
        assert_eq!(moving_partitions(&switched, &[Placement::new(1)]), before);
        assert!(
            moving_partitions(&switched.complete_ring_change(uuid), &[Placement::new(1)])
                .is_empty()
        );
    }

    #[test]
    fn overlapping_owners_handles_different_partition_counts() {
        let coarse = ring(&["n1", "n2"], 64);
        let fine = ring(&["n1", "n2"], 128);
        for partition in 0..64 {
            let halves = [2 * partition, 2 * partition + 1];
            let both =
                halves.map(|half| owners_of_token_range(&fine, half, 128, Placement::new(1)));
            let both: BTreeSet<MemberId> = both.into_iter().flatten().collect();
            assert_eq!(owners_of_token_range(&fine, partition, 64, Placement::new(1)), both);
            assert_eq!(
                owners_of_token_range(&coarse, 2 * partition + 1, 128, Placement::new(1)),
                owners_of_token_range(&coarse, partition, 64, Placement::new(1))
            );
        }
    }
}
