//! Keeps the hashes (sums) of the Merkle leaves on disk, so that a restart does not have to read
//! the records.
//!
//! Every write of a record carries the new sum of its leaf in the same batch. If that sum is not
//! certain, it carries *unknown*: another record of the leaf is being written, which may still be
//! refused, or the leaf itself is in doubt. Such leaves are saved soon after the writes have ended.
//! If the process ends before that, the next one reads the records of these leaves again.
//!
//! So after every batch, each leaf on disk is either correct or marked unknown, whenever the
//! process crashes. A stored marker, the *seal*, states that this holds. Without a seal, for
//! example after a quarantine has moved records, a restart scans all records. Each process renews
//! the seal, and trusts only its own or its predecessor's.
//!
//! In memory, each leaf has the sums that are on disk, except the *outdated* leaves. That also holds
//! before the first scan is complete, so the scan saves only what it has changed.

use bytes::Bytes;
use quorate_ring::Placement;

use super::{
    Forest,
    saved::{BATCH_LEAVES, Saving},
};
use crate::{
    cluster::buckets::Catalogue,
    maintain::sync::merkle::leaf_set::LeafSet,
    message::BucketId,
    model::key::successor,
    replica::{Held, Replica},
    storage::{
        Bounds, Command, ScanResult, Table, Ticket, Write,
        trees::{self, TreeItem},
        trie::LEAVES,
    },
};

const PAGE_BYTES: usize = 256 << 10;

impl Forest {
    /// Returns true until the stored leaf hashes are loaded. Writes continue meanwhile.
    pub(crate) const fn is_loading(&self) -> bool {
        self.saved.load.is_some()
    }

    /// Returns true while a page of stored leaf hashes is being read.
    pub(super) const fn awaits_page(&self) -> bool {
        matches!(self.saved.load, Some((_, Some(_))))
    }

    /// Returns true if the store command with this ticket reads stored leaf hashes.
    pub(crate) fn loads(&self, ticket: Ticket) -> bool {
        matches!(self.saved.load, Some((_, Some(asked))) if asked == ticket)
    }

    /// Returns the store command that reads the next page of stored leaf hashes. `None` if a read is in
    /// progress.
    pub(crate) fn load(&mut self, ticket: Ticket) -> Option<Command> {
        let (start, asked) = self.saved.load.as_mut()?;
        if asked.is_some() {
            return None;
        }
        *asked = Some(ticket);
        Some(Command::Scan {
            ticket,
            table: Table::Trees,
            bounds: Bounds::new(start.clone(), Bytes::new(), BATCH_LEAVES, PAGE_BYTES),
        })
    }

    /// Loads a page of stored leaf hashes into the tries.
    pub(crate) fn loaded(&mut self, items: ScanResult<'_>, more: bool, catalogue: &Catalogue) {
        for (key, value) in items.iter().flatten() {
            match trees::parse(key, value) {
                Some(TreeItem::Seal(check, buckets)) if self.is_current(check) => {
                    let replicas = buckets.into_iter().map(|(id, placement)| {
                        let id = BucketId(id);
                        (catalogue.placement(id)? == placement).then_some((id, placement))
                    });
                    // A bucket that was dropped, or has another placement, voids the seal,
                    // because the hashes still include the bucket's records.
                    self.saved.sealed = replicas.collect();
                }
                Some(TreeItem::Leaf(leaf, sums)) if leaf < LEAVES => {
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
            self.saved.load = Some((successor(last), None));
            return;
        }
        if last.is_err() {
            // The stored hashes cannot be trusted, so all leaves have to be stored again.
            self.saved.sealed = None;
            (0..LEAVES).for_each(|leaf| self.saved.outdated.insert(leaf));
        }
        self.saved.load = None;
        let Some(sealed) = &self.saved.sealed else {
            self.unread = LeafSet::default();
            return;
        };
        self.placements.clone_from(sealed);
        self.frontier = LEAVES;
        // Until a leaf without a stored hash is rescanned, give it a hash that no peer can have, so
        // that it never compares as equal.
        let mut next = self.unread.next(0);
        while let Some(leaf) = next {
            let sum = self.hasher.doubt_of_leaf(leaf);
            for placement in catalogue.placements() {
                self.tries.entry(placement).or_default().set(leaf, sum);
            }
            next = self.unread.next(leaf + 1);
        }
    }

    /// Returns true if this process or its predecessor wrote the seal, the marker that stored hashes
    /// are valid.
    fn is_current(&mut self, check: u64) -> bool {
        let (uuid, boot) = self.life;
        let lives = [(uuid, boot), (uuid, boot.saturating_sub(1))];
        lives
            .into_iter()
            .any(|life| self.hasher.life(life) == check)
    }

    /// Adds the new hash of a record's leaf to the batch that writes the record.
    pub(crate) fn writing(
        &mut self,
        ticket: Ticket,
        writes: &mut Vec<Write>,
        replica: &Replica,
        catalogue: &Catalogue,
    ) {
        let Some(leaf) = replica.leaf_of_write(ticket) else {
            return;
        };
        let change = self.certain_change(ticket, leaf, replica, catalogue);
        if change.is_none() {
            self.saved.outdated.insert(leaf);
            if self.is_loading() {
                self.unread.insert(leaf);
            }
        }
        let sums = change.map(|(changed, change)| {
            let sums = self
                .tries
                .iter()
                .map(move |(placement, trie)| (*placement, trie.leaf(leaf)));
            sums.map(move |(placement, sum)| {
                let change = if placement == changed { change } else { 0 };
                (placement, sum.wrapping_add(change))
            })
        });
        writes.push(trees::leaf(leaf, sums));
    }

    /// Returns how a write changes the hash of its leaf, and in which trie. `None` if the resulting
    /// hash is uncertain.
    fn certain_change(
        &mut self,
        ticket: Ticket,
        leaf: u32,
        replica: &Replica,
        catalogue: &Catalogue,
    ) -> Option<(Placement, u64)> {
        // The leaf's new hash is certain only if no other record of the leaf is being written. Earlier
        // writes to this record do not matter, because each write replaces the whole record.
        let (record_key, old, new) = replica.lone_write(ticket)?;
        let certain = self.is_certain(leaf) && self.saved.may_include(record_key.bucket);
        if !certain || matches!(old, Held::Unreadable) {
            return None;
        }
        let placement = self.placement(record_key.bucket, leaf, catalogue)?;
        self.tries.entry(placement).or_default();
        let new = self.hasher.held(record_key, new);
        let old = self.hasher.held(record_key, old);
        Some((placement, new.wrapping_sub(old)))
    }

    /// True if a leaf's hashes in memory include all completed writes.
    fn is_certain(&self, leaf: u32) -> bool {
        let strange = self.strange.as_ref();
        leaf < self.frontier
            && !self.unread.contains(leaf)
            && !self.doubts.contains(leaf)
            && !strange.is_some_and(|(_, leaves)| leaves.contains(leaf))
    }

    /// Returns the store writes for outdated leaf hashes and, if due, for the seal that marks them
    /// valid. `None` if there is nothing to store, or if the previous batch is still being written.
    pub(crate) fn save(&mut self, replica: &Replica) -> Option<Vec<Write>> {
        if self.is_loading() || self.saved.saving.is_some() {
            return None;
        }
        let sealed = self.saved.sealed.as_ref();
        // The seal, the marker that the stored hashes are valid, stays true unless a bucket is dropped. If
        // there is no such seal, a new one must wait until every leaf on disk is correct or marked unknown.
        let holds = sealed.is_some_and(|sealed| {
            let mut buckets = sealed.iter();
            buckets.all(|(id, placement)| self.placements.get(id) == Some(placement))
        });
        let is_due = sealed != Some(&self.placements) || !self.saved.is_renewed;
        let mut seals = is_due && (holds || self.is_built() && !self.has_work());
        let mut writes = Vec::new();
        let mut leaves = Vec::new();
        let mut next = self.saved.outdated.next(0);
        while let Some(leaf) = next.filter(|leaf| *leaf < self.frontier) {
            if writes.len() >= BATCH_LEAVES {
                seals &= holds;
                break;
            }
            if self.is_certain(leaf) && !replica.is_writing(leaf) {
                let sums = self
                    .tries
                    .iter()
                    .map(|(placement, trie)| (*placement, trie.leaf(leaf)));
                writes.push(trees::leaf(leaf, Some(sums)));
                leaves.push(leaf);
            } else if seals && !holds {
                let unknown: Option<std::iter::Empty<_>> = None;
                writes.push(trees::leaf(leaf, unknown));
            }
            next = self.saved.outdated.next(leaf + 1);
        }
        if seals {
            let check = self.hasher.life(self.life);
            writes.push(trees::seal(
                check,
                self.placements
                    .iter()
                    .map(|(id, placement)| (id.0, *placement)),
            ));
        }
        if writes.is_empty() {
            return None;
        }
        for leaf in &leaves {
            self.saved.outdated.remove(*leaf);
        }
        let seal = seals.then(|| self.placements.clone());
        self.saved.saving = Some(Saving { leaves, seal });
        Some(writes)
    }

    /// Handles the end of the last batch from [`save`](Self::save). `is_stored` is false if the
    /// disk was full.
    pub(crate) fn saved(&mut self, is_stored: bool) {
        let Some(saving) = self.saved.saving.take() else {
            return;
        };
        if is_stored {
            self.saved.is_renewed |= saving.seal.is_some();
            self.saved.sealed = saving.seal.or_else(|| self.saved.sealed.take());
        } else {
            for leaf in saving.leaves {
                self.saved.outdated.insert(leaf);
            }
        }
    }
}

#[cfg(test)]
mod tests;
