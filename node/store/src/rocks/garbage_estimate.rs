//! Estimates in which key ranges deletes have left much garbage.
//!
//! RocksDB compacts a level when it grows. A client's delete replaces a large record by a tiny tombstone
//! record, so no level grows, and the space would stay in use on an idle store. The writer therefore samples
//! how much its deletes and tiny values free. The estimate is saved in a file, so that it survives a restart.

use std::{collections::BTreeMap, fs, path::Path};

use quorate_model::storage::Table;
use rand::Rng as _;
use rand_pcg::Pcg64Mcg;
use rocksdb::DB;

use crate::disk::{
    engine_adapter::CommitBatch,
    key_layout::{engine_key_to_store_key, table_of_engine_key},
};

/// Values above this size are not sampled: they are not tombstones, and trigger compactions by themselves.
const TOMBSTONE_BYTES_MAX: usize = 512;
/// This many changes after each garbage check are all measured, because a few deletes may free large values.
const CHANGES_BEFORE_SAMPLING: u64 = 512;
/// Beyond `CHANGES_BEFORE_SAMPLING`, one change in this many is measured.
const CHANGES_PER_SAMPLE: u64 = 64;

/// The file in the engine's folder that holds the estimate. If it is lost, space comes back with ordinary
/// compactions, at the latest after RocksDB's 30 days.
const ESTIMATE_FILE: &str = "GARBAGE";

/// An estimate of the bytes that compactions would free.
pub(super) struct GarbageEstimate {
    /// By the key prefix of a table or bucket.
    pub(super) by_prefix: BTreeMap<Vec<u8>, KeyRangeGarbage>,
    /// The number of deletes and tombstone-sized writes since the last garbage check.
    pub(super) changes: u64,
    /// The bytes written since the last garbage check.
    pub(super) written_bytes: u64,
    random: Pcg64Mcg,
}

/// A key range, and the uncompressed bytes of garbage in it. Dropping a bucket deletes keys in order, so
/// tracking the range avoids compacting keys that have not been deleted yet.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct KeyRangeGarbage {
    pub(super) first: Vec<u8>,
    pub(super) last: Vec<u8>,
    pub(super) dead_bytes: u64,
}

impl KeyRangeGarbage {
    pub(super) fn whole_keyspace(dead_bytes: u64) -> Self {
        Self { first: Vec::new(), last: vec![u8::MAX], dead_bytes }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        (&self.first[..]..=&self.last[..]).contains(&key)
    }
}

/// Saves the spans of an estimate in the folder `engine`. Returns false after an error.
pub(super) fn save(engine: &Path, spans: &[KeyRangeGarbage]) -> bool {
    let spans: Vec<_> =
        spans.iter().map(|span| (&span.first, &span.last, span.dead_bytes)).collect();
    rmp_serde::to_vec(&spans)
        .is_ok_and(|bytes| fs::write(engine.join(ESTIMATE_FILE), bytes).is_ok())
}

impl GarbageEstimate {
    /// Returns the estimate that was saved in the folder `engine`, or an empty one.
    pub(super) fn read(engine: &Path) -> Self {
        let mut garbage = Self {
            by_prefix: BTreeMap::new(),
            changes: 0,
            written_bytes: 0,
            random: Pcg64Mcg::new(1),
        };
        let bytes = fs::read(engine.join(ESTIMATE_FILE)).unwrap_or_default();
        let spans: Vec<(Vec<u8>, Vec<u8>, u64)> = rmp_serde::from_slice(&bytes).unwrap_or_default();
        for (first, last, dead_bytes) in spans {
            garbage.add_garbage_range(&KeyRangeGarbage { first, last, dead_bytes });
        }
        garbage
    }

    pub(super) fn garbage_ranges(&self) -> Vec<KeyRangeGarbage> {
        self.by_prefix.values().cloned().collect()
    }

    pub(super) fn add_garbage_range(&mut self, span: &KeyRangeGarbage) {
        self.add_dead_bytes(&span.first, span.dead_bytes);
        self.add_dead_bytes(&span.last, 0);
    }

    /// Estimates the bytes that a batch is about to free, by key.
    pub(super) fn estimate_freed_bytes<'a>(
        &mut self,
        db: &DB,
        batch: &'a CommitBatch<'_>,
    ) -> Vec<(&'a [u8], u64)> {
        let mut freed = Vec::new();
        for (key, value) in &batch.changes {
            // Every commit overwrites Merkle hashes and its number, which hardly changes their size.
            let keeps_size = || matches!(table_of_engine_key(key), None | Some(Table::Trees));
            if value.is_some_and(|value| value.len() > TOMBSTONE_BYTES_MAX || keeps_size()) {
                continue;
            }
            self.changes += 1;
            let step = if self.changes <= CHANGES_BEFORE_SAMPLING { 1 } else { CHANGES_PER_SAMPLE };
            // An error only makes the estimate too low.
            if self.random.next_u64().is_multiple_of(step)
                && let Ok(Some(old)) = db.get_pinned(key)
            {
                let bytes =
                    value.map_or(key.len() + old.len(), |new| old.len().saturating_sub(new.len()));
                freed.push((&key[..], bytes as u64 * step));
            }
        }
        freed.retain(|(_, bytes)| *bytes > 0);
        freed
    }

    /// Counts a batch of `written` bytes that has been applied.
    pub(super) fn record_batch_garbage(&mut self, freed: Vec<(&[u8], u64)>, written: usize) {
        self.written_bytes += written as u64;
        for (key, bytes) in freed {
            self.add_dead_bytes(key, bytes);
        }
    }

    fn add_dead_bytes(&mut self, key: &[u8], dead_bytes: u64) {
        let prefix = key[..key.len() - engine_key_to_store_key(key).len()].to_vec();
        let span = self.by_prefix.entry(prefix).or_insert_with(|| KeyRangeGarbage {
            first: key.to_vec(),
            last: key.to_vec(),
            dead_bytes: 0,
        });
        span.dead_bytes += dead_bytes;
        if *key < *span.first {
            key.clone_into(&mut span.first);
        } else if *key > *span.last {
            key.clone_into(&mut span.last);
        }
    }
}
