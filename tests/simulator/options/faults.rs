//! Draws the less common faults, and the nodes' resource limits.

use std::time::Duration;

use quorate_model::limits::Limits;
use quorate_ring::Phase;

use super::{AntiEntropyOptions, DirFaults, FaultClasses, LossTiming, MB, MS, Options, US};
use crate::world::rng::Rng;

impl Options {
    /// Draws the rarer faults of disks, links and clients, and the limits of the nodes.
    pub(super) fn with_rare_faults(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0902);
        let classes = &mut self.classes;
        classes.silent_loss = rng.chance(200_000);
        classes.misdirected = rng.chance(150_000);
        classes.disk_full = rng.chance(250_000);
        classes.stalled_links = rng.chance(300_000);
        classes.partial_partitions = rng.chance(400_000);
        classes.overload = rng.chance(150_000);
        if classes.corrupts_records() {
            self.workload.w_min = 2;
        }
        self.net.latency_spread = *rng.pick(&[1, 1, 4, 16]);
        self.net.time_per_message = *rng.pick(&[0, 0, 0, 20 * US, 200 * US]);
        self.workload.huge_values = *rng.pick(&[0, 0, 0, 0, 0, 0, 0, 500]);
        self.workload.forged_contexts = *rng.pick(&[0, 0, 5_000, 50_000]);
        self.workload.short_timeouts = *rng.pick(&[0, 0, 20_000, 200_000]);
        self.limits = limits(&mut rng);
        self.classes.corrupt_amid_partitions = self.classes.bit_rot && rng.chance(500_000);
        self
    }

    /// Draws the sources of load: slow disks, limited bandwidth, repeated writes and anti-entropy.
    pub(super) fn with_load(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0904);
        self.classes.brownout = rng.chance(250_000);
        self.net.bandwidth = *rng.pick(&[0, 0, 0, 30 * MB, 3 * MB, MB / 2]);
        self.workload.hedged_writes = *rng.pick(&[0, 0, 20_000, 200_000]);
        self.workload.reused_ids = *rng.pick(&[0, 0, 10_000, 100_000]);
        self.anti_entropy = AntiEntropyOptions {
            interval: Duration::from_secs(*rng.pick(&[1, 2, 4, 8])),
            audit_pause: Duration::from_millis(*rng.pick(&[2_000, 8_000, 16_000, 16_000])),
        };
        // Large values and many siblings cost most of a run's time and rarely find more bugs.
        self.workload.value_max = *rng.pick(&[32, 32, 100, 100, 100, 300, 1_000]);
        self.workload.gets = *rng.pick(&[200_000, 500_000, 500_000, 700_000]);
        self.workload.with_context = *rng.pick(&[500_000, 800_000, 950_000, 950_000]);
        self
    }

    /// In some runs, one node loses its data directory from time to time.
    pub(super) fn with_lost_directories(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0907);
        if !self.classes.corrupts_records() && rng.chance(500_000) {
            self.dir_faults = DirFaults {
                wipe: rng.chance(500_000),
                restore: rng.chance(500_000),
                corrupt_journal: rng.chance(500_000),
                cloned_directory: rng.chance(300_000),
                lying_disk: false,
            };
            if self.dir_faults != DirFaults::NONE {
                self.workload.w_min = 2;
            }
            // Sometimes switch all other faults off, so that many tombstones are garbage-collected between a
            // backup and its restore.
            if self.dir_faults.restore && rng.chance(400_000) {
                self.classes = FaultClasses::default();
                self.ring_interval = None;
                self.nemesis.interval = self.nemesis.interval.max(3_000 * MS);
            }
        }
        self
    }

    /// In some runs, lowers the limit on the total bytes of a key's siblings so far that a few siblings reach
    /// it.
    pub(super) fn with_low_sibling_limit(mut self) -> Self {
        // Lower the limit only in runs without huge values, TTLs or reduced queue limits. The same limit also
        // bounds how many expired values a node keeps, and by how much one record may overfill a queue.
        let usual = Limits::default();
        let fits = self.workload.huge_values == 0
            && self.workload.expiring == 0
            && self.limits.store_bytes_max == usual.store_bytes_max
            && self.limits.hint_bytes_max == usual.hint_bytes_max;
        if fits && Rng::new(self.seed, 0x0924).chance(200_000) {
            self.limits.siblings_bytes_max = 4 * self.workload.value_max;
        }
        self
    }

    /// In some runs, a joining node that votes on strong keys loses its data directory.
    pub(super) fn with_wiped_joiners(mut self) -> Self {
        let joins = self.ring_interval.is_some() && self.spare > 0 && self.strong.clients > 0;
        let is_intact = self.dir_faults == DirFaults::NONE && !self.classes.corrupts_records();
        if joins && is_intact && Rng::new(self.seed, 0x0925).chance(400_000) {
            self.classes.wiped_joiner = true;
            self.dir_faults.wipe = true;
            self.workload.w_min = 2;
        }
        self
    }

    /// In half of the runs with partitions, and in all that also renew values, one outage is much longer than
    /// the others.
    pub(super) fn with_long_outages(mut self) -> Self {
        self.classes.long_outage = self.classes.partition
            && (self.data.expiring_keys || Rng::new(self.seed, 0x0987).chance(500_000));
        self
    }

    /// In most long runs with retries, two nodes are cut off until busy keys could have forgotten their ids.
    /// Documents get too few writes for that.
    pub(super) fn with_stranded_retries(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x57a4);
        let retries = self.workload.retry + self.workload.hedged_writes > 0;
        if retries
            && self.duration >= 100_000 * MS
            && self.strong.clients == 0
            && !(self.lww || self.data.documents)
            && self.nodes >= 4
            && rng.chance(850_000)
        {
            self.sloppy = true;
            // A key ages its ids only while it gets more than 64 writes in 30 seconds.
            self.duration = 75_000 * MS;
            self.workload.interval /= 3;
            self.workload.keys = 3;
            self.workload.hot_keys = 1;
            self.workload.retry = 900_000;
            self.workload.retry_after_ack = 200_000;
            self.classes.partition = true;
            self.classes.long_outage = true;
            self.classes.stranded_retries = true;
            self.limits.recent_increments = *rng.pick(&[1, 4]);
        }
        self
    }

    /// Fills the disks of several replicas in most runs whose links are reliable enough to show that
    /// fallbacks take over, and in a few others. In a short run, that would leave too little time for other
    /// faults.
    pub(super) fn with_full_replicas(mut self) -> Self {
        let chance = if self.sloppy && self.delivers_in_time() { 750_000 } else { 50_000 };
        self.classes.full_replicas =
            self.duration >= 30_000 * MS && Rng::new(self.seed, 0xf010).chance(chance);
        self
    }

    /// In some runs, processes exhaust their first reservation of actor epochs.
    pub(super) fn with_short_leases(mut self) -> Self {
        self.classes.short_epoch_lease =
            self.dir_faults == DirFaults::NONE && Rng::new(self.seed, 0x4e54).chance(250_000);
        self
    }

    /// In most runs, a page of a transfer has only a few records, so that a range takes several pages.
    pub(super) fn with_small_transfer_pages(mut self) -> Self {
        let sizes = [1, 600, 4_000, self.limits.transfer_page_bytes];
        // Each page takes a round trip. Between distant sites, a transfer of single records takes minutes.
        let least = if self.sites.delay > 20_000_000 { 4_000 } else { 1 };
        self.limits.transfer_page_bytes = least.max(*Rng::new(self.seed, 0x09a6).pick(&sizes));
        self
    }

    /// Adds corruption to some runs in which the ring changes while a node dies or strong keys are contended.
    pub(super) fn with_corrupt_transfers(mut self) -> Self {
        let is_contended = self.ring_interval.is_some() && self.strong.late_vote_chance > 0;
        let keeps_copies = self.dir_faults == DirFaults::NONE
            && self.nodes >= 3
            && (!self.sites.is_on() || self.sites.loses_one_node);
        if (is_contended || self.node_loss.is_some())
            && keeps_copies
            && Rng::new(self.seed, 0x0986).chance(400_000)
        {
            self.classes.bit_rot = true;
            self.workload.w_min = 2;
        }
        self
    }

    /// In half of the runs with ring changes and no other data loss, a node dies permanently.
    pub(super) fn with_lost_nodes(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0932);
        let is_intact = self.dir_faults == DirFaults::NONE && !self.classes.corrupts_records();
        if self.ring_interval.is_some() && is_intact && rng.chance(500_000) {
            let steps = [Phase::Moving, Phase::Switched, Phase::Stable].map(LossTiming::InPhase);
            self.node_loss = Some(*rng.pick(&[&steps[..], &[LossTiming::AnyTime]].concat()));
            self.workload.w_min = 2;
        }
        self
    }
}

/// Draws the nodes' resource limits: the defaults in most runs, and otherwise limits so low that nodes reach
/// them all the time.
fn limits(rng: &mut Rng) -> Limits {
    let mut limits = Limits::default();
    // The record cache hides disk corruption, so disable it in half of the runs.
    if rng.chance(500_000) {
        limits.cache_bytes_max = 0;
        // So does the table of hashes. In a tiny one, keys keep displacing each other.
        limits.record_hashes_max = *rng.pick(&[0, 8, 8, 32, limits.record_hashes_max]);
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
    limits.cache_bytes_max = small(0, 65_536);
    limits.record_hashes_max = small(8, 64);
    limits.listing_records_max = small(1, 32);
}
