//! Persists the Merkle leaf hashes, so that a restart does not have to read every record.
//!
//! The invariant is that after every batch, each stored hash is either correct or marked *unknown*. A
//! record write normally includes its leaf's new hash in the same batch. It stores *unknown* instead if
//! the hash is already uncertain, or if another write to the leaf is in flight and could still be
//! rejected. The real hash is saved soon after those writes finish. If the process crashes first, the
//! next one rescans the unknown leaves.
//!
//! A stored marker, the *seal*, certifies that the invariant holds. Each process renews the seal, and
//! trusts only one written by itself or its immediate predecessor. Without a valid seal, for example
//! after records were quarantined, a restart scans all records.
//!
//! Leaves whose hashes in memory differ from those on disk are tracked as *outdated*. This is true during
//! the initial scan too, so the scan saves only the hashes that it changes.
//!
//! Changing the tree depth renumbers the leaves, which invalidates the seal and restarts the initial
//! scan. That scan overwrites the old hashes, and hashes beyond the new last leaf are deleted.

use std::time::Duration;

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{
        ScanBounds, ScanResult, Table, Write,
        lost_range::RecordLossEvent,
        merkle_format::{self, TreeRow},
        merkle_trie::{LeafRange, MerkleDepth},
    },
};
use quorate_ring::{NodeUuid, Placement};
use quorate_runtime::{
    cluster::buckets::Catalogue,
    context::Cx,
    derived_tables::{
        BLOCKED_MAINTENANCE_BACKOFF, DerivedTable, MaintenanceTrigger, NextMaintenanceStep,
    },
    message::BucketId,
    replica::{CompletedRecordWrite, PendingRecordWrite, Replica},
};

use super::{
    MerkleForest, bucket_stays_in_trie,
    persistence_state::{BATCH_LEAVES, LeafHashWriteInFlight},
};
use crate::anti_entropy::merkle::leaf_set::LeafSet;

const PAGE_BYTES: usize = 256 << 10;
/// Interval for storing the hashes that could not be written in the same batch as their record.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

impl DerivedTable for MerkleForest {
    fn configure(&mut self, cx: &Cx<'_>) {
        self.rebuild_if_depth_changed(cx.cluster.merkle_tree_depth(), cx.replica);
        let buckets = self.placements.len();
        self.on_catalogue_changed(&cx.cluster.catalogue);
        if self.placements.len() < buckets {
            // In-flight writes update the old placement's hash on disk, but the new placement's in memory.
            for token in cx.replica.tokens_being_written() {
                self.persisted.outdated.insert(self.depth.leaf_of_token(token));
            }
        }
    }

    /// Adds the leaf's new hash to the batch, or marks the hash as unknown. Writes one row per leaf.
    fn stage_rows(&mut self, cx: &Cx<'_>, write: PendingRecordWrite<'_>, batch: &mut Vec<Write>) {
        if self.persisted.is_seal_invalid {
            batch.push(merkle_format::invalidate_trees());
        }
        let leaf = self.depth.leaf_of_token(write.key.token);
        let change = self.leaf_hash_delta_if_known(write, &cx.cluster.catalogue);
        self.persisted.staged_deltas.push(change);
        if !write.is_last_in_leaf {
            return;
        }
        let is_certain = self.persisted.staged_deltas.iter().all(Option::is_some);
        if !is_certain {
            self.persisted.outdated.insert(leaf);
            if self.is_loading_stored_hashes() {
                self.unhashed_leaves.insert(leaf);
            }
        }
        let changes = &self.persisted.staged_deltas;
        let hashes = is_certain.then(|| {
            self.tries.iter().map(|(&placement, trie)| {
                let of_trie = changes.iter().flatten().filter(|(changed, _)| *changed == placement);
                let hash = of_trie
                    .fold(trie.leaf_hash(leaf), |hash, (_, change)| hash.wrapping_add(*change));
                (placement, hash)
            })
        });
        batch.push(merkle_format::put_leaf_hashes(leaf, hashes));
        self.persisted.staged_deltas.clear();
    }

    fn on_write_finished(&mut self, cx: &Cx<'_>, change: Option<&CompletedRecordWrite>) {
        if let Some(change) = change {
            self.on_record_changed(change, &cx.cluster.catalogue);
        }
    }

    fn invalidate(&mut self, cx: &Cx<'_>, loss: RecordLossEvent) {
        let cluster = cx.cluster;
        match loss {
            RecordLossEvent::Gap(gap) if self.is_loading_stored_hashes() => {
                self.persisted.lost_ranges.push((gap.first, gap.last));
            }
            RecordLossEvent::Gap(gap) => self.rescan_lost_range(gap.first, gap.last),
            RecordLossEvent::Quarantine => {
                *self = Self::new(
                    &cluster.context_key,
                    cluster.me,
                    cluster.gossip.own_process_identity(),
                    self.depth,
                );
            }
        }
    }

    fn invalidate_on_disk(&self, loss: RecordLossEvent) -> Option<Write> {
        match loss {
            // Each refetched record has marked its leaf as unknown, and the scrub corrects the others. If the
            // lost block had hashes, the store itself has deleted the seal.
            RecordLossEvent::Gap(_) => None,
            RecordLossEvent::Quarantine => Some(merkle_format::invalidate_trees()),
        }
    }

    /// Restores the stored hashes at startup, and afterwards saves the outdated ones.
    fn maintain(
        &mut self,
        cx: &mut Cx<'_>,
        trigger: MaintenanceTrigger<'_>,
        busy: Duration,
    ) -> NextMaintenanceStep {
        match trigger {
            MaintenanceTrigger::Due => match self.persisted.restore_from.clone() {
                Some(from) => NextMaintenanceStep::Scan(
                    Table::Trees,
                    ScanBounds::new(
                        from,
                        Bytes::from_static(merkle_format::COLLECTION_SECTION_PREFIX),
                        BATCH_LEAVES,
                        PAGE_BYTES,
                    ),
                ),
                None => NextMaintenanceStep::Write(self.build_leaf_hash_writes(cx.replica)),
            },
            MaintenanceTrigger::Scanned { page, more } => {
                self.restore_hash_page(page, more, &cx.cluster.catalogue);
                // A bucket may have been dropped since the first page, which lists the buckets, was read.
                self.on_catalogue_changed(&cx.cluster.catalogue);
                // Restoring gets half of the time even on a busy node, because comparisons wait for it.
                NextMaintenanceStep::Wait(busy)
            }
            MaintenanceTrigger::Written => NextMaintenanceStep::Wait(self.on_hashes_saved()),
            MaintenanceTrigger::Rejected => {
                for leaf in self.persisted.pending_save.take().unwrap_or_default().leaves {
                    self.persisted.outdated.insert(leaf);
                }
                NextMaintenanceStep::Wait(BLOCKED_MAINTENANCE_BACKOFF)
            }
        }
    }
}

impl MerkleForest {
    /// Begins to build the tries again if the depth has changed.
    fn rebuild_if_depth_changed(&mut self, depth: MerkleDepth, replica: &Replica) {
        if self.depth == depth {
            return;
        }
        // In-flight writes update their old leaves on disk, but their new leaves in memory.
        for token in replica.tokens_being_written() {
            self.persisted.outdated.insert(self.depth.leaf_of_token(token));
            self.persisted.outdated.insert(depth.leaf_of_token(token));
        }
        self.persisted.distrust_stored_hashes();
        self.depth = depth;
        self.unknown_buckets = None;
        self.unhashed_leaves = LeafSet::default();
        self.suspect_leaves = LeafSet::default();
        self.wrong_leaves = LeafSet::default();
        self.built_until = 0;
        self.audit_cursor = 0;
        self.scan = None;
    }

    /// Schedules a rescan of the non-empty leaves in this token range. Most leaves of a deep tree are empty,
    /// and so cannot have lost records.
    fn rescan_lost_range(&mut self, first: u64, last: u64) {
        let span = LeafRange {
            first: self.depth.leaf_of_token(first),
            end: self.depth.leaf_of_token(last.max(first)) + 1,
        };
        let used = self.tries.values().flat_map(|trie| trie.nonzero_leaves(span));
        let leaves: Vec<u32> = used.map(|(leaf, _)| leaf).collect();
        for leaf in leaves {
            self.mark_for_rescan(leaf);
        }
    }

    /// Takes a batch of leaves left over from an earlier, deeper tree. They must be deleted on disk.
    fn take_leaves_of_old_depth(&mut self) -> Vec<u32> {
        let surplus =
            LeafRange { first: self.depth.leaf_count(), end: MerkleDepth::MAX.leaf_count() };
        let outdated = &mut self.persisted.outdated;
        let outdated_leaves =
            std::iter::successors(outdated.first_at_or_after(surplus.first), |leaf| {
                outdated.first_at_or_after(leaf + 1)
            });
        let used = self.tries.values().flat_map(|trie| trie.nonzero_leaves(surplus));
        let leaves: Vec<u32> =
            outdated_leaves.chain(used.map(|(leaf, _)| leaf)).take(BATCH_LEAVES / 2).collect();
        for leaf in &leaves {
            outdated.remove(*leaf);
            for (_, trie) in &mut self.tries {
                trie.set_leaf_hash(*leaf, 0);
            }
        }
        leaves
    }

    /// Returns true until the stored leaf hashes have been read. Writes continue meanwhile.
    pub(super) const fn is_loading_stored_hashes(&self) -> bool {
        self.persisted.restore_from.is_some()
    }

    /// Inserts a page of stored leaf hashes into the tries.
    pub(crate) fn restore_hash_page(
        &mut self,
        items: ScanResult<'_>,
        more: bool,
        catalogue: &Catalogue,
    ) {
        for (key, value) in items.iter().flatten() {
            match merkle_format::parse_tree_row(key, value) {
                Some(TreeRow::Seal(check, buckets)) if self.is_stored_tree_trusted(check) => {
                    let replicas = buckets.into_iter().map(|(id, placement)| {
                        let id = BucketId(id);
                        bucket_stays_in_trie(catalogue, id, placement).then_some((id, placement))
                    });
                    // A changed placement invalidates the seal: the bucket's records are in the wrong trie.
                    self.persisted.sealed_buckets = replicas.collect();
                    self.persisted.is_seal_invalid = self.persisted.sealed_buckets.is_none();
                }
                Some(TreeRow::Leaf(leaf, hashes)) if leaf < MerkleDepth::MAX.leaf_count() => {
                    if hashes.is_empty() {
                        self.unhashed_leaves.insert(leaf);
                        self.persisted.outdated.insert(leaf);
                    }
                    for (placement, hash) in hashes {
                        self.tries.entry(placement).or_default().set_leaf_hash(leaf, hash);
                    }
                }
                Some(TreeRow::Seal(..) | TreeRow::Leaf(..)) | None => {}
            }
        }
        let last = items.as_ref().map(|items| items.last());
        if let Ok(Some((last, _))) = last
            && more
        {
            self.persisted.restore_from = Some(store_key_successor(last));
            return;
        }
        if last.is_err() {
            self.persisted.has_unreadable = true;
            self.persisted.distrust_stored_hashes();
        }
        for (first, last) in std::mem::take(&mut self.persisted.lost_ranges) {
            self.rescan_lost_range(first, last);
        }
        self.unhashed_leaves.remove_span(LeafRange {
            first: self.depth.leaf_count(),
            end: MerkleDepth::MAX.leaf_count(),
        });
        self.persisted.restore_from = None;
        let Some(sealed) = &self.persisted.sealed_buckets else {
            self.unhashed_leaves = LeafSet::default();
            return;
        };
        self.placements.clone_from(sealed);
        self.built_until = self.depth.leaf_count();
        // Until a leaf without a stored hash is rescanned, give it a hash that no peer can have, so
        // that it never compares as equal.
        let mut next = self.unhashed_leaves.first_at_or_after(0);
        while let Some(leaf) = next {
            let hash = self.hasher.hash_unreadable_leaf(leaf);
            for placement in catalogue.distinct_placements() {
                self.tries.entry(placement).or_default().set_leaf_hash(leaf, hash);
            }
            next = self.unhashed_leaves.first_at_or_after(leaf + 1);
        }
    }

    /// Returns the first process that might trust the stored seal: this one or, if it is invalid, the next.
    pub(crate) fn first_process_trusting_seal(&self) -> (NodeUuid, u64) {
        let (uuid, boot) = self.process_id;
        (uuid, boot + u64::from(self.persisted.is_seal_invalid))
    }

    /// Returns true if this process or its predecessor wrote the seal, the marker that stored hashes
    /// are valid.
    fn is_stored_tree_trusted(&mut self, check: u64) -> bool {
        let (uuid, boot) = self.process_id;
        let processes = [(uuid, boot), (uuid, boot.saturating_sub(1))];
        !self.persisted.is_seal_invalid
            && processes.into_iter().any(|process_id| {
                self.hasher.stored_tree_check_value(process_id, self.depth) == check
            })
    }

    /// Returns how a write changes the hash of its leaf, and in which trie. `None` if the resulting
    /// hash is uncertain.
    fn leaf_hash_delta_if_known(
        &mut self,
        write: PendingRecordWrite<'_>,
        catalogue: &Catalogue,
    ) -> Option<(Placement, u64)> {
        let leaf = self.depth.leaf_of_token(write.key.token);
        // The leaf's new hash is certain only if no other batch is writing to the leaf. Earlier
        // writes to this record do not matter, because each write replaces the whole record.
        let certain = write.is_alone_in_leaf
            && self.is_leaf_up_to_date(leaf)
            && self.persisted.may_persist_leaf_hash(write.key.bucket);
        let durable = write.durable();
        if !certain || durable.is_unreadable() {
            return None;
        }
        let placement = self.tree_placement_for_bucket(write.key.bucket, leaf, catalogue)?;
        self.tries.entry(placement).or_default();
        let new = self.hasher.hash_record(write.key, write.new);
        let old = self.hasher.hash_prior_state(write.key, &durable);
        Some((placement, new.wrapping_sub(old)))
    }

    /// True if a leaf's hashes in memory include all completed writes.
    fn is_leaf_up_to_date(&self, leaf: u32) -> bool {
        let unknown_buckets = self.unknown_buckets.as_ref();
        leaf < self.built_until
            && !self.unhashed_leaves.contains(leaf)
            && !self.suspect_leaves.contains(leaf)
            && !unknown_buckets.is_some_and(|(_, leaves)| leaves.contains(leaf))
    }

    /// Returns the store writes for outdated leaf hashes and, if due, for the seal that marks them
    /// valid.
    fn build_leaf_hash_writes(&mut self, replica: &Replica) -> Vec<Write> {
        assert!(self.persisted.pending_save.is_none(), "one batch of hashes is written at a time");
        if self.persisted.is_seal_invalid {
            self.persisted.pending_save = Some(LeafHashWriteInFlight {
                deletes_seal: true,
                ..LeafHashWriteInFlight::default()
            });
            return vec![merkle_format::invalidate_trees()];
        }
        let sealed = self.persisted.sealed_buckets.as_ref();
        // Without a valid seal, a new one must wait until every leaf on disk is correct or marked unknown.
        let has_valid_seal = sealed.is_some();
        let is_due = sealed != Some(&self.placements) || !self.persisted.is_seal_renewed;
        let mut writes_seal =
            is_due && (has_valid_seal || self.is_built() && !self.has_leaves_to_scan());
        writes_seal &= !self.persisted.has_unreadable;
        let mut leaves = self.take_leaves_of_old_depth();
        let delete = |leaf: &u32| merkle_format::put_leaf_hashes(*leaf, Some(std::iter::empty()));
        let mut writes: Vec<Write> = leaves.iter().map(delete).collect();
        let mut next = self.persisted.outdated.first_at_or_after(0);
        while let Some(leaf) = next.filter(|leaf| *leaf < self.built_until) {
            if writes.len() >= BATCH_LEAVES {
                writes_seal &= has_valid_seal;
                break;
            }
            if self.is_leaf_up_to_date(leaf) && !replica.has_write_in_merkle_leaf(leaf) {
                let hashes =
                    self.tries.iter().map(|(placement, trie)| (*placement, trie.leaf_hash(leaf)));
                writes.push(merkle_format::put_leaf_hashes(leaf, Some(hashes)));
                leaves.push(leaf);
            } else if writes_seal && !has_valid_seal {
                let unknown: Option<std::iter::Empty<_>> = None;
                writes.push(merkle_format::put_leaf_hashes(leaf, unknown));
            }
            next = self.persisted.outdated.first_at_or_after(leaf + 1);
        }
        if writes_seal {
            let check = self.hasher.stored_tree_check_value(self.process_id, self.depth);
            writes.push(merkle_format::mark_trees_valid(
                check,
                self.placements.iter().map(|(id, placement)| (id.0, *placement)),
            ));
        }
        for leaf in &leaves {
            self.persisted.outdated.remove(*leaf);
        }
        let seal = writes_seal.then(|| self.placements.clone());
        self.persisted.pending_save =
            Some(LeafHashWriteInFlight { leaves, deletes_seal: false, seal });
        writes
    }

    /// Handles the completion of the batch from [`build_leaf_hash_writes`](Self::build_leaf_hash_writes).
    /// Returns the pause before the next one.
    fn on_hashes_saved(&mut self) -> Duration {
        let LeafHashWriteInFlight { leaves, deletes_seal, seal } =
            self.persisted.pending_save.take().unwrap_or_default();
        self.persisted.is_seal_invalid &= !deletes_seal;
        if seal.is_some() {
            self.persisted.is_seal_renewed = true;
            self.persisted.sealed_buckets = seal;
        }
        if let Some(sealed) = &self.persisted.sealed_buckets {
            self.persisted
                .unsealed_buckets
                .retain(|id| self.placements.contains_key(id) && !sealed.contains_key(id));
        }
        if leaves.len() < BATCH_LEAVES { SAVE_INTERVAL } else { SAVE_INTERVAL / 4 }
    }
}
