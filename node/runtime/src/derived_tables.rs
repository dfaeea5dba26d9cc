//! The life cycle of derived tables: data that a node computes from its own records, and stores beside them.
//! These are the Merkle hashes, the secondary indexes, the feed logs, and the schedule of expiry and GC work.
//!
//! A table implements only its own logic, in [`DerivedTable`]. [`DerivedTables`] provides these guarantees:
//!
//! - **Atomicity.** A table's rows are written in the same batch as their record, whether a client, a repair,
//!   a transfer or an expiry changed the record. Hints have no derived rows.
//! - **Order.** Each staged write is finished exactly once, in the order of staging. Tables are called per
//!   record, so a batch may contain any number of records.
//! - **Full disks.** The store may reject any batch, and still apply later ones. The table is notified.
//! - **Losses.** A table is notified of each [`RecordLossEvent`]. The batch that deletes the store's loss
//!   marker also invalidates the table on disk, so an incomplete table cannot look complete after a crash.
//! - **Maintenance.** A table has at most one store command in flight, and pauses during a quarantine.
//!
//! To add a table, implement the trait, give it a [`Table`], and list it in `Components::derived_tables`.
//! `derived_tables/tests.rs` has a small example.

use std::{fmt, time::Duration};

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::storage::{
    Command, IoId, ScanBounds, ScanResult, Table, Write, lost_range::RecordLossEvent,
};
use smallvec::SmallVec;

use crate::{
    context::Cx,
    effect::outbox::{AfterPersistAction, ScanPurpose},
    replica::{CompletedRecordWrite, PendingRecordWrite},
};

/// How long maintenance waits when it is blocked by a full disk or by corruption.
pub const BLOCKED_MAINTENANCE_BACKOFF: Duration = Duration::from_secs(1);

/// A table whose rows are computed from this node's records.
pub trait DerivedTable: fmt::Debug {
    /// Takes the table's settings from the cluster configuration: at the start, and after each change.
    fn configure(&mut self, _cx: &Cx<'_>) {}

    /// Adds the table's rows to the batch that writes a record. The rows must be correct for every
    /// [state](PendingRecordWrite::possible_prior_states) that the record may have on disk before this write.
    fn stage_rows(&mut self, cx: &Cx<'_>, write: PendingRecordWrite<'_>, batch: &mut Vec<Write>);

    /// Handles the completion of the oldest staged write. `change` is `None` if the disk was full.
    fn on_write_finished(&mut self, _cx: &Cx<'_>, _change: Option<&CompletedRecordWrite>) {}

    /// Invalidates the state that the loss of records may affect. The result of a running scan is discarded.
    fn invalidate(&mut self, cx: &Cx<'_>, loss: RecordLossEvent);

    /// Returns the write that makes the invalidation survive a restart. `None` if none is needed.
    fn invalidate_on_disk(&self, loss: RecordLossEvent) -> Option<Write>;

    /// Takes one step of background work, such as a build or a trim. `busy` is the time since the last
    /// [`MaintenanceTrigger::Due`], by which a table paces itself.
    fn maintain(
        &mut self,
        cx: &mut Cx<'_>,
        trigger: MaintenanceTrigger<'_>,
        busy: Duration,
    ) -> NextMaintenanceStep;
}

/// Why [`DerivedTable::maintain`] is called.
#[derive(Clone, Copy, Debug)]
pub enum MaintenanceTrigger<'a> {
    /// The table's wait is over, or it was configured or invalidated.
    Due,
    /// The store has read the requested page. `more` is true if the range may have further rows.
    Scanned {
        /// The rows that were read, or the error if they are unreadable.
        page: ScanResult<'a>,
        /// True if the scan has stopped before the end of its range.
        more: bool,
    },
    /// The store has applied the requested batch.
    Written,
    /// The requested batch was rejected because the disk is full.
    Rejected,
}

/// The next action of a table's background work.
#[derive(Debug)]
pub enum NextMaintenanceStep {
    /// Read one page of this table. `MaintenanceTrigger::Scanned` follows.
    Scan(Table, ScanBounds),
    /// Write a batch. Unless it is empty, it completes after all writes that were staged before it.
    Write(Vec<Write>),
    /// Do nothing for this long. `MaintenanceTrigger::Due` follows.
    Wait(Duration),
    /// Do nothing until the table is configured or invalidated.
    Idle,
}

/// What the maintenance of a table waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MaintenanceWaitReason {
    Time,
    Scan(IoId),
    Write(IoId),
}

#[derive(Clone, Copy, Debug)]
struct MaintenanceTask {
    awaits: MaintenanceWaitReason,
    /// When the task is next due. While it waits for the store, when its current step began.
    due: Instant,
}

impl MaintenanceTask {
    const fn due_at(due: Instant) -> Self {
        Self { awaits: MaintenanceWaitReason::Time, due }
    }
}

/// The maintenance task of each table, by its position in [`DerivedTables`]. An idle table has none.
#[derive(Debug, Default)]
pub struct MaintenanceSchedule(LiteMap<usize, MaintenanceTask>);

impl MaintenanceSchedule {
    /// When [`DerivedTables::on_timeout`] should be called next.
    pub fn next_timeout(&self) -> Option<Instant> {
        let waiting = self.0.values().filter(|task| task.awaits == MaintenanceWaitReason::Time);
        waiting.map(|task| task.due).min()
    }

    fn wait_reason_of_table(&self, position: usize) -> Option<MaintenanceWaitReason> {
        self.0.get(&position).map(|task| task.awaits)
    }
}

/// All derived tables of a node, borrowed for one event.
pub struct DerivedTables<'a> {
    /// Must always be in the same order, because `schedule` identifies tables by position.
    pub tables: SmallVec<&'a mut dyn DerivedTable, 5>,
    /// What the maintenance of each table waits for.
    pub schedule: &'a mut MaintenanceSchedule,
}

impl DerivedTables<'_> {
    /// Applies the cluster configuration to all tables. Call it before any write is staged under it.
    pub fn configure(self, cx: &Cx<'_>) {
        for (position, table) in self.tables.into_iter().enumerate() {
            table.configure(cx);
            if matches!(
                self.schedule.wait_reason_of_table(position),
                Some(MaintenanceWaitReason::Time) | None
            ) {
                self.schedule.0.insert(position, MaintenanceTask::due_at(cx.now.mono));
            }
        }
    }

    /// Adds the rows of all tables to a batch of the replica, and counts them against its store queue.
    pub fn add_rows_to_batch(mut self, cx: &mut Cx<'_>, io_id: IoId, batch: &mut Vec<Write>) {
        let first_row = batch.len();
        for write in cx.replica.records_in_store_command(io_id) {
            for table in &mut self.tables {
                table.stage_rows(cx, write, batch);
            }
        }
        let bytes = batch[first_row..].iter().map(Write::size_bytes).sum();
        cx.replica.charge_derived_row_bytes(io_id, bytes);
    }

    /// Notifies all tables that the oldest staged write completed. `change` is `None` if the disk was full.
    pub fn on_write_finished(self, cx: &Cx<'_>, change: Option<&CompletedRecordWrite>) {
        for table in self.tables {
            table.on_write_finished(cx, change);
        }
    }

    /// Notifies all tables of a loss of records, and abandons running scans, which may return lost data.
    pub fn invalidate(self, cx: &Cx<'_>, loss: RecordLossEvent) {
        for (position, table) in self.tables.into_iter().enumerate() {
            table.invalidate(cx, loss);
            if !matches!(
                self.schedule.wait_reason_of_table(position),
                Some(MaintenanceWaitReason::Write(_))
            ) {
                self.schedule.0.insert(position, MaintenanceTask::due_at(cx.now.mono));
            }
        }
    }

    /// Adds each table's invalidation to the batch that deletes the store's loss marker.
    pub fn add_invalidation_writes(self, loss: RecordLossEvent, batch: &mut Vec<Write>) {
        batch.extend(self.tables.iter().filter_map(|table| table.invalidate_on_disk(loss)));
    }

    /// Runs the maintenance that is due.
    pub fn on_timeout(self, cx: &mut Cx<'_>) {
        self.resume_waiting_tables(cx, MaintenanceTrigger::Due, MaintenanceWaitReason::Time);
    }

    /// Passes a page to the table that has requested it.
    pub fn on_page_scanned(self, cx: &mut Cx<'_>, io_id: IoId, page: ScanResult<'_>, more: bool) {
        self.resume_waiting_tables(
            cx,
            MaintenanceTrigger::Scanned { page, more },
            MaintenanceWaitReason::Scan(io_id),
        );
    }

    /// Tells a table that the store has applied its batch.
    pub fn on_batch_written(self, cx: &mut Cx<'_>, io_id: IoId) {
        self.resume_waiting_tables(
            cx,
            MaintenanceTrigger::Written,
            MaintenanceWaitReason::Write(io_id),
        );
    }

    /// Notifies a table that its batch was rejected because the disk is full.
    pub fn on_batch_disk_full(self, cx: &mut Cx<'_>, io_id: IoId) {
        self.resume_waiting_tables(
            cx,
            MaintenanceTrigger::Rejected,
            MaintenanceWaitReason::Write(io_id),
        );
    }

    /// Runs the next step of each table that has waited for `arrived`.
    fn resume_waiting_tables(
        self,
        cx: &mut Cx<'_>,
        trigger: MaintenanceTrigger<'_>,
        arrived: MaintenanceWaitReason,
    ) {
        let now = cx.now.mono;
        for (position, table) in self.tables.into_iter().enumerate() {
            let Some(task) = self.schedule.0.get(&position).filter(|task| task.awaits == arrived)
            else {
                continue;
            };
            let began = match arrived {
                MaintenanceWaitReason::Time if now < task.due => continue,
                MaintenanceWaitReason::Time => now,
                MaintenanceWaitReason::Scan(_) | MaintenanceWaitReason::Write(_) => task.due,
            };
            match run_maintenance_step(table, cx, trigger, began) {
                Some(next) => self.schedule.0.insert(position, next),
                None => self.schedule.0.remove(&position),
            };
        }
    }
}

/// Runs one step of a table's maintenance, and starts the scan, write or wait that the step returns.
fn run_maintenance_step(
    table: &mut dyn DerivedTable,
    cx: &mut Cx<'_>,
    trigger: MaintenanceTrigger<'_>,
    began: Instant,
) -> Option<MaintenanceTask> {
    // Go idle: the end of the quarantine invalidates the table, which schedules it again.
    if !cx.copies().may_store() {
        return None;
    }
    let now = cx.now.mono;
    let awaiting = |awaits| Some(MaintenanceTask { awaits, due: began });
    match table.maintain(cx, trigger, now.since(began)) {
        NextMaintenanceStep::Scan(table, bounds) => {
            let io_id = cx.out.new_io_id();
            cx.out.queue_store_scan(
                ScanPurpose::DerivedTable,
                Command::Scan { io_id, table, bounds },
            );
            awaiting(MaintenanceWaitReason::Scan(io_id))
        }
        NextMaintenanceStep::Write(batch) if batch.is_empty() => {
            run_maintenance_step(table, cx, MaintenanceTrigger::Written, began)
        }
        NextMaintenanceStep::Write(batch) => {
            let io_id = cx.out.peek_io_id();
            cx.out.persist_node_state(batch, AfterPersistAction::DerivedTable);
            awaiting(MaintenanceWaitReason::Write(io_id))
        }
        NextMaintenanceStep::Wait(pause) => Some(MaintenanceTask::due_at(now + pause)),
        NextMaintenanceStep::Idle => None,
    }
}
