//! The nemesis chooses faults and their times from the seed.
//!
//! Faults always leave one intact copy of each acknowledged write, so that every loss is a bug. Record
//! corruption (bit rot, silent loss, misdirected writes) always affects the same replica of a key, and occurs
//! only in runs whose writes require at least two copies. If the ring changes, `corruption` chooses the
//! replica by inspecting the disks instead. Faults of whole data directories affect only one node per run,
//! and are never combined with record corruption. In a run that loses shards, both kinds affect one node for
//! each shard (see `shards`). A failed sync does not lose previously synced data.

use std::{collections::BTreeMap, ops::Range};

use crate::{options::Options, world::rng::Rng};

/// The shortest time for which disks are slow before a power cut, in nanoseconds. It allows a few slow
/// commits.
const BROWNOUT_MIN: u64 = 10_000_000;
const BROWNOUT_MAX: u64 = 300_000_000;

/// One fault. Nodes and keys are indexes; times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// These nodes crash at the same instant. Each entry is a node and the time until it restarts.
    Crash(Vec<(usize, u64)>),
    /// This process crashes when its disk completes a commit, and stays down for the given time.
    CrashOnCommit(usize, u64),
    /// This process dies after the given number of inputs, and stays down for the given time.
    CrashAfterInputs(usize, u32, u64),
    /// This process pauses for the given time.
    Pause(usize, u64),
    /// The machines of these nodes are suspended, each for the given time. Their monotonic clocks stop.
    Suspend(Vec<(usize, u64)>),
    /// These directed links are cut for the given time.
    Partition(Vec<(usize, usize)>, u64),
    /// The wall clock of this node jumps to this offset from the true time, in milliseconds.
    ClockJump(usize, i64),
    /// This node restarts without a network for the given time. In a run with clock faults, its
    /// unsynchronized clock has the given offset, in milliseconds.
    IsolatedStart(usize, u64, i64),
    /// This node's disk is slow for the given time.
    SlowDisk(usize, u64),
    /// The reads of this node's disk hang for the given time.
    HangingReads(usize, u64),
    /// The next sync of this node's disk fails. The node stops, and stays down for the given time.
    FsyncError(usize, u64),
    /// Data on a node's disk is corrupted or lost.
    Corruption(Corruption),
    /// This disk is full and rejects writes for the given time.
    DiskFull(usize, u64),
    /// The disks of all replicas of a random key but one become full, and clients use that key.
    FullReplicas,
    /// This disk is nearly full for the given time.
    DiskLow(usize, u64),
    /// These links, given as (sender, receiver), hold all messages back for the given time and then deliver
    /// them.
    StallLinks(Vec<(usize, usize)>, u64),
    /// These nodes are cut off from all others, one after another. Each entry has the node, the delay before
    /// its cut, and the duration of the cut.
    RollingPartition(Vec<(usize, u64, u64)>),
    /// This many client requests arrive at one instant.
    Overload(u32),
    /// A client puts a value without a causal context, which adds a sibling. The fields are the key and the
    /// size of the value in bytes.
    AddSibling(u32, usize),
    /// A client sends a request for this key.
    RequestKey(u32),
    /// One replica of this key is cut off for the given time. When it returns, another replica is cut
    /// off, and the record on the third is corrupted.
    CorruptAmidPartitions(usize, u64),
    /// The disks of these nodes become slow, and then the nodes lose power together. The fields are the nodes
    /// with their downtimes, how long the disks are slow, and how many client requests are sent meanwhile.
    Brownout(Vec<(usize, u64)>, u64, u32),
    /// This node loses its data directory, for example while writes wait for another replica.
    LoseDisk(usize),
    /// The stores that fail together with this node's cannot be opened for the given time.
    UnopenableStores(usize, u64),
    /// A randomly chosen node dies and never restarts.
    LoseNode,
}

/// Corruption or loss of data on a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// A record or block of any bucket is corrupted on any node.
    AnyRecord,
    /// All replicas of an expendable bucket lose the blocks around some tokens.
    AllCopies,
    /// A record or block of any bucket is corrupted on the disks that fail together with this node's.
    Shards(usize),
    /// A hint is corrupted or lost on any node.
    AnyHint,
    /// A record or block of the bulk-loaded bucket is corrupted on any node.
    BulkLoadedRecord,
    /// The record of this key is corrupted on one replica.
    BitRot(usize),
    /// One replica silently loses its record of this key.
    SilentLoss(usize),
    /// On one replica, the record of another key overwrites the record of this key.
    Misdirected(usize),
    /// This node restarts with an empty disk.
    Wipe(usize, u64),
    /// This node's data directory is backed up, or restored from the backup if there is one.
    Restore(usize, u64),
    /// This disk acknowledges the next write but discards it.
    LyingDisk(usize),
    /// This node loses power, and the last synced commits in its storage journal (write-ahead log) are lost
    /// too.
    CorruptJournal(usize, u64),
    /// This node rejects a copy of the other node's data directory, and restarts on an empty one.
    CloneDirectory(usize, usize, u64),
}

/// The classes of fault that the nemesis injects as a [`Fault`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FaultClass {
    Crash,
    PowerCut,
    Pause,
    Partition,
    ClockJump,
    IsolatedStart,
    SlowDisk,
    HangingReads,
    FsyncError,
    BitRot,
    SilentLoss,
    Misdirected,
    DiskFull,
    StallLinks,
    BridgedPartition,
    RollingPartition,
    Overload,
    CorruptAmidPartitions,
    Brownout,
    Wipe,
    Restore,
    LyingDisk,
    CorruptJournal,
    CloneDirectory,
    Straggler,
    DiskLoss,
    CorruptShards,
    UnopenableStores,
}

/// Chooses random faults, and their times.
#[derive(Debug)]
pub struct Nemesis {
    classes: Vec<FaultClass>,
    interval: u64,
    duration_max: u64,
    nodes: usize,
    keys: usize,
    hot_keys: usize,
    /// The only node whose whole data directory may be corrupted or lost.
    victim: usize,
    /// The chance per million that a fault strikes node 0 instead of a random node, so that faults overlap.
    same_node_chance: u32,
    /// The period for which the first nodes stay cut off, even if other partitions heal meanwhile.
    pub(super) long_outage: Range<u64>,
    /// The number of those nodes.
    pub(super) long_outage_minority: usize,
    /// Random choices for corruption in a run with ring changes.
    pub(super) disk_rng: Rng,
    disabled: Vec<&'static str>,
    rng: Rng,
    /// How many faults were injected so far, by the name of their class.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Nemesis {
    /// Returns the fault generator (nemesis) for a run with these options.
    #[must_use]
    pub fn new(options: &Options) -> Self {
        Self {
            classes: enabled_classes(options),
            interval: options.nemesis.interval,
            duration_max: options.nemesis.duration_max,
            nodes: options.nodes + options.spare,
            keys: options.workload.keys,
            hot_keys: options.workload.hot_keys,
            victim: if options.classes.wiped_joiner {
                options.nodes
            } else {
                Rng::new(options.seed, 0x0e32).index(options.nodes)
            },
            same_node_chance: if options.focus.is_some() { 400_000 } else { 0 },
            long_outage: 0..0,
            long_outage_minority: 0,
            disk_rng: Rng::new(options.seed, 0x0e36),
            disabled: options.disabled_faults.clone(),
            rng: Rng::new(options.seed, 0x0e31),
            counts: BTreeMap::new(),
        }
    }

    /// Returns a random pause before the next fault, in nanoseconds; `None` if no class of fault is enabled.
    pub fn next_delay(&mut self) -> Option<u64> {
        (!self.classes.is_empty()).then(|| self.rng.exponential(self.interval))
    }

    /// Returns the next fault; `None` if its class is switched off in `Options::disabled_faults`.
    pub fn next_fault(&mut self) -> Option<Fault> {
        let class = *self.rng.pick(&self.classes);
        let node =
            if self.rng.chance(self.same_node_chance) { 0 } else { self.rng.index(self.nodes) };
        let duration = self.rng.between(self.duration_max / 20, self.duration_max);
        let (name, fault) = match class {
            FaultClass::Crash => ("crash", self.crash(node, duration)),
            FaultClass::PowerCut => ("power_cut", Fault::Crash(self.pick_crash_victims())),
            FaultClass::Brownout => {
                let slow = self.rng.between(BROWNOUT_MIN, BROWNOUT_MAX);
                let requests = u32::try_from(self.rng.below(80)).expect("below 80");
                ("brownout", Fault::Brownout(self.pick_crash_victims(), slow, requests))
            }
            FaultClass::Pause => match self.rng.below(8) {
                0 => ("suspend", Fault::Suspend(self.pick_crash_victims())),
                1..4 => ("suspend", Fault::Suspend(vec![(node, duration)])),
                _ => ("pause", Fault::Pause(node, duration)),
            },
            FaultClass::Partition => {
                ("partition", Fault::Partition(self.partition_links(node), duration))
            }
            FaultClass::ClockJump => ("clock", Fault::ClockJump(node, self.clock_error_ms())),
            FaultClass::IsolatedStart => {
                let fault = Fault::IsolatedStart(node, duration, self.clock_error_ms());
                ("isolated_start", fault)
            }
            FaultClass::SlowDisk => ("slow_disk", Fault::SlowDisk(node, duration)),
            FaultClass::HangingReads => ("hanging_reads", Fault::HangingReads(node, duration)),
            FaultClass::FsyncError => ("fsync_error", Fault::FsyncError(node, duration)),
            FaultClass::DiskFull => ("disk_full", Fault::DiskFull(node, duration)),
            FaultClass::StallLinks => {
                ("clog", Fault::StallLinks(self.partition_links(node), duration))
            }
            FaultClass::BridgedPartition => {
                ("bridge", Fault::Partition(self.bridged_links(node), duration))
            }
            FaultClass::RollingPartition => ("swizzle", self.rolling_partition()),
            FaultClass::Overload => {
                let requests = u32::try_from(self.rng.between(20, 600)).expect("a small number");
                ("overload", Fault::Overload(requests))
            }
            FaultClass::Straggler => ("straggler", self.straggler(node)),
            FaultClass::DiskLoss => ("disk_loss", Fault::LoseDisk(self.victim)),
            FaultClass::CorruptShards => {
                ("corrupt_shards", Fault::Corruption(Corruption::Shards(self.victim)))
            }
            FaultClass::UnopenableStores => ("unopenable", Fault::UnopenableStores(node, duration)),
            FaultClass::CorruptAmidPartitions => {
                ("ambush", Fault::CorruptAmidPartitions(self.pick_key(), duration))
            }
            FaultClass::BitRot
            | FaultClass::SilentLoss
            | FaultClass::Misdirected
            | FaultClass::Wipe
            | FaultClass::Restore
            | FaultClass::LyingDisk
            | FaultClass::CorruptJournal
            | FaultClass::CloneDirectory => {
                let (name, corruption) = self.corruption(class, duration);
                (name, Fault::Corruption(corruption))
            }
        };
        if self.disabled.contains(&name) {
            return None;
        }
        *self.counts.entry(name).or_default() += 1;
        Some(fault)
    }

    /// Returns a clock offset of up to five minutes in either direction. The magnitude varies, because
    /// minutes, seconds and fractions of a second exercise different limits.
    fn clock_error_ms(&mut self) -> i64 {
        (self.rng.below(600_000).cast_signed() - 300_000) / self.rng.pick(&[1, 1, 1, 20, 200])
    }

    fn corruption(&mut self, class: FaultClass, duration: u64) -> (&'static str, Corruption) {
        let victim = self.victim;
        if class == FaultClass::SilentLoss {
            ("silent_loss", Corruption::SilentLoss(self.pick_key()))
        } else if class == FaultClass::Misdirected {
            ("misdirected", Corruption::Misdirected(self.pick_key()))
        } else if class == FaultClass::Wipe {
            ("wipe", Corruption::Wipe(victim, duration))
        } else if class == FaultClass::Restore {
            ("restore", Corruption::Restore(victim, duration))
        } else if class == FaultClass::LyingDisk {
            ("lying_disk", Corruption::LyingDisk(victim))
        } else if class == FaultClass::CorruptJournal {
            ("damaged_journal", Corruption::CorruptJournal(victim, duration))
        } else if class == FaultClass::CloneDirectory {
            let other = (victim + 1 + self.rng.index(self.nodes - 1)) % self.nodes;
            ("clone", Corruption::CloneDirectory(victim, other, duration))
        } else {
            ("bit_rot", Corruption::BitRot(self.pick_key()))
        }
    }

    /// Returns a fault that holds back the messages on one link for longer than the garbage collection of a
    /// key takes.
    fn straggler(&mut self, node: usize) -> Fault {
        let other = (node + 1 + self.rng.index(self.nodes - 1)) % self.nodes;
        let duration = self.rng.between(self.duration_max / 2, self.duration_max * 2);
        Fault::StallLinks(vec![(node, other)], duration)
    }

    fn pick_key(&mut self) -> usize {
        let hot = self.rng.chance(500_000);
        self.rng.index(if hot { self.hot_keys } else { self.keys })
    }

    /// Partitions the nodes into two sides that only one node connects.
    fn bridged_links(&mut self, node: usize) -> Vec<(usize, usize)> {
        let side: Vec<bool> = (0..self.nodes).map(|_| self.rng.chance(500_000)).collect();
        let pairs = (0..self.nodes).flat_map(|from| (0..self.nodes).map(move |to| (from, to)));
        pairs.filter(|&(from, to)| from != node && to != node && side[from] != side[to]).collect()
    }

    /// Returns a fault that cuts some nodes off one after the other, and reconnects them in another order.
    fn rolling_partition(&mut self) -> Fault {
        let mut cuts = Vec::new();
        for node in 0..self.nodes {
            if self.rng.chance(500_000) {
                let after = self.rng.below(self.duration_max);
                let duration = self.rng.between(self.duration_max / 20, self.duration_max);
                cuts.push((node, after, duration));
            }
        }
        Fault::RollingPartition(cuts)
    }

    fn crash(&mut self, node: usize, duration: u64) -> Fault {
        match self.rng.below(3) {
            0 => Fault::Crash(vec![(node, duration)]),
            1 => Fault::CrashOnCommit(node, duration),
            _ => {
                let inputs = u32::try_from(self.rng.below(40)).expect("below 40");
                Fault::CrashAfterInputs(node, inputs, duration)
            }
        }
    }

    /// Chooses all nodes or about half of them, each with the time for which it stays down.
    fn pick_crash_victims(&mut self) -> Vec<(usize, u64)> {
        let all = self.rng.chance(500_000);
        (0..self.nodes)
            .filter_map(|node| {
                let duration = self.rng.between(self.duration_max / 20, self.duration_max);
                (all || self.rng.chance(500_000)).then_some((node, duration))
            })
            .collect()
    }

    /// Returns the links of a partition: one node isolated, two sides, one direction only, or a single
    /// link.
    fn partition_links(&mut self, node: usize) -> Vec<(usize, usize)> {
        let kind = self.rng.below(4);
        let side: Vec<bool> = (0..self.nodes)
            .map(|other| if kind == 0 { other == node } else { self.rng.chance(500_000) })
            .collect();
        let other = self.rng.index(self.nodes);
        let mut links = Vec::new();
        for from in 0..self.nodes {
            for to in 0..self.nodes {
                let cut = match kind {
                    0 | 1 => side[from] != side[to],
                    2 => side[from] && !side[to],
                    _ => from == node && to == other,
                };
                if cut && from != to {
                    links.push((from, to));
                }
            }
        }
        links
    }
}

fn enabled_classes(options: &Options) -> Vec<FaultClass> {
    let (classes, extras) = (&options.classes, options.dir_faults);
    [
        (classes.crash, FaultClass::Crash),
        (classes.power_cut, FaultClass::PowerCut),
        (classes.pause, FaultClass::Pause),
        (classes.partition, FaultClass::Partition),
        (classes.clock, FaultClass::ClockJump),
        (classes.clock || classes.crash && classes.partition, FaultClass::IsolatedStart),
        (classes.slow_disk, FaultClass::SlowDisk),
        (classes.hanging_reads, FaultClass::HangingReads),
        (classes.fsync_error, FaultClass::FsyncError),
        (classes.bit_rot, FaultClass::BitRot),
        (classes.silent_loss, FaultClass::SilentLoss),
        (classes.misdirected, FaultClass::Misdirected),
        (classes.disk_full, FaultClass::DiskFull),
        (classes.stalled_links, FaultClass::StallLinks),
        (classes.partial_partitions, FaultClass::BridgedPartition),
        (classes.partial_partitions, FaultClass::RollingPartition),
        (classes.overload, FaultClass::Overload),
        (classes.corrupt_amid_partitions, FaultClass::CorruptAmidPartitions),
        (classes.brownout, FaultClass::Brownout),
        (extras.wipe, FaultClass::Wipe),
        (extras.restore, FaultClass::Restore),
        (extras.lying_disk, FaultClass::LyingDisk),
        (extras.corrupt_journal, FaultClass::CorruptJournal),
        (extras.cloned_directory, FaultClass::CloneDirectory),
        (classes.straggler, FaultClass::Straggler),
        (classes.disk_loss, FaultClass::DiskLoss),
        (options.loses_shards(), FaultClass::CorruptShards),
        (options.loses_shards(), FaultClass::UnopenableStores),
    ]
    .into_iter()
    .filter_map(|(on, class)| on.then_some(class))
    .collect()
}
