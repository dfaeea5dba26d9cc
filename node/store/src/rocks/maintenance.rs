//! The maintenance thread on RocksDB: it runs repairs, watches the WAL, sizes level 0, and compacts away
//! garbage.

use std::{error::Error, mem, time::Duration};

use quorate_model::storage::CompactionProgress;
use rocksdb::{BottommostLevelCompaction, CompactOptions};

use super::{
    adapter::RocksAdapter,
    garbage_estimate::{self, KeyRangeGarbage},
    repair::repair,
    settings::memtable_bytes,
};
use crate::{
    data_directory::free_bytes,
    disk::{
        engine_adapter::EngineAdapter as _, maintenance::ReclaimThreshold, writer::SharedWriter,
    },
};

/// How often the thread looks for background errors. A commit notices them by itself.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of ticks between two checks for reclaimable space.
const GARBAGE_CHECK_TICKS: u64 = 5;
/// Ticks to wait for RocksDB to resume after a full disk, before reopening it. It checks every five seconds.
const FULL_DISK_RESUME_WAIT_TICKS: u64 = 10;
/// A compaction proceeds in slices of at least this many SSTables, and reports its progress in between.
const SSTABLES_PER_COMPACTION_STEP: usize = 64;

/// Maintains the engine until it closes.
pub(super) fn run(rocks: &RocksAdapter, writer: &SharedWriter) {
    let mut stuck_ticks = 0;
    let mut saved_spans = rocks.lock_garbage_estimate().garbage_ranges();
    // A full disk may have kept the last process from saving its estimate of garbage.
    let mut has_unknown_garbage = rocks.int_property("live-sst-files-size") > 0;
    for tick in 1..u64::MAX {
        rocks.queue.sleep_until_work_requested(POLL_INTERVAL);
        rocks.replace_deleted_wal();
        rocks.queue.run_repair(&rocks.dir, |request| repair(rocks, writer, &request.error));
        // No commit follows a request to stop, so the estimate is then final.
        let must_stop = rocks.queue.lock_state().stop;
        let spans = rocks.lock_garbage_estimate().garbage_ranges();
        if spans != saved_spans && garbage_estimate::save(&rocks.engine_dir, &spans) {
            saved_spans = spans;
        }
        if must_stop {
            return;
        }
        let state = rocks.queue.lock_state();
        let needs_repair = state.repair_request.is_some();
        let request_seq = Some(state.requested_compaction)
            .filter(|request_seq| *request_seq > state.compaction.completed_request);
        drop(state);
        let is_writable = rocks.check_background_error().is_ok();
        if is_writable {
            rocks.adjust_level_0_trigger(is_disk_low(rocks));
        }
        let has_space = |free| free >= 4 * memtable_bytes(rocks.options);
        let is_stuck = !is_writable
            && !needs_repair
            && rocks.queue.check_not_failed().is_ok()
            && free_bytes(&rocks.dir).is_ok_and(has_space);
        stuck_ticks = if is_stuck { stuck_ticks + 1 } else { 0 };
        if stuck_ticks == FULL_DISK_RESUME_WAIT_TICKS {
            stuck_ticks = 0;
            let _no_commits = writer.lock();
            match rocks.reopen() {
                Ok(()) => tracing::info!("reopened the store, because the disk has space again"),
                Err(error) => drop(rocks.on_write_error("reopening", &error.to_string())),
            }
        } else if let Some(completed_request) = request_seq {
            let failure = compact_and_clear_estimate(rocks, KeyRangeGarbage::whole_keyspace(0))
                .err()
                .map(|error| error.to_string());
            let mut state = rocks.queue.lock_state();
            // A compaction that a repair has interrupted begins again.
            if !state.must_interrupt_compaction() {
                state.compaction = CompactionProgress { completed_request, percent: 0, failure };
            }
        } else if is_writable
            && tick.is_multiple_of(GARBAGE_CHECK_TICKS)
            && !needs_repair
            && let Some(span) = choose_range_to_compact(rocks).or_else(|| {
                (is_disk_low(rocks) && mem::take(&mut has_unknown_garbage))
                    .then(|| KeyRangeGarbage::whole_keyspace(0))
            })
        {
            match compact_and_clear_estimate(rocks, span) {
                Err(error) if !rocks.queue.lock_state().must_interrupt_compaction() => {
                    tracing::warn!(%error, "the store cannot reclaim disk space");
                }
                Ok(()) | Err(_) => {}
            }
        }
    }
}

fn is_disk_low(rocks: &RocksAdapter) -> bool {
    free_bytes(&rocks.dir).is_ok_and(|free| {
        free < rocks.options.disk_low_bytes.saturating_add(rocks.compaction_headroom())
    })
}

/// Returns the span that is most worth compacting, if any is.
fn choose_range_to_compact(rocks: &RocksAdapter) -> Option<KeyRangeGarbage> {
    let mut garbage = rocks.lock_garbage_estimate();
    garbage.changes = 0;
    let is_busy = mem::take(&mut garbage.written_bytes) >= rocks.options.memtable_bytes_max;
    let mut candidates = garbage.garbage_ranges();
    drop(garbage);
    candidates.sort_by_key(|span| std::cmp::Reverse(span.dead_bytes));
    // Also consider the whole store: many small buckets may be worth compacting only together.
    candidates
        .push(KeyRangeGarbage::whole_keyspace(candidates.iter().map(|span| span.dead_bytes).sum()));
    let ReclaimThreshold { bytes_min, divisor } =
        ReclaimThreshold::new(is_disk_low(rocks), is_busy);
    let db = rocks.writable_db().ok()?;
    let cost = |span: &KeyRangeGarbage| {
        let sizes = db.get_approximate_sizes(&[rocksdb::Range::new(&span.first, &span.last)]);
        sizes.iter().sum::<u64>().max(rocks.compaction_headroom())
    };
    candidates
        .into_iter()
        .find(|span| span.dead_bytes >= bytes_min && span.dead_bytes >= cost(span) / divisor)
}

/// Compacts a key range and, on success, removes it from the garbage estimate.
fn compact_and_clear_estimate(
    rocks: &RocksAdapter,
    mut span: KeyRangeGarbage,
) -> Result<(), Box<dyn Error>> {
    let overlaps = |_: &Vec<u8>, other: &mut KeyRangeGarbage| {
        span.first <= other.last && other.first <= span.last
    };
    let taken: Vec<_> = rocks.lock_garbage_estimate().by_prefix.extract_if(.., overlaps).collect();
    // The span may have grown since it was chosen.
    for (_, grown) in &taken {
        span.first = span.first.min(grown.first.clone());
        span.last = span.last.max(grown.last.clone());
    }
    compact_key_range(rocks, span).inspect_err(|_| {
        let mut garbage = rocks.lock_garbage_estimate();
        for (_, span) in taken {
            garbage.add_garbage_range(&span);
        }
    })
}

/// Compacts a span down to the last level. Writes and other compactions continue.
fn compact_key_range(rocks: &RocksAdapter, span: KeyRangeGarbage) -> Result<(), Box<dyn Error>> {
    let db = rocks.writable_db()?;
    let starts = db.live_files()?.into_iter().filter_map(|file| file.start_key);
    let mut starts: Vec<_> = starts.filter(|key| span.contains(key)).collect();
    starts.sort();
    let step = SSTABLES_PER_COMPACTION_STEP.max(starts.len() / 100);
    let mut bounds = vec![span.first];
    bounds.extend(starts.into_iter().step_by(step).skip(1));
    bounds.push(span.last);

    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    let errors = rocks.int_property("background-errors");
    for (done, slice) in bounds.windows(2).enumerate() {
        rocks.queue.lock_state().compaction.percent =
            u8::try_from(100 * done / (bounds.len() - 1)).unwrap_or(100);
        // This call does not return its error.
        db.compact_range_opt(slice.first(), slice.last(), &options);
        if rocks.queue.lock_state().must_interrupt_compaction() {
            return Err("it was interrupted".into());
        }
        rocks.check_background_error()?;
        if rocks.int_property("background-errors") > errors {
            return Err("the disk has no space for a compaction".into());
        }
    }
    Ok(())
}
