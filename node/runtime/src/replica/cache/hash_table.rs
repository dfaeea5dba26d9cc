//! The table of record hashes, which is also the index of the cache.
//!
//! It is set-associative, like a CPU's cache: a key may occupy one of a few slots, and displaces another key
//! if they are all taken. The table therefore never grows or rehashes, and a slot takes 32 bytes.
//!
//! A slot does not hold its key, only 16 bits of the key's hash, so a lookup may find the slot of another
//! key. That is harmless. A [`RecordHash`] covers its key, and so never matches a record of another one, and
//! the cache compares the keys of the records that it holds.

use std::ops::{Index, IndexMut};

use quorate_model::storage::{
    RecordKey,
    expiry_gc_schedule::{ScheduledTask, ScheduledTaskKind},
};
use quorate_ring::MemberId;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    message::RecordHash,
    replica::{local_record::UnreadRecord, record_location::Location},
};

const SLOTS_PER_SET: usize = 8;

type Set = [Slot; SLOTS_PER_SET];

/// The memory of one slot, with its share of the pointer to its set.
pub const HASH_TABLE_SLOT_BYTES: usize = (size_of::<Set>() + size_of::<usize>()) / SLOTS_PER_SET;

/// What the table remembers of a durable record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica) struct RecordSummary {
    pub(in crate::replica) hash: RecordHash,
    /// `None` if the record must be read before it is overwritten.
    pub(in crate::replica) overwritable: Option<UnreadRecord>,
}

/// The position of a cached record in the cache's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(Rust, packed(2))]
pub(super) struct Place {
    pub(super) block: u32,
    pub(super) offset: u16,
}

/// Which of a slot's fields are valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Summarized {
    #[default]
    Nothing,
    Hash,
    Overwritable,
    OverwritableWithCleanup(ScheduledTaskKind),
}

/// What the cache holds for a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cached {
    #[default]
    Nothing,
    Absence,
    Record,
    /// A record that was used since eviction last visited it.
    UsedRecord,
}

/// The entry of one key. The fields of its summary are flattened, because padding would add a quarter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    hash: RecordHash,
    merkle_hash: u64,
    cleanup_second: u32,
    summarized: Summarized,
    /// Zero if the slot is free.
    tag: u16,
    pub(super) cached: Cached,
    /// Meaningless if nothing is cached.
    pub(super) place: Place,
}

impl Slot {
    pub(super) const FREE: Self = Self {
        hash: RecordHash(0),
        merkle_hash: 0,
        cleanup_second: 0,
        summarized: Summarized::Nothing,
        tag: 0,
        cached: Cached::Nothing,
        place: Place { block: 0, offset: 0 },
    };

    pub(super) fn summary(&self) -> Option<RecordSummary> {
        let unread = |cleanup| Some(UnreadRecord { merkle_hash: self.merkle_hash, cleanup });
        let overwritable = match self.summarized {
            Summarized::Nothing => return None,
            Summarized::Hash => None,
            Summarized::Overwritable => unread(None),
            Summarized::OverwritableWithCleanup(kind) => {
                unread(Some(ScheduledTask { kind, unix_second: self.cleanup_second.into() }))
            }
        };
        Some(RecordSummary { hash: self.hash, overwritable })
    }

    pub(super) fn set_summary(&mut self, summary: Option<RecordSummary>) {
        self.summarized = Summarized::Nothing;
        let Some(RecordSummary { hash, overwritable }) = summary else { return };
        (self.hash, self.summarized) = (hash, Summarized::Hash);
        let Some(UnreadRecord { merkle_hash, cleanup }) = overwritable else { return };
        self.merkle_hash = merkle_hash;
        match cleanup.map(|task| (task.kind, u32::try_from(task.unix_second))) {
            None => self.summarized = Summarized::Overwritable,
            Some((kind, Ok(second))) => {
                self.cleanup_second = second;
                self.summarized = Summarized::OverwritableWithCleanup(kind);
            }
            Some((_, Err(_))) => {}
        }
    }
}

/// The number of a slot in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotId(pub(super) u32);

#[derive(Debug)]
pub(super) struct HashTable {
    /// A set is allocated when it is first used.
    sets: Vec<Option<Box<Set>>>,
    /// Differs between nodes, so that they do not confuse the same two keys.
    salt: u64,
    /// Counts the displaced keys, so that the slots of a set take turns.
    displaced: usize,
}

impl HashTable {
    pub(super) fn new(slots_max: usize, me: MemberId) -> Self {
        let sets = slots_max.min(u32::MAX as usize) / SLOTS_PER_SET;
        Self { sets: vec![None; sets], salt: me.get(), displaced: 0 }
    }

    pub(super) fn clear(&mut self) {
        self.sets.fill(None);
    }

    /// Returns the index of the location's set, and its tag.
    fn set_and_tag(&self, location: &Location) -> (usize, u16) {
        let RecordKey { token, bucket, key } = &location.key;
        // All items of a collection share one token, so mix in a hash of the item's key.
        let item = if bucket.is_sorted_bucket() { xxh3_64(key) } else { 0 };
        let owner = location.hint_for.map_or(0, MemberId::get);
        let words = [token ^ item, bucket.0, owner, self.salt].map(u64::to_le_bytes);
        let hash = xxh3_64(words.as_flattened());
        let set = usize::try_from(hash >> 32).unwrap_or_default() % self.sets.len().max(1);
        let [low, high, ..] = hash.to_le_bytes();
        (set, u16::from_le_bytes([low, high]).max(1))
    }

    pub(super) fn find(&self, location: &Location) -> Option<SlotId> {
        let (set, tag) = self.set_and_tag(location);
        let way = self.sets.get(set)?.as_ref()?.iter().position(|slot| slot.tag == tag)?;
        Some(slot_id(set, way))
    }

    /// Returns the location's slot. If it has none, takes a free one, or the one whose loss costs least. The
    /// caller must replace the slot's contents. `None` if the table has no slots.
    pub(super) fn find_or_take(&mut self, location: &Location) -> Option<SlotId> {
        let (set, tag) = self.set_and_tag(location);
        let slots = self.sets.get_mut(set)?.get_or_insert_with(|| Box::new([Slot::FREE; _]));
        let with_tag = |tag| slots.iter().position(|slot| slot.tag == tag);
        let way = with_tag(tag).or_else(|| with_tag(0)).or_else(|| {
            self.displaced += 1;
            let ways = (0..SLOTS_PER_SET).map(|way| (way + self.displaced) % SLOTS_PER_SET);
            ways.min_by_key(|way| slots[*way].cached.max(Cached::Absence))
        })?;
        slots[way].tag = tag;
        Some(slot_id(set, way))
    }
}

fn slot_id(set: usize, way: usize) -> SlotId {
    SlotId(u32::try_from(set * SLOTS_PER_SET + way).expect("`new` limits the number of slots"))
}

impl Index<SlotId> for HashTable {
    type Output = Slot;

    fn index(&self, SlotId(id): SlotId) -> &Slot {
        let set = self.sets[id as usize / SLOTS_PER_SET].as_ref().expect("its set was allocated");
        &set[id as usize % SLOTS_PER_SET]
    }
}

impl IndexMut<SlotId> for HashTable {
    fn index_mut(&mut self, SlotId(id): SlotId) -> &mut Slot {
        let set = self.sets[id as usize / SLOTS_PER_SET].as_mut().expect("its set was allocated");
        &mut set[id as usize % SLOTS_PER_SET]
    }
}
