//! What a replica remembers of idle keys: the hashes of many records, and the contents of recently used ones.
//!
//! Both describe a key's last durable state, and share one slot of a `hash_table`, so they cannot disagree.
//! If the disk is corrupted meanwhile, they still describe the correct bytes, and the next write restores
//! those. The scrub and comparisons find such corruption, because they read the store itself.
//!
//! The cache also remembers absent keys. A conditional put of a new key therefore reads each replica's disk
//! once to check the condition, and not again to write.
//!
//! The contents are in a queue of *blocks*. Most records are kept as encoded bytes, packed into large blocks
//! without an allocation of their own. A record that is slow to decode stays decoded, and is a block by
//! itself. Eviction takes the oldest block, and queues the records again that were used since they were last
//! queued. That is the CLOCK algorithm (Corbató, 1968), which is cheaper than strict LRU.

mod hash_table;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, sync::Arc};

use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_model::{limits::Limits, storage::record_chunks};
use quorate_ring::MemberId;

pub use self::hash_table::HASH_TABLE_SLOT_BYTES;
pub(super) use self::hash_table::RecordSummary;
use self::hash_table::{Cached, HashTable, Place, Slot, SlotId};
use super::{
    local_record::{LocalRecord, StoredRecord},
    record_location::Location,
};

/// Approximate memory of a decoded record, in addition to its key and its encoded bytes.
const DECODED_OVERHEAD_BYTES: usize = 1_200;
/// The memory of a block's entry in the queue, which may be up to three quarters empty.
const QUEUE_ENTRY_BYTES: usize = 4 * size_of::<Block>();
/// The size of a block of encoded records.
const BLOCK_BYTES_MAX: usize = 64 << 10;
/// A block takes at most the cache's capacity divided by this number, and so does an entry of its block.
const SIZE_LIMIT_DIVISOR: usize = 16;

#[derive(Debug)]
enum Block {
    /// A sequence of [`EncodedEntry`]. Those that their slots no longer point to wait for eviction.
    Encoded(Vec<u8>),
    /// `None` if the record was removed from the cache.
    Decoded(Option<Box<DecodedEntry>>),
}

impl Block {
    fn memory_bytes(&self) -> usize {
        let contents = match self {
            Self::Encoded(entries) => entries.capacity(),
            Self::Decoded(entry) => entry.as_ref().map_or(0, |entry| entry.memory_bytes),
        };
        QUEUE_ENTRY_BYTES + contents
    }
}

#[derive(Debug)]
struct DecodedEntry {
    slot: SlotId,
    /// The key has a buffer of its own, because a request's key may keep a large network frame alive.
    location: Location,
    stored: Arc<StoredRecord>,
    /// The memory of the entry when it was cached. A record grows when its index entries are computed.
    memory_bytes: usize,
}

/// One of this node's own records, or the absence of one if `record` is empty.
#[derive(Clone, Copy)]
struct EncodedEntry<'a> {
    slot: SlotId,
    bucket: u64,
    key: &'a [u8],
    record: &'a [u8],
}

impl<'a> EncodedEntry<'a> {
    /// The slot, the bucket and two lengths.
    const HEADER_BYTES: usize = 4 + 8 + 2 + 2;

    const fn len(self) -> usize {
        Self::HEADER_BYTES + self.key.len() + self.record.len()
    }

    fn parse(mut bytes: &'a [u8]) -> Self {
        let (slot, bucket) = (SlotId(bytes.get_u32_le()), bytes.get_u64_le());
        let (key, record) = (usize::from(bytes.get_u16_le()), usize::from(bytes.get_u16_le()));
        Self { slot, bucket, key: &bytes[..key], record: &bytes[key..key + record] }
    }

    fn append_to(self, block: &mut Vec<u8>) {
        block.put_u32_le(self.slot.0);
        block.put_u64_le(self.bucket);
        block.put_u16_le(offset_in_block(self.key.len()));
        block.put_u16_le(offset_in_block(self.record.len()));
        block.put_slice(self.key);
        block.put_slice(self.record);
    }
}

fn offset_in_block(bytes: usize) -> u16 {
    u16::try_from(bytes).expect("it lies within a block")
}

impl RecordSummary {
    /// Gives the summarized record its hashes, so that they need not be computed again.
    pub(super) fn lend_hashes_to(self, stored: &StoredRecord) {
        stored.hash.set(self.hash.0);
        if let Some(unread) = self.overwritable {
            stored.merkle_hash.set(unread.merkle_hash);
        }
    }
}

/// A cached state, in the form in which it is kept.
enum Contents<'a> {
    Absent,
    Encoded(&'a [u8]),
    Decoded(&'a Arc<StoredRecord>),
}

/// The hashes and the cached records, each within its limit.
#[derive(Debug)]
pub(super) struct RecordCache {
    table: HashTable,
    bytes_max: usize,
    /// The memory of `blocks`.
    bytes: usize,
    blocks: VecDeque<Block>,
    /// The number of the first block. Blocks are numbered consecutively, and the numbers wrap around.
    first_block: u32,
    /// The block that takes new encoded entries.
    open_block: Option<u32>,
}

impl RecordCache {
    pub(super) fn new(limits: &Limits, me: MemberId) -> Self {
        Self {
            table: HashTable::new(limits.record_hashes_max, me),
            bytes_max: limits.cache_bytes_max,
            bytes: 0,
            blocks: VecDeque::new(),
            first_block: 0,
            open_block: None,
        }
    }

    pub(super) fn clear(&mut self) {
        self.table.clear();
        (self.bytes, self.blocks, self.open_block) = (0, VecDeque::new(), None);
    }

    /// Returns the summary of the record at this location, or in rare cases that of another key's record.
    pub(super) fn summary(&self, location: &Location) -> Option<RecordSummary> {
        self.table[self.table.find(location)?].summary()
    }

    /// True if the table may have a slot for this location.
    pub(super) fn may_know(&self, location: &Location) -> bool {
        self.table.find(location).is_some()
    }

    /// True if the record at this location is cached, or in rare cases that of another key.
    pub(super) fn has_record(&self, location: &Location) -> bool {
        let cached = self.table.find(location).map(|slot| self.table[slot].cached);
        matches!(cached, Some(Cached::Record | Cached::UsedRecord))
    }

    /// Returns the cached record or absence, and marks a record as used.
    pub(super) fn get_and_mark_used(&mut self, location: &Location) -> Option<LocalRecord> {
        let slot = self.table.find(location)?;
        let local = self.decode(slot, location)?;
        if matches!(local, LocalRecord::Present(_)) {
            self.table[slot].cached = Cached::UsedRecord;
        }
        Some(local)
    }

    /// Returns the cached record or absence. Does not mark it as used.
    pub(super) fn peek(&self, location: &Location) -> Option<LocalRecord> {
        self.decode(self.table.find(location)?, location)
    }

    /// Returns the cached record if it is kept decoded. Does not mark it as used.
    pub(super) fn peek_decoded(&self, location: &Location) -> Option<&Arc<StoredRecord>> {
        match self.contents(self.table.find(location)?, location)? {
            Contents::Decoded(stored) => Some(stored),
            Contents::Absent | Contents::Encoded(_) => None,
        }
    }

    fn decode(&self, slot: SlotId, location: &Location) -> Option<LocalRecord> {
        let stored = match self.contents(slot, location)? {
            Contents::Absent => return Some(LocalRecord::Absent),
            Contents::Decoded(stored) => return Some(LocalRecord::Present(Arc::clone(stored))),
            Contents::Encoded(record) => {
                StoredRecord::from_bytes(&location.key, Bytes::copy_from_slice(record))?
            }
        };
        // The entry has the right key, so the slot's hashes are those of this record.
        if let Some(summary) = self.table[slot].summary() {
            summary.lend_hashes_to(&stored);
        }
        Some(LocalRecord::Present(Arc::new(stored)))
    }

    /// Returns what is cached for a slot, unless it belongs to another key than that of `location`.
    fn contents(&self, slot: SlotId, location: &Location) -> Option<Contents<'_>> {
        let Slot { cached, place, .. } = self.table[slot];
        if cached == Cached::Nothing {
            return None;
        }
        match &self.blocks[self.index_of_block(place.block)] {
            Block::Encoded(entries) => {
                let entry = EncodedEntry::parse(&entries[usize::from(place.offset)..]);
                let is_same_key = !location.is_hint()
                    && entry.bucket == location.key.bucket.0
                    && entry.key == location.key.key;
                is_same_key.then_some(match entry.record {
                    [] => Contents::Absent,
                    record => Contents::Encoded(record),
                })
            }
            Block::Decoded(entry) => {
                let entry = entry.as_ref().filter(|entry| entry.location == *location)?;
                Some(Contents::Decoded(&entry.stored))
            }
        }
    }

    /// Remembers only the summary of a record.
    pub(super) fn insert_summary(&mut self, location: &Location, summary: Option<RecordSummary>) {
        self.replace(location, summary);
    }

    /// Caches a record together with its summary.
    pub(super) fn insert(
        &mut self,
        location: &Location,
        stored: &Arc<StoredRecord>,
        summary: Option<RecordSummary>,
    ) {
        let Some(slot) = self.table.find_or_take(location) else { return };
        let is_unchanged = match self.contents(slot, location) {
            Some(Contents::Encoded(cached)) => stored.has_same_encoding(cached),
            Some(Contents::Decoded(cached)) => Arc::ptr_eq(cached, stored),
            Some(Contents::Absent) | None => false,
        };
        if is_unchanged {
            return;
        }
        let vacated = self.reset_slot(slot, summary);
        if is_slow_to_decode(location, stored) || !self.try_encode(slot, location, &stored.bytes) {
            let memory_bytes =
                DECODED_OVERHEAD_BYTES + location.key.key.len() + stored.memory_bytes();
            if memory_bytes <= self.bytes_max / SIZE_LIMIT_DIVISOR {
                let location = Location { key: location.key.deep_copy(), ..*location };
                let stored = Arc::clone(stored);
                let entry = Box::new(DecodedEntry { slot, location, stored, memory_bytes });
                if let Some(index) = vacated {
                    // Otherwise every write of a hot key would leave an empty block behind.
                    self.bytes += memory_bytes;
                    self.blocks[index] = Block::Decoded(Some(entry));
                    self.table[slot].cached = Cached::UsedRecord;
                } else {
                    self.push_decoded(entry);
                }
            }
        }
        self.evict_while_full();
    }

    /// Notes that the store has no record of this node's own at this location.
    pub(super) fn insert_absence(&mut self, location: &Location) {
        if let Some(slot) = self.replace(location, None) {
            self.try_encode(slot, location, &[]);
            self.evict_while_full();
        }
    }

    /// Forgets all about a location.
    pub(super) fn remove(&mut self, location: &Location) {
        if let Some(slot) = self.table.find(location) {
            self.reset_slot(slot, None);
            self.table[slot] = Slot::FREE;
        }
    }

    fn replace(&mut self, location: &Location, summary: Option<RecordSummary>) -> Option<SlotId> {
        let slot = self.table.find_or_take(location)?;
        self.reset_slot(slot, summary);
        Some(slot)
    }

    /// Drops what is cached for a slot, and gives the slot a new summary. If the slot had a block of its own,
    /// returns the index of that block, which is now empty.
    fn reset_slot(&mut self, slot: SlotId, summary: Option<RecordSummary>) -> Option<usize> {
        self.table[slot].set_summary(summary);
        if std::mem::take(&mut self.table[slot].cached) == Cached::Nothing {
            return None;
        }
        let index = self.index_of_block(self.table[slot].place.block);
        let Block::Decoded(entry) = &mut self.blocks[index] else { return None };
        self.bytes -= entry.take()?.memory_bytes;
        Some(index)
    }

    fn block_bytes(&self) -> usize {
        BLOCK_BYTES_MAX.min(self.bytes_max / SIZE_LIMIT_DIVISOR)
    }

    /// Caches encoded bytes. Returns false if they are so large that the end of a block might go to waste.
    fn try_encode(&mut self, slot: SlotId, location: &Location, record: &[u8]) -> bool {
        let key = &location.key;
        let entry = EncodedEntry { slot, bucket: key.bucket.0, key: &key.key, record };
        let fits = entry.len() <= self.block_bytes() / SIZE_LIMIT_DIVISOR;
        if fits {
            self.push_encoded(entry);
        }
        fits
    }

    fn push_encoded(&mut self, entry: EncodedEntry<'_>) {
        loop {
            let open = self.open_block.map(|block| (block, self.index_of_block(block)));
            if let Some((block, index)) = open
                && let Some(Block::Encoded(entries)) = self.blocks.get_mut(index)
                && entry.len() <= entries.capacity() - entries.len()
            {
                let slot = &mut self.table[entry.slot];
                slot.place = Place { block, offset: offset_in_block(entries.len()) };
                slot.cached =
                    if entry.record.is_empty() { Cached::Absence } else { Cached::Record };
                return entry.append_to(entries);
            }
            let block = Block::Encoded(Vec::with_capacity(self.block_bytes()));
            self.open_block = Some(self.push_block(block));
        }
    }

    fn push_decoded(&mut self, entry: Box<DecodedEntry>) {
        let slot = entry.slot;
        let block = self.push_block(Block::Decoded(Some(entry)));
        self.table[slot].place = Place { block, offset: 0 };
        self.table[slot].cached = Cached::Record;
    }

    /// Appends a block to the queue, and returns its number.
    fn push_block(&mut self, block: Block) -> u32 {
        let index = u32::try_from(self.blocks.len()).expect("blocks take memory");
        self.bytes += block.memory_bytes();
        self.blocks.push_back(block);
        self.first_block.wrapping_add(index)
    }

    const fn index_of_block(&self, block: u32) -> usize {
        block.wrapping_sub(self.first_block) as usize
    }

    fn evict_while_full(&mut self) {
        while self.bytes > self.bytes_max {
            let number = self.first_block;
            let block = self.blocks.pop_front().expect("a full cache has blocks");
            self.first_block = number.wrapping_add(1);
            self.open_block.take_if(|open| *open == number);
            self.bytes -= block.memory_bytes();
            match block {
                Block::Encoded(entries) => self.evict_encoded_block(number, &entries),
                Block::Decoded(Some(entry)) if self.evict(entry.slot) => self.push_decoded(entry),
                Block::Decoded(_) => {}
            }
            if self.blocks.len() < self.blocks.capacity() / 4 {
                self.blocks.shrink_to(2 * self.blocks.len());
            }
        }
    }

    /// Evicts the entries of a block, except for used records.
    fn evict_encoded_block(&mut self, block: u32, entries: &[u8]) {
        // If every record could stay, one insertion might copy the whole cache.
        let mut kept_bytes_max = entries.len() / 8 * 7;
        let mut offset = 0;
        while offset < entries.len() {
            let entry = EncodedEntry::parse(&entries[offset..]);
            let place = Place { block, offset: offset_in_block(offset) };
            offset += entry.len();
            if self.table[entry.slot].place == place
                && self.evict(entry.slot)
                && let Some(left) = kept_bytes_max.checked_sub(entry.len())
            {
                kept_bytes_max = left;
                self.push_encoded(entry);
            }
        }
    }

    /// Notes that nothing is cached for a slot any more. Returns true if its record deserves to stay.
    fn evict(&mut self, slot: SlotId) -> bool {
        std::mem::take(&mut self.table[slot].cached) == Cached::UsedRecord
    }
}

/// True if a record is worth keeping decoded. A hint is, because only the node's own records have entries.
fn is_slow_to_decode(location: &Location, stored: &StoredRecord) -> bool {
    location.is_hint()
        || stored.index_entries.get().is_some()
        || stored.record.version_set.mode_behavior().has_computed_value()
        || record_chunks::is_chunked(&stored.bytes)
}
