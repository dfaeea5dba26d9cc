//! Removes expired values, and finds other records that are due for cleanup: old tombstones, long
//! version vectors and counters to compact.
//!
//! To avoid scanning all records, each owner maintains a [table of due
//! work](quorate_model::storage::expiry_gc_schedule), ordered by time and updated in the same batch as the
//! record. Workers read the rows that are due and then check the record itself, so stale rows are harmless. A
//! row is deleted by the write that does its work, so a restart loses nothing.
//!
//! Each owner independently replaces an expired value with a tombstone that has the same dot. No
//! coordination is needed: a lagging replica holds the same version, so repair cannot reintroduce the
//! value as a new write. Only strong keys require a Paxos round. The other kinds of cleanup are passed
//! to [`gc`].
//!
//! The table can become wrong only through corruption. After a known data loss, `due_work_backfill` adds the
//! missing rows and a *sweep* deletes stale ones. The scrub does the same for silent corruption.

mod cleanup_rules;
mod due_work_backfill;
mod due_work_cursor;

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_dynamo::anti_entropy::scrub::ScanObserver;
use quorate_gossip::Instant;
use quorate_model::{
    key::store_key_successor,
    storage::{
        RecordKey, ScanBounds, Table, Write,
        expiry_gc_schedule::{self, ScheduledTask, ScheduledTaskKind},
        lost_range::RecordLossEvent,
    },
};
use quorate_runtime::{
    background_throttle::BackgroundJob,
    context::Cx,
    derived_tables::{
        BLOCKED_MAINTENANCE_BACKOFF, DerivedTable, MaintenanceTrigger, NextMaintenanceStep,
    },
    effect::internal_message::InternalEvent,
    replica::{
        CompletedRecordWrite, Job, JobRequester, JobResult, LocalRecord, PendingRecordWrite,
        Rejection,
    },
};
use quorate_wire::Limit;

use self::{
    cleanup_rules::{
        cleanup_tasks_for_prior_state, cleanup_tasks_for_record, first_second_not_yet_due,
        is_responsible_for_cleanup, is_strong_key,
    },
    due_work_backfill::{Backfill, PAGE_BYTES},
    due_work_cursor::DueCursor,
};
use super::gc::{self, queue::GcQueue};

/// A scan stops after skipping about this many of the storage engine's deletion markers.
const SKIPPED_DELETE_MARKERS_MAX: usize = 16_384;
/// How often an idle task checks whether work is due. The check does not read the store.
const DUE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before an expiry is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a step waits for the Paxos rounds that expire its strong keys.
const STRONG_EXPIRY_TIMEOUT: Duration = Duration::from_secs(1);
/// Work is *overdue* this many seconds after it has become due.
const OVERDUE_AFTER_SECONDS: u64 = 20;
/// Maximum number of pages in flight while expiry is overdue. A bulk load writes as much concurrently, and
/// would outrun a worker that waits for the disk after each page.
const OVERDUE_PAGES_IN_FLIGHT_MAX: usize = 16;
/// Maximum number of due-work rows that the scrub may queue for an existence check.
const SCHEDULE_CHECKS_QUEUED_MAX: usize = 4_096;

/// The kinds of background work. They take turns, one page at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ExpiryTaskKind {
    /// Processes the rows of this kind that are due.
    ProcessDue(ScheduledTaskKind),
    Sweep,
    Backfill,
    /// Restores the due-work row of an overdue record that the scrub has found, if the row is missing.
    VerifyRow,
}

/// A scan that deletes stale rows, and counts the tombstones.
#[derive(Debug, Default)]
struct StaleScheduleRowSweep {
    from: Bytes,
    /// The number of tombstone rows before `from`.
    tombstones: u64,
}

/// The work on one page, or on several if expiry is overdue.
#[derive(Debug)]
struct ExpiryStepState {
    task: ExpiryTaskKind,
    started_at: Instant,
    /// The rows whose records are being read. Each job's [`JobRequester`] holds an index into this list.
    rows: Vec<ScheduledTask>,
    pages: usize,
    pending_jobs: usize,
    is_disk_full: bool,
    /// The strong keys that wait for their Paxos round.
    awaiting_paxos: BTreeSet<RecordKey>,
    /// The rows to delete at the end of the step.
    stale_rows: BTreeSet<Bytes>,
}

/// The table of due work, and its workers.
#[derive(Debug)]
pub(crate) struct ExpiryScheduler {
    /// In the order of [`ScheduledTaskKind::ALL`].
    cursors: [DueCursor; 3],
    /// When each task may take its next step.
    schedule: LiteMap<ExpiryTaskKind, Instant>,
    step: Option<ExpiryStepState>,
    backfill: Backfill,
    sweep: Option<StaleScheduleRowSweep>,
    /// True if another sweep must follow the one in progress.
    must_sweep: bool,
    /// The row key and record size of each overdue record that the scrub has found, in checking order.
    rows_to_verify: VecDeque<(Bytes, usize)>,
    tombstones: u64,
    /// False while the queue of garbage collection cannot take another page.
    pub(crate) gc_has_capacity: bool,
}

impl ScanObserver for ExpiryScheduler {
    /// Checks a record that the scrub has read. If its cleanup is overdue, its due-work row may be missing.
    fn on_record_scanned(&mut self, cx: &Cx<'_>, key: &RecordKey, local_state: &LocalRecord) {
        for work in cleanup_tasks_for_record(cx.cluster, key, local_state) {
            if (work.kind == ScheduledTaskKind::Compaction || is_overdue(cx, work))
                && self.rows_to_verify.len() < SCHEDULE_CHECKS_QUEUED_MAX
            {
                self.rows_to_verify.push_back((
                    work.row_key(key),
                    local_state.encoded_bytes().map_or(0, Bytes::len),
                ));
            }
        }
    }

    /// Starts a sweep for stale rows after a scrub. Also makes all tasks due immediately, so that an operator
    /// can trigger garbage collection by requesting a scrub.
    fn on_scrub_ended(&mut self, now: Instant) {
        self.must_sweep = true;
        for (_, at) in &mut self.schedule {
            *at = now.min(*at);
        }
    }
}

impl DerivedTable for ExpiryScheduler {
    fn configure(&mut self, cx: &Cx<'_>) {
        self.backfill.update_counter_ownership(cx.cluster);
        // This node may now be responsible for rows that it skipped because they had another first owner.
        self.rewind_cursors();
    }

    /// Writes the due-work rows of the record's new state, and deletes the rows of its earlier states.
    fn stage_rows(&mut self, cx: &Cx<'_>, write: PendingRecordWrite<'_>, batch: &mut Vec<Write>) {
        let new = cleanup_tasks_for_record(cx.cluster, write.key, write.new);
        let mut deleted = BTreeSet::new();
        for state in write.possible_prior_states() {
            for old in cleanup_tasks_for_prior_state(cx.cluster, write.key, &state) {
                if !new.contains(&old) && deleted.insert(old) {
                    batch.push(expiry_gc_schedule::delete_row(old.row_key(write.key)));
                }
            }
        }
        for work in new {
            let row = work.row_key(write.key);
            if let Some(step) = &mut self.step {
                step.stale_rows.remove(&row);
            }
            batch.push(expiry_gc_schedule::put_row(
                row,
                write.new.encoded_bytes().map_or(0, Bytes::len),
            ));
        }
    }

    fn on_write_finished(&mut self, cx: &Cx<'_>, change: Option<&CompletedRecordWrite>) {
        let Some(CompletedRecordWrite { location, old, new }) = change else {
            return;
        };
        let key = &location.key;
        for work in cleanup_tasks_for_record(cx.cluster, key, new) {
            // Rewind only after the write has completed, when a scan can see the row.
            self.due_work_cursor_mut(work.kind).rewind_to(work.unix_second);
            self.adjust_tombstone_count(work, key, 1);
        }
        for work in cleanup_tasks_for_prior_state(cx.cluster, key, old) {
            self.adjust_tombstone_count(work, key, -1);
        }
        if let Some(step) = &mut self.step
            && new.version_set().is_none_or(|state| state.expires_at_ms().is_none())
        {
            step.awaiting_paxos.remove(key);
        }
    }

    fn invalidate(&mut self, _cx: &Cx<'_>, _loss: RecordLossEvent) {
        self.backfill.invalidate();
        self.must_sweep = true;
        self.rewind_cursors();
    }

    fn invalidate_on_disk(&self, loss: RecordLossEvent) -> Option<Write> {
        Some(self.backfill.invalidate_on_disk(loss))
    }

    fn maintain(
        &mut self,
        cx: &mut Cx<'_>,
        trigger: MaintenanceTrigger<'_>,
        _busy: Duration,
    ) -> NextMaintenanceStep {
        let Some(mut step) = self.step.take() else {
            return self.begin_step(cx);
        };
        let next = match (trigger, step.task) {
            (MaintenanceTrigger::Scanned { page: Ok(page), more }, task) => match task {
                ExpiryTaskKind::ProcessDue(kind) => {
                    self.process_due_page(cx, &mut step, kind, page, more)
                }
                ExpiryTaskKind::Sweep => self.check_page_for_stale_rows(cx, &mut step, page, more),
                ExpiryTaskKind::Backfill => self.backfill.on_page(cx, page, more),
                ExpiryTaskKind::VerifyRow => self.add_schedule_row_if_missing(&mut step, page),
            },
            (MaintenanceTrigger::Due, ExpiryTaskKind::ProcessDue(_) | ExpiryTaskKind::Sweep) => {
                step.delete_stale_rows_after_jobs(cx.now.mono)
            }
            // A later page has failed. The next step reads it again.
            (MaintenanceTrigger::Scanned { .. }, _) if step.pages > 0 => {
                step.delete_stale_rows_after_jobs(cx.now.mono)
            }
            (MaintenanceTrigger::Written, _) => {
                self.end_step(cx, &step);
                return NextMaintenanceStep::Wait(Duration::ZERO);
            }
            // A page is corrupt, its read was abandoned, or the disk is full.
            (
                MaintenanceTrigger::Scanned { .. }
                | MaintenanceTrigger::Due
                | MaintenanceTrigger::Rejected,
                task,
            ) => {
                self.schedule.insert(task, cx.now.mono + BLOCKED_MAINTENANCE_BACKOFF);
                return NextMaintenanceStep::Wait(Duration::ZERO);
            }
        };
        self.step = Some(step);
        next
    }
}

impl ExpiryScheduler {
    /// `built` is the stored value of [`expiry_gc_schedule::META_BUILD_STATE_KEY`].
    pub(crate) fn new(built: Option<&Bytes>, now: Instant) -> Self {
        let tasks = ScheduledTaskKind::ALL.map(ExpiryTaskKind::ProcessDue).into_iter();
        let tasks = tasks.chain([
            ExpiryTaskKind::Sweep,
            ExpiryTaskKind::Backfill,
            ExpiryTaskKind::VerifyRow,
        ]);
        // A new process sweeps only the tombstones, to count them.
        let from =
            ScheduledTask { kind: ScheduledTaskKind::Tombstone, unix_second: 0 }.row_key_prefix();
        Self {
            cursors: <_>::default(),
            schedule: tasks.map(|task| (task, now + DUE_CHECK_INTERVAL)).collect(),
            step: None,
            backfill: Backfill::new(built),
            sweep: Some(StaleScheduleRowSweep { from, tombstones: 0 }),
            must_sweep: false,
            rows_to_verify: <_>::default(),
            tombstones: 0,
            gc_has_capacity: true,
        }
    }

    /// Returns about how many deleted keys this node stores.
    pub(crate) const fn tombstone_count(&self) -> u64 {
        self.tombstones
    }

    /// True while a pass removes expired values.
    pub(crate) const fn is_expiry_pass_running(&self) -> bool {
        self.cursors[ScheduledTaskKind::Expiry as usize].remaining.is_some()
    }

    /// Handles the result of a job for the row at `position` in the step.
    pub(crate) fn on_job_done(
        &mut self,
        cx: &mut Cx<'_>,
        candidates: &mut GcQueue,
        position: usize,
        key: &RecordKey,
        done: JobResult,
    ) {
        let step = self.step.as_mut().expect("a step waits for its jobs");
        step.pending_jobs -= 1;
        step.is_disk_full |= matches!(done, JobResult::Rejected(Rejection::Limit(Limit::DiskFull)));
        let work = step.rows[position];
        let local_state = match done {
            JobResult::Stored { .. } => return,
            JobResult::Read(local_state @ (LocalRecord::Present(_) | LocalRecord::Absent)) => {
                local_state
            }
            // Drop the row of a lost record. If the record is replaced, that write adds new rows.
            JobResult::Read(LocalRecord::Unreadable) if cx.replica.is_key_unrecoverable(key) => {
                LocalRecord::Absent
            }
            JobResult::Read(LocalRecord::Unreadable)
            | JobResult::Rejected(_)
            | JobResult::Coordinated { .. }
            | JobResult::GcStarted(_)
            | JobResult::Strong(_) => return self.retry_row_later(cx, work),
        };
        if !cleanup_tasks_for_record(cx.cluster, key, &local_state).contains(&work) {
            // An in-flight write may have added the row. Later writes remove it from `stale_rows`.
            if cx.replica.has_write_in_flight(key) {
                return self.retry_row_later(cx, work);
            }
            step.stale_rows.insert(work.row_key(key));
            return;
        }
        match step.task {
            ExpiryTaskKind::ProcessDue(ScheduledTaskKind::Expiry)
                if is_strong_key(cx.cluster, key) =>
            {
                step.awaiting_paxos.insert(key.clone());
                cx.out.emit_internal_event(InternalEvent::NeedsPaxosRound(key.clone()));
            }
            ExpiryTaskKind::ProcessDue(
                ScheduledTaskKind::Compaction | ScheduledTaskKind::Tombstone,
            ) => {
                if let Some(proposal) = local_state
                    .version_set()
                    .and_then(|state| gc::gc_action_to_propose(cx, key, state))
                {
                    candidates.enqueue(key.clone(), proposal);
                }
                // Check the row again later, because an owner may vote against the GC round.
                self.retry_row_later(cx, work);
            }
            ExpiryTaskKind::ProcessDue(ScheduledTaskKind::Expiry)
            | ExpiryTaskKind::Sweep
            | ExpiryTaskKind::Backfill
            | ExpiryTaskKind::VerifyRow => {}
        }
    }

    const fn due_work_cursor_mut(&mut self, kind: ScheduledTaskKind) -> &mut DueCursor {
        &mut self.cursors[kind as usize]
    }

    fn rewind_cursors(&mut self) {
        self.cursors.iter_mut().for_each(|cursor| cursor.rewind_to(0));
    }

    /// Makes a later pass read a row again, if it is still there.
    fn retry_row_later(&mut self, cx: &Cx<'_>, work: ScheduledTask) {
        let pause =
            if work.kind == ScheduledTaskKind::Expiry { RETRY_DELAY } else { Duration::ZERO };
        self.due_work_cursor_mut(work.kind).schedule_rewind(work.unix_second, cx.now.mono, pause);
    }

    fn adjust_tombstone_count(&mut self, work: ScheduledTask, key: &RecordKey, change: i64) {
        if work.kind != ScheduledTaskKind::Tombstone {
            return;
        }
        self.tombstones = self.tombstones.saturating_add_signed(change);
        if let Some(sweep) = self.sweep.as_mut().filter(|sweep| work.row_key(key) < sweep.from) {
            sweep.tombstones = sweep.tombstones.saturating_add_signed(change);
        }
    }

    /// Begins a step of the task that has waited longest, or waits until one is due.
    fn begin_step(&mut self, cx: &Cx<'_>) -> NextMaintenanceStep {
        let now = cx.now.mono;
        while let Some((at, task)) = self.schedule.iter().map(|(task, at)| (*at, *task)).min() {
            if now < at {
                return NextMaintenanceStep::Wait(at.since(now));
            }
            self.schedule.insert(task, now + DUE_CHECK_INTERVAL);
            if let Some(command) = self.next_command_for_task(cx, task) {
                self.step = Some(ExpiryStepState {
                    task,
                    started_at: now,
                    rows: Vec::new(),
                    pages: 0,
                    pending_jobs: 0,
                    is_disk_full: false,
                    awaiting_paxos: BTreeSet::new(),
                    stale_rows: BTreeSet::new(),
                });
                return command;
            }
        }
        NextMaintenanceStep::Idle
    }

    /// Returns the store command with which a task's next step begins. `None` if it has no work.
    fn next_command_for_task(
        &mut self,
        cx: &Cx<'_>,
        task: ExpiryTaskKind,
    ) -> Option<NextMaintenanceStep> {
        let (start, end) = match task {
            ExpiryTaskKind::ProcessDue(
                ScheduledTaskKind::Compaction | ScheduledTaskKind::Tombstone,
            ) if !self.gc_has_capacity => {
                return None;
            }
            ExpiryTaskKind::ProcessDue(kind) => {
                let range = self.due_work_cursor_mut(kind).next_range(
                    kind,
                    first_second_not_yet_due(cx, kind),
                    cx.now.mono,
                )?;
                (range.start, range.end)
            }
            ExpiryTaskKind::Sweep => {
                if self.sweep.is_none() && std::mem::take(&mut self.must_sweep) {
                    self.sweep = Some(StaleScheduleRowSweep::default());
                }
                (self.sweep.as_ref()?.from.clone(), Bytes::new())
            }
            ExpiryTaskKind::Backfill => return self.backfill.next_step(cx),
            ExpiryTaskKind::VerifyRow => self
                .rows_to_verify
                .front()
                .map(|(row, _)| (row.clone(), store_key_successor(row)))?,
        };
        let bounds = ScanBounds {
            delete_markers_max: (task != ExpiryTaskKind::VerifyRow)
                .then_some(SKIPPED_DELETE_MARKERS_MAX),
            ..ScanBounds::new(start, end, cx.limits.keys_per_replica_job_group(), PAGE_BYTES)
        };
        Some(NextMaintenanceStep::Scan(Table::DueWork, bounds))
    }

    /// Processes the due rows of a page. Their records share one store read and one write.
    fn process_due_page(
        &mut self,
        cx: &mut Cx<'_>,
        step: &mut ExpiryStepState,
        kind: ScheduledTaskKind,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> NextMaintenanceStep {
        let horizon = first_second_not_yet_due(cx, kind);
        let before_ms = cx.time_lower_bound_ms().unwrap_or(0);
        let (rows, mut next) = parse_due_work_page(page, more);
        let is_late = |(work, key): &(ScheduledTask, RecordKey)| {
            is_overdue(cx, *work) && !is_strong_key(cx.cluster, key)
        };
        let is_behind = kind == ScheduledTaskKind::Expiry && rows.iter().all(is_late);
        cx.batch_replica_jobs(|cx| {
            for (work, key) in rows {
                if horizon <= work.unix_second {
                    self.due_work_cursor_mut(kind).rewind_to(work.unix_second);
                    next = None;
                    break;
                }
                let needs_paxos =
                    kind == ScheduledTaskKind::Expiry && is_strong_key(cx.cluster, &key);
                if needs_paxos {
                    // Check the row again later, because the Paxos round or its proposer may fail.
                    self.retry_row_later(cx, work);
                }
                if is_responsible_for_cleanup(cx.cluster, kind, &key) {
                    step.submit_row_job(cx, work, &key, Job::Read);
                    if kind == ScheduledTaskKind::Expiry && !needs_paxos {
                        step.submit_row_job(cx, work, &key, Job::Expire { before_ms });
                    }
                }
            }
        });
        match (&mut self.due_work_cursor_mut(kind).remaining, next) {
            (Some(range), Some(next)) => range.start = next,
            (pass, _) => *pass = None,
        }
        step.pages += 1;
        if is_behind
            && self.is_expiry_pass_running()
            && step.pages < OVERDUE_PAGES_IN_FLIGHT_MAX
            && step.pending_jobs < cx.limits.replica_keys_max / 8
            && let Some(scan) = self.next_command_for_task(cx, step.task)
        {
            return scan;
        }
        step.delete_stale_rows_after_jobs(cx.now.mono)
    }

    /// Reads the records of a page's past-due or unowned rows, to find out whether the rows are stale.
    fn check_page_for_stale_rows(
        &mut self,
        cx: &mut Cx<'_>,
        step: &mut ExpiryStepState,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> NextMaintenanceStep {
        let (rows, next) = parse_due_work_page(page, more);
        let mut tombstones = self.sweep.take().map_or(0, |sweep| sweep.tombstones);
        cx.batch_replica_jobs(|cx| {
            for (work, key) in rows {
                tombstones += u64::from(work.kind == ScheduledTaskKind::Tombstone);
                if work.unix_second < first_second_not_yet_due(cx, work.kind)
                    || !cx.cluster.is_owned_here(&key)
                {
                    step.submit_row_job(cx, work, &key, Job::Read);
                }
            }
        });
        match next {
            Some(from) => self.sweep = Some(StaleScheduleRowSweep { from, tombstones }),
            None => self.tombstones = tombstones,
        }
        step.delete_stale_rows_after_jobs(cx.now.mono)
    }

    fn add_schedule_row_if_missing(
        &mut self,
        step: &mut ExpiryStepState,
        page: &[(Bytes, Bytes)],
    ) -> NextMaintenanceStep {
        let mut batch = Vec::new();
        if let Some((row, record_bytes)) =
            self.rows_to_verify.pop_front().filter(|_| page.is_empty())
        {
            step.rows.extend(ScheduledTask::parse_row_key(&row).map(|(work, _)| work));
            batch.push(expiry_gc_schedule::put_row(row, record_bytes));
        }
        NextMaintenanceStep::Write(batch)
    }

    /// Handles the completion of a step's write, and schedules the task's next step.
    fn end_step(&mut self, cx: &mut Cx<'_>, step: &ExpiryStepState) {
        if step.task == ExpiryTaskKind::Backfill && self.backfill.on_written() {
            self.rewind_cursors();
        }
        if let (ExpiryTaskKind::VerifyRow, Some(added)) = (step.task, step.rows.first()) {
            self.due_work_cursor_mut(added.kind).rewind_to(added.unix_second);
        }
        for (work, key) in step.stale_rows.iter().filter_map(ScheduledTask::parse_row_key) {
            self.adjust_tombstone_count(work, &key, -1);
        }
        let took = cx.now.mono.since(step.started_at);
        let governed = cx.governor.pause_after_step(BackgroundJob::Expiry, took);
        let is_late = step.rows.first().is_some_and(|work| is_overdue(cx, *work));
        let pause = match step.task {
            ExpiryTaskKind::ProcessDue(ScheduledTaskKind::Expiry)
                if !self.is_expiry_pass_running() || step.is_disk_full =>
            {
                DUE_CHECK_INTERVAL
            }
            // Each GC round costs a disk sync on all members, so let candidates accumulate first.
            ExpiryTaskKind::ProcessDue(kind)
                if self.due_work_cursor_mut(kind).remaining.is_none() =>
            {
                cx.limits.gc_interval
            }
            // Overdue expiry is not throttled: it must keep up with clients' writes under any load.
            ExpiryTaskKind::ProcessDue(ScheduledTaskKind::Expiry) if is_late => Duration::ZERO,
            ExpiryTaskKind::ProcessDue(_) => governed.min(took * 3),
            ExpiryTaskKind::Sweep | ExpiryTaskKind::Backfill | ExpiryTaskKind::VerifyRow => {
                governed.max(took.min(DUE_CHECK_INTERVAL))
            }
        };
        self.schedule.insert(step.task, cx.now.mono + pause);
    }
}

impl ExpiryStepState {
    fn submit_row_job(&mut self, cx: &mut Cx<'_>, work: ScheduledTask, key: &RecordKey, job: Job) {
        cx.submit_job_for_requester(JobRequester::Expiry(self.rows.len()), key, job);
        self.rows.push(work);
        self.pending_jobs += 1;
    }

    /// Waits for the jobs and Paxos rounds, and then deletes the stale rows.
    fn delete_stale_rows_after_jobs(&self, now: Instant) -> NextMaintenanceStep {
        let took = now.since(self.started_at);
        if self.pending_jobs > 0
            || (!self.awaiting_paxos.is_empty() && took < STRONG_EXPIRY_TIMEOUT)
        {
            return NextMaintenanceStep::Wait(
                (took / 4).clamp(Duration::from_millis(1), DUE_CHECK_INTERVAL),
            );
        }
        NextMaintenanceStep::Write(
            self.stale_rows.iter().cloned().map(expiry_gc_schedule::delete_row).collect(),
        )
    }
}

fn is_overdue(cx: &Cx<'_>, work: ScheduledTask) -> bool {
    work.unix_second.saturating_add(OVERDUE_AFTER_SECONDS) < first_second_not_yet_due(cx, work.kind)
}

/// Returns the first rows of a page whose records fit into a step, and the key at which the scan resumes.
fn parse_due_work_page(
    page: &[(Bytes, Bytes)],
    more: bool,
) -> (Vec<(ScheduledTask, RecordKey)>, Option<Bytes>) {
    let mut rows = Vec::new();
    let mut bytes = 0;
    // An entry with an empty value is not a row. It only marks the scan's position.
    for (row, value) in page.iter().filter(|(_, value)| !value.is_empty()) {
        if bytes >= PAGE_BYTES {
            return (rows, Some(row.clone()));
        }
        bytes += expiry_gc_schedule::parse_record_size(value);
        rows.extend(ScheduledTask::parse_row_key(row));
    }
    (rows, page.last().filter(|_| more).map(|(last, _)| store_key_successor(last)))
}

#[cfg(test)]
mod tests;
