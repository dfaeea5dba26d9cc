//! Asks RocksDB to compact the key ranges in which deletes have left much garbage.
//!
//! RocksDB compacts a level when it grows. A client's delete replaces a large record by a tiny tombstone
//! record, so no level grows, and the space would stay in use on an idle store. The writer therefore samples
//! how much its deletes and tiny values free. A restart forgets that estimate; the space then comes back
//! with ordinary compactions, at the latest after RocksDB's 30 days.

use std::{collections::BTreeMap, mem};

use quorate_core::{effect::api::Compaction, model::key::past_prefix};
use rand::Rng as _;
use rand_pcg::Pcg64Mcg;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};

use super::Rocks;
use crate::disk::{
    adapter::{Adapter as _, Batch},
    layout::store_key,
    maintenance::{TICK, Threshold},
};

/// A larger value is not a tombstone. Such values make levels grow.
const TINY_BYTES: usize = 512;
/// So many changes after each look are measured exactly, because a few deletes may free large values.
const EXACT_CHANGES: u64 = 512;
/// Of further changes, one in so many is measured.
const SAMPLE_STEP: u64 = 64;
/// The ticks between two looks at the garbage.
const TICKS_PER_LOOK: u64 = 20;
/// A compaction proceeds in slices of at least this many SSTables, and reports its progress in between.
const SLICE_TABLES: usize = 64;

/// An estimate of the bytes that compactions would free.
pub(super) struct Garbage {
    /// Uncompressed bytes, by the key prefix of a table or bucket.
    by_prefix: BTreeMap<Vec<u8>, u64>,
    /// The deletes and tiny values since the last look.
    changes: u64,
    /// The bytes of all batches since the last look.
    written: u64,
    random: Pcg64Mcg,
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
    /// Estimates the bytes that a batch is about to free, by key prefix.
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
                freed.push((
                    &key[..key.len() - store_key(key).len()],
                    bytes as u64 * step,
                ));
            }
        }
        freed.retain(|(_, bytes)| *bytes > 0);
        freed
    }

    /// Counts a batch of `written` bytes that has been applied.
    pub(super) fn add(&mut self, freed: Vec<(&[u8], u64)>, written: usize) {
        self.written += written as u64;
        for (prefix, bytes) in freed {
            *self.by_prefix.entry(prefix.to_vec()).or_default() += bytes;
        }
    }
}

/// Maintains the engine until it closes.
pub(super) fn run(rocks: &Rocks) {
    for tick in 1..u64::MAX {
        rocks.queue.sleep(TICK);
        // Nothing can be repaired while the database is open.
        rocks.queue.change(|state| state.is_awaited = false);
        let state = rocks.queue.state();
        if state.stop {
            return;
        }
        let wish = Some(state.wished).filter(|wish| *wish > state.compaction.fulfilled);
        drop(state);
        if let Some(fulfilled) = wish {
            let failure = compact(rocks, &[]).err();
            rocks.queue.state().compaction = Compaction {
                fulfilled,
                percent: 0,
                failure,
            };
        } else if rocks.check_background().is_ok()
            && tick.is_multiple_of(TICKS_PER_LOOK)
            && let Some(prefix) = choose(rocks)
        {
            match compact(rocks, &prefix) {
                Err(error) if !rocks.queue.state().stop => {
                    tracing::warn!(error, "the store cannot reclaim disk space")
                }
                Ok(()) | Err(_) => {}
            }
        }
    }
}

/// Returns the key prefix that is most worth compacting, if any is.
fn choose(rocks: &Rocks) -> Option<Vec<u8>> {
    let mut garbage = rocks.garbage();
    garbage.changes = 0;
    let is_busy = mem::take(&mut garbage.written) >= rocks.options.memtable_bytes_max;
    let mut candidates = Vec::from_iter(garbage.by_prefix.clone());
    drop(garbage);
    candidates.sort_by_key(|(_, dead)| std::cmp::Reverse(*dead));
    // Many small buckets may be worth it only together.
    candidates.push((Vec::new(), candidates.iter().map(|(_, dead)| dead).sum()));
    let is_low = fs4::available_space(&rocks.dir)
        .is_ok_and(|free| free < rocks.options.disk_low_bytes + rocks.compaction_room());
    let Threshold { least, parts } = Threshold::new(is_low, is_busy);
    let cost = |prefix: &[u8]| {
        let sizes = rocks
            .db
            .get_approximate_sizes(&[rocksdb::Range::new(prefix, &end_of(prefix))]);
        sizes.iter().sum::<u64>().max(rocks.compaction_room())
    };
    let is_worth =
        |(prefix, dead): &(Vec<u8>, u64)| *dead >= least && *dead >= cost(prefix) / parts;
    candidates
        .into_iter()
        .find(is_worth)
        .map(|(prefix, _)| prefix)
}

/// Compacts all keys with this prefix down to the last level. Writes and other compactions continue.
fn compact(rocks: &Rocks, prefix: &[u8]) -> Result<(), String> {
    let mut reclaimed = rocks.garbage().by_prefix.clone();
    reclaimed.retain(|key, _| key.starts_with(prefix));
    let range = prefix.to_vec()..end_of(prefix);
    let starts = rocks
        .db
        .live_files()?
        .into_iter()
        .filter_map(|file| file.start_key);
    let mut starts: Vec<_> = starts.filter(|key| range.contains(key)).collect();
    starts.sort();
    let step = SLICE_TABLES.max(starts.len() / 100);
    let mut bounds = vec![range.start];
    bounds.extend(starts.into_iter().step_by(step).skip(1));
    bounds.push(range.end);

    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    let errors = rocks.number("background-errors");
    for (done, slice) in bounds.windows(2).enumerate() {
        rocks.queue.state().compaction.percent =
            u8::try_from(100 * done / (bounds.len() - 1)).unwrap_or(100);
        // This call does not return its error.
        rocks
            .db
            .compact_range_opt(slice.first(), slice.last(), &options);
        if rocks.queue.state().stop {
            return Err("it was interrupted".to_owned());
        }
        rocks.check_background().map_err(|halt| halt.to_string())?;
        if rocks.number("background-errors") > errors {
            return Err("the disk has no room for a compaction".to_owned());
        }
    }
    rocks.garbage().by_prefix.retain(|key, dead| {
        *dead -= reclaimed.get(key).unwrap_or(&0);
        *dead > 0
    });
    Ok(())
}

/// Returns a key after all keys with this prefix.
fn end_of(prefix: &[u8]) -> Vec<u8> {
    if prefix.is_empty() {
        vec![u8::MAX]
    } else {
        past_prefix(prefix).to_vec()
    }
}
