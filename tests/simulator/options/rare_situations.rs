//! Specializes some runs for one situation that random faults rarely produce.
//!
//! Most of these functions switch off faults that were drawn before, because they would prevent the
//! situation.

use std::time::Duration;

use quorate_model::limits::Limits;

use super::{DirFaults, FaultClasses, MS, Options, StrongOptions, US};
use crate::world::rng::Rng;

impl Options {
    /// Draws how long reads take. In some runs, faults target the steps of ring changes, restored
    /// data directories or single links.
    pub(super) fn with_targeted_faults(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0917);
        self.disk.read_mean = *rng.pick(&[10 * US, 100 * US, MS, 3 * MS]);
        if self.classes.corrupts_records() || !rng.chance(350_000) {
            return self;
        }
        if self.ring_interval.is_some() && rng.chance(200_000) {
            self.classes.ring_phase_faults = true;
            return self;
        }
        self.classes = FaultClasses::default();
        self.net.loss = 0;
        self.nemesis.interval = rng.between(500, 2_500) * MS;
        self.nemesis.duration_max = rng.between(1_000, 6_000) * MS;
        self.dir_faults = DirFaults::NONE;
        self.ring_interval = None;
        match rng.below(5) {
            0 | 1 => {
                self.classes.ring_phase_faults = true;
                self.spare = self.spare.max(1 + rng.index(3));
                self.ring_interval = Some(rng.between(1_000, 4_000) * MS);
                self.sloppy |= rng.chance(600_000);
            }
            2 | 3 => {
                self.classes.slow_restore = true;
                self.nemesis.interval = rng.between(2_500, 6_000) * MS;
                self.dir_faults.restore = true;
                self.workload.w_min = *rng.pick(&[1, 2]);
                self.workload.custom_quorum = 500_000;
            }
            _ => self.classes.straggler = true,
        }
        let mut options = self.gc_at_once(&mut rng);
        options.anti_entropy.audit_pause = Duration::from_millis(500);
        if !options.classes.slow_restore {
            options.workload.interval = 25 * MS;
        }
        options.workload.deletes = 400_000;
        options.workload.with_context = 950_000;
        options
    }

    /// Draws how late nodes learn of commits, and whether reads hang. In some runs, a node loses its data
    /// directory while writes wait for another replica, or dies while it quarantines its records.
    pub(super) fn with_disk_races(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0918);
        let hangs = rng.chance(300_000);
        let classes = &self.classes;
        let is_targeted = classes.ring_phase_faults || classes.straggler || classes.slow_restore;
        if !classes.corrupts_records() && !is_targeted && rng.chance(120_000) {
            self = self.disk_loss(&mut rng);
        }
        self.classes.hanging_reads = hangs;
        self.classes.crash_in_quarantine =
            self.dir_faults != DirFaults::NONE && rng.chance(400_000);
        if rng.chance(300_000) {
            self.disk.completion_delay_mean = *rng.pick(&[50 * US, 500 * US, 5 * MS]);
        }
        self
    }

    /// Makes one node lose its data directory repeatedly, and disables other faults.
    fn disk_loss(mut self, rng: &mut Rng) -> Self {
        self.classes =
            FaultClasses { disk_loss: true, missed_replacement: true, ..FaultClasses::default() };
        self.dir_faults = DirFaults { wipe: true, ..DirFaults::NONE };
        self.net.loss = 0;
        self.ring_interval = None;
        self.nemesis.interval = rng.between(1_500, 4_000) * MS;
        self.workload.w_min = 2;
        self.workload.strict = 0;
        self.workload.custom_quorum = 700_000;
        self.workload.gets = 200_000;
        self.workload.timeout = Duration::from_secs(3);
        self
    }

    /// In some runs, three members hold all keys, and are replaced one after the other.
    pub(super) fn with_replacements(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x091a);
        if self.classes.corrupts_records() || !rng.chance(60_000) {
            return self;
        }
        self.nodes = 3;
        self.spare = 1 + rng.index(2);
        self.ring_interval = Some(rng.between(300, 1_500) * MS);
        self.replaces_all_owners = true;
        self
    }

    /// Draws the conditions that the availability oracle checks. Disks run low, and keys fill with
    /// siblings. In half of the runs, links are fast and reliable, so requests must succeed whenever
    /// enough nodes are healthy.
    pub(super) fn with_availability(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x091b);
        self.classes.disk_low = true;
        self.workload.sibling_floods = *rng.pick(&[0, 0, 0, 100_000]);
        if !rng.chance(500_000) {
            return self;
        }
        self.net.loss = 0;
        self.net.tail_chance = 0;
        self.net.time_per_message = 0;
        self.net.bandwidth = 0;
        self.net.latency_spread = self.net.latency_spread.min(4);
        self.workload.timeout = Duration::from_secs(3);
        self
    }

    /// Draws the behaviour of the clients of strong keys. Some runs focus on Paxos contention: these clients
    /// compete for few keys, votes arrive late, and one kind of disturbance falls between the prepare and
    /// accept phases.
    pub(super) fn with_contention(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x091d);
        self.strong.expiring = *rng.pick(&[0, 50_000, 300_000]);
        self.strong.redis = rng.chance(400_000);
        if !rng.chance(250_000) {
            return self;
        }
        self.duration = 15_000 * MS;
        self.classes = FaultClasses {
            crash: rng.chance(300_000),
            pause: rng.chance(300_000),
            partition: rng.chance(200_000),
            ..FaultClasses::default()
        };
        self.dir_faults = DirFaults::NONE;
        self.ring_interval = None;
        self.drain_interval = None;
        self.bucket_interval = None;
        self.replaces_all_owners = false;
        self.limits = Limits::default();
        self.net.tail_chance = 0;
        self.net.time_per_message = 0;
        self.net.bandwidth = 0;
        self.net.loss = self.net.loss.min(1_000);
        self.nemesis.interval = rng.between(500, 3_000) * MS;
        self.nemesis.duration_max = rng.between(200, 3_000) * MS;
        self.workload.interval = 200 * MS;
        self.workload.sibling_floods = 0;
        // Run anti-entropy often, so that it copies records between the two phases of a Paxos round.
        self.anti_entropy.interval = Duration::from_millis(*rng.pick(&[100, 1_000]));
        self.strong = StrongOptions {
            clients: *rng.pick(&[3, 5, 8]),
            keys: *rng.pick(&[1, 2, 3]),
            ops_per_key: *rng.pick(&[30, 200, 1_000]),
            interval: *rng.pick(&[2, 5, 20]) * MS,
            timeout_ms: *rng.pick(&[300, 1_500]),
            deletes: *rng.pick(&[50_000, 300_000]),
            cancellations: *rng.pick(&[0, 100_000, 500_000]),
            retry_delay_max: *rng.pick(&[0, 20, 300]) * MS,
            late_vote_chance: *rng.pick(&[10_000, 100_000, 300_000]),
            vote_delay_max: *rng.pick(&[10, 100, 1_000]) * MS,
            ..self.strong
        };
        match rng.below(6) {
            0 => self.with_strong_key_gc(&mut rng),
            1 | 2 => {
                self.spare = 1 + rng.index(3);
                self.ring_interval = Some(rng.between(200, 1_500) * MS);
                self.classes.ring_phase_faults = rng.chance(600_000);
                self.strong.vote_delay_max = 1_000 * MS;
                self.anti_entropy.interval = Duration::from_secs(4);
            }
            3 => {
                // Disable the record cache, because a node only detects corruption when it reads the record
                // from disk.
                self.limits.cache_bytes_max = 0;
                self.strong.corruption = *rng.pick(&[5_000, 30_000, 100_000]);
                self.strong.interval = self.strong.interval.max(5 * MS);
            }
            4 => {
                self.dir_faults.wipe = true;
                self.workload.w_min = 2;
                self.nemesis.interval = rng.between(1_500, 4_000) * MS;
            }
            _ => {}
        }
        self
    }

    /// Makes clients delete strong keys often, and nodes purge the tombstones quickly. A late retry would
    /// count as a new operation, so clients do not retry.
    fn with_strong_key_gc(&mut self, rng: &mut Rng) {
        *self = self.clone().gc_at_once(rng);
        self.limits.tombstone_age = Duration::from_millis(500);
        self.anti_entropy.audit_pause = Duration::from_millis(500);
        self.strong = StrongOptions {
            keys: *rng.pick(&[6, 20]),
            ops_per_key: u32::MAX,
            interval: *rng.pick(&[20, 100]) * MS,
            timeout_ms: 150,
            deletes: 700_000,
            expiring: 0,
            retry: 0,
            ..self.strong
        };
    }

    /// In many runs, strong requests get a timeout long enough for the oracle to require success. Some of
    /// these runs, if their links are fast and reliable, have continuous ring changes and few other faults.
    pub(super) fn with_long_strong_timeouts(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0931);
        // Runs that garbage-collect tombstones early need a short timeout, or retries would outlast them.
        let is_prompt = self.delivers_in_time();
        let allows_retries = is_prompt || self.limits.tombstone_age >= Duration::from_secs(20);
        if !allows_retries || self.strong.late_vote_chance > 0 || self.strong.timeout_ms < 1_500 {
            return self;
        }
        self.strong.timeout_ms = 3_000;
        if is_prompt && self.strong.clients > 0 && rng.chance(400_000) {
            self.classes = FaultClasses {
                crash: rng.chance(500_000),
                partition: rng.chance(300_000),
                ..FaultClasses::default()
            };
            self.dir_faults = DirFaults::NONE;
            self.strong.corruption = 0;
            self.nemesis.interval = rng.between(5_000, 10_000) * MS;
            self.spare = self.spare.max(1 + rng.index(3));
            self.ring_interval = Some(rng.between(300, 1_500) * MS);
        }
        self
    }

    /// In some runs, the ring begins with fewer members than a key has replicas, and grows and shrinks.
    /// No fault destroys data in these runs, because there may be no second copy.
    pub(super) fn with_small_rings(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0930);
        let is_intact = self.dir_faults == DirFaults::NONE && !self.classes.corrupts_records();
        let changes = self.ring_interval.is_some() && !self.replaces_all_owners;
        if changes && is_intact && self.node_loss.is_none() && rng.chance(500_000) {
            self.nodes = 1 + rng.index(2);
            self.spare = 3 - self.nodes + rng.index(2);
        }
        self
    }
}
