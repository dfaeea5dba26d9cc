//! Divides the setting `memory` among all parts of a node.
//!
//! Queues and buffers get fixed shares, up to the size beyond which they would only add latency. A
//! reserve covers what cannot be counted in advance. The caches get the rest.

use std::{fs, path::Path};

use quorate_model::limits::Limits;
use quorate_runtime::replica::HASH_TABLE_SLOT_BYTES;
use quorate_store::{DiskOptions, EngineKind};
use quorate_view::text_formats::format_size;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// The smallest budget. With values of the largest size, queues and compactions alone take over 300 MiB.
const TOTAL_MIN: usize = 512 * MIB;
/// The memory that does not depend on the budget: the program, its threads, the Merkle trees,
/// and the blocks that compactions and scans read.
const FIXED_OVERHEAD_BYTES: usize = 96 * MIB;
/// The memtables in memory: one is filled, one is written to disk, and compactions keep older ones.
const MEMTABLE_COUNT: usize = 4;

/// The memory that a node or one of its shards may use, and the share of each of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    total: usize,
    engine: EngineKind,
}

impl MemoryBudget {
    /// Checks the setting against the memory that is `available`, if that is known. The default is half
    /// of it, because the operating system needs the other half to cache the store's files.
    pub fn new(setting: Option<u64>, available: Option<u64>) -> Result<Self, String> {
        let minimum = TOTAL_MIN as u64;
        let total = setting.unwrap_or_else(|| (available.unwrap_or(0) / 2).max(minimum));
        let total_text = format_size(total);
        let minimum_text = format_size(minimum);
        match available {
            _ if total < minimum => Err(format!(
                "memory = \"{total_text}\" is too little: a node needs at least {minimum_text}"
            )),
            Some(available) if available < minimum => Err(format!(
                "a node needs {minimum_text} of memory, and this machine or its cgroup allows only {}",
                format_size(available)
            )),
            Some(available) if available < total => Err(format!(
                "memory = \"{total_text}\" is more than the {} that this machine or its cgroup allows: lower \
                 it, or leave it out to use half of that",
                format_size(available)
            )),
            Some(_) | None => Ok(Self {
                total: usize::try_from(total).unwrap_or(usize::MAX),
                engine: EngineKind::Fjall,
            }),
        }
    }

    /// Returns the budget of each of a node's shards. Fails if it is too small.
    pub(crate) fn per_shard(self, shards: u8) -> Result<Self, String> {
        let total = self.total / usize::from(shards);
        if total < TOTAL_MIN {
            return Err(format!(
                "a memory budget of {} is too little for {shards} shards: set memory to at least {}, or \
                 lower shards",
                format_size(self.total as u64),
                format_size(TOTAL_MIN as u64 * u64::from(shards))
            ));
        }
        Ok(Self { total, ..self })
    }

    /// Reverses [`per_shard`](Self::per_shard).
    pub(crate) const fn times(self, shards: usize) -> Self {
        Self { total: self.total * shards, ..self }
    }

    /// Returns the same budget, divided for a store with this engine.
    pub(crate) const fn with_engine(self, engine: EngineKind) -> Self {
        Self { engine, ..self }
    }

    /// The whole budget, in bytes.
    pub const fn total(self) -> usize {
        self.total
    }

    /// Returns the total budget divided by `parts`, capped at `max`.
    fn capped_share_of_total(self, parts: usize, max: usize) -> usize {
        (self.total / parts).min(max)
    }

    /// The memory limit for clients' writes, from their arrival to their response.
    pub(crate) fn request_pool_bytes(self) -> usize {
        self.capped_share_of_total(32, 128 * MIB)
    }

    /// The memory limit for responses, from the start of their request until the client has them.
    pub(crate) fn response_pool_bytes(self) -> usize {
        self.capped_share_of_total(16, 256 * MIB)
    }

    /// The memory limit for messages that wait to be sent, for all peers together.
    pub(crate) fn peer_queue_bytes(self) -> usize {
        self.capped_share_of_total(8, 256 * MIB)
    }

    /// The limit on record bytes held by the reader threads. Comes out of the reserve.
    pub(crate) fn disk_read_pool_bytes(self) -> usize {
        self.capped_share_of_total(32, 512 * MIB)
    }

    pub(crate) fn quic_connections_max(self) -> usize {
        self.capped_share_of_total(256 * KIB, 8_192)
    }

    /// The HTTP connection limit. This many could exceed the reserve, so `memory_monitor.rs` stops admitting
    /// them earlier if the rest of the budget is in use.
    pub(crate) fn http_connections_max(self) -> usize {
        self.capped_share_of_total(48 * KIB, 65_536)
    }

    pub(crate) fn redis_connections_max(self) -> usize {
        self.capped_share_of_total(128 * KIB, 10_000)
    }

    /// The memory limit for Redis subscriptions. Like both pub/sub limits below, it comes out of the reserve.
    pub fn redis_subscription_bytes(self) -> usize {
        self.capped_share_of_total(64, 64 * MIB)
    }

    /// The memory limit for published messages that Redis subscribers have not read.
    pub fn pubsub_backlog_bytes(self) -> usize {
        self.capped_share_of_total(32, 128 * MIB)
    }

    /// The memory limit for pub/sub messages queued for peers. The same limit applies separately to messages
    /// received from peers.
    pub fn pubsub_peer_queue_bytes(self) -> usize {
        self.capped_share_of_total(64, 64 * MIB)
    }

    /// The memory limit for Redis pipelines whose clients do not read their replies yet. They are part of the
    /// reserve.
    pub fn redis_pipeline_bytes(self) -> usize {
        self.capped_share_of_total(8, 1_024 * MIB)
    }

    /// The memory limit for the values that Redis commands decode and write. Comes out of the reserve.
    pub fn redis_value_bytes(self) -> usize {
        self.capped_share_of_total(16, 1_024 * MIB)
    }

    /// The QUIC receive window of a client in bytes, given the number of open `connections`.
    pub fn client_receive_window(self, connections: usize) -> usize {
        // Round down to a power of two, so that the window rarely changes with the number of clients.
        let fraction = self.total / 64 / connections.max(1);
        1 << fraction.clamp(32 * KIB, 16 * MIB).ilog2()
    }

    /// The QUIC receive window of a peer in bytes, given the number of connected `peers`.
    pub(crate) fn peer_receive_window(self, peers: usize) -> usize {
        (self.total / 32 / peers.max(1)).clamp(MIB, 16 * MIB)
    }

    fn store_queue_bytes(self) -> usize {
        self.capped_share_of_total(8, 256 * MIB)
    }

    fn memtable_bytes(self) -> usize {
        self.capped_share_of_total(32, 64 * MIB)
    }

    /// The combined size of the block cache, the record cache and the table of record hashes.
    fn cache_bytes(self) -> usize {
        // A quarter is for connections, reads, the index of hints, and memory that the allocator keeps.
        let reserve = FIXED_OVERHEAD_BYTES + self.total / 4;
        // The peer queues are not added, because they and the store's queue fill at different times: a
        // coordinator waits for whichever is slower.
        let queues =
            self.request_pool_bytes() + self.response_pool_bytes() + self.store_queue_bytes();
        self.total - reserve - queues - MEMTABLE_COUNT * self.memtable_bytes()
    }

    fn record_hash_bytes(self) -> usize {
        self.cache_bytes() / 8
    }

    /// The store's part of the caches. The core's cache of records gets the rest.
    fn block_cache_bytes(self) -> usize {
        match self.engine {
            // Favour the record cache, because a hit there avoids the handoff to a reader thread.
            EngineKind::Fjall => self.cache_bytes() / 4,
            // This block cache also holds the indexes and filters, which grow with the data.
            EngineKind::RocksDb => self.cache_bytes() / 8 * 3,
        }
    }

    /// The limits of the core that concern memory; the others have their defaults.
    pub fn state_machine_memory_limits(self) -> Limits {
        let defaults = Limits::default();
        Limits {
            requests_max: self.capped_share_of_total(64 * KIB, defaults.requests_max),
            // A backstop in case the server's size estimates are wrong. Its last quarter is reserved for
            // writes, whose bytes the request pool already counts.
            request_bytes_max: (2 * self.request_pool_bytes() + self.response_pool_bytes()) / 3 * 4,
            replica_keys_max: self.capped_share_of_total(32 * KIB, defaults.replica_keys_max),
            store_bytes_max: self.store_queue_bytes(),
            transfer_page_bytes: self.capped_share_of_total(KIB, defaults.transfer_page_bytes),
            cache_bytes_max: self.cache_bytes()
                - self.block_cache_bytes()
                - self.record_hash_bytes(),
            record_hashes_max: self.record_hash_bytes() / HASH_TABLE_SLOT_BYTES,
            waiters_max: self.capped_share_of_total(32 * KIB, 131_072),
            // A replica has watchers for the long polls of all nodes.
            watchers_max: self.capped_share_of_total(4 * KIB, 1 << 20),
            hints_max: self.total / (4 * KIB),
            ..defaults
        }
    }

    /// The settings of the store that concern memory; the others have their defaults.
    pub(crate) fn store_options(self) -> DiskOptions {
        let defaults = DiskOptions::default();
        DiskOptions {
            default_engine: self.engine,
            cache_bytes: self.block_cache_bytes() as u64,
            open_files_max: match self.engine {
                EngineKind::Fjall => defaults.open_files_max,
                // Each open file takes a few KiB of the reserve.
                EngineKind::RocksDb => self.capped_share_of_total(256 * KIB, 65_536),
            },
            memtable_bytes_max: self.memtable_bytes() as u64,
            ..defaults
        }
    }
}

/// Returns the memory of this machine, or the limit of this process's cgroup if that is lower. `None`
/// if the system reveals neither.
pub(crate) fn machine_or_cgroup_memory() -> Option<u64> {
    // A sandbox may hide `/proc/meminfo`, as the packaged systemd unit does. The file still counts, because
    // some containers show their limit only there.
    #[cfg(target_os = "linux")]
    let physical = nix::sys::sysinfo::sysinfo().ok().map(|info| info.ram_total());
    #[cfg(not(target_os = "linux"))]
    let physical = None;
    read_memory_limit(Path::new("/"), physical)
}

fn read_memory_limit(root: &Path, physical: Option<u64>) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let machine = read(&root.join("proc/meminfo")).lines().find_map(|line| {
        let kib = line.strip_prefix("MemTotal:")?.strip_suffix("kB")?;
        Some(kib.trim().parse::<u64>().ok()? << 10)
    });
    let mut limits = Vec::from_iter(machine);
    limits.extend(physical);
    let groups = read(&root.join("proc/self/cgroup"));
    // The root groups apply even if all of `/proc` is hidden.
    for line in groups.lines().chain(["0::/", "0:memory:/"]) {
        let (mount, files, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            // Version 2 names no controllers.
            [_, "", group] => ("sys/fs/cgroup", &["memory.max", "memory.high"][..], group),
            [_, names, group] if names.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..], group)
            }
            _ => continue,
        };
        // The limits of all enclosing groups apply. A container may see its own group as the root.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let folder = root.join(mount).join(group);
            let limit = |file| read(&folder.join(file)).trim().parse::<u64>().ok();
            limits.extend(files.iter().filter_map(limit));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn budget_defaults_to_half_of_memory_and_rejects_bad_sizes() {
        let total = |setting, available| MemoryBudget::new(setting, available).map(|b| b.total);
        assert_eq!(total(None, Some(2 * GIB)), Ok(1024 * MIB));
        assert_eq!(total(None, Some(800 << 20)), Ok(TOTAL_MIN));
        assert_eq!(total(None, None), Ok(TOTAL_MIN));
        assert_eq!(total(Some(GIB), Some(GIB)), Ok(1024 * MIB));
        for (setting, available, why) in [
            (Some(8 << 20), GIB, "\"8.0 MiB\" is too little"),
            (Some(2 * GIB), GIB, "more than the 1.0 GiB"),
            (None, 100 << 20, "allows only 100.0 MiB"),
        ] {
            let error = total(setting, Some(available)).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn cache_size_grows_with_memory_budget() {
        let mut before = 0;
        for total in (TOTAL_MIN..64 << 30).step_by(64 * MIB) {
            let caches = MemoryBudget::new(Some(total as u64), None).unwrap().cache_bytes();
            assert!(before < caches && caches < total / 4 * 3, "{total}");
            before = caches;
        }
    }

    #[test]
    fn available_memory_is_detected_without_procfs() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(read_memory_limit(root.path(), Some(GIB)), Some(GIB));
        let group = root.path().join("sys/fs/cgroup");
        fs::create_dir_all(&group).unwrap();
        fs::write(group.join("memory.max"), "700\n").unwrap();
        assert_eq!(read_memory_limit(root.path(), Some(GIB)), Some(700));
    }

    #[test]
    fn available_memory_is_minimum_of_ram_and_cgroup_limits() {
        let root = tempfile::tempdir().unwrap();
        let after = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            read_memory_limit(root.path(), None)
        };
        let groups = "4:cpu,memory:/old/node\n1:cpu:/other\n0::/new/node\n";
        assert_eq!(after("proc/self/cgroup", groups), None);
        let machine = Some(8 << 20);
        assert_eq!(after("proc/meminfo", "MemTotal:  8192 kB\n"), machine);
        assert_eq!(after("sys/fs/cgroup/new/node/memory.max", "max\n"), machine);
        assert_eq!(after("sys/fs/cgroup/other/memory.max", "1\n"), machine);
        assert_eq!(after("sys/fs/cgroup/new/memory.max", "700\n"), Some(700));
        let first = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(after(first, "600\n"), Some(600));
    }
}
