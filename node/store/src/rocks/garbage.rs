//! Estimates in which key ranges deletes have left much garbage.
//!
//! RocksDB compacts a level when it grows. A client's delete replaces a large record by a tiny tombstone
//! record, so no level grows, and the space would stay in use on an idle store. The writer therefore samples
//! how much its deletes and tiny values free. A restart forgets that estimate; the space then comes back
//! with ordinary compactions, at the latest after RocksDB's 30 days.

use std::collections::BTreeMap;

use rand::Rng as _;
use rand_pcg::Pcg64Mcg;
use rocksdb::DB;

use crate::disk::{adapter::Batch, layout::store_key};

/// A larger value is not a tombstone. Such values make levels grow.
const TINY_BYTES: usize = 512;
/// So many changes after each look are measured exactly, because a few deletes may free large values.
const EXACT_CHANGES: u64 = 512;
/// Of further changes, one in so many is measured.
const SAMPLE_STEP: u64 = 64;

/// An estimate of the bytes that compactions would free.
pub(super) struct Garbage {
    /// By the key prefix of a table or bucket.
    pub(super) by_prefix: BTreeMap<Vec<u8>, Span>,
    /// The deletes and tiny values since the last look.
    pub(super) changes: u64,
    /// The bytes of all batches since the last look.
    pub(super) written: u64,
    random: Pcg64Mcg,
}

/// The keys from `first` to `last`, with the uncompressed bytes of their garbage. Dropping a bucket
/// deletes keys in order, and the span spares compacting those that it has not reached.
#[derive(Clone)]
pub(super) struct Span {
    pub(super) first: Vec<u8>,
    pub(super) last: Vec<u8>,
    pub(super) dead: u64,
}

impl Span {
    pub(super) fn everything(dead: u64) -> Self {
        Self {
            first: Vec::new(),
            last: vec![u8::MAX],
            dead,
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        (&self.first[..]..=&self.last[..]).contains(&key)
    }
}

impl Default for Garbage {
    fn default() -> Self {
        Self {
            by_prefix: BTreeMap::new(),
            changes: 0,
            written: 0,
            random: Pcg64Mcg::new(1),
        }
    }
}

impl Garbage {
    /// Estimates the bytes that a batch is about to free, by key.
    pub(super) fn sample<'a>(&mut self, db: &DB, batch: &'a Batch<'_>) -> Vec<(&'a [u8], u64)> {
        let mut freed = Vec::new();
        for (key, value) in &batch.changes {
            if value.is_some_and(|value| value.len() > TINY_BYTES) {
                continue;
            }
            self.changes += 1;
            let step = if self.changes <= EXACT_CHANGES {
                1
            } else {
                SAMPLE_STEP
            };
            // An error only makes the estimate too low.
            if self.random.next_u64().is_multiple_of(step)
                && let Ok(Some(old)) = db.get_pinned(key)
            {
                let bytes = value.map_or(key.len() + old.len(), |new| {
                    old.len().saturating_sub(new.len())
                });
                freed.push((&key[..], bytes as u64 * step));
            }
        }
        freed.retain(|(_, bytes)| *bytes > 0);
        freed
    }

    /// Counts a batch of `written` bytes that has been applied.
    pub(super) fn add(&mut self, freed: Vec<(&[u8], u64)>, written: usize) {
        self.written += written as u64;
        for (key, bytes) in freed {
            self.note(key, bytes);
        }
    }

    pub(super) fn note(&mut self, key: &[u8], dead: u64) {
        let prefix = key[..key.len() - store_key(key).len()].to_vec();
        let span = self.by_prefix.entry(prefix).or_insert_with(|| Span {
            first: key.to_vec(),
            last: key.to_vec(),
            dead: 0,
        });
        span.dead += dead;
        if *key < *span.first {
            key.clone_into(&mut span.first);
        } else if *key > *span.last {
            key.clone_into(&mut span.last);
        }
    }
}
