//! W8: rings have one history. No two nodes adopt different configurations for one epoch, every
//! ring gives distinct owners to every partition, and in the end no node holds records that it does
//! not own.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_ring::{ClusterConfig, MemberId, Partition, Phase, Placement, Ring};

use super::{CheckResult, Violation};

const GUARANTEE: &str = "single ring history (W8)";

/// Every cluster configuration that a node has adopted.
#[derive(Debug)]
pub struct RingHistory {
    hashes: BTreeMap<u64, u128>,
    newest: Arc<ClusterConfig>,
    /// The earlier cluster configurations, each with the simulated time at which the next one replaced it.
    earlier: Vec<(Arc<ClusterConfig>, u64)>,
    changes: u64,
    /// How many changes of the number of shards have been completed, and how many aborted.
    pub(crate) shard_changes: [u64; 2],
    moving_since: u64,
    directory_losses: BTreeMap<MemberId, DirectoryLoss>,
}

/// The members' agreement that one member's data directory is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryLoss {
    /// The epoch of the configuration that declares the loss.
    pub epoch: u64,
    /// When that configuration was first adopted by any node.
    pub at: u64,
    /// The hash of the ring when the loss of the data directory was declared.
    pub ring_hash: u128,
    /// True until a new data directory has replaced the lost one.
    pub is_current: bool,
}

impl RingHistory {
    /// Returns a history that begins with this configuration.
    #[must_use]
    pub fn new(initial: ClusterConfig) -> Self {
        Self {
            hashes: BTreeMap::from([(initial.epoch.get(), initial.hash())]),
            newest: Arc::new(initial),
            earlier: Vec::new(),
            changes: 0,
            shard_changes: [0; 2],
            moving_since: 0,
            directory_losses: BTreeMap::new(),
        }
    }

    /// Returns the newest configuration that any node has adopted.
    #[must_use]
    pub const fn newest(&self) -> &Arc<ClusterConfig> {
        &self.newest
    }

    /// Returns every configuration that has been the newest one since the given time.
    pub fn since(&self, at: u64) -> impl Iterator<Item = &Arc<ClusterConfig>> {
        let earlier = self.earlier.iter().rev();
        let earlier = earlier.take_while(move |(_, replaced)| *replaced >= at);
        earlier.map(|(config, _)| config).chain([&self.newest])
    }

    /// Returns when the first node adopted this epoch or a later one.
    #[must_use]
    pub fn adopted_at(&self, epoch: u64) -> u64 {
        let before = self.earlier.iter().rfind(|(config, _)| config.epoch.get() < epoch);
        before.map_or(0, |(_, replaced)| *replaced)
    }

    /// Returns whether no ring change is in progress.
    #[must_use]
    pub fn is_stable(&self) -> bool {
        self.newest.phase == Phase::Stable
    }

    /// Returns the number of nodes in the smallest ring in force since the given time.
    #[must_use]
    pub fn min_size_since(&self, at: u64) -> u8 {
        let least = self.since(at).map(|config| min_size(config)).min();
        least.and_then(|least| u8::try_from(least).ok()).unwrap_or(u8::MAX)
    }

    /// Returns the number of completed and aborted ring changes.
    #[must_use]
    pub const fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the simulated time at which the latest ring change began to move data.
    #[must_use]
    pub const fn moving_since(&self) -> u64 {
        self.moving_since
    }

    /// Returns the agreed loss of a member's data directory, unless a new directory has replaced the
    /// lost one.
    #[must_use]
    pub fn current_loss(&self, node: MemberId) -> Option<&DirectoryLoss> {
        self.directory_losses.get(&node).filter(|lost| lost.is_current)
    }

    /// Returns the latest loss of a member's data directory, even if a new directory has replaced the
    /// lost one.
    #[must_use]
    pub fn latest_loss(&self, node: MemberId) -> Option<&DirectoryLoss> {
        self.directory_losses.get(&node)
    }

    /// Records and checks a configuration that a node has adopted. Returns true if it is the newest so far.
    ///
    /// # Errors
    ///
    /// If there is another configuration for the epoch, or a partition has the wrong number of
    /// owners.
    pub fn record_config(
        &mut self,
        config: &Arc<ClusterConfig>,
        at: u64,
    ) -> Result<bool, Violation> {
        let epoch = config.epoch.get();
        let hash = config.hash();
        let known = *self.hashes.entry(epoch).or_insert(hash);
        if known != hash {
            let detail = format!("two configurations for epoch {epoch}, one is {:?}", config.note);
            return Err(Violation::new(GUARANTEE, at, detail));
        }
        let before = self.hashes.get(&(epoch - 1));
        if before.is_some_and(|before| *before != config.previous_hash) {
            let detail = format!("the configuration of epoch {epoch} has the wrong predecessor");
            return Err(Violation::new(GUARANTEE, at, detail));
        }
        if epoch <= self.newest.epoch.get() {
            return Ok(false);
        }
        check_partition_owners(config, at)?;
        super::shards::check_config(config, at)?;
        self.changes += u64::from(config.phase == Phase::Stable);
        if config.phase == Phase::Stable
            && self.newest.phase != Phase::Stable
            && config.old_ring.as_ref().is_some_and(|old| old.shards() != config.ring.shards())
        {
            self.shard_changes[usize::from(self.newest.phase == Phase::Moving)] += 1;
        }
        if config.phase == Phase::Moving && self.newest.phase != Phase::Moving {
            self.moving_since = at;
        }
        for voter in &config.voters {
            let before = self.newest.is_suspended_for_rebuild(voter.node);
            let now = config.is_suspended_for_rebuild(voter.node);
            if now && !before {
                let ring_hash = config.ring.hash();
                let lost = DirectoryLoss { epoch, at, ring_hash, is_current: now };
                self.directory_losses.insert(voter.node, lost);
            } else if let Some(lost) = self.directory_losses.get_mut(&voter.node) {
                lost.is_current = now;
            }
        }
        let before = std::mem::replace(&mut self.newest, Arc::clone(config));
        self.earlier.push((before, at));
        Ok(true)
    }
}

/// Returns the number of nodes. During a ring change, this is the smaller count of the old and the new
/// ring.
fn min_size(config: &ClusterConfig) -> usize {
    let old = config.old_ring.iter().filter(|_| config.phase != Phase::Stable);
    let sizes = old.map(Ring::node_count);
    sizes.fold(config.ring.node_count(), usize::min)
}

fn check_partition_owners(config: &ClusterConfig, at: u64) -> CheckResult {
    let ring = &config.ring;
    let in_site = |site| {
        ring.nodes()
            .filter(|node| node.site == site)
            .count()
            .min(ring.configured_replicas_max().into())
    };
    let want: usize = ring.sites().map(in_site).sum();
    for partition in (0..ring.partitions().count()).map(Partition) {
        let owners = ring.partition_owners(partition, Placement::ALL_REPLICAS);
        let distinct: BTreeSet<_> = owners.iter().collect();
        let has_non_member = owners.iter().any(|node| ring.member(*node).is_none());
        if distinct.len() != want || owners.len() != want || has_non_member {
            let detail = format!("{partition:?} of epoch {} has {owners:?}", config.epoch);
            return Err(Violation::new(GUARANTEE, at, detail));
        }
    }
    Ok(())
}

/// Reports that a node holds a record that it does not own after all changes have ended.
#[must_use]
pub fn stray_record(node: &str, key: u32, at: u64) -> Violation {
    let detail = format!("{node} still holds key {key}, which it does not own");
    Violation::new(GUARANTEE, at, detail)
}
