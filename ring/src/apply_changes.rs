//! Applies staged changes to a ring: membership changes first, then placement and bucket changes. The
//! preference lists come last, because they depend on both. Only then are the nodes divided into shards, so
//! no change can apply to a part of a node.
//!
//! A bucket has the same placement id in the old and the new ring; only the id's replica counts differ. If a
//! changed bucket shares its id with unchanged buckets, it gets a new id, which is added to both rings.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    cluster_config::ClusterConfig,
    ids::MemberId,
    member::{Member, check_name},
    partition::PartitionCount,
    placement::{Placement, PlacementRule, SiteCounts},
    ring::{Ring, RingError, Sharding},
    shard::ShardCount,
    site_preference_lists::Balancing,
    staged_changes::{Change, StagedChanges, Target},
};

/// Why the staged changes cannot be turned into a plan.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// Nothing is staged.
    #[error("nothing is staged; see quorate ring stage --help")]
    NothingStaged,
    /// The node to change is not a member.
    #[error("{0:?} is not a member of the ring")]
    NotAMember(String),
    /// The node to join is already a member.
    #[error("{0:?} is already a member of the ring")]
    AlreadyMember(String),
    /// One staged change declares the node dead, and another one makes it a member.
    #[error(
        "{0:?} cannot be removed as dead and join in one change; withdraw the staged changes with \
         quorate ring unstage, and stage one of the two"
    )]
    DeadMember(String),
    /// An invalid number of partitions.
    #[error(
        "cannot change to {0} partitions: the count must be a power of two from 8 to 65,536, \
             and twice or half the current count"
    )]
    Partitions(u32),
    /// Several shards are staged for a ring of one node.
    #[error(
        "a ring of one node has one shard; first stage the join of another node, or withdraw the \
         staged changes with quorate ring unstage"
    )]
    ShardsOfSoleNode,
    /// The changes do not lead to a valid ring.
    #[error(transparent)]
    Ring(#[from] RingError),
    /// An invalid weight, zone or placement.
    #[error("{0}")]
    InvalidSetting(String),
}

/// The placement of each bucket, by the bucket's name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketPlacements(pub BTreeMap<String, Placement>);

impl BucketPlacements {
    pub(crate) fn placements_in_use(&self) -> BTreeSet<Placement> {
        self.0.values().copied().collect()
    }
}

/// Describes a cluster whose only bucket, `default`, has this placement.
impl From<Placement> for BucketPlacements {
    fn from(placement: Placement) -> Self {
        Self([("default".to_owned(), placement)].into())
    }
}

/// The rings and bucket placements that result from the staged changes.
pub(crate) struct PlannedTopology {
    /// The current ring, extended with a rule for each newly allocated placement id.
    pub(crate) old: Ring,
    pub(crate) ring: Ring,
    pub(crate) dead: Vec<MemberId>,
    pub(crate) buckets: BucketPlacements,
    /// How each site of the new ring was balanced.
    pub(crate) balancing: BTreeMap<String, Balancing>,
    replacements: BTreeMap<MemberId, MemberId>,
    sharding: Sharding,
}

impl PlannedTopology {
    /// Applies the changes. The new ring has no lists until [`with_lists`](Self::with_lists).
    pub(crate) fn without_lists(
        config: &ClusterConfig,
        staged: &StagedChanges,
        buckets: BucketPlacements,
    ) -> Result<Self, PlanError> {
        if staged.base_epoch() != config.epoch || staged.changes().next().is_none() {
            return Err(PlanError::NothingStaged);
        }
        let MemberChanges { ring, dead, replacements } = apply_member_changes(config, staged)?;
        let (old, balancing) = (config.ring.clone(), BTreeMap::new());
        let shards = staged.shards().unwrap_or_else(|| old.shards());
        let sharding = Sharding::new(ring.members(), shards, ring.partitions())?;
        let mut applied = Self { old, ring, dead, buckets, balancing, replacements, sharding };
        for change in staged.changes() {
            if let Change::Placement(name, counts) = change {
                applied.define_named_placement(name, counts)?;
            }
        }
        // Group the buckets by current placement id and new rule, so that each group can share one id.
        let mut groups: BTreeMap<(Placement, String), (PlacementRule, Vec<&String>)> =
            BTreeMap::new();
        for change in staged.changes() {
            // A bucket may have been dropped since its change was staged.
            if let Change::Bucket(name, target) = change
                && let Some(&from) = applied.buckets.0.get(name)
            {
                let rule = applied.placement_rule_for(target)?;
                let group = (from, format!("{} {}", rule.name, rule.counts));
                groups.entry(group).or_insert((rule, Vec::new())).1.push(name);
            }
        }
        for ((from, _), (rule, names)) in groups {
            applied.move_buckets_to_placement(from, rule, &names)?;
        }
        applied.check_no_used_site_is_empty()?;
        applied.drop_unused_placement_rules();
        let choose = |site: &str| (site.to_owned(), applied.choose_balancing(staged, site));
        applied.balancing = applied.ring.sites().map(choose).collect();
        Ok(applied)
    }

    /// Computes the preference lists of the new ring. This takes most of the time of a plan.
    pub(crate) fn with_lists(mut self) -> Self {
        let used = self.buckets.placements_in_use();
        self.ring.assign_lists(&self.old, &self.sharding, &self.replacements, &used, |site| {
            self.balancing[site]
        });
        self
    }

    /// Decides when a site is rebalanced. A site that the staged changes do not concern never is.
    fn choose_balancing(&self, staged: &StagedChanges, site: &str) -> Balancing {
        let (before, after) = (self.old.partitions().count(), self.ring.partitions().count());
        // A merged partition keeps the owners of only one half, which can leave nodes without any partition.
        if after < before {
            return Balancing::Always;
        }
        let is_here = |name: &str| self.ring.members_in_site(site).any(|it| it.name == name);
        let names_member = staged.changes().any(|change| {
            matches!(change, Change::Weight(name, _) | Change::Zone(name, _) if is_here(name))
        });
        let counts =
            self.ring.replica_counts_since(&self.old, site, &self.buckets.placements_in_use());
        let changes_replicas = counts.iter().any(|counts| counts.before != counts.after);
        if before < after || names_member || changes_replicas || staged.shards().is_some() {
            Balancing::IfUnbalanced
        } else {
            Balancing::IfNodesChange
        }
    }

    fn check_replica_counts(&self, counts: &SiteCounts) -> Result<(), PlanError> {
        let limit = self.ring.configured_replicas_max();
        for (site, count) in counts.iter() {
            let nodes = self.ring.members_in_site(site).count();
            let scope = if self.ring.has_several_sites() {
                format!("site {site}")
            } else {
                "the ring".to_owned()
            };
            return Err(PlanError::InvalidSetting(if nodes == 0 {
                let known = self.ring.sites().collect::<Vec<_>>().join(", ");
                format!(
                    "no member is in site {site:?}; the sites are {known}. Stage the join of its nodes first"
                )
            } else if nodes < count.into() {
                format!("{scope} has {nodes} nodes, too few for {count} replicas")
            } else if limit < count {
                format!("{count} replicas are more than replicas_max = {limit} of this cluster")
            } else {
                continue;
            }));
        }
        Ok(())
    }

    fn find_unused_placement_id(&self) -> Result<Placement, PlanError> {
        let is_free =
            |id: &Placement| !self.ring.rules.contains_key(id) && !self.old.rules.contains_key(id);
        let full = || {
            PlanError::InvalidSetting(
                "the ring already has the maximum number of placements".to_owned(),
            )
        };
        Placement::ids_reserved_for_rules().find(is_free).ok_or_else(full)
    }

    fn define_named_placement(&mut self, name: &str, counts: &SiteCounts) -> Result<(), PlanError> {
        check_name(name).map_err(|error| PlanError::InvalidSetting(error.to_string()))?;
        self.check_replica_counts(counts)?;
        if self.ring.placement_by_name(name).is_none() {
            let rule = PlacementRule { name: name.to_owned(), counts: counts.clone() };
            self.ring.rules.insert(self.find_unused_placement_id()?, rule);
        }
        for rule in self.ring.rules.values_mut().filter(|rule| rule.name == name) {
            rule.counts = counts.clone();
        }
        Ok(())
    }

    fn placement_rule_for(&self, target: &Target) -> Result<PlacementRule, PlanError> {
        let rule = match target {
            Target::Placement(name) => {
                let rule = self.ring.placement_by_name(name).map(|id| self.ring.rules[&id].clone());
                let advice = "define it with `quorate ring stage placement`";
                rule.ok_or_else(|| format!("there is no placement {name:?}; {advice}"))
            }
            Target::Replicas(_) if self.ring.has_several_sites() => {
                Err("the ring has several sites, so a bucket needs a placement, not an n"
                    .to_owned())
            }
            Target::Replicas(0) => Err("n must be at least 1".to_owned()),
            Target::Replicas(n) => Ok(PlacementRule {
                name: String::new(),
                counts: SiteCounts::single_site(self.ring.default_bucket_site(), *n),
            }),
        };
        let rule = rule.map_err(PlanError::InvalidSetting)?;
        self.check_replica_counts(&rule.counts)?;
        Ok(rule)
    }

    /// Moves the buckets `names` from the placement `from` to `rule`, allocating a new id if necessary.
    fn move_buckets_to_placement(
        &mut self,
        from: Placement,
        rule: PlacementRule,
        names: &[&String],
    ) -> Result<(), PlanError> {
        let plain = from.as_replication_factor().map(|n| PlacementRule {
            name: String::new(),
            counts: SiteCounts::single_site(self.old.default_bucket_site(), n),
        });
        let Some(before) = plain.clone().or_else(|| self.old.rules.get(&from).cloned()) else {
            return Ok(());
        };
        let present = self.ring.rules.get(&from).or(plain.as_ref()).cloned();
        if present.as_ref() == Some(&rule) {
            return Ok(());
        }
        let is_shared = self.buckets.0.values().filter(|id| **id == from).count() > names.len();
        let id = if is_shared || plain.is_some() { self.find_unused_placement_id()? } else { from };
        self.old.rules.insert(id, before);
        self.ring.rules.insert(id, rule);
        // Keep the previous named placement defined, so that operators can still refer to it.
        if let Some(former_rule) = present.filter(|former_rule| {
            !former_rule.name.is_empty() && self.ring.placement_by_name(&former_rule.name).is_none()
        }) {
            self.ring.rules.insert(self.find_unused_placement_id()?, former_rule);
        }
        self.buckets.0.extend(names.iter().map(|name| ((*name).clone(), id)));
        Ok(())
    }

    /// Fails if the changes remove the last member of a site in which a bucket has replicas.
    fn check_no_used_site_is_empty(&self) -> Result<(), PlanError> {
        for (bucket, placement) in &self.buckets.0 {
            let ring =
                if placement.as_replication_factor().is_some() { &self.old } else { &self.ring };
            if let Some((site, _)) = ring
                .replicas_per_site(*placement)
                .find(|(site, _)| self.ring.site_preference_lists(site).is_none())
            {
                return Err(PlanError::InvalidSetting(format!(
                    "site {site} would have no member, but bucket {bucket:?} has replicas there. \
                     First stage a placement without that site, then stage this change again"
                )));
            }
        }
        Ok(())
    }

    /// Removes deleted sites from all placement rules, and drops unused rules unless they define a name.
    fn drop_unused_placement_rules(&mut self) {
        let used = self.buckets.placements_in_use();
        let before = self.ring.clone();
        self.ring.rules.retain(|id, rule| {
            rule.counts.0.retain(|(site, _)| before.site_preference_lists(site).is_some());
            let is_named =
                before.placement_by_name(&rule.name) == Some(*id) && !rule.counts.0.is_empty();
            is_named || used.contains(id)
        });
    }
}

fn with_zone_and_weight(member: &Member, zone: &str, weight: u32) -> Result<Member, PlanError> {
    let changed = Member::new(&member.name, &member.address, zone, weight);
    let changed = changed.and_then(|changed| changed.with_site(&member.site));
    changed.map_err(|error| PlanError::InvalidSetting(error.to_string()))
}

/// The result of the staged changes of members and partitions.
struct MemberChanges {
    /// The new ring, without preference lists and shards.
    ring: Ring,
    /// All shards of the dead nodes.
    dead: Vec<MemberId>,
    /// Maps each replaced node to its replacement.
    replacements: BTreeMap<MemberId, MemberId>,
}

fn apply_member_changes(
    config: &ClusterConfig,
    staged: &StagedChanges,
) -> Result<MemberChanges, PlanError> {
    let old = &config.ring;
    // An operator may declare a node dead even after it has left the ring: the other members are
    // still waiting for it to hand over its records.
    let known = config.members_of_either_ring();
    let has_left = |name: &str| {
        let id = MemberId::from_name(name);
        check_name(name).is_ok() && old.member(id).is_none() && known.contains(&id)
    };
    let mut members: Vec<Member> = old.nodes().cloned().collect();
    let mut replacements = BTreeMap::new();
    let mut dead = Vec::new();
    let mut base = old.clone();
    let find = |members: &[Member], name: &str| {
        let at = members.iter().position(|member| member.name == name);
        at.ok_or_else(|| PlanError::NotAMember(name.to_owned()))
    };
    let check_new = |members: &[Member], member: &Member| {
        if members.iter().any(|known| known.name == member.name) {
            return Err(PlanError::AlreadyMember(member.name.clone()));
        }
        Ok(member.clone())
    };
    for change in staged.changes() {
        match change {
            Change::Join(member) => members.push(check_new(&members, member)?),
            Change::Leave(name) => {
                members.remove(find(&members, name)?);
            }
            Change::Remove(name) => {
                let node = if has_left(name) {
                    MemberId::from_name(name)
                } else {
                    members.remove(find(&members, name)?).id
                };
                dead.push(node);
                // This includes the shards that the last change has taken out of the ring.
                dead.extend(known.iter().filter(|id| **id != node && id.shares_node_with(node)));
            }
            Change::Replace(name, member) => {
                let member = check_new(&members, member)?;
                let at = find(&members, name)?;
                if members[at].site != member.site {
                    return Err(PlanError::InvalidSetting(format!(
                        "{name} is in site {}, and {} in site {}: stage a join and a leave instead",
                        members[at].site, member.name, member.site
                    )));
                }
                replacements.insert(members[at].id, member.id);
                members[at] = member;
            }
            Change::Weight(name, weight) => {
                let at = find(&members, name)?;
                members[at] = with_zone_and_weight(&members[at], &members[at].zone, *weight)?;
            }
            Change::Zone(name, zone) => {
                let at = find(&members, name)?;
                members[at] = with_zone_and_weight(&members[at], zone, members[at].weight)?;
            }
            Change::Shards(_) | Change::Placement(..) | Change::Bucket(..) => {}
            Change::Resize(count) => {
                base = PartitionCount::new(*count)
                    .and_then(|partitions| base.with_partition_count(partitions))
                    .ok_or(PlanError::Partitions(*count))?;
            }
        }
    }
    // Reject a member that is also declared dead. The ring change would not wait for its transfers,
    // so it would serve reads without any data.
    if let Some(member) = members.iter().find(|member| dead.contains(&member.id)) {
        return Err(PlanError::DeadMember(member.name.clone()));
    }
    if members.len() == 1 && staged.shards() > Some(ShardCount::ONE) {
        return Err(PlanError::ShardsOfSoleNode);
    }
    Ok(MemberChanges { ring: base.next_ring_without_lists(members)?, dead, replacements })
}
