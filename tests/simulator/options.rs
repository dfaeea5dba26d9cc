//! Everything that can differ between two runs, all drawn from the seed.
//!
//! An even seed gives a *mixed* run, which combines many features and classes of fault. An odd seed gives a
//! *focused* run, which has few of them (see `swarm_testing`). No seed corrupts all copies of a key whose
//! history is checked (see `nemesis`), so every failure of an oracle is a bug.

mod base_cluster;
mod data_dir_faults;
pub(crate) mod data_types;
mod faults;
mod features;
mod rare_situations;
mod shards;
pub mod sites;
mod swarm_testing;

use std::time::Duration;

use quorate_model::limits::Limits;
use quorate_ring::{ClusterVersion, Phase};
use quorate_runtime::cluster::buckets::DEFAULT_BUCKET;
use xxhash_rust::xxh3::xxh3_64;

pub use self::{
    data_dir_faults::DirFaults, data_types::DataOptions, shards::ShardOptions, sites::SiteOptions,
    swarm_testing::Focus,
};
pub(crate) use self::{shards::PROBE_BUCKETS, swarm_testing::OperationMix};
use crate::world::rng::nanos;

/// The classes of fault a run may contain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each class of fault is there or not")]
pub struct FaultClasses {
    /// Processes die and lose writes that were not synced.
    pub crash: bool,
    /// Several processes die at one instant.
    pub power_cut: bool,
    /// Processes pause for a while, or their machines are suspended.
    pub pause: bool,
    /// Links are cut, in one or both directions.
    pub partition: bool,
    /// Once per run, a node is partitioned for longer than any protocol timeout or grace period.
    pub long_outage: bool,
    /// The long outage also outlasts the retry window, so that it strands attempts of retried writes.
    pub stranded_retries: bool,
    /// Wall clocks jump.
    pub clock: bool,
    /// A disk becomes slow for a while.
    pub slow_disk: bool,
    /// A disk's reads hang for seconds, while its writes continue.
    pub hanging_reads: bool,
    /// Stored records are corrupted.
    pub bit_rot: bool,
    /// A sync fails, which must stop the process.
    pub fsync_error: bool,
    /// A stored record disappears silently.
    pub silent_loss: bool,
    /// A record is replaced by that of another key.
    pub misdirected: bool,
    /// A disk rejects writes for a while.
    pub disk_full: bool,
    /// Once per run, all replicas of a key but one have full disks, for longer than a request lasts.
    pub full_replicas: bool,
    /// Disks are nearly full for a while, each at its own time. A node with such a disk does not act as the
    /// coordinator of puts.
    pub disk_low: bool,
    /// Links hold messages back for a while, and then deliver them all at once.
    pub stalled_links: bool,
    /// Partitions with one node connected to both sides, and nodes that are cut off one after the
    /// other.
    pub partial_partitions: bool,
    /// Many requests arrive at one instant.
    pub overload: bool,
    /// One replica's record of a key is corrupted just when the second replica has missed writes and the
    /// third is cut off.
    pub corrupt_amid_partitions: bool,
    /// Several disks become slow, and then their machines lose power with many writes in flight.
    pub brownout: bool,
    /// Faults are timed to strike just when a ring change enters a new phase.
    pub ring_phase_faults: bool,
    /// One link holds messages back for a long time, while all nodes stay up.
    pub straggler: bool,
    /// The other nodes' disks are slow when a node is restored from a backup, so that this node learns late
    /// that its data is outdated.
    pub slow_restore: bool,
    /// A node loses its data directory while writes that it has acknowledged wait for another replica.
    pub disk_loss: bool,
    /// A node gets a new data directory and restarts twice while another member is down, so that this member
    /// misses the replacement.
    pub missed_replacement: bool,
    /// A node crashes while it quarantines its records, just after the members have declared its data
    /// directory lost.
    pub crash_in_quarantine: bool,
    /// The node that loses its data directory is not in the ring yet, and the loss often happens while it
    /// joins.
    pub wiped_joiner: bool,
    /// A process starts with few reserved actor epochs, as if it had run for long, and must reserve more.
    pub short_epoch_lease: bool,
}

impl FaultClasses {
    /// Returns whether single records are corrupted or lost, on one replica of each key.
    #[must_use]
    pub const fn corrupts_records(&self) -> bool {
        self.bit_rot || self.silent_loss || self.misdirected
    }
}

/// Behaviour of every link between nodes. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetOptions {
    /// The minimum network delay of a message, in nanoseconds.
    pub delay_min: u64,
    /// The mean of the exponentially distributed delay that is added to `delay_min`, in nanoseconds.
    pub delay_mean: u64,
    /// How many messages per million get an extra delay (tail latency).
    pub tail_chance: u32,
    /// The longest extra delay (tail latency) of a message, in nanoseconds.
    pub tail_max: u64,
    /// Lost messages per million.
    pub loss: u32,
    /// How many messages per million are delivered twice.
    pub duplicate: u32,
    /// Whether one message may overtake another on the same link.
    pub reorder: bool,
    /// Lost requests and lost responses of clients, per million.
    pub client_loss: u32,
    /// How many times longer messages take on the slowest link than on the fastest.
    pub latency_spread: u64,
    /// How long each message occupies its link, in nanoseconds; later messages queue behind it. Zero means no
    /// queueing.
    pub time_per_message: u64,
    /// Bytes that a link carries in a second; zero for a link without a limit.
    pub bandwidth: u64,
}

/// Behaviour of every disk. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskOptions {
    /// The minimum duration of a group commit to the disk, in nanoseconds.
    pub sync_min: u64,
    /// The mean of the exponentially distributed time that a commit takes beyond `sync_min`, in nanoseconds.
    pub sync_mean: u64,
    /// How many disk commits per million take extra long (tail latency).
    pub tail_chance: u32,
    /// The longest extra time that a slow disk commit takes, in nanoseconds.
    pub tail_max: u64,
    /// The most store commands in one group commit.
    pub group_commit_max: usize,
    /// The mean delay between the end of a disk commit and the moment when the node learns of it, in
    /// nanoseconds. Zero means no delay.
    pub completion_delay_mean: u64,
    /// The mean duration of a disk read or of one page of a scan, in nanoseconds; exponentially distributed.
    /// Reads may overtake each other and commits. The share `tail_chance` of them takes extra long.
    pub read_mean: u64,
}

/// What clients do. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadOptions {
    /// The number of clients.
    pub clients: usize,
    /// The mean time between two client operations, counted over all clients, in nanoseconds.
    pub interval: u64,
    /// The number of hot keys, which together get half of all operations.
    pub hot_keys: usize,
    /// The number of keys.
    pub keys: usize,
    /// Whether the first keys are chosen to share leaves of the Merkle tree. Random keys almost never
    /// do.
    pub shared_merkle_leaves: bool,
    /// Gets among the operations, per million.
    pub gets: u32,
    /// Deletes among the writes, per million.
    pub deletes: u32,
    /// How many writes per million carry a causal context, if their client has one for the key.
    pub with_context: u32,
    /// Writes with a precondition, per million.
    pub conditional: u32,
    /// How many failed requests per million the client retries.
    pub retry: u32,
    /// Acknowledged writes that are sent again, per million.
    pub retry_after_ack: u32,
    /// Requests that choose their own quorum, per million.
    pub custom_quorum: u32,
    /// The smallest `w` that a request with its own quorum may choose.
    pub w_min: u8,
    /// Size of the largest ordinary value, in bytes.
    pub value_max: usize,
    /// Writes of values near the size limit, per million.
    pub huge_values: u32,
    /// Writes with a forged context, per million.
    pub forged_contexts: u32,
    /// Requests with a very short timeout, per million.
    pub short_timeouts: u32,
    /// Writes that are also sent to a second node while the first attempt is pending, per million.
    pub hedged_writes: u32,
    /// Acknowledged writes whose operation id is used again for another write, per million.
    pub reused_ids: u32,
    /// How many writes per million demand a strict quorum, without fallback nodes. Matters only in a bucket
    /// with sloppy quorums.
    pub strict: u32,
    /// Writes that set `pw`, the number of replicas that must hold them, per million.
    pub primary_quorum: u32,
    /// Puts whose values expire, per million.
    pub expiring: u32,
    /// The longest TTL, in milliseconds.
    pub ttl_max_ms: u64,
    /// How many gets per million carry the causal context that their client last received for the key.
    pub sessions: u32,
    /// The most operations in a client's batch. Zero also disables the batching of peer messages.
    pub batch_max: usize,
    /// The number of keys, at the end of the key list, that stay unused until a write batch creates them.
    pub batch_keys: usize,
    /// Requests that are cancelled before or just after their response, per million.
    pub cancelled: u32,
    /// The chance, per million, that a client fills a key with siblings whenever a fault is injected.
    pub sibling_floods: u32,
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
    pub ops_per_key: u32,
    /// The mean pause of a client between two operations, in nanoseconds.
    pub interval: u64,
    /// Timeout of a request, in milliseconds.
    pub timeout_ms: u32,
    /// Deletes among the writes, per million.
    pub deletes: u32,
    /// Puts whose values expire, per million.
    pub expiring: u32,
    /// How many requests per million the client abandons early, before the node's timeout.
    pub cancellations: u32,
    /// How many failed or timed-out requests per million the client retries.
    pub retry: u32,
    /// The longest pause of a client before it retries a request, in nanoseconds.
    pub retry_delay_max: u64,
    /// Paxos votes and proposals that arrive late, per million.
    pub late_vote_chance: u32,
    /// The longest extra delay of a late Paxos vote or proposal, in nanoseconds.
    pub vote_delay_max: u64,
    /// Operations during which the key's record is corrupted, per million.
    pub corruption: u32,
    /// Whether half of the clients speak the Redis protocol.
    pub redis: bool,
}

impl StrongOptions {
    const NONE: Self = Self {
        clients: 0,
        keys: 3,
        ops_per_key: 1_500,
        interval: 60 * MS,
        timeout_ms: 1_500,
        deletes: 150_000,
        expiring: 0,
        cancellations: 0,
        retry: 700_000,
        retry_delay_max: 0,
        late_vote_chance: 0,
        vote_delay_max: 0,
        corruption: 0,
        redis: false,
    };
}

/// The moment in a run at which one node or a whole site dies permanently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossTiming {
    /// The node dies at a random moment.
    AnyTime,
    /// The node dies just after a ring change has entered this phase.
    InPhase(Phase),
}

/// How often faults are injected, and how long they last. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NemesisOptions {
    /// The mean time between two injected faults, in nanoseconds.
    pub interval: u64,
    /// The longest duration of a fault, in nanoseconds.
    pub duration_max: u64,
}

/// How often Merkle trees are compared and audited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AntiEntropyOptions {
    /// The approximate time between two Merkle tree comparisons of the same pair of replicas.
    pub interval: Duration,
    /// The pause between two audits, in which a node checks a Merkle tree against its stored records.
    pub audit_pause: Duration,
}

/// The options of one run. Times are in nanoseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct Options {
    /// The source of all random choices.
    pub seed: u64,
    /// What the run concentrates on; `None` in a mixed run.
    pub focus: Option<Focus>,
    /// How long faults are injected before the cluster may recover, in simulated nanoseconds.
    pub duration: u64,
    /// Whether messages are encoded and decoded in transit.
    pub encode_messages: bool,
    /// The number of nodes in the initial ring.
    pub nodes: usize,
    /// The number of additional nodes that start outside the ring, own no keys, and may join later.
    pub spare: usize,
    /// The mean time between two ring changes, in nanoseconds; `None` if the ring never changes.
    pub ring_interval: Option<u64>,
    /// The mean time between two requests to drain a node (take it out of service), in nanoseconds; `None` if
    /// no node is drained.
    pub drain_interval: Option<u64>,
    /// The mean time between two client requests to list keys, in nanoseconds. With `None`, keys are listed
    /// only by the final check of the run.
    pub listing_interval: Option<u64>,
    /// The mean time between two requests to create, change or drop a bucket, in nanoseconds; `None` if the
    /// run has no such requests.
    pub bucket_interval: Option<u64>,
    /// The number of replicas of each key (N).
    pub replicas: u8,
    /// The classes of fault that may be injected in this run.
    pub classes: FaultClasses,
    /// How the links behave.
    pub net: NetOptions,
    /// How the disks behave.
    pub disk: DiskOptions,
    /// What the clients do.
    pub workload: WorkloadOptions,
    /// How often faults strike.
    pub nemesis: NemesisOptions,
    /// How often anti-entropy runs.
    pub anti_entropy: AntiEntropyOptions,
    /// The number of gossip neighbour rings. With one, not all members are neighbours even among five nodes.
    pub neighbour_rings: usize,
    /// The resource limits and timeouts with which every node is configured.
    pub limits: Limits,
    /// Whether successive ring changes replace the replicas of the first partition one by one, in the order
    /// of its preference list.
    pub replaces_all_owners: bool,
    /// An offset that is added to the wall clocks of all nodes, in milliseconds. The results of the run must
    /// not depend on it.
    pub wall_shift_ms: i64,
    /// Whether clients put a time into their operation ids.
    pub dated_ids: bool,
    /// Whether clients use the last-write-wins bucket.
    pub lww: bool,
    /// Whether the clients' bucket allows fallbacks.
    pub sloppy: bool,
    /// The enabled faults that hit a whole data directory, such as a wipe or a restore from a backup.
    pub dir_faults: DirFaults,
    /// When one node dies permanently; `None` if every crashed node restarts.
    pub node_loss: Option<LossTiming>,
    /// Which of collections, indexes, counters and sets the clients use.
    pub data: DataOptions,
    /// The sites of the nodes, and the placements of the buckets.
    pub sites: SiteOptions,
    /// The shards of the nodes.
    pub shards: ShardOptions,
    /// What the clients of strong (linearizable) keys do.
    pub strong: StrongOptions,
    /// Whether the cluster starts with the previous release, and is upgraded during the run.
    pub upgrades: bool,
    /// The cluster version from which an upgrade starts. Below `OLDEST`, all nodes start with this release.
    pub upgrades_from: ClusterVersion,
    /// True if no node is ever down or silent, so that conditions must be exact.
    pub is_healthy: bool,
    /// The fault classes that are drawn but not injected. This simplifies a failing run without changing its
    /// other random choices.
    pub disabled_faults: Vec<&'static str>,
}

/// The name of the last-write-wins bucket.
pub const LWW_BUCKET: &str = "latest";

/// The name of the bucket whose items the clients use in a run with collections.
pub const SORTED_BUCKET: &str = "items";

/// The name of the strong bucket.
pub const STRONG_BUCKET: &str = "agreed";

const US: u64 = 1_000;
const MS: u64 = 1_000_000;
const MB: u64 = 1_000_000;

impl Options {
    /// Draws the options of a seed.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        let run = if seed.is_multiple_of(2) { Self::mixed(seed) } else { Self::focused(seed) };
        if run.loses_shards() { run.with_shard_losses() } else { run.with_random_shards() }
    }

    /// Draws the options of a mixed run.
    ///
    /// Each `with_*` step has its own random stream, so adding a step does not change the choices of
    /// the others.
    #[must_use]
    pub fn mixed(seed: u64) -> Self {
        Self::basic(seed)
            .with_rare_faults()
            .with_load()
            .with_timestamps()
            .with_ring_changes()
            .with_gc()
            .with_fallbacks()
            .with_client_behaviour()
            .with_administration()
            .with_digests()
            .with_shared_merkle_leaves()
            .with_strong_keys()
            // Each of these steps may focus the run on one situation, and overrides the steps before it.
            .with_lost_directories()
            .with_targeted_faults()
            .with_disk_races()
            .with_replacements()
            .with_availability()
            .with_contention()
            // These steps come last, because they depend on the options that all earlier steps have chosen.
            .without_late_retries()
            .with_low_sibling_limit()
            .with_wiped_joiners()
            .with_long_strong_timeouts()
            .with_lost_nodes()
            .with_small_rings()
            .with_data()
            .with_sites()
            .with_expiring_keys()
            .with_small_transfer_pages()
            .with_sparse_gossip()
            .with_zones()
            .with_long_outages()
            .with_full_replicas()
            .with_upgrade()
            .with_write_batches()
            .with_short_leases()
            .with_corrupt_transfers()
    }

    /// Adds faults of whole data directories, which affect one node. Disables other disk corruption, because
    /// it could destroy the last copy.
    #[must_use]
    pub fn with_dir_faults(mut self, faults: DirFaults) -> Self {
        if faults != DirFaults::NONE {
            self.dir_faults = faults;
            self.data.expiring_keys = false;
            self.classes.bit_rot = false;
            self.classes.silent_loss = false;
            self.classes.misdirected = false;
            self.workload.w_min = 2;
            self.ring_interval = None;
            self.node_loss = None;
        }
        self
    }

    /// Returns whether faults may skew this node's wall clock. In runs that depend on cluster time, only node
    /// 0 qualifies, so that the other clocks outvote it. That takes three members, so no node qualifies if
    /// the ring starts with fewer, or if a node loss may leave fewer.
    #[must_use]
    pub const fn may_skew_clock(&self, node: usize) -> bool {
        let needs_time = self.lww
            || self.workload.expiring > 0
            || self.strong.clients > 0
            || self.data.counters
            || self.loses_shards();
        let keeps_three = self.nodes >= 3 && (self.node_loss.is_none() || self.sites.is_on());
        !needs_time || (self.node_of(node) == 0 && keeps_three)
    }

    /// Returns the name of the bucket that clients use.
    #[must_use]
    pub const fn bucket(&self) -> &'static str {
        match (self.data.collections, self.lww) {
            (1.., _) => SORTED_BUCKET,
            (0, true) => LWW_BUCKET,
            (0, false) => DEFAULT_BUCKET,
        }
    }

    /// Returns true if every message arrives soon, unless its link is cut.
    #[must_use]
    pub fn delivers_in_time(&self) -> bool {
        let net = &self.net;
        net.loss == 0
            && net.tail_chance == 0
            && net.time_per_message == 0
            && net.bandwidth == 0
            && !self.has_high_latency()
    }

    /// Returns true if an ordinary message within a site takes 20 ms or more on the slowest links.
    #[must_use]
    pub const fn has_high_latency(&self) -> bool {
        (self.net.delay_min + self.net.delay_mean) * self.net.latency_spread >= 20 * MS
    }

    /// Returns true if nodes run with the default resource limits. With smaller limits, a read may fail from
    /// overload without an error that says so.
    #[must_use]
    pub fn has_default_limits(&self) -> bool {
        self.limits.replica_keys_max == Limits::default().replica_keys_max
    }

    /// Returns a hash of all options but `encode_messages`.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let mut same = self.clone();
        same.encode_messages = true;
        xxh3_64(format!("{same:?}").as_bytes())
    }
}

impl WorkloadOptions {
    /// Returns how long a client waits for the response to a request, in nanoseconds: the timeout plus a
    /// quarter.
    #[must_use]
    pub fn client_timeout(&self) -> u64 {
        nanos(self.timeout) + nanos(self.timeout) / 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_determined_by_seed() {
        assert_eq!(Options::from_seed(5), Options::from_seed(5));
        assert_ne!(Options::from_seed(5).hash(), Options::from_seed(6).hash());
    }
}
