//! Transfers the records of one range from a previous owner, page by page.
//!
//! A new owner pulls each range from several nodes, which hold mostly the same records. So it first
//! reads its own records of the page, and sends their hashes along; only the others are transferred.
//!
//! The records of a page are merged one by one. The next page is requested when all of them are
//! durable here; a lost or refused page is requested again. Between pages, the transfer pauses as
//! the governors of both nodes require. The local governor alone is not enough: a new owner may
//! have no clients yet, and would pull as fast as it can. If members are far apart, more
//! transfers run at the same time, and each pauses longer, so that the load stays the same.
//!
//! The new owner also adopts the GC epochs of the source. They are all that is left of
//! collected keys: the versions of a strong key that is created again begin above them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::Token;

use super::plan::{Reason, Transfer};
use crate::{
    effect::{
        event::{Event, Mark},
        notice::{InternalEvent, Notice},
        outbox::Purpose,
    },
    message::{
        Class, Message, RpcId,
        gc::GcMessage,
        range::{
            PageAnnex, RangeKind, RangePage, ReadRange, TRANSFER_PAGE_BYTES, TransferredRecord,
        },
    },
    model::gc_epoch::GcEpoch,
    replica::{Caller, Done, Job, Merge, OpHandle, Refusal, hash::Hasher},
    runtime::{
        context::Cx,
        gather::Gather,
        governor::{SHARE_ALL, Work},
        operation::{Flow, Input, Operation, Slots, Tags},
    },
    storage::{
        Bounds, Command, RecordKey, Table, Ticket, format,
        scan::{ScanOrder, StoreRange},
    },
};

/// The pause after a transferred page grows with the time that the page took. At most this much of that
/// time counts.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Maximum number of records that are merged at once.
const MERGES_MAX: usize = 8;
/// Maximum number of records in a page.
const PAGE_ITEMS: usize = 256;

/// Number of concurrent transfers if network latency is negligible.
const PULLS_NEAR: usize = 4;
/// The typical time to read and merge one page of records. The more of these fit into a network round
/// trip, the more range transfers run concurrently.
const PAGE_TIME: Duration = Duration::from_millis(5);
/// The largest factor by which network latency raises the number of concurrent transfers.
const OVERLAP_MAX: u8 = 8;

/// How many transfers may run at the same time.
pub(crate) fn pulls_max(cx: &Cx<'_>) -> usize {
    PULLS_NEAR * usize::from(overlap(cx))
}

/// Returns the factor by which network latency raises the number of concurrent transfers.
fn overlap(cx: &Cx<'_>) -> u8 {
    let pages = cx.cluster.gossip.round_trip_max().as_micros() / PAGE_TIME.as_micros();
    u8::try_from(pages).map_or(OVERLAP_MAX, |pages| pages.clamp(1, OVERLAP_MAX))
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum PullStep {
    /// This node reads its own records in the next page's range, to tell the source which ones to leave out.
    Comparing,
    /// This node waits for the page that it has requested from the source.
    Asking,
    /// A page is being merged. Contains its stop, unless it is the last page.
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
    reason: Reason,
    range: Transfer,
    /// The part of the range that is not merged yet.
    left: StoreRange,
    source: Gather<ReadRange, ()>,
    step: PullStep,
    /// Records of the page that are not being merged yet.
    items: VecDeque<TransferredRecord>,
    /// The source's GC epochs by slot, from all pages.
    gc_epochs: BTreeMap<u8, GcEpoch>,
    outstanding: usize,
    refused: bool,
    /// How many records are merged at once. It halves after a refused page: with a limit of the replica below
    /// it, the end of a page would be refused every time.
    window: usize,
    /// True if neither node had any record in the last page's range.
    empty: bool,
    /// The share of its time that the source node allows this transfer to use, in thousandths.
    lent: u32,
    sent: Instant,
    again: Instant,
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
            reason,
            range,
            left: StoreRange::through_token(RecordKey::first(range.first).store_key(), range.last),
            source: Gather::new(handle),
            step: PullStep::Comparing,
            items: VecDeque::new(),
            gc_epochs: BTreeMap::new(),
            outstanding: 0,
            refused: false,
            window: MERGES_MAX,
            empty: true,
            lent: SHARE_ALL,
            sent: now,
            again: now,
        };
        op.compare(cx);
        op
    }

    /// Reads this node's records in the range of the next page. The source can then leave out those
    /// that are identical.
    fn compare(&mut self, cx: &mut Cx<'_>) {
        if cx.replica.is_removing() {
            // The cleanup of an earlier ring change may delete a record after the scan has seen it.
            return self.ask(cx, BTreeSet::new());
        }
        let StoreRange { start, end } = self.left.clone();
        scan_page(
            cx,
            Purpose::Comparison(self.handle),
            Table::Objects,
            start,
            end,
        );
        self.step = PullStep::Comparing;
        self.again = cx.now.mono + cx.limits.timeout_max;
    }

    /// Asks for the next page, without the records that have these hashes.
    fn ask(&mut self, cx: &mut Cx<'_>, held: BTreeSet<u64>) {
        self.empty = held.is_empty();
        let request = ReadRange::new(RangeKind::Transfer { held }, self.left.clone(), PAGE_ITEMS);
        self.source.restart();
        self.source.ask(cx, self.range.source, request);
        self.await_page(cx);
    }

    fn await_page(&mut self, cx: &Cx<'_>) {
        self.step = PullStep::Asking;
        self.sent = cx.now.mono;
        self.again = cx.now.mono + cx.limits.replica_limit_max * 2;
    }

    /// Submits the page's next records for merging. Only a few run at once, because the replica limits
    /// how many keys may have work in progress.
    fn merge_some(&mut self, cx: &mut Cx<'_>) {
        while self.outstanding < self.window
            && let Some(item) = self.items.pop_front()
        {
            self.merge(cx, item);
        }
    }

    fn merge(&mut self, cx: &mut Cx<'_>, item: TransferredRecord) {
        let cluster = cx.cluster;
        let token = Token::new(item.key.token);
        let placement = cluster.catalogue.placement(item.key.bucket);
        let is_needed = placement.is_none_or(|placement| {
            self.reason
                .needs(&cluster.config, cluster.me, token, placement)
        });
        if !is_needed || cluster.catalogue.is_dropped(item.key.bucket) {
            return;
        }
        let Ok(decoded) = format::decode(&item.key, &item.record) else {
            let from = self.range.source;
            cx.out.event(Event::DamagedMessage { from });
            self.refused = true;
            return;
        };
        if item.gc_epoch < cx.replica.gc_epoch(item.key.token) {
            cx.send_gc_epoch(self.range.source, item.key.token);
        }

        let job = Job::Merge(Merge::of(decoded, item.record, item.gc_epoch));
        self.outstanding += 1;
        cx.submit_for(Caller::Op(self.handle), &item.key, job);
    }

    fn check(&mut self, cx: &mut Cx<'_>) -> Flow {
        let PullStep::Merging(stop) = &self.step else {
            return self.wait();
        };
        if self.outstanding > 0 {
            return self.wait();
        }
        if self.refused {
            self.window = self.window.div_ceil(2);
            self.pause(cx, PAUSE_MAX * 5);
            return self.wait();
        }
        let stop = stop.clone();
        let travel = cx.cluster.gossip.round_trip(self.range.source);
        let took = cx.now.mono.since(self.sent).saturating_sub(travel);
        let pause = if self.empty {
            Duration::ZERO
        } else {
            let share = self.lent.min(cx.governor.share()) / u32::from(overlap(cx));
            let pause = cx
                .governor
                .pause_with(Work::Transfer, took.min(PAUSE_MAX), share);
            pause.saturating_sub(travel)
        };
        if let Some(stop) = stop {
            self.left.pass(&stop, ScanOrder::Ascending);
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
        if self.is_behind(cx) {
            for (&slot, &gc_epoch) in &self.gc_epochs {
                let body = GcMessage::Behind { slot, gc_epoch };
                cx.out.send(
                    cx.cluster.me,
                    Class::Bulk,
                    Message::Gc { id: RpcId(0), body },
                );
            }
            self.pause(cx, PAUSE_MAX * 5);
            self.step = PullStep::Adopting;
            return self.wait();
        }
        cx.out.emit(InternalEvent::Pulled(self.handle));
        Flow::Over
    }

    fn is_behind(&self, cx: &Cx<'_>) -> bool {
        let mut theirs = self.gc_epochs.iter();
        theirs.any(|(slot, gc_epoch)| cx.replica.gc_epochs.of(*slot) < *gc_epoch)
    }

    fn pause(&mut self, cx: &Cx<'_>, pause: Duration) {
        self.step = PullStep::Paused;
        self.again = cx.now.mono + pause;
    }

    fn refresh(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.step == PullStep::Adopting && !self.is_behind(cx) {
            return self.end(cx);
        }
        self.wait()
    }

    fn notice(&mut self, cx: &mut Cx<'_>, notice: Notice) -> Flow {
        match notice {
            Notice::Local(Done::Stored { .. }) => {}
            // Request the page again only if the refusal is temporary. A record that can never be
            // merged has already been reported.
            Notice::Local(Done::Refused(refusal)) => {
                let again = matches!(refusal, Refusal::Limit(_) | Refusal::StaleGcEpoch);
                self.refused |= again;
            }
            Notice::Page(page) if self.step == PullStep::Comparing => {
                let mut hasher = Hasher::new(&cx.cluster.context_key, cx.cluster.me);
                let held = page
                    .iter()
                    .flatten()
                    .map(|(key, record)| hasher.stored(key, record));
                self.ask(cx, held.collect());
                return self.wait();
            }
            Notice::Local(_)
            | Notice::Read(_)
            | Notice::Repaired(_)
            | Notice::MissingBase(_)
            | Notice::Permit
            | Notice::Answered(..)
            | Notice::Page(_) => {
                return self.wait();
            }
        }
        self.outstanding = self.outstanding.saturating_sub(1);
        self.merge_some(cx);
        self.check(cx)
    }

    fn take_page(&mut self, cx: &mut Cx<'_>, page: RangePage) -> Flow {
        let items = page.transferred();
        let Some(PageAnnex::Transfer { gc_epochs, share }) = page.annex else {
            return self.wait();
        };
        self.source.record(self.range.source, ());
        // A source in another site may have read a full page, and left all of it out.
        self.empty &= items.is_empty() && page.stop.is_none();
        self.step = PullStep::Merging(page.stop);
        self.refused = false;
        self.lent = share;
        self.again = cx.now.mono + cx.limits.timeout_max;
        let bytes = items.iter().map(|item| item.record.len() as u64).sum();
        if items.len() > MERGES_MAX {
            cx.out.event(Event::Reached(Mark::PageMergedInParts));
        }
        self.items = items.into();
        self.gc_epochs.extend(gc_epochs);
        cx.out.emit(InternalEvent::Received(bytes));
        self.merge_some(cx);
        self.check(cx)
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.again <= cx.now.mono {
            match self.step {
                PullStep::Ending | PullStep::Adopting => return self.end(cx),
                PullStep::Asking => {
                    self.source.resend(cx);
                    self.await_page(cx);
                }
                PullStep::Comparing | PullStep::Paused => self.compare(cx),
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
                Some((_, Ok(page))) => self.take_page(cx, page),
                Some((source, Err(_))) => {
                    self.source.record(source, ());
                    self.pause(cx, PAUSE_MAX * 5);
                    self.wait()
                }
                None => self.wait(),
            },
            Input::Notice(notice) => self.notice(cx, notice),
            Input::Timeout => self.timeout(cx),
            Input::Refresh => self.refresh(cx),
            // The queue cancels a transfer when the cluster configuration changes.
            Input::Cancel | Input::Replan => self.wait(),
        }
    }

    fn wait(&self) -> Flow {
        Flow::Until(self.again)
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
    let ticket = cx.out.ticket();
    let command = Command::Scan {
        ticket,
        table,
        bounds: Bounds::new(start, end, PAGE_ITEMS, TRANSFER_PAGE_BYTES),
    };
    cx.out.scan(purpose, command);
    ticket
}
