//! The client's copy of the ring, with the connection state (link) of each member of its site.

use std::{collections::BTreeMap, sync::Arc};

use arc_swap::ArcSwap;
use quorate_ring::{Member, NodeId, Ring, Token};
use quorate_wire::GetReply;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::{
    link::Link,
    routing::{Candidate, Health, Preference, is_good, pick},
};

const REPLICAS: usize = GetReply::USUAL_REPLICAS as usize;

/// The nodes that can serve a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Route<'a> {
    /// The replicas of a key.
    Key(&'a str, &'a [u8]),
    /// Any node.
    Any,
}

/// The routing table: the ring, and the connection state (link) of each member of the client's site.
#[derive(Debug)]
pub(crate) struct Table {
    epoch: u64,
    ring: Ring,
    site: String,
    links: BTreeMap<NodeId, Arc<Link>>,
    /// The replica counts that reads have reported under this ring, by bucket. Other buckets are assumed to
    /// have the usual number. If they have fewer, a node that is not a replica forwards the request.
    replicas: ArcSwap<BTreeMap<String, u8>>,
}

impl Table {
    /// Builds the routing table for `ring`. Members whose address is unchanged keep their connection
    /// from `old`.
    pub(crate) fn new(ring: Ring, site: &str, old: Option<&Self>) -> Self {
        let links = ring.members_in(site).map(|member| {
            let known = old
                .and_then(|old| old.links.get(&member.id))
                .filter(|link| link.address == member.address);
            let link = known.cloned().unwrap_or_else(|| {
                Arc::new(Link::new(Some(member.name.clone()), member.address.clone()))
            });
            (member.id, link)
        });
        Self {
            epoch: ring.epoch().get(),
            links: links.collect(),
            replicas: ArcSwap::default(),
            site: site.to_owned(),
            ring,
        }
    }

    fn replicas_of(&self, bucket: &str) -> u8 {
        let reported = self.replicas.load().get(bucket).copied();
        reported.unwrap_or(GetReply::USUAL_REPLICAS)
    }

    /// Records how many replicas a bucket has in this site.
    pub(crate) fn set_replicas(&self, bucket: &str, count: u8) {
        if self.replicas_of(bucket) != count {
            // If a concurrent call overwrites this entry, the next read restores it.
            let mut all = BTreeMap::clone(&self.replicas.load());
            all.insert(bucket.to_owned(), count);
            self.replicas.store(Arc::new(all));
        }
    }

    /// Leaves only the seeds to choose from.
    pub(crate) fn forget_members(&mut self) {
        self.links.clear();
    }

    /// True if `ring` is newer, or has the same epoch but other addresses.
    pub(crate) fn is_behind(&self, ring: &Ring) -> bool {
        let elsewhere = || {
            let id_and_address = |member: &Member| (member.id, member.address.clone());
            !ring.members().iter().map(id_and_address).eq(self
                .ring
                .members()
                .iter()
                .map(id_and_address))
        };
        let epoch = ring.epoch().get();
        self.epoch < epoch || self.epoch == epoch && elsewhere()
    }

    pub(crate) const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the connection state of the ring member with this name.
    pub(crate) fn link(&self, name: &str) -> Option<&Arc<Link>> {
        self.links.get(&NodeId::of_name(name))
    }

    pub(crate) fn links(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.links.values()
    }

    /// Chooses the best node for a request among those not in `tried`. The `seeds` (addresses from
    /// the profile) are a last resort.
    pub(crate) fn choose<'a>(
        &'a self,
        seeds: &'a [Arc<Link>],
        route: Route<'_>,
        preference: Preference,
        tried: &[Arc<Link>],
        inputs: RoutingInputs,
    ) -> Option<&'a Arc<Link>> {
        let mut known = Candidates::default();
        let fresh = |link: &&Arc<Link>| !tried.iter().any(|tried| Arc::ptr_eq(tried, link));
        match route {
            Route::Key(bucket, key) => {
                let token = Token::of(self.ring.seed(), bucket, key);
                let partition = self.ring.partitions().of(token);
                let owners = self
                    .ring
                    .first_in(&self.site, partition, self.replicas_of(bucket));
                let replicas = owners.iter().filter_map(|id| self.links.get(id));
                known.add(replicas.filter(fresh), true, inputs.now);
                if let Some(good) = known.good(preference, inputs.word) {
                    return Some(good);
                }
                let others = self.links.iter().filter(|(id, _)| !owners.contains(id));
                known.add(
                    others.map(|(_, link)| link).filter(fresh),
                    false,
                    inputs.now,
                );
            }
            Route::Any => {
                known.add(self.links().filter(fresh), true, inputs.now);
            }
        }
        // Seeds (the addresses in the profile) lead to ring members too, so use them only if no
        // member can be reached. Skip a seed whose address has already answered this request.
        let asked = |seed: &Arc<Link>| {
            let mut tried = tried.iter();
            tried.any(|tried| tried.address == seed.address && tried.lane().is_some())
        };
        if known
            .candidates
            .iter()
            .all(|one| one.health == Health::Down)
        {
            let seeds = seeds.iter().filter(fresh).filter(|seed| !asked(seed));
            known.add(seeds, false, inputs.now);
        }
        let best = pick(&known.candidates, preference, inputs.word)?;
        Some(known.links[best])
    }
}

/// The changing inputs for choosing a node: the current time and a random number.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoutingInputs {
    pub(crate) now: Instant,
    pub(crate) word: u64,
}

/// The nodes collected so far as candidates for a request, each with its connection state.
#[derive(Default)]
struct Candidates<'a> {
    links: SmallVec<[&'a Arc<Link>; REPLICAS]>,
    candidates: SmallVec<[Candidate; REPLICAS]>,
}

impl<'a> Candidates<'a> {
    fn add(&mut self, links: impl Iterator<Item = &'a Arc<Link>>, replica: bool, now: Instant) {
        for link in links {
            self.links.push(link);
            self.candidates.push(link.candidate(replica, now));
        }
    }

    /// Returns the best candidate collected so far, if it is a healthy replica that no other node can beat.
    fn good(&self, preference: Preference, word: u64) -> Option<&'a Arc<Link>> {
        let best = pick(&self.candidates, preference, word)?;
        is_good(&self.candidates, best).then(|| self.links[best])
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_ring::{MAIN_SITE, Partitions, Placement};

    use super::*;
    use crate::routing::scatter;

    fn ring(count: usize) -> Ring {
        let members = (1..=count)
            .map(|n| Member::new(&format!("n{n}"), &format!("127.0.0.1:{n}"), "z", 1).unwrap())
            .collect();
        Ring::founding(members, Partitions::new(64).unwrap(), 7, 3).unwrap()
    }

    fn inputs(word: u64) -> RoutingInputs {
        RoutingInputs {
            now: Instant::now(),
            word: scatter(word),
        }
    }

    fn all(table: &Table, seeds: &[Arc<Link>], route: Route<'_>) -> Vec<String> {
        let mut tried: Vec<Arc<Link>> = Vec::new();
        let first = Preference::First;
        while let Some(link) = table.choose(seeds, route, first, &tried, inputs(0)) {
            tried.push(link.clone());
        }
        tried.iter().map(|link| link.label()).collect()
    }

    #[test]
    fn a_key_is_asked_of_its_replicas_first_then_of_everyone_then_of_the_profile() {
        let table = Table::new(ring(5), MAIN_SITE, None);
        let seeds = [Arc::new(Link::new(None, "seed:1".to_owned()))];
        let order = all(&table, &seeds, Route::Key("b", b"k"));
        let token = Token::of(7, "b", b"k");
        let owners = table.ring.owners(token, Placement::new(3)).to_vec();
        for (label, id) in order.iter().zip(&owners) {
            assert_eq!(*label, table.links[id].label());
        }
        assert_eq!(order.len(), 6);
        assert_eq!(order.iter().collect::<BTreeSet<_>>().len(), 6);
        assert_eq!(order[5], "seed:1");
    }

    #[test]
    fn no_request_goes_to_another_site() {
        let link_of = |member: &Member| {
            let site = if member.name.as_str() < "n5" {
                "eu"
            } else {
                "us"
            };
            member.clone().in_site(site).unwrap()
        };
        let members = ring(6).members().iter().map(link_of).collect();
        let ring = Ring::founding(members, Partitions::new(64).unwrap(), 7, 3).unwrap();
        let table = Table::new(ring, "us", None);
        for route in [Route::Key("b", b"k"), Route::Any] {
            let mut asked = all(&table, &[], route);
            asked.sort();
            assert_eq!(asked, ["n5 (127.0.0.1:5)", "n6 (127.0.0.1:6)"]);
        }
    }

    #[test]
    fn reads_go_where_little_is_in_flight() {
        let table = Table::new(ring(3), MAIN_SITE, None);
        let route = Route::Key("b", b"k");
        let choose = |word| {
            let link = table.choose(&[], route, Preference::Soonest, &[], inputs(word));
            link.unwrap().clone()
        };
        let now = Instant::now();
        let flights: Vec<_> = (0..300).map(|word| choose(word).begin(now)).collect();
        let owed = |link: &Arc<Link>| link.candidate(true, now).in_flight;
        assert!(table.links().all(|link| (98..=102).contains(&owed(link))));
        drop(flights);
        assert!(table.links().all(|link| owed(link) == 0));
    }

    #[test]
    fn a_member_that_moved_gets_a_new_link() {
        let old = Table::new(ring(3), MAIN_SITE, None);
        assert!(!old.is_behind(&ring(3)));
        let n2 = NodeId::of_name("n2");
        let moved = ring(3).relocated(|node| (node == n2).then_some("127.0.0.1:99"));
        assert!(old.is_behind(&moved));
        let new = Table::new(moved, MAIN_SITE, Some(&old));
        let link = |table: &Table, name| table.link(name).unwrap().clone();
        assert!(Arc::ptr_eq(&link(&old, "n1"), &link(&new, "n1")));
        assert_eq!(link(&new, "n2").label(), "n2 (127.0.0.1:99)");
    }

    #[test]
    fn a_new_ring_keeps_the_links_of_members_that_stay() {
        let old = Table::new(ring(3), MAIN_SITE, None);
        let new = Table::new(ring(4), MAIN_SITE, Some(&old));
        for name in ["n1", "n2", "n3"] {
            assert!(Arc::ptr_eq(
                old.link(name).unwrap(),
                new.link(name).unwrap()
            ));
        }
        assert!(old.link("n4").is_none() && new.link("n4").is_some());
    }
}
