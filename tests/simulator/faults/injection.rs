//! Fault injection: carries out the faults that the nemesis chooses, and ends them.
//!
//! This module reports faults that destroy data to the oracles, so that they expect only the remaining
//! copies.

use bytes::Bytes;
use quorate_model::storage::{
    RecordKey, Table,
    cluster_state::META_CONFIG_KEY,
    data_dir_identity::{
        Identity, META_IDENTITY_KEY, identity_for_startup,
        member_incarnations::{
            DATA_DIRS_PER_MEMBER_MAX, META_INCARNATIONS_KEY, knows_later_incarnation,
        },
    },
    lost_range::LostTokenRange,
    scan::{bucket_of_store_key, token_of_store_key},
};
use quorate_ring::{ConfigVoter, NodeUuid, Phase};
use quorate_store::memory::{DiskImage, ValueCorruptionKind};

use crate::{
    clients::history::index_of,
    faults::nemesis::{Corruption, Fault},
    oracle::read_consistency::ReadOracle,
    simulated_node::PlannedCrash,
    world::{Event, FaultEnd, World, disk::Disk},
};

/// The time between two client requests of the burst that precedes a power cut, in nanoseconds.
const BROWNOUT_REQUEST_INTERVAL: u64 = 500_000;
/// The shortest time for which a disk stays nearly full, in nanoseconds. It is long because in reality an
/// operator has to free the space.
const DISK_LOW_DURATION_MIN: u64 = 4_000_000_000;
/// How to fill a key with siblings, as (number of puts, bytes per value). `LARGE_SIBLINGS` reaches the key's
/// size limit, and `SMALL_SIBLINGS` its sibling limit.
const LARGE_SIBLINGS: (u64, usize) = (10, 1 << 20);
const SMALL_SIBLINGS: (u64, usize) = (110, 40);
const SIBLING_PUT_INTERVAL: u64 = 20_000_000;

impl World {
    pub(crate) fn inject_random_fault(&mut self) {
        if !self.faults_on {
            return;
        }
        if !self.are_faults_paused_for_removal()
            && let Some(fault) = self.nemesis.next_fault()
        {
            self.trace.log(self.now, format_args!("fault: {fault:?}"));
            self.inject(fault);
        }
        self.maybe_fill_disk();
        self.maybe_flood_siblings();
        if let Some(pause) = self.nemesis.next_delay() {
            self.queue.push(self.now + pause * self.fault_pause_factor(), Event::RandomFault);
        }
    }

    /// Sometimes makes a disk nearly full, in addition to the other faults.
    fn maybe_fill_disk(&mut self) {
        if !self.options.classes.disk_low || !self.disk_space_rng.chance(250_000) {
            return;
        }
        let node = self.disk_space_rng.index(self.processes.len());
        let longest = self.options.nemesis.duration_max.max(DISK_LOW_DURATION_MIN);
        let duration = self.disk_space_rng.between(longest / 4, longest * 3);
        self.inject(Fault::DiskLow(node, duration));
    }

    /// Sometimes fills a key up to a limit, with many small siblings or a few large ones.
    fn maybe_flood_siblings(&mut self) {
        if !self.disk_space_rng.chance(self.options.workload.sibling_floods) {
            return;
        }
        let key = self.disk_space_rng.index(self.options.workload.hot_keys);
        let key = u32::try_from(key).expect("a run has few keys");
        // Fill at most one key per run with large values, and only if bandwidth is unlimited: they are slow
        // to simulate.
        let large = self.options.net.bandwidth == 0 && !self.has_large_siblings;
        self.has_large_siblings |= large;
        let (count, bytes) = if large { LARGE_SIBLINGS } else { SMALL_SIBLINGS };
        for number in 0..count {
            let upload = Event::Fault(Fault::AddSibling(key, bytes));
            self.queue.push(self.now + number * SIBLING_PUT_INTERVAL, upload);
        }
    }

    /// Injects a fault immediately.
    pub fn inject(&mut self, fault: Fault) {
        self.apply_fault(fault);
        self.record_health();
    }

    fn apply_fault(&mut self, fault: Fault) {
        match fault {
            Fault::Crash(nodes) => {
                for (node, duration) in nodes {
                    self.crash(node, Some(duration));
                }
            }
            Fault::CrashOnCommit(node, duration) => {
                let node = self.any_shard_of(node);
                self.processes[node].planned_crash = Some(PlannedCrash::OnCommit(duration));
            }
            Fault::CrashAfterInputs(node, inputs, duration) => {
                let node = self.any_shard_of(node);
                self.processes[node].planned_crash =
                    Some(PlannedCrash::AfterInputs(inputs, duration));
            }
            Fault::Pause(node, duration) => self.stop_for(node, duration, Self::pause),
            Fault::Suspend(nodes) => {
                for (node, duration) in nodes {
                    self.stop_for(node, duration, Self::suspend);
                }
            }
            Fault::Partition(links, duration) => {
                let links = Vec::from_iter(self.links_of_whole_nodes(&links));
                for &(from, to) in &links {
                    self.network.set_cut(from, to, true);
                }
                let fault_end = FaultEnd::Heal(links);
                self.queue.push(self.now + duration, Event::FaultEnd(fault_end));
            }
            Fault::ClockJump(node, offset_ms) => {
                // A step back could hide a suspend from the node; see `suspend`.
                let is_awake = self.processes[node].clock.suspended_at.is_none();
                if self.options.may_skew_clock(node) && is_awake {
                    for shard in self.options.shards_of(node) {
                        self.processes[shard].clock.set_offset(offset_ms);
                    }
                }
            }
            Fault::IsolatedStart(node, duration, offset_ms) => {
                self.start_isolated(node, duration, offset_ms);
            }
            Fault::SlowDisk(node, duration) => {
                self.impair_disks(node, duration, FaultEnd::SlowDisk, |world, shard| {
                    world.processes[shard].disk.set_slow(true);
                });
            }
            Fault::HangingReads(node, duration) => {
                self.impair_disks(node, duration, FaultEnd::HangingReads, Self::hang_reads);
            }
            Fault::FsyncError(node, duration) => {
                let node = self.any_shard_of(node);
                if self.processes[node].machine.is_some() {
                    self.processes[node].disk.fail_next_sync();
                    self.processes[node].planned_crash =
                        Some(PlannedCrash::OnStoreFailure(duration));
                }
            }
            Fault::DiskFull(node, duration) => {
                self.impair_disks(node, duration, FaultEnd::DiskFull, |world, shard| {
                    world.processes[shard].disk.set_full(true);
                });
            }
            Fault::FullReplicas => self.fill_replicas(),
            Fault::DiskLow(node, duration) => {
                self.impair_disks(node, duration, FaultEnd::DiskLow, |world, shard| {
                    world.processes[shard].set_disk_low(true);
                });
            }
            Fault::StallLinks(links, duration) => {
                for (from, to) in self.links_of_whole_nodes(&links) {
                    self.network.stall(from, to, self.now + duration);
                }
            }
            Fault::RollingPartition(cuts) => self.rolling_partition(cuts),
            Fault::Overload(requests) => {
                for _ in 0..requests {
                    self.start_operation();
                }
            }
            Fault::RequestKey(key) => {
                self.workload.pin_key(Some(key));
                self.start_operation();
                self.workload.pin_key(None);
            }
            Fault::AddSibling(key, bytes) => {
                let attempt = self.workload.sibling_put(self.now, key, bytes, &mut self.history);
                self.send_request(attempt);
            }
            Fault::CorruptAmidPartitions(key, duration) => {
                self.corrupt_amid_partitions(key, duration);
            }
            Fault::LoseDisk(node) => self.lose_disk(node),
            Fault::UnopenableStores(node, duration) => self.make_stores_unopenable(node, duration),
            Fault::LoseNode => self.lose_node(),
            Fault::Brownout(down, duration, requests) => self.brownout(down, duration, requests),
            Fault::Corruption(corruption) => self.apply_corruption(corruption),
        }
    }

    /// Applies `impair` to the disks that a fault of this node strikes, and schedules the `end` for each.
    fn impair_disks(
        &mut self,
        node: usize,
        duration: u64,
        end: fn(usize) -> FaultEnd,
        impair: fn(&mut Self, usize),
    ) {
        for shard in self.struck_disks(node) {
            impair(self, shard);
            self.queue.push(self.now + duration, Event::FaultEnd(end(shard)));
        }
    }

    fn start_isolated(&mut self, mut node: usize, duration: u64, offset_ms: i64) {
        if self.options.classes.clock {
            if !self.options.may_skew_clock(node) {
                node = 0;
            }
            self.apply_fault(Fault::ClockJump(node, offset_ms));
        }
        self.crash(node, Some(duration / 20));
        self.cut_off(node, 0, duration);
    }

    /// Stops a running node with `stop`, and resumes it after `duration`.
    fn stop_for(&mut self, node: usize, duration: u64, stop: fn(&mut Self, usize)) {
        if self.processes[node].is_up() {
            stop(self, node);
            let fault_end = FaultEnd::Resume(node, self.processes[node].boot_count);
            self.queue.push(self.now + duration, Event::FaultEnd(fault_end));
        }
    }

    fn rolling_partition(&mut self, cuts: Vec<(usize, u64, u64)>) {
        for (node, after, duration) in cuts {
            self.cut_off(node, after, duration);
        }
    }

    pub(crate) fn cut_off(&mut self, node: usize, after: u64, duration: u64) {
        let others = (0..self.processes.len()).filter(|other| *other != node);
        let links = others.flat_map(|other| [(node, other), (other, node)]);
        let cut = Fault::Partition(links.collect(), duration);
        self.queue.push(self.now + after, Event::Fault(cut));
    }

    /// Slows the disks before a power cut, so that many writes are in flight when it comes.
    fn brownout(&mut self, down: Vec<(usize, u64)>, duration: u64, requests: u32) {
        let at = self.now + duration;
        for &(node, _) in &down {
            self.apply_fault(Fault::SlowDisk(node, duration));
        }
        // Spread client requests over the time before the power cut, so that clients read what others have
        // just written. In half of these faults, all requests go to one key whose replicas all lose power.
        let goes = |node: &usize| down.iter().any(|(other, _)| self.is_same_node(*other, *node));
        let doomed = |owners: &Vec<usize>| owners.iter().all(goes);
        let key = self.layout.owners.iter().position(doomed);
        let key = key.filter(|_| requests.is_multiple_of(2));
        for number in 0..u64::from(requests) {
            let before = number * BROWNOUT_REQUEST_INTERVAL;
            let burst = key.map_or(Fault::Overload(1), |key| {
                Fault::RequestKey(u32::try_from(key).expect("a run has few keys"))
            });
            let when = at.saturating_sub(before).max(self.now);
            self.queue.push(when, Event::Fault(burst));
        }
        self.queue.push(at, Event::Fault(Fault::Crash(down)));
    }

    fn corrupt_amid_partitions(&mut self, key: usize, duration: u64) {
        let owners = &self.layout.owners[key];
        let next = |by: usize| owners[(key + by) % owners.len()];
        let first = next(1);
        let second = next(2);
        self.cut_off(first, 0, duration);
        self.cut_off(second, duration, duration);
        let rot = Fault::Corruption(Corruption::BitRot(key));
        self.queue.push(self.now + duration, Event::Fault(rot));
    }

    fn apply_corruption(&mut self, corruption: Corruption) {
        match corruption {
            Corruption::AnyRecord => self.corrupt_any_record(),
            Corruption::AllCopies => self.step_total_losses(),
            Corruption::Shards(node) => self.corrupt_shards(node),
            Corruption::AnyHint => self.corrupt_any_hint(),
            Corruption::BulkLoadedRecord => self.corrupt_bulk_loaded_record(),
            Corruption::BitRot(key) => {
                if let Some((node, key)) = self.corruptible_copy(key) {
                    if self.options.ring_interval.is_none() {
                        self.corrupt(node, key);
                    } else {
                        self.corrupt_record(node, self.layout.record_keys[index_of(key)].clone());
                    }
                }
            }
            Corruption::SilentLoss(key) => {
                if let Some((node, key)) = self.corruptible_copy(key) {
                    self.lose_record(node, key);
                }
            }
            Corruption::Misdirected(key) => {
                if let Some((node, key)) = self.corruptible_copy(key) {
                    self.misdirect(node, key);
                }
            }
            Corruption::Wipe(node, duration) => self.wipe(node, duration),
            Corruption::Restore(node, duration) => {
                for shard in self.disks_failing_with(node) {
                    self.back_up_or_restore(shard, duration);
                }
            }
            Corruption::LyingDisk(node) => {
                self.record_possible_loss(node);
                self.record_lost_copies(node, ReadOracle::record_silent_loss);
                self.tampered_dirs.insert(node);
                self.processes[node].disk.lie_about_next_put();
            }
            Corruption::CorruptJournal(node, duration) => {
                for shard in self.struck_disks(node) {
                    self.corrupt_journal(shard, duration);
                }
            }
            Corruption::CloneDirectory(node, other, duration) => {
                if self.may_lose_directory() {
                    self.assert_rejects_directory_of(node, other);
                    self.wipe(node, duration);
                }
            }
        }
    }

    fn wipe(&mut self, node: usize, duration: u64) {
        if self.may_lose_directory() {
            for shard in self.struck_disks(node) {
                self.replace_directory(shard, Some(duration), DiskImage::default());
            }
        }
    }

    fn corrupt_journal(&mut self, node: usize, duration: u64) {
        // A gap of all buckets would stay open in those that have a single replica.
        let has_replicated_buckets = !self.tokens.is_on && !self.options.sites.is_on();
        let is_refilled = self.processes[node].disk.synced(Table::Meta, META_CONFIG_KEY).is_some();
        if self.may_lose_directory() && has_replicated_buckets && is_refilled {
            self.lose_log_tail(node, Some(duration));
        } else if self.may_lose_directory() {
            self.record_possible_loss(node);
            self.stale_dirs.insert(node);
            self.tampered_dirs.insert(node);
            self.processes[node].disk.corrupt_journal();
            self.crash(node, Some(duration));
        }
    }

    /// Checks that `node` would not start on the data directory of `owner`.
    fn assert_rejects_directory_of(&self, node: usize, owner: usize) {
        let Some(stored) = self.processes[owner].disk.synced(Table::Meta, META_IDENTITY_KEY) else {
            return;
        };
        let cluster = Identity::from_bytes(&stored).expect("the identity is intact").cluster;
        let id = self.processes[node].id;
        let started = identity_for_startup(Some(&stored), cluster, id, false, NodeUuid::ANY);
        assert!(started.is_err(), "a node rejects another member's data directory");
    }

    /// Backs up a node's data directory, or restores the backup if there is one. A restore happens only if
    /// enough members know a newer incarnation (start number) of the directory to recognise the backup as
    /// outdated.
    fn back_up_or_restore(&mut self, node: usize, duration: u64) {
        let Some(image) = self.backups.remove(&node) else {
            let image = self.processes[node].disk.snapshot();
            self.backups.insert(node, image);
            return;
        };
        let may = self.options.workload.w_min > 1 || self.has_no_sole_copies(node);
        if may && self.is_rollback_detectable(node, &image) && self.may_lose_directory() {
            self.record_lost_copies(node, ReadOracle::record_restore);
            self.replace_directory(node, Some(duration), image);
            if self.options.classes.slow_restore {
                self.delay_rollback_detection(node, duration);
            }
        } else {
            self.backups.insert(node, image);
        }
    }

    /// Returns whether the other members will recognise this image as an old state of the node's data
    /// directory.
    pub fn is_rollback_detectable(&self, node: usize, image: &DiskImage) -> bool {
        self.is_rollback_detectable_without(node, image, &self.disks_failing_with(node))
    }

    /// Like [`Self::is_rollback_detectable`], if the `doomed` processes forget what they know.
    pub(crate) fn is_rollback_detectable_without(
        &self,
        node: usize,
        image: &DiskImage,
        doomed: &[usize],
    ) -> bool {
        let Some(old) = image.metadata_value(META_IDENTITY_KEY) else {
            return false;
        };
        let voters = self.rings.newest().voters.iter();
        let members: Vec<_> = voters.map(|voter| voter.node).collect();
        let is_member = |node: usize| members.contains(&self.processes[node].id);
        let others = (0..self.processes.len())
            .filter(|other| !self.is_same_node(*other, node) && is_member(*other));
        let knows = |other: &usize| {
            let disk = &self.processes[*other].disk;
            let incarnations = disk.synced(Table::Meta, META_INCARNATIONS_KEY);
            !doomed.contains(other)
                && incarnations
                    .is_some_and(|incarnations| knows_later_incarnation(&incarnations, old))
        };
        // A restarted node serves requests once `registrars` other members have registered its start. Every
        // such group must include a member that can tell that the restored directory is outdated.
        let shards = self.rings.newest().ring_for_reads().shards();
        let nodes = shards.whole_nodes(members.len()) / 2
            + usize::from(!is_member(self.options.node_of(node)));
        let registrars = nodes * usize::from(shards.get());
        let count = others.clone().count();
        count - registrars < others.filter(knows).count()
    }

    /// Returns whether other nodes hold everything that is on a node's disk.
    fn has_no_sole_copies(&self, node: usize) -> bool {
        let others = |key| {
            let others = (0..self.processes.len()).filter(|other| !self.is_same_node(*other, node));
            others.filter_map(move |other| self.record(other, key))
        };
        (0_u32..).zip(&self.layout.owners).all(|(key, _)| {
            self.hints_of(node, key).next().is_none()
                && self.record(node, key).is_none_or(|own| {
                    let vector = own.version_set.version_vector();
                    others(key).any(|other| other.version_set.version_vector().dominates(vector))
                })
        })
    }

    /// Returns whether it is safe to inject the loss of a data directory. Other nodes must hold copies of the
    /// data. The cluster configuration must also record every member's directory id, or the loss would go
    /// unnoticed.
    fn may_lose_directory(&self) -> bool {
        let newest = self.rings.newest();
        let named = |voter: &ConfigVoter| voter.uuid != NodeUuid::ANY;
        self.has_multiple_owners() && newest.voters.iter().all(named)
    }

    /// Returns whether every key has more than one owner. In a ring of one, that node has all copies.
    pub(super) fn has_multiple_owners(&self) -> bool {
        let newest = self.rings.newest();
        let old = newest.old_ring.as_ref();
        let old = old.filter(|_| newest.phase != Phase::Stable);
        let mut rings = old.into_iter().chain([&newest.ring]);
        rings.all(|ring| ring.node_count() > 1)
    }

    /// Notifies the read-consistency oracle that a node may have lost its copies, by calling `record` for
    /// each key that the node may own.
    fn record_lost_copies(&mut self, node: usize, record: fn(&mut ReadOracle, u32, u64)) {
        let moves = self.options.ring_interval.is_some();
        for key in 0..self.layout.owners.len() {
            if moves || self.layout.owners[key].contains(&node) {
                let key = u32::try_from(key).expect("a run has few keys");
                record(&mut self.read_oracle, key, self.now);
            }
        }
    }

    /// Returns a node on which this key's record may be corrupted. In a fixed ring it is always the same
    /// replica, so that intact copies remain.
    fn corruptible_copy(&mut self, key: usize) -> Option<(usize, u32)> {
        let number = u32::try_from(key).expect("a run has few keys");
        if self.options.ring_interval.is_some() {
            let record = self.layout.record_keys[key].clone();
            return Some((self.choose_victim(&record)?, number));
        }
        let owners = &self.layout.owners[key];
        let spread = self.has_multiple_owners();
        spread.then_some((owners[key % owners.len()], number))
    }

    /// Corrupts one copy of a counter, document or strong key. In a fixed ring, `number` selects the owner.
    pub(crate) fn corrupt_one_copy(&mut self, key: RecordKey, owners: &[usize], number: usize) {
        if self.options.ring_interval.is_some() {
            if let Some(node) = self.choose_victim(&key) {
                self.corrupt_record(node, key);
            }
            return;
        }
        let node = owners[number % owners.len()];
        if self.processes[node].disk.corrupt(&key.store_key()) {
            self.trace
                .log(self.now, format_args!("fault: {key} rots on {}", self.processes[node].name));
            self.strong.corrupt_nodes.insert(node);
            self.record_corruption(node, key);
        }
    }

    /// Kills a node and gives it another data directory. The node restarts after `duration` nanoseconds,
    /// if given.
    pub fn replace_directory(&mut self, node: usize, duration: Option<u64>, image: DiskImage) {
        self.record_possible_loss(node);
        self.stale_dirs.insert(node);
        self.processes[node].directory_count += 1;
        let is_forgotten = self.processes[node].directory_count > DATA_DIRS_PER_MEMBER_MAX;
        if is_forgotten || image.metadata_value(META_IDENTITY_KEY).is_some() {
            self.tampered_dirs.insert(node);
        }
        self.crash(node, duration);
        self.processes[node].disk.restore(image);
    }

    /// Kills a node, whose store loses its last commits but keeps the copy of its metadata. The node restarts
    /// after `duration` nanoseconds, if given.
    pub fn lose_log_tail(&mut self, node: usize, duration: Option<u64>) {
        let stored = self.record_keys_on(node);
        self.processes[node].disk.lose_log_tail();
        self.crash(node, duration);
        self.record_gap(node, LostTokenRange::WHOLE_STORE, stored);
        self.record_possible_loss(node);
        self.stale_dirs.insert(node);
        self.tampered_dirs.insert(node);
    }

    /// Starts a stopped node after setting its store aside.
    pub fn start_without_store(&mut self, node: usize) {
        self.record_possible_loss(node);
        self.stale_dirs.insert(node);
        self.processes[node].directory_count += 1;
        self.processes[node].disk.set_store_aside();
        self.start(node);
    }

    /// Tells the oracles that a node may have lost everything on its disk.
    fn record_possible_loss(&mut self, node: usize) {
        self.record_directory_corruption(node);
        self.record_directory_loss(node);
        // Go through all keys: the node may also hold keys that it no longer owns, or does not own yet.
        for key in 0..self.layout.owners.len() {
            let key = u32::try_from(key).expect("a run has few keys");
            self.causality.forget(node, key);
        }
    }

    /// Ends a fault.
    pub fn end_fault(&mut self, fault_end: FaultEnd) {
        match fault_end {
            FaultEnd::Start(node) => {
                if self.processes[node].machine.is_none() {
                    self.start(node);
                }
            }
            FaultEnd::Resume(node, boot) => {
                if self.processes[node].boot_count == boot && self.processes[node].paused {
                    self.resume(node);
                }
            }
            FaultEnd::Heal(links) => {
                let is_isolated = self.nemesis.long_outage.contains(&self.now);
                let minority = self.nemesis.long_outage_minority;
                for (from, to) in links {
                    let [from_minority, to_minority] =
                        [from, to].map(|end| self.options.node_of(end) < minority);
                    if !is_isolated || from_minority == to_minority {
                        self.network.set_cut(from, to, false);
                    }
                }
            }
            FaultEnd::SlowDisk(node) => self.processes[node].disk.set_slow(false),
            FaultEnd::HangingReads(node) => self.resume_reads(node),
            FaultEnd::DiskFull(node) => self.processes[node].disk.set_full(false),
            FaultEnd::DiskLow(node) => self.processes[node].set_disk_low(false),
            FaultEnd::Unopenable(shard) => self.open_store(shard),
        }
        self.record_health();
    }

    /// Corrupts a node's record of a key. Returns false if there is none.
    pub fn corrupt(&mut self, node: usize, key: u32) -> bool {
        self.corrupt_with(node, key, Disk::corrupt)
    }

    /// Flips a bit in a node's record of a key, which leaves the key listable; false if there is none.
    pub fn flip_bit(&mut self, node: usize, key: u32) -> bool {
        self.corrupt_with(node, key, |disk, stored| {
            disk.corrupt_as(stored, ValueCorruptionKind::Flip)
        })
    }

    /// Like [`corrupt`](Self::corrupt), but leaves the key listable unless another owner has a version of it.
    /// Otherwise no node could name the key to repair it: see [`Disk::corrupt_scannable`].
    pub(crate) fn corrupt_repairably(&mut self, node: usize, key: u32) -> bool {
        let is_known_elsewhere = self.layout.owners[index_of(key)]
            .iter()
            .filter(|&&owner| owner != node)
            .filter_map(|&owner| self.record(owner, key))
            .any(|record| !record.version_set.version_vector().is_empty());
        if is_known_elsewhere {
            self.corrupt(node, key)
        } else {
            self.corrupt_with(node, key, Disk::corrupt_scannable)
        }
    }

    fn corrupt_with(
        &mut self,
        node: usize,
        key: u32,
        corruption: fn(&mut Disk, &Bytes) -> bool,
    ) -> bool {
        let stored = &self.layout.store_keys[index_of(key)];
        let corrupt = corruption(&mut self.processes[node].disk, stored);
        if corrupt {
            self.record_corruption(node, self.layout.record_keys[index_of(key)].clone());
        }
        corrupt
    }

    /// Destroys the disk block that holds a node's record of this key, and the rest of its collection.
    pub fn lose_block(&mut self, node: usize, key: u32) {
        let stored = &self.layout.store_keys[index_of(key)];
        let token = token_of_store_key(stored);
        let gap = LostTokenRange {
            first: token,
            last: token,
            // A lost block of chunks affects all buckets, so half of the gaps name no bucket.
            bucket: key.is_multiple_of(2).then(|| bucket_of_store_key(stored)),
        };
        self.lose_range(node, gap);
    }

    /// Destroys a node's records in a range, and opens a gap for it.
    pub fn lose_range(&mut self, node: usize, gap: LostTokenRange) {
        self.trace
            .log(self.now, format_args!("fault: {} loses {gap:?}", self.processes[node].name));
        let stored = self.record_keys_on(node);
        let process = &mut self.processes[node];
        process.disk.lose_block(gap);
        if let Some(machine) = &mut process.machine {
            machine.handle_lost_token_ranges(process.disk.gaps());
        }
        self.record_gap(node, gap, stored);
    }

    /// Replaces a node's record of a key by that of another key; false if it holds none.
    pub fn misdirect(&mut self, node: usize, key: u32) -> bool {
        self.corrupt_with(node, key, Disk::misdirect)
    }

    /// Returns the encoded record of a key on a node's synced disk.
    #[must_use]
    pub fn stored_record(&self, node: usize, key: u32) -> Option<Bytes> {
        self.record_bytes(node, key)
    }

    /// Silently puts an old record of a key back onto a node's disk.
    pub fn revert_record(&mut self, node: usize, key: u32, old: Bytes) {
        let stored = &self.layout.store_keys[index_of(key)];
        self.processes[node].disk.overwrite(stored, old);
        self.record_corruption(node, self.layout.record_keys[index_of(key)].clone());
        self.read_oracle.record_silent_loss(key, self.now);
    }

    /// Silently removes a key from a node's disk. Returns false if it does not exist.
    pub fn lose_record(&mut self, node: usize, key: u32) -> bool {
        let stored = &self.layout.store_keys[index_of(key)];
        let lost = self.processes[node].disk.lose_record(stored);
        if lost {
            self.record_corruption(node, self.layout.record_keys[index_of(key)].clone());
            self.read_oracle.record_silent_loss(key, self.now);
        }
        lost
    }

    /// Cuts every link from and to a node.
    pub fn isolate(&mut self, node: usize) {
        let links: Vec<_> = (0..self.processes.len()).map(|other| (node, other)).collect();
        for (one, other) in self.links_of_whole_nodes(&links) {
            self.network.set_cut(one, other, true);
            self.network.set_cut(other, one, true);
        }
        self.record_health();
    }
}
