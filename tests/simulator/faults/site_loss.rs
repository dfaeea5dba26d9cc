//! Permanent loss of a site, and the ring changes with which the operator removes it.
//!
//! A site is lost only if the cluster is configured to survive that: a majority of members remains, each
//! bucket has replicas elsewhere, and the site holds no majority of a strong key's owners. Later reads need
//! not reflect results that only this site's clients saw. A write may be lost if only this site acknowledged
//! it, and no other site had it when the site died.
//!
//! The buckets of `oracle::fencing_tokens` are an exception: they may lose their home site or all replicas.

use quorate_ring::{Change, Partition, Placement, Ring, SiteCounts};
use quorate_runtime::cluster::buckets::Catalogue;
use quorate_wire::{BucketInfo, Mode, StagedChange};

use crate::{
    clients::history::OpIndex, options::sites::SITES, oracle::fencing_tokens, world::World,
};

/// Returns whether the replicas in `site` serve requests from the site `clients`.
fn serves(ring: &Ring, placement: Placement, site: usize, clients: usize) -> bool {
    let serving = ring.owners_serving_site(Partition(0), placement, SITES[clients]);
    serving.is_some_and(|owners| owners.site == SITES[site])
}

impl World {
    /// Returns the ring that serves reads and, during a ring change, the write-only ring.
    fn active_rings(&self) -> Vec<Ring> {
        let config = self.rings.newest();
        config.write_only_ring().into_iter().chain([config.ring_for_reads()]).collect()
    }

    /// Kills a random site whose loss the cluster can survive, if there is one.
    pub(super) fn lose_random_site(&mut self) {
        let catalogue = Catalogue::from_bytes(&self.rings.newest().buckets);
        let (Ok(catalogue), Some(&first)) = (catalogue, self.options.sites.client_sites.first())
        else {
            return;
        };
        let rings = self.active_rings();
        let buckets = catalogue.list();
        let outlives = |ring: &Ring, site: usize| {
            let is_safe = |bucket: &BucketInfo| {
                if fencing_tokens::BUCKETS.contains(&&bucket.name[..]) {
                    return true;
                }
                if bucket.mode == Mode::Strong {
                    let all = || ring.partition_owners_by_site(Partition(0), bucket.placement());
                    let count = all().map(|owners| owners.nodes.len()).sum();
                    return all().all(|owners| {
                        owners.site != SITES[site] || 2 * owners.nodes.len() <= count
                    });
                }
                // The oracles of counters, queries and feeds have no exemption for site loss, so spare the
                // site that serves their clients.
                !serves(ring, bucket.placement(), site, first)
            };
            2 * ring.members_in_site(SITES[site]).count() < ring.members().len()
                && buckets.iter().all(is_safe)
        };
        let sites: Vec<usize> = (0..SITES.len())
            .filter(|site| *site != first && self.options.sites.node_sites.contains(site))
            .filter(|site| rings.iter().all(|ring| outlives(ring, *site)))
            .collect();
        if !sites.is_empty() {
            let site = *self.node_loss.rng.pick(&sites);
            self.lose_site(site);
        }
    }

    /// Permanently kills all nodes of a site. The operator removes them by the end of the run.
    pub fn lose_site(&mut self, site: usize) {
        let (dead, others): (Vec<usize>, Vec<usize>) =
            (0..self.processes.len()).partition(|node| self.options.sites.site(*node) == site);
        self.site_oracle.lost_site = Some(site);
        for node in dead {
            self.kill_permanently(node);
        }
        for (index, at) in (0..).map(OpIndex).zip(0..self.history.ops.len()) {
            let is_only_there = !others.iter().any(|node| self.holds_write(*node, index));
            self.history.ops[at].lost_site = u8::from(is_only_there) << site;
        }
        for ring in self.active_rings() {
            let served = (0..SITES.len()).filter(|clients| {
                *clients == site || serves(&ring, self.layout.placement, site, *clients)
            });
            self.read_oracle.orphaned_sites |= served.map(|clients| 1 << clients).sum::<u8>();
        }
    }

    /// Returns the ring changes that remove a site, each with its description in the list of staged changes.
    pub(crate) fn site_removal_steps(&self, site: usize) -> Vec<(String, StagedChange)> {
        let ring = self.rings.newest().ring_for_reads();
        let rules = ring.placement_rules().values();
        let placements =
            rules.filter(|rule| rule.counts.in_site(SITES[site]) > 0).filter_map(|rule| {
                let left = rule.counts.iter().filter(|(name, _)| *name != SITES[site]);
                let mut left: Vec<_> =
                    left.map(|(name, count)| format!("{name}={count}")).collect();
                if left.is_empty() && fencing_tokens::BUCKETS.contains(&&rule.name[..]) {
                    left.extend(
                        ring.sites()
                            .find(|other| *other != SITES[site])
                            .map(|other| format!("{other}=1")),
                    );
                }
                // Skip a placement with no site left. Only fencing-token buckets use one, and they moved
                // above.
                let name = rule.name.clone();
                let counts = left.join(",").parse::<SiteCounts>().ok()?;
                let text = Change::Placement(name.clone(), counts.clone()).to_cli_arguments();
                Some((text, StagedChange::Placement { name, counts }))
            });
        let removals = self.dead_members().into_iter().map(|node| {
            let text = Change::Remove(node.clone()).to_cli_arguments();
            (text, StagedChange::Remove { node })
        });
        placements.chain(removals).collect()
    }
}
