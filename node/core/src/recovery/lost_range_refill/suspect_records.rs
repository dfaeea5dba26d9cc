//! Resolves the suspect and unreadable records in gaps, after all other replicas have sent their records.
//!
//! In a lost range, their recovery is abandoned: a suspect record counts for quorums again, and an unreadable
//! one is deleted unless its gap stays open. In a covered range, strong keys are recovered before the gap
//! closes. If another replica lost them meanwhile, neither could recover, and only the gaps would show that.

use std::time::Duration;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::{
    key::store_key_successor,
    storage::{
        Command, RecordKey, ScanBounds, Table,
        lost_range::{LostTokenRange, is_in_lost_range},
        scan::StoreRange,
    },
};
use quorate_runtime::{
    context::Cx,
    derived_tables::BLOCKED_MAINTENANCE_BACKOFF,
    effect::{internal_message::LocalWorkResult, outbox::ScanPurpose},
    message::range_read::PAGE_BYTES,
    operation_table::{Input, Operation, StepOutcome},
    replica::{Job, JobRequester, JobResult, LocalRecord, OpHandle},
};

/// The interval and the maximum number of rescans of a page while its keys are being recovered. Any remaining
/// key is recovered at its next access.
pub(super) const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const RECOVERY_POLLS_MAX: u32 = 100;

#[derive(Debug)]
pub(super) struct SuspectRecordSweepOp {
    handle: OpHandle,
    /// The ranges that are left. The last one is being scanned.
    ranges: Vec<LostTokenRange>,
    /// The number of leading `ranges` in which recovery is abandoned.
    abandoned_ranges: usize,
    open_gaps: Vec<LostTokenRange>,
    /// The store key at which the current page begins; `None` at the start of a range.
    cursor: Option<Bytes>,
    /// The store key at which the next page begins; `None` at the end of a range.
    next_cursor: Option<Bytes>,
    /// The number of scans and jobs in progress.
    pending: usize,
    has_failed: bool,
    is_recovering: bool,
    polls: u32,
    wake_at: Instant,
}

impl SuspectRecordSweepOp {
    pub(super) fn new(
        handle: OpHandle,
        to_abandon: Vec<LostTokenRange>,
        to_recover: Vec<LostTokenRange>,
        open_gaps: Vec<LostTokenRange>,
        now: Instant,
    ) -> Self {
        Self {
            handle,
            abandoned_ranges: to_abandon.len(),
            ranges: [to_abandon, to_recover].concat(),
            open_gaps,
            cursor: None,
            next_cursor: None,
            pending: 0,
            has_failed: false,
            is_recovering: false,
            polls: 0,
            wake_at: now,
        }
    }

    fn scan(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let Some(range) = self.ranges.last() else {
            return StepOutcome::Finished;
        };
        let first = RecordKey::token_lower_bound(range.first).store_key();
        let keys =
            StoreRange::up_to_token_inclusive(self.cursor.clone().unwrap_or(first), range.last);
        let scan = Command::Scan {
            io_id: cx.out.new_io_id(),
            table: Table::Objects,
            bounds: ScanBounds {
                only_bucket: range.bucket,
                ..ScanBounds::new(
                    keys.start,
                    keys.end,
                    cx.limits.keys_per_replica_job_group(),
                    PAGE_BYTES,
                )
            },
        };
        cx.out.queue_store_scan(ScanPurpose::ExistingRecords(self.handle), scan);
        self.pending = 1;
        self.has_failed = false;
        self.is_recovering = false;
        self.next_wakeup()
    }

    fn submit_jobs(&mut self, cx: &mut Cx<'_>, records: &[(Bytes, Bytes)]) {
        for (store_key, value) in records {
            let Some(key) = RecordKey::parse_store_key(store_key) else {
                continue;
            };
            let deletes_unreadable = !is_in_lost_range(&self.open_gaps, key.bucket, key.token);
            let local_state = LocalRecord::decode(&key, value);
            let job = if !local_state.may_lack_writes() {
                continue;
            } else if self.ranges.len() > self.abandoned_ranges {
                // The read starts the recovery.
                self.is_recovering = true;
                Job::Read
            } else if deletes_unreadable || matches!(local_state, LocalRecord::Present(_)) {
                Job::EndRecovery { deletes_unreadable }
            } else {
                continue;
            };
            cx.submit_job_for_requester(JobRequester::BulkItem(self.handle, 0), &key, job);
            self.pending += 1;
        }
    }
}

impl Operation for SuspectRecordSweepOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        self.wake_at = cx.now.mono + BLOCKED_MAINTENANCE_BACKOFF;
        match input {
            Input::Notice(LocalWorkResult::ScanPage { records, more, .. }) => {
                self.has_failed = records.is_err();
                let records = records.unwrap_or_default();
                self.next_cursor =
                    records.last().filter(|_| more).map(|(key, _)| store_key_successor(key));
                cx.batch_replica_jobs(|cx| self.submit_jobs(cx, &records));
            }
            Input::Notice(LocalWorkResult::BulkItemDone(_, done)) => {
                self.has_failed |= matches!(done, JobResult::Rejected(_));
            }
            Input::Timeout if self.pending == 0 => return self.scan(cx),
            Input::Timeout
            | Input::Notice(_)
            | Input::Reply(_)
            | Input::Cancel
            | Input::ConfigChanged
            | Input::GcEpochRaised => return self.next_wakeup(),
        }
        self.pending -= 1;
        if self.pending > 0 || self.has_failed {
            return self.next_wakeup();
        }
        if self.is_recovering && self.polls < RECOVERY_POLLS_MAX {
            self.polls += 1;
            self.wake_at = cx.now.mono + RECOVERY_POLL_INTERVAL;
            return self.next_wakeup();
        }
        self.polls = 0;
        self.cursor = self.next_cursor.take();
        if self.cursor.is_none() {
            self.ranges.pop();
        }
        self.scan(cx)
    }

    fn next_wakeup(&self) -> StepOutcome {
        StepOutcome::WaitUntil(self.wake_at)
    }
}
