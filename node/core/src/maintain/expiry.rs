//! Removes expired values, and finds other records that are due for cleanup: old tombstones, long
//! version vectors and counters to fold.
//!
//! To avoid scanning all records, each owner maintains a [table of due work](crate::storage::due),
//! ordered by time and updated in the same batch as the record. Workers read the rows that are due and
//! then check the record itself, so stale rows are harmless. A row is deleted by the write that does
//! its work, so a restart loses nothing.
//!
//! Each replica independently replaces an expired value with a tombstone that has the same dot. No
//! coordination is needed: a lagging replica holds the same version, so repair cannot reintroduce the
//! value as a new write. Only strong keys require a Paxos round. The other kinds of cleanup are passed
//! to [`gc`].
//!
//! The table can become wrong only through corruption. After a known data loss, `build` adds the
//! missing rows and a *sweep* deletes stale ones. The scrub does the same for silent corruption.

mod build;
mod cursor;
mod rules;

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_wire::Limit;

use self::{
    build::{Build, PAGE_BYTES},
    cursor::Cursor,
    rules::{horizon, is_done_here, is_strong, needs},
};
use super::gc::{self, queue::Queue};
use crate::{
    effect::notice::InternalEvent,
    model::key::successor,
    replica::{Caller, Done, Held, Job, RecordChange, RecordWrite, Refusal},
    runtime::{
        context::Cx,
        derived::{BACKOFF, Derived, Maintenance, Trigger},
        governor::Work,
    },
    storage::{
        Bounds, RecordKey, Table, Write,
        due::{self, Kind, Need},
        gap::Loss,
    },
};

/// A scan passes about this many of the engine's markers for deleted rows.
const MARKERS_MAX: usize = 16_384;
/// How often a task without work looks at the time. That reads nothing.
const TICK: Duration = Duration::from_secs(1);
/// The pause before an expiry is tried again.
const RETRY: Duration = Duration::from_secs(5);
/// How long a step waits for the Paxos rounds that expire its strong keys.
const PROPOSALS_WAIT: Duration = Duration::from_secs(1);
/// Work is *overdue* this many seconds after it has become due.
const OVERDUE: u64 = 20;
/// A step of overdue expiry has up to this many pages in flight. An import has as much, and would outrun
/// a worker that waits for the disk after each page.
const LATE_PAGES_MAX: usize = 16;
/// Maximum number of rows that wait for the check whether they exist.
const DOUBTS_MAX: usize = 4_096;

/// The kinds of background work. They take turns, one page at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    /// Does the work of the rows that are due.
    Follow(Kind),
    Sweep,
    Build,
    /// Adds a row that the scrub doubts, if it is missing.
    Check,
}

/// A scan that deletes stale rows, and counts the tombstones.
#[derive(Debug, Default)]
struct Sweep {
    from: Bytes,
    /// The rows of tombstones before `from`.
    tombstones: u64,
}

/// The work on one page, or on several if expiry is overdue.
#[derive(Debug)]
struct Step {
    task: Task,
    begun: Instant,
    /// The rows whose records are being read. The position is in the [`Caller`] of their jobs.
    rows: Vec<Need>,
    pages: usize,
    open_jobs: usize,
    is_disk_full: bool,
    /// The strong keys that wait for their Paxos round.
    proposed: BTreeSet<RecordKey>,
    /// The rows to delete at the end of the step.
    stale: BTreeSet<Bytes>,
}

/// The table of due work, and its workers.
#[derive(Debug)]
pub(crate) struct Expiry {
    /// In the order of [`Kind::ALL`].
    cursors: [Cursor; 3],
    /// When each task may take its next step.
    schedule: LiteMap<Task, Instant>,
    step: Option<Step>,
    build: Build,
    sweep: Option<Sweep>,
    /// True if another sweep must follow the one in progress.
    must_sweep: bool,
    /// The rows of overdue records that the scrub has met, with the records' sizes. The first is checked.
    doubts: VecDeque<(Bytes, usize)>,
    tombstones: u64,
    /// False while the queue of garbage collection cannot take another page.
    pub(crate) gc_has_room: bool,
}

impl Derived for Expiry {
    fn configure(&mut self, cx: &Cx<'_>) {
        self.build.configure(cx.cluster);
        // The cursors have passed the rows of keys that had another first owner.
        self.rewind();
    }

    /// Puts all rows of the new state, and deletes all others that the disk may hold.
    fn stage(&mut self, cx: &Cx<'_>, write: RecordWrite<'_>, batch: &mut Vec<Write>) {
        let new = needs(cx.cluster, write.key, write.new);
        let mut deleted = BTreeSet::new();
        for state in write.possible_prior_states() {
            for old in needs(cx.cluster, write.key, state) {
                if !new.contains(&old) && deleted.insert(old) {
                    batch.push(due::delete(old.row(write.key)));
                }
            }
        }
        for need in new {
            let row = need.row(write.key);
            if let Some(step) = &mut self.step {
                step.stale.remove(&row);
            }
            batch.push(due::put(row, write.new.bytes().map_or(0, Bytes::len)));
        }
    }

    fn finished(&mut self, cx: &Cx<'_>, change: Option<&RecordChange>) {
        let Some(RecordChange { location, old, new }) = change else {
            return;
        };
        let key = &location.key;
        for need in needs(cx.cluster, key, new) {
            // Only now can a scan see the row.
            self.cursor(need.kind).lower(need.second);
            self.count_tombstone(need, key, 1);
        }
        for need in needs(cx.cluster, key, old) {
            self.count_tombstone(need, key, -1);
        }
        if let Some(step) = &mut self.step
            && new
                .version_set()
                .is_none_or(|state| state.expires_at_ms().is_none())
        {
            step.proposed.remove(key);
        }
    }

    fn invalidate(&mut self, _cx: &Cx<'_>, _loss: Loss) {
        self.build.invalidate();
        self.must_sweep = true;
        self.rewind();
    }

    fn invalidate_on_disk(&self, loss: Loss) -> Option<Write> {
        Some(self.build.invalidate_on_disk(loss))
    }

    fn maintain(&mut self, cx: &mut Cx<'_>, trigger: Trigger<'_>, _busy: Duration) -> Maintenance {
        let Some(mut step) = self.step.take() else {
            return self.begin_step(cx);
        };
        let next = match (trigger, step.task) {
            (
                Trigger::Scanned {
                    page: Ok(page),
                    more,
                },
                task,
            ) => match task {
                Task::Follow(kind) => self.follow_page(cx, &mut step, kind, page, more),
                Task::Sweep => self.sweep_page(cx, &mut step, page, more),
                Task::Build => self.build.on_page(cx, page, more),
                Task::Check => self.add_row_if_missing(&mut step, page),
            },
            (Trigger::Due, Task::Follow(_) | Task::Sweep) => step.wait_or_end(cx.now.mono),
            // A later page has failed. The next step reads it again.
            (Trigger::Scanned { .. }, _) if step.pages > 0 => step.wait_or_end(cx.now.mono),
            (Trigger::Written, _) => {
                self.end_step(cx, &step);
                return Maintenance::Wait(Duration::ZERO);
            }
            // A page is damaged or abandoned, or the disk is full.
            (Trigger::Scanned { .. } | Trigger::Due | Trigger::Refused, task) => {
                self.schedule.insert(task, cx.now.mono + BACKOFF);
                return Maintenance::Wait(Duration::ZERO);
            }
        };
        self.step = Some(step);
        next
    }
}

impl Expiry {
    /// `built` is the stored value of [`due::META_BUILT_KEY`].
    pub(crate) fn new(built: Option<&Bytes>, now: Instant) -> Self {
        let tasks = Kind::ALL.map(Task::Follow).into_iter();
        let tasks = tasks.chain([Task::Sweep, Task::Build, Task::Check]);
        // A new process sweeps only the tombstones, to count them.
        let from = Need {
            kind: Kind::Tombstone,
            second: 0,
        }
        .prefix();
        Self {
            cursors: <_>::default(),
            schedule: tasks.map(|task| (task, now + TICK)).collect(),
            step: None,
            build: Build::new(built),
            sweep: Some(Sweep {
                from,
                tombstones: 0,
            }),
            must_sweep: false,
            doubts: <_>::default(),
            tombstones: 0,
            gc_has_room: true,
        }
    }

    /// Returns about how many deleted keys this node stores.
    pub(crate) const fn tombstones(&self) -> u64 {
        self.tombstones
    }

    /// True while a pass removes expired values.
    pub(crate) const fn is_expiring(&self) -> bool {
        self.cursors[Kind::Expiry as usize].pass.is_some()
    }

    /// Looks at a record that the scrub has read. If its work is overdue, its row may be missing.
    pub(crate) fn audit_record(&mut self, cx: &Cx<'_>, key: &RecordKey, held: &Held) {
        for need in needs(cx.cluster, key, held) {
            if (need.kind == Kind::Compaction || is_overdue(cx, need))
                && self.doubts.len() < DOUBTS_MAX
            {
                self.doubts
                    .push_back((need.row(key), held.bytes().map_or(0, Bytes::len)));
            }
        }
    }

    /// Begins a sweep, because the scrub has read all records. Garbage collection then does not wait for its
    /// interval, so that an operator can start it.
    pub(crate) fn on_scrub_ended(&mut self, now: Instant) {
        self.must_sweep = true;
        for (_, at) in &mut self.schedule {
            *at = now.min(*at);
        }
    }

    /// Handles the result of a job for the row at `position` in the step.
    pub(crate) fn on_job_done(
        &mut self,
        cx: &mut Cx<'_>,
        candidates: &mut Queue,
        position: usize,
        key: &RecordKey,
        done: Done,
    ) {
        let step = self.step.as_mut().expect("a step waits for its jobs");
        step.open_jobs -= 1;
        step.is_disk_full |= matches!(done, Done::Refused(Refusal::Limit(Limit::DiskFull)));
        let need = step.rows[position];
        let held = match done {
            Done::Stored { .. } => return,
            Done::Read(held @ (Held::Present(_) | Held::Absent)) => held,
            // A record that replaces a lost one brings its own rows.
            Done::Read(Held::Unreadable) if cx.replica.is_lost(key) => Held::Absent,
            Done::Read(Held::Unreadable)
            | Done::Refused(_)
            | Done::Coordinated { .. }
            | Done::GcRequest(_)
            | Done::Strong(_) => return self.retry(cx, need),
        };
        if !needs(cx.cluster, key, &held).contains(&need) {
            // A write in progress may have put the row. A later one takes it out of `stale` again.
            if cx.replica.has_write_in_flight(key) {
                return self.retry(cx, need);
            }
            step.stale.insert(need.row(key));
            return;
        }
        match step.task {
            Task::Follow(Kind::Expiry) if is_strong(cx.cluster, key) => {
                step.proposed.insert(key.clone());
                cx.out.emit(InternalEvent::Unsettled(key.clone()));
            }
            Task::Follow(Kind::Compaction | Kind::Tombstone) => {
                if let Some(proposal) = held
                    .version_set()
                    .and_then(|state| gc::proposal(cx, key, state))
                {
                    candidates.enqueue(key.clone(), proposal);
                }
                // An owner may object to the round.
                self.retry(cx, need);
            }
            Task::Follow(Kind::Expiry) | Task::Sweep | Task::Build | Task::Check => {}
        }
    }

    const fn cursor(&mut self, kind: Kind) -> &mut Cursor {
        &mut self.cursors[kind as usize]
    }

    fn rewind(&mut self) {
        self.cursors.iter_mut().for_each(|cursor| cursor.lower(0));
    }

    /// Makes a later pass read a row again, if it is still there.
    fn retry(&mut self, cx: &Cx<'_>, need: Need) {
        let pause = if need.kind == Kind::Expiry {
            RETRY
        } else {
            Duration::ZERO
        };
        self.cursor(need.kind)
            .retry(need.second, cx.now.mono, pause);
    }

    fn count_tombstone(&mut self, need: Need, key: &RecordKey, change: i64) {
        if need.kind != Kind::Tombstone {
            return;
        }
        self.tombstones = self.tombstones.saturating_add_signed(change);
        if let Some(sweep) = self
            .sweep
            .as_mut()
            .filter(|sweep| need.row(key) < sweep.from)
        {
            sweep.tombstones = sweep.tombstones.saturating_add_signed(change);
        }
    }

    /// Begins a step of the task that has waited longest, or waits until one is due.
    fn begin_step(&mut self, cx: &Cx<'_>) -> Maintenance {
        let now = cx.now.mono;
        while let Some((at, task)) = self.schedule.iter().map(|(task, at)| (*at, *task)).min() {
            if now < at {
                return Maintenance::Wait(at.since(now));
            }
            self.schedule.insert(task, now + TICK);
            if let Some(command) = self.first_command(cx, task) {
                self.step = Some(Step {
                    task,
                    begun: now,
                    rows: Vec::new(),
                    pages: 0,
                    open_jobs: 0,
                    is_disk_full: false,
                    proposed: BTreeSet::new(),
                    stale: BTreeSet::new(),
                });
                return command;
            }
        }
        Maintenance::Idle
    }

    /// Returns the store command with which a task's next step begins. `None` if it has no work.
    fn first_command(&mut self, cx: &Cx<'_>, task: Task) -> Option<Maintenance> {
        let (start, end) = match task {
            Task::Follow(Kind::Compaction | Kind::Tombstone) if !self.gc_has_room => return None,
            Task::Follow(kind) => {
                let range = self
                    .cursor(kind)
                    .next_range(kind, horizon(cx, kind), cx.now.mono)?;
                (range.start, range.end)
            }
            Task::Sweep => {
                if self.sweep.is_none() && std::mem::take(&mut self.must_sweep) {
                    self.sweep = Some(Sweep::default());
                }
                (self.sweep.as_ref()?.from.clone(), Bytes::new())
            }
            Task::Build => return self.build.next_step(cx),
            Task::Check => self
                .doubts
                .front()
                .map(|(row, _)| (row.clone(), successor(row)))?,
        };
        let bounds = Bounds {
            markers_max: (task != Task::Check).then_some(MARKERS_MAX),
            ..Bounds::new(start, end, cx.limits.slice_keys(), PAGE_BYTES)
        };
        Some(Maintenance::Scan(Table::Due, bounds))
    }

    /// Starts the work of the rows in a page that are due. Their records share one read and one write.
    fn follow_page(
        &mut self,
        cx: &mut Cx<'_>,
        step: &mut Step,
        kind: Kind,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> Maintenance {
        let horizon = horizon(cx, kind);
        let before_ms = cx.time_lower_bound_ms().unwrap_or(0);
        let (rows, mut next) = parse_page(page, more);
        let is_late =
            |(need, key): &(Need, RecordKey)| is_overdue(cx, *need) && !is_strong(cx.cluster, key);
        let must_hurry = kind == Kind::Expiry && rows.iter().all(is_late);
        cx.together(|cx| {
            for (need, key) in rows {
                if horizon <= need.second {
                    self.cursor(kind).lower(need.second);
                    next = None;
                    break;
                }
                let needs_paxos = kind == Kind::Expiry && is_strong(cx.cluster, &key);
                if needs_paxos {
                    // The round may fail, or its proposer.
                    self.retry(cx, need);
                }
                if is_done_here(cx.cluster, kind, &key) {
                    step.submit(cx, need, &key, Job::Read);
                    if kind == Kind::Expiry && !needs_paxos {
                        step.submit(cx, need, &key, Job::Expire { before_ms });
                    }
                }
            }
        });
        match (&mut self.cursor(kind).pass, next) {
            (Some(range), Some(next)) => range.start = next,
            (pass, _) => *pass = None,
        }
        step.pages += 1;
        if must_hurry
            && self.is_expiring()
            && step.pages < LATE_PAGES_MAX
            && step.open_jobs < cx.limits.replica_keys_max / 8
            && let Some(scan) = self.first_command(cx, step.task)
        {
            return scan;
        }
        step.wait_or_end(cx.now.mono)
    }

    /// Reads the records of the rows in a page that should have gone.
    fn sweep_page(
        &mut self,
        cx: &mut Cx<'_>,
        step: &mut Step,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> Maintenance {
        let (rows, next) = parse_page(page, more);
        let mut tombstones = self.sweep.take().map_or(0, |sweep| sweep.tombstones);
        cx.together(|cx| {
            for (need, key) in rows {
                tombstones += u64::from(need.kind == Kind::Tombstone);
                if need.second < horizon(cx, need.kind) || !cx.cluster.is_owned_here(&key) {
                    step.submit(cx, need, &key, Job::Read);
                }
            }
        });
        match next {
            Some(from) => self.sweep = Some(Sweep { from, tombstones }),
            None => self.tombstones = tombstones,
        }
        step.wait_or_end(cx.now.mono)
    }

    fn add_row_if_missing(&mut self, step: &mut Step, page: &[(Bytes, Bytes)]) -> Maintenance {
        let mut batch = Vec::new();
        if let Some((row, record_bytes)) = self.doubts.pop_front().filter(|_| page.is_empty()) {
            step.rows.extend(Need::parse(&row).map(|(need, _)| need));
            batch.push(due::put(row, record_bytes));
        }
        Maintenance::Write(batch)
    }

    /// Handles the end of a step's batch, and decides when its task goes on.
    fn end_step(&mut self, cx: &mut Cx<'_>, step: &Step) {
        if step.task == Task::Build && self.build.on_written() {
            self.rewind();
        }
        if let (Task::Check, Some(added)) = (step.task, step.rows.first()) {
            self.cursor(added.kind).lower(added.second);
        }
        for (need, key) in step.stale.iter().filter_map(Need::parse) {
            self.count_tombstone(need, &key, -1);
        }
        let took = cx.now.mono.since(step.begun);
        let governed = cx.governor.pause_after_step(Work::Expiry, took);
        let is_late = step.rows.first().is_some_and(|need| is_overdue(cx, *need));
        let pause = match step.task {
            Task::Follow(Kind::Expiry) if !self.is_expiring() || step.is_disk_full => TICK,
            // Each round costs a sync on all members, so candidates should gather first.
            Task::Follow(kind) if self.cursor(kind).pass.is_none() => cx.limits.gc_interval,
            // Clients make this work, so it must keep up with them under any load.
            Task::Follow(Kind::Expiry) if is_late => Duration::ZERO,
            Task::Follow(_) => governed.min(took * 3),
            Task::Sweep | Task::Build | Task::Check => governed.max(took.min(TICK)),
        };
        self.schedule.insert(step.task, cx.now.mono + pause);
    }
}

impl Step {
    fn submit(&mut self, cx: &mut Cx<'_>, need: Need, key: &RecordKey, job: Job) {
        cx.submit_for(Caller::Expiry(self.rows.len()), key, job);
        self.rows.push(need);
        self.open_jobs += 1;
    }

    /// Waits for the jobs and Paxos rounds, and then deletes the stale rows.
    fn wait_or_end(&self, now: Instant) -> Maintenance {
        let took = now.since(self.begun);
        if self.open_jobs > 0 || (!self.proposed.is_empty() && took < PROPOSALS_WAIT) {
            return Maintenance::Wait((took / 4).clamp(Duration::from_millis(1), TICK));
        }
        Maintenance::Write(self.stale.iter().cloned().map(due::delete).collect())
    }
}

fn is_overdue(cx: &Cx<'_>, need: Need) -> bool {
    need.second.saturating_add(OVERDUE) < horizon(cx, need.kind)
}

/// Returns the first rows of a page whose records fit into a step, and the key at which the scan goes on.
fn parse_page(page: &[(Bytes, Bytes)], more: bool) -> (Vec<(Need, RecordKey)>, Option<Bytes>) {
    let mut rows = Vec::new();
    let mut bytes = 0;
    // An empty value only shows how far the scan has come.
    for (row, value) in page.iter().filter(|(_, value)| !value.is_empty()) {
        if bytes >= PAGE_BYTES {
            return (rows, Some(row.clone()));
        }
        bytes += due::record_bytes(value);
        rows.extend(Need::parse(row));
    }
    (
        rows,
        page.last()
            .filter(|_| more)
            .map(|(last, _)| successor(last)),
    )
}

#[cfg(test)]
mod tests;
