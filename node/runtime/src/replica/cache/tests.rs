//! Tests the cache's capacity and eviction, and compares it with a map.

use std::collections::BTreeMap;

use proptest::{collection::vec, prelude::*};
use quorate_model::{
    storage::{
        BucketId, RecordKey,
        expiry_gc_schedule::{ScheduledTask, ScheduledTaskKind},
    },
    versions::fixtures::{dot_allocator, put},
};

use super::*;
use crate::{
    message::RecordHash,
    replica::{UnreadRecord, local_record::encode_as_local_record},
};

fn cache(cache_bytes_max: usize, record_hashes_max: usize) -> RecordCache {
    let limits = Limits { cache_bytes_max, record_hashes_max, ..Limits::default() };
    RecordCache::new(&limits, MemberId::new(1))
}

fn location(token: u64, key: u64) -> Location {
    Location::own_record(RecordKey::new(token, BucketId(2), format!("user{key:08}").into()))
}

fn record(location: &Location, id: u64, value_bytes: usize) -> Arc<StoredRecord> {
    let state = put(None, &mut dot_allocator(1), id.into(), &[], Some(&"v".repeat(value_bytes)));
    Arc::clone(encode_as_local_record(&location.key, state, false).stored().unwrap())
}

const fn summary(id: u64) -> RecordSummary {
    RecordSummary { hash: RecordHash(id), overwritable: None }
}

fn insert(cache: &mut RecordCache, key: u64, value_bytes: usize) {
    let location = location(key, key);
    cache.insert(&location, &record(&location, key, value_bytes), Some(summary(key)));
}

fn is_cached(cache: &RecordCache, key: u64) -> bool {
    cache.peek(&location(key, key)).is_some()
}

#[test]
fn cache_holds_far_more_encoded_records_than_decoded_ones() {
    const BYTES: usize = 4 << 20;
    for (value_bytes, factor) in [(1_000, 2), (100, 5)] {
        let first = location(0, 0);
        let decoded = DECODED_OVERHEAD_BYTES
            + first.key.key.len()
            + record(&first, 0, value_bytes).memory_bytes();
        let keys = (factor * BYTES / decoded) as u64;
        let mut cache = cache(BYTES, 1 << 18);
        (0..keys).for_each(|key| insert(&mut cache, key, value_bytes));
        assert!((0..keys).all(|key| is_cached(&cache, key)), "{value_bytes} bytes");
    }
}

#[test]
fn slot_takes_32_bytes() {
    assert_eq!((size_of::<Slot>(), HASH_TABLE_SLOT_BYTES), (32, 33));
}

#[test]
fn eviction_keeps_used_record_and_hashes_of_evicted_ones() {
    // A small record is encoded, and a large one is kept decoded.
    for value_bytes in [10, 2_000] {
        let mut cache = cache(64 << 10, 1 << 14);
        for key in 0..1_000 {
            insert(&mut cache, key, value_bytes);
            assert!(cache.get_and_mark_used(&location(0, 0)).is_some(), "{key}");
        }
        assert!(is_cached(&cache, 999) && !is_cached(&cache, 100));
        assert_eq!(cache.summary(&location(100, 100)), Some(summary(100)));
    }
}

#[test]
fn rewriting_decoded_record_takes_no_more_memory() {
    let mut cache = cache(1 << 20, 8);
    (0..100).for_each(|_| insert(&mut cache, 0, 10_000));
    assert_eq!(cache.blocks.len(), 1);
}

#[test]
fn full_set_displaces_hashes_before_cached_records() {
    let mut cache = cache(1 << 20, 8);
    insert(&mut cache, 0, 10);
    (1..100).for_each(|key| cache.insert_summary(&location(key, key), Some(summary(key))));
    assert!(is_cached(&cache, 0));
    assert_eq!((1..100).filter(|key| cache.summary(&location(*key, *key)).is_some()).count(), 7);
}

#[test]
fn cleanup_after_the_year_2106_makes_record_not_overwritable() {
    let mut cache = cache(0, 8);
    for (unix_second, is_kept) in [(u32::MAX.into(), true), (1 << 32, false)] {
        let cleanup = Some(ScheduledTask { kind: ScheduledTaskKind::Expiry, unix_second });
        let overwritable = Some(UnreadRecord { merkle_hash: 5, cleanup });
        cache.insert_summary(&location(1, 1), Some(RecordSummary { overwritable, ..summary(1) }));
        let found = cache.summary(&location(1, 1)).unwrap();
        assert_eq!(found.overwritable, overwritable.filter(|_| is_kept));
    }
}

proptest! {
    /// Pairs of keys share a token, and so a slot.
    #[test]
    fn cache_returns_only_latest_state_of_same_key_and_accounts_for_its_memory(
        bytes_max in prop_oneof![Just(0), 0..100_000_usize],
        slots in prop_oneof![Just(0), Just(8), Just(64)],
        steps in vec((0..24_u64, 0..16_u8, prop_oneof![0..200_usize, 0..3_000_usize]), 0..300),
    ) {
        let mut cache = cache(bytes_max, slots);
        let mut model: BTreeMap<Location, Option<Bytes>> = BTreeMap::new();
        for (id, (key, action, value_bytes)) in (1..).zip(steps) {
            let mut location = location(key / 2, key);
            location.hint_for = (key >= 20 && action > 0).then(|| MemberId::new(key));
            match action {
                0 => {
                    cache.insert_absence(&location);
                    model.insert(location, None);
                }
                1 | 2 => {
                    if action == 1 { cache.remove(&location) } else { cache.insert_summary(&location, None) }
                    model.remove(&location);
                }
                3..=10 => {
                    let stored = record(&location, id, value_bytes);
                    cache.insert(&location, &stored, Some(summary(id)));
                    model.insert(location, Some(stored.bytes.clone()));
                }
                _ => drop(cache.get_and_mark_used(&location)),
            }
            prop_assert!(cache.bytes <= bytes_max);
            prop_assert_eq!(cache.bytes, cache.blocks.iter().map(Block::memory_bytes).sum::<usize>());
            for location in (0..24).map(|key| self::location(key / 2, key)).chain(model.keys().cloned()) {
                if let Some(found) = cache.peek(&location) {
                    prop_assert_eq!(Some(&found.encoded_bytes().cloned()), model.get(&location));
                }
            }
        }
    }
}
