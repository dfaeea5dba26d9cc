//! P1, P8: a node closes a gap only after it has fetched the lost records that other replicas hold. Once
//! faults stop, every such gap closes. A gap that all replicas share stays open on each of them, and moves
//! with its range, until the operator accepts the loss.
//!
//! A gap is the key range of a lost block. A node does not know which records it has lost, but the simulator
//! does.

use std::{collections::BTreeSet, mem, sync::Arc};

use quorate_model::{
    storage::{
        BucketId, RecordKey, Table,
        format::{self, Record},
        lost_range::LostTokenRange,
    },
    versions::Dot,
};
use quorate_ring::{ClusterConfig, Ring, Token};
use quorate_runtime::cluster::buckets::Catalogue;
use quorate_wire::{LostRange, MaintenanceRequest};

use super::{CheckResult, Violation, bulk_loads, convergence::RECOVERY_MAX, fencing_tokens};
use crate::world::World;

const GUARANTEE: &str = "gaps (P1, P8)";
const SECOND: u64 = 1_000_000_000;

/// A record that a node has lost with a block, and whose gap is still open.
#[derive(Clone, Debug)]
pub(super) struct LostRecord {
    pub(super) key: RecordKey,
    /// The values that other nodes held at that time, as (node, version).
    pub(super) copies: Vec<(usize, Dot)>,
}

/// The losses in expendable buckets.
#[derive(Debug, Default)]
pub(crate) struct UnrecoverableLosses {
    /// The keys, present or absent, that all replicas have lost at the same moment.
    pub(crate) keys: BTreeSet<RecordKey>,
    /// The ranges for which the operator has sent `accept-loss`. The request may arrive at any later time.
    accepted: BTreeSet<LostTokenRange>,
}

/// Finds the replicas of any record under one configuration.
pub(crate) struct ReplicaLocator {
    config: Arc<ClusterConfig>,
    catalogue: Catalogue,
    read_ring: Ring,
    other_ring: Option<Ring>,
}

impl ReplicaLocator {
    pub(crate) fn new(config: &Arc<ClusterConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            catalogue: Catalogue::from_config(config, config.ring.configured_replicas_max())
                .expect("nodes adopt only valid catalogues"),
            read_ring: config.ring_for_reads(),
            other_ring: config.write_only_ring(),
        }
    }

    pub(crate) fn bucket_id(&self, name: &str) -> Option<BucketId> {
        Some(self.catalogue.find(name).ok()?.id)
    }

    /// Returns whether the bucket acknowledges a write only with at least two copies.
    pub(crate) fn writes_two_copies(&self, bucket: BucketId) -> bool {
        let name = self.catalogue.name(bucket);
        name.filter(|name| !fencing_tokens::BUCKETS.contains(name))
            .and_then(|name| self.catalogue.find(name).ok())
            .is_some_and(|bucket| bucket.info.w > 1)
    }

    /// Returns whether the id belongs to any generation of the bulk-loaded bucket.
    pub(crate) fn is_bulk_loaded(&self, bucket: BucketId) -> bool {
        self.catalogue.name(bucket).is_some_and(|name| name.starts_with(bulk_loads::BUCKET))
    }

    pub(crate) fn is_strong(&self, bucket: BucketId) -> bool {
        self.catalogue.find_strong_bucket(bucket).is_some()
    }

    pub(crate) fn affects_strong_bucket(&self, gap: LostTokenRange) -> bool {
        self.catalogue.ids().any(|id| self.is_strong(id) && gap.affects_bucket(id))
    }

    /// Returns whether faults may destroy all copies of the bucket's records.
    pub(crate) fn is_expendable(&self, bucket: BucketId) -> bool {
        self.catalogue.name(bucket).is_some_and(|name| fencing_tokens::BUCKETS.contains(&name))
    }

    /// Returns the replicas that serve reads.
    pub(crate) fn serving(&self, world: &World, key: &RecordKey) -> Vec<usize> {
        self.in_ring(world, &self.read_ring, key)
    }

    /// Returns the owners in the old and the new ring. A node in both is listed twice.
    pub(crate) fn in_any_ring(&self, world: &World, key: &RecordKey) -> Vec<usize> {
        let rings = self.other_ring.iter().chain([&self.read_ring]);
        rings.flat_map(|it| self.in_ring(world, it, key)).collect()
    }

    /// Returns whether a node serves a key, and will still do so after the current ring change.
    fn stays_owner(&self, world: &World, node: usize, key: &RecordKey) -> bool {
        let mut rings = [&self.read_ring, &self.config.ring].into_iter();
        rings.all(|ring| self.in_ring(world, ring, key).contains(&node))
    }

    fn in_ring(&self, world: &World, ring: &Ring, key: &RecordKey) -> Vec<usize> {
        let placement = self.catalogue.placement(key.bucket).into_iter();
        let owners = placement.flat_map(|it| ring.owners(Token::new(key.token), it));
        owners.filter_map(|id| world.node_index(id)).collect()
    }
}

/// Returns whether a key lies within a gap.
pub(crate) fn contains(gap: LostTokenRange, key: &RecordKey) -> bool {
    gap.overlaps(key.token, key.token) && gap.affects_bucket(key.bucket)
}

/// Returns whether a key can lie within both gaps.
pub(crate) fn overlap(one: LostTokenRange, other: LostTokenRange) -> bool {
    one.overlaps(other.first, other.last) && other.bucket.is_none_or(|id| one.affects_bucket(id))
}

impl World {
    /// Returns the keys of all records on a node's disk, including corrupt records.
    pub(crate) fn record_keys_on(&self, node: usize) -> Vec<RecordKey> {
        let keys = self.processes[node].disk.keys(Table::Objects);
        keys.iter().filter_map(RecordKey::parse_store_key).collect()
    }

    /// Returns a record of any bucket from a node's disk, if it exists and is readable.
    pub(crate) fn copy_on(&self, node: usize, key: &RecordKey) -> Option<Record> {
        let disk = &self.processes[node].disk;
        format::decode(key, &disk.synced(Table::Objects, &key.store_key())?).ok()
    }

    pub(crate) fn is_in_gap(&self, node: usize, key: &RecordKey) -> bool {
        let gaps = self.processes[node].disk.gaps();
        gaps.into_iter().any(|gap| contains(gap, key))
    }

    /// Returns the versions of a node's record that have a value. Tombstones may be purged at any time.
    fn values_on(&self, node: usize, key: &RecordKey) -> Vec<Dot> {
        self.copy_on(node, key).map_or_else(Vec::new, |record| {
            let siblings = record.version_set.siblings();
            let values = siblings.filter(|(_, sibling)| sibling.value.is_some());
            values.map(|(dot, _)| dot).collect()
        })
    }

    /// Records the other replicas' values of a record that `node` has just lost. The refill must fetch them.
    pub(super) fn expect_refill(&mut self, node: usize, key: RecordKey) {
        let mut copies = Vec::new();
        for other in ReplicaLocator::new(self.rings.newest()).serving(self, &key) {
            let values = self.values_on(other, &key);
            copies.extend(values.into_iter().map(|dot| (other, dot)));
        }
        self.corruptions[node].lost_records.push(LostRecord { key, copies });
    }

    /// Checks the lost records whose gaps a node's latest commit has closed.
    pub(crate) fn check_closed_gaps(&mut self, node: usize) {
        if self.corruptions[node].lost_records.is_empty() {
            return;
        }
        let gaps = self.processes[node].disk.gaps();
        let (open, closed): (Vec<_>, Vec<_>) = mem::take(&mut self.corruptions[node].lost_records)
            .into_iter()
            .partition(|lost| gaps.iter().any(|gap| contains(*gap, &lost.key)));
        self.corruptions[node].lost_records = open;
        for lost in closed {
            self.record_check(self.check_refilled(node, &lost));
        }
    }

    fn check_refilled(&self, node: usize, LostRecord { key, copies }: &LostRecord) -> CheckResult {
        let Some(machine) = &self.processes[node].machine else {
            return Ok(());
        };
        let replicas = ReplicaLocator::new(machine.state_view().config());
        if !replicas.stays_owner(self, node, key) {
            return Ok(());
        }
        let record = self.copy_on(node, key);
        // Only for plain keys does a later state always cover the dots of an earlier one.
        let has = |dot: Dot| {
            record.as_ref().is_some_and(|record| {
                key.bucket != self.layout.bucket || record.version_set.version_vector().covers(dot)
            })
        };
        let missing = copies.iter().find(|(other, dot)| {
            !has(*dot)
                && replicas.stays_owner(self, *other, key)
                && self.values_on(*other, key).contains(dot)
        });
        missing.map_or(Ok(()), |(other, dot)| {
            let [name, other] = [node, *other].map(|it| &self.processes[it].name);
            let detail = format!("{name} closed a gap without {dot:?} of {key}, which {other} has");
            Err(Violation::new(GUARANTEE, self.now, detail))
        })
    }

    /// Checks that every current replica of each irrecoverable key has a gap for it.
    pub(super) fn check_uncovered_gaps(&self) -> CheckResult {
        let UnrecoverableLosses { keys, accepted } = &self.tokens.losses;
        for key in keys.iter().filter(|key| !accepted.iter().any(|gap| contains(*gap, key))) {
            let serving = ReplicaLocator::new(self.rings.newest()).serving(self, key);
            if let Some(node) = serving.iter().find(|node| !self.is_in_gap(**node, key)) {
                let name = &self.processes[*node].name;
                let detail =
                    format!("{name} has no gap for {key:?}, whose loss nobody has accepted");
                return Err(Violation::new(GUARANTEE, self.now, detail));
            }
        }
        Ok(())
    }

    /// Sends `accept-loss` for the gaps of expendable buckets. All other gaps must close by themselves.
    pub(crate) fn accept_losses(&mut self) {
        self.record_check(self.check_uncovered_gaps());
        let replicas = ReplicaLocator::new(self.rings.newest());
        for target in 0..self.processes.len() {
            let mut ranges = Vec::new();
            for gap @ LostTokenRange { first, last, bucket } in self.processes[target].disk.gaps() {
                if let Some(id) = bucket.filter(|id| replicas.is_expendable(*id)) {
                    self.tokens.losses.accepted.insert(gap);
                    let bucket = replicas.catalogue.name(id).unwrap_or_default().to_owned();
                    ranges.push(LostRange { bucket, bucket_id: id.0, first, last });
                }
            }
            if !ranges.is_empty() {
                let node = self.processes[target].name.clone();
                self.send_admin_to(
                    target,
                    MaintenanceRequest::AcceptLoss { node, ranges }.with_timeout(1_000),
                );
            }
        }
    }

    /// Waits until all gaps have closed, while the operator accepts losses. Call it after faults and ring
    /// changes have ended.
    pub(crate) fn wait_for_refills(&mut self, accept_losses: fn(&mut Self)) -> CheckResult {
        let limit = self.now + RECOVERY_MAX;
        while self.violation.is_none() {
            let Some(process) = self.survivors().find(|it| !it.disk.gaps().is_empty()) else {
                break;
            };
            if limit < self.now {
                let detail = format!("{} still has {:?}", process.name, process.disk.gaps());
                return Err(Violation::new(GUARANTEE, self.now, detail));
            }
            accept_losses(self);
            self.run_until(self.now + SECOND);
        }
        Ok(())
    }
}
