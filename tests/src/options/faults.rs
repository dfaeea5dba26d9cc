//! Draws the faults beyond the common ones, and the sizes at which nodes reach their limits.

use std::time::Duration;

use quorate_core::model::limits::Limits;
use quorate_ring::Phase;

use super::{Classes, Extras, Loss, MB, MS, Options, TreeOptions, US};
use crate::world::rng::Rng;

impl Options {
    /// Draws the rarer faults of disks, links and clients, and the limits of the nodes.
    pub(super) fn with_rare_faults(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0902);
        let classes = &mut self.classes;
        classes.silent_loss = rng.chance(200_000);
        classes.misdirected = rng.chance(150_000);
        classes.disk_full = rng.chance(250_000);
        classes.clog = rng.chance(300_000);
        classes.odd_partitions = rng.chance(400_000);
        classes.overload = rng.chance(150_000);
        if classes.harm_records() {
            self.workload.w_min = 2;
        }
        self.net.spread = *rng.pick(&[1, 1, 4, 16]);
        self.net.busy = *rng.pick(&[0, 0, 0, 20 * US, 200 * US]);
        self.workload.huge = *rng.pick(&[0, 0, 0, 0, 0, 0, 0, 500]);
        self.workload.forged = *rng.pick(&[0, 0, 5_000, 50_000]);
        self.workload.hasty = *rng.pick(&[0, 0, 20_000, 200_000]);
        self.limits = limits(&mut rng);
        self.classes.ambush = self.classes.bit_rot && rng.chance(500_000);
        self
    }

    /// Draws what loads the cluster: slow disks, narrow links, repeated writes and anti-entropy.
    pub(super) fn with_load(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0904);
        self.classes.brownout = rng.chance(250_000);
        self.net.bandwidth = *rng.pick(&[0, 0, 0, 30 * MB, 3 * MB, MB / 2]);
        self.workload.cancellations = *rng.pick(&[0, 0, 20_000, 200_000]);
        self.workload.reuse = *rng.pick(&[0, 0, 10_000, 100_000]);
        self.trees = TreeOptions {
            interval: Duration::from_secs(*rng.pick(&[1, 2, 4, 8])),
            audit_pause: Duration::from_millis(*rng.pick(&[2_000, 8_000, 16_000, 16_000])),
        };
        // Large values and many siblings cost most of a run's time and rarely find more bugs.
        self.workload.value_max = *rng.pick(&[32, 32, 100, 100, 100, 300, 1_000]);
        self.workload.gets = *rng.pick(&[200_000, 500_000, 500_000, 700_000]);
        self.workload.contextual = *rng.pick(&[500_000, 800_000, 950_000, 950_000]);
        self
    }

    /// In some runs, one node loses its data directory from time to time.
    pub(super) fn with_lost_directories(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0907);
        if !self.classes.harm_records() && rng.chance(500_000) {
            self.extras = Extras {
                wipe: rng.chance(500_000),
                restore: rng.chance(500_000),
                damaged_journal: rng.chance(500_000),
                clone: rng.chance(300_000),
                lying_disk: false,
            };
            if self.extras != Extras::NONE {
                self.workload.w_min = 2;
            }
            // Sometimes switch all other faults off, so that many tombstones are garbage-collected between a
            // backup and its restore.
            if self.extras.restore && rng.chance(400_000) {
                self.classes = Classes::default();
                self.ring_interval = None;
                self.nemesis.interval = self.nemesis.interval.max(3_000 * MS);
            }
        }
        self
    }

    /// In some runs, lowers the limit on the total bytes of a key's siblings so far that a few siblings reach
    /// it.
    pub(super) fn with_full_keys(mut self) -> Self {
        // Lower the limit only in runs without huge values, ttls or reduced queue limits. The same limit also
        // bounds how many expired values a node keeps, and by how much one record may overfill a queue.
        let usual = Limits::default();
        let fits = self.workload.huge == 0
            && self.workload.mortal == 0
            && self.limits.store_bytes_max == usual.store_bytes_max
            && self.limits.hint_bytes_max == usual.hint_bytes_max;
        if fits && Rng::new(self.seed, 0x0924).chance(200_000) {
            self.limits.siblings_bytes_max = 4 * self.workload.value_max;
        }
        self
    }

    /// In some runs, a joining node that votes on strong keys loses its data directory.
    pub(super) fn with_lost_joiners(mut self) -> Self {
        let joins = self.ring_interval.is_some() && self.spare > 0 && self.strong.clients > 0;
        let is_sound = self.extras == Extras::NONE && !self.classes.harm_records();
        if joins && is_sound && Rng::new(self.seed, 0x0925).chance(400_000) {
            self.classes.lost_joiner = true;
            self.extras.wipe = true;
            self.workload.w_min = 2;
        }
        self
    }

    /// In half of the runs with partitions, and in all that also renew values, one outage is much longer than
    /// the others.
    pub(super) fn with_long_outages(mut self) -> Self {
        self.classes.long_outage = self.classes.partition
            && (self.data.lifetimes || Rng::new(self.seed, 0x0987).chance(500_000));
        self
    }

    /// In some runs, processes outlive their first reservation of actor epochs.
    pub(super) fn with_short_leases(mut self) -> Self {
        self.classes.short_lease =
            self.extras == Extras::NONE && Rng::new(self.seed, 0x4e54).chance(250_000);
        self
    }

    /// In most runs, a page of a transfer has only a few records, so that a range takes several pages.
    pub(super) fn with_small_pages(mut self) -> Self {
        let sizes = [1, 600, 4_000, self.limits.transfer_page_bytes];
        // Each page takes a round trip. Between distant sites, a transfer of single records takes minutes.
        let least = if self.sites.delay > 20_000_000 {
            4_000
        } else {
            1
        };
        self.limits.transfer_page_bytes = least.max(*Rng::new(self.seed, 0x09a6).pick(&sizes));
        self
    }

    /// Adds corruption to some runs in which the ring changes while a node dies or strong keys are contended.
    pub(super) fn with_corrupt_transfers(mut self) -> Self {
        let is_contended = self.ring_interval.is_some() && self.strong.late > 0;
        let keeps_copies = self.extras == Extras::NONE
            && self.nodes >= 3
            && (!self.sites.is_on() || self.sites.loses_one_node);
        if (is_contended || self.loss.is_some())
            && keeps_copies
            && Rng::new(self.seed, 0x0986).chance(400_000)
        {
            self.classes.bit_rot = true;
            self.workload.w_min = 2;
        }
        self
    }

    /// In half of the runs with ring changes, a node dies for good, unless another disk loses data.
    pub(super) fn with_lost_nodes(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0932);
        let is_sound = self.extras == Extras::NONE && !self.classes.harm_records();
        if self.ring_interval.is_some() && is_sound && rng.chance(500_000) {
            let steps = [Phase::Moving, Phase::Switched, Phase::Stable].map(Loss::In);
            self.loss = Some(*rng.pick(&[&steps[..], &[Loss::AnyTime]].concat()));
            self.workload.w_min = 2;
        }
        self
    }
}

/// Draws the nodes' resource limits: the defaults in most runs, and otherwise limits so low that nodes reach
/// them all the time.
fn limits(rng: &mut Rng) -> Limits {
    let mut limits = Limits::default();
    // The record cache hides damage to the disk, so half of the runs have none.
    if rng.chance(500_000) {
        limits.recent_bytes_max = 0;
    }
    if !rng.chance(750_000) {
        lower_limits(&mut limits, rng);
    }
    limits
}

/// Lowers the limits of the nodes' queues and caches.
pub(super) fn lower_limits(limits: &mut Limits, rng: &mut Rng) {
    let mut small = |least, most| usize::try_from(rng.between(least, most)).expect("small");
    limits.requests_max = small(8, 64);
    limits.replica_keys_max = small(16, 64);
    limits.store_bytes_max = small(4_096, 65_536);
    limits.key_queue_max = small(4, 32);
    limits.key_writes_max = 1 + limits.key_queue_max / 4;
    limits.repairs_max = small(32, 64);
    limits.recent_bytes_max = small(0, 65_536);
    limits.listing_records_max = small(1, 32);
}
