//! A cache of recently used records, so that a hot key is not read and decoded for every request.
//!
//! It keeps the last durable state of each record. If the disk is corrupted meanwhile, the cache
//! still has the correct bytes, and the next write restores them. But the replica reads the disk
//! before it confirms that a cached record is stored. The scrub and comparisons find such corruption,
//! because they read the store itself.
//!
//! The cache also remembers absent keys. A conditional put of a new key therefore reads each replica's disk
//! once to check the condition, and not again to write.
//!
//! The cache is limited by size. It evicts records with the CLOCK algorithm (Corbató, 1968), which
//! is cheaper than strict LRU.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use quorate_model::storage::RecordKey;
use quorate_ring::NodeId;
use rustc_hash::FxBuildHasher;
use xxhash_rust::xxh3::xxh3_64;

use super::{local_record::StoredRecord, record_location::Location};

/// Approximate memory of a cached record, in addition to its key and its encoded bytes.
const RECORD_OVERHEAD_BYTES: usize = 1_200;
/// A record is not cached if it is larger than the cache's capacity divided by this number.
const RECORD_SIZE_LIMIT_DIVISOR: usize = 16;

/// The key of the cache's hash map: a hash of the record's key and, for a hint, the replica it is meant for.
/// Unlike a `Location`, it needs no allocation. On a collision, the later record replaces the earlier.
type CacheKey = (u64, Option<NodeId>);

fn cache_key(location: &Location) -> CacheKey {
    let RecordKey { token, bucket, key } = &location.key;
    // All items of a collection share one token, so mix in a hash of the item's key.
    let item = bucket.is_sorted_bucket().then(|| xxh3_64(key));
    (token ^ item.unwrap_or(0), location.hint_for)
}

#[derive(Debug)]
struct CachedRecord {
    /// The record's key, in a buffer of its own: a `Location`'s key may keep a large network frame alive.
    key: RecordKey,
    /// None if the record was removed from the cache. The entry stays until CLOCK eviction reaches it.
    stored: Option<Arc<StoredRecord>>,
    /// The memory of `stored` when it was cached. A record grows when its index entries are computed.
    stored_bytes: usize,
    /// True if the store had no record at the last read, and the key was not changed since.
    is_absent: bool,
    recently_used: bool,
}

impl CachedRecord {
    fn empty(location: &Location) -> Self {
        Self {
            key: location.key.deep_copy(),
            stored: None,
            stored_bytes: 0,
            is_absent: false,
            recently_used: false,
        }
    }

    /// Returns true if this is the record at `location`, and not another one with the same
    /// [`CacheKey`].
    fn matches_location(&self, location: &Location) -> bool {
        self.key == location.key
    }
}

/// A hash map, because a lookup in a tree would miss the CPU cache at every level.
#[expect(clippy::disallowed_types, reason = "it is never iterated")]
type Records = std::collections::HashMap<CacheKey, CachedRecord, FxBuildHasher>;

/// The cached records, within a limit of bytes.
#[derive(Debug)]
pub(super) struct RecordCache {
    bytes_max: usize,
    bytes: usize,
    records: Records,
    /// The order in which CLOCK eviction visits the cached records. Contains each record's cache key once.
    eviction_queue: VecDeque<CacheKey>,
}

impl RecordCache {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            bytes: 0,
            records: Records::with_hasher(FxBuildHasher),
            eviction_queue: VecDeque::new(),
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.bytes_max);
    }

    /// Returns the cached record, and marks it as used.
    pub(super) fn get_and_mark_used(&mut self, location: &Location) -> Option<Arc<StoredRecord>> {
        let entry = self.entry_mut(location)?;
        entry.recently_used = true;
        entry.stored.clone()
    }

    /// Returns the cached record. Does not mark it as used.
    pub(super) fn peek(&self, location: &Location) -> Option<&Arc<StoredRecord>> {
        let entry = self.records.get(&cache_key(location))?;
        entry.stored.as_ref().filter(|_| entry.matches_location(location))
    }

    /// Returns the cached record if it was decoded from exactly these bytes. Does not mark it as
    /// used.
    pub(super) fn peek_if_same_bytes(
        &self,
        location: &Location,
        bytes: &Bytes,
    ) -> Option<&Arc<StoredRecord>> {
        self.peek(location).filter(|stored| stored.has_same_encoding(bytes))
    }

    fn entry_mut(&mut self, location: &Location) -> Option<&mut CachedRecord> {
        let entry = self.records.get_mut(&cache_key(location))?;
        entry.matches_location(location).then_some(entry)
    }

    /// Caches a record, and replaces the previous one at that location.
    pub(super) fn insert(&mut self, location: &Location, stored: &Arc<StoredRecord>) {
        self.replace(location, Some(stored));
    }

    /// Notes that the store has no record at this location.
    pub(super) fn insert_absence(&mut self, location: &Location) {
        self.replace(location, None);
    }

    /// True if the store is known to have no record at this location.
    pub(super) fn is_known_absent(&self, location: &Location) -> bool {
        let entry = self.records.get(&cache_key(location));
        entry.is_some_and(|entry| entry.is_absent && entry.matches_location(location))
    }

    fn replace(&mut self, location: &Location, stored: Option<&Arc<StoredRecord>>) {
        let stored_bytes = stored.map_or(0, |stored| stored.memory_bytes());
        let size = entry_memory_bytes(&location.key, stored_bytes);
        if size * RECORD_SIZE_LIMIT_DIVISOR > self.bytes_max {
            return self.remove(location);
        }
        let cache_key = cache_key(location);
        let entry = self
            .records
            .entry(cache_key)
            .and_modify(|entry| self.bytes -= entry_memory_bytes(&entry.key, entry.stored_bytes))
            .or_insert_with(|| {
                self.eviction_queue.push_back(cache_key);
                CachedRecord::empty(location)
            });
        if !entry.matches_location(location) {
            *entry = CachedRecord::empty(location);
        }
        entry.stored = stored.cloned();
        entry.is_absent = stored.is_none();
        entry.stored_bytes = stored_bytes;
        self.bytes += size;
        while self.bytes > self.bytes_max {
            self.run_clock_eviction_step();
        }
    }

    /// Removes a record from the cache.
    pub(super) fn remove(&mut self, location: &Location) {
        if let Some(entry) = self.entry_mut(location) {
            entry.stored = None;
            entry.is_absent = false;
            let gone = std::mem::take(&mut entry.stored_bytes);
            self.bytes -= gone;
        }
    }

    /// One step of CLOCK eviction: evicts the next record, unless it was used since the last visit.
    fn run_clock_eviction_step(&mut self) {
        let cache_key = self.eviction_queue.pop_front().expect("a full cache has entries");
        let entry = self.records.get_mut(&cache_key).expect("queued keys exist");
        if std::mem::take(&mut entry.recently_used) {
            self.eviction_queue.push_back(cache_key);
        } else if let Some(gone) = self.records.remove(&cache_key) {
            self.bytes -= entry_memory_bytes(&gone.key, gone.stored_bytes);
        }
    }
}

const fn entry_memory_bytes(key: &RecordKey, stored_bytes: usize) -> usize {
    RECORD_OVERHEAD_BYTES + key.key.len() + stored_bytes
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_model::storage::{BucketId, format::Record};

    use super::*;

    fn location(key: u8) -> Location {
        Location::own_record(RecordKey::new(
            key.into(),
            BucketId(1),
            Bytes::copy_from_slice(&[key]),
        ))
    }

    fn stored(bytes: &'static [u8]) -> Arc<StoredRecord> {
        Arc::new(StoredRecord::new(Record::default(), Bytes::from_static(bytes)))
    }

    #[test]
    fn cached_absence_is_per_key_and_cleared_by_write() {
        let mut cache = RecordCache::new(RECORD_OVERHEAD_BYTES * RECORD_SIZE_LIMIT_DIVISOR + 100);
        let mut other = location(1);
        other.key.key = Bytes::from_static(b"other");
        for written in [stored(b"small"), stored(&[0; 100])] {
            cache.insert_absence(&location(1));
            assert!(cache.is_known_absent(&location(1)) && !cache.is_known_absent(&other));
            cache.insert(&location(1), &written);
            assert!(!cache.is_known_absent(&location(1)));
        }
    }

    #[test]
    fn cache_returns_latest_record_until_removed() {
        let mut cache = RecordCache::new(1 << 20);
        cache.insert(&location(1), &stored(b"old"));
        cache.insert(&location(1), &stored(b"new"));
        assert_eq!(cache.get_and_mark_used(&location(1)).unwrap().bytes, "new");
        cache.remove(&location(1));
        assert!(cache.get_and_mark_used(&location(1)).is_none());
        assert_eq!((cache.bytes, cache.eviction_queue.len()), (RECORD_OVERHEAD_BYTES + 1, 1));
        cache.insert(&location(1), &stored(b"again"));
        assert_eq!(cache.get_and_mark_used(&location(1)).unwrap().bytes, "again");
        assert_eq!(cache.eviction_queue.len(), 1);
    }

    #[test]
    fn cached_record_is_reused_only_for_same_key_and_stored_bytes() {
        let mut cache = RecordCache::new(1 << 20);
        cache.insert(&location(1), &stored(b"value"));
        let [value, other] = [b"value", b"other"].map(|bytes| Bytes::from_static(bytes));
        assert!(cache.peek_if_same_bytes(&location(1), &value).is_some());
        assert!(cache.peek_if_same_bytes(&location(1), &other).is_none());
        assert!(cache.peek_if_same_bytes(&location(2), &value).is_none());
        cache.remove(&location(1));
        assert!(cache.peek_if_same_bytes(&location(1), &value).is_none());
    }

    #[test]
    fn token_collision_evicts_earlier_record() {
        let mut cache = RecordCache::new(1 << 20);
        let mut other = location(1);
        other.key.key = Bytes::from_static(b"other");
        cache.insert(&location(1), &stored(b"value"));
        cache.remove(&other);
        assert!(cache.get_and_mark_used(&other).is_none());
        assert_eq!(cache.get_and_mark_used(&location(1)).unwrap().bytes, "value");
        cache.insert(&other, &stored(b"another"));
        assert!(cache.get_and_mark_used(&location(1)).is_none());
        assert_eq!(cache.get_and_mark_used(&other).unwrap().bytes, "another");
        assert_eq!(cache.bytes, RECORD_OVERHEAD_BYTES + 5 + 7);
        assert_eq!(cache.eviction_queue.len(), 1);
    }

    #[test]
    fn oversized_record_invalidates_cached_version() {
        let mut cache = RecordCache::new(RECORD_OVERHEAD_BYTES * RECORD_SIZE_LIMIT_DIVISOR + 100);
        cache.insert(&location(1), &stored(b"small"));
        assert!(cache.get_and_mark_used(&location(1)).is_some());
        cache.insert(&location(1), &stored(&[0; 100]));
        assert!(cache.get_and_mark_used(&location(1)).is_none());
    }

    #[test]
    fn cache_respects_size_limit_and_keeps_hot_record() {
        let mut cache = RecordCache::new(RECORD_OVERHEAD_BYTES * 20);
        for key in 0..200 {
            cache.insert(&location(key), &stored(b"value"));
            assert!(cache.get_and_mark_used(&location(0)).is_some(), "{key}");
            assert!(cache.bytes <= cache.bytes_max);
            assert_eq!(cache.records.len(), cache.eviction_queue.len());
        }
        assert!(cache.get_and_mark_used(&location(199)).is_some());
        assert!(cache.get_and_mark_used(&location(100)).is_none());
    }
}
