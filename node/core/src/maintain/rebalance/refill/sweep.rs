//! Gives up the recovery of the records in some ranges, after all other replicas have sent what they have.
//!
//! A suspect record counts for quorums again. An unreadable record is deleted, unless its gap stays open.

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

#[derive(Debug)]
pub(super) struct SweepOp {
    handle: OpHandle,
    /// The ranges that are left. The last one is being scanned.
    ranges: Vec<Gap>,
    stays_open: Vec<Gap>,
    /// The store key at which the current page begins; `None` at the start of a range.
    cursor: Option<Bytes>,
    /// The same for the next page.
    next: Option<Bytes>,
    /// The number of scans and jobs in progress.
    pending: usize,
    has_failed: bool,
    wake: Instant,
}

impl SweepOp {
    pub(super) const fn new(
        handle: OpHandle,
        ranges: Vec<Gap>,
        stays_open: Vec<Gap>,
        now: Instant,
    ) -> Self {
        Self {
            handle,
            ranges,
            stays_open,
            cursor: None,
            next: None,
            pending: 0,
            has_failed: false,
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
        self.wait()
    }

    fn submit_jobs(&mut self, cx: &mut Cx<'_>, records: &[(Bytes, Bytes)]) {
        for (store_key, value) in records {
            let Some(key) = RecordKey::parse(store_key) else {
                continue;
            };
            let deletes_unreadable = !in_gaps(&self.stays_open, key.bucket, key.token);
            let held = Held::decode(&key, value);
            if held.is_suspect() && (deletes_unreadable || matches!(held, Held::Present(_))) {
                let job = Job::EndRecovery { deletes_unreadable };
                cx.submit_for(Caller::Item(self.handle, 0), &key, job);
                self.pending += 1;
            }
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
                self.has_failed |= matches!(done, Done::Refused(_))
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
