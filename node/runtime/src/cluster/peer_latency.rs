//! Estimates the response time of each peer.
//!
//! Each replica's timeout is computed as in TCP (RFC 6298: smoothed round-trip time and deviation). After the
//! timeout, another replica is tried. Slow peers are tried last and may get no requests at all, so they are
//! probed in the background to detect when they recover. `peer_health` decides which peers to avoid.
//!
//! Each peer's *tail latency* (98th percentile) is estimated too. The estimate rises sharply after a slower
//! read and falls slightly after a faster one, so it converges to the percentile (Robbins and Monro, 1951).
//! This needs neither stored samples nor the exact duration of slow reads, which is unknown if the operation
//! did not wait for the response.

use std::time::Duration;

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::limits::Limits;
use quorate_ring::MemberId;

use crate::{
    cluster::{hedged_read_budget::HedgeBudget, peer_health::PeerHealth},
    message::RpcId,
};

/// Assumed latency of a peer that has not responded yet.
const INITIAL_LATENCY: Duration = Duration::from_millis(50);
/// One read in this many exceeds a peer's tail latency, which is therefore the 98th percentile.
const READS_PER_TAIL_LATENCY_OUTLIER: u64 = 50;
/// Each fast read lowers a peer's estimated tail latency by the fraction `1 / TAIL_LATENCY_DECAY_DIVISOR`.
const TAIL_LATENCY_DECAY_DIVISOR: u64 = 512;
/// A peer that got no request for this long is sent one, only to measure its latency.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// An avoided peer is probed more often, or the probes could all fall between its stalls.
const LAGGING_PEER_PROBE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
struct RoundTripEstimate {
    smooth_us: u64,
    deviation_us: u64,
}

/// A request that only measures the latency of a peer: no operation waits for its response.
#[derive(Clone, Copy, Debug)]
struct PendingLatencyProbe {
    rpc: RpcId,
    sent: Instant,
}

/// Latencies of all peers.
#[derive(Debug, Default)]
pub struct PeerLatencies {
    latency: LiteMap<MemberId, RoundTripEstimate>,
    /// Each peer's estimated 98th percentile read latency, in nanoseconds.
    tail_ns: LiteMap<MemberId, u64>,
    /// When each peer was last sent a request whose latency is measured.
    last_request_at: LiteMap<MemberId, Instant>,
    /// The send time of the request behind each peer's latest latency sample.
    last_sample_at: LiteMap<MemberId, Instant>,
    probes: LiteMap<MemberId, PendingLatencyProbe>,
    /// How many reads may be hedged.
    pub hedging: HedgeBudget,
    pub health: PeerHealth,
}

impl PeerLatencies {
    /// Records a reply's latency. Requests sent together count as one sample: many equal samples would reduce
    /// the deviation to zero, and a slightly slower batch would then time out.
    pub fn record_reply(&mut self, peer: MemberId, sent: Instant, now: Instant) {
        if self.last_sample_at.insert(peer, sent) != Some(sent) {
            self.record_latency(peer, now.since(sent));
        }
    }

    /// Records that a peer responded after `elapsed`.
    pub(crate) fn record_latency(&mut self, peer: MemberId, elapsed: Duration) {
        let sample = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX >> 8);
        let latency = self
            .latency
            .entry(peer)
            .or_insert(RoundTripEstimate { smooth_us: sample, deviation_us: sample / 2 });
        let error = latency.smooth_us.abs_diff(sample);
        latency.deviation_us = (3 * latency.deviation_us + error) / 4;
        latency.smooth_us = (7 * latency.smooth_us + sample) / 8;
    }

    /// Records that a peer was sent a request whose latency will be measured.
    pub fn record_request_sent(&mut self, peer: MemberId, now: Instant) {
        self.last_request_at.insert(peer, now);
    }

    /// Returns the first of these peers that got no request for a while, so that its latency should
    /// be measured again.
    pub fn first_peer_due_for_probe(&self, peers: &[MemberId], now: Instant) -> Option<MemberId> {
        let is_due_for_probe = |peer: &MemberId| {
            let sent_at = self.last_request_at.get(peer);
            let interval = if self.health.is_lagging(*peer, now) {
                LAGGING_PEER_PROBE_INTERVAL
            } else {
                PROBE_INTERVAL
            };
            sent_at.is_none_or(|sent_at| now.since(*sent_at) >= interval)
        };
        peers.iter().copied().find(is_due_for_probe)
    }

    /// Records that a peer was sent a latency probe. A previous probe that is still outstanding counts as a
    /// timeout.
    pub fn record_probe_sent(&mut self, peer: MemberId, rpc: RpcId, now: Instant) {
        self.record_request_sent(peer, now);
        let probe = PendingLatencyProbe { rpc, sent: now };
        if let Some(last) = self.probes.insert(peer, probe) {
            self.record_timeout(peer, now.since(last.sent));
        }
    }

    /// Records a peer's latency if `rpc` is its outstanding probe. The sample gets extra weight, because the
    /// current estimate may be outdated.
    pub fn record_probe_reply(&mut self, peer: MemberId, rpc: RpcId, now: Instant) {
        let Some(probe) = self.probes.get(&peer).filter(|probe| probe.rpc == rpc) else {
            return;
        };
        let elapsed = now.since(probe.sent);
        self.probes.remove(&peer);
        self.record_latency(peer, elapsed);
        let sample = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX >> 8);
        if let Some(latency) = self.latency.get_mut(&peer) {
            latency.smooth_us = u64::midpoint(latency.smooth_us, sample);
        }
    }

    /// Records that a peer has not responded for `elapsed`, which raises its expected latency.
    pub fn record_timeout(&mut self, peer: MemberId, elapsed: Duration) {
        if self.expected_latency(peer) < elapsed {
            self.record_latency(peer, elapsed);
        }
    }

    /// Returns the expected latency of a peer.
    pub fn expected_latency(&self, peer: MemberId) -> Duration {
        self.latency.get(&peer).map_or(INITIAL_LATENCY, |l| Duration::from_micros(l.smooth_us))
    }

    /// Slightly lowers a peer's estimated tail latency, after a read that was faster than the estimate.
    pub fn lower_tail_after_fast_read(
        &mut self,
        peer: MemberId,
        elapsed: Duration,
        limits: &Limits,
    ) {
        let first = || nanos(elapsed).saturating_mul(4);
        let tail = self.tail_ns.entry(peer).or_insert_with(first);
        *tail = clamp_tail_latency(*tail - *tail / TAIL_LATENCY_DECAY_DIVISOR, limits);
    }

    /// Raises a peer's estimated tail latency, after a read that was slower than the estimate.
    pub fn raise_tail_after_slow_read(&mut self, peer: MemberId, limits: &Limits) {
        let tail = nanos(self.tail_latency(peer, limits));
        let longer =
            tail + tail / TAIL_LATENCY_DECAY_DIVISOR * (READS_PER_TAIL_LATENCY_OUTLIER - 1);
        self.tail_ns.insert(peer, clamp_tail_latency(longer, limits));
    }

    /// Returns a peer's estimated 98th percentile read latency, but at least `hedge_min`.
    pub fn tail_latency(&self, peer: MemberId, limits: &Limits) -> Duration {
        let tail = self.tail_ns.get(&peer).copied().map(Duration::from_nanos);
        tail.unwrap_or(INITIAL_LATENCY).max(limits.hedge_min)
    }

    /// Returns the timeout after which another replica should be tried.
    pub(crate) fn replica_timeout(&self, peer: MemberId, limits: &Limits) -> Duration {
        self.latency
            .get(&peer)
            .map_or(INITIAL_LATENCY * 2, |l| {
                Duration::from_micros(l.smooth_us + 4 * l.deviation_us)
            })
            .clamp(limits.replica_timeout_min, limits.replica_timeout_max)
    }
}

fn clamp_tail_latency(tail: u64, limits: &Limits) -> u64 {
    tail.clamp(nanos(limits.hedge_min), nanos(limits.replica_timeout_max))
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX >> 8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_timeout_stays_above_twice_latency_when_replies_arrive_together() {
        let mut peers = PeerLatencies::default();
        let peer = MemberId::new(1);
        let took = Duration::from_millis(40);
        for _ in 0..100 {
            peers.record_reply(peer, Instant::START, Instant::START + took);
        }
        assert!(peers.replica_timeout(peer, &Limits::default()) > 2 * took);
    }

    #[test]
    fn tail_latency_converges_to_98th_percentile() {
        let limits = Limits::default();
        let mut peers = PeerLatencies::default();
        let peer = MemberId::new(1);
        let mut long = 0;
        // The latencies are evenly distributed from 2 to 12 ms, in mixed order.
        for turn in 0..20_000_u64 {
            let takes = Duration::from_micros(2_000 + turn * 7_919 % 10_000);
            if peers.tail_latency(peer, &limits) < takes {
                peers.raise_tail_after_slow_read(peer, &limits);
                long += u32::from(turn >= 10_000);
            } else {
                peers.lower_tail_after_fast_read(peer, takes, &limits);
            }
        }
        assert!((150..=250).contains(&long), "of 10,000: {long}");
        let tail = peers.tail_latency(peer, &limits);
        assert!((10..13).contains(&tail.as_millis()), "{tail:?}");
        for _ in 0..100 {
            peers.raise_tail_after_slow_read(peer, &limits);
        }
        assert_eq!(peers.tail_latency(peer, &limits), limits.replica_timeout_max);
    }

    #[test]
    fn probes_restore_latency_estimate_of_unused_peer() {
        let mut peers = PeerLatencies::default();
        let slow = MemberId::new(1);
        let quick = MemberId::new(2);
        let ms = Duration::from_millis;
        let mut now = Instant::START;
        for _ in 0..50 {
            peers.record_latency(slow, ms(400));
            peers.record_latency(quick, ms(1));
        }
        peers.record_request_sent(slow, now);
        assert_eq!(peers.first_peer_due_for_probe(&[slow], now), None, "just asked");
        let mut probes = 0;
        while ms(2) < peers.expected_latency(slow) {
            now = now + PROBE_INTERVAL;
            peers.record_request_sent(quick, now);
            assert_eq!(peers.first_peer_due_for_probe(&[quick, slow], now), Some(slow));
            peers.record_probe_sent(slow, RpcId(probes), now);
            peers.record_probe_reply(slow, RpcId(probes + 1), now + ms(1));
            peers.record_probe_reply(slow, RpcId(probes), now + ms(1));
            probes += 1;
        }
        assert!(probes < 12, "{probes}");
        peers.record_probe_sent(slow, RpcId(99), now);
        peers.record_probe_sent(slow, RpcId(100), now + PROBE_INTERVAL);
        assert!(ms(10) < peers.expected_latency(slow), "a missing response counts as a sample");
    }

    #[test]
    fn peer_timeout_follows_latency_up_and_down() {
        let limits = Limits::default();
        let mut peers = PeerLatencies::default();
        let peer = MemberId::new(1);
        for _ in 0..50 {
            peers.record_latency(peer, Duration::from_millis(1));
        }
        let quick = peers.replica_timeout(peer, &limits);
        for _ in 0..50 {
            peers.record_latency(peer, Duration::from_millis(200));
        }
        let slow = peers.replica_timeout(peer, &limits);
        assert!(quick < slow);
        for _ in 0..100 {
            peers.record_latency(peer, Duration::from_millis(1));
        }
        assert!(peers.replica_timeout(peer, &limits) < slow);
    }
}
