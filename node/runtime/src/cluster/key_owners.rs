//! Determines a key's owners (primary replicas), its fallbacks, and the quorum that a request needs.

use std::{collections::BTreeMap, sync::Arc};

use quorate_model::{
    quorum::{Nodes, Quorum, SloppyFallbacks, Threshold},
    storage::{BucketId, RecordKey},
    versions::mode,
};
use quorate_ring::{KeyOwnersInSite, MemberId, Partition, Ring, Token};
use quorate_wire::{BucketInfo, ErrorBody, ErrorCode, GetReply, Sites};

use super::{Cluster, buckets::Bucket};

/// The maximum number of nodes of one site that are considered as fallbacks for a key.
const FALLBACKS_MAX: usize = 16;

/// A failure domain. Zones of different sites are different, even if they have the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Zone<'a> {
    /// The name of the site that contains the zone.
    pub site: &'a str,
    /// `None` for a node that is in neither ring.
    name: Option<&'a str>,
}

/// The sites in which a request must meet its quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumSiteScope {
    /// The node that received the client's request. The site that serves its clients is always included.
    pub entry_node: MemberId,
    /// The number of sites required. If the bucket has fewer, all of them are required.
    pub count: u8,
}

impl QuorumSiteScope {
    /// Returns the scope of the one site that serves the clients of `entry_node`.
    pub const fn client_site_only(entry_node: MemberId) -> Self {
        Self { entry_node, count: 1 }
    }

    /// Checks a request's `sites`, and returns their number.
    pub fn validate_site_count(bucket: &BucketInfo, sites: Option<Sites>) -> Result<u8, ErrorBody> {
        let all = bucket.site_count();
        match sites {
            None => Ok(1),
            Some(Sites::All) => Ok(u8::MAX),
            Some(Sites::Count(count)) if (1..=all).contains(&count.into()) => Ok(count),
            Some(Sites::Count(count)) => {
                let range = if all > 1 { format!("1 to {all}") } else { "1".to_owned() };
                let message =
                    format!("sites must be {range} for bucket {:?}, not {count}", bucket.name);
                Err(ErrorBody::new(ErrorCode::InvalidArgument, message))
            }
        }
    }
}

impl Cluster {
    /// Returns the key's owners in all sites, in the ring that serves reads. Empty if its bucket is unknown.
    pub fn owners(&self, record_key: &RecordKey) -> Vec<MemberId> {
        self.owners_in_ring(&self.ring, record_key).flat_map(|site| site.nodes).copied().collect()
    }

    /// Returns the owners that serve this node's clients: all owners for a strong key, and otherwise the
    /// owners in one site.
    pub fn owners_serving_this_site(&self, record_key: &RecordKey) -> Nodes {
        Nodes::from(self.quorum_for_local_clients(record_key, Threshold::All).owners())
    }

    /// During a ring change, returns the key's owners in the ring that does not serve reads; a
    /// write needs their quorum as well. Empty if no ring change moves the key.
    pub fn extra_write_ring_owners(&self, record_key: &RecordKey) -> Vec<MemberId> {
        let sites = self
            .extra_write_ring(record_key)
            .into_iter()
            .flat_map(|ring| self.owners_in_ring(ring, record_key));
        sites.flat_map(|site| site.nodes).copied().collect()
    }

    /// Returns the key's owners in all sites and in both rings, each once.
    pub fn owners_in_both_rings(&self, record_key: &RecordKey) -> Vec<MemberId> {
        let mut owners = self.owners(record_key);
        let mut others = self.extra_write_ring_owners(record_key);
        others.retain(|node| !owners.contains(node));
        owners.append(&mut others);
        owners
    }

    /// Returns the quorum for this node's clients, in the ring that serves reads.
    pub fn quorum_for_local_clients(&self, record_key: &RecordKey, threshold: Threshold) -> Quorum {
        self.quorum_for_sites(record_key, threshold, QuorumSiteScope::client_site_only(self.me))
    }

    /// Returns the quorum in the sites of `scope`, in the ring that serves reads.
    pub fn quorum_for_sites(
        &self,
        record_key: &RecordKey,
        threshold: Threshold,
        scope: QuorumSiteScope,
    ) -> Quorum {
        self.quorum_in_ring(&self.ring, record_key, threshold, scope)
    }

    /// Returns the quorum of a partition for this node's clients, in the ring that serves reads.
    pub fn partition_quorum(
        &self,
        bucket: &BucketInfo,
        partition: Partition,
        threshold: Threshold,
    ) -> Quorum {
        Quorum::for_local_site(threshold, &self.ring, partition, bucket, self.own_site())
    }

    /// Returns the quorum that a write needs. While a ring change moves the key, this is a quorum in both
    /// rings, so later reads see the write even if a different site serves the client in each ring.
    pub fn write_quorum_in_both_rings(
        &self,
        record_key: &RecordKey,
        threshold: Threshold,
        scope: QuorumSiteScope,
    ) -> Quorum {
        let first = self.quorum_for_sites(record_key, threshold, scope);
        let Some(ring) = self.extra_write_ring(record_key) else {
            return first;
        };
        // A node that has not switched yet reads the old ring with the old R, which overlaps only the old W.
        let old = self.catalogue.old_ring_quorums(record_key.bucket);
        let threshold = old.map_or(threshold, |old| threshold.with_bucket_defaults(old));
        first.joint_quorum_with(self.quorum_in_ring(ring, record_key, threshold, scope))
    }

    /// Returns the site that has a majority of these owners. `None` if none has, or the ring has one site.
    pub fn site_with_owner_majority(&self, owners: &[MemberId]) -> Option<&str> {
        if !self.has_several_sites() {
            return None;
        }
        let sites = || owners.iter().map(|node| self.site_of(*node));
        sites().find(|home| 2 * sites().filter(|site| site == home).count() > owners.len())
    }

    /// True if the `usable` owners and the reachable fallbacks meet a bucket's read quorum or write quorum in
    /// more than half of the partitions.
    pub fn has_quorum_for_most_keys(
        &self,
        bucket: &Bucket,
        usable: impl Fn(MemberId) -> bool,
    ) -> bool {
        let partitions = self.ring.partitions();
        let has_quorum = |at: &u32| {
            let token = *partitions.token_range(Partition(*at)).start();
            let record_key = RecordKey { bucket: bucket.id, ..RecordKey::token_lower_bound(token) };
            let is_met = |quorum: Quorum| {
                let fallbacks = || self.reachable_fallbacks(&record_key, quorum.owners());
                quorum.is_met(&usable)
                    || bucket.info.sloppy
                        && quorum
                            .is_met_with_fallbacks(&usable, SloppyFallbacks::Spare(&fallbacks()))
            };
            let writes = Threshold::default_for_writes(&bucket.info);
            is_met(self.write_quorum_in_both_rings(
                &record_key,
                writes,
                QuorumSiteScope::client_site_only(self.me),
            )) || bucket.mode_rules().has_tunable_quorums()
                && is_met(self.quorum_for_local_clients(
                    &record_key,
                    Threshold::default_for_reads(&bucket.info),
                ))
        };
        let half = partitions.count() as usize / 2;
        (0..partitions.count()).filter(has_quorum).nth(half).is_some()
    }

    fn quorum_in_ring(
        &self,
        ring: &Ring,
        record_key: &RecordKey,
        threshold: Threshold,
        scope: QuorumSiteScope,
    ) -> Quorum {
        // The bucket is unknown or dropped. A quorum without owners is never met.
        let Some(bucket) = self.catalogue.info(record_key.bucket) else {
            return Quorum::requiring_all([]);
        };
        let partition = ring.partitions().partition_of_token(Token::new(record_key.token));
        let site = self.site_of(scope.entry_node);
        if scope.count == 1 || !mode::bucket_rules(bucket).has_tunable_quorums() {
            return Quorum::for_local_site(threshold, ring, partition, bucket, site);
        }
        let first = ring.owners_serving_site(partition, bucket.placement(), site);
        let mut sites: Vec<_> = self.owners_in_ring(ring, record_key).collect();
        let takes_all = sites.len() <= scope.count.into();
        sites.sort_by_cached_key(|owners| {
            let is_short = !Quorum::required_in_each_site(threshold, [*owners])
                .is_met(|node| self.can_reach(node));
            let distance = owners.nodes.iter().map(|node| self.gossip.round_trip_time(*node)).max();
            (Some(*owners) != first, (!takes_all).then_some((is_short, distance)))
        });
        Quorum::required_in_each_site(threshold, sites.into_iter().take(scope.count.into()))
    }

    fn extra_write_ring(&self, record_key: &RecordKey) -> Option<&Ring> {
        let ring = self.second_ring.as_deref();
        ring.filter(|_| self.config.may_change_token_owners(Token::new(record_key.token)))
    }

    fn owners_in_ring<'a>(
        &self,
        ring: &'a Ring,
        record_key: &RecordKey,
    ) -> impl Iterator<Item = KeyOwnersInSite<'a>> + use<'a> {
        let partition = ring.partitions().partition_of_token(Token::new(record_key.token));
        let placement = self.catalogue.placement(record_key.bucket).into_iter();
        placement.flat_map(move |placement| ring.partition_owners_by_site(partition, placement))
    }

    /// Returns the key's fallbacks in the sites that satisfy `includes_site`, in order of preference. Owners
    /// in either ring are excluded. While the number of shards changes, the rings offer different shards of
    /// the same nodes, so this compares machines.
    fn fallbacks_in_sites(
        &self,
        record_key: &RecordKey,
        includes_site: impl Fn(&str) -> bool,
    ) -> Vec<MemberId> {
        let mut fallbacks = Vec::new();
        let holders = self.owners_in_both_rings(record_key);
        for ring in [&*self.ring].into_iter().chain(self.extra_write_ring(record_key)) {
            let partition = ring.partitions().partition_of_token(Token::new(record_key.token));
            for owners in
                self.owners_in_ring(ring, record_key).filter(|owners| includes_site(owners.site))
            {
                for node in ring.fallbacks_in_site(partition, owners).take(FALLBACKS_MAX) {
                    if !holders.iter().chain(&fallbacks).any(|used| used.shares_node_with(node)) {
                        fallbacks.push(node);
                    }
                }
            }
        }
        fallbacks
    }

    /// Returns the key's fallbacks in all sites, and its owners, which may have been fallbacks in an earlier
    /// ring. So may the other shards of their nodes, if that ring had another number of shards. Omits the
    /// members that were declared dead.
    pub fn possible_hint_holders(&self, record_key: &RecordKey) -> Vec<MemberId> {
        let mut nodes = self.fallbacks_in_sites(record_key, |_| true);
        nodes.extend(self.owners_in_both_rings(record_key));
        for ring in [&self.ring].into_iter().chain(&self.second_ring) {
            for id in ring.members().iter().map(|member| member.id) {
                if nodes.iter().any(|node| node.shares_node_with(id)) && !nodes.contains(&id) {
                    nodes.push(id);
                }
            }
        }
        nodes.retain(|node| !self.config.dead.contains(node));
        nodes
    }

    /// Returns the key's fallbacks in the site of `owner`. A hint never leaves its owner's site.
    pub fn fallbacks_in_owner_site(
        &self,
        record_key: &RecordKey,
        owner: MemberId,
    ) -> Vec<MemberId> {
        self.fallbacks_in_sites(record_key, |site| site == self.site_of(owner))
    }

    /// Returns the key's reachable fallbacks in the sites of `owners`, in the order in which reads and writes
    /// use them. Zones with fewer copies of the key come first.
    pub fn reachable_fallbacks(
        &self,
        record_key: &RecordKey,
        owners: &[MemberId],
    ) -> Vec<MemberId> {
        let mut all = self.fallbacks_in_sites(record_key, |site| {
            owners.iter().any(|owner| self.site_of(*owner) == site)
        });
        all.retain(|node| self.can_reach(*node));
        let mut copies = self.owners(record_key);
        copies.retain(|owner| self.can_reach(*owner));
        let mut zones: Vec<_> = copies.iter().map(|owner| self.zone_of(*owner)).collect();
        let mut ranked = Vec::with_capacity(all.len());
        for node in all {
            let zone = self.zone_of(node);
            let earlier = zones.iter().filter(|other| **other == zone).count();
            ranked.push(((zone.site, earlier), node));
            zones.push(zone);
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, node)| node).collect()
    }

    /// Returns the zone of a member of either ring.
    pub fn zone_of(&self, node: MemberId) -> Zone<'_> {
        Zone {
            site: self.site_of(node),
            name: self.config.member(node).map(|member| member.zone.as_str()),
        }
    }

    /// True if this node owns the key, in the old or the new ring during a ring change.
    pub fn is_owned_here(&self, record_key: &RecordKey) -> bool {
        self.is_owned_by(self.me, record_key)
    }

    /// True if `node` owns the key, in the old or the new ring during a ring change.
    pub fn is_owned_by(&self, node: MemberId, record_key: &RecordKey) -> bool {
        let owns =
            |ring| self.owners_in_ring(ring, record_key).any(|site| site.nodes.contains(&node));
        owns(&self.ring) || self.extra_write_ring(record_key).is_some_and(owns)
    }

    /// Returns a bucket's number of replicas in this site, if it is more than clients assume.
    pub fn site_replicas_if_above_default(&self, bucket: BucketId) -> Option<u8> {
        let placement = self.catalogue.placement(bucket)?;
        let mut counts = self.ring.replicas_per_site(placement);
        counts
            .find(|(site, count)| *count > GetReply::DEFAULT_REPLICAS && *site == self.own_site())
            .map(|(_, count)| count)
    }

    /// True if the bucket has replicas in this node's site, in the old or the new ring.
    pub fn has_replicas_in_this_site(&self, bucket: BucketId) -> bool {
        self.has_replicas_in_site(bucket, self.own_site())
    }

    /// True if the bucket has replicas in `site`, in the old or the new ring.
    pub fn has_replicas_in_site(&self, bucket: BucketId, site: &str) -> bool {
        let mut rings = [&self.ring].into_iter().chain(&self.second_ring);
        let placement = self.catalogue.placement(bucket);
        placement.is_some_and(|placement| {
            rings.any(|ring| ring.replicas_per_site(placement).any(|(name, _)| name == site))
        })
    }

    /// Returns the indexed buckets that have replicas in this site. A site must delete the indexes of a
    /// bucket that has moved away, because they contain keys and field values.
    pub fn locally_indexed_buckets(&self) -> BTreeMap<BucketId, Arc<BucketInfo>> {
        let mut indexed = self.catalogue.indexed_buckets();
        indexed.retain(|bucket, _| self.has_replicas_in_this_site(*bucket));
        indexed
    }

    /// Returns the site whose replicas of a bucket serve this node's clients. `None` for a strong bucket.
    pub fn site_serving_local_clients(&self, bucket: &BucketInfo) -> Option<&str> {
        let serving =
            self.ring.owners_serving_site(Partition(0), bucket.placement(), self.own_site());
        serving
            .filter(|_| mode::bucket_rules(bucket).has_tunable_quorums())
            .map(|owners| owners.site)
    }
}
