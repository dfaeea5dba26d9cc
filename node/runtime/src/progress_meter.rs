//! Measures a long job: bytes done, rate, and time left.
//!
//! A job's total bytes are not known in advance. But keys are hashed, so the fraction of the token range
//! covered approximates the fraction of the work done.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_wire::JobProgress;

use crate::cluster::Cluster;

/// The rate is an average over one to two of these intervals.
const RATE_WINDOW: Duration = Duration::from_secs(15);
/// After this time without a step, the earlier rate no longer predicts the time left.
const STALLED_AFTER: Duration = Duration::from_secs(5);
const MILLION: u32 = 1_000_000;

/// The progress of one job.
#[derive(Clone, Copy, Debug)]
pub struct ProgressMeter {
    latest: ProgressSample,
    /// The rate is measured from this sample on.
    rate_start: ProgressSample,
    next_rate_start: ProgressSample,
}

#[derive(Clone, Copy, Debug)]
struct ProgressSample {
    at: Instant,
    bytes: u64,
    millionths: u32,
}

impl ProgressMeter {
    /// Starts measuring from the given progress, which is zero unless the job is being resumed.
    pub const fn new(now: Instant, bytes: u64, millionths: u32) -> Self {
        let sample = ProgressSample { at: now, bytes, millionths };
        Self { latest: sample, rate_start: sample, next_rate_start: sample }
    }

    /// Counts a step of `bytes`, after which `millionths` of the job are done.
    pub fn record_progress(&mut self, now: Instant, bytes: u64, millionths: u32) {
        self.latest =
            ProgressSample { at: now, bytes: self.latest.bytes.saturating_add(bytes), millionths };
        if now.since(self.next_rate_start.at) >= RATE_WINDOW {
            self.rate_start = std::mem::replace(&mut self.next_rate_start, self.latest);
        }
    }

    /// Returns the bytes processed so far. A job persists this count with its cursor.
    pub const fn bytes_done(&self) -> u64 {
        self.latest.bytes
    }

    /// True if the job has made no step for so long that its rate no longer predicts the time left.
    pub fn is_stalled(&self, now: Instant) -> bool {
        now.since(self.latest.at) >= STALLED_AFTER
    }

    /// Returns the work done, the rate and the time left. The time left is unknown while the job is stalled.
    pub fn progress(&self, now: Instant) -> JobProgress {
        let Self { latest, rate_start, .. } = self;
        let ms = now.since(rate_start.at).as_millis();
        let rate = (u128::from(latest.bytes - rate_start.bytes) * 1_000).checked_div(ms);
        let covered = u128::from(latest.millionths.saturating_sub(rate_start.millionths));
        let ms_left =
            (u128::from(MILLION.saturating_sub(latest.millionths)) * ms).checked_div(covered);
        JobProgress {
            bytes: latest.bytes,
            millionths: latest.millionths,
            bytes_per_second: rate.and_then(|rate| rate.try_into().ok()).unwrap_or(0),
            seconds_left: ms_left
                .filter(|_| !self.is_stalled(now))
                .and_then(|ms| ms.div_ceil(1_000).try_into().ok()),
        }
    }
}

/// Returns the fraction of the token space below `token`, in millionths.
pub fn token_to_millionths(token: u64) -> u32 {
    u32::try_from((u128::from(token) * u128::from(MILLION)) >> u64::BITS).unwrap_or(MILLION)
}

/// Returns the part of this shard's tokens that a scan has passed at `token`, in millionths.
pub fn millionths_scanned(cluster: &Cluster, token: u64) -> u32 {
    let shard = cluster.ring.member(cluster.me).map_or(0, |me| me.shard.get());
    let scaled = u128::from(token) * u128::from(cluster.ring.shards().get());
    let within = scaled.saturating_sub(u128::from(shard) << u64::BITS);
    token_to_millionths(within.try_into().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u32) -> Instant {
        Instant::START + Duration::from_secs(seconds.into())
    }

    #[test]
    fn resumed_work_counts_for_progress_but_not_rate() {
        let mut meter = ProgressMeter::new(at(0), 5_000, 500_000);
        assert_eq!(meter.progress(at(0)).seconds_left, None);
        meter.record_progress(at(10), 1_000, 600_000);
        let expected = JobProgress {
            bytes: 6_000,
            millionths: 600_000,
            bytes_per_second: 100,
            seconds_left: Some(40),
        };
        assert_eq!(meter.progress(at(10)), expected);
    }

    #[test]
    fn rate_tracks_throughput_and_drops_during_stall() {
        let mut meter = ProgressMeter::new(at(0), 0, 0);
        for second in 1..=100 {
            meter.record_progress(at(second), if second < 70 { 1_000 } else { 10 }, second);
        }
        assert_eq!(meter.progress(at(100)).bytes_per_second, 10);
        assert_eq!(meter.progress(at(1_000)).bytes_per_second, 0);
        assert_eq!(meter.progress(at(105)).seconds_left, None);
    }
}
