//! The preference lists of one site. They depend only on that site's members, so a membership change in one
//! site moves no data in other sites.

use std::collections::BTreeMap;

use crate::{
    ids::NodeId,
    member::Member,
    partition::{Partition, PartitionCount},
    partition_assignment::{self, PreferenceLists, WeightedNode},
};

/// The preference list of every partition, within one site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SitePreferenceLists {
    pub(crate) site: String,
    /// The lists of all partitions, concatenated; each has `length` nodes.
    pub(crate) lists: Vec<NodeId>,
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

    /// Adapts the lists from the members `before` to new `members`, with as few moves as balance and zones
    /// allow. `replacements` maps a member to the one that takes over its positions.
    pub(crate) fn rebalanced_for_members(
        &self,
        before: &[&Member],
        members: &[&Member],
        replacements: &BTreeMap<NodeId, NodeId>,
        replicas_max: u8,
    ) -> Self {
        let length = list_length(members.len(), replicas_max);
        let position = |id: &NodeId| {
            let id = replacements.get(id).unwrap_or(id);
            members.binary_search_by_key(id, |member| member.id).ok()
        };
        let old = self.lists.chunks(self.length);
        let old: Vec<Vec<Option<usize>>> =
            old.map(|list| list.iter().map(position).collect()).collect();
        let is_unchanged = |old: &&Member| {
            position(&old.id)
                .is_some_and(|at| members[at].zone == old.zone && members[at].weight == old.weight)
        };
        let lists = if members.len() == before.len() && before.iter().all(is_unchanged) {
            // Zones and weights are unchanged, so skip rebalancing: only the replicas of replaced
            // members move.
            let list = |list: Vec<Option<usize>>| list.into_iter().flatten().collect();
            Vec::into_iter(old).map(list).collect()
        } else {
            partition_assignment::reassign_with_fewest_moves(&weighted_nodes(members), old, length)
        };
        Self::from_lists(members, &lists, length)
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
        let lists: Vec<NodeId> = if after == 2 * before {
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
    pub(crate) fn preference_list(&self, partition: Partition, count: u8) -> &[NodeId] {
        let start = partition.0 as usize * self.length;
        &self.lists[start..start + self.length.min(count.into())]
    }

    /// Iterates over the nodes of all preference lists, starting at `partition` and wrapping around.
    pub(crate) fn walk_nodes_from_partition(
        &self,
        partition: Partition,
    ) -> impl Iterator<Item = NodeId> + '_ {
        let (before, after) = self.lists.split_at(partition.0 as usize * self.length);
        after.iter().chain(before).copied()
    }
}

/// Returns the length of the preference lists in a site with this number of members.
pub(crate) fn list_length(members: usize, replicas_max: u8) -> usize {
    members.min(usize::from(replicas_max.max(1)))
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
