//! One transfer: pulls the records of a token range from one source, page by page.
//!
//! The next page is fetched while the last one is merged. Pages are stored in order, so one cursor says how
//! far the transfer has come. After a rejection it goes back to that cursor.
//!
//! Between pages, the transfer is throttled by the governors of both nodes. The local one alone is not
//! enough: a new owner may have no clients yet, and would pull as fast as it can. If members are far apart,
//! more transfers run at the same time.
//!
//! The node also adopts the source's GC epochs before the cursor passes their page. They are the only trace
//! of purged keys: the versions of a recreated strong key must begin above them.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::storage::{RecordKey, scan::StoreRange};
use quorate_ring::Token;
use quorate_runtime::{
    context::Cx,
    effect::{
        internal_message::{InternalEvent, LocalWorkResult},
        observability_event::{CoveragePoint, Event},
    },
    message::{Message, RpcId, TrafficClass, gc::GcMessage, ring_change::StallCause},
    operation_table::{Input, Operation, OperationFlags, StepOutcome, WatchedGcSlots},
    replica::OpHandle,
};

use super::{
    apply_pages::{PageApplier, PageApplyStatus, TransferPage},
    page_fetcher::{PageFetcher, RETRY_DELAY},
    plan::{TokenRangePull, TransferReason},
};

/// The most pages that a transfer holds or has asked for.
const BUFFERED_PAGES_MAX: usize = 2;

/// Number of concurrent transfers if network latency is negligible.
const CONCURRENT_PULLS_MIN: usize = 4;
/// The typical time to read and merge one page of records. The more of these fit into a network round
/// trip, the more range transfers run concurrently.
const TYPICAL_PAGE_TIME: Duration = Duration::from_millis(5);
/// The largest factor by which network latency raises the number of concurrent transfers.
const LATENCY_CONCURRENCY_FACTOR_MAX: u8 = 8;

/// How many transfers may run at the same time.
pub(crate) fn concurrent_pulls_max(cx: &Cx<'_>) -> usize {
    CONCURRENT_PULLS_MIN * usize::from(latency_concurrency_factor(cx))
}

/// Returns the factor by which network latency raises the number of concurrent transfers.
fn latency_concurrency_factor(cx: &Cx<'_>) -> u8 {
    let pages = cx.cluster.gossip.longest_member_rtt().as_micros() / TYPICAL_PAGE_TIME.as_micros();
    u8::try_from(pages).map_or(LATENCY_CONCURRENCY_FACTOR_MAX, |pages| {
        pages.clamp(1, LATENCY_CONCURRENCY_FACTOR_MAX)
    })
}

#[derive(Debug)]
pub(crate) struct PullOp {
    handle: OpHandle,
    /// The part of the range that is not stored yet. It begins with the first of `pages`.
    remaining: StoreRange,
    fetcher: PageFetcher,
    pages: VecDeque<TransferPage>,
    merger: PageApplier,
    /// When to retry storing the first page's GC epochs; `None` unless they are being stored.
    gc_epoch_retry_at: Option<Instant>,
    next_timeout: Instant,
}

impl PullOp {
    /// Starts a transfer at the store key `cursor`, or else at the beginning of its range.
    pub(super) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        reason: TransferReason,
        range: TokenRangePull,
        cursor: Option<Bytes>,
    ) -> Self {
        if cursor.is_some() {
            cx.out.emit_event(Event::Covered(CoveragePoint::TransferResumed));
        }
        let start = cursor.unwrap_or_else(|| RecordKey::token_lower_bound(range.first).store_key());
        let remaining = StoreRange::up_to_token_inclusive(start, range.last);
        let cluster = cx.cluster;
        let mut excluded = cluster.catalogue.distinct_placements();
        excluded.retain(|placement| {
            !reason.needs_records_at_token(
                &cluster.config,
                cluster.me,
                Token::new(range.first),
                *placement,
            )
        });
        // Start small, because the link may be slow: all transfers together request two full pages.
        let page_bytes = (2 * cx.limits.transfer_page_bytes).div_ceil(concurrent_pulls_max(cx));
        let mut fetcher =
            PageFetcher::new(cx, handle, range, remaining.clone(), excluded, page_bytes);
        fetcher.fetch(cx);
        Self {
            handle,
            remaining,
            next_timeout: fetcher.due_at,
            fetcher,
            pages: VecDeque::new(),
            merger: PageApplier::new(cx, handle, range.source),
            gc_epoch_retry_at: None,
        }
    }

    /// Returns why the last attempt failed, or else the step that is in progress.
    pub(super) fn stall_cause(&self) -> StallCause {
        let step =
            if self.pages.is_empty() { self.fetcher.stall_cause() } else { StallCause::OwnDisk };
        self.fetcher.failure.or(self.merger.failure).unwrap_or(step)
    }

    /// Merges and fetches pages until both stages have to wait.
    fn advance(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let now = cx.now.mono;
        self.apply_fetched_pages(cx);
        self.next_timeout = self.gc_epoch_retry_at.unwrap_or(now + cx.limits.timeout_max);
        let is_fetched = self.fetcher.is_complete();
        if self.pages.len() >= BUFFERED_PAGES_MAX || is_fetched && !self.pages.is_empty() {
            return self.next_wakeup();
        }
        if self.fetcher.due_at <= now {
            // Finish only after the last page's pause, so that throttling also delays the next transfer.
            if is_fetched {
                cx.out.emit_internal_event(InternalEvent::TransferDone(self.handle));
                return StepOutcome::Finished;
            }
            self.fetcher.fetch(cx);
        }
        self.next_timeout = self.next_timeout.min(self.fetcher.due_at);
        self.next_wakeup()
    }

    fn apply_fetched_pages(&mut self, cx: &mut Cx<'_>) {
        while let Some(page) = self.pages.front_mut() {
            match self.merger.submit_next_merge_batch(cx, page) {
                PageApplyStatus::Pending => return,
                PageApplyStatus::Rejected => {
                    self.pages.clear();
                    return self.fetcher.retry(cx, self.remaining.clone());
                }
                PageApplyStatus::Complete => {}
            }
            page.gc_epochs
                .retain(|slot, theirs| cx.replica.gc_epochs.epoch_of_slot(*slot) < *theirs);
            if !page.gc_epochs.is_empty() {
                if self.gc_epoch_retry_at.is_none_or(|until| until <= cx.now.mono) {
                    self.gc_epoch_retry_at = Some(cx.now.mono + RETRY_DELAY);
                    adopt_gc_epochs(cx, page);
                }
                return;
            }
            self.gc_epoch_retry_at = None;
            if let Some(next) = &page.next {
                self.remaining.start = next.clone();
            }
            cx.out.emit_internal_event(InternalEvent::PageStored {
                transfer: self.handle,
                bytes: page.bytes,
                next_key: page.next.take(),
                missing: std::mem::take(&mut page.missing),
            });
            self.pages.pop_front();
        }
    }
}

/// Makes this node store the GC epochs of a page. Each causes an [`Input::GcEpochRaised`].
fn adopt_gc_epochs(cx: &mut Cx<'_>, page: &TransferPage) {
    for (&slot, &gc_epoch) in &page.gc_epochs {
        let body = GcMessage::StaleGcEpoch { slot, gc_epoch };
        cx.out.send(cx.cluster.me, TrafficClass::Bulk, Message::Gc { id: RpcId(0), body });
    }
}

impl Operation for PullOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => self.pages.extend(self.fetcher.on_reply(cx, reply)),
            Input::Notice(LocalWorkResult::ScanPage { io_id, records, more }) => {
                self.fetcher.on_local_page_scanned(cx, io_id, &records, more);
            }
            Input::Notice(LocalWorkResult::BulkItemDone(_, done)) => {
                if !self.merger.on_job_done(&done) {
                    return self.next_wakeup();
                }
            }
            Input::Timeout => {}
            Input::GcEpochRaised if self.gc_epoch_retry_at.is_some() => {}
            // The queue cancels a transfer when the cluster configuration changes.
            Input::ConfigChanged | Input::Cancel | Input::GcEpochRaised | Input::Notice(_) => {
                return self.next_wakeup();
            }
        }
        self.advance(cx)
    }

    fn next_wakeup(&self) -> StepOutcome {
        StepOutcome::WaitUntil(self.next_timeout)
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags { gc_slots: WatchedGcSlots::All, ..OperationFlags::default() }
    }
}
