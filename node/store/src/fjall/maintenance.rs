//! The engine's maintenance thread: it decides when to repair damaged SSTables, and when
//! to reclaim disk space.
//!
//! Damage comes first, because the writer may be waiting. Space is measured after writes, on a sample
//! of the tables. Nothing here needs a further write to happen, so it also works on a full disk.
#![expect(
    clippy::disallowed_methods,
    reason = "the pauses of the maintenance thread need a clock"
)]

use std::{
    error::Error,
    time::{Duration, Instant},
};

use quorate_core::effect::api::Compaction;

use super::{
    adapter::Fjall,
    database::{self, WORKERS},
    repair::{is_loss, repair},
    space::Space,
};
use crate::{
    disk::{
        adapter::Adapter as _,
        maintenance::{MaintenanceQueue, RepairError, Suspicion, TICK, Threshold},
        writer::SharedWriter,
    },
    options::MIB,
};

/// The size to which fjall extends a new journal.
const JOURNAL_FILE_BYTES: usize = 64 << 20;
/// The minimum pause between two measurements of reclaimable disk space. On a nearly full disk,
/// `LOW_LOOK_PAUSE` applies instead.
const LOOK_PAUSE: Duration = Duration::from_secs(10);
const LOW_LOOK_PAUSE: Duration = Duration::from_secs(2);
/// The maximum pause between two measurements of reclaimable disk space. Below it, the pause is chosen
/// so that measuring takes 1% of the time.
const LOOK_PAUSE_MAX: Duration = Duration::from_mins(2);
/// One measurement of reclaimable space reads at most this many SSTables.
const SAMPLE_TABLES: usize = 16;
/// At least this many measurements of reclaimable space follow a write, and enough to sample every SSTable.
const LOOKS: usize = 4;
/// A compaction that an operator requests rewrites an SSTable if more than 1/200 of it is reclaimable.
const REQUESTED_PARTS: u64 = 200;

/// Maintains the engine until it closes.
pub(super) fn run(fjall: &Fjall, writer: &SharedWriter) {
    let now = Instant::now();
    let maintenance = Maintenance {
        fjall,
        writer,
        queue: &fjall.queue,
        look_at: now + LOW_LOOK_PAUSE,
        calm_until: now + LOOK_PAUSE,
        looks_left: LOOKS,
        turn: 0,
        written_bytes: 0,
    };
    maintenance.run();
}

struct Maintenance<'a> {
    fjall: &'a Fjall,
    writer: &'a SharedWriter,
    queue: &'a MaintenanceQueue,
    /// When to measure reclaimable space next: at `look_at` on a nearly full disk, else at `calm_until`.
    look_at: Instant,
    calm_until: Instant,
    looks_left: usize,
    turn: usize,
    /// How many bytes the writer had committed when reclaimable space was last measured.
    written_bytes: u64,
}

impl Maintenance<'_> {
    fn run(mut self) {
        let dir = self.writer.lock().directory.path().to_owned();
        let mut seen = None;
        loop {
            // Without writes, flushes and compactions, there is nothing to catch up on before the next look.
            let statistics = Some(self.fjall.statistics());
            if statistics == seen {
                let pause = self.look_at.saturating_duration_since(Instant::now());
                self.queue
                    .sleep_until_needed(pause.min(LOW_LOOK_PAUSE).saturating_sub(TICK));
            }
            seen = statistics;
            self.queue.sleep(TICK);
            let state = self.queue.state();
            let wished = state.wished;
            let is_wished = wished > state.compaction.fulfilled;
            if state.stop {
                return;
            }
            drop(state);
            self.replace_deleted_wal();
            // An error requests the repair, which has its own outcome.
            let _ = self.fjall.check_background();
            self.queue
                .run_repair(&dir, |suspicion| self.repair(suspicion));
            if is_wished {
                self.compact(wished);
            } else if Instant::now() >= self.look_at
                && let Err(error) = self.check_dead_space()
            {
                self.failed(error.as_ref());
            } else if let Err(error) = self.catch_up() {
                self.failed(error.as_ref());
            }
        }
    }

    /// Runs a compaction that fjall has left undone, unless the disk is nearly full or has just failed.
    fn catch_up(&self) -> Result<(), Box<dyn Error>> {
        let free = self.space().free_bytes().unwrap_or(0);
        let is_safe =
            free >= self.fjall.options.disk_low_bytes && self.queue.state().suspicion.is_none();
        if is_safe
            && self.queue.check().is_ok()
            && let Ok((db, keyspace)) = self.fjall.handles()
        {
            database::compact_once(&db, &keyspace)?;
        }
        Ok(())
    }

    /// Reopens the database if its journal has been deleted. Closing it writes the journal again.
    fn replace_deleted_wal(&self) {
        let is_deleted = self.fjall.wal().is_deleted();
        if is_deleted && self.fjall.has_room(JOURNAL_FILE_BYTES) {
            // An error fails the store.
            let _ = self.fjall.reopen(&self.writer.lock(), WORKERS, || Ok(()));
        }
    }

    /// Repairs a corrupt SSTable, or else clears the error of a flush or compaction whose cause has passed.
    fn repair(&self, suspicion: &Suspicion) -> Result<bool, RepairError> {
        if !self.fjall.has_room(0) {
            return Err(RepairError::NoSpace);
        }
        if repair(self.fjall, self.writer, &suspicion.key)? {
            return Ok(true);
        }
        if !self.fjall.is_poisoned() {
            tracing::warn!(
                error = suspicion.error,
                "a read of the store has failed, but no file is corrupt"
            );
            return Ok(false);
        }
        if self.queue.state().failed_repair.is_none() {
            let error = "no file is corrupt; the log has the engine's error";
            return Err(self.queue.fail("a compaction or a flush", &error).into());
        }
        self.fjall.reopen(&self.writer.lock(), WORKERS, || Ok(()))?;
        Ok(false)
    }

    /// Runs the compaction that an operator has requested. It begins again if a repair interrupts it.
    fn compact(&self, wished: u64) {
        let usages = self.space().measure(usize::MAX, 0);
        let failure = usages
            .and_then(|usages| self.space().reclaim(usages, REQUESTED_PARTS))
            .err();
        if let Some(error) = &failure {
            self.failed(error.as_ref());
        }
        if self.queue.state().is_urgent() {
            return;
        }
        self.queue.state().compaction = Compaction {
            fulfilled: wished,
            percent: 0,
            failure: failure.map(|error| error.to_string()),
        };
    }

    /// Samples the SSTables, and compacts if they hold enough overwritten or deleted values.
    fn check_dead_space(&mut self) -> Result<(), Box<dyn Error>> {
        let began = Instant::now();
        self.look_at = began + LOW_LOOK_PAUSE;
        let is_low = self.space().free_bytes()? < self.fjall.options.disk_low_bytes;
        if !is_low && began < self.calm_until {
            return Ok(());
        }
        self.calm_until = began + LOOK_PAUSE;
        let writer = self.writer.lock();
        let options = self.fjall.options;
        let written = writer.written_bytes - self.written_bytes;
        self.written_bytes = writer.written_bytes;
        let tables: usize = self.fjall.statistics().tables_by_level.iter().sum();
        drop(writer);
        self.space().release()?;
        let is_busy = written >= options.memtable_bytes_max;
        let is_deferred = self.queue.state().pauses.only_on_request;
        self.looks_left = if written > 0 || is_deferred {
            LOOKS.max(tables.div_ceil(SAMPLE_TABLES))
        } else {
            self.looks_left.saturating_sub(1)
        };
        if self.looks_left == 0 {
            return Ok(());
        }
        self.turn += 1;
        let mut usages = self.space().measure(SAMPLE_TABLES, self.turn)?;
        let took = began.elapsed();
        self.look_at = Instant::now() + LOW_LOOK_PAUSE.max(took * 4);
        self.calm_until = began + (took * 100).clamp(LOOK_PAUSE, LOOK_PAUSE_MAX);
        let Threshold { least, parts } = Threshold::new(is_low, is_busy);
        let bytes: u64 = usages.iter().map(|usage| usage.bytes).sum();
        let dead: u64 = usages.iter().map(|usage| usage.dead_bytes).sum();
        // A dropped bucket fills whole SSTables, however small a part of the store it is.
        let mostly_dead = usages
            .iter()
            .filter(|usage| usage.dead_bytes > usage.bytes / 2);
        let cheap: u64 = mostly_dead.map(|usage| usage.dead_bytes).sum();
        if cheap >= least || (dead >= least && dead >= bytes / parts) {
            if !is_low {
                // A larger store would have to reopen, so it waits for a calm moment.
                let live_percent = 100 - 100 * dead / bytes;
                if (is_busy || is_deferred)
                    && self.fjall.disk_bytes() / 100 * live_percent
                        > options.whole_compaction_bytes_max
                {
                    return Ok(());
                }
                if tables > SAMPLE_TABLES {
                    usages = self.space().measure(usize::MAX, 0)?;
                }
            }
            self.space().reclaim(usages, parts * 2)?;
            // The next sample probably has as much.
            self.looks_left = self.looks_left.max(LOOKS);
            self.calm_until = self
                .calm_until
                .min(Instant::now() + LOOK_PAUSE.max(began.elapsed() * 4));
            let mib = self.fjall.disk_bytes() / MIB;
            tracing::info!(mib, "compacted the store");
        }
        Ok(())
    }

    fn failed(&self, error: &(dyn Error + 'static)) {
        if error
            .downcast_ref()
            .is_some_and(|error| is_loss(error, true))
        {
            self.queue.suspect(&[], error);
        }
        if !self.queue.state().is_urgent() {
            tracing::warn!(%error, "the store cannot reclaim disk space");
        }
    }

    fn space(&self) -> Space<'_> {
        Space {
            writer: self.writer,
            fjall: self.fjall,
        }
    }
}
