//! One transfer: pulls the records of a token range from one source, page by page.
//!
//! The next page is fetched while the last one is merged. Pages are stored in order, so one cursor says how
//! far the transfer has come. After a refusal it goes back to that cursor.
//!
//! Between pages, the transfer is throttled by the governors of both nodes. The local one alone is not
//! enough: a new owner may have no clients yet, and would pull as fast as it can. If members are far apart,
//! more transfers run at the same time.
//!
//! The node also adopts the GC epochs of the source, before the cursor passes their page. They are all that
//! is left of collected keys: the versions of a strong key that is created again begin above them.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::Token;

use super::{
    fetch::{Fetcher, RETRY_DELAY},
    merge::{Merged, Page, PageMerger},
    plan::{Reason, Transfer},
};
use crate::{
    effect::{
        event::{Event, Mark},
        notice::{InternalEvent, Notice},
    },
    message::{Class, Message, RpcId, gc::GcMessage, ring::StallCause},
    replica::OpHandle,
    runtime::{
        context::Cx,
        operation::{Flow, Input, Operation, Slots, Tags},
    },
    storage::{RecordKey, scan::StoreRange},
};

/// The most pages that a transfer holds or has asked for.
const PAGES_MAX: usize = 2;

/// Number of concurrent transfers if network latency is negligible.
const PULLS_MIN: usize = 4;
/// The typical time to read and merge one page of records. The more of these fit into a network round
/// trip, the more range transfers run concurrently.
const PAGE_TIME: Duration = Duration::from_millis(5);
/// The largest factor by which network latency raises the number of concurrent transfers.
const LATENCY_FACTOR_MAX: u8 = 8;

/// How many transfers may run at the same time.
pub(crate) fn pulls_max(cx: &Cx<'_>) -> usize {
    PULLS_MIN * usize::from(latency_factor(cx))
}

/// Returns the factor by which network latency raises the number of concurrent transfers.
fn latency_factor(cx: &Cx<'_>) -> u8 {
    let pages = cx.cluster.gossip.round_trip_max().as_micros() / PAGE_TIME.as_micros();
    u8::try_from(pages).map_or(LATENCY_FACTOR_MAX, |pages| {
        pages.clamp(1, LATENCY_FACTOR_MAX)
    })
}

#[derive(Debug)]
pub(crate) struct PullOp {
    handle: OpHandle,
    /// The part of the range that is not stored yet. It begins with the first of `pages`.
    remaining: StoreRange,
    fetcher: Fetcher,
    pages: VecDeque<Page>,
    merger: PageMerger,
    /// While this node stores the GC epochs of the first page: when it tries that again.
    adopting_until: Option<Instant>,
    next_timeout: Instant,
}

impl PullOp {
    /// Starts a transfer at the store key `cursor`, or else at the beginning of its range.
    pub(super) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        reason: Reason,
        range: Transfer,
        cursor: Option<Bytes>,
    ) -> Self {
        if cursor.is_some() {
            cx.out.event(Event::Reached(Mark::TransferResumed));
        }
        let start = cursor.unwrap_or_else(|| RecordKey::first(range.first).store_key());
        let remaining = StoreRange::through_token(start, range.last);
        let cluster = cx.cluster;
        let mut unwanted = cluster.catalogue.placements();
        unwanted.retain(|placement| {
            !reason.needs_token(
                &cluster.config,
                cluster.me,
                Token::new(range.first),
                *placement,
            )
        });
        // The first pages of all transfers together are two full ones, because the link may be narrow.
        let page_bytes = (2 * cx.limits.transfer_page_bytes).div_ceil(pulls_max(cx));
        let mut fetcher = Fetcher::new(cx, handle, range, remaining.clone(), unwanted, page_bytes);
        fetcher.fetch(cx);
        Self {
            handle,
            remaining,
            next_timeout: fetcher.due,
            fetcher,
            pages: VecDeque::new(),
            merger: PageMerger::new(cx, handle, range.source),
            adopting_until: None,
        }
    }

    /// Returns why the last attempt failed, or else the step that is in progress.
    pub(super) fn waits_for(&self) -> StallCause {
        let step = if self.pages.is_empty() {
            self.fetcher.waits_for()
        } else {
            StallCause::OwnDisk
        };
        self.fetcher.failure.or(self.merger.failure).unwrap_or(step)
    }

    /// Lets both stages go on as far as they can.
    fn advance(&mut self, cx: &mut Cx<'_>) -> Flow {
        let now = cx.now.mono;
        self.store_pages(cx);
        self.next_timeout = self.adopting_until.unwrap_or(now + cx.limits.timeout_max);
        let is_fetched = self.fetcher.is_complete();
        if self.pages.len() >= PAGES_MAX || is_fetched && !self.pages.is_empty() {
            return self.wait();
        }
        if self.fetcher.due <= now {
            // The pause after the last page delays the next transfer.
            if is_fetched {
                cx.out.emit(InternalEvent::Pulled(self.handle));
                return Flow::Over;
            }
            self.fetcher.fetch(cx);
        }
        self.next_timeout = self.next_timeout.min(self.fetcher.due);
        self.wait()
    }

    fn store_pages(&mut self, cx: &mut Cx<'_>) {
        while let Some(page) = self.pages.front_mut() {
            match self.merger.advance(cx, page) {
                Merged::Pending => return,
                Merged::Refused => {
                    self.pages.clear();
                    return self.fetcher.retry(cx, self.remaining.clone());
                }
                Merged::Complete => {}
            }
            page.gc_epochs
                .retain(|slot, theirs| cx.replica.gc_epochs.of(*slot) < *theirs);
            if !page.gc_epochs.is_empty() {
                if self.adopting_until.is_none_or(|until| until <= cx.now.mono) {
                    self.adopting_until = Some(cx.now.mono + RETRY_DELAY);
                    adopt_gc_epochs(cx, page);
                }
                return;
            }
            self.adopting_until = None;
            if let Some(next) = &page.next {
                self.remaining.start = next.clone();
            }
            cx.out.emit(InternalEvent::PageStored {
                transfer: self.handle,
                bytes: page.bytes,
                next: page.next.take(),
                missing: std::mem::take(&mut page.missing),
            });
            self.pages.pop_front();
        }
    }
}

/// Makes this node store the GC epochs of a page. Each causes an [`Input::Refresh`].
fn adopt_gc_epochs(cx: &mut Cx<'_>, page: &Page) {
    for (&slot, &gc_epoch) in &page.gc_epochs {
        let body = GcMessage::Behind { slot, gc_epoch };
        cx.out.send(
            cx.cluster.me,
            Class::Bulk,
            Message::Gc { id: RpcId(0), body },
        );
    }
}

impl Operation for PullOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Reply(reply) => self.pages.extend(self.fetcher.on_reply(cx, reply)),
            Input::Notice(Notice::Page {
                ticket,
                records,
                more,
            }) => self.fetcher.on_scanned(cx, ticket, &records, more),
            Input::Notice(Notice::Item(_, done)) => {
                if !self.merger.on_job_done(&done) {
                    return self.wait();
                }
            }
            Input::Timeout => {}
            Input::Refresh if self.adopting_until.is_some() => {}
            // The queue cancels a transfer when the cluster configuration changes.
            Input::Replan | Input::Cancel | Input::Refresh | Input::Notice(_) => {
                return self.wait();
            }
        }
        self.advance(cx)
    }

    fn wait(&self) -> Flow {
        Flow::Until(self.next_timeout)
    }

    fn tags(&self) -> Tags {
        Tags {
            slots: Slots::All,
            ..Tags::default()
        }
    }
}
