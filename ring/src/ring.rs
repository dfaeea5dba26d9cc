//! Consistent hashing with virtual nodes: finds the replicas of a key (Dynamo, sections 4.2 and 4.3).
//!
//! A key hashes to a token, and the tokens are divided into equal partitions, the virtual nodes. In each
//! site, a partition has an ordered *preference list*, whose first N nodes store its keys. The module
//! `rebalance` adapts these lists so that a membership change moves few partitions.
//!
//! A ring is immutable. Its successor has a higher epoch and contains its hash. Nodes that compute
//! a ring from the same arguments get the same bytes.
//!
//! The node, not this module, decides which ring is current, agrees on the next one and moves the data.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

use smallvec::SmallVec;

use crate::{
    ids::{MemberId, RingEpoch},
    member::{MEMBERS_MAX, Member, MemberError},
    partition::{Partition, PartitionCount},
    placement::{DEFAULT_PLACEMENT_NAME, Placement, PlacementRule, SiteCounts},
    rebalance::ReplicaCounts,
    shard::{Shard, ShardCount},
    site_preference_lists::{Balancing, SiteChange, SitePreferenceLists, members_by_site},
    token::Token,
};

/// The number of replicas per site in the placement named `default`.
const DEFAULT_REPLICAS: u8 = 3;

/// The nodes that hold the primary replicas of a key.
pub type Owners = SmallVec<MemberId, 6>;

/// The nodes that own a key in one site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyOwnersInSite<'a> {
    /// The name of the site.
    pub site: &'a str,
    /// The configured number of replicas. `nodes` is shorter if the site has fewer members than that.
    pub replicas: u8,
    /// The owners, in order of preference.
    pub nodes: &'a [MemberId],
}

/// Why a ring cannot be built from a list of members.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    /// No members.
    #[error("a ring needs at least one member")]
    Empty,
    /// More than [`MEMBERS_MAX`] members. Contains their number.
    #[error("a ring has at most {MEMBERS_MAX} members, not {0}")]
    TooManyMembers(usize),
    /// Two members with the same id: one name twice, or two names whose hashes collide.
    #[error("two members have the same node id: {0:?} and {1:?}")]
    DuplicateId(String, String),
    /// A member that is not the first shard of its node, where a whole node is expected.
    #[error("{0:?} is only a part of a node")]
    PartOfNode(String),
    /// Too few partitions for this number of shards.
    #[error("{0} shards need at least {min} partitions", min = .0.partitions_min())]
    TooFewPartitions(ShardCount),
    /// A node's port leaves no room for the ports of its shards.
    #[error(transparent)]
    ShardAddress(#[from] MemberError),
}

/// The owners of all partitions during one epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    pub(crate) epoch: RingEpoch,
    pub(crate) seed: u32,
    pub(crate) partitions: PartitionCount,
    /// Not encoded, because it follows from the members.
    pub(crate) shards: ShardCount,
    pub(crate) replicas_max: u8,
    /// Hash of the previous ring; zero for the first.
    pub(crate) previous_hash: u128,
    /// All shards of all nodes, ordered by id. A node's shards are adjacent in that order.
    pub(crate) members: Vec<Member>,
    /// The preference lists of each site, ordered by site name.
    pub(crate) tables: Vec<SitePreferenceLists>,
    /// The site that stores the buckets with a plain replication factor instead of a named placement.
    pub(crate) home_site: String,
    pub(crate) rules: BTreeMap<Placement, PlacementRule>,
}

impl Ring {
    /// Returns the primary replicas of a token, grouped by site and in preference-list order.
    #[must_use]
    pub fn owners(&self, token: Token, placement: Placement) -> Owners {
        self.partition_owners(self.partitions.partition_of_token(token), placement)
    }

    /// Returns the nodes that own a partition, like [`owners`](Self::owners). In a site with fewer members
    /// than the placement has replicas, all are owners.
    ///
    /// # Panics
    ///
    /// If the partition does not exist.
    #[must_use]
    pub fn partition_owners(&self, partition: Partition, placement: Placement) -> Owners {
        let mut owners = Owners::new();
        for site in self.partition_owners_by_site(partition, placement) {
            owners.extend(site.nodes);
        }
        owners
    }

    /// Returns the owners of a partition in each site, in the placement's order of sites.
    pub fn partition_owners_by_site(
        &self,
        partition: Partition,
        placement: Placement,
    ) -> impl Iterator<Item = KeyOwnersInSite<'_>> {
        self.replicas_per_site(placement).filter_map(move |(site, replicas)| {
            let nodes = self.site_preference_lists(site)?.preference_list(partition, replicas);
            Some(KeyOwnersInSite { site, replicas, nodes })
        })
    }

    /// Builds the first ring of a cluster. Each preference list has up to `replicas_max` nodes. A multi-site
    /// ring also gets a placement named `default`, with up to three replicas per site.
    ///
    /// # Errors
    ///
    /// If there are no members, too many, or two with the same id.
    pub fn initial(
        members: Vec<Member>,
        partitions: PartitionCount,
        seed: u32,
        replicas_max: u8,
    ) -> Result<Self, RingError> {
        Self::initial_with_shards(members, ShardCount::ONE, partitions, seed, replicas_max)
    }

    /// Like [`initial`](Self::initial), for nodes with several shards. A sole node gets only one.
    ///
    /// # Errors
    ///
    /// Also if the shards have too few partitions or ports.
    pub fn initial_with_shards(
        nodes: Vec<Member>,
        shards: ShardCount,
        partitions: PartitionCount,
        seed: u32,
        replicas_max: u8,
    ) -> Result<Self, RingError> {
        let nodes = sorted_nodes(nodes)?;
        let Sharding { shards, per_shard, members } = Sharding::new(&nodes, shards, partitions)?;
        let initial_table = |nodes: Vec<_>| {
            let part = SitePreferenceLists::initial(&nodes, per_shard, replicas_max);
            SitePreferenceLists::from_parts(shards, |_| part.clone())
        };
        let tables: Vec<_> = members_by_site(&nodes).into_values().map(initial_table).collect();
        let count = |table: &SitePreferenceLists| {
            u8::try_from(table.length).unwrap_or(u8::MAX).min(DEFAULT_REPLICAS)
        };
        let default_rule = (tables.len() > 1).then(|| PlacementRule {
            name: DEFAULT_PLACEMENT_NAME.to_owned(),
            counts: SiteCounts::from_sites(
                tables.iter().map(|table| (table.site.as_str(), count(table))),
            ),
        });
        Ok(Self {
            epoch: RingEpoch::FIRST,
            seed,
            partitions,
            shards,
            replicas_max,
            previous_hash: 0,
            members,
            home_site: tables[0].site.clone(),
            rules: Placement::ids_reserved_for_rules().zip(default_rule).collect(),
            tables,
        })
    }

    /// Builds the next ring for a new list of nodes. It moves as few replicas of a bucket with three replicas
    /// as balance and zones allow.
    ///
    /// # Errors
    ///
    /// If there are no members, too many, or two with the same id.
    pub fn next_ring_for_members(&self, members: Vec<Member>) -> Result<Self, RingError> {
        let mut next = self.next_ring_without_lists(members)?;
        let used = [Placement::new(DEFAULT_REPLICAS)].into();
        let sharding = Sharding::new(&next.members, self.shards, self.partitions)?;
        next.assign_lists(self, &sharding, &BTreeMap::new(), &used, |_| Balancing::IfNodesChange);
        Ok(next)
    }

    /// Begins the next ring. Until [`assign_lists`](Self::assign_lists) has been called, it is incomplete,
    /// and its members are whole nodes.
    pub(crate) fn next_ring_without_lists(&self, nodes: Vec<Member>) -> Result<Self, RingError> {
        let members = sorted_nodes(nodes)?;
        let table = |members: Vec<_>| SitePreferenceLists::unassigned(&members, self.replicas_max);
        let tables: Vec<_> = members_by_site(&members).into_values().map(table).collect();
        let home = tables.iter().find(|table| table.site == self.home_site);
        Ok(Self {
            epoch: RingEpoch::new(self.epoch.get() + 1),
            previous_hash: self.hash(),
            home_site: home.unwrap_or(&tables[0]).site.clone(),
            rules: self.rules.clone(),
            shards: ShardCount::ONE,
            members,
            tables,
            ..*self
        })
    }

    /// Divides the nodes into shards, and derives the preference lists from those of `old`, for buckets with
    /// the `used` placements. `replacements` maps a node to the one that takes over its positions.
    pub(crate) fn assign_lists(
        &mut self,
        old: &Self,
        sharding: &Sharding,
        replacements: &BTreeMap<MemberId, MemberId>,
        used: &BTreeSet<Placement>,
        balancing: impl Fn(&str) -> Balancing,
    ) {
        let Sharding { shards, per_shard, .. } = *sharding;
        let old = &*old.by_node();
        let assign = |(site, after): (&str, Vec<&Member>)| {
            let change = SiteChange {
                before: old.members_in_site(site).collect(),
                after,
                replacements,
                partitions: per_shard,
                replicas_max: self.replicas_max,
                used: self.replica_counts_since(old, site, used),
                balancing: balancing(site),
            };
            if let Some(table) = old.site_preference_lists(site) {
                let part = |shard| table.part_for_shard(shard, shards).after_change(&change);
                return SitePreferenceLists::from_parts(shards, part);
            }
            let part = SitePreferenceLists::initial(&change.after, per_shard, self.replicas_max)
                .after_change(&SiteChange { before: change.after.clone(), ..change });
            SitePreferenceLists::from_parts(shards, |_| part.clone())
        };
        self.tables = members_by_site(&self.members).into_iter().map(assign).collect();
        (self.members, self.shards) = (sharding.members.clone(), shards);
    }

    /// Folds the shards into their nodes: returns the ring with one shard in which the same nodes own each
    /// partition. Use it to show, count or compare nodes, and never to route.
    #[must_use]
    pub fn by_node(&self) -> Cow<'_, Self> {
        if self.shards == ShardCount::ONE {
            return Cow::Borrowed(self);
        }
        let tables = self.tables.iter().map(|table| table.clone().toggle_shards(self.shards));
        Cow::Owned(Self {
            shards: ShardCount::ONE,
            members: self.nodes().cloned().collect(),
            tables: tables.collect(),
            home_site: self.home_site.clone(),
            rules: self.rules.clone(),
            ..*self
        })
    }

    /// Returns how many owners a partition has in a site.
    pub(crate) fn owner_count(&self, site: &str, placement: Placement) -> usize {
        let replicas = self.replicas_per_site(placement).find(|(named, _)| *named == site);
        let length = self.site_preference_lists(site).map_or(0, |table| table.length);
        replicas.map_or(0, |(_, count)| length.min(count.into()))
    }

    /// Returns the numbers of owners, in `old` and in this ring, of the placements that now use a site.
    pub(crate) fn replica_counts_since(
        &self,
        old: &Self,
        site: &str,
        used: &BTreeSet<Placement>,
    ) -> BTreeSet<ReplicaCounts> {
        let counts = used.iter().map(|id| ReplicaCounts {
            before: old.owner_count(site, *id),
            after: self.owner_count(site, *id),
        });
        counts.filter(|counts| counts.after > 0).collect()
    }

    /// Returns this ring with twice or half as many partitions, or None for other numbers.
    pub(crate) fn with_partition_count(&self, partitions: PartitionCount) -> Option<Self> {
        let tables = self.tables.iter().map(|table| table.with_partition_count(partitions));
        Some(Self { partitions, tables: tables.collect::<Option<_>>()?, ..self.clone() })
    }

    /// Returns a copy of this ring with another epoch.
    #[must_use]
    pub fn with_epoch(&self, epoch: RingEpoch) -> Self {
        Self { epoch, ..self.clone() }
    }

    /// Returns a copy of this ring with the addresses that `address_of` gives. A member for which it
    /// returns `None` keeps its address.
    #[must_use]
    pub fn with_addresses<'a>(&self, address_of: impl Fn(MemberId) -> Option<&'a str>) -> Self {
        let mut ring = self.clone();
        for member in &mut ring.members {
            if let Some(address) = address_of(member.id) {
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
    pub const fn partitions(&self) -> PartitionCount {
        self.partitions
    }

    /// Returns the maximum number of replicas of a key in one site, with the present members.
    #[must_use]
    pub fn effective_replicas_max(&self) -> u8 {
        let longest = self.tables.iter().map(|table| table.length).max();
        u8::try_from(longest.unwrap_or(0)).unwrap_or(u8::MAX)
    }

    /// Returns the maximum number of replicas of a key in one site, however many members join.
    #[must_use]
    pub const fn configured_replicas_max(&self) -> u8 {
        self.replicas_max
    }

    /// The number of shards that each node has.
    #[must_use]
    pub const fn shards(&self) -> ShardCount {
        self.shards
    }

    /// Returns the first shard of each node, which has the node's name and address. Ordered by id.
    pub fn nodes(&self) -> impl Iterator<Item = &Member> + Clone {
        self.members.iter().filter(|member| member.shard == Shard::FIRST)
    }

    /// Returns the number of nodes, however many shards they have.
    #[must_use]
    pub const fn node_count(&self) -> usize {
        self.shards.whole_nodes(self.members.len())
    }

    /// All shards of all nodes, ordered by id.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The member with this id.
    #[must_use]
    pub fn member(&self, id: MemberId) -> Option<&Member> {
        let at = self.members.binary_search_by_key(&id, |member| member.id).ok()?;
        Some(&self.members[at])
    }

    /// Returns the names of all sites, in order.
    pub fn sites(&self) -> impl ExactSizeIterator<Item = &str> {
        self.tables.iter().map(|table| table.site.as_str())
    }

    /// True if the members are in more than one site.
    #[must_use]
    pub const fn has_several_sites(&self) -> bool {
        self.tables.len() > 1
    }

    /// Returns the cluster's original site, which stores the buckets that have no named placement.
    #[must_use]
    pub fn default_bucket_site(&self) -> &str {
        &self.home_site
    }

    /// Returns the members of a site, ordered by id.
    pub fn members_in_site<'a>(
        &'a self,
        site: &'a str,
    ) -> impl Iterator<Item = &'a Member> + Clone {
        self.members.iter().filter(move |member| member.site == site)
    }

    /// Returns the placements that operators have defined, by their ids.
    #[must_use]
    pub const fn placement_rules(&self) -> &BTreeMap<Placement, PlacementRule> {
        &self.rules
    }

    /// Looks up a placement by name.
    #[must_use]
    pub fn placement_by_name(&self, name: &str) -> Option<Placement> {
        let mut rules = self.rules.iter().filter(|_| !name.is_empty());
        rules.find(|(_, rule)| rule.name == name).map(|(id, _)| *id)
    }

    /// Returns the (site, replica count) pairs of a placement, or no pairs if the placement is unknown.
    pub fn replicas_per_site(&self, placement: Placement) -> impl Iterator<Item = (&str, u8)> {
        let plain = placement.as_replication_factor().map(|count| (self.home_site.as_str(), count));
        let rule = plain.is_none().then(|| self.rules.get(&placement)).flatten();
        let all = self.sites().filter(move |_| placement == Placement::ALL_REPLICAS);
        let named = rule.into_iter().flat_map(|rule| rule.counts.iter());
        plain.into_iter().chain(named).chain(all.map(|site| (site, u8::MAX)))
    }

    /// Formats a placement for display: `n=3`, or `world (eu=3,us=3)`.
    #[must_use]
    pub fn describe_placement(&self, placement: Placement) -> String {
        match self.rules.get(&placement) {
            None => placement.to_string(),
            Some(rule) if rule.name.is_empty() => format!("n={}", rule.counts.total()),
            Some(rule) => format!("{} ({})", rule.name, rule.counts),
        }
    }

    pub(crate) fn site_preference_lists(&self, site: &str) -> Option<&SitePreferenceLists> {
        self.tables.iter().find(|table| table.site == site)
    }

    /// Returns the owners that serve clients in `site`: the local ones, or else those in the placement's
    /// first site. The choice ignores failures, because reads from another site could return older data.
    #[must_use]
    pub fn owners_serving_site(
        &self,
        partition: Partition,
        placement: Placement,
        site: &str,
    ) -> Option<KeyOwnersInSite<'_>> {
        if let Some(replicas) = placement.as_replication_factor() {
            let site = self.home_site.as_str();
            let nodes = self.site_preference_lists(site)?.preference_list(partition, replicas);
            return Some(KeyOwnersInSite { site, replicas, nodes });
        }
        self.partition_owners_by_site(partition, placement).min_by_key(|owners| owners.site != site)
    }

    /// Returns the first `count` nodes of a partition's preference list in a site. Empty for an unknown site.
    #[must_use]
    pub fn preference_list(&self, site: &str, partition: Partition, count: u8) -> &[MemberId] {
        self.site_preference_lists(site)
            .map_or(&[], |table| table.preference_list(partition, count))
    }

    /// True if both rings have the same sites, and the same replica counts for every placement.
    #[must_use]
    pub fn has_same_placements(&self, other: &Self) -> bool {
        self.rules == other.rules
            && self.home_site == other.home_site
            && self.sites().eq(other.sites())
    }

    /// True if a token has the same preference lists and placements in both rings.
    pub(crate) fn has_same_owners(&self, other: &Self, token: Token) -> bool {
        let ours = self.partitions.partition_of_token(token);
        let theirs = other.partitions.partition_of_token(token);
        let mut tables = self.tables.iter().zip(&other.tables);
        self.tables.len() == other.tables.len()
            && tables.all(|(a, b)| {
                a.preference_list(ours, u8::MAX) == b.preference_list(theirs, u8::MAX)
            })
            && self.rules == other.rules
    }

    /// Returns the fallback nodes of a partition for sloppy quorums, grouped by site.
    pub fn fallbacks(
        &self,
        partition: Partition,
        placement: Placement,
    ) -> impl Iterator<Item = MemberId> + '_ {
        let sites = self.partition_owners_by_site(partition, placement);
        sites.flat_map(move |owners| self.fallbacks_in_site(partition, owners))
    }

    /// Returns the fallback nodes of a partition in one site, in order of preference: first the rest of the
    /// preference list, then the site's other nodes in ring order. Only the partition's shard qualifies.
    pub fn fallbacks_in_site<'a>(
        &'a self,
        partition: Partition,
        owners: KeyOwnersInSite<'a>,
    ) -> impl Iterator<Item = MemberId> + 'a {
        let mut seen = owners.nodes.to_vec();
        let shard = self.shards.shard_of_partition(self.partitions, partition);
        let members = self.members_in_site(owners.site).filter(move |member| member.shard == shard);
        let members = members.map(|member| member.id);
        // Stop once every member has been returned, to avoid scanning the remaining preference lists.
        let count = members.clone().count() - seen.len();
        let table = self.site_preference_lists(owners.site).into_iter();
        let along =
            table.flat_map(move |table| table.walk_nodes_from_partition(partition, self.shards));
        let is_new = move |node: &MemberId| {
            let is_new = !seen.contains(node);
            if is_new {
                seen.push(*node);
            }
            is_new
        };
        along.chain(members).filter(is_new).take(count)
    }
}

/// The division of a ring's nodes and partitions into shards.
pub(crate) struct Sharding {
    shards: ShardCount,
    per_shard: PartitionCount,
    /// All shards of all nodes, ordered by id.
    members: Vec<Member>,
}

impl Sharding {
    /// Divides `nodes` into the `wanted` number of shards. A sole node gets one, so that a member can tell
    /// from the number of members that it is alone.
    pub(crate) fn new(
        nodes: &[Member],
        wanted: ShardCount,
        partitions: PartitionCount,
    ) -> Result<Self, RingError> {
        let shards = if nodes.len() == 1 { ShardCount::ONE } else { wanted };
        let per_shard =
            shards.partitions_per_shard(partitions).ok_or(RingError::TooFewPartitions(shards))?;
        let members = nodes.iter().flat_map(|node| shards.iter().map(|shard| node.to_shard(shard)));
        let mut members = members.collect::<Result<Vec<_>, _>>()?;
        if members.len() > MEMBERS_MAX {
            return Err(RingError::TooManyMembers(members.len()));
        }
        members.sort_by_key(|member| member.id);
        Ok(Self { shards, per_shard, members })
    }
}

fn sorted_nodes(mut members: Vec<Member>) -> Result<Vec<Member>, RingError> {
    if members.is_empty() {
        return Err(RingError::Empty);
    }
    if let Some(part) = members.iter().find(|member| member.shard != Shard::FIRST) {
        return Err(RingError::PartOfNode(part.name.clone()));
    }
    members.sort_by(|a, b| (a.id, &a.name).cmp(&(b.id, &b.name)));
    if let Some([a, b]) = members.array_windows().find(|[a, b]| a.id.shares_node_with(b.id)) {
        return Err(RingError::DuplicateId(a.name.clone(), b.name.clone()));
    }
    Ok(members)
}
