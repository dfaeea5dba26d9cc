//! Asks RocksDB to compact the key ranges in which deletes have left much garbage.
//!
//! RocksDB compacts a level when it grows. A client's delete replaces a large record by a tiny tombstone
//! record, so no level grows, and the space would stay in use on an idle store. The writer therefore samples
//! how much its deletes and tiny values free. A restart forgets that estimate; the space then comes back
//! with ordinary compactions, at the latest after RocksDB's 30 days.

use std::{collections::BTreeMap, error::Error, mem};

use quorate_core::effect::api::Compaction;
use rand::Rng as _;
use rand_pcg::Pcg64Mcg;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};

use super::{Rocks, settings::memtable_bytes};
use crate::disk::{
    adapter::{Adapter as _, Batch},
    layout::store_key,
    maintenance::{TICK, Threshold},
    writer::SharedWriter,
};

/// A larger value is not a tombstone. Such values make levels grow.
const TINY_BYTES: usize = 512;
/// So many changes after each look are measured exactly, because a few deletes may free large values.
const EXACT_CHANGES: u64 = 512;
/// Of further changes, one in so many is measured.
const SAMPLE_STEP: u64 = 64;
/// The ticks between two looks at the garbage.
const TICKS_PER_LOOK: u64 = 20;
/// RocksDB checks every five seconds whether a full disk has room again. It gets twice that time.
const RESUME_TICKS: u64 = 40;
/// A compaction proceeds in slices of at least this many SSTables, and reports its progress in between.
const SLICE_TABLES: usize = 64;

/// An estimate of the bytes that compactions would free.
pub(super) struct Garbage {
    /// By the key prefix of a table or bucket.
    by_prefix: BTreeMap<Vec<u8>, Span>,
    /// The deletes and tiny values since the last look.
    changes: u64,
    /// The bytes of all batches since the last look.
    written: u64,
    random: Pcg64Mcg,
}

/// The keys from `first` to `last`, with the uncompressed bytes of their garbage. Dropping a bucket deletes keys
/// in order, and the span spares compacting those that it has not reached.
#[derive(Clone)]
struct Span {
    first: Vec<u8>,
    last: Vec<u8>,
    dead: u64,
}

impl Span {
    fn everything(dead: u64) -> Self {
        Self {
            first: Vec::new(),
            last: vec![u8::MAX],
            dead,
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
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

    fn note(&mut self, key: &[u8], dead: u64) {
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

/// Maintains the engine until it closes.
pub(super) fn run(rocks: &Rocks, writer: &SharedWriter) {
    let mut stuck_ticks = 0;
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
        let is_writable = rocks.check_background().is_ok();
        let has_room = |free| free >= 4 * memtable_bytes(rocks.options);
        let is_stuck = !is_writable
            && rocks.queue.check().is_ok()
            && fs4::available_space(&rocks.dir).is_ok_and(has_room);
        stuck_ticks = if is_stuck { stuck_ticks + 1 } else { 0 };
        if stuck_ticks == RESUME_TICKS {
            stuck_ticks = 0;
            rocks.reopen(writer);
        } else if let Some(fulfilled) = wish {
            let failure = reclaim(rocks, Span::everything(0))
                .err()
                .map(|error| error.to_string());
            rocks.queue.state().compaction = Compaction {
                fulfilled,
                percent: 0,
                failure,
            };
        } else if is_writable
            && tick.is_multiple_of(TICKS_PER_LOOK)
            && let Some(span) = choose(rocks)
        {
            match reclaim(rocks, span) {
                Err(error) if !rocks.queue.state().stop => {
                    tracing::warn!(%error, "the store cannot reclaim disk space");
                }
                Ok(()) | Err(_) => {}
            }
        }
    }
}

/// Returns the span that is most worth compacting, if any is.
fn choose(rocks: &Rocks) -> Option<Span> {
    let mut garbage = rocks.garbage();
    garbage.changes = 0;
    let is_busy = mem::take(&mut garbage.written) >= rocks.options.memtable_bytes_max;
    let mut candidates: Vec<Span> = garbage.by_prefix.values().cloned().collect();
    drop(garbage);
    candidates.sort_by_key(|span| std::cmp::Reverse(span.dead));
    // Many small buckets may be worth it only together.
    candidates.push(Span::everything(
        candidates.iter().map(|span| span.dead).sum(),
    ));
    let is_low = fs4::available_space(&rocks.dir)
        .is_ok_and(|free| free < rocks.options.disk_low_bytes + rocks.compaction_room());
    let Threshold { least, parts } = Threshold::new(is_low, is_busy);
    let db = rocks.db().ok()?;
    let cost = |span: &Span| {
        let sizes = db.get_approximate_sizes(&[rocksdb::Range::new(&span.first, &span.last)]);
        sizes.iter().sum::<u64>().max(rocks.compaction_room())
    };
    candidates
        .into_iter()
        .find(|span| span.dead >= least && span.dead >= cost(span) / parts)
}

/// Compacts a span. Its garbage is forgotten unless that fails.
fn reclaim(rocks: &Rocks, mut span: Span) -> Result<(), Box<dyn Error>> {
    let overlaps =
        |_: &Vec<u8>, other: &mut Span| span.first <= other.last && other.first <= span.last;
    let taken: Vec<_> = rocks.garbage().by_prefix.extract_if(.., overlaps).collect();
    // The span may have grown since it was chosen.
    for (_, grown) in &taken {
        span.first = span.first.min(grown.first.clone());
        span.last = span.last.max(grown.last.clone());
    }
    compact(rocks, span).inspect_err(|_| {
        let mut garbage = rocks.garbage();
        for (_, span) in taken {
            garbage.note(&span.first, span.dead);
            garbage.note(&span.last, 0);
        }
    })
}

/// Compacts a span down to the last level. Writes and other compactions continue.
fn compact(rocks: &Rocks, span: Span) -> Result<(), Box<dyn Error>> {
    let db = rocks.db()?;
    let starts = db
        .live_files()?
        .into_iter()
        .filter_map(|file| file.start_key);
    let mut starts: Vec<_> = starts.filter(|key| span.contains(key)).collect();
    starts.sort();
    let step = SLICE_TABLES.max(starts.len() / 100);
    let mut bounds = vec![span.first];
    bounds.extend(starts.into_iter().step_by(step).skip(1));
    bounds.push(span.last);

    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    let errors = rocks.number("background-errors");
    for (done, slice) in bounds.windows(2).enumerate() {
        rocks.queue.state().compaction.percent =
            u8::try_from(100 * done / (bounds.len() - 1)).unwrap_or(100);
        // This call does not return its error.
        db.compact_range_opt(slice.first(), slice.last(), &options);
        if rocks.queue.state().stop {
            return Err("it was interrupted".into());
        }
        rocks.check_background()?;
        if rocks.number("background-errors") > errors {
            return Err("the disk has no room for a compaction".into());
        }
    }
    Ok(())
}
