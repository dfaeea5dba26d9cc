//! The preference lists of one site. They depend only on that site's members, so a membership change in one
//! site moves no data in other sites.
//!
//! The lists are computed for whole nodes, separately for the partitions of each shard. Otherwise a joining
//! node would mostly fill one of its shards.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    fair_shares::{FairShare, fair_shares},
    ids::MemberId,
    member::Member,
    partition::{Partition, PartitionCount},
    partition_assignment::{self, PreferenceLists, WeightedNode},
    rebalance::{Rebalance, ReplicaCounts},
    shard::{Shard, ShardCount},
};

/// When a change rebalances a site. Replacing a node with one of the same zone and weight does not
/// count as a change of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Balancing {
    /// If nodes, zones or weights change.
    IfNodesChange,
    /// Also if a node's share of some bucket is beyond the tolerance.
    IfUnbalanced,
    Always,
}

/// A change of one site, for the partitions of one shard. Its members are whole nodes.
pub(crate) struct SiteChange<'a> {
    /// The members before and after the change, ordered by id.
    pub(crate) before: Vec<&'a Member>,
    pub(crate) after: Vec<&'a Member>,
    /// Maps a member to the one that takes over its positions.
    pub(crate) replacements: &'a BTreeMap<MemberId, MemberId>,
    pub(crate) partitions: PartitionCount,
    pub(crate) replicas_max: u8,
    /// The replica counts of the buckets that the site stores after the change.
    pub(crate) used: BTreeSet<ReplicaCounts>,
    pub(crate) balancing: Balancing,
}

/// The preference list of every partition, within one site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SitePreferenceLists {
    pub(crate) site: String,
    /// The lists of all partitions, concatenated; each has `length` nodes.
    pub(crate) lists: Vec<MemberId>,
    pub(crate) length: usize,
}

impl SitePreferenceLists {
    /// Computes the lists for the members of a new site.
    pub(crate) fn initial(
        members: &[&Member],
        partitions: PartitionCount,
        replicas_max: u8,
    ) -> Self {
        let length = list_length(members.len(), replicas_max);
        let lists = partition_assignment::initial_assignment(
            &weighted_nodes(members),
            partitions.count() as usize,
            length,
        );
        Self::from_lists(members, &lists, length)
    }

    /// Returns a site without any lists yet, for a ring that is being planned.
    pub(crate) fn unassigned(members: &[&Member], replicas_max: u8) -> Self {
        Self::from_lists(members, &Vec::new(), list_length(members.len(), replicas_max))
    }

    /// Returns the lists after a change.
    pub(crate) fn after_change(&self, change: &SiteChange<'_>) -> Self {
        let SiteChange { before, after: members, replacements, partitions, .. } = change;
        let length = list_length(members.len(), change.replicas_max);
        let is_unchanged = |old: &&Member| {
            index_of(members, replacements, old.id)
                .is_some_and(|at| members[at].zone == old.zone && members[at].weight == old.weight)
        };
        if members.len() == before.len() && before.iter().all(is_unchanged) {
            let resized = self.with_partition_count(*partitions).expect("the count was checked");
            let old = resized.lists_as_indices(members, replacements);
            let lists = old.iter().map(|list| list.iter().flatten().copied().collect());
            let kept = Self::from_lists(members, &lists.collect(), length);
            let is_balanced = |counts: &ReplicaCounts| {
                let mut shares = kept.shares(members, counts.after);
                shares.all(|(share, owned)| share.tolerated().contains(&owned))
            };
            match change.balancing {
                Balancing::IfNodesChange => return kept,
                Balancing::IfUnbalanced if change.used.iter().all(is_balanced) => return kept,
                Balancing::IfUnbalanced | Balancing::Always => {}
            }
        }
        let lists = self.rebalance(members, *partitions).new_lists(length, &change.used);
        Self::from_lists(members, &lists, length)
    }

    /// Returns the problem of adapting these lists to other members and partitions. A replacement counts as a
    /// joining node here, because it holds no data yet.
    pub(crate) fn rebalance(&self, members: &[&Member], partitions: PartitionCount) -> Rebalance {
        Rebalance {
            nodes: weighted_nodes(members),
            partitions: partitions.count() as usize,
            old: self.lists_as_indices(members, &BTreeMap::new()),
        }
    }

    /// Returns the lists as indices of `members`, with `None` for the nodes that are not among them.
    fn lists_as_indices(
        &self,
        members: &[&Member],
        replacements: &BTreeMap<MemberId, MemberId>,
    ) -> Vec<Vec<Option<usize>>> {
        let index = |id: &MemberId| index_of(members, replacements, *id);
        self.lists.chunks(self.length).map(|list| list.iter().map(index).collect()).collect()
    }

    /// Returns how many partitions each of the `members` owns in a bucket with this number of replicas.
    pub(crate) fn owned_partitions(&self, members: &[&Member], replicas: usize) -> Vec<usize> {
        let mut owned = vec![0; members.len()];
        for id in self.lists.chunks(self.length).flat_map(|list| list.iter().take(replicas)) {
            if let Ok(at) = members.binary_search_by_key(id, |member| member.id) {
                owned[at] += 1;
            }
        }
        owned
    }

    /// Returns the fair share of each of the site's `members`, with the number of partitions that it owns.
    pub(crate) fn shares(
        &self,
        members: &[&Member],
        replicas: usize,
    ) -> impl Iterator<Item = (FairShare, usize)> + use<> {
        let fair = fair_shares(&weighted_nodes(members), self.lists.len() / self.length, replicas);
        fair.into_iter().zip(self.owned_partitions(members, replicas))
    }

    fn from_lists(members: &[&Member], lists: &PreferenceLists, length: usize) -> Self {
        Self {
            site: members[0].site.clone(),
            lists: lists.iter().flatten().map(|at| members[*at].id).collect(),
            length,
        }
    }

    /// Returns these lists for twice, half or as many partitions, or `None` for other numbers. Two
    /// partitions that are merged get the owners of the first.
    pub(crate) fn with_partition_count(&self, partitions: PartitionCount) -> Option<Self> {
        let lists = self.lists.chunks(self.length);
        let before = lists.len();
        let after = partitions.count() as usize;
        let lists: Vec<MemberId> = if after == 2 * before {
            lists.flat_map(|list| [list, list].concat()).collect()
        } else if before == 2 * after {
            lists.step_by(2).flatten().copied().collect()
        } else if before == after {
            self.lists.clone()
        } else {
            return None;
        };
        Some(Self { lists, ..self.clone() })
    }

    /// Returns the first `count` nodes of a partition's list, or all if it is shorter.
    pub(crate) fn preference_list(&self, partition: Partition, count: u8) -> &[MemberId] {
        let start = partition.0 as usize * self.length;
        &self.lists[start..start + self.length.min(count.into())]
    }

    /// Iterates over the preference lists of a partition's shard, starting at `partition` and wrapping
    /// around.
    pub(crate) fn walk_nodes_from_partition(
        &self,
        partition: Partition,
        shards: ShardCount,
    ) -> impl Iterator<Item = MemberId> + '_ {
        let per_shard = self.entries_per_shard(shards);
        let start = partition.0 as usize * self.length;
        let first = start - start % per_shard;
        self.lists[start..first + per_shard].iter().chain(&self.lists[first..start]).copied()
    }

    fn entries_per_shard(&self, shards: ShardCount) -> usize {
        self.lists.len() / usize::from(shards.get())
    }

    /// Returns the lists of one shard's partitions.
    pub(crate) fn part_for_shard(&self, shard: Shard, shards: ShardCount) -> Self {
        let per_shard = self.entries_per_shard(shards);
        let lists = self.lists[usize::from(shard.get()) * per_shard..][..per_shard].to_vec();
        Self { site: self.site.clone(), lists, length: self.length }
    }

    /// Concatenates the lists of whole nodes that `part` computes for each shard, and makes them name it.
    pub(crate) fn from_parts(shards: ShardCount, part: impl Fn(Shard) -> Self) -> Self {
        let mut all = part(Shard::FIRST);
        all.lists.extend(shards.iter().skip(1).flat_map(|shard| part(shard).lists));
        all.toggle_shards(shards)
    }

    /// Turns lists of whole nodes into lists of the shards that hold each partition, and back.
    pub(crate) fn toggle_shards(mut self, shards: ShardCount) -> Self {
        let per_shard = self.entries_per_shard(shards);
        for (part, shard) in self.lists.chunks_mut(per_shard).zip(shards.iter()) {
            for id in part {
                *id = id.toggle_shard(shard);
            }
        }
        self
    }
}

/// Returns the length of the preference lists in a site with this number of nodes.
pub(crate) fn list_length(nodes: usize, replicas_max: u8) -> usize {
    nodes.min(usize::from(replicas_max.max(1)))
}

/// Returns the position in `members` of a node, or of its replacement.
fn index_of(
    members: &[&Member],
    replacements: &BTreeMap<MemberId, MemberId>,
    id: MemberId,
) -> Option<usize> {
    let id = replacements.get(&id).unwrap_or(&id);
    members.binary_search_by_key(id, |member| member.id).ok()
}

fn weighted_nodes(members: &[&Member]) -> Vec<WeightedNode> {
    let mut zones: Vec<&str> = members.iter().map(|member| member.zone.as_str()).collect();
    zones.sort_unstable();
    zones.dedup();
    let candidate = |member: &&Member| WeightedNode {
        zone: zones.binary_search(&member.zone.as_str()).expect("collected from the same members"),
        weight: u64::from(member.weight),
    };
    members.iter().map(candidate).collect()
}

/// Groups the members by site, preserving their order.
pub(crate) fn members_by_site(members: &[Member]) -> BTreeMap<&str, Vec<&Member>> {
    let mut sites: BTreeMap<&str, Vec<&Member>> = BTreeMap::new();
    for member in members {
        sites.entry(&member.site).or_default().push(member);
    }
    sites
}
