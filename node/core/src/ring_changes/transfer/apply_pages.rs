//! Merges the pages of one transfer into the local replica, a slice at a time.
//!
//! Each record is an ordinary job of the replica, with all its checks. The jobs of a slice share one write of
//! the store, and keys that are known absent are not read. Merging a page twice is harmless.

use std::vec;

use bytes::Bytes;
use litemap::LiteMap;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{RecordKey, format, gc_epochs::slot_of_token},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::observability_event::{CoveragePoint, Event},
    message::{
        range_read::{MissingRanges, Row},
        ring_change::StallCause,
    },
    replica::{
        IncomingMerge, Job, JobRequester, JobResult, Location, OpHandle, Rejection,
        absent_key_tracking::RangeWriteTracker,
    },
};

/// A page that has arrived.
#[derive(Debug)]
pub(super) struct TransferPage {
    /// The records that have not been submitted to the local replica yet.
    pub(super) rows: vec::IntoIter<Row>,
    /// The source's GC epochs by slot, from before it read the records.
    pub(super) gc_epochs: LiteMap<u8, GcEpoch>,
    pub(super) tracker: RangeWriteTracker,
    pub(super) missing: MissingRanges,
    pub(super) bytes: u64,
    /// The store key at which the next page begins; `None` for the last page.
    pub(super) next: Option<Bytes>,
}

/// How far the merge of a page has come.
#[derive(Clone, Copy, Debug)]
pub(super) enum PageApplyStatus {
    Pending,
    /// All records that this node needs are stored.
    Complete,
    /// Some record is not stored, so the page must be pulled again.
    Rejected,
}

/// The second stage of a transfer: merges the fetched pages into the local replica.
#[derive(Debug)]
pub(super) struct PageApplier {
    /// The operation that is notified when each job ends.
    handle: OpHandle,
    source: MemberId,
    in_flight: usize,
    /// The number of records in the current slice (group of merges), and how many of them hit no limit.
    submitted: usize,
    accepted: usize,
    /// How many records to submit together. A rejection lowers this to the number accepted, or else the last
    /// records could be rejected every time. It doubles with each stored page.
    slice_keys: usize,
    is_rejected: bool,
    /// Why the last page was not stored.
    pub(super) failure: Option<StallCause>,
}

impl PageApplier {
    pub(super) fn new(cx: &Cx<'_>, handle: OpHandle, source: MemberId) -> Self {
        Self {
            handle,
            source,
            in_flight: 0,
            submitted: 0,
            accepted: 0,
            slice_keys: cx.limits.keys_per_replica_job_group(),
            is_rejected: false,
            failure: None,
        }
    }

    /// Handles the end of one record's merge. Returns true if it was the last of its slice.
    pub(super) fn on_job_done(&mut self, done: &JobResult) -> bool {
        // Only these rejections are temporary. A record that can never be merged is left out.
        self.is_rejected |=
            matches!(done, JobResult::Rejected(Rejection::Limit(_) | Rejection::StaleGcEpoch));
        self.accepted += usize::from(!matches!(done, JobResult::Rejected(Rejection::Limit(_))));
        if let JobResult::Rejected(Rejection::Limit(limit)) = done {
            self.failure = Some(StallCause::Limit(*limit));
        }
        self.in_flight -= 1;
        self.in_flight == 0
    }

    /// Submits the next slice of the page, unless one is in progress.
    pub(super) fn submit_next_merge_batch(
        &mut self,
        cx: &mut Cx<'_>,
        page: &mut TransferPage,
    ) -> PageApplyStatus {
        while self.in_flight == 0 {
            if std::mem::take(&mut self.is_rejected) {
                if self.accepted < self.submitted {
                    self.slice_keys = self.accepted.max(1);
                } else {
                    self.failure = Some(StallCause::InvalidPage);
                }
                return PageApplyStatus::Rejected;
            }
            if page.rows.as_slice().is_empty() {
                self.slice_keys = (self.slice_keys * 2).min(cx.limits.keys_per_replica_job_group());
                self.failure = None;
                return PageApplyStatus::Complete;
            }
            if page.rows.len() > self.slice_keys {
                cx.out.emit_event(Event::Covered(CoveragePoint::PageMergedInParts));
            }
            self.accepted = 0;
            cx.batch_replica_jobs(|cx| {
                while self.in_flight < self.slice_keys
                    && !self.is_rejected
                    && let Some(row) = page.rows.next()
                {
                    self.submit_record_merge(cx, page, row);
                }
            });
            self.submitted = self.in_flight;
        }
        PageApplyStatus::Pending
    }

    fn submit_record_merge(&mut self, cx: &mut Cx<'_>, page: &TransferPage, row: Row) {
        let is_live = |key: &RecordKey| !cx.cluster.catalogue.is_dropped(key.bucket);
        let Some(key) = RecordKey::parse_store_key(&row.key).filter(is_live) else {
            return;
        };
        let Ok(decoded) = format::decode(&key, &row.record) else {
            cx.out.emit_event(Event::CorruptMessage { from: self.source });
            // Retry only after a checksum failure. Otherwise the source's own copy is malformed.
            self.is_rejected |= !format::has_valid_checksums(&key, &row.record);
            return;
        };
        let gc_epoch = page.gc_epochs.get(&slot_of_token(key.token)).copied().unwrap_or_default();
        if gc_epoch < cx.replica.gc_epoch(key.token) {
            cx.reject_stale_gc_epoch(self.source, key.token);
        }
        let mut merge = IncomingMerge::from_peer_record(decoded, row.record, gc_epoch);
        merge.is_known_absent = cx.replica.is_certainly_absent(&page.tracker, &key, &row.key);
        self.in_flight += 1;
        cx.submit_job_for_requester(
            JobRequester::BulkItem(self.handle, 0),
            Location::own_record(key),
            Job::Merge(merge),
        );
    }
}
