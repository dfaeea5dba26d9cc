//! The setting `shards`, and the division of the other settings among the shards.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use quorate_ring::{Shard, ShardCount};

use super::{NodeConfig, SizeSetting};

/// The upper limit of a shard's default thread count. Further threads would mostly wait for the lock on the
/// shard's state machine.
const DEFAULT_THREADS_MAX: usize = 8;

/// Returns the directory of a shard's store. The first shard uses the node's `data_dir` itself.
#[must_use]
pub fn shard_directory(data_dir: &Path, shard: Shard) -> PathBuf {
    match shard.get() {
        0 => data_dir.to_owned(),
        number => data_dir.join(format!("shard-{number}")),
    }
}

impl NodeConfig {
    /// Returns the setting `shards`, or one shard if it is invalid.
    #[must_use]
    pub fn shard_count(&self) -> ShardCount {
        ShardCount::new(self.shards).unwrap_or(ShardCount::ONE)
    }

    /// Returns the number of threads that serve the requests of one shard.
    pub(crate) fn threads_per_shard(&self) -> usize {
        // `available_parallelism` respects the process's CPU affinity and the quota of its cgroup.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let shards = usize::from(self.shard_count().get());
        let default = || ((cores - 1) / shards).min(DEFAULT_THREADS_MAX);
        self.threads.map_or_else(default, |threads| threads / shards).max(1)
    }

    /// Returns the name of the threads that run a shard.
    pub(crate) fn thread_name_of(&self, shard: Shard) -> String {
        if self.shards == 1 { "node".to_owned() } else { format!("node/{}", shard.get()) }
    }

    /// Returns the settings of one shard of a valid configuration: its port, its directory, and its part of
    /// the limits on the disk. `name`, `advertise`, `members`, `memory` and `threads` still describe the
    /// node.
    pub(crate) fn for_shard(&self, shard: Shard) -> Self {
        let part = |total: SizeSetting| SizeSetting(total.0.div_ceil(self.shards.into()));
        let listen = self.listen_address_of(shard).filter(|_| shard != Shard::FIRST);
        Self {
            listen: listen.map_or_else(|| self.listen.clone(), |address| address.to_string()),
            data_dir: shard_directory(&self.data_dir, shard),
            hint_space: part(self.hint_space),
            feed_space: part(self.feed_space),
            scrub_per_second: part(self.scrub_per_second),
            ..self.clone()
        }
    }

    /// Returns `None` if `listen` is invalid, or the shard's port is out of range.
    fn listen_address_of(&self, shard: Shard) -> Option<SocketAddr> {
        let mut address: SocketAddr = self.listen.parse().ok()?;
        address.set_port(address.port().checked_add(shard.get().into())?);
        Some(address)
    }

    pub(super) fn check_shards(&self, problems: &mut Vec<String>) {
        let Some(last) = ShardCount::new(self.shards).and_then(|count| count.iter().last()) else {
            problems.push(format!("shards must be 1, 2, 4, 8 or 16, not {}", self.shards));
            return;
        };
        let cannot_listen =
            self.listen.parse::<SocketAddr>().is_ok() && self.listen_address_of(last).is_none();
        if cannot_listen || self.own_ring_member().is_ok_and(|node| node.to_shard(last).is_err()) {
            problems.push(format!(
                "{0} shards need {0} consecutive ports: lower the port in listen and advertise",
                self.shards
            ));
        }
    }
}
