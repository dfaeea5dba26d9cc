//! Persists the Merkle leaf hashes (sums), so that a restart does not have to read every record.
//!
//! The invariant is that after every batch, each stored sum is either correct or marked *unknown*. A
//! record write normally includes its leaf's new sum in the same batch. It stores *unknown* instead if
//! the sum is already uncertain, or if another write to the leaf is in flight and could still be
//! rejected. The real sum is saved soon after those writes finish. If the process crashes first, the
//! next one rescans the unknown leaves.
//!
//! A stored marker, the *seal*, certifies that the invariant holds. Each process renews the seal, and
//! trusts only one written by itself or its immediate predecessor. Without a valid seal, for example
//! after records were quarantined, a restart scans all records.
//!
//! Leaves whose sums in memory differ from those on disk are tracked as *outdated*. This is true during
//! the initial scan too, so the scan saves only the sums that it changes.
//!
//! Changing the tree depth renumbers the leaves, which invalidates the seal and restarts the initial
//! scan. That scan overwrites the old sums, and sums beyond the new last leaf are deleted.

use std::time::Duration;

use bytes::Bytes;
use quorate_ring::{NodeUuid, Placement};

use super::{
    Forest,
    saved::{BATCH_LEAVES, Saving},
    stays_in_trie,
};
use crate::{
    cluster::buckets::Catalogue,
    maintain::anti_entropy::merkle::leaf_set::LeafSet,
    message::BucketId,
    model::key::successor,
    replica::{Held, RecordChange, RecordWrite, Replica},
    runtime::{
        context::Cx,
        derived::{BACKOFF, Derived, Maintenance, Trigger},
    },
    storage::{
        Bounds, ScanResult, Table, Write,
        gap::Loss,
        trees::{self, TreeItem},
        trie::{Depth, Span},
    },
};

const PAGE_BYTES: usize = 256 << 10;
/// Interval for storing the sums that could not be written in the same batch as their record.
const SAVE_PAUSE: Duration = Duration::from_secs(1);

impl Derived for Forest {
    fn configure(&mut self, cx: &Cx<'_>) {
        self.set_depth(cx.cluster.tree_depth(), cx.replica);
        let buckets = self.placements.len();
        self.on_catalogue_changed(&cx.cluster.catalogue);
        if self.placements.len() < buckets {
            // These writes will change the sum of the old placement on disk, and of the new one in memory.
            for token in cx.replica.tokens_being_written() {
                self.saved.outdated.insert(self.depth.leaf_of(token));
            }
        }
    }

    /// Stores the new sum of the record's leaf, or marks the leaf as unknown: once for each batch.
    fn stage(&mut self, cx: &Cx<'_>, write: RecordWrite<'_>, batch: &mut Vec<Write>) {
        if self.saved.is_seal_void {
            batch.push(trees::invalidate_trees());
        }
        let leaf = self.depth.leaf_of(write.key.token);
        let change = self.exact_hash_delta(write, &cx.cluster.catalogue);
        self.saved.staged.push(change);
        if !write.is_last_in_leaf {
            return;
        }
        let changes = std::mem::take(&mut self.saved.staged);
        let is_certain = changes.iter().all(Option::is_some);
        if !is_certain {
            self.saved.outdated.insert(leaf);
            if self.is_loading() {
                self.unread.insert(leaf);
            }
        }
        let sums = is_certain.then(|| {
            self.tries.iter().map(|(&placement, trie)| {
                let of_trie = changes
                    .iter()
                    .flatten()
                    .filter(|(changed, _)| *changed == placement);
                let sum = of_trie.fold(trie.leaf(leaf), |sum, (_, change)| {
                    sum.wrapping_add(*change)
                });
                (placement, sum)
            })
        });
        batch.push(trees::put_leaf(leaf, sums));
    }

    fn finished(&mut self, cx: &Cx<'_>, change: Option<&RecordChange>) {
        if let Some(change) = change {
            self.on_record_changed(change, &cx.cluster.catalogue);
        }
    }

    fn invalidate(&mut self, cx: &Cx<'_>, loss: Loss) {
        let cluster = cx.cluster;
        match loss {
            Loss::Gap(gap) if self.is_loading() => self.saved.lost.push((gap.first, gap.last)),
            Loss::Gap(gap) => self.rescan_lost(gap.first, gap.last),
            Loss::Quarantine => {
                *self = Self::new(
                    &cluster.context_key,
                    cluster.me,
                    cluster.gossip.life(),
                    self.depth,
                );
            }
        }
    }

    fn invalidate_on_disk(&self, loss: Loss) -> Option<Write> {
        match loss {
            // Each refetched record has marked its leaf as unknown, and the scrub corrects the others. If the
            // lost block had sums, the store itself has deleted the seal.
            Loss::Gap(_) => None,
            Loss::Quarantine => Some(trees::invalidate_trees()),
        }
    }

    /// Loads the stored sums, and from then on saves the outdated ones.
    fn maintain(&mut self, cx: &mut Cx<'_>, trigger: Trigger<'_>, busy: Duration) -> Maintenance {
        match trigger {
            Trigger::Due => match self.saved.load.clone() {
                Some(from) => Maintenance::Scan(
                    Table::Trees,
                    Bounds::new(
                        from,
                        Bytes::from_static(trees::SECTIONS_START),
                        BATCH_LEAVES,
                        PAGE_BYTES,
                    ),
                ),
                None => Maintenance::Write(self.save_outdated_hashes(cx.replica)),
            },
            Trigger::Scanned { page, more } => {
                self.load_hash_page(page, more, &cx.cluster.catalogue);
                // A bucket may have been dropped since the page with the seal.
                self.on_catalogue_changed(&cx.cluster.catalogue);
                // Loading gets half of the time however busy the node is: until it ends, no peer can compare.
                Maintenance::Wait(busy)
            }
            Trigger::Written => Maintenance::Wait(self.on_hashes_saved()),
            Trigger::Refused => {
                for leaf in self.saved.saving.take().unwrap_or_default().leaves {
                    self.saved.outdated.insert(leaf);
                }
                Maintenance::Wait(BACKOFF)
            }
        }
    }
}

impl Forest {
    /// Begins to build the tries again if the depth has changed.
    fn set_depth(&mut self, depth: Depth, replica: &Replica) {
        if self.depth == depth {
            return;
        }
        // These writes will change their old leaves on disk, and their new ones in memory.
        for token in replica.tokens_being_written() {
            self.saved.outdated.insert(self.depth.leaf_of(token));
            self.saved.outdated.insert(depth.leaf_of(token));
        }
        self.saved.void_seal();
        self.depth = depth;
        self.unknown_buckets = None;
        self.unread = LeafSet::default();
        self.doubts = LeafSet::default();
        self.frontier = 0;
        self.cursor = 0;
        self.scan = None;
    }

    /// Marks the leaves with these tokens to be scanned again. Most leaves of a deep tree have no records,
    /// and so have lost none.
    fn rescan_lost(&mut self, first: u64, last: u64) {
        let span = Span {
            first: self.depth.leaf_of(first),
            end: self.depth.leaf_of(last.max(first)) + 1,
        };
        let used = self.tries.values().flat_map(|trie| trie.used(span));
        let leaves: Vec<u32> = used.map(|(leaf, _)| leaf).collect();
        for leaf in leaves {
            self.mark_for_rescan(leaf);
        }
    }

    /// Takes a batch of the leaves that only an earlier, deeper tree has had. They must be deleted on disk.
    fn take_surplus_leaves(&mut self) -> Vec<u32> {
        let surplus = Span {
            first: self.depth.leaves(),
            end: Depth::MAX.leaves(),
        };
        let outdated = &mut self.saved.outdated;
        let marked = std::iter::successors(outdated.first_at_or_after(surplus.first), |leaf| {
            outdated.first_at_or_after(leaf + 1)
        });
        let used = self.tries.values().flat_map(|trie| trie.used(surplus));
        let leaves: Vec<u32> = marked
            .chain(used.map(|(leaf, _)| leaf))
            .take(BATCH_LEAVES / 2)
            .collect();
        for leaf in &leaves {
            outdated.remove(*leaf);
            for (_, trie) in &mut self.tries {
                trie.set(*leaf, 0);
            }
        }
        leaves
    }

    /// Returns true until the stored leaf hashes are loaded. Writes continue meanwhile.
    pub(super) const fn is_loading(&self) -> bool {
        self.saved.load.is_some()
    }

    /// Loads a page of stored leaf hashes into the tries.
    pub(crate) fn load_hash_page(
        &mut self,
        items: ScanResult<'_>,
        more: bool,
        catalogue: &Catalogue,
    ) {
        for (key, value) in items.iter().flatten() {
            match trees::parse(key, value) {
                Some(TreeItem::Seal(check, buckets)) if self.is_seal_current(check) => {
                    let replicas = buckets.into_iter().map(|(id, placement)| {
                        let id = BucketId(id);
                        stays_in_trie(catalogue, id, placement).then_some((id, placement))
                    });
                    // A bucket with another placement voids the seal: its records are in the wrong sums.
                    self.saved.sealed = replicas.collect();
                    self.saved.is_seal_void = self.saved.sealed.is_none();
                }
                Some(TreeItem::Leaf(leaf, sums)) if leaf < Depth::MAX.leaves() => {
                    if sums.is_empty() {
                        self.unread.insert(leaf);
                        self.saved.outdated.insert(leaf);
                    }
                    for (placement, sum) in sums {
                        self.tries.entry(placement).or_default().set(leaf, sum);
                    }
                }
                Some(TreeItem::Seal(..) | TreeItem::Leaf(..)) | None => {}
            }
        }
        let last = items.as_ref().map(|items| items.last());
        if let Ok(Some((last, _))) = last
            && more
        {
            self.saved.load = Some(successor(last));
            return;
        }
        if last.is_err() {
            self.saved.has_unreadable = true;
            self.saved.void_seal();
        }
        for (first, last) in std::mem::take(&mut self.saved.lost) {
            self.rescan_lost(first, last);
        }
        self.unread.remove_span(Span {
            first: self.depth.leaves(),
            end: Depth::MAX.leaves(),
        });
        self.saved.load = None;
        let Some(sealed) = &self.saved.sealed else {
            self.unread = LeafSet::default();
            return;
        };
        self.placements.clone_from(sealed);
        self.frontier = self.depth.leaves();
        // Until a leaf without a stored hash is rescanned, give it a hash that no peer can have, so
        // that it never compares as equal.
        let mut next = self.unread.first_at_or_after(0);
        while let Some(leaf) = next {
            let sum = self.hasher.hash_unreadable_leaf(leaf);
            for placement in catalogue.placements() {
                self.tries.entry(placement).or_default().set(leaf, sum);
            }
            next = self.unread.first_at_or_after(leaf + 1);
        }
    }

    /// Returns the first process that might rely on the stored seal: this one, unless it has voided the seal.
    pub(crate) fn next_life_to_trust_seal(&self) -> (NodeUuid, u64) {
        let (uuid, boot) = self.life;
        (uuid, boot + u64::from(self.saved.is_seal_void))
    }

    /// Returns true if this process or its predecessor wrote the seal, the marker that stored hashes
    /// are valid.
    fn is_seal_current(&mut self, check: u64) -> bool {
        let (uuid, boot) = self.life;
        let lives = [(uuid, boot), (uuid, boot.saturating_sub(1))];
        !self.saved.is_seal_void
            && lives
                .into_iter()
                .any(|life| self.hasher.hash_boot_identity(life, self.depth) == check)
    }

    /// Returns how a write changes the hash of its leaf, and in which trie. `None` if the resulting
    /// hash is uncertain.
    fn exact_hash_delta(
        &mut self,
        write: RecordWrite<'_>,
        catalogue: &Catalogue,
    ) -> Option<(Placement, u64)> {
        let leaf = self.depth.leaf_of(write.key.token);
        // The leaf's new hash is certain only if this batch has all its records in flight. Earlier
        // writes to this record do not matter, because each write replaces the whole record.
        let certain = write.is_alone_in_leaf
            && self.is_leaf_up_to_date(leaf)
            && self.saved.may_include(write.key.bucket);
        if !certain || matches!(write.durable, Held::Unreadable) {
            return None;
        }
        let placement = self.resolve_placement(write.key.bucket, leaf, catalogue)?;
        self.tries.entry(placement).or_default();
        let new = self.hasher.hash_record(write.key, write.new);
        let old = self.hasher.hash_record(write.key, write.durable);
        Some((placement, new.wrapping_sub(old)))
    }

    /// True if a leaf's hashes in memory include all completed writes.
    fn is_leaf_up_to_date(&self, leaf: u32) -> bool {
        let unknown_buckets = self.unknown_buckets.as_ref();
        leaf < self.frontier
            && !self.unread.contains(leaf)
            && !self.doubts.contains(leaf)
            && !unknown_buckets.is_some_and(|(_, leaves)| leaves.contains(leaf))
    }

    /// Returns the store writes for outdated leaf hashes and, if due, for the seal that marks them
    /// valid.
    fn save_outdated_hashes(&mut self, replica: &Replica) -> Vec<Write> {
        assert!(
            self.saved.saving.is_none(),
            "one batch of sums is written at a time"
        );
        if self.saved.is_seal_void {
            self.saved.saving = Some(Saving {
                deletes_seal: true,
                ..Saving::default()
            });
            return vec![trees::invalidate_trees()];
        }
        let sealed = self.saved.sealed.as_ref();
        // Without a valid seal, a new one must wait until every leaf on disk is correct or marked unknown.
        let holds = sealed.is_some();
        let is_due = sealed != Some(&self.placements) || !self.saved.is_renewed;
        let mut seals = is_due && (holds || self.is_built() && !self.has_leaves_to_scan());
        seals &= !self.saved.has_unreadable;
        let mut leaves = self.take_surplus_leaves();
        let delete = |leaf: &u32| trees::put_leaf(*leaf, Some(std::iter::empty()));
        let mut writes: Vec<Write> = leaves.iter().map(delete).collect();
        let mut next = self.saved.outdated.first_at_or_after(0);
        while let Some(leaf) = next.filter(|leaf| *leaf < self.frontier) {
            if writes.len() >= BATCH_LEAVES {
                seals &= holds;
                break;
            }
            if self.is_leaf_up_to_date(leaf) && !replica.is_writing_leaf(leaf) {
                let sums = self
                    .tries
                    .iter()
                    .map(|(placement, trie)| (*placement, trie.leaf(leaf)));
                writes.push(trees::put_leaf(leaf, Some(sums)));
                leaves.push(leaf);
            } else if seals && !holds {
                let unknown: Option<std::iter::Empty<_>> = None;
                writes.push(trees::put_leaf(leaf, unknown));
            }
            next = self.saved.outdated.first_at_or_after(leaf + 1);
        }
        if seals {
            let check = self.hasher.hash_boot_identity(self.life, self.depth);
            writes.push(trees::mark_trees_valid(
                check,
                self.placements
                    .iter()
                    .map(|(id, placement)| (id.0, *placement)),
            ));
        }
        for leaf in &leaves {
            self.saved.outdated.remove(*leaf);
        }
        let seal = seals.then(|| self.placements.clone());
        self.saved.saving = Some(Saving {
            leaves,
            deletes_seal: false,
            seal,
        });
        writes
    }

    /// Handles the completion of the batch from [`save_outdated_hashes`](Self::save_outdated_hashes).
    /// Returns the pause before the next one.
    fn on_hashes_saved(&mut self) -> Duration {
        let Saving {
            leaves,
            deletes_seal,
            seal,
        } = self.saved.saving.take().unwrap_or_default();
        self.saved.is_seal_void &= !deletes_seal;
        if seal.is_some() {
            self.saved.is_renewed = true;
            self.saved.sealed = seal;
        }
        if let Some(sealed) = &self.saved.sealed {
            self.saved
                .unsealed
                .retain(|id| self.placements.contains_key(id) && !sealed.contains_key(id));
        }
        if leaves.len() < BATCH_LEAVES {
            SAVE_PAUSE
        } else {
            SAVE_PAUSE / 4
        }
    }
}

#[cfg(test)]
mod tests;
