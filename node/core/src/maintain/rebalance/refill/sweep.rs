//! Deals with the suspect and unreadable records in gaps, after all other replicas have sent what they have.
//!
//! In a lost range, their recovery is given up: a suspect record counts for quorums again, and an unreadable
//! one is deleted unless its gap stays open. In a covered range, strong keys are recovered before the gap
//! closes. If another replica lost them meanwhile, neither could recover, and only the gaps would show that.

use std::time::Duration;

use bytes::Bytes;
use quorate_gossip::Instant;

use crate::{
    effect::{notice::Notice, outbox::Purpose},
    message::range::PAGE_BYTES,
    model::key::successor,
    replica::{Caller, Done, Held, Job, OpHandle},
    runtime::{
        context::Cx,
        derived::BACKOFF,
        operation::{Flow, Input, Operation},
    },
    storage::{
        Bounds, Command, RecordKey, Table,
        gap::{Gap, in_gaps},
        scan::StoreRange,
    },
};

/// How often a page is scanned again while its keys are being recovered, and how many times. After that, a
/// key is left to its next access.
pub(super) const RECOVERY_POLL: Duration = Duration::from_millis(100);
pub(super) const RECOVERY_POLLS_MAX: u32 = 100;

#[derive(Debug)]
pub(super) struct SweepOp {
    handle: OpHandle,
    /// The ranges that are left. The last one is being scanned.
    ranges: Vec<Gap>,
    /// The number of ranges at the front whose recovery is given up.
    given_up: usize,
    stays_open: Vec<Gap>,
    /// The store key at which the current page begins; `None` at the start of a range.
    cursor: Option<Bytes>,
    /// The same for the next page.
    next: Option<Bytes>,
    /// The number of scans and jobs in progress.
    pending: usize,
    has_failed: bool,
    is_recovering: bool,
    polls: u32,
    wake: Instant,
}

impl SweepOp {
    pub(super) fn new(
        handle: OpHandle,
        to_give_up: Vec<Gap>,
        to_recover: Vec<Gap>,
        stays_open: Vec<Gap>,
        now: Instant,
    ) -> Self {
        Self {
            handle,
            given_up: to_give_up.len(),
            ranges: [to_give_up, to_recover].concat(),
            stays_open,
            cursor: None,
            next: None,
            pending: 0,
            has_failed: false,
            is_recovering: false,
            polls: 0,
            wake: now,
        }
    }

    fn scan(&mut self, cx: &mut Cx<'_>) -> Flow {
        let Some(range) = self.ranges.last() else {
            return Flow::Over;
        };
        let first = RecordKey::first(range.first).store_key();
        let keys = StoreRange::through_token(self.cursor.clone().unwrap_or(first), range.last);
        let scan = Command::Scan {
            ticket: cx.out.new_ticket(),
            table: Table::Objects,
            bounds: Bounds {
                only: range.bucket,
                ..Bounds::new(keys.start, keys.end, cx.limits.slice_keys(), PAGE_BYTES)
            },
        };
        cx.out.scan(Purpose::Comparison(self.handle), scan);
        self.pending = 1;
        self.has_failed = false;
        self.is_recovering = false;
        self.wait()
    }

    fn submit_jobs(&mut self, cx: &mut Cx<'_>, records: &[(Bytes, Bytes)]) {
        for (store_key, value) in records {
            let Some(key) = RecordKey::parse(store_key) else {
                continue;
            };
            let deletes_unreadable = !in_gaps(&self.stays_open, key.bucket, key.token);
            let held = Held::decode(&key, value);
            let job = if !held.is_suspect() {
                continue;
            } else if self.ranges.len() > self.given_up {
                // The read starts the recovery.
                self.is_recovering = true;
                Job::Read
            } else if deletes_unreadable || matches!(held, Held::Present(_)) {
                Job::EndRecovery { deletes_unreadable }
            } else {
                continue;
            };
            cx.submit_for(Caller::Item(self.handle, 0), &key, job);
            self.pending += 1;
        }
    }
}

impl Operation for SweepOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        self.wake = cx.now.mono + BACKOFF;
        match input {
            Input::Notice(Notice::Page { records, more, .. }) => {
                self.has_failed = records.is_err();
                let records = records.unwrap_or_default();
                self.next = records
                    .last()
                    .filter(|_| more)
                    .map(|(key, _)| successor(key));
                cx.together(|cx| self.submit_jobs(cx, &records));
            }
            Input::Notice(Notice::Item(_, done)) => {
                self.has_failed |= matches!(done, Done::Refused(_));
            }
            Input::Timeout if self.pending == 0 => return self.scan(cx),
            Input::Timeout
            | Input::Notice(_)
            | Input::Reply(_)
            | Input::Cancel
            | Input::Replan
            | Input::Refresh => return self.wait(),
        }
        self.pending -= 1;
        if self.pending > 0 || self.has_failed {
            return self.wait();
        }
        if self.is_recovering && self.polls < RECOVERY_POLLS_MAX {
            self.polls += 1;
            self.wake = cx.now.mono + RECOVERY_POLL;
            return self.wait();
        }
        self.polls = 0;
        self.cursor = self.next.take();
        if self.cursor.is_none() {
            self.ranges.pop();
        }
        self.scan(cx)
    }

    fn wait(&self) -> Flow {
        Flow::Until(self.wake)
    }
}
