//! Records which copies faults have destroyed, and when each was repaired.
//!
//! Corruption can only exempt results that involve the corrupt copy, and only for requests that began before
//! its repair. A record counts as repaired once it has been rewritten and is not marked as suspect. A data
//! directory counts as repaired once its node has been rebuilt. Repairs are detected once per simulated
//! second.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_model::{
    storage::{
        BucketId, RecordKey, Table, format, lost_range::LostTokenRange,
        stale_record_quarantine::META_IN_PROGRESS_KEY,
    },
    versions::VersionVector,
};
use quorate_wire::Request;

use super::{
    bulk_loads, durability, exempt_if,
    lost_range_recovery::{LostRecord, ReplicaLocator, contains, overlap},
    merkle,
};
use crate::{
    clients::history::{OpIndex, index_of},
    world::World,
};

/// The time of a repair that has not happened yet.
const NOT_REPAIRED: u64 = u64::MAX;

#[derive(Clone, Debug)]
struct CorruptRecord {
    /// The stored bytes just after the fault; `None` if the record was absent.
    corrupt_bytes: Option<Bytes>,
    /// Whether the record was in a lost block. It may then rightly stay absent after the refill.
    was_in_gap: bool,
    corrupted_at: u64,
    repaired_at: u64,
}

/// The history of corruption and repair on one node's disk. Times are in simulated nanoseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct CorruptionLog {
    records: BTreeMap<RecordKey, CorruptRecord>,
    /// The ranges of lost blocks, including inherited ones, each with the time of its repair.
    gaps: Vec<(LostTokenRange, u64)>,
    pub(super) lost_records: Vec<LostRecord>,
    /// The key and the version vector of each destroyed hint.
    pub(crate) hints: Vec<(RecordKey, VersionVector)>,
    /// When the node was last rebuilt; `None` if it has never lost its data directory.
    rebuilt_at: Option<u64>,
    /// Whether a record was corrupted since the Merkle trees last matched the store.
    has_stale_tree: bool,
}

impl CorruptionLog {
    /// Returns whether the node was without a complete data directory at any time from `since` on.
    pub(crate) fn affects_directory(&self, since: u64) -> bool {
        self.rebuilt_at >= Some(since)
    }

    /// Returns whether a record that `matches` was corrupted at any time from `since` on.
    pub(crate) fn affects_record(&self, since: u64, matches: impl Fn(&RecordKey) -> bool) -> bool {
        let mut records = self.records.iter();
        records.any(|(key, record)| since <= record.repaired_at && matches(key))
    }

    /// Returns whether a fault has ever destroyed this node's copy of a record.
    pub(crate) fn has_ever_affected(&self, key: &RecordKey) -> bool {
        self.records.contains_key(key)
    }

    /// Returns whether the directory, or a record or block with this token, was corrupted at any time from
    /// `since` on.
    pub(crate) fn affects_token(&self, bucket: Option<BucketId>, token: u64, since: u64) -> bool {
        let had_gap = self.gaps.iter().any(|(gap, repaired_at)| {
            since <= *repaired_at
                && gap.overlaps(token, token)
                && bucket.is_some_and(|bucket| gap.affects_bucket(bucket))
        });
        had_gap
            || self.affects_directory(since)
            || self.affects_record(since, |key| key.token == token)
    }

    /// Returns whether a gap that is not repaired yet contains all of `part`.
    fn has_unrepaired_gap_around(&self, part: LostTokenRange) -> bool {
        self.gaps.iter().any(|(gap, repaired_at)| {
            *repaired_at == NOT_REPAIRED
                && gap.first <= part.first
                && part.last <= gap.last
                && gap.bucket.is_none_or(|id| part.bucket == Some(id))
        })
    }
}

impl World {
    /// Tells the oracles that a fault has just changed or removed a node's copy of a record.
    pub fn record_corruption(&mut self, node: usize, key: RecordKey) {
        self.record_lost_copy(node, key, false);
    }

    /// Tells the oracles that a node has just lost a block. `stored` lists the records that it had before.
    pub(crate) fn record_gap(&mut self, node: usize, gap: LostTokenRange, stored: Vec<RecordKey>) {
        self.corruptions[node].gaps.push((gap, NOT_REPAIRED));
        // Absent keys become unreadable too.
        let keys = stored.into_iter().chain(self.layout.record_keys.clone());
        let keys: BTreeSet<RecordKey> = keys.filter(|key| contains(gap, key)).collect();
        for key in keys {
            if key.bucket != self.layout.bucket {
                self.strong.corrupt_nodes.insert(node);
            }
            self.record_lost_copy(node, key.clone(), true);
            self.expect_refill(node, key);
        }
    }

    /// Returns the parts of a node's open gaps in expendable buckets that lie within a block that a fault has
    /// destroyed on any node. Such a gap moves with its range, and makes absent keys unreadable.
    fn uncovered_gaps(&self, node: usize) -> BTreeSet<LostTokenRange> {
        let mut parts = BTreeSet::new();
        for gap in self.processes[node].disk.gaps() {
            let blocks = self.corruptions.iter().flat_map(|corruption| &corruption.gaps);
            for (block, _) in blocks.filter(|(block, _)| overlap(gap, *block)) {
                let (first, last) = (gap.first.max(block.first), gap.last.min(block.last));
                parts.insert(LostTokenRange { first, last, ..gap });
            }
        }
        if !parts.is_empty() {
            let replicas = ReplicaLocator::new(self.rings.newest());
            parts.retain(|part| part.bucket.is_some_and(|id| replicas.is_expendable(id)));
        }
        parts
    }

    /// Records the gaps that a node has inherited from other replicas, as if it had lost the blocks itself.
    ///
    /// These gaps, and those from a backup, also make the node's Merkle trees stale. The rescans of the
    /// leaves that are written in a gap can outlast the node's rebuild.
    pub(crate) fn record_inherited_gaps(&mut self, node: usize) {
        let uncovered = self.uncovered_gaps(node);
        let corruption = &mut self.corruptions[node];
        let has_restored_gap =
            corruption.affects_directory(self.now) && !self.processes[node].disk.gaps().is_empty();
        corruption.has_stale_tree |= has_restored_gap || !uncovered.is_empty();
        for gap in uncovered {
            if !corruption.has_unrepaired_gap_around(gap) {
                corruption.gaps.push((gap, NOT_REPAIRED));
            }
        }
    }

    fn record_lost_copy(&mut self, node: usize, key: RecordKey, was_in_gap: bool) {
        self.forget_refills(node, |lost| *lost == key);
        if let Some((number, _)) =
            (0..).zip(&self.layout.record_keys).find(|(_, known)| **known == key)
        {
            self.causality.forget(node, number);
            self.read_oracle.record_corruption(number, self.now);
        }
        let record = CorruptRecord {
            corrupt_bytes: self.processes[node].disk.synced(Table::Objects, &key.store_key()),
            was_in_gap,
            corrupted_at: self.now,
            repaired_at: NOT_REPAIRED,
        };
        self.corruptions[node].records.insert(key, record);
        self.corruptions[node].has_stale_tree = true;
    }

    /// Stops expecting that running refills bring the matching records to this node, or fetch them from it.
    fn forget_refills(&mut self, node: usize, matches: impl Fn(&RecordKey) -> bool) {
        self.corruptions[node].lost_records.retain(|lost| !matches(&lost.key));
        let lost = self.corruptions.iter_mut().flat_map(|corruption| &mut corruption.lost_records);
        for lost in lost.filter(|lost| matches(&lost.key)) {
            lost.copies.retain(|(holder, _)| *holder != node);
        }
    }

    /// Tells the oracles that a node's data directory is incomplete until the node has been rebuilt.
    pub(crate) fn record_directory_corruption(&mut self, node: usize) {
        self.corruptions[node].rebuilt_at = Some(NOT_REPAIRED);
        self.forget_refills(node, |_| true);
        for (key, names) in (0..).zip(&self.layout.owner_names) {
            if names.contains(&self.processes[node].name) {
                self.read_oracle.record_corruption(key, self.now);
            }
        }
    }

    /// Records the repair time of each directory, gap and record that is intact again.
    pub(super) fn record_repairs(&mut self) {
        let now = self.now;
        for (process, corruption) in self.processes.iter().zip(&mut self.corruptions) {
            let Some(machine) = &process.machine else {
                continue;
            };
            let disk = &process.disk;
            // A joining node is rebuilt only after its ring change, and a lying disk goes unnoticed.
            if corruption.rebuilt_at == Some(NOT_REPAIRED)
                && self.rings.is_stable()
                && !self.options.dir_faults.lying_disk
                && machine.state_view().config().epoch == self.rings.newest().epoch
                && machine.state_view().is_data_directory_trusted()
                && disk.synced(Table::Meta, META_IN_PROGRESS_KEY).is_none()
                && !disk.gaps().contains(&LostTokenRange::WHOLE_STORE)
            {
                corruption.rebuilt_at = Some(now);
            }
            let open = disk.gaps();
            for (gap, repaired_at) in
                corruption.gaps.iter_mut().filter(|(_, at)| *at == NOT_REPAIRED)
            {
                if open.iter().any(|other| overlap(*gap, *other)) {
                    continue;
                }
                *repaired_at = now;
                // A record that was created within the gap stays suspect until it is recovered.
                for (key, bytes) in disk.readable(Table::Objects) {
                    if let Some(key) =
                        RecordKey::parse_store_key(&key).filter(|key| contains(*gap, key))
                        && format::decode(&key, &bytes).is_ok_and(|record| record.suspect)
                    {
                        let record = CorruptRecord {
                            corrupt_bytes: Some(bytes),
                            was_in_gap: true,
                            corrupted_at: now,
                            repaired_at: NOT_REPAIRED,
                        };
                        corruption.records.insert(key, record);
                    }
                }
            }
            for (key, record) in
                corruption.records.iter_mut().filter(|(_, it)| it.repaired_at == NOT_REPAIRED)
            {
                let stored = disk.synced(Table::Objects, &key.store_key());
                let is_intact =
                    |bytes: &Bytes| format::decode(key, bytes).is_ok_and(|it| !it.suspect);
                if (record.was_in_gap || stored != record.corrupt_bytes)
                    && stored.as_ref().is_none_or(is_intact)
                    && !open.iter().any(|gap| contains(*gap, key))
                {
                    record.repaired_at = now;
                }
            }
            if corruption.has_stale_tree
                && open.is_empty()
                && !corruption.affects_record(now, |_| true)
                && machine.state_view().is_merkle_tree_ready()
                && merkle::check_against_store(process, now).is_ok()
                && merkle::check_stored_tree(process, now).is_ok()
            {
                corruption.has_stale_tree = false;
            }
        }
    }

    /// Returns whether a node is alive, and its copy of a record, or its lack of one, can be trusted.
    pub(crate) fn is_intact(&self, node: usize, key: &RecordKey) -> bool {
        let corruption = self.corruptions[node].records.get(key);
        corruption.is_none_or(|record| record.repaired_at != NOT_REPAIRED)
            && !self.node_loss.dead.contains(&node)
            && !self.is_in_gap(node, key)
            && self.copy_on(node, key).is_none_or(|record| !record.suspect)
    }

    /// Returns whether a node's copy of a plain key was corrupted at any time from `since` on.
    pub(crate) fn is_corrupt(&self, node: usize, key: u32, since: u64) -> bool {
        let corruption = &self.corruptions[node];
        let record = corruption.records.get(&self.layout.record_keys[index_of(key)]);
        corruption.affects_directory(since)
            || record.is_some_and(|record| since <= record.repaired_at)
    }

    /// Returns whether a node's Merkle trees may still include a corrupt copy of a plain key that it no
    /// longer owns.
    pub(crate) fn has_corruption_as_former_owner(&self, node: usize) -> bool {
        let corruption = &self.corruptions[node];
        let mut keys = self.layout.record_keys.iter().zip(&self.layout.owners);
        corruption.has_stale_tree
            && keys.any(|(key, owners)| {
                corruption.records.contains_key(key) && !owners.contains(&node)
            })
    }

    /// Returns whether corruption explains why a node lacks a write that it received at `since` or later.
    pub(crate) fn exempts_copy(
        &self,
        guarantee: &'static str,
        node: usize,
        key: u32,
        since: u64,
    ) -> bool {
        exempt_if(self.is_corrupt(node, key, since), guarantee, "a copy was corrupted")
    }

    /// Like [`Self::exempts_copy`], but only for a fault that struck this record after the node lost a data
    /// directory at `lost_at`. That loss itself explains nothing.
    pub(super) fn exempts_copy_in_new_directory(
        &self,
        guarantee: &'static str,
        node: usize,
        key: u32,
        lost_at: u64,
        since: u64,
    ) -> bool {
        let record = self.corruptions[node].records.get(&self.layout.record_keys[index_of(key)]);
        let is_corrupt =
            record.is_some_and(|it| lost_at < it.corrupted_at && since <= it.repaired_at);
        exempt_if(is_corrupt, guarantee, "a copy in the current directory was corrupted")
    }

    /// Returns whether a fault may have destroyed a node's copy of a write before it was acknowledged. A hint
    /// counts only if it contained that write.
    pub(super) fn exempts_acked_copy(&self, node: usize, index: OpIndex) -> bool {
        let op = self.history.op(index);
        let had_hint = self.corruptions[node].hints.iter().any(|(key, vector)| {
            *key == self.layout.record_keys[index_of(op.key)]
                && op.dots.iter().any(|dot| vector.covers(*dot))
        });
        exempt_if(had_hint, durability::GUARANTEE, "a hint with the write was corrupted")
            || !self.must_have_recovered(node, index)
                && self.exempts_copy(durability::GUARANTEE, node, op.key, op.started)
    }

    /// Returns whether a replica has repaired the only loss of a key, and so must have a write again that is
    /// acknowledged with its copy and another one.
    fn must_have_recovered(&self, node: usize, index: OpIndex) -> bool {
        let op = self.history.op(index);
        let mut others = (0..self.processes.len()).filter(|other| *other != node);
        op.w > 1
            && !op.sloppy
            && self.options.ring_interval.is_none()
            && self.rings.min_size_since(op.started) > 1
            && self.is_intact(node, &self.layout.record_keys[index_of(op.key)])
            && !self.corruptions[node].affects_directory(op.started)
            && !self.read_oracle.lost_since(op.key, 0)
            && !others.any(|other| self.is_corrupt(other, op.key, op.started))
    }

    /// Returns when the latest write that `vector` covers was first sent. No node had this state earlier.
    pub(super) fn latest_write_in(&self, key: u32, vector: &VersionVector) -> u64 {
        let dots = self.history.dots[index_of(key)].iter();
        let covered = dots.filter(|(dot, _)| vector.covers(**dot));
        covered.map(|(_, op)| self.history.op(*op).started).max().unwrap_or(0)
    }

    /// Returns whether corruption explains why a node's Merkle trees differ from its records.
    pub(super) fn exempts_tree(&self, node: usize) -> bool {
        let corruption = &self.corruptions[node];
        let applies = corruption.has_stale_tree || corruption.affects_directory(self.now);
        exempt_if(applies, merkle::GUARANTEE, "the disk was corrupted")
    }

    /// Returns whether corruption explains a missing or stray entry that belongs to a record that `matches`.
    /// Repairing the record does not repair such entries.
    pub(super) fn exempts_entry(
        &self,
        guarantee: &'static str,
        node: usize,
        matches: impl Fn(&RecordKey) -> bool,
    ) -> bool {
        let corruption = &self.corruptions[node];
        let applies =
            corruption.affects_record(0, matches) || corruption.affects_directory(self.now);
        exempt_if(applies, guarantee, "the disk was corrupted")
    }

    /// Returns whether a lost directory explains a wrong response of `node` about the bulk-loaded bucket.
    /// The request was sent in `epoch`.
    pub(super) fn exempts_bulk_load(&self, node: usize, request: &Request, epoch: u64) -> bool {
        let since = self.rings.adopted_at(epoch);
        let is_lost = |node: &usize| self.corruptions[*node].affects_directory(since);
        // A restored node uses its old configuration until it is fenced, and may form a quorum alone.
        let needs_one = matches!(request, Request::Put(_))
            || self.bulk_loads.oracle.bucket().is_some_and(|bucket| bucket.r == 1);
        let applies = is_lost(&node) || needs_one && self.tampered_dirs.iter().any(is_lost);
        exempt_if(applies, bulk_loads::GUARANTEE, "a node has lost its data")
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_wire::{BucketChange, BucketOptions, Mode, Request, Response, WriteRequest};

    use super::{LostTokenRange, ReplicaLocator};
    use crate::{
        Options,
        oracle::fencing_tokens::BUCKETS,
        test_cluster::{
            TestCluster,
            admin::{NodeChange, commit},
        },
    };

    /// A strict last-write-wins write goes without its preliminary read if all replicas have lost the key.
    #[test]
    fn inherited_gap_exempts_write_that_replaces_lost_key() {
        const TIMEOUT_MS: u32 = 2_000;
        let put = |cluster: &mut TestCluster, node: usize, op_id: u128| {
            let request = Request::Put(WriteRequest {
                bucket: BUCKETS[0].to_owned(),
                key: "k".into(),
                value: Some("v".into()),
                op_id: Bytes::copy_from_slice(&op_id.to_be_bytes()),
                timeout_ms: TIMEOUT_MS,
                ..WriteRequest::default()
            });
            let response = cluster.request(node, request, TIMEOUT_MS);
            assert!(matches!(response, Some(Response::Written(_))), "{response:?}");
            cluster.wait(1_000);
        };
        let mut cluster = TestCluster::new(86);
        let options = BucketOptions {
            mode: Some(Mode::Lww),
            n: Some(3),
            sloppy: Some(false),
            ..BucketOptions::default()
        };
        let serial = cluster.start_bucket(0, BucketChange::Create(options).for_bucket(BUCKETS[0]));
        cluster.await_bucket(serial).unwrap();
        cluster.wait(1_000);
        put(&mut cluster, 0, 1);

        let key = (0..5).find_map(|node| cluster.world.record_keys_on(node).pop()).unwrap();
        let old = ReplicaLocator::new(&cluster.config()).serving(&cluster.world, &key);
        let gap = LostTokenRange { first: key.token, last: key.token, bucket: Some(key.bucket) };
        for node in &old {
            cluster.world.lose_range(*node, gap);
        }
        let digest = cluster.stage(old[1], &[(NodeChange::Leave, old[0])]);
        cluster.ring_request(old[1], commit(&digest)).unwrap();
        cluster.wait_until_settled();
        cluster.wait(8_000);

        let new = ReplicaLocator::new(&cluster.config()).serving(&cluster.world, &key);
        let heir = new.into_iter().find(|node| !old.contains(node)).unwrap();
        let (log, now) = (&cluster.world.corruptions[heir], cluster.world.now);
        assert!(log.affects_token(Some(key.bucket), key.token, now));
        assert!(!log.affects_token(Some(key.bucket), key.token ^ 1, now), "only the lost range");
        put(&mut cluster, heir, 2);
    }

    #[test]
    fn gap_in_restored_backup_exempts_tree_until_it_is_rescanned() {
        const NODE: usize = 1;
        let mut cluster =
            TestCluster::with_options(Options { nodes: 3, ..Options::fault_free(31) });
        cluster.wait(3_000);
        cluster.put(0, 0, None);
        for _ in 0..140 {
            let seen = cluster.get(0, 0, 3).context();
            cluster.put(0, 0, Some(seen));
        }
        cluster.wait(20);
        cluster.world.lose_log_tail(NODE, None);
        cluster.world.start(NODE);
        assert_eq!(cluster.world.processes[NODE].disk.gaps(), [LostTokenRange::WHOLE_STORE]);
        let backup = cluster.world.processes[NODE].disk.snapshot();
        cluster.wait(10_000);
        // Another start lets the members recognise the backup as outdated.
        cluster.world.crash(NODE, None);
        cluster.world.start(NODE);
        cluster.wait(5_000);
        assert!(!cluster.world.exempts_tree(NODE), "the first loss is repaired");

        cluster.world.replace_directory(NODE, None, backup);
        cluster.world.start(NODE);
        let deadline = cluster.world.now + 30_000_000_000;
        while !cluster.world.processes[NODE].disk.gaps().is_empty() {
            assert!(cluster.world.now < deadline, "the gap is refilled");
            cluster.world.step();
        }
        assert!(cluster.world.corruptions[NODE].has_stale_tree, "leaves may wait for a rescan");
        cluster.wait(15_000);
        assert!(!cluster.world.exempts_tree(NODE), "the exemption ends");
    }
}
