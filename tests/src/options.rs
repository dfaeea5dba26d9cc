//! Everything that can differ between two runs, all drawn from the seed.
//!
//! This is swarm testing: a seed decides how often faults strike, and also which classes of fault
//! exist. So common faults do not hide rare combinations. No seed damages all copies of a key (see
//! `nemesis`), so every failure of an oracle is a bug.

mod basics;
mod extras;
mod faults;
mod features;
mod focus;

use std::time::Duration;

use quorate_core::{cluster::buckets::DEFAULT_BUCKET, runtime::limits::Limits};
use quorate_ring::Phase;
use xxhash_rust::xxh3::xxh3_64;

pub use self::extras::Extras;
use crate::world::rng::nanos;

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
    /// The reads of a disk hang for seconds, while its writes go on.
    pub hanging_reads: bool,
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
    /// Disks are nearly full for a while, each at its own time. A node with such a disk coordinates no puts.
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
    pub ring_steps: bool,
    /// Messages from one node to another are late, and no node is down.
    pub straggler: bool,
    /// Disks are slow when a data directory is restored, so that its node learns late that the
    /// directory is outdated.
    pub slow_restore: bool,
    /// A node loses its data directory while writes that it has acknowledged wait for another replica.
    pub disk_loss: bool,
    /// A data directory is replaced, and its node starts twice, while another member is down.
    pub missed_replacement: bool,
    /// A process dies just when the members agree that its data directory is lost.
    pub crash_in_quarantine: bool,
    /// The node that loses its data directory is a pending member, and the loss often happens during
    /// its join.
    pub lost_joiner: bool,
}

impl Classes {
    /// Returns whether a quorum may be out of reach for a while.
    #[must_use]
    pub const fn cuts_off(&self) -> bool {
        self.crash
            || self.power_cut
            || self.pause
            || self.partition
            || self.slow_disk
            || self.hanging_reads
            || self.fsync_error
            || self.clog
            || self.odd_partitions
            || self.overload
            || self.ambush
            || self.brownout
            || self.straggler
            || self.disk_loss
            || self.missed_replacement
            || self.crash_in_quarantine
    }

    /// Returns whether single records are damaged or lost, on one replica of each key.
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
    /// Mean of the exponentially distributed time that a commit takes beyond `sync_min`.
    pub sync_mean: u64,
    /// Slow commits per million.
    pub tail: u32,
    /// Longest extra time of a slow commit.
    pub tail_max: u64,
    /// The most store commands in one group commit.
    pub group_max: usize,
    /// Mean time between the end of a commit and the moment when the node learns of it; 0 for at
    /// once.
    pub told_mean: u64,
    /// Mean of the exponentially distributed time that a read or a page of a scan takes. Reads overtake
    /// each other and the commits, and `tail` applies to them too.
    pub read_mean: u64,
}

/// What clients do. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadOptions {
    /// The number of clients.
    pub clients: usize,
    /// Mean time between two operations of all clients together.
    pub interval: u64,
    /// Number of keys that get half of the operations.
    pub hot_keys: usize,
    /// The number of keys.
    pub keys: usize,
    /// Whether the first keys are chosen to share leaves of the Merkle tree. Random keys almost never
    /// do.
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
    /// The smallest `w` that a request with its own quorum may choose.
    pub w_min: u8,
    /// Size of the largest ordinary value, in bytes.
    pub value_max: usize,
    /// Writes of values near the size limit, per million.
    pub huge: u32,
    /// Writes with a forged context, per million.
    pub forged: u32,
    /// Requests with a very short timeout, per million.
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
    pub cancelled: u32,
    /// How often a client fills a key with siblings, per million faults.
    pub crowds: u32,
    /// The timeout of a request.
    pub timeout: Duration,
}

/// What clients of strong keys do, and what happens to the Paxos messages for these keys. Times are in
/// nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StrongOptions {
    /// The number of clients. Each runs one operation after the other.
    pub clients: usize,
    /// Keys in use at the same time.
    pub keys: usize,
    /// The number of operations on a key, after which clients turn to a new key.
    pub key_life: u32,
    /// Mean pause of a client between two operations.
    pub interval: u64,
    /// Timeout of a request, in milliseconds.
    pub timeout_ms: u32,
    /// Deletes among the writes, per million.
    pub deletes: u32,
    /// Puts whose values expire, per million.
    pub mortal: u32,
    /// Attempts that a client gives up before the node does, per million.
    pub impatient: u32,
    /// Attempts without an answer that are repeated, per million.
    pub retry: u32,
    /// The longest pause before an attempt is repeated.
    pub linger: u64,
    /// Paxos votes and proposals that arrive late, per million.
    pub late: u32,
    /// The longest extra delay of a late vote or proposal.
    pub late_max: u64,
    /// Operations during which the key's record is damaged, per million. The damage always strikes the
    /// same replica.
    pub harm: u32,
    /// Whether half of the clients speak the Redis protocol.
    pub redis: bool,
}

impl StrongOptions {
    const NONE: Self = Self {
        clients: 0,
        keys: 3,
        key_life: 1_500,
        interval: 60 * MS,
        timeout_ms: 1_500,
        deletes: 150_000,
        mortal: 0,
        impatient: 0,
        retry: 700_000,
        linger: 0,
        late: 0,
        late_max: 0,
        harm: 0,
        redis: false,
    };
}

/// When a node dies for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// At a random moment.
    AnyTime,
    /// Just after a ring change has reached this step.
    In(Phase),
}

/// How often the nemesis strikes. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NemesisOptions {
    /// Mean time between two faults.
    pub interval: u64,
    /// Longest time a fault lasts.
    pub lasts_max: u64,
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
    /// Mean time between two requests to drain a node; none if no node is drained.
    pub drain_interval: Option<u64>,
    /// Mean time between two listings of keys, in nanoseconds; none if nobody lists during faults.
    pub listing_interval: Option<u64>,
    /// Mean time between changes of buckets; none if there are none.
    pub bucket_interval: Option<u64>,
    /// Replicas of each key.
    pub replicas: u8,
    /// Classes of fault.
    pub classes: Classes,
    /// How the links behave.
    pub net: NetOptions,
    /// How the disks behave.
    pub disk: DiskOptions,
    /// What the clients do.
    pub workload: WorkloadOptions,
    /// How often faults strike.
    pub nemesis: NemesisOptions,
    /// How often anti-entropy runs.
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
    /// Whether the clients' bucket allows fallbacks.
    pub sloppy: bool,
    /// Faults of whole data directories.
    pub extras: Extras,
    /// When a node dies for good; none if all come back.
    pub loss: Option<Loss>,
    /// Clients of strong keys.
    pub strong: StrongOptions,
    /// Names of the fault classes that the nemesis still chooses, but does not inject.
    pub muted: Vec<&'static str>,
}

/// The name of the last-write-wins bucket.
pub const LWW_BUCKET: &str = "latest";

/// The name of the strong bucket.
pub const STRONG_BUCKET: &str = "agreed";

const US: u64 = 1_000;
const MS: u64 = 1_000_000;
const MB: u64 = 1_000_000;

impl Options {
    /// Draws the options of a seed.
    ///
    /// Each `with_*` step has its own random stream, so adding a step does not change the choices of
    /// the others.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        Self::basic(seed)
            .with_rare_faults()
            .with_load()
            // Features come after the faults, because damage to records rules out ring changes.
            .with_timestamps()
            .with_ring_changes()
            .with_gc()
            .with_fallbacks()
            .with_client_behaviour()
            .with_administration()
            .with_digests()
            .with_neighbours()
            .with_strong_keys()
            // Each of these steps may focus the run on one situation, and overrides the steps before it.
            .with_lost_directories()
            .with_targeted_faults()
            .with_disk_races()
            .with_replacements()
            .with_availability()
            .with_duels()
            // These steps come last, because they apply only if the finished run allows them.
            .without_late_retries()
            .with_full_keys()
            .with_lost_joiners()
            .with_patient_strong_clients()
            .with_lost_nodes()
            .with_small_rings()
    }

    /// Adds faults of whole data directories, which strike one node. Switches off other damage to
    /// disks, because it could hit the last copy.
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

    /// Returns true if this node's wall clock may be wrong. If results depend on the time, only the
    /// first node's clock may be, and none if the ring changes: a ring of two could not outvote it.
    #[must_use]
    pub const fn may_be_wrong(&self, node: usize) -> bool {
        let needs_time = self.lww || self.workload.mortal > 0 || self.strong.clients > 0;
        !needs_time || (node == 0 && self.ring_interval.is_none())
    }

    /// Returns the name of the bucket that clients use.
    #[must_use]
    pub const fn bucket(&self) -> &'static str {
        if self.lww { LWW_BUCKET } else { DEFAULT_BUCKET }
    }

    /// Returns true if every message arrives soon, unless its link is cut.
    #[must_use]
    pub fn delivers_in_time(&self) -> bool {
        let net = &self.net;
        let delay = (net.delay_min + net.delay_mean) * net.spread;
        net.loss == 0 && net.tail == 0 && net.busy == 0 && net.bandwidth == 0 && delay < 20 * MS
    }

    /// Returns true if nodes have the product's limits. With smaller limits, a read may fail because of
    /// a limit that the error does not name.
    #[must_use]
    pub fn has_usual_limits(&self) -> bool {
        self.limits.replica_keys_max == Limits::default().replica_keys_max
    }

    /// Returns a hash of all options but `encode`.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let mut same = self.clone();
        same.encode = true;
        xxh3_64(format!("{same:?}").as_bytes())
    }
}

impl WorkloadOptions {
    /// Returns how long a client waits for an attempt, in nanoseconds.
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
