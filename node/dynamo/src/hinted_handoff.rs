//! Hinted handoff: delivers writes to the replicas that missed them (Dynamo, section 4.6).
//!
//! While a replica is unavailable, a fallback node stores its writes as *hints* (see
//! `put::replicate::fallback`). `fallback_side` stores them. This module builds the hint index at startup
//! and schedules delivery to each replica that is up, independently of client traffic.
//!
//! Hints are sent in batches, rotating between destinations at a pace set by the governor, which throttles
//! background work. `handoff` transfers each batch, `handoff::receive` stores it on the replica, and the
//! fallback then deletes the delivered hints. If a replica is unresponsive or rejects a batch, delivery
//! to that replica backs off.
//!
//! If the ring has changed and the intended replica no longer owns the key, the hint goes to the
//! current owners instead.

pub(crate) mod fallback_side;
pub mod handoff;
pub(crate) mod pending_lookups;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::{
    key::store_key_successor,
    storage::{Command, RecordKey, ScanBounds, ScanResult, Table},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::Cluster,
    context::Cx,
    effect::{
        internal_message::{HandoffOutcome, HandoffResult},
        observability_event::Event,
        outbox::ScanPurpose,
    },
    message::hint::HintTotals,
    replica::{OpHandle, OwnerHintTotals, Replica},
    resend_timer::ResendTimer,
};

use self::pending_lookups::HintLookups;
use crate::hinted_handoff::handoff::{
    HandoffOp, congestion::CongestionWindow, required_recipients,
};

/// Maximum number of batches in flight, across all replicas.
const BATCHES_IN_FLIGHT_MAX: usize = 8;
/// Minimum time between two batches, which lets other work acquire the node's lock.
const BATCH_INTERVAL: Duration = Duration::from_millis(1);
/// How many undeliverable hints may be skipped to fill a batch: in total, and at least per replica.
const UNDELIVERABLE_SKIPS_MAX: usize = 1_024;
const SKIP_BUDGET_PER_REPLICA_MIN: usize = 64;
const DELIVERY_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Pause between checks for due hints while this node keeps none.
const IDLE_INTERVAL: Duration = Duration::from_hours(1);
const BACK_OFF_MIN: Duration = Duration::from_millis(200);
const BACK_OFF_MAX: Duration = Duration::from_secs(20);
/// The reported delivery rate is an average over at least this time.
const DELIVERY_RATE_WINDOW: Duration = Duration::from_secs(5);
const PAGE_ITEMS: usize = 512;
const PAGE_BYTES: usize = 1 << 20;

/// Schedules the delivery of hints.
#[derive(Debug)]
pub struct HintedHandoff {
    /// True while the store reads a page of stored hints for the in-memory hint index.
    is_scanning: bool,
    /// The store key at which the next page of stored hints begins.
    next_scan_key: Bytes,
    destinations: LiteMap<MemberId, ReplicaDeliveryState>,
    batches: BTreeMap<OpHandle, MemberId>,
    /// The replica that was sent the last batch.
    last_owner: Option<MemberId>,
    paused_until: Instant,
    next_tick: Instant,
    lookups: HintLookups,
}

impl HintedHandoff {
    /// Sends the next batch of hints to a replica that is reachable again. After a restart, also continues to
    /// index the stored hints.
    pub fn deliver(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        if now < self.next_tick {
            return;
        }
        self.next_tick = now + DELIVERY_CHECK_INTERVAL;
        if !cx.replica.hint_index().has_indexed_all_hints() {
            self.scan_next_hint_page(cx);
        }
        let hinted: BTreeSet<MemberId> = cx.replica.hint_index().hint_target_nodes().collect();
        self.destinations.retain(|owner, _| hinted.contains(owner));
        if hinted.is_empty() && cx.replica.hint_index().has_indexed_all_hints() {
            self.next_tick = now + IDLE_INTERVAL;
        }
        if now < self.paused_until {
            self.next_tick = self.next_tick.min(self.paused_until);
        } else if self.batches.len() < BATCHES_IN_FLIGHT_MAX {
            self.start_next_batch(cx, hinted.into_iter().collect());
        }
    }

    /// Starts a batch for the next of these replicas, in round-robin order, that is ready for one.
    fn start_next_batch(&mut self, cx: &mut Cx<'_>, mut owners: Vec<MemberId>) {
        let now = cx.now.mono;
        let skips_max =
            (UNDELIVERABLE_SKIPS_MAX / owners.len().max(1)).max(SKIP_BUDGET_PER_REPLICA_MIN);
        let served = owners.partition_point(|owner| Some(*owner) <= self.last_owner);
        owners.rotate_left(served);
        for owner in owners {
            let destination =
                self.destinations.entry(owner).or_insert_with(|| ReplicaDeliveryState::new(now));
            destination.update_delivery_rate(now);
            let batches = self.batches.values().filter(|other| **other == owner).count();
            if !destination.can_start_batch(now, batches) {
                continue;
            }
            let keys = destination.choose_next_hints(cx, owner, skips_max);
            if keys.is_empty() {
                destination.idle_until = now + DELIVERY_CHECK_INTERVAL;
                continue;
            }
            self.batches.insert(HandoffOp::start_for_hints(cx, keys, owner), owner);
            assert!(self.batches.len() <= BATCHES_IN_FLIGHT_MAX, "batches in flight are bounded");
            self.last_owner = Some(owner);
            self.next_tick = now + BATCH_INTERVAL;
            return;
        }
    }

    /// Handles the end of a hint handoff, and schedules the next. Ignores other handoffs.
    pub fn on_handoff_ended(&mut self, cx: &mut Cx<'_>, handle: OpHandle, end: &HandoffResult) {
        let Some(owner) = self.batches.remove(&handle) else {
            return;
        };
        let now = cx.now.mono;
        let destination =
            self.destinations.entry(owner).or_insert_with(|| ReplicaDeliveryState::new(now));
        destination.window.adjust_after_batch(&end.outcomes);
        if end.outcomes.contains(&HandoffOutcome::Delivered) {
            destination.backoff.reset();
            destination.last_error.clear();
        } else if !end.outcomes.contains(&HandoffOutcome::Discarded) {
            destination.idle_until = now + DELIVERY_CHECK_INTERVAL;
        }
        for outcome in &end.outcomes {
            match outcome {
                HandoffOutcome::Delivered => {
                    cx.out.emit_event(Event::HintDelivered { owner });
                    destination.delivered += 1;
                }
                HandoffOutcome::Interrupted | HandoffOutcome::Discarded => {}
                HandoffOutcome::Unreadable => cx.out.emit_event(Event::HintLost { owner }),
                HandoffOutcome::TimedOut(node) => {
                    destination.back_off(cx, *node, "is not responding");
                }
                HandoffOutcome::Overloaded(node, limit) => {
                    destination.back_off(cx, *node, &format!("reports: limit {limit} is reached"));
                }
                HandoffOutcome::Failed(node, reason) => {
                    destination.back_off(cx, *node, &format!("reports: {reason}"));
                }
            }
        }
        self.paused_until = self.paused_until.max(end.next_batch_at);
        self.next_tick = self.next_tick.min(self.paused_until);
    }

    /// Creates the state of a node that has not yet scanned or delivered any hints.
    pub fn new(now: Instant) -> Self {
        Self {
            is_scanning: false,
            next_scan_key: Bytes::from_static(&[0]),
            destinations: LiteMap::new(),
            batches: BTreeMap::new(),
            last_owner: None,
            paused_until: now,
            next_tick: now,
            lookups: HintLookups::default(),
        }
    }

    /// Resets the delivery state after all hints were set aside as outdated (quarantined). Peers'
    /// requests in progress are kept.
    pub fn reset_deliveries(&mut self, now: Instant) {
        *self = Self { lookups: std::mem::take(&mut self.lookups), ..Self::new(now) };
    }

    /// Returns the number of peers' requests for hints in progress, and the limit on that number.
    pub fn lookup_count_and_limit(&self) -> (usize, usize) {
        self.lookups.count_and_limit()
    }

    /// The time at which the node must next call [`deliver`](Self::deliver).
    pub const fn poll_timeout(&self) -> Instant {
        self.next_tick
    }

    /// Schedules a check for deliveries, because a hint was stored or deleted.
    pub fn on_hints_changed(&mut self, now: Instant) {
        self.next_tick = self.next_tick.min(now + DELIVERY_CHECK_INTERVAL);
    }

    /// Resets the backoff for a replica that is up again, so that its hints are delivered soon.
    pub fn on_peer_up(&mut self, cx: &mut Cx<'_>, peer: MemberId) {
        if let Some(destination) = self.destinations.get_mut(&peer) {
            destination.idle_until = cx.now.mono;
            destination.backoff.reset();
            destination.backoff.set_due(cx.now.mono + cx.jitter(BACK_OFF_MIN));
            self.next_tick = self.next_tick.min(destination.backoff.due_at());
        }
    }

    fn scan_next_hint_page(&mut self, cx: &mut Cx<'_>) {
        if self.is_scanning {
            return;
        }
        let io_id = cx.out.new_io_id();
        self.is_scanning = true;
        let command = Command::Scan {
            io_id,
            table: Table::Hints,
            bounds: ScanBounds::new(
                self.next_scan_key.clone(),
                Bytes::new(),
                PAGE_ITEMS,
                PAGE_BYTES,
            ),
        };
        cx.out.queue_store_scan(ScanPurpose::Hints, command);
    }

    /// Handles a page of the startup scan that indexes the stored hints, and requests the next page.
    pub fn on_page_scanned(&mut self, cx: &mut Cx<'_>, items: ScanResult<'_>, more: bool) {
        self.is_scanning = false;
        let Ok(items) = items else {
            // The store may be able to read the page later: the next tick tries again.
            return;
        };
        match items.last() {
            Some((last, _)) if more => {
                self.next_scan_key = store_key_successor(last);
                self.scan_next_hint_page(cx);
            }
            Some(_) | None => self.next_tick = cx.now.mono,
        }
    }

    /// For each replica, the number of hints and the progress of their delivery.
    pub fn totals_by_owner(
        &self,
        cluster: &Cluster,
        replica: &Replica,
    ) -> Vec<(MemberId, HintTotals)> {
        let all_totals = replica.hint_index().totals_by_owner();
        all_totals
            .map(|totals| (totals.owner, self.hint_totals_for_owner(cluster, totals)))
            .collect()
    }

    fn hint_totals_for_owner(&self, cluster: &Cluster, totals: OwnerHintTotals) -> HintTotals {
        let destination = self.destinations.get(&totals.owner);
        let oldest = totals.oldest_ms.filter(|since| *since != 0);
        let down =
            cluster.config.member(totals.owner).is_some() && !cluster.can_reach(totals.owner);
        let last_error = match destination {
            _ if down => format!("{} is down", cluster.member_name(totals.owner)),
            Some(destination) => destination.last_error.clone(),
            None => String::new(),
        };
        HintTotals {
            count: totals.count as u64,
            bytes: totals.bytes as u64,
            oldest_ms: oldest.map_or(0, |since| cluster.now.wall_ms.saturating_sub(since)),
            per_minute: destination.map_or(0, |destination| destination.per_minute),
            last_error,
        }
    }
}

/// Progress of hint delivery to one replica.
#[derive(Debug)]
struct ReplicaDeliveryState {
    /// The last key examined for the previous batch; the next batch continues after it.
    last_key: Option<RecordKey>,
    window: CongestionWindow,
    /// No batch starts before this time, to avoid examining undeliverable hints in a busy loop.
    idle_until: Instant,
    backoff: ResendTimer,
    /// Why hints are not delivered; empty if they are.
    last_error: String,
    /// Hints delivered since `rate_since`.
    delivered: u64,
    rate_since: Instant,
    per_minute: u64,
}

impl ReplicaDeliveryState {
    const fn new(now: Instant) -> Self {
        Self {
            last_key: None,
            window: CongestionWindow::new(),
            idle_until: now,
            backoff: ResendTimer::new(BACK_OFF_MIN).with_max_pause(BACK_OFF_MAX),
            last_error: String::new(),
            delivered: 0,
            rate_since: now,
            per_minute: 0,
        }
    }

    fn update_delivery_rate(&mut self, now: Instant) {
        let took = now.since(self.rate_since);
        if took >= DELIVERY_RATE_WINDOW {
            let seconds = took.as_secs().max(1);
            self.per_minute = self.delivered * 60 / seconds;
            self.delivered = 0;
            self.rate_since = now;
        }
    }

    /// True if another batch may start while `batches` are in flight.
    fn can_start_batch(&self, now: Instant, batches: usize) -> bool {
        // Do not wrap around while batches are in flight: that would select their hints again.
        let has_capacity = batches == 0
            || (self.last_key.is_some() && batches < self.window.batches_in_flight_max());
        has_capacity && self.idle_until <= now && self.backoff.is_due(now)
    }

    /// Returns the keys of the next hints for `owner` whose recipients are all up.
    fn choose_next_hints(
        &mut self,
        cx: &Cx<'_>,
        owner: MemberId,
        skips_max: usize,
    ) -> Vec<RecordKey> {
        let records_max = self.window.records_per_batch_max(cx.limits);
        let mut bytes = 0;
        let mut chosen = Vec::new();
        let index = cx.replica.hint_index();
        let mut last = self.last_key.take();
        let mut blocked = None;
        for (examined, (record_key, size)) in
            index.keys_after(owner, last.clone().as_ref()).enumerate()
        {
            let is_full = chosen.len() == records_max || bytes >= handoff::BATCH_BYTES;
            if is_full || examined - chosen.len() == skips_max {
                self.last_key = last;
                return chosen;
            }
            match required_recipients(cx.cluster, record_key, Some(owner)) {
                None => "this node does not know the bucket yet".clone_into(&mut self.last_error),
                Some(to) => match to.iter().find(|node| !cx.cluster.can_reach(**node)) {
                    Some(down) => blocked = Some(*down),
                    None => {
                        bytes += size;
                        chosen.push(record_key.clone());
                    }
                },
            }
            last = Some(record_key.clone());
        }
        if let Some(down) = blocked {
            self.last_error = format!("{} is down", cx.cluster.member_name(down));
        }
        chosen
    }

    /// Delays the next batch, and records the error for the status output.
    fn back_off(&mut self, cx: &mut Cx<'_>, node: MemberId, problem: &str) {
        self.last_error = format!("{} {problem}", cx.cluster.member_name(node));
        let now = cx.now.mono;
        if self.backoff.is_due(now) {
            let pause = self.backoff.current_pause();
            self.backoff.set_due(now + pause + cx.jitter(pause));
            self.backoff.double_pause();
        }
    }
}
