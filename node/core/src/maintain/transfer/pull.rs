//! One transfer: pulls the records of a token range from one source, page by page.
//!
//! A node pulls each range from several sources, which hold mostly the same records. So it first reads its
//! own records of the page, and sends their hashes along; only the others are transferred.
//!
//! The next page is requested when the last one is stored; a lost or refused page is requested again.
//! Between pages, the transfer is throttled by the governors of both nodes. The local one alone is not
//! enough: a new owner may have no clients yet, and would pull as fast as it can. If members are far apart,
//! more transfers run at the same time, and each pauses longer, so that the load stays the same.
//!
//! The node also adopts the GC epochs of the source. They are all that is left of collected keys: the
//! versions of a strong key that is created again begin above them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use quorate_gossip::Instant;

use super::{
    merge::{Merged, PageMerger},
    plan::{Reason, Transfer},
};
use crate::{
    effect::{
        notice::{InternalEvent, Notice},
        outbox::Purpose,
    },
    message::{
        Class, Message, RpcId,
        gc::GcMessage,
        range::{PageAnnex, RangeKind, RangePage, ReadRange, TRANSFER_PAGE_BYTES},
    },
    model::gc_epoch::GcEpoch,
    replica::{OpHandle, hash::Hasher},
    runtime::{
        context::Cx,
        gather::Gather,
        governor::{SHARE_ALL, Work},
        operation::{Flow, Input, Operation, Slots, Tags},
    },
    storage::{
        Bounds, Command, RecordKey, Table, Ticket,
        scan::{ScanOrder, StoreRange},
    },
};

/// The pause after a transferred page grows with the time that the page took. At most this much of that
/// time counts.
const PAGE_TIME_MAX: Duration = Duration::from_millis(100);
/// The pause before a refused step is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of records in a page.
const PAGE_ITEMS: usize = 256;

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

#[derive(Clone, Debug, PartialEq, Eq)]
enum PullStep {
    /// This node reads its own records in the next page's range, to tell the source which ones to leave out.
    Comparing,
    /// This node waits for the page that it has requested from the source.
    Asking,
    /// A page is being merged. Holds the store key at which it ends, unless it is the last page.
    Merging(Option<Bytes>),
    /// This node pauses before it requests the next page.
    Paused,
    /// All pages are merged. The transfer ends after a pause, which delays the next transfer.
    Ending,
    /// This node is storing the source's GC epochs.
    Adopting,
}

#[derive(Debug)]
pub(crate) struct PullOp {
    handle: OpHandle,
    range: Transfer,
    /// The part of the range that is not merged yet.
    remaining: StoreRange,
    source: Gather<ReadRange, ()>,
    step: PullStep,
    merger: PageMerger,
    /// The source's GC epochs by slot, from all pages.
    gc_epochs: BTreeMap<u8, GcEpoch>,
    /// True if neither node had any record in the last page's range.
    is_empty: bool,
    /// The share of its time that the source node allows this transfer to use, in thousandths.
    source_share: u32,
    asked_at: Instant,
    next_timeout: Instant,
}

impl PullOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        reason: Reason,
        range: Transfer,
    ) -> Self {
        let now = cx.now.mono;
        let mut op = Self {
            handle,
            range,
            remaining: StoreRange::through_token(
                RecordKey::first(range.first).store_key(),
                range.last,
            ),
            source: Gather::new(handle),
            step: PullStep::Comparing,
            merger: PageMerger::new(handle, reason, range.source),
            gc_epochs: BTreeMap::new(),
            is_empty: true,
            source_share: SHARE_ALL,
            asked_at: now,
            next_timeout: now,
        };
        op.scan_own_page(cx);
        op
    }

    /// Reads this node's records in the range of the next page. The source can then leave out those
    /// that are identical.
    fn scan_own_page(&mut self, cx: &mut Cx<'_>) {
        if cx.replica.is_removing(self.range.first..=self.range.last) {
            // The cleanup of an earlier ring change may delete a record after the scan has seen it.
            return self.request_page(cx, BTreeSet::new());
        }
        let StoreRange { start, end } = self.remaining.clone();
        scan_page(
            cx,
            Purpose::Comparison(self.handle),
            Table::Objects,
            start,
            end,
        );
        self.step = PullStep::Comparing;
        self.next_timeout = cx.now.mono + cx.limits.timeout_max;
    }

    /// Asks for the next page, without the records that have these hashes.
    fn request_page(&mut self, cx: &mut Cx<'_>, held: BTreeSet<u64>) {
        self.is_empty = held.is_empty();
        let request = ReadRange::new(
            RangeKind::Transfer { held },
            self.remaining.clone(),
            PAGE_ITEMS,
        );
        self.source.restart();
        self.source.ask(cx, self.range.source, request);
        self.await_page(cx);
    }

    fn await_page(&mut self, cx: &Cx<'_>) {
        self.step = PullStep::Asking;
        self.asked_at = cx.now.mono;
        self.next_timeout = cx.now.mono + cx.limits.replica_limit_max * 2;
    }

    fn on_merged(&mut self, cx: &mut Cx<'_>, merged: Merged) -> Flow {
        match (merged, &self.step) {
            (Merged::Complete, PullStep::Merging(stop)) => {
                return self.on_page_stored(cx, stop.clone());
            }
            (Merged::Refused, _) => self.pause(cx, RETRY_DELAY),
            (Merged::Pending | Merged::Complete, _) => {}
        }
        self.wait()
    }

    /// Moves past a page that ends at `stop`, and pauses as long as the governors require.
    fn on_page_stored(&mut self, cx: &mut Cx<'_>, stop: Option<Bytes>) -> Flow {
        let round_trip = cx.cluster.gossip.round_trip(self.range.source);
        let took = cx.now.mono.since(self.asked_at).saturating_sub(round_trip);
        let pause = if self.is_empty {
            Duration::ZERO
        } else {
            let share = self.source_share.min(cx.governor.background_share())
                / u32::from(latency_factor(cx));
            let pause =
                cx.governor
                    .pause_after_peer_step(Work::Transfer, took.min(PAGE_TIME_MAX), share);
            pause.saturating_sub(round_trip)
        };
        if let Some(stop) = stop {
            self.remaining.advance_past(&stop, ScanOrder::Ascending);
            self.pause(cx, pause);
            return self.wait();
        }
        if pause.is_zero() {
            return self.end(cx);
        }
        self.pause(cx, pause);
        self.step = PullStep::Ending;
        self.wait()
    }

    /// Ends the transfer, once this node has stored the source's GC epochs.
    fn end(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.lags_source_gc_epochs(cx) {
            for (&slot, &gc_epoch) in &self.gc_epochs {
                let body = GcMessage::Behind { slot, gc_epoch };
                cx.out.send(
                    cx.cluster.me,
                    Class::Bulk,
                    Message::Gc { id: RpcId(0), body },
                );
            }
            self.pause(cx, RETRY_DELAY);
            self.step = PullStep::Adopting;
            return self.wait();
        }
        cx.out.emit(InternalEvent::Pulled(self.handle));
        Flow::Over
    }

    fn lags_source_gc_epochs(&self, cx: &Cx<'_>) -> bool {
        let mut theirs = self.gc_epochs.iter();
        theirs.any(|(slot, gc_epoch)| cx.replica.gc_epochs.of(*slot) < *gc_epoch)
    }

    fn pause(&mut self, cx: &Cx<'_>, pause: Duration) {
        self.step = PullStep::Paused;
        self.next_timeout = cx.now.mono + pause;
    }

    fn on_page(&mut self, cx: &mut Cx<'_>, page: RangePage) -> Flow {
        let items = page.transferred();
        let Some(PageAnnex::Transfer { gc_epochs, share }) = page.annex else {
            return self.wait();
        };
        self.source.record(self.range.source, ());
        // A source in another site may have read a full page, and left all of it out.
        self.is_empty &= items.is_empty() && page.stop.is_none();
        self.step = PullStep::Merging(page.stop);
        self.source_share = share;
        self.next_timeout = cx.now.mono + cx.limits.timeout_max;
        let bytes = items.iter().map(|item| item.record.len() as u64).sum();
        self.gc_epochs.extend(gc_epochs);
        cx.out.emit(InternalEvent::Received(bytes));
        let merged = self.merger.begin_page(cx, items);
        self.on_merged(cx, merged)
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.next_timeout <= cx.now.mono {
            match self.step {
                PullStep::Ending | PullStep::Adopting => return self.end(cx),
                PullStep::Asking => {
                    self.source.resend(cx);
                    self.await_page(cx);
                }
                PullStep::Comparing | PullStep::Paused => self.scan_own_page(cx),
                PullStep::Merging(_) => {}
            }
        }
        self.wait()
    }
}

impl Operation for PullOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Reply(reply) => match self.source.accept(cx, reply) {
                Some((_, Ok(page))) => self.on_page(cx, page),
                Some((source, Err(_))) => {
                    self.source.record(source, ());
                    self.pause(cx, RETRY_DELAY);
                    self.wait()
                }
                None => self.wait(),
            },
            Input::Notice(Notice::Page(own)) if self.step == PullStep::Comparing => {
                // After a failed scan, the source leaves nothing out.
                let own = own.unwrap_or_default();
                let mut hasher = Hasher::new(&cx.cluster.context_key, cx.cluster.me);
                let held = own
                    .iter()
                    .map(|(key, record)| hasher.hash_stored_bytes(key, record));
                self.request_page(cx, held.collect());
                self.wait()
            }
            Input::Notice(Notice::Local(done)) => {
                let merged = self.merger.on_job_done(cx, &done);
                self.on_merged(cx, merged)
            }
            Input::Timeout => self.on_timeout(cx),
            Input::Refresh
                if self.step == PullStep::Adopting && !self.lags_source_gc_epochs(cx) =>
            {
                self.end(cx)
            }
            // The queue cancels a transfer when the cluster configuration changes.
            Input::Replan | Input::Cancel | Input::Refresh | Input::Notice(_) => self.wait(),
        }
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

/// Starts a store scan for one page of a table between two store keys.
pub(crate) fn scan_page(
    cx: &mut Cx<'_>,
    purpose: Purpose,
    table: Table,
    start: Bytes,
    end: Bytes,
) -> Ticket {
    let ticket = cx.out.new_ticket();
    let command = Command::Scan {
        ticket,
        table,
        bounds: Bounds::new(start, end, PAGE_ITEMS, TRANSFER_PAGE_BYTES),
    };
    cx.out.scan(purpose, command);
    ticket
}
