//! The engine's maintenance thread: it decides when to repair corrupt SSTables, and when
//! to reclaim disk space.
//!
//! Corruption comes first, because the writer may be waiting. Space is measured after writes, on a sample
//! of the tables. Nothing here needs a further write to happen, so it also works on a full disk.
#![expect(clippy::disallowed_methods, reason = "the pauses of the maintenance thread need a clock")]

use std::{
    error::Error,
    time::{Duration, Instant},
};

use quorate_model::storage::CompactionProgress;

use super::{
    adapter::FjallAdapter,
    database::{self, BACKGROUND_THREADS},
    reclaim_space::SpaceReclaimer,
    repair::{is_data_loss_error, repair},
};
use crate::{
    disk::{
        engine_adapter::EngineAdapter as _,
        maintenance::{
            POLL_INTERVAL, ReclaimThreshold, RepairError, RepairRequest, SharedMaintenanceState,
        },
        writer::SharedWriter,
    },
    options::MIB,
};

/// The size to which fjall extends a new journal.
const JOURNAL_FILE_BYTES: usize = 64 << 20;
/// The minimum pause between two measurements of reclaimable disk space. On a nearly full disk,
/// `LOW_DISK_GARBAGE_SAMPLE_PAUSE` applies instead.
const GARBAGE_SAMPLE_PAUSE: Duration = Duration::from_secs(10);
const LOW_DISK_GARBAGE_SAMPLE_PAUSE: Duration = Duration::from_secs(2);
/// The maximum pause between two measurements of reclaimable disk space. Below it, the pause is chosen
/// so that measuring takes 1% of the time.
const GARBAGE_SAMPLE_PAUSE_MAX: Duration = Duration::from_mins(2);
/// One measurement of reclaimable space reads at most this many SSTables.
const SSTABLES_PER_GARBAGE_SAMPLE: usize = 16;
/// At least this many measurements of reclaimable space follow a write, and enough to sample every SSTable.
const GARBAGE_SAMPLES_MIN: usize = 4;

/// Maintains the engine until it closes.
pub(super) fn run(fjall: &FjallAdapter, writer: &SharedWriter) {
    let now = Instant::now();
    let maintenance = MaintenanceWorker {
        fjall,
        writer,
        queue: &fjall.queue,
        low_disk_sample_at: now + LOW_DISK_GARBAGE_SAMPLE_PAUSE,
        next_sample_at: now + GARBAGE_SAMPLE_PAUSE,
        samples_left: GARBAGE_SAMPLES_MIN,
        sample_round: 0,
        written_bytes: 0,
    };
    maintenance.run();
}

struct MaintenanceWorker<'a> {
    fjall: &'a FjallAdapter,
    writer: &'a SharedWriter,
    queue: &'a SharedMaintenanceState,
    /// When to measure reclaimable space next if the disk is nearly full. Otherwise `next_sample_at` applies.
    low_disk_sample_at: Instant,
    next_sample_at: Instant,
    samples_left: usize,
    sample_round: usize,
    /// How many bytes the writer had committed when reclaimable space was last measured.
    written_bytes: u64,
}

impl MaintenanceWorker<'_> {
    fn run(mut self) {
        let dir = self.writer.lock().directory.path().to_owned();
        let mut previous = None;
        loop {
            // If the statistics are unchanged, the store is idle, so sleep until the next space check.
            let statistics = Some(self.fjall.statistics());
            if statistics == previous {
                let pause = self.low_disk_sample_at.saturating_duration_since(Instant::now());
                self.queue.sleep_until_work_requested(
                    pause.min(LOW_DISK_GARBAGE_SAMPLE_PAUSE).saturating_sub(POLL_INTERVAL),
                );
            }
            previous = statistics;
            self.queue.sleep(POLL_INTERVAL);
            let state = self.queue.lock_state();
            let request_seq = state.requested_compaction;
            let is_requested = request_seq > state.compaction.completed_request;
            if state.stop {
                return;
            }
            drop(state);
            self.replace_deleted_wal();
            // The result can be ignored: a failed check requests a repair, which runs next.
            let _ = self.fjall.check_background_error();
            self.queue.run_repair(&dir, |request| self.repair(request));
            if is_requested {
                self.run_requested_compaction(request_seq);
            } else if Instant::now() >= self.low_disk_sample_at
                && let Err(error) = self.reclaim_space_if_worthwhile()
            {
                self.on_reclaim_error(error.as_ref());
            } else if let Err(error) = self.run_pending_compaction() {
                self.on_reclaim_error(error.as_ref());
            }
        }
    }

    /// Runs a compaction that fjall has left undone, unless the disk is nearly full or has just failed.
    fn run_pending_compaction(&self) -> Result<(), Box<dyn Error>> {
        let free = self.reclaimer().free_bytes().unwrap_or(0);
        let is_safe = free >= self.fjall.options.disk_low_bytes
            && self.queue.lock_state().repair_request.is_none();
        if is_safe
            && self.queue.check_not_failed().is_ok()
            && let Ok((db, keyspace)) = self.fjall.database_and_keyspace()
        {
            database::compact_once(&db, &keyspace)?;
        }
        Ok(())
    }

    /// Reopens the database if its journal has been deleted. Closing it writes the journal again.
    fn replace_deleted_wal(&self) {
        let is_deleted = self.fjall.lock_wal_detector().is_deleted();
        if is_deleted && self.fjall.has_disk_space(JOURNAL_FILE_BYTES) {
            // The result can be ignored: `reopen` marks the store as failed on an error.
            let _ = self.fjall.reopen(&self.writer.lock(), BACKGROUND_THREADS, || Ok(()));
        }
    }

    /// Repairs a corrupt SSTable, or else clears the error of a flush or compaction whose cause has passed.
    fn repair(&self, request: &RepairRequest) -> Result<bool, RepairError> {
        if !self.fjall.has_disk_space(0) {
            return Err(RepairError::NoSpace);
        }
        if repair(self.fjall, self.writer, &request.key)? {
            return Ok(true);
        }
        if !self.fjall.has_background_error() {
            tracing::warn!(
                error = request.error,
                "a read of the store has failed, but no file is corrupt"
            );
            return Ok(false);
        }
        if self.queue.lock_state().failed_repair.is_none() {
            let error = "no file is corrupt; the log has the engine's error";
            return Err(self.queue.mark_store_failed("a compaction or a flush", &error).into());
        }
        self.fjall.reopen(&self.writer.lock(), BACKGROUND_THREADS, || Ok(()))?;
        Ok(false)
    }

    /// Runs the compaction that an operator has requested. It begins again if a repair interrupts it.
    fn run_requested_compaction(&self, request_seq: u64) {
        let failure = self.reclaimer().erase_dead_values().err();
        if let Some(error) = &failure {
            self.on_reclaim_error(error.as_ref());
        }
        if self.queue.lock_state().must_interrupt_compaction() {
            return;
        }
        self.queue.lock_state().compaction = CompactionProgress {
            completed_request: request_seq,
            percent: 0,
            failure: failure.map(|error| error.to_string()),
        };
    }

    /// Samples the SSTables, and compacts if they hold enough overwritten or deleted values.
    fn reclaim_space_if_worthwhile(&mut self) -> Result<(), Box<dyn Error>> {
        let began = Instant::now();
        self.low_disk_sample_at = began + LOW_DISK_GARBAGE_SAMPLE_PAUSE;
        let is_low = self.reclaimer().free_bytes()? < self.fjall.options.disk_low_bytes;
        if !is_low && began < self.next_sample_at {
            return Ok(());
        }
        self.next_sample_at = began + GARBAGE_SAMPLE_PAUSE;
        let writer = self.writer.lock();
        let options = self.fjall.options;
        let written = writer.written_bytes - self.written_bytes;
        self.written_bytes = writer.written_bytes;
        let tables: usize = self.fjall.statistics().tables_by_level.iter().sum();
        drop(writer);
        self.reclaimer().delete_obsolete_files()?;
        let is_busy = written >= options.memtable_bytes_max;
        let is_deferred = self.queue.lock_state().reclaim_policy.only_on_request;
        self.samples_left = if written > 0 || is_deferred {
            GARBAGE_SAMPLES_MIN.max(tables.div_ceil(SSTABLES_PER_GARBAGE_SAMPLE))
        } else {
            self.samples_left.saturating_sub(1)
        };
        if self.samples_left == 0 {
            return Ok(());
        }
        self.sample_round += 1;
        let mut usages = self
            .reclaimer()
            .estimate_reclaimable_space(SSTABLES_PER_GARBAGE_SAMPLE, self.sample_round)?;
        let took = began.elapsed();
        self.low_disk_sample_at = Instant::now() + LOW_DISK_GARBAGE_SAMPLE_PAUSE.max(took * 4);
        self.next_sample_at =
            began + (took * 100).clamp(GARBAGE_SAMPLE_PAUSE, GARBAGE_SAMPLE_PAUSE_MAX);
        let ReclaimThreshold { bytes_min, divisor } = ReclaimThreshold::new(is_low, is_busy);
        let bytes: u64 = usages.iter().map(|usage| usage.bytes).sum();
        let dead: u64 = usages.iter().map(|usage| usage.dead_bytes).sum();
        // A dropped bucket fills whole SSTables, however small a part of the store it is.
        let mostly_dead = usages.iter().filter(|usage| usage.dead_bytes > usage.bytes / 2);
        let cheap: u64 = mostly_dead.map(|usage| usage.dead_bytes).sum();
        if cheap >= bytes_min || (dead >= bytes_min && dead >= bytes / divisor) {
            if !is_low {
                // A large store must reopen to reclaim space, which pauses requests, so wait for low load.
                let live_percent = 100 - 100 * dead / bytes;
                if (is_busy || is_deferred)
                    && self.fjall.disk_bytes() / 100 * live_percent
                        > options.whole_compaction_bytes_max
                {
                    return Ok(());
                }
                if tables > SSTABLES_PER_GARBAGE_SAMPLE {
                    usages = self.reclaimer().estimate_reclaimable_space(usize::MAX, 0)?;
                }
            }
            self.reclaimer().reclaim(usages, divisor * 2)?;
            // Sample again soon, because other SSTables probably have as much dead space.
            self.samples_left = self.samples_left.max(GARBAGE_SAMPLES_MIN);
            self.next_sample_at = self
                .next_sample_at
                .min(Instant::now() + GARBAGE_SAMPLE_PAUSE.max(began.elapsed() * 4));
            let mib = self.fjall.disk_bytes() / MIB;
            tracing::info!(mib, "compacted the store");
        }
        Ok(())
    }

    fn on_reclaim_error(&self, error: &(dyn Error + 'static)) {
        if error.downcast_ref().is_some_and(|error| is_data_loss_error(error, true)) {
            self.queue.request_repair(&[], error);
        }
        if !self.queue.lock_state().must_interrupt_compaction() {
            tracing::warn!(%error, "the store cannot reclaim disk space");
        }
    }

    fn reclaimer(&self) -> SpaceReclaimer<'_> {
        SpaceReclaimer { writer: self.writer, fjall: self.fjall }
    }
}
