//! Hinted handoff: decides when which hint is delivered.
//!
//! When the node starts, it fills an index of its hints from the store. It delivers every hint in the
//! index, with or without client traffic, to all replicas that are up. Deliveries run in batches,
//! whose size the governor of background work limits. Delivery to a replica backs off when the
//! replica is silent or refuses. If the intended replica no longer owns the key, the current owners
//! receive the hint. `deliver` sends a single hint, waits for the receipts and deletes the hint.
//!
//! Not decided here: when a hint is stored (`request::write::fallback`), and in which format
//! (`storage::format`).

pub(crate) mod deliver;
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
    effect::{event::Event, notice::HintOutcome, outbox::Purpose},
    message::hint::HintTotals,
    replica::{HintSum, OpHandle, Replica},
    runtime::{context::Cx, resend::Resend},
    storage::{Bounds, Command, RecordKey, ScanResult, Table},
};

/// Maximum and minimum number of hints in one batch of deliveries.
const BATCH_MAX: u32 = 64;
const BATCH_MIN: u32 = 8;
/// Maximum and minimum number of hints that are examined to fill one batch.
const LOOKED_AT_MAX: usize = 1_024;
const LOOKED_AT_MIN: usize = 64;
const TICK: Duration = Duration::from_millis(250);
/// Pause between checks for due hints while this node keeps none.
const NOTHING: Duration = Duration::from_hours(1);
const BACK_OFF_MIN: Duration = Duration::from_millis(200);
const BACK_OFF_MAX: Duration = Duration::from_secs(20);
/// The reported delivery rate is an average over at least this time.
const METER: Duration = Duration::from_secs(5);
const PAGE_ITEMS: usize = 512;
const PAGE_BYTES: usize = 1 << 20;

/// Hints to deliver: the intended replica, and the key.
pub(crate) type DueHints = Vec<(NodeId, RecordKey)>;

/// Progress of hint delivery to one replica.
#[derive(Debug)]
struct Lane {
    /// The last key examined for the previous batch; the next batch continues after it.
    after: Option<RecordKey>,
    resend: Resend,
    trouble: String,
    metered: u64,
    since: Instant,
    per_minute: u64,
}

impl Lane {
    const fn new(now: Instant) -> Self {
        Self {
            after: None,
            resend: Resend::new(BACK_OFF_MIN).at_most(BACK_OFF_MAX),
            trouble: String::new(),
            metered: 0,
            since: now,
            per_minute: 0,
        }
    }

    fn meter(&mut self, now: Instant) {
        let took = now.since(self.since);
        if took >= METER {
            let seconds = took.as_secs().max(1);
            self.per_minute = self.metered * 60 / seconds;
            self.metered = 0;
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
    lanes: BTreeMap<NodeId, Lane>,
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
    looked_at: usize,
}

impl Quota {
    fn among(lanes: usize, batch: usize) -> Self {
        let lanes = lanes.max(1);
        Self {
            keys: (batch / lanes).max(1),
            looked_at: (LOOKED_AT_MAX / lanes).max(LOOKED_AT_MIN),
        }
    }
}

impl Hints {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            is_scanning: false,
            next: Bytes::from_static(&[0]),
            lanes: BTreeMap::new(),
            batch: BTreeMap::new(),
            begun: now,
            delivered: false,
            next_tick: now,
            inquiries: Inquiries::default(),
        }
    }

    /// Resets the delivery state after all hints were set aside as outdated (quarantined). Peers'
    /// requests in progress are kept.
    pub(crate) fn forget_all(&mut self, now: Instant) {
        *self = Self {
            inquiries: std::mem::take(&mut self.inquiries),
            ..Self::new(now)
        };
    }

    /// Returns the number of peers' requests for hints in progress, and the limit on that number.
    pub(crate) fn inquiries_load(&self) -> (usize, usize) {
        self.inquiries.load()
    }

    /// The time at which the node must next call [`due`](Self::due).
    pub(crate) const fn poll_timeout(&self) -> Instant {
        self.next_tick
    }

    /// Continues to index the stored hints after a start, and returns the hints to deliver now.
    pub(crate) fn due(&mut self, cx: &mut Cx<'_>) -> DueHints {
        let now = cx.now.mono;
        if now < self.next_tick {
            return Vec::new();
        }
        self.next_tick = now + TICK;
        if !cx.replica.hints().is_complete() {
            self.look_through(cx);
        }
        let kept: BTreeSet<NodeId> = cx.replica.hints().owners().collect();
        self.lanes.retain(|owner, _| kept.contains(owner));
        if kept.is_empty() && cx.replica.hints().is_complete() {
            self.next_tick = now + NOTHING;
        }
        if !self.batch.is_empty() {
            return Vec::new();
        }
        let mut wanted = Vec::new();
        let batch = cx.governor.step_size(BATCH_MAX, BATCH_MIN);
        let quota = Quota::among(kept.len(), batch);
        for owner in kept {
            let lane = self.lanes.entry(owner).or_insert_with(|| Lane::new(now));
            lane.meter(now);
            if lane.resend.is_due(now) {
                lane.choose(cx, owner, quota, &mut wanted);
            }
        }
        self.begun = now;
        self.delivered = false;
        wanted
    }

    /// Schedules a check for deliveries, because a hint was stored or deleted.
    pub(crate) fn changed(&mut self, now: Instant) {
        self.next_tick = self.next_tick.min(now + TICK);
    }

    /// Adds a started hint delivery to the current batch.
    pub(crate) fn began(&mut self, op: OpHandle, owner: NodeId) {
        self.batch.insert(op, owner);
    }

    /// Handles the end of one hint's delivery. Once the whole batch has ended, schedules the next.
    pub(crate) fn delivered(&mut self, cx: &mut Cx<'_>, op: OpHandle, outcome: HintOutcome) {
        let Some(owner) = self.batch.remove(&op) else {
            return;
        };
        let now = cx.now.mono;
        let lane = self.lanes.entry(owner).or_insert_with(|| Lane::new(now));
        match outcome {
            HintOutcome::Delivered => {
                cx.out.event(Event::HintDelivered { owner });
                lane.metered += 1;
                self.delivered = true;
                lane.resend.reset();
                lane.trouble.clear();
            }
            HintOutcome::Changed => {}
            HintOutcome::Gone => cx.out.event(Event::HintLost { owner }),
            HintOutcome::Silent(node) => {
                lane.trouble = format!("{} does not answer", cx.cluster.name(node));
                lane.back_off(cx);
            }
            HintOutcome::Refused(node, why) => {
                lane.trouble = format!("{} says: {why}", cx.cluster.name(node));
                lane.back_off(cx);
            }
        }
        if self.batch.is_empty() {
            let travel = cx.cluster.gossip.round_trip(owner);
            let pause = cx
                .governor
                .pause(now.since(self.begun).saturating_sub(travel));
            let least = if self.delivered { Duration::ZERO } else { TICK };
            self.next_tick = now + pause.max(least);
        }
    }

    /// Resets the backoff for a replica that is up again, so that its hints are delivered soon.
    pub(crate) fn peer_up(&mut self, cx: &mut Cx<'_>, peer: NodeId) {
        if let Some(lane) = self.lanes.get_mut(&peer) {
            lane.resend.reset();
            lane.resend.set_due(cx.now.mono + cx.jitter(BACK_OFF_MIN));
            self.next_tick = self.next_tick.min(lane.resend.due());
        }
    }

    fn look_through(&mut self, cx: &mut Cx<'_>) {
        if self.is_scanning {
            return;
        }
        let ticket = cx.out.ticket();
        self.is_scanning = true;
        let command = Command::Scan {
            ticket,
            table: Table::Hints,
            bounds: Bounds::new(self.next.clone(), Bytes::new(), PAGE_ITEMS, PAGE_BYTES),
        };
        cx.out.scan(Purpose::Hints, command);
    }

    /// Handles a page of the startup scan that indexes the stored hints, and requests the next page.
    pub(crate) fn scanned(&mut self, cx: &mut Cx<'_>, items: ScanResult<'_>, more: bool) {
        self.is_scanning = false;
        let Ok(items) = items else {
            // The store may be able to read the page later: the next tick tries again.
            return;
        };
        match items.last() {
            Some((last, _)) if more => {
                let mut next = last.to_vec();
                next.push(0);
                self.next = next.into();
                self.look_through(cx);
            }
            Some(_) | None => self.next_tick = cx.now.mono,
        }
    }

    /// For each replica, the number of hints and the progress of their delivery.
    pub(crate) fn kept(&self, cluster: &Cluster, replica: &Replica) -> Vec<(NodeId, HintTotals)> {
        let sums = replica.hints().sums();
        sums.map(|sum| (sum.owner, self.row(cluster, sum)))
            .collect()
    }

    fn row(&self, cluster: &Cluster, sum: HintSum) -> HintTotals {
        let lane = self.lanes.get(&sum.owner);
        let known = sum.oldest_ms.filter(|since| *since != 0);
        let down = cluster.config.member(sum.owner).is_some() && !cluster.reaches(sum.owner);
        let trouble = match lane {
            _ if down => format!("{} is down", cluster.name(sum.owner)),
            Some(lane) => lane.trouble.clone(),
            None => String::new(),
        };
        HintTotals {
            count: sum.count as u64,
            bytes: sum.bytes as u64,
            oldest_ms: known.map_or(0, |since| cluster.now.wall_ms.saturating_sub(since)),
            per_minute: lane.map_or(0, |lane| lane.per_minute),
            trouble,
        }
    }
}

impl Lane {
    /// Adds to `wanted` the next hints for `owner` whose receivers are all up.
    fn choose(&mut self, cx: &Cx<'_>, owner: NodeId, mut quota: Quota, wanted: &mut DueHints) {
        let index = cx.replica.hints();
        let mut last = self.after.take();
        let mut blocked = None;
        for record_key in index.after(owner, last.clone().as_ref()) {
            if quota.looked_at == 0 || quota.keys == 0 {
                self.after = last;
                return;
            }
            quota.looked_at -= 1;
            match targets(cx, owner, record_key) {
                None => "its bucket is not known here yet".clone_into(&mut self.trouble),
                Some(to) => match to.iter().find(|node| !cx.cluster.reaches(**node)) {
                    Some(down) => blocked = Some(*down),
                    None => {
                        quota.keys -= 1;
                        wanted.push((owner, record_key.clone()));
                    }
                },
            }
            last = Some(record_key.clone());
        }
        if let Some(down) = blocked {
            self.trouble = format!("{} is down", cx.cluster.name(down));
        }
    }

    fn back_off(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        if self.resend.is_due(now) {
            let pause = self.resend.pause();
            self.resend.set_due(now + pause + cx.jitter(pause));
            self.resend.double();
        }
    }
}

/// The nodes that must have a hint on disk before this node may delete it: the intended replica, if it owns
/// the key both now and after the current ring change; otherwise every current and future owner that was not
/// declared dead. Empty if the bucket was dropped; `None` if the bucket is unknown.
pub(crate) fn targets(cx: &Cx<'_>, owner: NodeId, record_key: &RecordKey) -> Option<Vec<NodeId>> {
    if cx.cluster.catalogue.is_dropped(record_key.bucket) {
        return Some(Vec::new());
    }
    // The hint waits until this node knows its bucket.
    cx.cluster.catalogue.placement(record_key.bucket)?;
    let mut owners = cx.cluster.owners(record_key);
    let others = cx.cluster.others(record_key);
    let stays = owners.contains(&owner) && (others.is_empty() || others.contains(&owner));
    if stays {
        return Some(vec![owner]);
    }
    for node in others {
        if !owners.contains(&node) {
            owners.push(node);
        }
    }
    owners.retain(|node| !cx.cluster.config.dead.contains(node));
    Some(owners)
}
