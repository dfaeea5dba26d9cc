//! Cuts whole sites off, and keeps each client's requests in its site.

use quorate_wire::{Request, Sites};

use crate::{
    clients::workload::{Attempt, Call},
    world::{Event, World},
};

/// The shortest and the longest network partition of a site, in nanoseconds. Most are long enough for
/// restarts within them.
const PARTITION_DURATION: (u64, u64) = (1_000_000_000, 15_000_000_000);

impl World {
    /// Schedules the next network partition of a site, if the run enables them.
    pub(crate) fn plan_site_partition(&mut self) {
        if let Some(mean) = self.options.sites.partition_interval {
            let at = self.now + self.site_oracle.rng.exponential(mean);
            self.queue.push(at, Event::SitePartition(None));
        }
    }

    /// Reconnects the site `cut` if given, and otherwise partitions a random site.
    pub(crate) fn partition_site(&mut self, cut: Option<usize>) {
        if !self.faults_on {
            return;
        }
        if let Some(site) = cut {
            self.cut_site(site, false, false);
            return self.plan_site_partition();
        }
        let rng = &mut self.site_oracle.rng;
        let site = *rng.pick(&self.options.sites.node_sites);
        let (outward, inward) =
            *rng.pick(&[(true, true), (true, true), (true, false), (false, true)]);
        let end = self.now + rng.between(PARTITION_DURATION.0, PARTITION_DURATION.1);
        self.site_oracle.partition_count += 1;
        self.cut_site(site, outward, inward);
        self.queue.push(end, Event::SitePartition(Some(site)));
    }

    /// Cuts or restores the links that leave a site, and those that enter it.
    pub fn cut_site(&mut self, site: usize, outward: bool, inward: bool) {
        let all = 0..self.processes.len();
        let (inside, outside): (Vec<_>, Vec<_>) =
            all.partition(|node| self.options.sites.site(*node) == site);
        for (one, other) in
            inside.iter().flat_map(|one| outside.iter().map(move |other| (*one, *other)))
        {
            self.network.set_cut(one, other, outward);
            self.network.set_cut(other, one, inward);
        }
        self.record_health();
    }

    /// Routes a request to a node in its client's site, and makes some requests require all sites. All
    /// attempts of a write go to one site, as do requests checked against one client's state, like feed
    /// polls.
    pub(crate) fn route_to_client_site(&self, attempt: &mut Attempt) {
        let sites = &self.options.sites;
        let number = match attempt.call {
            _ if sites.client_sites.is_empty() => return,
            Call::Admin
            | Call::BucketChange(_)
            | Call::FencingToken(_)
            | Call::BulkLoad(..)
            | Call::Strong(..)
            | Call::RedisQueue(..) => return,
            Call::Write(index) | Call::ReuseId(index) => index.index(),
            Call::Document(op) => op,
            Call::Read(_) => usize::try_from(attempt.serial).unwrap_or(0),
            Call::List(_) | Call::Query(_) | Call::Counter(_) | Call::Feed(_) => 0,
        };
        let site = sites.client_site(number);
        let nodes: Vec<_> =
            (0..self.processes.len()).filter(|node| sites.site(*node) == site).collect();
        attempt.target = nodes[attempt.target % nodes.len()];
        let is_everywhere = sites.uses_all_sites(number);
        if let Request::Get(quorate_wire::GetRequest { sites, .. })
        | Request::Put(quorate_wire::WriteRequest { sites, .. })
        | Request::Delete(quorate_wire::WriteRequest { sites, .. }) = &mut attempt.request
        {
            *sites = is_everywhere.then_some(Sites::All);
        }
    }
}
