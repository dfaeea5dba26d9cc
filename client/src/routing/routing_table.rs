//! The client's copy of the ring, with the connection state (link) of each member of its site.

use std::{collections::BTreeMap, sync::Arc};

use arc_swap::ArcSwap;
use quorate_ring::{Member, MemberId, Ring, Token};
use quorate_wire::GetReply;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::{
    connection::node_state::NodeLink,
    policy::node_selection::{
        Candidate, LinkHealth, SelectionPolicy, is_healthy_replica, pick_best_node,
    },
};

const DEFAULT_REPLICA_COUNT: usize = GetReply::DEFAULT_REPLICAS as usize;

/// The nodes that can serve a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RoutingTarget<'a> {
    /// The replicas of a key.
    Key(&'a str, &'a [u8]),
    /// Any node.
    Any,
}

/// The routing table: the ring, and the connection state (link) of each member of the client's site.
#[derive(Debug)]
pub(crate) struct RoutingTable {
    epoch: u64,
    ring: Ring,
    site: String,
    links: BTreeMap<MemberId, Arc<NodeLink>>,
    /// Each bucket's replica count, as reported by reads under this ring. Other buckets are assumed to have
    /// the default count. If they have fewer replicas, a node that is not a replica forwards the request.
    replica_counts: ArcSwap<BTreeMap<String, u8>>,
}

impl RoutingTable {
    /// Builds the routing table for `ring`. Members whose address is unchanged keep their connection
    /// from `old`.
    pub(crate) fn new(ring: Ring, site: &str, old: Option<&Self>) -> Self {
        let links = ring.members_in_site(site).map(|member| {
            let existing = old
                .and_then(|old| old.links.get(&member.id))
                .filter(|link| link.address == member.address);
            let link = existing.cloned().unwrap_or_else(|| {
                Arc::new(NodeLink::new(Some(member.name.clone()), member.address.clone()))
            });
            (member.id, link)
        });
        Self {
            epoch: ring.epoch().get(),
            links: links.collect(),
            replica_counts: ArcSwap::default(),
            site: site.to_owned(),
            ring,
        }
    }

    fn replica_count(&self, bucket: &str) -> u8 {
        let reported = self.replica_counts.load().get(bucket).copied();
        reported.unwrap_or(GetReply::DEFAULT_REPLICAS)
    }

    /// Records how many replicas a bucket has in this site.
    pub(crate) fn cache_bucket_replica_count(&self, bucket: &str, count: u8) {
        if self.replica_count(bucket) != count {
            // If a concurrent call overwrites this entry, the next read restores it.
            let mut all = BTreeMap::clone(&self.replica_counts.load());
            all.insert(bucket.to_owned(), count);
            self.replica_counts.store(Arc::new(all));
        }
    }

    /// Removes all ring members from routing, so that requests go only to the profile's seed addresses.
    pub(crate) fn clear_members(&mut self) {
        self.links.clear();
    }

    /// True if `ring` is newer, or has the same epoch but other addresses.
    pub(crate) fn is_outdated_by_ring(&self, ring: &Ring) -> bool {
        let addresses_differ = || {
            let id_and_address = |member: &Member| (member.id, member.address.clone());
            !ring.members().iter().map(id_and_address).eq(self
                .ring
                .members()
                .iter()
                .map(id_and_address))
        };
        let epoch = ring.epoch().get();
        self.epoch < epoch || self.epoch == epoch && addresses_differ()
    }

    pub(crate) const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the connection state of the ring member with this name.
    pub(crate) fn node_link_by_name(&self, name: &str) -> Option<&Arc<NodeLink>> {
        self.links.get(&MemberId::from_name(name))
    }

    pub(crate) fn member_node_links(&self) -> impl Iterator<Item = &Arc<NodeLink>> {
        self.links.values()
    }

    /// Chooses the best node for a request among those not in `tried`. The `seeds` (addresses from
    /// the profile) are a last resort.
    pub(crate) fn choose_node<'a>(
        &'a self,
        seeds: &'a [Arc<NodeLink>],
        route: RoutingTarget<'_>,
        preference: SelectionPolicy,
        tried: &[Arc<NodeLink>],
        inputs: NodeSelectionInputs,
    ) -> Option<&'a Arc<NodeLink>> {
        let mut eligible = CandidateNodes::default();
        let untried = |link: &&Arc<NodeLink>| !tried.iter().any(|tried| Arc::ptr_eq(tried, link));
        match route {
            RoutingTarget::Key(bucket, key) => {
                let token = Token::for_key(self.ring.seed(), bucket, key);
                let partition = self.ring.partitions().partition_of_token(token);
                let owners =
                    self.ring.preference_list(&self.site, partition, self.replica_count(bucket));
                let replicas = owners.iter().filter_map(|id| self.links.get(id));
                eligible.add_candidates(replicas.filter(untried), true, inputs.now);
                if let Some(good) = eligible.best_if_healthy_replica(preference, inputs.random) {
                    return Some(good);
                }
                let others = self.links.iter().filter(|(id, _)| !owners.contains(id));
                eligible.add_candidates(
                    others.map(|(_, link)| link).filter(untried),
                    false,
                    inputs.now,
                );
            }
            RoutingTarget::Any => {
                eligible.add_candidates(self.member_node_links().filter(untried), true, inputs.now);
            }
        }
        // Seeds (the addresses in the profile) lead to ring members too, so use them only if no
        // member can be reached. Skip a seed if this request has already reached its address.
        let was_tried = |seed: &Arc<NodeLink>| {
            let mut tried = tried.iter();
            tried.any(|tried| tried.address == seed.address && tried.connection().is_some())
        };
        if eligible.candidates.iter().all(|one| one.health == LinkHealth::Down) {
            let seeds = seeds.iter().filter(untried).filter(|seed| !was_tried(seed));
            eligible.add_candidates(seeds, false, inputs.now);
        }
        let best = pick_best_node(&eligible.candidates, preference, inputs.random)?;
        Some(eligible.links[best])
    }
}

/// The changing inputs for choosing a node: the current time and a random number.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeSelectionInputs {
    pub(crate) now: Instant,
    pub(crate) random: u64,
}

/// The nodes collected so far as candidates for a request, each with its connection state.
#[derive(Default)]
struct CandidateNodes<'a> {
    links: SmallVec<&'a Arc<NodeLink>, DEFAULT_REPLICA_COUNT>,
    candidates: SmallVec<Candidate, DEFAULT_REPLICA_COUNT>,
}

impl<'a> CandidateNodes<'a> {
    fn add_candidates(
        &mut self,
        links: impl Iterator<Item = &'a Arc<NodeLink>>,
        is_replica: bool,
        now: Instant,
    ) {
        for link in links {
            self.links.push(link);
            self.candidates.push(link.routing_candidate(is_replica, now));
        }
    }

    /// Returns the best candidate so far if it is a healthy replica, since no other node can rank higher.
    fn best_if_healthy_replica(
        &self,
        preference: SelectionPolicy,
        random: u64,
    ) -> Option<&'a Arc<NodeLink>> {
        let best = pick_best_node(&self.candidates, preference, random)?;
        is_healthy_replica(&self.candidates, best).then(|| self.links[best])
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_ring::{DEFAULT_SITE_NAME, PartitionCount, Placement};

    use super::*;
    use crate::policy::node_selection::splitmix64;

    fn ring(count: usize) -> Ring {
        let members = (1..=count)
            .map(|n| Member::new(&format!("n{n}"), &format!("127.0.0.1:{n}"), "z", 1).unwrap())
            .collect();
        Ring::initial(members, PartitionCount::new(64).unwrap(), 7, 3).unwrap()
    }

    fn inputs(random: u64) -> NodeSelectionInputs {
        NodeSelectionInputs { now: Instant::now(), random: splitmix64(random) }
    }

    fn failover_order(
        table: &RoutingTable,
        seeds: &[Arc<NodeLink>],
        route: RoutingTarget<'_>,
    ) -> Vec<String> {
        let mut tried: Vec<Arc<NodeLink>> = Vec::new();
        let first = SelectionPolicy::First;
        while let Some(link) = table.choose_node(seeds, route, first, &tried, inputs(0)) {
            tried.push(link.clone());
        }
        tried.iter().map(|link| link.display_name()).collect()
    }

    #[test]
    fn failover_tries_replicas_then_other_members_then_seeds() {
        let table = RoutingTable::new(ring(5), DEFAULT_SITE_NAME, None);
        let seeds = [Arc::new(NodeLink::new(None, "seed:1".to_owned()))];
        let order = failover_order(&table, &seeds, RoutingTarget::Key("b", b"k"));
        let token = Token::for_key(7, "b", b"k");
        let owners = table.ring.owners(token, Placement::new(3)).to_vec();
        for (label, id) in order.iter().zip(&owners) {
            assert_eq!(*label, table.links[id].display_name());
        }
        assert_eq!(order.len(), 6);
        assert_eq!(order.iter().collect::<BTreeSet<_>>().len(), 6);
        assert_eq!(order[5], "seed:1");
    }

    #[test]
    fn requests_stay_in_client_site() {
        let link_of = |member: &Member| {
            let site = if member.name.as_str() < "n5" { "eu" } else { "us" };
            member.clone().with_site(site).unwrap()
        };
        let members = ring(6).members().iter().map(link_of).collect();
        let ring = Ring::initial(members, PartitionCount::new(64).unwrap(), 7, 3).unwrap();
        let table = RoutingTable::new(ring, "us", None);
        for route in [RoutingTarget::Key("b", b"k"), RoutingTarget::Any] {
            let mut contacted = failover_order(&table, &[], route);
            contacted.sort();
            assert_eq!(contacted, ["n5 (127.0.0.1:5)", "n6 (127.0.0.1:6)"]);
        }
    }

    #[test]
    fn reads_balance_in_flight_requests_across_replicas() {
        let table = RoutingTable::new(ring(3), DEFAULT_SITE_NAME, None);
        let route = RoutingTarget::Key("b", b"k");
        let choose = |random| {
            let link =
                table.choose_node(&[], route, SelectionPolicy::LowestDelay, &[], inputs(random));
            link.unwrap().clone()
        };
        let now = Instant::now();
        let requests: Vec<_> =
            (0..300).map(|random| choose(random).track_in_flight_request(now)).collect();
        let in_flight = |link: &Arc<NodeLink>| link.routing_candidate(true, now).in_flight;
        assert!(table.member_node_links().all(|link| (98..=102).contains(&in_flight(link))));
        drop(requests);
        assert!(table.member_node_links().all(|link| in_flight(link) == 0));
    }

    #[test]
    fn member_with_new_address_gets_new_connection() {
        let old = RoutingTable::new(ring(3), DEFAULT_SITE_NAME, None);
        assert!(!old.is_outdated_by_ring(&ring(3)));
        let n2 = MemberId::from_name("n2");
        let moved = ring(3).with_addresses(|node| (node == n2).then_some("127.0.0.1:99"));
        assert!(old.is_outdated_by_ring(&moved));
        let new = RoutingTable::new(moved, DEFAULT_SITE_NAME, Some(&old));
        let link = |table: &RoutingTable, name| table.node_link_by_name(name).unwrap().clone();
        assert!(Arc::ptr_eq(&link(&old, "n1"), &link(&new, "n1")));
        assert_eq!(link(&new, "n2").display_name(), "n2 (127.0.0.1:99)");
    }

    #[test]
    fn ring_update_keeps_connections_to_remaining_members() {
        let old = RoutingTable::new(ring(3), DEFAULT_SITE_NAME, None);
        let new = RoutingTable::new(ring(4), DEFAULT_SITE_NAME, Some(&old));
        for name in ["n1", "n2", "n3"] {
            assert!(Arc::ptr_eq(
                old.node_link_by_name(name).unwrap(),
                new.node_link_by_name(name).unwrap()
            ));
        }
        assert!(old.node_link_by_name("n4").is_none() && new.node_link_by_name("n4").is_some());
    }
}
