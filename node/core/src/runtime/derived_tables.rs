//! The life cycle of derived tables: data that a node computes from its own records, and stores beside them.
//! Today these are the Merkle sums, the secondary indexes, the logs of the change feed, and the due work.
//!
//! A table implements [`DerivedTable`], which holds only its rule. [`DerivedTables`] gives every table the same
//! guarantees:
//!
//! - **Atomicity.** A table's rows are in the batch of their record, whoever has changed that: a client, a
//!   repair, a transfer or an expiry. Hints have no derived rows.
//! - **Order.** Each staged write is finished exactly once, in the order of staging. Tables see records and
//!   no batches, so a batch may have any number of records.
//! - **Full disks.** The store may refuse any batch, and still apply later ones. The table hears of it.
//! - **Losses.** A table hears of each [`RecordLoss`]. The store keeps a marker of the loss, and the batch that
//!   deletes the marker also invalidates the table on disk. So no crash leaves a table that looks complete.
//! - **Maintenance.** A table has one store command in progress, and rests during a quarantine.
//!
//! To add a table, implement the trait, give it a [`Table`], and list it in `Components::derived_tables`.
//! `derived_tables/tests.rs` has a small example.

use std::{fmt, time::Duration};

use litemap::LiteMap;
use quorate_gossip::Instant;
use smallvec::SmallVec;

use crate::{
    effect::outbox::{Continuation, ScanPurpose},
    replica::{RecordChange, RecordWrite},
    runtime::context::Cx,
    storage::{Command, IoId, ScanBounds, ScanResult, Table, Write, gap::RecordLoss},
};

/// How long maintenance waits if it cannot go on, because of a full disk or of damage.
pub(crate) const BACKOFF: Duration = Duration::from_secs(1);

/// A table whose rows follow from this node's records.
pub(crate) trait DerivedTable: fmt::Debug {
    /// Takes the table's settings from the cluster configuration: at the start, and after each change.
    fn configure(&mut self, _cx: &Cx<'_>) {}

    /// Adds the table's rows to the batch that writes a record. They must be right whichever of the
    /// [earlier](RecordWrite::possible_prior_states) states the disk holds.
    fn stage_rows(&mut self, cx: &Cx<'_>, write: RecordWrite<'_>, batch: &mut Vec<Write>);

    /// Handles the end of the oldest staged write. `change` is `None` if a full disk has refused it.
    fn on_write_finished(&mut self, _cx: &Cx<'_>, _change: Option<&RecordChange>) {}

    /// Stops trusting what the loss may have made wrong. A page that is being read will not be delivered.
    fn invalidate(&mut self, cx: &Cx<'_>, loss: RecordLoss);

    /// Returns the write after which a later process does not trust it either. `None` if none is needed.
    fn invalidate_on_disk(&self, loss: RecordLoss) -> Option<Write>;

    /// Takes one step of background work, such as a build or a trim. `busy` is the time since the last
    /// [`Trigger::Due`], by which a table paces itself.
    fn maintain(
        &mut self,
        cx: &mut Cx<'_>,
        trigger: Trigger<'_>,
        busy: Duration,
    ) -> MaintenanceStep;
}

/// Why [`DerivedTable::maintain`] is called.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Trigger<'a> {
    /// The table's wait is over, or it was configured or invalidated.
    Due,
    /// The store has read the requested page. `more` is true if the range may go on.
    Scanned { page: ScanResult<'a>, more: bool },
    /// The store has applied the requested batch.
    Written,
    /// A full disk has refused the requested batch.
    Rejected,
}

/// What the background work of a table needs next.
#[derive(Debug)]
pub(crate) enum MaintenanceStep {
    Scan(Table, ScanBounds),
    /// A batch. Unless it is empty, it completes after all writes that were staged before it.
    Write(Vec<Write>),
    Wait(Duration),
    /// Nothing, until the table is configured or invalidated.
    Idle,
}

/// What the maintenance of a table waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitingFor {
    Time,
    Scan(IoId),
    Write(IoId),
}

#[derive(Clone, Copy, Debug)]
struct MaintenanceTask {
    awaits: WaitingFor,
    /// When the task is due next; or when it last was, while it awaits the store.
    due: Instant,
}

impl MaintenanceTask {
    const fn at(due: Instant) -> Self {
        Self {
            awaits: WaitingFor::Time,
            due,
        }
    }
}

/// The task of each table, by the table's position in their list. An idle table has none.
#[derive(Debug, Default)]
pub(crate) struct MaintenanceSchedule(LiteMap<usize, MaintenanceTask>);

impl MaintenanceSchedule {
    /// When [`DerivedTables::on_timeout`] should be called next.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        let waiting = self
            .0
            .values()
            .filter(|task| task.awaits == WaitingFor::Time);
        waiting.map(|task| task.due).min()
    }

    fn awaited_by_table(&self, position: usize) -> Option<WaitingFor> {
        self.0.get(&position).map(|task| task.awaits)
    }
}

/// All derived tables of a node, borrowed for one event.
pub(crate) struct DerivedTables<'a> {
    /// The order must be the same for each event.
    pub(crate) tables: SmallVec<[&'a mut dyn DerivedTable; 8]>,
    pub(crate) schedule: &'a mut MaintenanceSchedule,
}

impl DerivedTables<'_> {
    /// Passes on the cluster configuration. Call it before any write is staged under that configuration.
    pub(crate) fn configure(self, cx: &Cx<'_>) {
        for (position, table) in self.tables.into_iter().enumerate() {
            table.configure(cx);
            if matches!(
                self.schedule.awaited_by_table(position),
                Some(WaitingFor::Time) | None
            ) {
                self.schedule
                    .0
                    .insert(position, MaintenanceTask::at(cx.now.mono));
            }
        }
    }

    /// Adds the rows of all tables to a batch of the replica, and counts them against its store queue.
    pub(crate) fn add_rows_to_batch(
        mut self,
        cx: &mut Cx<'_>,
        io_id: IoId,
        batch: &mut Vec<Write>,
    ) {
        let first_row = batch.len();
        for write in cx.replica.record_writes(io_id) {
            for table in &mut self.tables {
                table.stage_rows(cx, write, batch);
            }
        }
        let bytes = batch[first_row..].iter().map(Write::bytes).sum();
        cx.replica.count_derived_bytes(io_id, bytes);
    }

    /// Passes on the end of the oldest staged write. `change` is `None` if a full disk has refused it.
    pub(crate) fn on_write_finished(self, cx: &Cx<'_>, change: Option<&RecordChange>) {
        for table in self.tables {
            table.on_write_finished(cx, change);
        }
    }

    /// Passes on a loss, and abandons the scans in progress: they may show what was lost.
    pub(crate) fn invalidate(self, cx: &Cx<'_>, loss: RecordLoss) {
        for (position, table) in self.tables.into_iter().enumerate() {
            table.invalidate(cx, loss);
            if !matches!(
                self.schedule.awaited_by_table(position),
                Some(WaitingFor::Write(_))
            ) {
                self.schedule
                    .0
                    .insert(position, MaintenanceTask::at(cx.now.mono));
            }
        }
    }

    /// Completes the batch that deletes the store's marker of a loss.
    pub(crate) fn invalidate_on_disk(self, loss: RecordLoss, batch: &mut Vec<Write>) {
        batch.extend(
            self.tables
                .iter()
                .filter_map(|table| table.invalidate_on_disk(loss)),
        );
    }

    /// Runs the maintenance that is due.
    pub(crate) fn on_timeout(self, cx: &mut Cx<'_>) {
        self.resume_maintenance(cx, Trigger::Due, WaitingFor::Time);
    }

    /// Passes a page to the table that has requested it.
    pub(crate) fn on_page_scanned(
        self,
        cx: &mut Cx<'_>,
        io_id: IoId,
        page: ScanResult<'_>,
        more: bool,
    ) {
        self.resume_maintenance(cx, Trigger::Scanned { page, more }, WaitingFor::Scan(io_id));
    }

    /// Tells a table that the store has applied its batch.
    pub(crate) fn on_batch_written(self, cx: &mut Cx<'_>, io_id: IoId) {
        self.resume_maintenance(cx, Trigger::Written, WaitingFor::Write(io_id));
    }

    /// Tells a table that a full disk has refused its batch.
    pub(crate) fn on_batch_rejected(self, cx: &mut Cx<'_>, io_id: IoId) {
        self.resume_maintenance(cx, Trigger::Rejected, WaitingFor::Write(io_id));
    }

    /// Runs the next step of each table that has waited for `arrived`.
    fn resume_maintenance(self, cx: &mut Cx<'_>, trigger: Trigger<'_>, arrived: WaitingFor) {
        let now = cx.now.mono;
        for (position, table) in self.tables.into_iter().enumerate() {
            let Some(task) = self
                .schedule
                .0
                .get(&position)
                .filter(|task| task.awaits == arrived)
            else {
                continue;
            };
            let began = match arrived {
                WaitingFor::Time if now < task.due => continue,
                WaitingFor::Time => now,
                WaitingFor::Scan(_) | WaitingFor::Write(_) => task.due,
            };
            match run_maintenance_step(table, cx, trigger, began) {
                Some(next) => self.schedule.0.insert(position, next),
                None => self.schedule.0.remove(&position),
            };
        }
    }
}

/// Runs one step of a table's maintenance, and starts what it asks for.
fn run_maintenance_step(
    table: &mut dyn DerivedTable,
    cx: &mut Cx<'_>,
    trigger: Trigger<'_>,
    began: Instant,
) -> Option<MaintenanceTask> {
    // The end of the quarantine invalidates the table, and so wakes it.
    if cx.replica.is_quarantining() {
        return None;
    }
    let now = cx.now.mono;
    let awaiting = |awaits| Some(MaintenanceTask { awaits, due: began });
    match table.maintain(cx, trigger, now.since(began)) {
        MaintenanceStep::Scan(table, bounds) => {
            let io_id = cx.out.new_io_id();
            cx.out.scan(
                ScanPurpose::DerivedTable,
                Command::Scan {
                    io_id,
                    table,
                    bounds,
                },
            );
            awaiting(WaitingFor::Scan(io_id))
        }
        MaintenanceStep::Write(batch) if batch.is_empty() => {
            run_maintenance_step(table, cx, Trigger::Written, began)
        }
        MaintenanceStep::Write(batch) => {
            let io_id = cx.out.peek_io_id();
            cx.out.persist(batch, Continuation::DerivedTable);
            awaiting(WaitingFor::Write(io_id))
        }
        MaintenanceStep::Wait(pause) => Some(MaintenanceTask::at(now + pause)),
        MaintenanceStep::Idle => None,
    }
}

#[cfg(test)]
mod tests;
