//! Draws the options of a *focused* run, as in swarm testing (Groce et al., ISSTA 2012).
//!
//! A mixed run spreads its operations over many features and keys, so rare events seldom coincide on one key.
//! A focused run has one bucket mode, a few keys, a few features and two or three kinds of fault, all drawn
//! at random. Its TTLs, delays and outages derive from one time scale, so that they race.

use std::time::Duration;

use quorate_model::limits::Limits;
use quorate_ring::Phase;
use quorate_wire::Mode;

use super::{DataOptions, FaultClasses, LossTiming, MS, Options, StrongOptions, WorkloadOptions};
use crate::world::rng::Rng;

/// The approximate number of operations in a focused run.
const OPERATIONS: u64 = 1_500;
/// The time scales in milliseconds. They range from a few round trips to more than the protocols' longest
/// waits, such as the ten seconds for which a replica keeps an expired value.
const SCALES_MS: [u64; 6] = [200, 700, 2_000, 5_000, 12_000, 12_000];
const MODES: [Mode; 8] = [
    Mode::Siblings,
    Mode::Siblings,
    Mode::Lww,
    Mode::Counter,
    Mode::Document,
    Mode::Document,
    Mode::Strong,
    Mode::Strong,
];

/// What a focused run concentrates on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Focus {
    /// The mode of the bucket that gets almost all operations.
    pub mode: Mode,
    /// The typical length of a TTL, a delay or an outage, in nanoseconds.
    pub time_scale: u64,
    /// The names of the features that clients and operators use.
    pub features: Vec<&'static str>,
    /// The names of the kinds of fault.
    pub faults: Vec<&'static str>,
}

/// A feature or a kind of fault: its name, its relative frequency, and the function that enables it for a
/// time scale in nanoseconds.
type WeightedFeature = (&'static str, usize, fn(&mut Options, &mut Rng, u64));

/// The features that apply to all bucket modes.
const FEATURES: &[WeightedFeature] = &[
    ("ttl", 4, |run, _, scale| {
        run.workload.expiring = 500_000;
        run.workload.ttl_max_ms = 2 * scale / MS;
        run.strong.expiring = 300_000;
        run.data.counter_ttl_ms = (scale / MS).max(1_000);
        run.data.expiring_keys = true;
    }),
    ("deletes", 3, |run, _, _| {
        run.workload.deletes = 400_000;
        run.strong.deletes = 300_000;
    }),
    ("retries", 4, |run, rng, scale| {
        run.workload.retry = 900_000;
        run.workload.retry_after_ack = *rng.pick(&[0, 200_000]);
        run.net.client_loss = 50_000;
        run.strong.retry = 900_000;
        run.strong.retry_delay_max = scale / 8;
    }),
    ("concurrent_retries", 2, |run, _, _| {
        run.workload.hedged_writes = 400_000;
        run.strong.retry = 900_000;
        run.strong.cancellations = 300_000;
    }),
    ("garbage_collection", 3, |run, _, _| {
        run.workload.deletes = 400_000;
        run.strong.deletes = 300_000;
        // `with_tombstone_age` raises the age if clients retry.
        run.limits.tombstone_age = Duration::ZERO;
    }),
    ("feed", 2, |run, rng, scale| {
        run.data.feed_ms = *rng.pick(&[(scale / MS).max(4_000), 3_600_000]);
    }),
    ("drains", 1, |run, _, scale| {
        run.drain_interval = Some(2 * scale.max(500 * MS));
    }),
    ("bucket_changes", 1, |run, _, scale| {
        run.bucket_interval = Some(scale.max(300 * MS));
    }),
];

/// The further features of the siblings and last-write-wins modes. The clients of the other modes choose
/// their operations with [`OperationMix`].
const PLAIN_FEATURES: &[WeightedFeature] = &[
    ("blind_writes", 2, |run, _, _| {
        run.workload.with_context = 500_000;
    }),
    ("conditions", 2, |run, _, _| {
        run.workload.conditional = 400_000;
    }),
    ("quorums", 3, |run, _, _| {
        run.workload.custom_quorum = 700_000;
        run.workload.primary_quorum = 300_000;
        run.workload.strict = 300_000;
    }),
    ("sessions", 2, |run, _, _| run.workload.sessions = 900_000),
    ("batches", 1, |run, _, _| run.workload.batch_max = 8),
    ("impatience", 1, |run, _, _| {
        run.workload.cancelled = 200_000;
        run.workload.short_timeouts = 200_000;
    }),
    ("listings", 1, |run, _, scale| {
        run.listing_interval = Some(scale / 4);
    }),
    ("collections", 2, |run, rng, _| {
        run.data.collections = *rng.pick(&[1, 3]);
    }),
    ("index", 2, |run, _, _| run.data.indexed = true),
];

/// The faults that destroy no synced data.
const FAULTS: &[WeightedFeature] = &[
    ("crash", 6, |run, _, _| run.classes.crash = true),
    ("power_cut", 2, |run, _, _| {
        run.classes.power_cut = true;
        run.classes.brownout = true;
    }),
    ("pause", 2, |run, _, _| run.classes.pause = true),
    ("partition", 8, |run, rng, _| {
        run.classes.partition = true;
        run.classes.partial_partitions = rng.chance(400_000);
    }),
    ("clog", 3, |run, _, _| run.classes.stalled_links = true),
    ("clock", 4, |run, _, _| run.classes.clock = true),
    ("slow_disk", 2, |run, rng, _| {
        run.classes.slow_disk = true;
        run.classes.hanging_reads = rng.chance(500_000);
    }),
    ("fsync_error", 1, |run, _, _| run.classes.fsync_error = true),
    ("disk_full", 2, |run, rng, _| {
        run.classes.disk_full = true;
        run.classes.disk_low = rng.chance(500_000);
    }),
    ("overload", 1, |run, rng, _| {
        // Bursts go to the plain keys, which the other modes hardly use.
        run.classes.overload = !run.data.counters && !run.data.documents && run.strong.clients == 0;
        super::faults::lower_limits(&mut run.limits, rng);
    }),
    ("message_loss", 2, |run, _, _| run.net.loss = 50_000),
    ("late_messages", 3, |run, _, scale| {
        run.net.reorder = true;
        run.net.duplicate = 50_000;
        run.net.tail_chance = 30_000;
        run.net.tail_max = scale;
        run.strong.late_vote_chance = 100_000;
        run.strong.vote_delay_max = scale.min(1_000 * MS);
    }),
    ("ring_changes", 6, |run, rng, scale| {
        run.enable_ring_changes(rng, scale);
        run.classes.ring_phase_faults = rng.chance(300_000);
    }),
];

/// The faults that destroy a copy. A run has at most one of them, because two could destroy the last copy.
const DESTRUCTIVE_FAULTS: &[WeightedFeature] = &[
    ("corruption", 3, |run, rng, _| {
        run.classes.bit_rot = true;
        run.classes.corrupt_amid_partitions = rng.chance(300_000);
        run.classes.silent_loss = rng.chance(300_000);
        run.classes.misdirected = rng.chance(300_000);
        run.strong.corruption = 10_000;
        // The record cache would hide the corruption.
        run.limits.cache_bytes_max = 0;
    }),
    ("lost_directory", 2, |run, rng, _| {
        run.dir_faults.wipe = true;
        run.classes.crash_in_quarantine = rng.chance(400_000);
    }),
    ("old_directory", 2, |run, rng, _| {
        run.dir_faults.restore = true;
        run.dir_faults.corrupt_journal = rng.chance(300_000);
        run.dir_faults.cloned_directory = rng.chance(300_000);
    }),
    ("dead_node", 1, |run, rng, scale| {
        run.enable_ring_changes(rng, scale);
        let steps = [Phase::Moving, Phase::Switched, Phase::Stable].map(LossTiming::InPhase);
        run.node_loss = Some(*rng.pick(&[&steps[..], &[LossTiming::AnyTime]].concat()));
    }),
];

impl Options {
    /// Draws the options of a focused run.
    pub(super) fn focused(seed: u64) -> Self {
        let mut rng = Rng::new(seed, 0x5a12);
        let mode = *rng.pick(&MODES);
        let scale = *rng.pick(&SCALES_MS) * MS;
        let mut run = Self::minimal(seed, &mut rng, scale).with_clients_of(mode, &mut rng);
        let count = 2 + rng.index(2);
        let mut features = run.enable_random(FEATURES, count, &mut rng, scale);
        if matches!(mode, Mode::Siblings | Mode::Lww) {
            features.extend(run.enable_random(PLAIN_FEATURES, 2, &mut rng, scale));
        }
        let destructive = usize::from(rng.chance(400_000));
        let count = *rng.pick(&[2, 3, 3]) - destructive;
        let mut faults = run.enable_random(FAULTS, count, &mut rng, scale);
        faults.extend(run.enable_random(DESTRUCTIVE_FAULTS, destructive, &mut rng, scale));
        run.workload.w_min = if destructive == 0 { 1 } else { 2 };
        run.focus = Some(Focus { mode, time_scale: scale, features, faults });
        let uses_ttls = std::mem::take(&mut run.data.expiring_keys);
        run = run.with_sites().with_tombstone_age(&mut rng);
        if uses_ttls {
            run = run.with_expiring_keys();
        }
        run.with_small_transfer_pages()
            .with_sparse_gossip()
            .with_short_leases()
            .with_upgrade()
            .with_zones()
            .with_long_outages()
            .with_stranded_retries()
            .with_full_replicas()
    }

    /// Returns a cluster without faults whose clients only get and put a few keys.
    fn minimal(seed: u64, rng: &mut Rng, scale: u64) -> Self {
        let mut run = Self::basic(seed).with_digests().with_shared_merkle_leaves().with_data();
        run.duration = (25 * scale).clamp(10_000 * MS, 120_000 * MS);
        run.nodes = *rng.pick(&[3, 4, 5, 5, 6]);
        run.sloppy = rng.chance(600_000);
        run.classes = FaultClasses::default();
        run.nemesis.interval = rng.between(scale / 2, scale).max(300 * MS);
        run.nemesis.duration_max = 2 * scale;
        run.net.tail_chance = 0;
        run.net.loss = 0;
        run.net.duplicate = 0;
        run.net.client_loss = 0;
        run.disk.read_mean = *rng.pick(&[MS / 100, MS, 3 * MS]);
        run.disk.completion_delay_mean = *rng.pick(&[0, 0, MS, 5 * MS]);
        run.limits.cache_bytes_max = *rng.pick(&[0, Limits::default().cache_bytes_max]);
        // Slow anti-entropy leaves replicas divergent until the next fault.
        let interval = *rng.pick(&[scale, 8_000 * MS]);
        run.anti_entropy.interval = Duration::from_nanos(interval.clamp(500 * MS, 8_000 * MS));
        run.anti_entropy.audit_pause = Duration::from_secs(8);
        run.data = DataOptions {
            collections: 0,
            indexed: false,
            counters: false,
            counter_ttl_ms: 0,
            documents: false,
            feed_ms: 0,
            ..run.data
        };
        run.workload = WorkloadOptions {
            clients: *rng.pick(&[2, 4, 6]),
            hot_keys: *rng.pick(&[1, 2, 3]),
            keys: *rng.pick(&[3, 6, 12]),
            deletes: 0,
            with_context: 1_000_000,
            conditional: 0,
            retry: 0,
            retry_after_ack: 0,
            custom_quorum: 0,
            value_max: *rng.pick(&[32, 300]),
            timeout: Duration::from_millis(*rng.pick(&[1_000, 3_000, 3_000])),
            ..run.workload
        };
        run
    }

    /// Gives most operations to the clients of one mode.
    fn with_clients_of(mut self, mode: Mode, rng: &mut Rng) -> Self {
        let interval = self.duration / OPERATIONS;
        // The targeted faults and the final checks need some plain keys in every run.
        self.workload.interval = 10 * interval;
        match mode {
            Mode::Siblings | Mode::Lww => {
                self.workload.interval = interval;
                self.lww = mode == Mode::Lww;
            }
            Mode::Counter => self.data.counters = true,
            Mode::Document => self.data.documents = true,
            Mode::Strong => {
                let clients = *rng.pick(&[2, 3, 5]);
                self.strong = StrongOptions {
                    clients,
                    keys: *rng.pick(&[2, 3, 6]),
                    ops_per_key: *rng.pick(&[30, 200]),
                    interval: interval * clients as u64,
                    timeout_ms: *rng.pick(&[1_500, 3_000]),
                    deletes: 0,
                    retry: 0,
                    redis: rng.chance(200_000),
                    ..StrongOptions::NONE
                };
            }
        }
        self
    }

    /// Enables `count` distinct features, chosen by weight, and returns their names.
    fn enable_random(
        &mut self,
        features: &[WeightedFeature],
        count: usize,
        rng: &mut Rng,
        scale: u64,
    ) -> Vec<&'static str> {
        let repeated = |feature: &WeightedFeature| vec![*feature; feature.1];
        let mut remaining: Vec<_> = features.iter().flat_map(repeated).collect();
        let mut names = Vec::new();
        for _ in 0..count {
            let (name, _, enable) = *rng.pick(&remaining);
            remaining.retain(|other| other.0 != name);
            enable(self, rng, scale);
            names.push(name);
        }
        names
    }

    fn enable_ring_changes(&mut self, rng: &mut Rng, scale: u64) {
        self.spare = 1 + rng.index(2);
        self.ring_interval = Some((scale / 2).max(300 * MS));
    }

    /// If the run purges tombstones, sets the lowest tombstone age that outlasts all retries.
    fn with_tombstone_age(mut self, rng: &mut Rng) -> Self {
        if !self.limits.tombstone_age.is_zero() {
            return self;
        }
        // Nodes repeat a forwarded write of a strong key even if its client does not.
        if self.workload.retry + self.workload.hedged_writes == 0 && self.strong.clients == 0 {
            return self.gc_at_once(rng);
        }
        self.anti_entropy.audit_pause = Duration::from_secs(2);
        self.gc_after_retries()
    }

    /// Returns the mean time between two operations of a mode's clients, in nanoseconds. It is `usual` in a
    /// mixed run.
    pub(crate) const fn operation_interval(&self, usual: u64) -> u64 {
        if self.focus.is_some() { self.duration / OPERATIONS } else { usual }
    }
}

/// Chooses among the kinds of operation of a client. A focused run omits some kinds, and so makes the others
/// frequent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OperationMix {
    /// The seed of a focused run, which determines its subset.
    subset_seed: Option<u64>,
}

impl OperationMix {
    pub(crate) fn new(options: &Options) -> Self {
        Self { subset_seed: options.focus.as_ref().map(|_| options.seed) }
    }

    /// Returns a number below `bound`. A focused run draws from at most eight numbers. These include the
    /// highest, which must stand for an ordinary write.
    pub(crate) fn draw(self, rng: &mut Rng, bound: u64) -> u64 {
        match self.subset_seed {
            None => rng.below(bound),
            Some(seed) => match rng.below(8) {
                0 => bound - 1,
                member => Rng::new(seed, 0x5a20 + member).below(bound),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn half_of_seeds_enable_few_faults_and_together_cover_all_features_and_faults() {
        let all = (0..1_000).filter_map(|seed| Options::from_seed(seed).focus);
        let all: Vec<Focus> = all.collect();
        assert_eq!(all.len(), 500);
        assert!(all.iter().all(|run| (2..=3).contains(&run.faults.len())));
        let used: BTreeSet<_> =
            all.into_iter().flat_map(|run| [run.features, run.faults].concat()).collect();
        let known = [FEATURES, PLAIN_FEATURES, FAULTS, DESTRUCTIVE_FAULTS].concat();
        assert_eq!(used, known.iter().map(|(name, ..)| *name).collect());
    }
}
