//! Estimates a node's latency. The caller supplies the samples and the current time.
//!
//! The latency is smoothed as in TCP. It decays while there are no samples, so that a node that was slow
//! once is tried again.

use std::time::Duration;

use tokio::time::Instant;

const SLOW_RESPONSE_THRESHOLD_MIN: Duration = Duration::from_millis(30);
const SLOW_RESPONSE_THRESHOLD_MAX: Duration = Duration::from_secs(1);
/// Time without a sample after which the expected latency is halved.
const IDLE_DECAY_HALF_LIFE: Duration = Duration::from_secs(2);

/// The smoothed mean and deviation of one node's latency.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LatencyEstimator {
    mean_us: u64,
    deviation_us: u64,
    last_sample_at: Option<Instant>,
}

impl LatencyEstimator {
    pub(crate) fn record(&mut self, sample: Duration, now: Instant) {
        let sample = u64::try_from(sample.as_micros()).unwrap_or(u64::MAX / 16);
        self.last_sample_at = Some(now);
        if self.mean_us == 0 {
            self.mean_us = sample.max(1);
            self.deviation_us = sample / 2;
            return;
        }
        let deviation = sample.abs_diff(self.mean_us);
        self.deviation_us = (3 * self.deviation_us + deviation) / 4;
        self.mean_us = ((7 * self.mean_us + sample) / 8).max(1);
    }

    /// The expected latency of the next response; zero if unknown.
    pub(crate) fn expected_latency(self, now: Instant) -> Duration {
        let Some(at) = self.last_sample_at else {
            return Duration::ZERO;
        };
        let halves = now.duration_since(at).as_secs() / IDLE_DECAY_HALF_LIFE.as_secs();
        let halves = u32::try_from(halves).unwrap_or(u32::MAX);
        Duration::from_micros(self.mean_us.checked_shr(halves).unwrap_or(0))
    }

    /// How long a response may take before the node counts as slow.
    pub(crate) fn slow_response_threshold(self) -> Duration {
        if self.mean_us == 0 {
            return SLOW_RESPONSE_THRESHOLD_MAX;
        }
        let limit = self.mean_us.saturating_add(8 * self.deviation_us);
        Duration::from_micros(limit).clamp(SLOW_RESPONSE_THRESHOLD_MIN, SLOW_RESPONSE_THRESHOLD_MAX)
    }

    /// How long a node may complete no request before it counts as unresponsive. The mean limits this time,
    /// because one late response raises the deviation enough to hide the next stall.
    pub(crate) fn unresponsive_threshold(self) -> Duration {
        let mut limit = self.slow_response_threshold();
        if self.mean_us > 0 {
            limit = limit.min(Duration::from_micros(self.mean_us) * 4);
        }
        2 * limit.max(SLOW_RESPONSE_THRESHOLD_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_threshold_tracks_measured_latency() {
        let now = Instant::now();
        let mut latency = LatencyEstimator::default();
        assert_eq!(latency.slow_response_threshold(), SLOW_RESPONSE_THRESHOLD_MAX);
        for _ in 0..100 {
            latency.record(Duration::from_micros(500), now);
        }
        assert_eq!(latency.slow_response_threshold(), SLOW_RESPONSE_THRESHOLD_MIN);
        for _ in 0..100 {
            latency.record(Duration::from_millis(100), now);
        }
        assert!(latency.slow_response_threshold() >= Duration::from_millis(100));
        latency.record(Duration::MAX, now);
        assert_eq!(latency.slow_response_threshold(), SLOW_RESPONSE_THRESHOLD_MAX);
    }

    #[test]
    fn one_late_response_does_not_hide_next_stall() {
        let (now, ms) = (Instant::now(), Duration::from_millis);
        let mut latency = LatencyEstimator::default();
        assert_eq!(latency.unresponsive_threshold(), 2 * SLOW_RESPONSE_THRESHOLD_MAX);
        latency.record(ms(2), now);
        assert_eq!(latency.unresponsive_threshold(), ms(60));
        latency.record(ms(82), now);
        assert!(latency.slow_response_threshold() > ms(150));
        assert_eq!(latency.unresponsive_threshold(), ms(96));
    }

    #[test]
    fn latency_estimate_decays_without_samples() {
        let now = Instant::now();
        let mut latency = LatencyEstimator::default();
        assert_eq!(latency.expected_latency(now), Duration::ZERO);
        latency.record(Duration::from_millis(800), now);
        assert_eq!(latency.expected_latency(now), Duration::from_millis(800));
        let later = now + 3 * IDLE_DECAY_HALF_LIFE;
        assert_eq!(latency.expected_latency(later), Duration::from_millis(100));
        let much_later = now + 1000 * IDLE_DECAY_HALF_LIFE;
        assert_eq!(latency.expected_latency(much_later), Duration::ZERO);
    }
}
