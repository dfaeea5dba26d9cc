//! Gets the pages of one transfer from its source, one at a time.
//!
//! The node first scans a page of its own records. The scanned key range is a *window*, and no request
//! extends beyond it. The scan has two uses. The source receives the records' hashes and omits matching
//! records, so the second source of a range sends almost nothing. Keys that the scan did not find are [known
//! absent](quorate_runtime::replica::absent_key_tracking). On an empty node, one window covers the whole
//! transfer.
//!
//! Pages grow while they arrive quickly, and shrink otherwise, so that a slow link causes no timeouts.

use std::time::Duration;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::{
    key::store_key_successor,
    storage::{
        BucketId, Command, IoId, ScanBounds, ScanResult, Table,
        scan::{StoreRange, bucket_of_store_key},
    },
};
use quorate_ring::{MemberId, Placement};
use quorate_runtime::{
    background_throttle::{TIME_SHARE_FULL_PERMILLE, TransferBatchStats},
    context::Cx,
    effect::outbox::ScanPurpose,
    message::{
        range_read::{
            PageExtra, PageRejection, RangePage, RangeReadPurpose, ReadRange, TRANSFER_PAGE_RECORDS,
        },
        ring_change::StallCause,
    },
    operation_table::Reply,
    replica::{OpHandle, absent_key_tracking::RangeWriteTracker, merkle_hash::RecordHasher},
    scatter_gather::ScatterGather,
};

use super::{apply_pages::TransferPage, plan::TokenRangePull};

/// The pause before a rejected step is repeated.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The smallest page size is the largest divided by this number.
const PAGE_SIZE_DIVISOR_MAX: usize = 32;
/// Divides the largest page size while either node has clients, whose requests wait while a page is hashed.
const PAGE_SIZE_DIVISOR_UNDER_LOAD: usize = 4;
/// Comparing this many records costs about as much as storing one.
const MERGE_COST_IN_COMPARISONS: usize = 4;

/// A locally scanned part of the transfer's range, with the records found in it.
#[derive(Debug)]
struct LocallyScannedRange {
    keys: StoreRange,
    tracker: RangeWriteTracker,
    /// False if the cleanup of an earlier ring change may delete a record after the scan has seen it.
    may_send_hashes: bool,
    /// The records that no page has covered yet: store key, hash and size.
    local_records: Vec<(Bytes, u64, usize)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PageFetchState {
    /// The next page may be fetched once the pause is over.
    Paused,
    Scanning(IoId),
    Requesting,
}

/// The first stage of a transfer: requests pages of records from the source.
#[derive(Debug)]
pub(super) struct PageFetcher {
    handle: OpHandle,
    source: MemberId,
    bucket: Option<BucketId>,
    excluded: Vec<Placement>,
    call: ScatterGather<ReadRange, ()>,
    /// The part of the range for which no page has arrived.
    unfetched: StoreRange,
    window: Option<LocallyScannedRange>,
    page_bytes: usize,
    step: PageFetchState,
    /// Why the last request brought no page.
    pub(super) failure: Option<StallCause>,
    /// When the work on the current page began.
    started_at: Instant,
    /// When the pause ends, or the step is repeated.
    pub(super) due_at: Instant,
}

impl PageFetcher {
    pub(super) fn new(
        cx: &Cx<'_>,
        handle: OpHandle,
        range: TokenRangePull,
        keys: StoreRange,
        excluded: Vec<Placement>,
        page_bytes: usize,
    ) -> Self {
        Self {
            handle,
            source: range.source,
            bucket: range.bucket,
            excluded,
            call: ScatterGather::new(handle),
            unfetched: keys,
            window: None,
            page_bytes,
            step: PageFetchState::Paused,
            failure: None,
            started_at: cx.now.mono,
            due_at: cx.now.mono,
        }
    }

    /// True if the last page has arrived.
    pub(super) fn is_complete(&self) -> bool {
        self.unfetched.is_empty()
    }

    pub(super) const fn stall_cause(&self) -> StallCause {
        match self.step {
            PageFetchState::Paused => StallCause::Throttled,
            PageFetchState::Scanning(_) => StallCause::OwnDisk,
            PageFetchState::Requesting => StallCause::NoResponse,
        }
    }

    /// Forgets all requests, and fetches `keys` after a pause.
    pub(super) fn retry(&mut self, cx: &Cx<'_>, keys: StoreRange) {
        self.call.begin_next_round();
        self.unfetched = keys;
        self.window = None;
        self.step = PageFetchState::Paused;
        self.due_at = cx.now.mono + RETRY_DELAY;
    }

    /// Starts to fetch the next page, or repeats a step that has timed out. Call it at `due_at`.
    pub(super) fn fetch(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        if self.step == PageFetchState::Requesting {
            self.failure = Some(StallCause::NoResponse);
            self.call.resend(cx);
            self.due_at = now + cx.limits.replica_timeout_max * 2;
            return;
        }
        self.started_at = now;
        if let Some(window) = &self.window
            && window.keys.contains(&self.unfetched.start)
            && cx.replica.range_trackers.is_tracking(&window.tracker)
        {
            self.request_page(cx);
        } else {
            self.scan_local_records(cx);
        }
    }

    fn scan_local_records(&mut self, cx: &mut Cx<'_>) {
        let keys = self.unfetched.clone();
        let bounds = ScanBounds {
            only_bucket: self.bucket,
            ..ScanBounds::new(
                keys.start.clone(),
                keys.end.clone(),
                TRANSFER_PAGE_RECORDS,
                self.page_bytes,
            )
        };
        let may_send_hashes = !cx.replica.has_pending_removal_in(keys.token_range());
        let tracker = cx.replica.track_writes_in_range(keys.clone());
        self.window =
            Some(LocallyScannedRange { keys, tracker, may_send_hashes, local_records: Vec::new() });
        let io_id = cx.out.new_io_id();
        let scan = Command::Scan { io_id, table: Table::Objects, bounds };
        cx.out.queue_store_scan(ScanPurpose::ExistingRecords(self.handle), scan);
        self.step = PageFetchState::Scanning(io_id);
        self.due_at = cx.now.mono + cx.limits.timeout_max;
    }

    /// Handles the scan of local records, and requests the first page of the same range from the source.
    pub(super) fn on_local_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        io_id: IoId,
        scanned: ScanResult<'_>,
        more: bool,
    ) {
        // Ignore the result of an earlier scan, which began before writes to the range were tracked.
        let is_awaited = self.step == PageFetchState::Scanning(io_id);
        let Some(window) = self.window.as_mut().filter(|_| is_awaited) else {
            return;
        };
        // If the scan failed, the source sends a complete page, and each key is read before it is merged.
        let records = scanned.as_deref().ok();
        if let Some(records) = records.filter(|records| !(more && records.is_empty())) {
            if let Some((last, _)) = records.last().filter(|_| more) {
                window.keys.truncate_before_key(store_key_successor(last));
            }
            cx.replica.range_trackers.on_range_scanned(&window.tracker, &window.keys, records);
            if window.may_send_hashes {
                let mut hasher = RecordHasher::new(&cx.cluster.context_key, cx.cluster.me);
                window.local_records.extend(records.iter().map(|(key, record)| {
                    (key.clone(), hasher.hash_without_paxos_vote(key, record), record.len())
                }));
            }
        }
        self.request_page(cx);
    }

    fn request_page(&mut self, cx: &mut Cx<'_>) {
        let Some(window) = &mut self.window else {
            return;
        };
        window.keys.start = self.unfetched.start.clone();
        let kind = RangeReadPurpose::Transfer {
            existing_hashes: window.local_records.iter().map(|(_, hash, _)| *hash).collect(),
            skipped_placements: self.excluded.clone(),
            only_bucket: self.bucket,
            bytes_max: self.page_bytes,
        };
        let request = ReadRange::new(kind, window.keys.clone(), TRANSFER_PAGE_RECORDS);
        self.call.begin_next_round();
        self.call.call(cx, self.source, request);
        self.step = PageFetchState::Requesting;
        self.due_at = cx.now.mono + cx.limits.replica_timeout_max * 2;
    }

    /// Returns the next page, if this reply has it.
    pub(super) fn on_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) -> Option<TransferPage> {
        let (_, page) = self.call.unpack_awaited_reply(cx, reply)?;
        self.failure = page.as_ref().err().map(stall_cause);
        let Ok(page) = page else {
            self.retry(cx, self.unfetched.clone());
            return None;
        };
        self.on_page(cx, page)
    }

    fn on_page(&mut self, cx: &mut Cx<'_>, mut page: RangePage) -> Option<TransferPage> {
        // The local scan skipped other buckets, so their keys would wrongly count as absent.
        page.rows
            .retain(|row| self.bucket.is_none_or(|only| only == bucket_of_store_key(&row.key)));
        let bytes = page.size_bytes();
        let PageExtra::Transfer { gc_epochs, time_share, missing } = page.extra? else {
            return None;
        };
        let window = self.window.as_mut()?;
        self.call.record_response(self.source, ());
        let mut covered = window.keys.clone();
        if let Some(stop) = &page.last_key {
            covered.truncate_before_key(store_key_successor(stop).max(covered.start.clone()));
        }
        let compared = window.local_records.partition_point(|(key, ..)| covered.contains(key));
        let compared_bytes: usize =
            window.local_records.drain(..compared).map(|(_, _, size)| size).sum();
        // A source that stopped at its limit has read a whole page, however few records it sent.
        let read_bytes = if page.last_key.is_some() { self.page_bytes } else { compared_bytes };
        let work = TransferBatchStats {
            records: page.rows.len() + compared / MERGE_COST_IN_COMPARISONS,
            bytes: bytes.max(read_bytes / MERGE_COST_IN_COMPARISONS),
            started_at: self.started_at,
            peer_share: time_share,
        };
        let tracker = window.tracker.clone();
        let next = (covered.end != self.unfetched.end).then_some(covered.end);
        match &next {
            Some(next) => self.unfetched.start = next.clone(),
            None => self.unfetched = StoreRange::empty(),
        }
        self.adapt_page_size(cx, time_share);
        self.step = PageFetchState::Paused;
        self.due_at = cx.now.mono + cx.governor.pause_after_transfer(cx.now.mono, work);
        Some(TransferPage {
            rows: page.rows.into_iter(),
            gc_epochs: gc_epochs.into_iter().collect(),
            tracker,
            missing,
            bytes: bytes as u64,
            next,
        })
    }

    fn adapt_page_size(&mut self, cx: &Cx<'_>, source_share: u32) {
        let round_trip = cx.cluster.gossip.round_trip_time(self.source);
        let took = cx.now.mono.since(self.started_at).saturating_sub(round_trip);
        let largest = cx.limits.transfer_page_bytes;
        self.page_bytes = if took < cx.limits.replica_timeout_max / 4 {
            let has_clients =
                source_share.min(cx.governor.background_share()) < TIME_SHARE_FULL_PERMILLE;
            let shrink = if has_clients { PAGE_SIZE_DIVISOR_UNDER_LOAD } else { 1 };
            (self.page_bytes * 2).min(largest.div_ceil(shrink))
        } else {
            (self.page_bytes / 2).max(largest.div_ceil(PAGE_SIZE_DIVISOR_MAX))
        };
    }
}

const fn stall_cause(rejection: &PageRejection) -> StallCause {
    match rejection {
        PageRejection::Busy => StallCause::SourceBusy,
        PageRejection::Unreadable(_) | PageRejection::Gap => StallCause::SourceUnreadable,
        PageRejection::Incomplete
        | PageRejection::NotVoting
        | PageRejection::IndexBuilding
        | PageRejection::NoLog
        | PageRejection::LogTrimmed => StallCause::SourceNotReady,
    }
}
