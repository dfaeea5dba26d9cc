//! Corrupts records and blocks on several nodes while the ring changes, and hints and bulk-loaded records in
//! any ring.
//!
//! These copies move around, so no fixed choice of victims can protect the last copy of a write. Instead,
//! the simulator inspects the disks before each fault, and skips a fault that could destroy such a copy.
//! The exception is the *expendable* buckets of the fencing-token clients, whose values may be lost.

use bytes::Bytes;
use quorate_model::{
    storage::{BucketId, RecordKey, Table, format, lost_range::LostTokenRange},
    versions::VersionSet,
};
use quorate_ring::{ClusterConfig, MemberId, Phase};
use quorate_store::memory::ValueCorruptionKind;

use crate::{
    faults::nemesis::{Corruption, Fault},
    oracle::{
        fencing_tokens,
        lost_range_recovery::{ReplicaLocator, contains, overlap},
    },
    world::{Event, World, rng::Rng},
};

const MS: u64 = 1_000_000;

fn includes(copy: Option<VersionSet>, stored: &VersionSet) -> bool {
    !copy.unwrap_or_default().merge(stored)
}

impl World {
    /// Schedules corruption for the transfers, handoffs or refills that a new configuration starts.
    pub(super) fn plan_transfer_corruption(&mut self, config: &ClusterConfig) {
        if !self.has_bit_rot() || self.options.ring_interval.is_none() {
            return;
        }
        let rng = &mut self.nemesis.disk_rng;
        for _ in 0..rng.below(if config.phase == Phase::Stable { 3 } else { 7 }) {
            // Depending on the other faults, a phase lasts from milliseconds to seconds.
            let within = *rng.pick(&[5 * MS, 50 * MS, 500 * MS]);
            let fault = Event::Fault(Fault::Corruption(Corruption::AnyRecord));
            self.queue.push(self.now + rng.between(1, within), fault);
        }
    }

    /// Sometimes schedules corruption of the hints or bulk-loaded records that are being written.
    pub(crate) fn maybe_corrupt(&mut self, corruption: Corruption) {
        if self.has_bit_rot() && self.nemesis.disk_rng.chance(100_000) {
            let rng = &mut self.nemesis.disk_rng;
            let within = *rng.pick(&[5 * MS, 500 * MS]);
            let fault = Event::Fault(Fault::Corruption(corruption));
            self.queue.push(self.now + rng.between(1, within), fault);
        }
    }

    fn has_bit_rot(&self) -> bool {
        self.options.classes.bit_rot && !self.options.disabled_faults.contains(&"bit_rot")
    }

    /// Corrupts or removes a random hint, if its writes keep two other copies.
    pub(super) fn corrupt_any_hint(&mut self) {
        let mut hints = Vec::new();
        for (node, process) in self.processes.iter().enumerate() {
            hints.extend(process.disk.hints().into_iter().map(|hint| (node, hint)));
        }
        if hints.is_empty() {
            return;
        }
        let (node, hint) = self.nemesis.disk_rng.pick(&hints).clone();
        let (owner, key) =
            RecordKey::parse_hint_store_key(&hint).expect("the keys of hints stay intact");
        if let Some(stored) = self.hint_on(node, owner, &key)
            && self.has_two_copies_without(node, &key, &stored)
        {
            // The real engine drops the hints of a corrupt block, and opens no gap for them.
            let rot = *self.nemesis.disk_rng.pick(&[
                ValueCorruptionKind::Flip,
                ValueCorruptionKind::Truncate,
                ValueCorruptionKind::Remove,
            ]);
            self.processes[node].disk.corrupt_hint(&hint, rot);
            let name = &self.processes[node].name;
            self.trace
                .log(self.now, format_args!("fault: a hint of {key} rots on {name}: {rot:?}"));
            self.count_fault("corrupt_hints", true);
            self.corruptions[node].hints.push((key, stored.version_vector().clone()));
        }
    }

    fn hint_on(&self, node: usize, owner: MemberId, key: &RecordKey) -> Option<VersionSet> {
        let disk = &self.processes[node].disk;
        let bytes = disk.synced(Table::Hints, &key.hint_store_key(owner))?;
        Some(format::decode(key, &bytes).ok()?.version_set)
    }

    /// Returns whether two other nodes hold all of `stored` for different owners, as records or hints. This
    /// matches the write quorum, so other faults need not account for lost hints.
    fn has_two_copies_without(&self, node: usize, key: &RecordKey, stored: &VersionSet) -> bool {
        let mut copies = Vec::new();
        for owner in ReplicaLocator::new(self.rings.newest()).serving(self, key) {
            for holder in (0..self.processes.len()).filter(|holder| *holder != node) {
                let copy = if holder == owner {
                    self.copy_on(owner, key).map(|record| record.version_set)
                } else {
                    self.hint_on(holder, self.processes[owner].id, key)
                };
                if includes(copy, stored) && self.is_intact(holder, key) {
                    copies.push((owner, holder));
                }
            }
        }
        copies.iter().any(|(owner, holder)| {
            copies.iter().any(|other| other.0 != *owner && !self.is_same_node(other.1, *holder))
        })
    }

    /// Corrupts a random record of a random node, or the block that contains the record.
    pub(super) fn corrupt_any_record(&mut self) {
        let node = self.nemesis.disk_rng.index(self.processes.len());
        let replicas = ReplicaLocator::new(self.rings.newest());
        let mut keys = self.record_keys_on(node);
        if self.nemesis.disk_rng.chance(30_000) {
            self.accept_losses();
        }
        if self.nemesis.disk_rng.chance(200_000) && self.lose_all_copies(&replicas) {
            return;
        }
        keys.retain(|key| replicas.writes_two_copies(key.bucket));
        self.corrupt_one_of(&replicas, node, &keys);
    }

    /// Corrupts a random record or block on each disk that a fault of this node strikes.
    pub(super) fn corrupt_shards(&mut self, node: usize) {
        let replicas = ReplicaLocator::new(self.rings.newest());
        for shard in self.struck_disks(node) {
            let mut keys = self.record_keys_on(shard);
            keys.retain(|key| replicas.writes_two_copies(key.bucket));
            self.corrupt_one_of(&replicas, shard, &keys);
        }
    }

    /// In most runs with corruption, schedules the creation of expendable buckets and the loss of their
    /// blocks. Random faults alone seldom lead to a gap that no replica covers.
    pub(crate) fn plan_total_losses(&mut self) {
        let mut rng = Rng::new(self.options.seed, 0x1c09);
        if !self.has_bit_rot() || !self.keeps_uncovered_gaps() || !rng.chance(750_000) {
            return;
        }
        self.tokens.is_on = true;
        let step = self.options.duration / 12;
        for number in 0..12 {
            let fault = Event::Fault(Fault::Corruption(Corruption::AllCopies));
            self.queue.push(number * step + rng.between(1, step), fault);
        }
    }

    /// Destroys all copies of some ranges of an expendable bucket, or creates such a bucket. Sometimes
    /// accepts the earlier losses instead.
    pub(super) fn step_total_losses(&mut self) {
        if self.nemesis.disk_rng.chance(100_000) {
            return self.accept_losses();
        }
        if !self.lose_all_copies(&ReplicaLocator::new(self.rings.newest())) {
            let rng = &mut self.nemesis.disk_rng;
            let (target, n) = (rng.index(self.processes.len()), *rng.pick(&[1, 1, 2, 3]));
            self.create_random_bucket(target, n);
        }
    }

    /// Destroys all copies of up to four tokens of a random expendable bucket, so that nodes have several
    /// gaps at once. Returns false if that bucket does not exist.
    fn lose_all_copies(&mut self, replicas: &ReplicaLocator) -> bool {
        let name = *self.nemesis.disk_rng.pick(&fencing_tokens::BUCKETS);
        let Some(bucket) = replicas.bucket_id(name).filter(|_| self.keeps_uncovered_gaps()) else {
            return false;
        };
        let stored = (0..self.processes.len()).flat_map(|node| self.record_keys_on(node));
        let stored: Vec<RecordKey> = stored.filter(|key| key.bucket == bucket).collect();
        for _ in 0..self.nemesis.disk_rng.between(1, 4) {
            let rng = &mut self.nemesis.disk_rng;
            // The bucket has few keys. A node cannot tell that a block elsewhere was empty.
            let key = if stored.is_empty() || rng.chance(700_000) {
                RecordKey::new(rng.next_u64(), bucket, Bytes::new())
            } else {
                rng.pick(&stored).clone()
            };
            self.lose_blocks_around(replicas, key);
        }
        true
    }

    /// Makes each replica of a key lose a block that contains the key. The blocks have different bounds, and
    /// range from a few tokens to most partitions.
    fn lose_blocks_around(&mut self, replicas: &ReplicaLocator, key: RecordKey) {
        let serving = replicas.serving(self, &key);
        // A node that does not know the bucket yet has no block of it.
        let epoch = self.rings.newest().epoch.get();
        if serving.iter().any(|node| self.health.epoch_at(*node, self.now) < epoch) {
            return;
        }
        let shift = *self.nemesis.disk_rng.pick(&[62, 62, 10, 10, 10, 7, 7, 4, 1]);
        for node in serving {
            let [below, above] = [(); 2].map(|()| self.nemesis.disk_rng.next_u64() >> shift);
            let gap = LostTokenRange {
                first: key.token.saturating_sub(below),
                last: key.token.saturating_add(above),
                bucket: Some(key.bucket),
            };
            self.count_corruption(node, "uncovered_gaps");
            self.lose_range(node, gap);
        }
        // During a ring change, another owner may have a copy.
        if self.rings.is_stable() {
            self.tokens.losses.keys.insert(key);
        }
    }

    /// Corrupts a record or block in any generation of the bulk-loaded bucket.
    pub(super) fn corrupt_bulk_loaded_record(&mut self) {
        let node = self.nemesis.disk_rng.index(self.processes.len());
        let replicas = ReplicaLocator::new(self.rings.newest());
        let mut keys = self.record_keys_on(node);
        keys.retain(|key| replicas.is_bulk_loaded(key.bucket));
        let is_corrupt = self.corrupt_one_of(&replicas, node, &keys);
        self.count_fault("corrupt_loaded_records", is_corrupt);
    }

    /// Corrupts one of these records or its block. Returns false if the fault is skipped.
    fn corrupt_one_of(
        &mut self,
        replicas: &ReplicaLocator,
        node: usize,
        keys: &[RecordKey],
    ) -> bool {
        if keys.is_empty() {
            return false;
        }
        let key = self.nemesis.disk_rng.pick(keys).clone();
        if self.nemesis.disk_rng.chance(500_000) {
            let gap = self.block_around(&key, keys);
            if self.may_lose_block(replicas, node, gap) {
                self.count_corruption(node, "lost_blocks");
                self.lose_range(node, gap);
                return true;
            }
        } else if self.may_corrupt(replicas, node, &key) {
            self.corrupt_record(node, key);
            return true;
        }
        false
    }

    /// Returns whether a gap that no replica can refill must survive ring changes. A dead node does
    /// not transfer its gaps to the new owner, and runs with sites lose no blocks of expendable buckets.
    const fn keeps_uncovered_gaps(&self) -> bool {
        self.options.node_loss.is_none() && !self.options.sites.is_on()
    }

    /// Corrupts a node's copy of a record without making scans over it fail.
    pub(super) fn corrupt_record(&mut self, node: usize, key: RecordKey) {
        if self.processes[node].disk.corrupt_scannable(&key.store_key()) {
            self.trace
                .log(self.now, format_args!("fault: {key} rots on {}", self.processes[node].name));
            self.count_corruption(node, "corrupt_records");
            if key.bucket != self.layout.bucket {
                self.strong.corrupt_nodes.insert(node);
            }
            self.record_corruption(node, key);
        }
    }

    /// Returns a random node whose copy of a record may be destroyed.
    pub(super) fn choose_victim(&mut self, key: &RecordKey) -> Option<usize> {
        let replicas = ReplicaLocator::new(self.rings.newest());
        let nodes: Vec<usize> = (0..self.processes.len())
            .filter(|node| self.copy_on(*node, key).is_some())
            .filter(|node| self.may_corrupt(&replicas, *node, key))
            .collect();
        (!nodes.is_empty()).then(|| *self.nemesis.disk_rng.pick(&nodes))
    }

    /// Returns the range of a block that begins with `key`. As in a real store, the range extends to the
    /// neighbouring records, and so includes keys that do not exist.
    fn block_around(&mut self, key: &RecordKey, stored: &[RecordKey]) -> LostTokenRange {
        let rng = &mut self.nemesis.disk_rng;
        // A block may span all buckets only if the run creates none whose writes have a single copy.
        let has_fixed_buckets = !self.tokens.is_on && !self.options.sites.is_on();
        let bucket = (!has_fixed_buckets || rng.chance(750_000)).then_some(key.bucket);
        let in_block = |other: &&RecordKey| bucket.is_none_or(|id: BucketId| id == other.bucket);
        let mut tokens: Vec<u64> = stored.iter().filter(in_block).map(|it| it.token).collect();
        tokens.sort_unstable();
        tokens.dedup();
        let (before, rest) = tokens.split_at(tokens.partition_point(|token| *token < key.token));
        let after = rest.get(*rng.pick(&[1, 2, 4, 8, 32]));
        LostTokenRange {
            first: before.last().map_or(0, |token| token + 1),
            last: after.map_or(u64::MAX, |token| token - 1),
            bucket,
        }
    }

    fn may_lose_block(
        &self,
        replicas: &ReplicaLocator,
        node: usize,
        block: LostTokenRange,
    ) -> bool {
        let gaps = self.processes[node].disk.gaps_opened_by_loss(block);
        gaps.into_iter().all(|gap| self.may_open_gap(replicas, node, gap))
    }

    fn may_open_gap(&self, replicas: &ReplicaLocator, node: usize, gap: LostTokenRange) -> bool {
        if replicas.affects_strong_bucket(gap) && !self.dead_members().is_empty() {
            return false;
        }
        let overlaps = |other: &LostTokenRange| overlap(gap, *other);
        // Look at the keys of all nodes, because a gap also makes absent keys unreadable.
        (0..self.processes.len()).all(|other| {
            let keys = self.record_keys_on(other);
            let mut affected = keys.iter().filter(|key| contains(gap, key));
            (other == node || !self.processes[other].disk.gaps().iter().any(overlaps))
                && affected.all(|key| self.may_corrupt(replicas, node, key))
        })
    }

    /// Returns whether all other replicas of a record are intact, and no write depends on this node's copy.
    fn may_corrupt(&self, replicas: &ReplicaLocator, node: usize, key: &RecordKey) -> bool {
        let dead = &self.node_loss.dead;
        // Two corrupt or dead replicas of a strong key are a loss of data. Any node may become a replica
        // before it has repaired its copy or closed its gap.
        let mut others = if replicas.is_strong(key.bucket) {
            (0..self.processes.len()).collect()
        } else {
            replicas.in_any_ring(self, key)
        };
        others.retain(|other| *other != node && !dead.contains(other));
        if dead.contains(&node)
            || replicas.is_strong(key.bucket) && !self.dead_members().is_empty()
            || !self.has_multiple_owners()
            || !others.iter().all(|other| self.is_intact(*other, key))
        {
            return false;
        }
        // A write is acknowledged with two copies, so the first loss is always safe.
        let is_first_loss = dead.is_empty() && !self.was_corrupted_elsewhere(node, key);
        let stored = self.copy_on(node, key).map(|record| record.version_set);
        let stored = stored.unwrap_or_default();
        // The bulk-load oracle exempts no missing key, so a serving replica must already have the record.
        let is_repairable = !replicas.is_bulk_loaded(key.bucket)
            || replicas.serving(self, key).into_iter().any(|other| {
                let copy = self.copy_on(other, key).map(|record| record.version_set);
                other != node && includes(copy, &stored)
            });
        is_first_loss && is_repairable || self.is_replicated_without(replicas, node, key, &stored)
    }

    /// Returns whether a node may die permanently although other nodes have lost copies.
    pub(super) fn may_die(&self, node: usize) -> bool {
        let replicas = ReplicaLocator::new(self.rings.newest());
        if (0..self.processes.len()).any(|it| self.lacks_strong_records(&replicas, it)) {
            return false;
        }
        let disk = &self.processes[node].disk;
        let records = disk.readable(Table::Objects).into_iter();
        let records =
            records.filter_map(|(key, bytes)| Some((RecordKey::parse_store_key(&key)?, bytes)));
        let hints = disk.readable(Table::Hints).into_iter();
        let hints = hints
            .filter_map(|(key, bytes)| Some((RecordKey::parse_hint_store_key(&key)?.1, bytes)));
        records
            .chain(hints)
            .filter(|(key, _)| {
                replicas.writes_two_copies(key.bucket) || replicas.is_bulk_loaded(key.bucket)
            })
            .filter(|(key, _)| self.was_corrupted_elsewhere(node, key))
            .all(|(key, bytes)| {
                let stored = format::decode(&key, &bytes).map(|record| record.version_set);
                self.is_replicated_without(&replicas, node, &key, &stored.unwrap_or_default())
            })
    }

    /// Returns whether a node has a gap or a corrupt record in a strong bucket. Together with a dead node, it
    /// may have been the majority that accepted a write.
    fn lacks_strong_records(&self, replicas: &ReplicaLocator, node: usize) -> bool {
        let is_strong = |key: &RecordKey| replicas.is_strong(key.bucket);
        self.corruptions[node].affects_record(self.now, is_strong)
            || self.processes[node].disk.gaps().iter().any(|it| replicas.affects_strong_bucket(*it))
    }

    fn was_corrupted_elsewhere(&self, node: usize, key: &RecordKey) -> bool {
        let mut corruptions = self.corruptions.iter().enumerate();
        corruptions.any(|(other, corruption)| other != node && corruption.has_ever_affected(key))
    }

    /// Returns whether another replica is intact, and every such replica has all of `stored`. A new owner is
    /// exempt because its transfer will bring the record, unless it may have lost what was transferred.
    fn is_replicated_without(
        &self,
        replicas: &ReplicaLocator,
        node: usize,
        key: &RecordKey,
        stored: &VersionSet,
    ) -> bool {
        let serving = replicas.serving(self, key);
        let mut others = replicas.in_any_ring(self, key);
        others.retain(|other| {
            *other != node
                && self.is_intact(*other, key)
                && (serving.contains(other) || self.corruptions[*other].has_ever_affected(key))
        });
        others.iter().any(|other| serving.contains(other))
            && others.iter().all(|other| {
                let copy = self.copy_on(*other, key).map(|record| record.version_set);
                includes(copy, stored)
            })
    }

    /// Counts a fault for the run's summary, along with any rare situation in which it occurred.
    fn count_corruption(&mut self, node: usize, name: &'static str) {
        let mut corruptions = self.corruptions.iter().enumerate();
        let is_second =
            corruptions.any(|(other, it)| other != node && it.affects_record(self.now, |_| true));
        let is_changing = !self.rings.is_stable();
        for (name, applies) in [
            (name, true),
            ("corrupt_nodes_in_change", is_second && is_changing),
            ("corrupt_in_removal", !self.dead_members().is_empty()),
        ] {
            self.count_fault(name, applies);
        }
    }

    pub(crate) fn count_fault(&mut self, name: &'static str, applies: bool) {
        *self.nemesis.counts.entry(name).or_default() += u64::from(applies);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Options, test_cluster::TestCluster};

    #[test]
    fn repeated_block_loss_is_skipped_if_widened_gap_overlaps_gap_of_other_node() {
        let mut cluster = TestCluster::new(1);
        let world = &mut cluster.world;
        let replicas = ReplicaLocator::new(world.rings.newest());
        let block = LostTokenRange::new(10, 19);
        world.lose_range(1, LostTokenRange::new(20, 29));
        assert!(world.may_lose_block(&replicas, 0, block));
        world.lose_range(0, block);
        assert!(!world.may_lose_block(&replicas, 0, block));
    }

    #[test]
    fn dead_member_and_gap_in_strong_bucket_exclude_each_other() {
        let mut options = Options::fault_free(1);
        options.strong.clients = 1;
        let mut cluster = TestCluster::with_options(options);
        let world = &mut cluster.world;
        let replicas = ReplicaLocator::new(world.rings.newest());
        let block = LostTokenRange::new(10, 19);
        assert!(world.may_die(4) && world.may_lose_block(&replicas, 0, block));
        world.lose_range(1, LostTokenRange::new(20, 29));
        assert!(!world.may_die(4));
        world.kill_permanently(4);
        assert!(!world.may_lose_block(&replicas, 0, block));
    }
}
