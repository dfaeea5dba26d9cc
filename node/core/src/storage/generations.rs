//! Stores this node's write generations: fences against old copies of deleted data. Each record travels
//! with the generation under which it was read. Garbage collection raises the generation before it
//! removes tombstones, and nodes refuse records of lower generations.
//!
//! The key space has 256 slots, one for each first byte of the token. Slots do not depend on the
//! ring's partitions, so a ring change leaves them as they are, and all generations fit into one
//! small record.
//!
//! The upper 32 bits of a generation are the ring epoch in which it was agreed on. If bit 31 is set,
//! the generation was raised to collect tombstones, and the lower bits count the rounds. Otherwise it
//! was raised because a member was suspended, and the lower bits are the last epoch in which tombstones
//! were collected. From this, a node that has left the ring can tell whether its records may still be
//! merged.

use std::collections::BTreeMap;

use bytes::{BufMut as _, Bytes};
use quorate_ring::{BadRing, RingEpoch};

use crate::storage::fact::{BadFact, Format};

/// The key in [`Table::Meta`](crate::storage::Table::Meta) that stores the write generations: one
/// counter for each token range, which tombstone collection raises.
pub(crate) const META_GENERATIONS_KEY: &[u8] = b"generations";

const SLOTS: usize = 256;
const FORMAT: Format = Format {
    magic: *b"QGEN",
    version: 1,
};

/// This bit of a write generation (a counter that fences off old records) says why it was last raised:
/// set for a tombstone collection, clear for the suspension of a member.
const COLLECTED: u64 = 1 << 31;

/// Returns the ring epoch of a token range's last tombstone collection, which is encoded in the range's
/// fencing counter `generation`.
const fn collected_in(generation: u64) -> u64 {
    if generation & COLLECTED == 0 {
        generation & (COLLECTED - 1)
    } else {
        generation >> 32
    }
}

/// Returns the token's slot: one of 256 equal token ranges, in which tombstones are collected separately.
#[must_use]
pub const fn slot_of(token: u64) -> u8 {
    token.to_be_bytes()[0]
}

/// A fencing counter (*write generation*) for each of 256 token ranges (*slots*). Tombstone collection raises
/// it. A node refuses records that were read under a lower value, because they could bring back deleted data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Generations {
    /// The fencing counter in force for each of the 256 token ranges, indexed by range. All are on disk.
    values: Vec<u64>,
    /// The next fencing counter for each of the 256 token ranges, indexed by range. Each replaces its
    /// entry in `values` once it is on disk.
    planned: Vec<u64>,
    /// The ring epoch at which this node left the ring, as long as it may still hold records from
    /// before. Zero if it holds no such records.
    away: u64,
    /// The token ranges (slots) in which tombstones were collected since this node left the ring, each
    /// with the fencing counter that another node reported. Other nodes refuse this node's old records
    /// in these ranges.
    refused: BTreeMap<u8, u64>,
}

impl Default for Generations {
    fn default() -> Self {
        Self {
            values: vec![0; SLOTS],
            planned: vec![0; SLOTS],
            away: 0,
            refused: BTreeMap::new(),
        }
    }
}

impl Generations {
    pub(crate) fn of(&self, slot: u8) -> u64 {
        self.values[usize::from(slot)]
    }

    pub(crate) const fn is_away(&self) -> bool {
        self.away != 0
    }

    /// Records that this node is not in the ring from this epoch on.
    pub(crate) fn leave(&mut self, epoch: RingEpoch) {
        if self.away == 0 {
            self.away = epoch.get();
        }
    }

    /// Returns the first ring epoch after this node left the ring. Returns epoch 0 if the node is in the
    /// ring, or has no old data.
    pub(crate) const fn left_at(&self) -> RingEpoch {
        RingEpoch::new(self.away)
    }

    /// Records that this node holds no data from its previous membership any more.
    pub(crate) fn come_back(&mut self) {
        self.away = 0;
        self.refused.clear();
    }

    /// Records that tombstones were collected in the token range `slot` since this node left the ring.
    /// Other nodes therefore refuse its old records in that range.
    pub(crate) fn refuse(&mut self, slot: u8, generation: u64) {
        let told = self.refused.entry(slot).or_default();
        *told = generation.max(*told);
    }

    /// Returns the fencing counter (write generation) to send with a forwarded client request for the
    /// token range `slot`. A request carries none of this node's old records, so a node that has left
    /// the ring may use the newer value that others reported.
    pub(crate) fn of_requests(&self, slot: u8) -> u64 {
        let told = self.refused.get(&slot).copied().unwrap_or_default();
        self.of(slot).max(told)
    }

    /// True if other nodes refuse this node's old records in the token range `slot`, because they have
    /// collected tombstones there since this node left the ring.
    pub(crate) fn is_refused(&self, slot: u8) -> bool {
        self.refused.contains_key(&slot)
    }

    /// True if this node may adopt another node's fencing counter `generation`. It may if it has not
    /// left the ring, or if no tombstones were collected since it left.
    pub(crate) const fn concerns(&self, generation: u64) -> bool {
        self.away == 0 || collected_in(generation) < self.away
    }

    /// Returns the fencing counter (write generation) for a token range's next tombstone collection. It
    /// is above `most`, and above all counters of earlier ring epochs.
    pub(crate) fn next(most: u64, epoch: RingEpoch) -> u64 {
        (most + 1).max(epoch.get() << 32) | COLLECTED
    }

    /// Prepares to raise the fencing counter of the token range `slot` to `generation`. Returns all
    /// counters, encoded. The caller must store them durably before it calls `raise`.
    pub(crate) fn plan(&mut self, slot: u8, generation: u64) -> Bytes {
        let planned = &mut self.planned[usize::from(slot)];
        *planned = generation.max(*planned);
        self.to_bytes()
    }

    /// Prepares to raise the fencing counters of all token ranges, because a member was suspended in this
    /// ring epoch. Returns the encoded counters, which the caller must store durably before `raise_all`.
    pub(crate) fn plan_all(&mut self, epoch: RingEpoch) -> Bytes {
        for planned in &mut self.planned {
            *planned = (epoch.get() << 32 | collected_in(*planned)).max(*planned);
        }
        self.to_bytes()
    }

    /// Puts the fencing counters that [`plan_all`](Self::plan_all) has prepared into force. Returns the
    /// token ranges (slots) whose counter has risen.
    pub(crate) fn raise_all(&mut self, epoch: RingEpoch) -> Vec<u8> {
        let mut slots: Vec<u8> = (0..=u8::MAX).collect();
        slots.retain(|slot| {
            let collected = collected_in(self.of(*slot));
            self.raise(*slot, epoch.get() << 32 | collected)
        });
        slots
    }

    /// Puts the new fencing counter of the token range `slot` into force; it must already be on disk.
    /// Returns true if the counter has risen.
    pub(crate) fn raise(&mut self, slot: u8, generation: u64) -> bool {
        let value = &mut self.values[usize::from(slot)];
        let higher = *value < generation;
        *value = generation.max(*value);
        higher
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        FORMAT.encode(|out| {
            out.put_u64_le(self.away);
            for value in &self.planned {
                out.put_u64_le(*value);
            }
        })
    }

    /// # Errors
    ///
    /// If the record is damaged or was written by a newer release. The node cannot start without it: it
    /// would not know which incoming records predate a tombstone collection.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<Self, BadRing> {
        let body = FORMAT.decode(bytes).map_err(|bad| match bad {
            BadFact::Damaged => BadRing::Damaged,
            BadFact::Newer(version) => BadRing::OtherFormat(version),
        })?;
        if body.len() != 8 * (1 + SLOTS) {
            return Err(BadRing::Damaged);
        }
        let numbers = body.as_chunks::<8>().0.iter();
        let mut numbers = numbers.map(|bytes| u64::from_le_bytes(*bytes));
        let away = numbers.next().ok_or(BadRing::Damaged)?;
        let values: Vec<u64> = numbers.collect();
        Ok(Self {
            planned: values.clone(),
            values,
            away,
            refused: BTreeMap::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generation_counts_once_it_is_durable() {
        let mut generations = Generations::default();
        let record = generations.plan(7, 5);
        assert_eq!(generations.of(7), 0);
        assert_eq!(Generations::from_bytes(&record).unwrap().of(7), 5);
        assert!(generations.raise(7, 5));
        assert!(!generations.raise(7, 4));
        assert_eq!((generations.of(7), generations.of(8)), (5, 0));
    }

    #[test]
    fn records_written_one_after_the_other_never_go_back() {
        let mut generations = Generations::default();
        generations.plan(7, 5);
        let record = generations.plan(8, 3);
        let read = Generations::from_bytes(&record).unwrap();
        assert_eq!((read.of(7), read.of(8)), (5, 3));
    }

    #[test]
    fn all_slots_can_be_raised_at_once() {
        let mut generations = Generations::default();
        let high = Generations::next(0, RingEpoch::new(9));
        generations.plan(7, high);
        let record = generations.plan_all(RingEpoch::new(4));
        let read = Generations::from_bytes(&record).unwrap();
        assert_eq!((read.of(7), read.of(8)), (high, 4 << 32));
        assert_eq!(generations.raise_all(RingEpoch::new(4)).len(), SLOTS);
        assert!(generations.raise_all(RingEpoch::new(4)).is_empty());
    }

    #[test]
    fn a_ring_begins_above_all_earlier_ones() {
        let first = Generations::next(0, RingEpoch::new(1));
        assert!(first < Generations::next(first, RingEpoch::new(1)));
        let busy = first + 1_000_000;
        assert!(busy < Generations::next(first, RingEpoch::new(2)));
    }

    #[test]
    fn who_left_the_ring_takes_part_in_nothing_agreed_on_since() {
        let mut generations = Generations::default();
        let before = Generations::next(7, RingEpoch::new(2));
        let since = Generations::next(7, RingEpoch::new(3));
        assert!(generations.concerns(since));
        generations.leave(RingEpoch::new(3));
        generations.leave(RingEpoch::new(9));
        assert!(generations.concerns(before) && !generations.concerns(since));
        // Suspending a member raises the fencing counter too, but the counter must still encode the
        // ring epoch of the last tombstone collection.
        let suspended = |before: u64| {
            let mut generations = Generations::default();
            generations.raise(7, before);
            generations.raise_all(RingEpoch::new(5));
            generations.raise_all(RingEpoch::new(6));
            generations.of(7)
        };
        assert!(generations.concerns(suspended(before)));
        assert!(!generations.concerns(suspended(since)));
        generations.refuse(7, since);
        assert_eq!((generations.of(7), generations.of_requests(7)), (0, since));
        generations.come_back();
        assert!(generations.concerns(since));
    }

    #[test]
    fn any_damage_is_noticed() {
        let mut generations = Generations::default();
        generations.leave(RingEpoch::new(3));
        let good = generations.plan(255, u64::MAX);
        assert!(Generations::from_bytes(&good).unwrap().is_away());
        for at in 0..good.len() {
            let mut bad = good.to_vec();
            bad[at] ^= 0x10;
            assert!(Generations::from_bytes(&bad).is_err(), "byte {at}");
            assert!(Generations::from_bytes(&good[..at]).is_err());
        }
    }
}
