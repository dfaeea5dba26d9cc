//! Draws the sites of a run, and the placements of its buckets.

use quorate_ring::Phase;

use super::{DirFaults, LossTiming, MS, Options};
use crate::world::rng::Rng;

/// The lowest seed whose run uses placements. Most runs from this seed upwards have several sites.
pub const FIRST_SEED_WITH_SITES: u64 = 1 << 40;
/// The names of the sites.
pub const SITES: [&str; 3] = ["eu", "us", "ch"];
/// The placement of the buckets that are not strong.
pub const PLACEMENT: &str = "data";
/// The placement of the strong bucket.
pub const STRONG_PLACEMENT: &str = "votes";
/// The name of the bucket with uneven quorums, and of its placement.
pub const OVERLAP_BUCKET: &str = "overlap";

/// The sites of a run. By default there is one site, and buckets specify N instead of a placement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SiteOptions {
    /// The site of each process, spare ones included, as an index of [`SITES`]. Empty by default.
    pub node_sites: Vec<usize>,
    /// The number of zones, to which the nodes are assigned in turn. Zero puts all into the default zone.
    pub zones: usize,
    /// The initial replica counts of [`PLACEMENT`], such as `eu=3,us=3`.
    pub counts: String,
    /// The initial replica counts of [`STRONG_PLACEMENT`].
    pub strong_counts: String,
    /// The replica counts of up to two more strong buckets, whose home sites may be lost. Each bucket has a
    /// placement with the same name.
    pub home_site_counts: Vec<String>,
    /// How much longer a message takes between two sites, in nanoseconds.
    pub delay: u64,
    /// The sites to which clients send requests. Empty if a scenario chooses the target of each request.
    pub client_sites: Vec<usize>,
    /// One in this many gets and writes requires a quorum in all sites. Zero means none.
    pub all_sites_one_in: u64,
    /// The mean time between two network partitions of a site, in nanoseconds; `None` if there are none.
    pub partition_interval: Option<u64>,
    /// Whether a site may get a replica count other than three. Clients then use the bucket's quorums.
    pub changes_n: bool,
    /// The initial R and W of [`OVERLAP_BUCKET`], if it exists. Its N is R + W - 1.
    pub overlap_quorums: Option<(u8, u8)>,
    /// True if one node of the first site dies permanently, instead of a whole site. No node leaves that
    /// site, so it keeps at least three.
    pub loses_one_node: bool,
}

impl SiteOptions {
    /// Returns sites with `nodes_in[i]` nodes in site `i`. Nodes are numbered site by site.
    #[must_use]
    pub fn of(nodes_in: &[usize], counts: &str, strong_counts: &str) -> Self {
        let nodes = nodes_in.iter().enumerate().flat_map(|(site, size)| vec![site; *size]);
        Self {
            node_sites: nodes.collect(),
            counts: counts.to_owned(),
            strong_counts: strong_counts.to_owned(),
            ..Self::default()
        }
    }

    /// True if the buckets have placements.
    #[must_use]
    pub const fn is_on(&self) -> bool {
        !self.node_sites.is_empty()
    }

    /// Returns the site to which the operation with this number is sent.
    #[must_use]
    pub fn client_site(&self, number: usize) -> usize {
        number.checked_rem(self.client_sites.len()).map_or(0, |at| self.client_sites[at])
    }

    /// Returns whether the operation with this number requires a quorum in all sites.
    pub(crate) fn uses_all_sites(&self, number: usize) -> bool {
        (number as u64 / 3).checked_rem(self.all_sites_one_in) == Some(1)
    }

    /// Returns the index of a node's site.
    #[must_use]
    pub fn site(&self, node: usize) -> usize {
        self.node_sites.get(node).copied().unwrap_or(0)
    }
}

impl Options {
    /// Distributes the nodes over sites, if the seed is at least [`FIRST_SEED_WITH_SITES`].
    pub(super) fn with_sites(mut self) -> Self {
        if self.seed < FIRST_SEED_WITH_SITES {
            return self;
        }
        let mut rng = Rng::new(self.seed, 0x0942);
        let (nodes_in, counts, strong): (&[usize], &[&str], &[&str]) = *rng.pick(&[
            (&[3, 3][..], &["eu=3,us=3", "us=3,eu=3", "eu=3"][..], &["eu=3", "eu=3,us=2"][..]),
            (&[4, 3], &["eu=3,us=3"], &["us=3", "eu=3,us=3"]),
            (&[4, 4], &["eu=3,us=3", "us=3"], &["eu=3", "eu=3,us=2"]),
            (&[3, 3, 1], &["eu=3,us=3"], &["eu=2,us=2,ch=1", "eu=3"]),
            (&[3, 3, 3], &["eu=3,us=3,ch=3", "ch=3,eu=3"], &["eu=1,us=1,ch=1", "us=3"]),
            (&[5], &["eu=3"], &["eu=3", "eu=5"]),
        ]);
        let counts = *rng.pick(counts);
        let strong = *rng.pick(strong);
        let mut sites = SiteOptions::of(nodes_in, counts, strong);
        self.nodes = sites.node_sites.len();
        self.spare = self.spare.min(2);
        sites.node_sites.extend((0..self.spare).map(|_| rng.index(nodes_in.len().min(2))));
        sites.delay = *rng.pick(&[0, 15, 15, 40, 75]) * MS;
        sites.client_sites = if rng.chance(500_000) {
            (0..nodes_in.len()).collect()
        } else {
            vec![rng.index(nodes_in.len())]
        };
        sites.all_sites_one_in = *rng.pick(&[0, 20, 3]);
        sites.partition_interval = rng.chance(600_000).then(|| rng.between(3_000, 12_000) * MS);
        if rng.chance(400_000) {
            self.ring_interval = Some(rng.between(500, 3_000) * MS);
        }
        sites.changes_n = self.ring_interval.is_some() && nodes_in[0] > 3 && rng.chance(600_000);
        if sites.changes_n {
            self.workload.custom_quorum = 0;
            self.workload.primary_quorum = 0;
        }
        if sites.client_sites.len() > 1 {
            // Preconditions are evaluated only against the local site.
            self.workload.conditional = 0;
        }
        // These faults would leave a site with fewer nodes than replicas.
        self.node_loss = None;
        self.replaces_all_owners = false;
        self.sites = sites;
        self.with_lost_sites(nodes_in).with_overlap_bucket()
    }

    /// Adds the quorum-overlap bucket to runs with ring changes. Its W may be 1, so no fault may lose data.
    fn with_overlap_bucket(mut self) -> Self {
        let keeps_copies = self.dir_faults == DirFaults::NONE
            && self.node_loss.is_none()
            && !self.classes.corrupts_records()
            && self.strong.corruption == 0;
        if self.ring_interval.is_some() && keeps_copies {
            let mut rng = Rng::new(self.seed, 0x0944);
            self.sites.overlap_quorums = Some(*rng.pick(&[(1, 2), (2, 1), (1, 3), (3, 1)]));
        }
        self
    }

    /// Adds permanent losses to runs without other data loss. Half of the runs with a minority site lose a
    /// site. Half of the remaining runs lose one node of the first site, if it has more than three.
    fn with_lost_sites(mut self, nodes_in: &[usize]) -> Self {
        let mut rng = Rng::new(self.seed, 0x0943);
        let is_intact = self.dir_faults == DirFaults::NONE
            && !self.classes.corrupts_records()
            && self.strong.corruption == 0;
        let loses_site =
            is_intact && nodes_in.iter().any(|size| 2 * size < self.nodes) && rng.chance(500_000);
        if is_intact && !loses_site && nodes_in[0] > 3 && rng.chance(500_000) {
            self.sites.loses_one_node = true;
            self.workload.w_min = 2;
        }
        if loses_site || self.sites.loses_one_node {
            let steps = [Phase::Moving, Phase::Switched, Phase::Stable].map(LossTiming::InPhase);
            self.node_loss = Some(*rng.pick(&[steps, [LossTiming::AnyTime; 3]].concat()));
            let interval = rng.between(500, 3_000) * MS;
            self.ring_interval.get_or_insert(interval);
        }
        if loses_site {
            // Give every site clients, so that the lost site has writes. The first client site always
            // survives.
            self.sites.client_sites = (0..nodes_in.len()).collect();
            self.sites.client_sites.rotate_left(rng.index(nodes_in.len() - 1));
            self.workload.conditional = 0;
            let first = SITES[self.sites.client_sites[0]];
            for &site in &self.sites.client_sites[1..] {
                let home = SITES[site];
                self.sites.home_site_counts.push(if nodes_in[site] > 1 && rng.chance(600_000) {
                    format!("{home}=2,{first}=1")
                } else {
                    format!("{home}=1")
                });
            }
        }
        self
    }
}
