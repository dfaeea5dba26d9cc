//! Plans a ring change: computes the new ring from the staged changes, and how much data must move.
//!
//! A plan is a function of the ring and the staged changes, so every node computes the same one.
//! Its digest identifies the result: an operator commits exactly the plan that was shown.
//!
//! The node, not this module, commits the plan and moves the data.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Cursor,
};

use crate::{
    apply_changes::{BucketPlacements, PlanError, PlannedTopology},
    cluster_config::ClusterConfig,
    ids::{NodeId, NodeUuid},
    partition::Partition,
    placement::Placement,
    ring::Ring,
    staged_changes::StagedChanges,
    token::Token,
};

/// A replica that gets a new owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaMove {
    /// The partition's number in the new ring.
    pub partition: Partition,
    /// The node that loses the replica. If the partition only gains a replica, this is its first old owner.
    pub from: NodeId,
    /// The new owner.
    pub to: NodeId,
}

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
    pub dead: Vec<NodeId>,
    /// The replicas that move, assuming the highest replication factor in use in each site.
    pub moves: Vec<ReplicaMove>,
    /// Each node's number of replicas before and after the change, under the same assumption as `moves`.
    pub replicas_per_node: BTreeMap<NodeId, (u64, u64)>,
    /// The imbalance before and after the change: the fullest node's replicas per unit of weight,
    /// divided by the mean of its site.
    pub imbalance: (f64, f64),
    /// The fraction of all partition replicas that move to another node.
    pub moved_share: f64,
    /// A lower bound of `moved_share` for any plan that gives each node the same share of the data.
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
        uuid: impl Fn(NodeId) -> NodeUuid,
    ) -> ClusterConfig {
        ClusterConfig {
            old_ring: Some(self.old),
            ..stable.begin_ring_change(self.ring, self.dead, note, uuid)
        }
    }

    /// Plans the staged changes to a configuration's ring, for these buckets.
    ///
    /// # Errors
    ///
    /// If nothing is staged, or the changes do not lead to a valid ring.
    ///
    /// # Panics
    ///
    /// Never: reading from memory cannot fail.
    pub fn new(
        config: &ClusterConfig,
        staged: &StagedChanges,
        buckets: impl Into<BucketPlacements>,
    ) -> Result<Self, PlanError> {
        if staged.base_epoch() != config.epoch || staged.changes().next().is_none() {
            return Err(PlanError::NothingStaged);
        }
        let PlannedTopology { old, ring, dead, buckets } =
            PlannedTopology::new(config, staged, buckets.into())?;
        let mut bytes = ring.to_bytes();
        bytes.extend(old.hash().to_le_bytes());
        for node in &dead {
            bytes.extend(node.get().to_le_bytes());
        }
        let hash = murmur3::murmur3_x64_128(&mut Cursor::new(bytes), 0)
            .expect("reading from memory cannot fail");
        let used = buckets.placements_in_use();
        let names: BTreeSet<&str> = old.sites().chain(ring.sites()).collect();
        let sites: Vec<_> = names
            .into_iter()
            .map(|site| SiteReplicaDiff {
                before: SiteReplicas::new(&old, site, &used),
                after: SiteReplicas::new(&ring, site, &used),
            })
            .collect();
        let moves: Vec<ReplicaMove> =
            sites.iter().flat_map(|site| site.replica_moves(&used)).collect();
        let replica_count = sites.iter().map(|site| site.after.total_replicas_in_site()).sum();
        let worst = |imbalance: fn(&SiteReplicaDiff<'_>) -> f64| {
            sites.iter().map(imbalance).fold(0.0, f64::max)
        };
        let mut warnings: Vec<_> = sites.iter().flat_map(|site| site.after.warnings()).collect();
        warnings.extend(data_loss_warnings(config, &dead));
        Ok(Self {
            imbalance: (
                worst(|site| site.before.replica_imbalance()),
                worst(|site| site.after.replica_imbalance()),
            ),
            moved_share: ratio(moves.len() as u64, replica_count),
            min_moved_share: ratio(
                sites.iter().map(|site| site.replica_moves_lower_bound(&used)).sum(),
                replica_count,
            ),
            replicas_per_node: sites.iter().flat_map(SiteReplicaDiff::replicas_per_node).collect(),
            under_replicated: sites.iter().any(|site| site.after.is_under_replicated()),
            warnings,
            digest: format!("{:012x}", hash & 0xffff_ffff_ffff),
            ring,
            old,
            buckets,
            dead,
            moves,
        })
    }
}

#[expect(clippy::cast_precision_loss, reason = "counts of replicas are far below 2^52")]
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

/// The replicas that one site holds in one ring.
#[derive(Clone, Copy)]
struct SiteReplicas<'a> {
    ring: &'a Ring,
    site: &'a str,
    /// The highest replication factor of any bucket in this site.
    replicas: u8,
}

impl<'a> SiteReplicas<'a> {
    fn new(ring: &'a Ring, site: &'a str, used: &BTreeSet<Placement>) -> Self {
        let counts = used.iter().flat_map(|placement| ring.replicas_per_site(*placement));
        let here = counts.filter(|(named, _)| *named == site).map(|(_, count)| count);
        Self { ring, site, replicas: here.max().unwrap_or(0) }
    }

    fn owners(self, token: Token) -> &'a [NodeId] {
        self.ring.preference_list(
            self.site,
            self.ring.partitions().partition_of_token(token),
            self.replicas,
        )
    }

    /// Returns each partition, with its first token.
    fn partitions(self) -> impl Iterator<Item = (Partition, Token)> {
        let all = self.ring.partitions();
        (0..all.count())
            .map(Partition)
            .map(move |one| (one, Token::new(*all.token_range(one).start())))
    }

    fn owners_per_partition(self) -> usize {
        self.owners(Token::new(0)).len()
    }

    fn total_replicas_in_site(self) -> u64 {
        u64::from(self.ring.partitions().count()) * self.owners_per_partition() as u64
    }

    /// Returns the weight of each zone.
    fn zone_weights(self) -> BTreeMap<&'a str, u64> {
        let mut zones: BTreeMap<&str, u64> = BTreeMap::new();
        for member in self.ring.members_in_site(self.site) {
            *zones.entry(&member.zone).or_default() += u64::from(member.weight);
        }
        zones
    }

    /// Returns the fullest node's replicas per unit of weight, divided by the mean; zero without replicas.
    fn replica_imbalance(self) -> f64 {
        let mut replica_counts: BTreeMap<NodeId, u64> = BTreeMap::new();
        for node in self.partitions().flat_map(|(_, token)| self.owners(token)) {
            *replica_counts.entry(*node).or_default() += 1;
        }
        let mean = ratio(self.total_replicas_in_site(), self.zone_weights().values().sum());
        let members = self.ring.members_in_site(self.site);
        let full = members.filter_map(|member| {
            Some(ratio(*replica_counts.get(&member.id)?, member.weight.into()) / mean)
        });
        full.fold(0.0, f64::max)
    }

    /// Returns each zone's fair number of replicas and its total weight. If there are at least as many zones
    /// as replicas, a zone is capped at one replica per partition, and the other zones share the excess.
    fn fair_replicas_per_zone(self) -> BTreeMap<&'a str, (u64, u64)> {
        let mut uncapped = self.zone_weights();
        let partition_count = u64::from(self.ring.partitions().count());
        let capped = self.owners_per_partition() <= uncapped.len();
        let mut shares = BTreeMap::new();
        let mut left = self.total_replicas_in_site();
        loop {
            let weights: u64 = uncapped.values().sum();
            let full =
                |(_, weight): &(&&str, &u64)| capped && partition_count * weights < left * **weight;
            let Some((zone, weight)) = uncapped.iter().find(full).map(|(zone, w)| (*zone, *w))
            else {
                let rest = uncapped.into_iter();
                shares.extend(rest.map(|(zone, weight)| (zone, (left * weight / weights, weight))));
                return shares;
            };
            uncapped.remove(zone);
            shares.insert(zone, (partition_count, weight));
            left -= partition_count;
        }
    }

    fn is_under_replicated(self) -> bool {
        self.ring.members_in_site(self.site).count() < usize::from(self.replicas)
    }

    fn warnings(self) -> Vec<String> {
        let mut warnings = Vec::new();
        let count = self.ring.members_in_site(self.site).count();
        let n = usize::from(self.replicas);
        let (scope, there) = if self.ring.has_several_sites() {
            (format!("site {}", self.site), format!(" in site {}", self.site))
        } else {
            ("the ring".to_owned(), String::new())
        };
        if self.is_under_replicated() {
            warnings.push(format!(
                "{scope} has fewer nodes ({count}) than a bucket has replicas ({n}): buckets are \
                 under-replicated, and quorums are limited to the existing nodes"
            ));
        }
        let zones = self.zone_weights().len();
        if zones > 1 && zones < n.min(count) {
            warnings.push(format!(
                "{zones} zones are fewer than {n} replicas{there}: some replicas of a key will \
                 share a zone"
            ));
        }
        warnings
    }
}

/// One site before and after the change. Partitions are those of the new ring.
struct SiteReplicaDiff<'a> {
    before: SiteReplicas<'a>,
    after: SiteReplicas<'a>,
}

impl SiteReplicaDiff<'_> {
    /// Returns the old replicas that need no data transfer. If a placement's replica count grows, the added
    /// owners are excluded: they must receive its buckets even if they already store other buckets.
    fn retained_replicas(&self, used: &BTreeSet<Placement>) -> SiteReplicas<'_> {
        let counts = used.iter().map(|id| {
            [self.before, self.after]
                .map(|share| SiteReplicas::new(share.ring, share.site, &[*id].into()).replicas)
        });
        let growing = counts.filter(|[before, after]| before < after).map(|[before, _]| before);
        SiteReplicas { replicas: growing.min().unwrap_or(self.before.replicas), ..self.before }
    }

    fn replica_moves(&self, used: &BTreeSet<Placement>) -> Vec<ReplicaMove> {
        let mut moves = Vec::new();
        let retained = self.retained_replicas(used);
        for (partition, token) in self.after.partitions() {
            let before = retained.owners(token);
            let after = self.after.owners(token);
            let mut former_owners = before.iter().filter(|node| !after.contains(node));
            // A site without previous replicas receives its data from another site.
            let remote = || {
                let mut owners =
                    used.iter().flat_map(|id| retained.ring.owners(token, *id).to_vec());
                owners.find(|node| !after.contains(node))
            };
            for &to in after.iter().filter(|node| !before.contains(node)) {
                let from = former_owners.next().or_else(|| before.first()).copied().or_else(remote);
                moves.extend(from.map(|from| ReplicaMove { partition, from, to }));
            }
        }
        moves
    }

    fn replicas_per_node(&self) -> BTreeMap<NodeId, (u64, u64)> {
        let members = [self.before, self.after].map(|share| share.ring.members_in_site(share.site));
        let mut replicas_per_node: BTreeMap<_, _> =
            members.into_iter().flatten().map(|member| (member.id, (0, 0))).collect();
        for (_, token) in self.after.partitions() {
            for node in self.before.owners(token) {
                replicas_per_node.entry(*node).or_default().0 += 1;
            }
            for node in self.after.owners(token) {
                replicas_per_node.entry(*node).or_default().1 += 1;
            }
        }
        replicas_per_node
    }

    /// A lower bound of the replicas that must move: the nodes whose fair share grows must receive the
    /// difference.
    fn replica_moves_lower_bound(&self, used: &BTreeSet<Placement>) -> u64 {
        let replicas_per_node = self.replicas_per_node();
        let shares = self.after.fair_replicas_per_zone();
        let ring = self.after.ring;
        let partition_count = u64::from(ring.partitions().count());
        let deficits = ring.members_in_site(self.after.site).map(|member| {
            let (share, weights) = shares.get(member.zone.as_str()).copied().unwrap_or((0, 1));
            let fair = (share * u64::from(member.weight) / weights).min(partition_count);
            let (before, after) = replicas_per_node.get(&member.id).copied().unwrap_or_default();
            // A node's weight may call for more replicas than it can get, since it holds each partition
            // at most once. So cap its fair number at the number that it really gets.
            fair.min(after).saturating_sub(before)
        });
        let added = self
            .after
            .total_replicas_in_site()
            .saturating_sub(self.retained_replicas(used).total_replicas_in_site());
        deficits.sum::<u64>().max(self.count_same_zone_replicas()).max(added)
    }

    /// Counts the replicas that must move because they share a zone in the new ring, although other
    /// zones hold no replica of their partition.
    fn count_same_zone_replicas(&self) -> u64 {
        let zones = self.after.zone_weights().len().min(self.after.owners_per_partition());
        let deficits = self.after.partitions().map(|(_, token)| {
            let retained =
                self.before.owners(token).iter().filter_map(|node| self.after.ring.member(*node));
            let mut here: Vec<&str> = retained.map(|member| member.zone.as_str()).collect();
            let retained = here.len();
            here.sort_unstable();
            here.dedup();
            // Replicas of leaving nodes move in any case, so they are not counted here.
            (retained - here.len()).min(zones.saturating_sub(here.len())) as u64
        });
        deficits.sum()
    }
}

fn is_majority_dead(dead: &[NodeId], old: &Ring) -> bool {
    let members = dead.iter().filter(|node| old.member(**node).is_some());
    2 * members.count() >= old.members().len()
}

fn data_loss_warnings(config: &ClusterConfig, dead: &[NodeId]) -> Vec<String> {
    let mut warnings = Vec::new();
    let name = |node: &NodeId| config.member(*node).map_or("", |member| member.name.as_str());
    for name in dead.iter().map(name) {
        warnings.push(format!(
            "data that only {name} holds is lost: writes that only this node acknowledged, and \
             writes that the other replicas have since lost"
        ));
    }
    if is_majority_dead(dead, &config.ring) {
        let names: Vec<&str> = dead.iter().map(name).collect();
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
