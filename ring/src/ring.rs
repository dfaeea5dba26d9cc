//! The ring: members, and an ordered preference list for every partition.
//!
//! A ring is immutable. Its successor has the next epoch and contains its hash. Nodes that compute
//! a ring from the same arguments get the same bytes.
//!
//! Not decided here: which ring is in force, how nodes agree on the next one, and how data moves.

use std::collections::BTreeMap;

use crate::{
    assign::{self, Lists, WeightedNode},
    ids::{NodeId, RingEpoch},
    member::Member,
    partition::{Partition, Partitions},
    placement::Placement,
    token::Token,
};

/// Most members of a ring.
pub const MEMBERS_MAX: usize = 1_000;

/// Why a ring cannot be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    /// No members.
    #[error("a ring needs at least one member")]
    Empty,
    /// Too many members.
    #[error("a ring has at most {MEMBERS_MAX} members, not {0}")]
    TooMany(usize),
    /// Two members with the same id: one name twice, or two names whose hashes collide.
    #[error("two members cannot be told apart: {0:?} and {1:?}")]
    SameId(String, String),
}

/// The owners of all partitions during one epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    pub(crate) epoch: RingEpoch,
    pub(crate) seed: u32,
    pub(crate) partitions: Partitions,
    pub(crate) replicas_max: u8,
    /// Hash of the previous ring; zero for the first.
    pub(crate) previous: u128,
    /// The members, ordered by id.
    pub(crate) members: Vec<Member>,
    /// The preference lists of all partitions, concatenated; each has `length` nodes.
    pub(crate) lists: Vec<NodeId>,
    pub(crate) length: usize,
}

impl Ring {
    /// The first ring of a cluster. Preference lists have `replicas_max` nodes, or all if there are
    /// fewer.
    ///
    /// # Errors
    ///
    /// If there are no members, too many, or two with the same id.
    pub fn founding(
        members: Vec<Member>,
        partitions: Partitions,
        seed: u32,
        replicas_max: u8,
    ) -> Result<Self, RingError> {
        let members = sorted(members)?;
        let length = members.len().min(usize::from(replicas_max.max(1)));
        let nodes = candidates(&members);
        let lists = assign::found(&nodes, partitions.count() as usize, length);
        Ok(Self {
            epoch: RingEpoch::FIRST,
            seed,
            partitions,
            replicas_max,
            previous: 0,
            lists: flatten(&members, &lists),
            members,
            length,
        })
    }

    /// The next ring, for new members, with as few moves as balance and zones allow.
    ///
    /// # Errors
    ///
    /// If there are no members, too many, or two with the same id.
    pub fn successor(&self, members: Vec<Member>) -> Result<Self, RingError> {
        self.successor_with(members, &BTreeMap::new())
    }

    /// Returns the next ring like [`successor`](Self::successor), but some new members take over
    /// the list positions of old members. `fallbacks` maps each replaced member to its replacement.
    pub(crate) fn successor_with(
        &self,
        members: Vec<Member>,
        fallbacks: &BTreeMap<NodeId, NodeId>,
    ) -> Result<Self, RingError> {
        let members = sorted(members)?;
        let length = members.len().min(usize::from(self.replicas_max.max(1)));
        let index: BTreeMap<NodeId, usize> = members
            .iter()
            .enumerate()
            .map(|(at, member)| (member.id, at))
            .collect();
        let place = |id: &NodeId| index.get(fallbacks.get(id).unwrap_or(id)).copied();
        let old = self.lists.chunks(self.length);
        let old: Vec<Vec<Option<usize>>> =
            old.map(|list| list.iter().map(place).collect()).collect();
        let nodes = candidates(&members);
        let lists = if self.places_stay(&members, fallbacks) {
            // Zones and weights are unchanged, so skip rebalancing: only the replicas of replaced
            // members move.
            let list = |list: Vec<Option<usize>>| list.into_iter().flatten().collect();
            Vec::into_iter(old).map(list).collect()
        } else {
            assign::adapt(&nodes, old, length)
        };
        Ok(Self {
            epoch: RingEpoch::new(self.epoch.get() + 1),
            seed: self.seed,
            partitions: self.partitions,
            replicas_max: self.replicas_max,
            previous: self.hash(),
            lists: flatten(&members, &lists),
            members,
            length,
        })
    }

    /// True if every member, or its replacement, keeps the same zone and weight.
    fn places_stay(&self, members: &[Member], fallbacks: &BTreeMap<NodeId, NodeId>) -> bool {
        let same = |old: &Member| {
            let id = fallbacks.get(&old.id).unwrap_or(&old.id);
            let found = members.iter().find(|member| member.id == *id);
            found.is_some_and(|new| new.zone == old.zone && new.weight == old.weight)
        };
        members.len() == self.members.len() && self.members.iter().all(same)
    }

    /// Returns this ring with twice or half as many partitions, or None for other numbers. Two
    /// partitions that are merged get the owners of the first.
    pub(crate) fn resized(&self, partitions: Partitions) -> Option<Self> {
        let (before, after) = (self.partitions.count(), partitions.count());
        let lists = self.lists.chunks(self.length);
        let lists: Vec<NodeId> = if after == 2 * before {
            lists.flat_map(|list| [list, list].concat()).collect()
        } else if before == 2 * after {
            lists.step_by(2).flatten().copied().collect()
        } else if before == after {
            self.lists.clone()
        } else {
            return None;
        };
        Some(Self {
            partitions,
            lists,
            ..self.clone()
        })
    }

    /// Returns a copy of this ring with another epoch.
    #[must_use]
    pub fn at_epoch(&self, epoch: RingEpoch) -> Self {
        Self {
            epoch,
            ..self.clone()
        }
    }

    /// Returns a copy of this ring with the addresses that `place` gives. A member for which it
    /// returns `None` keeps its address.
    #[must_use]
    pub fn relocated<'a>(&self, place: impl Fn(NodeId) -> Option<&'a str>) -> Self {
        let mut ring = self.clone();
        for member in &mut ring.members {
            if let Some(address) = place(member.id) {
                address.clone_into(&mut member.address);
            }
        }
        ring
    }

    /// The epoch of this ring.
    #[must_use]
    pub const fn epoch(&self) -> RingEpoch {
        self.epoch
    }

    /// The seed of the cluster's token hash.
    #[must_use]
    pub const fn seed(&self) -> u32 {
        self.seed
    }

    /// The number of partitions.
    #[must_use]
    pub const fn partitions(&self) -> Partitions {
        self.partitions
    }

    /// Returns the maximum number of replicas of a key with the present members.
    #[must_use]
    pub fn replicas_max(&self) -> u8 {
        u8::try_from(self.length).unwrap_or(u8::MAX)
    }

    /// Returns the maximum number of replicas of a key, however many members join.
    #[must_use]
    pub const fn replicas_limit(&self) -> u8 {
        self.replicas_max
    }

    /// All members, ordered by id.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The member with this id.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        let at = self
            .members
            .binary_search_by_key(&id, |member| member.id)
            .ok()?;
        Some(&self.members[at])
    }

    /// Returns the nodes that own a token, in order of preference.
    #[must_use]
    pub fn owners(&self, token: Token, placement: Placement) -> &[NodeId] {
        self.partition_owners(self.partitions.of(token), placement)
    }

    /// Returns the nodes that own a partition, in order of preference. A ring with fewer members
    /// than the placement has replicas returns all its members.
    ///
    /// # Panics
    ///
    /// If the partition does not exist.
    #[must_use]
    pub fn partition_owners(&self, partition: Partition, placement: Placement) -> &[NodeId] {
        let start = partition.0 as usize * self.length;
        &self.lists[start..start + self.length.min(placement.replicas().into())]
    }

    /// Returns the members that may stand in for the owners of a partition, in order of preference:
    /// the rest of its preference list, then the other members as they follow along the ring.
    pub fn fallbacks(
        &self,
        partition: Partition,
        placement: Placement,
    ) -> impl Iterator<Item = NodeId> + '_ {
        let mut seen = self.partition_owners(partition, placement).to_vec();
        // Stop after the last member, or the iterator would scan all remaining preference lists in vain.
        let count = self.members.len() - seen.len();
        let (before, after) = self.lists.split_at(partition.0 as usize * self.length);
        let along = after.iter().chain(before).copied();
        let idle = self.members.iter().map(|member| member.id);
        let is_new = move |node: &NodeId| {
            let is_new = !seen.contains(node);
            if is_new {
                seen.push(*node);
            }
            is_new
        };
        along.chain(idle).filter(is_new).take(count)
    }
}

fn sorted(mut members: Vec<Member>) -> Result<Vec<Member>, RingError> {
    if members.is_empty() {
        return Err(RingError::Empty);
    }
    if members.len() > MEMBERS_MAX {
        return Err(RingError::TooMany(members.len()));
    }
    members.sort_by(|a, b| (a.id, &a.name).cmp(&(b.id, &b.name)));
    if let Some([a, b]) = members.array_windows().find(|[a, b]| a.id == b.id) {
        return Err(RingError::SameId(a.name.clone(), b.name.clone()));
    }
    Ok(members)
}

fn candidates(members: &[Member]) -> Vec<WeightedNode> {
    let mut zones: Vec<&str> = members.iter().map(|member| member.zone.as_str()).collect();
    zones.sort_unstable();
    zones.dedup();
    let zone = |name: &str| {
        zones
            .binary_search(&name)
            .expect("collected from the same members")
    };
    let candidate = |member: &Member| WeightedNode {
        zone: zone(&member.zone),
        weight: u64::from(member.weight),
    };
    members.iter().map(candidate).collect()
}

fn flatten(members: &[Member], lists: &Lists) -> Vec<NodeId> {
    lists.iter().flatten().map(|at| members[*at].id).collect()
}
