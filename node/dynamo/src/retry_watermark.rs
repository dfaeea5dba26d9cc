//! The retry watermark: the time before which no attempt of a write is still stranded on any node.
//!
//! Two attempts of one write may be applied on different sides of a network partition. A merge counts them
//! once only if the key still remembers the operation id. Keys therefore age their ids by the watermark
//! instead of the clock. It normally trails cluster time by a few seconds, and stands still during an outage.
//!
//! An id is needed until it has reached all owners of its key, and no hint has another copy of the write. So
//! each node keeps a watermark of its own, which stops
//!
//! - at the time of the node's oldest hint, and
//! - at the moment when its owners may have begun to diverge: when it starts, cannot reach a member, or
//!   applies a retry. It moves on after anti-entropy has compared the node with all its peers again.
//!
//! The cluster's watermark is the lowest of these, and a silent member keeps its last value. The member with
//! the lowest id collects them, and responds to each report with the minimum. That role needs no failover,
//! because the minimum cannot advance while any member is down. Nothing is stored: a node that has not heard
//! the watermark assumes that it is as old as it may be.

use std::{mem, time::Duration};

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::{Cluster, is_ring_member},
    context::Cx,
    message::{Message, TrafficClass, watermark::WatermarkMessage},
    replica::RetryWatermark,
};

/// Advances the retry watermark. Times are in Unix milliseconds, and zero if unknown.
#[derive(Debug)]
pub struct WatermarkTracker {
    own_ms: u64,
    /// The last time at which the replicas may have begun to diverge. `None` once they were compared again.
    diverged_at: Option<Instant>,
    /// The members' own watermarks, if this node collects them.
    reported_ms: LiteMap<MemberId, u64>,
}

impl WatermarkTracker {
    /// Creates the state of a process that starts `now`. Its predecessor may have left writes unreplicated.
    pub const fn new(now: Instant) -> Self {
        Self { own_ms: 0, diverged_at: Some(now), reported_ms: LiteMap::new() }
    }

    /// Advances this node's own watermark, and reports it. Call it every few seconds.
    ///
    /// `compared_at` is the time before which anti-entropy has exchanged all writes with all peers of this
    /// node. It is `None` if there is no such time, or while records still have to move to their owners.
    pub fn update(&mut self, cx: &mut Cx<'_>, compared_at: Option<Instant>) {
        let (cluster, now) = (cx.cluster, cx.now.mono);
        // A former member counts only until it has handed off its data, because it is then stopped.
        let mut members = cluster.config.members_of_either_ring();
        members.retain(|node| !cluster.is_empty_nonmember(*node));
        let is_anyone_unreachable = members.iter().any(|node| !cluster.can_reach(*node));
        if mem::take(&mut cx.replica.watermark.has_applied_retry) || is_anyone_unreachable {
            self.diverged_at = Some(now);
        }
        if let Some(now_ms) = cx.cluster_time_ms() {
            self.advance_own(now, now_ms, compared_at, cx.replica.hints_delivered_until(now));
            // No watermark may stay in the future after wrong clocks were corrected.
            cx.replica.watermark.at_ms = cx.replica.watermark.at_ms.min(Some(now_ms));
        }
        let collector = members.iter().find(|node| is_ring_member(&cluster.config, **node));
        let Some(&collector) = collector else {
            return;
        };
        if collector == cluster.me {
            raise(&mut cx.replica.watermark, self.lowest_ms(cluster.me, &members));
        } else if cluster.can_reach(collector) {
            let report = Message::Watermark(WatermarkMessage::Own(self.own_ms));
            cx.out.send(collector, TrafficClass::Gossip, report);
        }
    }

    /// Handles a peer's report, or the response to this node's.
    pub fn on_message(&mut self, cx: &mut Cx<'_>, from: MemberId, message: WatermarkMessage) {
        match message {
            WatermarkMessage::Own(own_ms) => {
                // A reordered or lower report is harmless, because the cluster's watermark only rises.
                self.reported_ms.insert(from, own_ms);
                let lowest = WatermarkMessage::Lowest(cx.replica.watermark.at_ms.unwrap_or(0));
                cx.out.send(from, TrafficClass::Gossip, Message::Watermark(lowest));
            }
            WatermarkMessage::Lowest(lowest_ms) => raise(&mut cx.replica.watermark, lowest_ms),
        }
    }

    fn advance_own(
        &mut self,
        now: Instant,
        now_ms: u64,
        compared_at: Option<Instant>,
        delivered_until: Option<Instant>,
    ) {
        self.diverged_at.take_if(|at| Some(*at) <= compared_at);
        let replicated_until = if self.diverged_at.is_none() { Some(now) } else { compared_at };
        let until = replicated_until.min(delivered_until);
        let age_ms = until.and_then(|until| now.since(until).as_millis().try_into().ok());
        self.own_ms =
            self.own_ms.max(now_ms.saturating_sub(age_ms.unwrap_or(u64::MAX))).min(now_ms);
    }

    /// Returns the lowest watermark of `members`, and forgets the reports of other nodes.
    fn lowest_ms(&mut self, me: MemberId, members: &[MemberId]) -> u64 {
        self.reported_ms.insert(me, self.own_ms);
        self.reported_ms.retain(|node, _| members.contains(node));
        let reported = members.iter().map(|node| self.reported_ms.get(node).copied().unwrap_or(0));
        reported.min().unwrap_or(0)
    }
}

fn raise(watermark: &mut RetryWatermark, to_ms: u64) {
    watermark.at_ms = watermark.at_ms.max(Some(to_ms).filter(|ms| *ms != 0));
}

/// The state of the watermark, for the metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatermarkStatus {
    /// How far the watermark trails cluster time, regardless of the limit; the uptime if it is unknown.
    pub lag: Duration,
    /// How many writes of this process had to drop operation ids that a stranded attempt might still need.
    pub early_evictions: u64,
}

impl WatermarkStatus {
    /// `now_ms` is the cluster time, if it is known.
    pub fn new(watermark: &RetryWatermark, cluster: &Cluster, now_ms: Option<u64>) -> Self {
        let lag = match watermark.at_ms.zip(now_ms) {
            Some((at_ms, now_ms)) => Duration::from_millis(now_ms.saturating_sub(at_ms)),
            None => cluster.now.mono.since(cluster.started_at),
        };
        Self { lag, early_evictions: watermark.early_evictions }
    }
}

#[cfg(test)]
mod tests {
    use quorate_runtime::fixtures::member_id;

    use super::*;

    const NO_HINTS: u64 = u64::MAX;

    fn at(seconds: u64) -> Instant {
        Instant::START + Duration::from_secs(seconds)
    }

    /// Advances the watermark at a time in seconds, and returns it in seconds.
    fn own_at(watermark: &mut WatermarkTracker, now: u64, compared: Option<u64>, hint: u64) -> u64 {
        watermark.advance_own(at(now), now * 1_000, compared.map(at), Some(at(hint.min(now))));
        watermark.own_ms / 1_000
    }

    #[test]
    fn own_watermark_waits_for_comparison_that_began_after_divergence() {
        let mut watermark = WatermarkTracker::new(at(0));
        assert_eq!(own_at(&mut watermark, 8, None, NO_HINTS), 0);
        assert_eq!(own_at(&mut watermark, 10, Some(1), NO_HINTS), 10);
        watermark.diverged_at = Some(at(50));
        assert_eq!(own_at(&mut watermark, 60, None, NO_HINTS), 10);
        assert_eq!(own_at(&mut watermark, 62, Some(5), NO_HINTS), 10);
        assert_eq!(own_at(&mut watermark, 64, Some(49), NO_HINTS), 49);
        assert_eq!(own_at(&mut watermark, 66, Some(50), NO_HINTS), 66);
    }

    #[test]
    fn own_watermark_stops_at_oldest_hint_and_goes_back_only_with_the_time() {
        let mut watermark = WatermarkTracker::new(at(0));
        assert_eq!(own_at(&mut watermark, 20, Some(1), 15), 15);
        assert_eq!(own_at(&mut watermark, 30, None, 3), 15);
        assert_eq!(own_at(&mut watermark, 40, None, NO_HINTS), 40);
        assert_eq!(own_at(&mut watermark, 7, None, NO_HINTS), 7);
    }

    #[test]
    fn silent_member_holds_watermark_until_it_is_removed() {
        let members = [1, 2, 3].map(member_id);
        let mut watermark = WatermarkTracker::new(at(0));
        watermark.own_ms = 90;
        watermark.reported_ms.insert(members[1], 80);
        assert_eq!(watermark.lowest_ms(members[0], &members), 0);
        watermark.reported_ms.insert(members[2], 10);
        assert_eq!(watermark.lowest_ms(members[0], &members), 10);
        assert_eq!(watermark.lowest_ms(members[0], &members[..2]), 80);
    }
}
