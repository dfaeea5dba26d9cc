//! Hinted handoff: decides when which hint is delivered.
//!
//! When the node starts, it fills an index of its hints from the store. It delivers every hint in the
//! index, with or without client traffic, to all replicas that are up. Deliveries run in batches,
//! whose size the governor of background work limits. Delivery to a replica backs off when the
//! replica is silent or refuses. If the intended replica no longer owns the key, the current owners
//! receive the hint. `handoff` delivers a single hint.
//!
//! Not decided here: when a hint is stored (`serve::put::fallback`), and in which format
//! (`storage::format`).

pub(crate) mod inquiry;
pub(crate) mod receive;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::NodeId;

use self::inquiry::Inquiries;
use crate::{
    cluster::Cluster,
    effect::{event::Event, notice::HandoffOutcome, outbox::Purpose},
    maintain::handoff::{HandoffOp, recipients, window::Window},
    message::hint::HintTotals,
    model::key::successor,
    replica::{HintSum, OpHandle, Replica},
    runtime::{context::Cx, resend::Resend},
    storage::{Bounds, Command, RecordKey, ScanResult, Table},
};

/// Maximum and minimum number of hints in one batch of deliveries.
const BATCH_MAX: u32 = 64;
const BATCH_MIN: u32 = 8;
/// Maximum and minimum number of hints that are examined to fill one batch.
const EXAMINED_MAX: usize = 1_024;
const EXAMINED_MIN: usize = 64;
const TICK: Duration = Duration::from_millis(250);
/// Pause between checks for due hints while this node keeps none.
const IDLE_INTERVAL: Duration = Duration::from_hours(1);
const BACK_OFF_MIN: Duration = Duration::from_millis(200);
const BACK_OFF_MAX: Duration = Duration::from_secs(20);
/// The reported delivery rate is an average over at least this time.
const RATE_INTERVAL: Duration = Duration::from_secs(5);
const PAGE_ITEMS: usize = 512;
const PAGE_BYTES: usize = 1 << 20;

/// Progress of hint delivery to one replica.
#[derive(Debug)]
struct Destination {
    /// The last key examined for the previous batch; the next batch continues after it.
    after: Option<RecordKey>,
    window: Window,
    backoff: Resend,
    /// Why hints are not delivered; empty if they are.
    trouble: String,
    /// Hints delivered since `since`.
    delivered: u64,
    since: Instant,
    per_minute: u64,
}

impl Destination {
    const fn new(now: Instant) -> Self {
        Self {
            after: None,
            window: Window::new(),
            backoff: Resend::new(BACK_OFF_MIN).with_max_pause(BACK_OFF_MAX),
            trouble: String::new(),
            delivered: 0,
            since: now,
            per_minute: 0,
        }
    }

    fn update_rate(&mut self, now: Instant) {
        let took = now.since(self.since);
        if took >= RATE_INTERVAL {
            let seconds = took.as_secs().max(1);
            self.per_minute = self.delivered * 60 / seconds;
            self.delivered = 0;
            self.since = now;
        }
    }
}

/// Schedules the delivery of hints.
#[derive(Debug)]
pub(crate) struct Hints {
    /// True while the store reads a page of stored hints for the in-memory hint index.
    is_scanning: bool,
    /// The store key at which the next page of stored hints begins.
    next: Bytes,
    destinations: BTreeMap<NodeId, Destination>,
    batch: BTreeMap<OpHandle, NodeId>,
    begun: Instant,
    /// True if at least one hint of this batch was delivered.
    delivered: bool,
    next_tick: Instant,
    inquiries: Inquiries,
}

/// How many hints for one replica a batch may deliver, and how many it may examine.
#[derive(Clone, Copy, Debug)]
struct Quota {
    keys: usize,
    examined: usize,
}

impl Quota {
    fn per_destination(destinations: usize, batch: usize) -> Self {
        let destinations = destinations.max(1);
        Self {
            keys: (batch / destinations).max(1),
            examined: (EXAMINED_MAX / destinations).max(EXAMINED_MIN),
        }
    }
}

impl Hints {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            is_scanning: false,
            next: Bytes::from_static(&[0]),
            destinations: BTreeMap::new(),
            batch: BTreeMap::new(),
            begun: now,
            delivered: false,
            next_tick: now,
            inquiries: Inquiries::default(),
        }
    }

    /// Resets the delivery state after all hints were set aside as outdated (quarantined). Peers'
    /// requests in progress are kept.
    pub(crate) fn reset_deliveries(&mut self, now: Instant) {
        *self = Self {
            inquiries: std::mem::take(&mut self.inquiries),
            ..Self::new(now)
        };
    }

    /// Returns the number of peers' requests for hints in progress, and the limit on that number.
    pub(crate) fn inquiries_load(&self) -> (usize, usize) {
        self.inquiries.load()
    }

    /// The time at which the node must next call [`deliver`](Self::deliver).
    pub(crate) const fn poll_timeout(&self) -> Instant {
        self.next_tick
    }

    /// Continues to index the stored hints after a start, and starts the next batch of handoffs.
    pub(crate) fn deliver(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        if now < self.next_tick {
            return;
        }
        self.next_tick = now + TICK;
        if !cx.replica.hints().is_complete() {
            self.scan_next_page(cx);
        }
        let kept: BTreeSet<NodeId> = cx.replica.hints().owners().collect();
        self.destinations.retain(|owner, _| kept.contains(owner));
        if kept.is_empty() && cx.replica.hints().is_complete() {
            self.next_tick = now + IDLE_INTERVAL;
        }
        if !self.batch.is_empty() {
            return;
        }
        let batch = cx.governor.step_size(BATCH_MAX, BATCH_MIN);
        let quota = Quota::per_destination(kept.len(), batch);
        for owner in kept {
            let destination = self
                .destinations
                .entry(owner)
                .or_insert_with(|| Destination::new(now));
            destination.update_rate(now);
            if destination.backoff.is_due(now) {
                for key in destination.choose_next_hints(cx, owner, quota) {
                    self.batch
                        .insert(HandoffOp::start_for_hint(cx, key, owner), owner);
                }
            }
        }
        self.begun = now;
        self.delivered = false;
    }

    /// Schedules a check for deliveries, because a hint was stored or deleted.
    pub(crate) fn on_hints_changed(&mut self, now: Instant) {
        self.next_tick = self.next_tick.min(now + TICK);
    }

    /// Handles the end of a handoff, if it was a hint's. Once the whole batch has ended, schedules the next.
    pub(crate) fn on_handoff_ended(
        &mut self,
        cx: &mut Cx<'_>,
        handle: OpHandle,
        outcome: &HandoffOutcome,
    ) {
        let Some(owner) = self.batch.remove(&handle) else {
            return;
        };
        let now = cx.now.mono;
        let destination = self
            .destinations
            .entry(owner)
            .or_insert_with(|| Destination::new(now));
        destination.window.record_outcome(outcome);
        match outcome {
            HandoffOutcome::Delivered => {
                cx.out.event(Event::HintDelivered { owner });
                destination.delivered += 1;
                self.delivered = true;
                destination.backoff.reset();
                destination.trouble.clear();
            }
            HandoffOutcome::Interrupted | HandoffOutcome::Discarded => {}
            HandoffOutcome::Unreadable => cx.out.event(Event::HintLost { owner }),
            HandoffOutcome::TimedOut(node) => destination.back_off(cx, *node, "does not answer"),
            HandoffOutcome::Overloaded(node, limit) => {
                destination.back_off(cx, *node, &format!("says: limit {limit} is reached"));
            }
            HandoffOutcome::Failed(node, why) => {
                destination.back_off(cx, *node, &format!("says: {why}"));
            }
        }
        if self.batch.is_empty() {
            let round_trip = cx.cluster.gossip.round_trip(owner);
            let pause = cx
                .governor
                .untracked_pause(now.since(self.begun).saturating_sub(round_trip));
            let least = if self.delivered { Duration::ZERO } else { TICK };
            self.next_tick = now + pause.max(least);
        }
    }

    /// Resets the backoff for a replica that is up again, so that its hints are delivered soon.
    pub(crate) fn on_peer_up(&mut self, cx: &mut Cx<'_>, peer: NodeId) {
        if let Some(destination) = self.destinations.get_mut(&peer) {
            destination.backoff.reset();
            destination
                .backoff
                .set_due(cx.now.mono + cx.jitter(BACK_OFF_MIN));
            self.next_tick = self.next_tick.min(destination.backoff.due());
        }
    }

    fn scan_next_page(&mut self, cx: &mut Cx<'_>) {
        if self.is_scanning {
            return;
        }
        let ticket = cx.out.new_ticket();
        self.is_scanning = true;
        let command = Command::Scan {
            ticket,
            table: Table::Hints,
            bounds: Bounds::new(self.next.clone(), Bytes::new(), PAGE_ITEMS, PAGE_BYTES),
        };
        cx.out.scan(Purpose::Hints, command);
    }

    /// Handles a page of the startup scan that indexes the stored hints, and requests the next page.
    pub(crate) fn on_page_scanned(&mut self, cx: &mut Cx<'_>, items: ScanResult<'_>, more: bool) {
        self.is_scanning = false;
        let Ok(items) = items else {
            // The store may be able to read the page later: the next tick tries again.
            return;
        };
        match items.last() {
            Some((last, _)) if more => {
                self.next = successor(last);
                self.scan_next_page(cx);
            }
            Some(_) | None => self.next_tick = cx.now.mono,
        }
    }

    /// For each replica, the number of hints and the progress of their delivery.
    pub(crate) fn totals_by_owner(
        &self,
        cluster: &Cluster,
        replica: &Replica,
    ) -> Vec<(NodeId, HintTotals)> {
        let sums = replica.hints().totals_by_owner();
        sums.map(|sum| (sum.owner, self.owner_totals(cluster, sum)))
            .collect()
    }

    fn owner_totals(&self, cluster: &Cluster, sum: HintSum) -> HintTotals {
        let destination = self.destinations.get(&sum.owner);
        let known = sum.oldest_ms.filter(|since| *since != 0);
        let down = cluster.config.member(sum.owner).is_some() && !cluster.reaches(sum.owner);
        let trouble = match destination {
            _ if down => format!("{} is down", cluster.name(sum.owner)),
            Some(destination) => destination.trouble.clone(),
            None => String::new(),
        };
        HintTotals {
            count: sum.count as u64,
            bytes: sum.bytes as u64,
            oldest_ms: known.map_or(0, |since| cluster.now.wall_ms.saturating_sub(since)),
            per_minute: destination.map_or(0, |destination| destination.per_minute),
            trouble,
        }
    }
}

impl Destination {
    /// Returns the keys of the next hints for `owner` whose recipients are all up.
    fn choose_next_hints(
        &mut self,
        cx: &Cx<'_>,
        owner: NodeId,
        mut quota: Quota,
    ) -> Vec<RecordKey> {
        quota.keys = quota.keys.min(self.window.next_batch_size());
        let mut chosen = Vec::new();
        let index = cx.replica.hints();
        let mut last = self.after.take();
        let mut blocked = None;
        for record_key in index.keys_after(owner, last.clone().as_ref()) {
            if quota.examined == 0 || quota.keys == 0 {
                self.after = last;
                return chosen;
            }
            quota.examined -= 1;
            match recipients(cx.cluster, record_key, Some(owner)) {
                None => "its bucket is not known here yet".clone_into(&mut self.trouble),
                Some(to) => match to.iter().find(|node| !cx.cluster.reaches(**node)) {
                    Some(down) => blocked = Some(*down),
                    None => {
                        quota.keys -= 1;
                        chosen.push(record_key.clone());
                    }
                },
            }
            last = Some(record_key.clone());
        }
        if let Some(down) = blocked {
            self.trouble = format!("{} is down", cx.cluster.name(down));
        }
        chosen
    }

    /// Delays the next batch, and keeps what has gone wrong with `node` for the operator.
    fn back_off(&mut self, cx: &mut Cx<'_>, node: NodeId, what: &str) {
        self.trouble = format!("{} {what}", cx.cluster.name(node));
        let now = cx.now.mono;
        if self.backoff.is_due(now) {
            let pause = self.backoff.pause();
            self.backoff.set_due(now + pause + cx.jitter(pause));
            self.backoff.double_pause();
        }
    }
}
