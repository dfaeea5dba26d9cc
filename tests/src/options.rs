//! Everything that can differ between two runs, all drawn from the seed.
//!
//! This is swarm testing: a seed decides how often faults strike, and also which classes of fault
//! exist. So common faults do not hide rare combinations. No seed damages all copies of a key (see
//! `nemesis`), so every failure of an oracle is a bug.

mod changes;
mod extras;
mod generation;
mod moments;
mod strong;

use std::time::Duration;

use quorate_core::{cluster::buckets::DEFAULT_BUCKET, runtime::limits::Limits};
use xxhash_rust::xxh3::xxh3_64;

pub use self::{changes::Loss, extras::Extras, generation::Generation, strong::StrongOptions};
use crate::world::rng::{Rng, nanos};

/// The classes of fault a run may contain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each class of fault is there or not"
)]
pub struct Classes {
    /// Processes die and lose writes that were not synced.
    pub crash: bool,
    /// Several processes die at one instant.
    pub power_cut: bool,
    /// Processes pause for a while.
    pub pause: bool,
    /// Links are cut, in one or both directions.
    pub partition: bool,
    /// Wall clocks jump.
    pub clock: bool,
    /// A disk becomes slow for a while.
    pub slow_disk: bool,
    /// Stored records are damaged.
    pub bit_rot: bool,
    /// A sync fails, which must stop the process.
    pub fsync_error: bool,
    /// A stored record disappears silently.
    pub silent_loss: bool,
    /// A record is replaced by that of another key.
    pub misdirected: bool,
    /// A disk refuses writes for a while.
    pub disk_full: bool,
    /// Disks are nearly full for a while, each at its time: no new data is taken there.
    pub disk_low: bool,
    /// Links hold messages back for a while, and then deliver them all at once.
    pub clog: bool,
    /// Partitions with one node connected to both sides, and nodes that are cut off one after the
    /// other.
    pub odd_partitions: bool,
    /// Many requests arrive at one instant.
    pub overload: bool,
    /// A record is damaged just when another replica has missed writes and the third is cut off.
    pub ambush: bool,
    /// Several disks become slow, and then their machines lose power with many writes in flight.
    pub brownout: bool,
    /// Faults are aimed at the steps of ring changes.
    pub turning: bool,
    /// Messages from one node to another are late, and no node is down.
    pub straggler: bool,
    /// Disks are slow when a directory is restored, so that its node learns late that it is old.
    pub late_word: bool,
    /// A node loses its directory while writes that it has acknowledged wait for another replica.
    pub disk_loss: bool,
    /// A directory is replaced, and opened twice, while another member is down.
    pub unheard: bool,
    /// A process dies just when the members agree that its directory is lost.
    pub broken_off: bool,
    /// The node that loses its directory is no founder, and often loses it while it joins.
    pub lost_joiner: bool,
}

impl Classes {
    /// Whether a quorum may be out of reach for a while.
    #[must_use]
    pub const fn cuts_off(&self) -> bool {
        self.crash
            || self.power_cut
            || self.pause
            || self.partition
            || self.slow_disk
            || self.fsync_error
            || self.clog
            || self.odd_partitions
            || self.overload
            || self.ambush
            || self.brownout
            || self.straggler
            || self.disk_loss
            || self.unheard
            || self.broken_off
    }

    /// Whether single records are damaged or lost, on one replica of each key.
    #[must_use]
    pub const fn harm_records(&self) -> bool {
        self.bit_rot || self.silent_loss || self.misdirected
    }
}

/// Behaviour of every link between nodes. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetOptions {
    /// Least delay.
    pub delay_min: u64,
    /// Mean of the exponential part of the delay.
    pub delay_mean: u64,
    /// Messages with an extra delay, per million.
    pub tail: u32,
    /// Longest extra delay of such a message.
    pub tail_max: u64,
    /// Lost messages per million.
    pub loss: u32,
    /// Doubled messages per million.
    pub duplicate: u32,
    /// Whether one message may overtake another on the same link.
    pub reorder: bool,
    /// Lost requests and lost answers of clients, per million.
    pub client_loss: u32,
    /// Delays of the slowest link as a multiple of those of the fastest.
    pub spread: u64,
    /// How long a link is busy with each message; zero for a link that is never busy.
    pub busy: u64,
    /// Bytes that a link carries in a second; zero for a link without a limit.
    pub bandwidth: u64,
}

/// Behaviour of every disk. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskOptions {
    /// Least time of a group commit.
    pub sync_min: u64,
    /// Mean of the exponential part.
    pub sync_mean: u64,
    /// Slow commits per million.
    pub tail: u32,
    /// Longest extra time of such a commit.
    pub tail_max: u64,
    /// The most commands in one commit.
    pub group_max: usize,
    /// Mean time between the end of a commit and the moment when the node learns of it; 0 for at
    /// once.
    pub told_mean: u64,
    /// When a scan is answered.
    pub scans: Scans,
    /// Whether reads are answered at once, as on a real node. Otherwise they wait for earlier
    /// commands, which nodes must tolerate too.
    pub reads_at_once: bool,
}

/// When a scan is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scans {
    /// At once, with what is durable.
    AtOnce,
    /// After all earlier commands.
    InTurn,
    /// Later, with what was durable when the scan was requested. Writes complete meanwhile, as on a
    /// real node.
    Later,
}

/// What clients do. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadOptions {
    /// Clients.
    pub clients: usize,
    /// Mean time between two operations of all clients together.
    pub interval: u64,
    /// Number of keys that get half of the operations.
    pub hot_keys: usize,
    /// All keys.
    pub keys: usize,
    /// Whether the first keys share leaves of the Merkle trees, which chance never makes them do.
    pub neighbours: bool,
    /// Gets among the operations, per million.
    pub gets: u32,
    /// Deletes among the writes, per million.
    pub deletes: u32,
    /// Writes that carry a context if the client has one, per million.
    pub contextual: u32,
    /// Writes with a precondition, per million.
    pub conditional: u32,
    /// Failed attempts that are repeated, per million.
    pub retry: u32,
    /// Acknowledged writes that are sent again, per million.
    pub needless_retry: u32,
    /// Requests that choose their own quorum, per million.
    pub own_quorum: u32,
    /// The smallest `w` that such a request may choose.
    pub w_min: u8,
    /// Size of the largest ordinary value, in bytes.
    pub value_max: usize,
    /// Writes of values near the size limit, per million.
    pub huge: u32,
    /// Writes with a forged context, per million.
    pub forged: u32,
    /// Requests with almost no time budget, per million.
    pub hasty: u32,
    /// Writes that are sent to a second node before the first can have answered, per million.
    pub impatient: u32,
    /// Acknowledged writes whose operation id is used again for another write, per million.
    pub reuse: u32,
    /// Writes that allow no fallbacks, per million; only matters in a sloppy bucket.
    pub strict: u32,
    /// Writes that set `pw`, the number of replicas that must hold them, per million.
    pub primary: u32,
    /// Puts whose values expire, per million.
    pub mortal: u32,
    /// The longest ttl, in milliseconds.
    pub ttl_max_ms: u64,
    /// Gets that carry the context their client has of the key, per million.
    pub sessions: u32,
    /// Requests that are cancelled before or just after their answer, per million.
    pub fickle: u32,
    /// How often somebody fills a key with siblings, per million faults.
    pub crowds: u32,
    /// Budget of a request.
    pub timeout: Duration,
}

/// How often the nemesis strikes. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NemesisOptions {
    /// Mean time between two faults.
    pub interval: u64,
    /// Longest time a fault lasts.
    pub lasts_max: u64,
    /// Damage to records that strikes a hot key, per million.
    pub hot: u32,
}

/// How often Merkle trees are compared and audited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeOptions {
    /// Approximate time between two comparisons of two replicas.
    pub interval: Duration,
    /// Pause between two audits of a tree.
    pub audit_pause: Duration,
}

/// The options of one run. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "a run has each or not")]
pub struct Options {
    /// The source of all random choices.
    pub seed: u64,
    /// Simulated time with faults.
    pub duration: u64,
    /// Whether messages are encoded and decoded in transit.
    pub encode: bool,
    /// Nodes in the founding ring.
    pub nodes: usize,
    /// Pending members, which own nothing at first.
    pub spare: usize,
    /// Mean time between two ring changes; none if the ring never changes.
    pub ring_interval: Option<u64>,
    /// Mean time between two drains of nodes; none if there are none.
    pub drain_interval: Option<u64>,
    /// Mean time between two listings of keys, in nanoseconds; none if nobody lists during faults.
    pub listing_interval: Option<u64>,
    /// Mean time between changes of buckets; none if there are none.
    pub bucket_interval: Option<u64>,
    /// Replicas of each key.
    pub replicas: u8,
    /// Classes of fault.
    pub classes: Classes,
    /// Links.
    pub net: NetOptions,
    /// Disks.
    pub disk: DiskOptions,
    /// Clients.
    pub workload: WorkloadOptions,
    /// Faults.
    pub nemesis: NemesisOptions,
    /// Trees.
    pub trees: TreeOptions,
    /// Limits of every node.
    pub limits: Limits,
    /// Whether every ring change replaces one owner of the first partition, each place of its
    /// preference list in turn.
    pub replaces_in_turn: bool,
    /// Shift of all wall clocks in milliseconds. No outcome may depend on it.
    pub wall_shift_ms: i64,
    /// Whether clients use the last-write-wins bucket.
    pub lww: bool,
    /// Whether that bucket allows fallbacks.
    pub sloppy: bool,
    /// Faults of whole directories.
    pub extras: Extras,
    /// When a node dies for good; none if all come back.
    pub loss: Option<Loss>,
    /// Clients of strong keys.
    pub strong: StrongOptions,
    /// Names of faults that are drawn and not carried out.
    pub muted: Vec<&'static str>,
}

/// The last-write-wins bucket.
pub const LWW_BUCKET: &str = "latest";

/// The strong bucket.
pub const STRONG_BUCKET: &str = "agreed";

const US: u64 = 1_000;
const MS: u64 = 1_000_000;
const MB: u64 = 1_000_000;

impl Options {
    /// The options that belong to a seed.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        Self::of(seed, Generation::Newest)
    }

    /// The options of a seed in an earlier generation.
    #[must_use]
    pub fn of(seed: u64, generation: Generation) -> Self {
        match generation {
            Generation::First => Self::first_generation(seed).with_plain_reads(),
            Generation::Second => Self::second_generation(seed).with_plain_reads(),
            Generation::Third => Self::third_generation(seed).with_plain_reads(),
            Generation::Fourth => Self::fourth_generation(seed),
            Generation::Fifth => Self::fourth_generation(seed).with_aimed_faults(),
            Generation::Sixth => Self::of(seed, Generation::Fifth).with_moments(false),
            Generation::Seventh => Self::of(seed, Generation::Fifth).with_moments(true),
            Generation::Eighth => Self::of(seed, Generation::Seventh).with_replacements(),
            Generation::Ninth => Self::of(seed, Generation::Eighth).with_promptness(),
            Generation::Tenth => Self::of(seed, Generation::Ninth).with_strong_keys(),
            Generation::Eleventh => Self::of(seed, Generation::Tenth)
                .with_duels()
                .without_late_retries()
                .with_neighbours(),
            Generation::Twelfth => Self::of(seed, Generation::Eleventh).with_listings(),
            Generation::Thirteenth => Self::of(seed, Generation::Twelfth).with_full_keys(),
            Generation::Fourteenth => Self::of(seed, Generation::Thirteenth).with_lost_joiners(),
            Generation::Newest => Self::of(seed, Generation::Fourteenth)
                .with_patient_strong_clients()
                .with_lost_nodes()
                .with_small_rings(),
        }
    }

    /// In a third of the runs, clients list keys during faults.
    fn with_listings(mut self) -> Self {
        self.listing_interval = *Rng::new(self.seed, 0x091f).pick(&[None, None, Some(500 * MS)]);
        self
    }

    /// In half of the runs, some keys share leaves.
    fn with_neighbours(mut self) -> Self {
        self.workload.neighbours = Rng::new(self.seed, 0x091e).chance(500_000);
        self
    }

    /// Reads without hedging and without digests.
    const fn with_plain_reads(mut self) -> Self {
        self.limits.hedge_min = self.limits.replica_limit_max;
        self.limits.full_max = u32::MAX;
        self
    }

    fn fourth_generation(seed: u64) -> Self {
        Self::third_generation(seed)
            .with_gc()
            .with_fallbacks()
            .with_client_behaviour()
            .with_digests()
            .with_lost_directories()
    }

    /// In many runs, replicas send digests in place of small values too.
    fn with_digests(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0a5d);
        let usual = Limits::default().full_max;
        self.limits.full_max = *rng.pick(&[usual, usual, 0, 0, 16, 200]);
        self
    }

    /// In some runs, one node loses its directory from time to time.
    fn with_lost_directories(mut self) -> Self {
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
            // Without other faults, many tombstones are collected between a backup and its restore.
            if self.extras.restore && rng.chance(400_000) {
                self.classes = Classes::default();
                self.ring_interval = None;
                self.nemesis.interval = self.nemesis.interval.max(3_000 * MS);
            }
        }
        self
    }

    /// In some runs, faults are aimed at moments that chance rarely meets, mostly without other
    /// faults.
    fn with_aimed_faults(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0917);
        if rng.chance(500_000) {
            self.disk.scans = Scans::AtOnce;
        }
        if self.classes.harm_records() || !rng.chance(350_000) {
            return self;
        }
        if self.ring_interval.is_some() && rng.chance(200_000) {
            self.classes.turning = true;
            return self;
        }
        self.classes = Classes::default();
        self.net.loss = 0;
        self.nemesis.interval = rng.between(500, 2_500) * MS;
        self.nemesis.lasts_max = rng.between(1_000, 6_000) * MS;
        self.extras = Extras::NONE;
        self.ring_interval = None;
        match rng.below(5) {
            0 | 1 => {
                self.classes.turning = true;
                self.spare = self.spare.max(1 + rng.index(3));
                self.ring_interval = Some(rng.between(1_000, 4_000) * MS);
                self.sloppy |= rng.chance(600_000);
            }
            2 | 3 => {
                self.classes.late_word = true;
                self.nemesis.interval = rng.between(2_500, 6_000) * MS;
                self.extras.restore = true;
                self.workload.w_min = *rng.pick(&[1, 2]);
                self.workload.own_quorum = 500_000;
            }
            _ => self.classes.straggler = true,
        }
        let mut options = self.gc_at_once(&mut rng);
        options.trees.audit_pause = Duration::from_millis(500);
        if !options.classes.late_word {
            options.workload.interval = 25 * MS;
        }
        options.workload.deletes = 400_000;
        options.workload.contextual = 950_000;
        options
    }

    fn third_generation(seed: u64) -> Self {
        let mut options = Self::second_generation(seed);
        let mut rng = Rng::new(seed, 0x0904);
        options.classes.brownout = rng.chance(250_000);
        options.net.bandwidth = *rng.pick(&[0, 0, 0, 30 * MB, 3 * MB, MB / 2]);
        options.workload.impatient = *rng.pick(&[0, 0, 20_000, 200_000]);
        options.workload.reuse = *rng.pick(&[0, 0, 10_000, 100_000]);
        options.trees = TreeOptions {
            interval: Duration::from_secs(*rng.pick(&[1, 2, 4, 8])),
            audit_pause: Duration::from_millis(*rng.pick(&[2_000, 8_000, 16_000, 16_000])),
        };
        // Large values and many siblings cost most of the time and rarely find more.
        options.workload.value_max = *rng.pick(&[32, 32, 100, 100, 100, 300, 1_000]);
        options.workload.gets = *rng.pick(&[200_000, 500_000, 500_000, 700_000]);
        options.workload.contextual = *rng.pick(&[500_000, 800_000, 950_000, 950_000]);
        let mut rng = Rng::new(seed, 0x0905);
        options.lww = rng.chance(120_000);
        options.workload.mortal = *rng.pick(&[0, 0, 0, 20_000, 300_000]);
        options.workload.ttl_max_ms = *rng.pick(&[10, 1_000, 10_000]);
        options
    }

    /// In most runs, tombstones are garbage-collected: in some as soon as no client can retry an
    /// operation, in others at once, and then clients never retry.
    fn with_gc(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0909);
        let kind = rng.below(10);
        if kind < 3 {
            return self;
        }
        let work = &mut self.workload;
        work.deletes = *rng.pick(&[50_000, 300_000, 500_000]);
        if kind < 6 {
            let longest = Duration::from_nanos(self.nemesis.lasts_max);
            self.limits.tombstone_age = work.timeout * 6 + longest + Duration::from_secs(2);
            return self;
        }
        self.gc_at_once(&mut rng)
    }

    /// Tombstones are collected as soon as all owners agree, and clients never retry.
    fn gc_at_once(mut self, rng: &mut Rng) -> Self {
        let work = &mut self.workload;
        self.limits.tombstone_age = Duration::from_millis(*rng.pick(&[0, 50, 300, 1_000]));
        self.limits.closed_epochs_min = *rng.pick(&[1, 1, 4, 16]);
        work.retry = 0;
        work.needless_retry = 0;
        work.impatient = 0;
        work.reuse = 0;
        self.trees.audit_pause = Duration::from_millis(*rng.pick(&[500, 1_000, 4_000]));
        work.keys = work.keys.min(work.hot_keys + 30);
        self
    }

    /// Clients send contexts with reads and cancel requests; operators drain nodes and change
    /// buckets.
    fn with_client_behaviour(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0916);
        self.workload.sessions = *rng.pick(&[0, 100_000, 900_000]);
        self.workload.fickle = *rng.pick(&[0, 0, 10_000, 200_000]);
        let mut rng = Rng::new(self.seed, 0x0908);
        let drains = rng.chance(200_000);
        self.drain_interval = drains.then(|| rng.between(500, 4_000) * MS);
        let mut rng = Rng::new(self.seed, 0x0b0c);
        let defines = rng.chance(300_000);
        self.bucket_interval = defines.then(|| rng.between(300, 5_000) * MS);
        self
    }

    /// In many runs, fallbacks keep hints for replicas that are down.
    fn with_fallbacks(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0906);
        self.sloppy = rng.chance(600_000);
        self.workload.strict = *rng.pick(&[0, 0, 50_000, 300_000]);
        self.workload.primary = *rng.pick(&[0, 50_000, 300_000]);
        if self.sloppy && rng.chance(200_000) {
            self.limits.hint_bytes_max =
                usize::try_from(rng.between(2_000, 50_000)).expect("small");
        }
        self
    }

    /// Whether this node's wall clock may be wrong. If values expire, the last write wins or keys are
    /// strong, only the first node's may be, and none while the ring changes: a ring of two could not outvote
    /// it.
    #[must_use]
    pub const fn may_be_wrong(&self, node: usize) -> bool {
        let needs_time = self.lww || self.workload.mortal > 0 || self.strong.clients > 0;
        !needs_time || (node == 0 && self.ring_interval.is_none())
    }

    /// The bucket that clients use.
    #[must_use]
    pub const fn bucket(&self) -> &'static str {
        if self.lww { LWW_BUCKET } else { DEFAULT_BUCKET }
    }

    fn second_generation(seed: u64) -> Self {
        let mut options = Self::first_generation(seed);
        // A separate random stream, so that older seeds keep their meaning.
        let mut rng = Rng::new(seed, 0x0902);
        let classes = &mut options.classes;
        classes.silent_loss = rng.chance(200_000);
        classes.misdirected = rng.chance(150_000);
        classes.disk_full = rng.chance(250_000);
        classes.clog = rng.chance(300_000);
        classes.odd_partitions = rng.chance(400_000);
        classes.overload = rng.chance(150_000);
        if classes.silent_loss || classes.misdirected {
            options.workload.w_min = 2;
        }
        options.net.spread = *rng.pick(&[1, 1, 4, 16]);
        options.net.busy = *rng.pick(&[0, 0, 0, 20 * US, 200 * US]);
        options.workload.huge = *rng.pick(&[0, 0, 0, 0, 0, 0, 0, 500]);
        options.workload.forged = *rng.pick(&[0, 0, 5_000, 50_000]);
        options.workload.hasty = *rng.pick(&[0, 0, 20_000, 200_000]);
        options.limits = limits(&mut rng);
        options.nemesis.hot = 500_000;
        classes_of_harm(&mut options, &mut rng);
        options.with_ring_changes()
    }

    /// In some runs the ring changes.
    fn with_ring_changes(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0903);
        // The key's place decides which replica may be damaged, so owners must not change.
        if !self.classes.harm_records() && rng.chance(400_000) {
            self.spare = 1 + rng.index(3);
            self.ring_interval = Some(rng.between(300, 3_000) * MS);
        }
        self
    }

    /// The same run with faults of whole directories, which strike one node. Other damage to disks
    /// is switched off, because it could hit the last copy.
    #[must_use]
    pub fn with_extras(mut self, extras: Extras) -> Self {
        if extras != Extras::NONE {
            self.extras = extras;
            self.classes.bit_rot = false;
            self.classes.silent_loss = false;
            self.classes.misdirected = false;
            self.workload.w_min = 2;
            self.ring_interval = None;
            self.loss = None;
        }
        self
    }

    fn first_generation(seed: u64) -> Self {
        let mut rng = Rng::new(seed, 0x0901);
        let classes = classes(&mut rng);
        let w_min = if classes.bit_rot { 2 } else { 1 };
        Self {
            seed,
            duration: 30_000 * MS,
            encode: true,
            nodes: *rng.pick(&[5, 5, 5, 5, 3, 4, 6, 7]),
            spare: 0,
            ring_interval: None,
            drain_interval: None,
            listing_interval: None,
            bucket_interval: None,
            replicas: 3,
            classes,
            net: net(&mut rng),
            disk: DiskOptions {
                sync_min: 200 * US,
                sync_mean: rng.between(100, 900) * US,
                tail: *rng.pick(&[0, 1_000, 20_000]),
                tail_max: 60 * MS,
                group_max: *rng.pick(&[1, 4, 64, 64, 256]),
                told_mean: 0,
                scans: Scans::InTurn,
                reads_at_once: true,
            },
            workload: workload(&mut rng, w_min),
            nemesis: NemesisOptions {
                interval: rng.between(500, 5_000) * MS,
                lasts_max: rng.between(500, 8_000) * MS,
                hot: 0,
            },
            trees: TreeOptions {
                interval: Duration::from_secs(2),
                audit_pause: Duration::from_secs(2),
            },
            limits: Limits::default(),
            replaces_in_turn: false,
            wall_shift_ms: 0,
            lww: false,
            sloppy: false,
            extras: Extras::NONE,
            loss: None,
            strong: StrongOptions::NONE,
            muted: Vec::new(),
        }
    }

    /// A run without faults, for scripted scenarios.
    #[must_use]
    pub fn calm(seed: u64) -> Self {
        let mut options = Self::first_generation(seed);
        options.nodes = 5;
        options.spare = 0;
        options.ring_interval = None;
        options.classes = Classes::default();
        options.net = NetOptions {
            delay_min: 200 * US,
            delay_mean: 100 * US,
            tail: 0,
            tail_max: 0,
            loss: 0,
            duplicate: 0,
            reorder: false,
            client_loss: 0,
            spread: 1,
            busy: 0,
            bandwidth: 0,
        };
        options.disk.tail = 0;
        options
    }

    /// A hash of all options but `encode`.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let mut same = self.clone();
        same.encode = true;
        xxh3_64(format!("{same:?}").as_bytes())
    }
}

fn classes(rng: &mut Rng) -> Classes {
    let mut on = |per_million| rng.chance(per_million);
    Classes {
        crash: on(700_000),
        power_cut: on(300_000),
        pause: on(400_000),
        partition: on(600_000),
        clock: on(400_000),
        slow_disk: on(300_000),
        bit_rot: on(250_000),
        fsync_error: on(200_000),
        ..Classes::default()
    }
}

fn classes_of_harm(options: &mut Options, rng: &mut Rng) {
    options.classes.ambush = options.classes.bit_rot && rng.chance(500_000);
}

/// Mostly the product's limits; sometimes so small that nodes reach them all the time.
fn limits(rng: &mut Rng) -> Limits {
    // Caches hide damage to disks, so half of the runs have none. The size is fixed here: another
    // one would change the kept seeds that have large values.
    let mut limits = Limits {
        recent_bytes_max: if rng.chance(500_000) { 0 } else { 64 << 20 },
        ..Limits::default()
    };
    if rng.chance(750_000) {
        return limits;
    }
    let mut small = |least, most| usize::try_from(rng.between(least, most)).expect("small");
    limits.requests_max = small(8, 64);
    limits.replica_keys_max = small(16, 64);
    limits.store_bytes_max = small(4_096, 65_536);
    limits.key_queue_max = small(4, 32);
    limits.repairs_max = small(32, 64);
    limits.recent_bytes_max = small(0, 65_536);
    limits.listing_records_max = small(1, 32);
    limits
}

fn net(rng: &mut Rng) -> NetOptions {
    NetOptions {
        delay_min: rng.between(50, 500) * US,
        delay_mean: rng.between(50, 2_000) * US,
        tail: *rng.pick(&[0, 1_000, 10_000, 50_000]),
        tail_max: rng.between(10, 2_000) * MS,
        loss: *rng.pick(&[0, 0, 1_000, 10_000, 50_000]),
        duplicate: *rng.pick(&[0, 0, 1_000, 20_000]),
        reorder: rng.chance(700_000),
        client_loss: *rng.pick(&[0, 1_000, 20_000]),
        spread: 1,
        busy: 0,
        bandwidth: 0,
    }
}

fn workload(rng: &mut Rng, w_min: u8) -> WorkloadOptions {
    let hot_keys = *rng.pick(&[1, 2, 4, 8]);
    WorkloadOptions {
        clients: *rng.pick(&[1, 4, 12, 12, 24]),
        interval: 10 * MS,
        hot_keys,
        keys: hot_keys + rng.index(300),
        neighbours: false,
        gets: *rng.pick(&[200_000, 400_000, 500_000, 700_000]),
        deletes: *rng.pick(&[0, 50_000, 300_000]),
        contextual: *rng.pick(&[500_000, 800_000, 950_000]),
        conditional: *rng.pick(&[0, 50_000]),
        retry: *rng.pick(&[0, 500_000, 900_000]),
        needless_retry: *rng.pick(&[0, 20_000, 200_000]),
        own_quorum: *rng.pick(&[0, 100_000, 500_000]),
        w_min,
        value_max: *rng.pick(&[32, 100, 1_000, 4_000]),
        timeout: Duration::from_millis(rng.between(300, 3_000)),
        huge: 0,
        forged: 0,
        hasty: 0,
        impatient: 0,
        reuse: 0,
        strict: 0,
        primary: 0,
        mortal: 0,
        ttl_max_ms: 10_000,
        sessions: 0,
        fickle: 0,
        crowds: 0,
    }
}

impl WorkloadOptions {
    /// How long a client waits for an attempt, in nanoseconds.
    #[must_use]
    pub fn patience(&self) -> u64 {
        nanos(self.timeout) + nanos(self.timeout) / 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_mean_equal_options() {
        assert_eq!(Options::from_seed(5), Options::from_seed(5));
        assert_ne!(Options::from_seed(5).hash(), Options::from_seed(6).hash());
    }
}
