//! Stores this node's [`GcEpoch`] of each slot.
//!
//! The token space has 256 slots, one for each first byte of the token. Slots do not depend on the ring's
//! partitions, so a ring change leaves them as they are, and all GC epochs fit into one small record.

use std::collections::BTreeSet;

use bytes::{BufMut as _, Bytes};
use litemap::LiteMap;
use quorate_ring::{RingDecodeError, RingEpoch};

use crate::{
    gc_epoch::GcEpoch,
    storage::metadata_framing::{MetadataDecodeError, MetadataFormat},
};

/// The key in [`Table::Meta`](crate::storage::Table::Meta) that stores the GC epochs.
pub const META_GC_EPOCHS_KEY: &[u8] = b"generations";

const TOKEN_SLOT_COUNT: usize = 256;
const FORMAT: MetadataFormat = MetadataFormat { magic: *b"QGEN", version: 1 };

/// Returns the token's slot: one of 256 equal token ranges, in which tombstones are purged separately.
#[must_use]
pub const fn slot_of_token(token: u64) -> u8 {
    token.to_be_bytes()[0]
}

/// The GC epochs of all slots. A new one is in force once it is durable, or, if a peer has reported it, once
/// a full disk has rejected it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GcEpochs {
    /// The GC epoch in force for each slot.
    in_force: Vec<GcEpoch>,
    /// The GC epochs to store, which include the raises that are not on disk yet.
    pending: Vec<GcEpoch>,
    /// The GC epochs that this node has adopted from its peers, until they are on disk.
    unstored: LiteMap<u8, GcEpoch>,
    /// The ring epoch at which this node left the ring, as long as it may still hold records from
    /// before. Zero if it holds no such records.
    left_ring_at: u64,
    /// The slots in which tombstones were purged since this node left the ring. Other nodes reject this
    /// node's old records in these slots.
    rejected_slots: BTreeSet<u8>,
    /// The highest GC epoch that another node has reported for each slot, even if this node may not adopt it.
    reported: LiteMap<u8, GcEpoch>,
}

impl Default for GcEpochs {
    fn default() -> Self {
        Self {
            in_force: vec![GcEpoch::ZERO; TOKEN_SLOT_COUNT],
            pending: vec![GcEpoch::ZERO; TOKEN_SLOT_COUNT],
            unstored: LiteMap::new(),
            left_ring_at: 0,
            rejected_slots: BTreeSet::new(),
            reported: LiteMap::new(),
        }
    }
}

impl GcEpochs {
    /// Returns the slot's GC epoch in force. A raise that is still being written does not count.
    pub fn epoch_of_slot(&self, slot: u8) -> GcEpoch {
        self.in_force[usize::from(slot)]
    }

    /// True if this node is recorded as having left the ring.
    pub const fn has_left_ring(&self) -> bool {
        self.left_ring_at != 0
    }

    /// Records that this node is not in the ring from this epoch on.
    pub fn mark_left_ring(&mut self, epoch: RingEpoch) {
        if self.left_ring_at == 0 {
            self.left_ring_at = epoch.get();
        }
    }

    /// Returns the first ring epoch after this node left the ring. Returns epoch 0 if the node is in the
    /// ring, or has no old data.
    pub const fn left_ring_at_epoch(&self) -> RingEpoch {
        RingEpoch::new(self.left_ring_at)
    }

    /// Records that this node holds no data from its previous membership any more.
    pub fn clear_left_ring(&mut self) {
        self.left_ring_at = 0;
        self.rejected_slots.clear();
    }

    /// Records that tombstones were purged in `slot` since this node left the ring. Other nodes therefore
    /// reject its old records in that slot.
    pub fn mark_slot_data_stale(&mut self, slot: u8) {
        self.rejected_slots.insert(slot);
    }

    /// Records the GC epoch that another node has in force for `slot`.
    pub fn record_peer_epoch(&mut self, slot: u8, gc_epoch: GcEpoch) {
        let reported = self.reported.entry(slot).or_default();
        *reported = gc_epoch.max(*reported);
    }

    /// Returns the GC epoch for a message that carries none of this node's records, such as a forwarded
    /// request. It may be a reported one that this node cannot adopt, because it has left the ring or lacks a
    /// configuration.
    pub fn epoch_without_records(&self, slot: u8) -> GcEpoch {
        let reported = self.reported.get(&slot).copied().unwrap_or_default();
        self.epoch_of_slot(slot).max(reported)
    }

    /// Records that this node adopts a peer's GC epoch, which the caller then stores.
    pub fn begin_adoption(&mut self, slot: u8, gc_epoch: GcEpoch) {
        let unstored = self.unstored.entry(slot).or_default();
        *unstored = gc_epoch.max(*unstored);
    }

    /// Puts the adopted GC epoch of `slot` into force, although the disk is too full to store it. Returns
    /// true if the GC epoch has risen.
    pub fn adopt_without_storing(&mut self, slot: u8) -> bool {
        self.unstored.get(&slot).copied().is_some_and(|adopted| self.raise(slot, adopted))
    }

    /// Returns the adopted GC epochs that are not on disk yet, each with its slot.
    pub fn unstored(&self) -> impl Iterator<Item = (u8, GcEpoch)> {
        self.unstored.iter().map(|(slot, gc_epoch)| (*slot, *gc_epoch))
    }

    /// True if a hint in `slot` may be deleted. While the GC epoch under which it was sent is not on disk,
    /// only the hint would make the next process reject the fence that has raised that GC epoch.
    pub fn may_delete_hint(&self, slot: u8) -> bool {
        !self.unstored.contains_key(&slot)
    }

    /// True if other nodes reject this node's old records in `slot`, because they have purged tombstones
    /// there since this node left the ring.
    pub fn is_slot_data_stale(&self, slot: u8) -> bool {
        self.rejected_slots.contains(&slot)
    }

    /// True if this node may adopt another node's GC epoch. It may if it has not
    /// left the ring, or if no tombstones were purged since it left.
    pub const fn may_adopt_peer_epoch(&self, gc_epoch: GcEpoch) -> bool {
        self.left_ring_at == 0 || gc_epoch.last_gc_ring_epoch().get() < self.left_ring_at
    }

    /// Prepares to raise the GC epoch of `slot` to `gc_epoch`. Returns all GC epochs, encoded. The caller
    /// must store them durably before it calls `commit_epoch_raise`.
    pub fn prepare_epoch_raise(&mut self, slot: u8, gc_epoch: GcEpoch) -> Bytes {
        let pending = &mut self.pending[usize::from(slot)];
        *pending = gc_epoch.max(*pending);
        self.to_bytes()
    }

    /// Prepares to raise the GC epochs of all slots, because a member was suspended in this
    /// ring epoch. Returns the encoded GC epochs, which the caller must store durably before
    /// `commit_raise_all_epochs`.
    pub fn prepare_raise_all_epochs(&mut self, epoch: RingEpoch) -> Bytes {
        for pending in &mut self.pending {
            *pending = pending.after_member_suspension(epoch).max(*pending);
        }
        self.to_bytes()
    }

    /// Puts the GC epochs that [`prepare_raise_all_epochs`](Self::prepare_raise_all_epochs) has prepared into
    /// force. Returns the slots whose GC epoch has risen.
    pub fn commit_raise_all_epochs(&mut self, epoch: RingEpoch) -> Vec<u8> {
        let mut slots: Vec<u8> = (0..=u8::MAX).collect();
        slots.retain(|slot| {
            self.commit_epoch_raise(*slot, self.epoch_of_slot(*slot).after_member_suspension(epoch))
        });
        slots
    }

    /// Puts the new GC epoch of `slot` into force; it must already be on disk. Returns true if the GC epoch
    /// has risen.
    pub fn commit_epoch_raise(&mut self, slot: u8, gc_epoch: GcEpoch) -> bool {
        self.unstored.retain(|other, unstored| *other != slot || gc_epoch < *unstored);
        self.raise(slot, gc_epoch)
    }

    fn raise(&mut self, slot: u8, gc_epoch: GcEpoch) -> bool {
        let value = &mut self.in_force[usize::from(slot)];
        let higher = *value < gc_epoch;
        *value = gc_epoch.max(*value);
        higher
    }

    /// Encodes the GC epochs for the store, including the raises that are not durable yet.
    pub fn to_bytes(&self) -> Bytes {
        FORMAT.encode(|out| {
            out.put_u64_le(self.left_ring_at);
            for value in &self.pending {
                out.put_u64_le(value.get());
            }
        })
    }

    /// Decodes the stored GC epochs.
    ///
    /// # Errors
    ///
    /// If the record is corrupt or was written by a newer release. The node cannot start without it: it
    /// would not know which incoming records predate a GC round.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<Self, RingDecodeError> {
        let body = FORMAT.decode(bytes).map_err(|bad| match bad {
            MetadataDecodeError::Corrupt => RingDecodeError::Corrupt,
            MetadataDecodeError::NewerVersion(version) => {
                RingDecodeError::UnsupportedFormat(version)
            }
        })?;
        if body.len() != 8 * (1 + TOKEN_SLOT_COUNT) {
            return Err(RingDecodeError::Corrupt);
        }
        let numbers = body.as_chunks::<8>().0.iter();
        let mut numbers = numbers.map(|bytes| u64::from_le_bytes(*bytes));
        let left_ring_at = numbers.next().ok_or(RingDecodeError::Corrupt)?;
        let in_force: Vec<GcEpoch> = numbers.map(GcEpoch::new).collect();
        Ok(Self { pending: in_force.clone(), in_force, left_ring_at, ..Self::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gc_epoch_takes_effect_only_when_durable() {
        let mut gc_epochs = GcEpochs::default();
        let record = gc_epochs.prepare_epoch_raise(7, GcEpoch::new(5));
        assert_eq!(gc_epochs.epoch_of_slot(7).get(), 0);
        assert_eq!(GcEpochs::from_bytes(&record).unwrap().epoch_of_slot(7).get(), 5);
        assert!(gc_epochs.commit_epoch_raise(7, GcEpoch::new(5)));
        assert!(!gc_epochs.commit_epoch_raise(7, GcEpoch::new(4)));
        assert_eq!((gc_epochs.epoch_of_slot(7).get(), gc_epochs.epoch_of_slot(8).get()), (5, 0));
    }

    #[test]
    fn encoded_gc_epochs_include_all_increases_not_yet_on_disk() {
        let mut gc_epochs = GcEpochs::default();
        gc_epochs.prepare_epoch_raise(7, GcEpoch::new(5));
        let record = gc_epochs.prepare_epoch_raise(8, GcEpoch::new(3));
        let read = GcEpochs::from_bytes(&record).unwrap();
        assert_eq!((read.epoch_of_slot(7).get(), read.epoch_of_slot(8).get()), (5, 3));
    }

    #[test]
    fn raising_all_gc_epochs_lowers_none_and_is_idempotent() {
        let mut gc_epochs = GcEpochs::default();
        let high = GcEpoch::ZERO.next(RingEpoch::new(9));
        gc_epochs.prepare_epoch_raise(7, high);
        let record = gc_epochs.prepare_raise_all_epochs(RingEpoch::new(4));
        let read = GcEpochs::from_bytes(&record).unwrap();
        assert_eq!((read.epoch_of_slot(7), read.epoch_of_slot(8).get()), (high, 4 << 32));
        assert_eq!(gc_epochs.commit_raise_all_epochs(RingEpoch::new(4)).len(), TOKEN_SLOT_COUNT);
        assert!(gc_epochs.commit_raise_all_epochs(RingEpoch::new(4)).is_empty());
    }

    #[test]
    fn gc_epoch_increases_with_ring_epoch() {
        let first = GcEpoch::ZERO.next(RingEpoch::new(1));
        assert!(first < first.next(RingEpoch::new(1)));
        let busy = GcEpoch::new(first.get() + 1_000_000);
        assert!(busy < first.next(RingEpoch::new(2)));
    }

    #[test]
    fn node_outside_ring_does_not_adopt_later_gc_epochs() {
        let mut gc_epochs = GcEpochs::default();
        let before = GcEpoch::new(7).next(RingEpoch::new(2));
        let since = GcEpoch::new(7).next(RingEpoch::new(3));
        assert!(gc_epochs.may_adopt_peer_epoch(since));
        gc_epochs.mark_left_ring(RingEpoch::new(3));
        gc_epochs.mark_left_ring(RingEpoch::new(9));
        assert!(gc_epochs.may_adopt_peer_epoch(before) && !gc_epochs.may_adopt_peer_epoch(since));
        // Suspending a member raises the GC epoch too, but the GC epoch must still encode the
        // ring epoch of the last GC round.
        let suspended = |before: GcEpoch| {
            let mut gc_epochs = GcEpochs::default();
            gc_epochs.commit_epoch_raise(7, before);
            gc_epochs.commit_raise_all_epochs(RingEpoch::new(5));
            gc_epochs.commit_raise_all_epochs(RingEpoch::new(6));
            gc_epochs.epoch_of_slot(7)
        };
        assert!(gc_epochs.may_adopt_peer_epoch(suspended(before)));
        assert!(!gc_epochs.may_adopt_peer_epoch(suspended(since)));
        gc_epochs.record_peer_epoch(7, since);
        assert_eq!(
            (gc_epochs.epoch_of_slot(7), gc_epochs.epoch_without_records(7)),
            (GcEpoch::ZERO, since)
        );
        gc_epochs.clear_left_ring();
        assert!(gc_epochs.may_adopt_peer_epoch(since));
    }

    #[test]
    fn corrupt_gc_epochs_fail_to_decode() {
        let mut gc_epochs = GcEpochs::default();
        gc_epochs.mark_left_ring(RingEpoch::new(3));
        let good = gc_epochs.prepare_epoch_raise(255, GcEpoch::new(u64::MAX));
        assert!(GcEpochs::from_bytes(&good).unwrap().has_left_ring());
        for at in 0..good.len() {
            let mut bad = good.to_vec();
            bad[at] ^= 0x10;
            assert!(GcEpochs::from_bytes(&bad).is_err(), "byte {at}");
            assert!(GcEpochs::from_bytes(&good[..at]).is_err());
        }
    }
}
