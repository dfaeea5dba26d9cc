//! Works out which replicas a change moves, by comparing the owners of every placement in both rings.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    ids::MemberId,
    partition::{Partition, PartitionCount},
    placement::Placement,
    ring::{Owners, Ring},
    token::Token,
};

/// A partition from which a node receives data, in one or more buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaMove {
    /// The partition's number in the new ring.
    pub partition: Partition,
    /// The node that loses the replica. If the partition only gains a replica, this is an old owner.
    pub from: MemberId,
    /// The new owner.
    pub to: MemberId,
}

/// The effect of a change on one node. A partition counts once, however many of its buckets are concerned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodePartitions {
    /// The partitions of the old ring that the node owns.
    pub before: u64,
    /// The partitions of the new ring that the node owns.
    pub after: u64,
    /// The partitions of the new ring from which the node receives data.
    pub gained: u64,
    /// The partitions of the old ring from which the node deletes data.
    pub lost: u64,
}

/// The owners of one token range in the buckets of one placement, before and after a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeOwners {
    /// The range, as a partition of the ring that has more partitions.
    pub range: Partition,
    /// The partition of the new ring that contains the range.
    pub partition: Partition,
    /// The placement of the buckets.
    pub placement: Placement,
    /// The owners in the old ring.
    pub before: Owners,
    /// The owners in the new ring.
    pub after: Owners,
}

impl RangeOwners {
    /// Returns the owners that must receive the range.
    pub fn gaining(&self) -> impl Iterator<Item = MemberId> {
        self.after.iter().copied().filter(|node| !self.before.contains(node))
    }

    /// Returns the old owners that delete the range after the change.
    pub fn losing(&self) -> impl Iterator<Item = MemberId> {
        self.before.iter().copied().filter(|node| !self.after.contains(node))
    }
}

/// Returns the partitions of the ring that has more of them. Each lies within one partition of both rings.
pub(super) fn ranges(old: &Ring, new: &Ring) -> PartitionCount {
    std::cmp::max_by_key(old.partitions(), new.partitions(), |all| all.count())
}

/// Returns the owners of each range and placement, in order of range.
pub(super) fn range_owners<'a>(
    old: &'a Ring,
    new: &'a Ring,
    used: BTreeSet<Placement>,
) -> impl Iterator<Item = RangeOwners> + 'a {
    let all = ranges(old, new);
    let used = Vec::from_iter(used);
    (0..all.count() as usize * used.len()).zip(0_u32..).map(move |(at, number)| {
        let placement = used[at % used.len()];
        let range = Partition(number / u32::try_from(used.len()).expect("ids have one byte"));
        let token = first_token(all, range);
        RangeOwners {
            range,
            partition: new.partitions().partition_of_token(token),
            placement,
            before: old.owners(token, placement),
            after: new.owners(token, placement),
        }
    })
}

fn first_token(all: PartitionCount, range: Partition) -> Token {
    Token::new(*all.token_range(range).start())
}

/// Counts distinct partitions, which arrive in ascending order.
#[derive(Clone, Copy, Default)]
struct DistinctCount {
    count: u64,
    last: Option<Partition>,
}

impl DistinctCount {
    /// Returns true if the partition is new.
    fn add(&mut self, partition: Partition) -> bool {
        let is_new = self.last.replace(partition) != Some(partition);
        self.count += u64::from(is_new);
        is_new
    }
}

#[derive(Default)]
struct NodeCounts {
    before: DistinctCount,
    after: DistinctCount,
    gained: DistinctCount,
    lost: DistinctCount,
    gained_ranges: DistinctCount,
}

/// The replicas that a change moves.
pub(super) struct Movement {
    pub(super) moves: Vec<ReplicaMove>,
    pub(super) nodes: BTreeMap<MemberId, NodePartitions>,
    /// The number of moves in [`ranges`]. It exceeds the length of `moves` only if partitions are merged.
    pub(super) moved_ranges: u64,
}

impl Movement {
    pub(super) fn new(old: &Ring, new: &Ring, used: BTreeSet<Placement>) -> Self {
        let members = old.members().iter().chain(new.members());
        let mut nodes: BTreeMap<MemberId, NodeCounts> =
            members.map(|member| (member.id, NodeCounts::default())).collect();
        let site =
            |node: MemberId| new.member(node).or_else(|| old.member(node)).map(|it| &it.site);
        let mut moves = Vec::new();
        for owners in range_owners(old, new, used) {
            let partition = owners.partition;
            let token = first_token(ranges(old, new), owners.range);
            let old_partition = old.partitions().partition_of_token(token);
            for node in &owners.before {
                nodes.entry(*node).or_default().before.add(old_partition);
            }
            for node in &owners.after {
                nodes.entry(*node).or_default().after.add(partition);
            }
            let mut losing: Owners = owners.losing().collect();
            for node in &losing {
                nodes.entry(*node).or_default().lost.add(old_partition);
            }
            for to in owners.gaining() {
                // A site without previous replicas receives its data from another site.
                let sources = losing.iter().chain(&owners.before).copied();
                // A node that keeps the replica in another shard passes it on to that shard.
                let from = sources.min_by_key(|from| {
                    let keeps = owners.after.iter().any(|owner| owner.shares_node_with(*from));
                    (!from.shares_node_with(to), site(*from) != site(to), keeps)
                });
                losing.retain(|node| Some(*node) != from);
                let counts = nodes.entry(to).or_default();
                counts.gained_ranges.add(owners.range);
                if counts.gained.add(partition) {
                    moves.extend(from.map(|from| ReplicaMove { partition, from, to }));
                }
            }
        }
        let totals = |counts: &NodeCounts| NodePartitions {
            before: counts.before.count,
            after: counts.after.count,
            gained: counts.gained.count,
            lost: counts.lost.count,
        };
        Self {
            moves,
            moved_ranges: nodes.values().map(|counts| counts.gained_ranges.count).sum(),
            nodes: nodes.iter().map(|(node, counts)| (*node, totals(counts))).collect(),
        }
    }
}
