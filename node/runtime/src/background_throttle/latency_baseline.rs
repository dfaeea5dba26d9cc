//! Tracks the baseline latency of one kind of request, and detects when too many requests are slow.
//!
//! The baseline is measured only while all background jobs pause. It is the sixth lowest of the last eight
//! 99th percentiles, so two outliers do not matter, and it rises by at most 5 % at a time. A request is slow
//! if it exceeds 1.5 times the baseline. One request in a hundred may be slow, so background work may raise
//! the 99th percentile by up to half. The threshold is never below the network latency.
//!
//! The parent module throttles background work when too many requests are slow.

use std::{collections::VecDeque, time::Duration};

/// Latencies are counted in this many buckets: eight for each power of two, from 64 us.
const HISTOGRAM_BUCKETS: usize = 160;
const FIRST_BUCKET_START_US: u64 = 64;
const BUCKETS_PER_OCTAVE: usize = 8;
/// A request that takes fewer microseconds than this never counts as slow.
const SLOW_THRESHOLD_MIN_US: u64 = 500;
/// Without a baseline, a request is slow above this many microseconds plus the network time.
const SLOW_THRESHOLD_INITIAL_US: u64 = 25_000;
/// Minimum number of requests for one measurement of the 99th percentile latency. Requests of
/// several time windows are pooled until there are this many.
const BASELINE_REQUESTS_MIN: u32 = 12;
/// Number of latency measurements kept. The `BASELINE_NTH_LOWEST_SAMPLE`th lowest of them is the baseline
/// latency.
const BASELINE_SAMPLES: usize = 8;
const BASELINE_NTH_LOWEST_SAMPLE: usize = 6;
/// The baseline latency rises by at most one part in `BASELINE_RISE_DIVISOR` with each measurement.
const BASELINE_RISE_DIVISOR: u64 = 20;
/// Counts of recent requests decay over about this many measurement windows.
const REQUEST_COUNT_DECAY_WINDOWS: u64 = 64;
/// One request in this many may be slow without counting as a sign of overload.
const TOLERATE_SLOW_ONE_IN: u64 = 100;
/// Number of slow requests tolerated beyond `TOLERATE_SLOW_ONE_IN`, so that one or two outliers do not count
/// as overload under light traffic.
const OUTLIERS_TOLERATED: u64 = 2;

/// A histogram of latencies.
#[derive(Clone, Debug)]
struct Histogram {
    buckets: [u32; HISTOGRAM_BUCKETS],
    total: u32,
}

impl Histogram {
    const EMPTY: Self = Self { buckets: [0; HISTOGRAM_BUCKETS], total: 0 };

    fn add(&mut self, us: u64) {
        self.buckets[histogram_bucket(us)] += 1;
        self.total += 1;
    }

    fn merge_histogram(&mut self, others: &Self) {
        for (ours, count) in self.buckets.iter_mut().zip(&others.buckets) {
            *ours += count;
        }
        self.total += others.total;
    }

    /// The 99th percentile, in microseconds.
    fn p99_us(&self) -> u64 {
        let beyond = self.total / 100;
        let mut above = 0;
        for (at, count) in self.buckets.iter().enumerate().rev() {
            above += count;
            if beyond < above {
                return u64::midpoint(bucket_start_us(at), bucket_start_us(at + 1));
            }
        }
        0
    }

    /// The number of requests that took this long or longer.
    fn count_at_or_above_latency(&self, us: u64) -> u32 {
        let first = (0..HISTOGRAM_BUCKETS).find(|at| us <= bucket_start_us(*at));
        first.map_or(0, |first| self.buckets[first..].iter().sum())
    }
}

/// The latency of one kind of request.
#[derive(Debug)]
pub(super) struct RequestLatencyTracker {
    window: Histogram,
    /// Latencies observed while all background jobs paused, collected until there are enough for a
    /// measurement.
    while_paused: Histogram,
    /// The latest measurements: 99th percentiles in microseconds, the newest last.
    percentiles: VecDeque<u64>,
    baseline_us: Option<u64>,
    /// Exponentially decaying counts of all recent requests (`recent_total`) and of the slow ones
    /// (`recent_slow`), both multiplied by [`REQUEST_COUNT_DECAY_WINDOWS`].
    recent_total: u64,
    recent_slow: u64,
    /// True if too many requests of the last window were slow.
    last_window_slow: bool,
}

impl RequestLatencyTracker {
    pub(super) const fn new() -> Self {
        Self {
            window: Histogram::EMPTY,
            while_paused: Histogram::EMPTY,
            percentiles: VecDeque::new(),
            baseline_us: None,
            recent_total: 0,
            recent_slow: 0,
            last_window_slow: false,
        }
    }

    pub(super) fn observe(&mut self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.window.add(us);
    }

    /// Ends a measurement window, and returns true if it had requests. `paused` is true if all
    /// background jobs paused during it; only then is the baseline latency updated. `network_time` is the
    /// longest time that a request may spend on the network.
    pub(super) fn end_measurement_window(&mut self, paused: bool, network_time: Duration) -> bool {
        let network_us = u64::try_from(network_time.as_micros()).unwrap_or(u64::MAX);
        let slow =
            u64::from(self.window.count_at_or_above_latency(self.slow_threshold_us(network_us)));
        let count = u64::from(self.window.total);
        self.recent_total = self.recent_total * (REQUEST_COUNT_DECAY_WINDOWS - 1)
            / REQUEST_COUNT_DECAY_WINDOWS
            + count * REQUEST_COUNT_DECAY_WINDOWS;
        self.recent_slow = self.recent_slow * (REQUEST_COUNT_DECAY_WINDOWS - 1)
            / REQUEST_COUNT_DECAY_WINDOWS
            + slow * REQUEST_COUNT_DECAY_WINDOWS;
        self.last_window_slow = count < slow * TOLERATE_SLOW_ONE_IN;
        if paused && count > 0 {
            self.while_paused.merge_histogram(&self.window);
            if self.while_paused.total >= BASELINE_REQUESTS_MIN {
                self.update_baseline();
            }
        }
        self.window = Histogram::EMPTY;
        count > 0
    }

    fn update_baseline(&mut self) {
        let paused = std::mem::replace(&mut self.while_paused, Histogram::EMPTY);
        self.percentiles.push_back(paused.p99_us());
        if self.percentiles.len() > BASELINE_SAMPLES {
            self.percentiles.pop_front();
        }
        let mut sorted: Vec<u64> = self.percentiles.iter().copied().collect();
        sorted.sort_unstable();
        let Some(&now) = sorted.get(BASELINE_NTH_LOWEST_SAMPLE - 1) else {
            return;
        };
        let before = self.baseline_us.unwrap_or(now);
        self.baseline_us = Some(now.min(before + before.div_ceil(BASELINE_RISE_DIVISOR)));
    }

    /// True if too many recent requests were slow.
    pub(super) const fn has_too_many_slow_requests(&self) -> bool {
        self.recent_slow
            > self.recent_total / TOLERATE_SLOW_ONE_IN
                + OUTLIERS_TOLERATED * REQUEST_COUNT_DECAY_WINDOWS
    }

    /// True if too many requests were slow, both recently and in the last measurement window.
    pub(super) const fn is_slow_recently_and_now(&self) -> bool {
        self.has_too_many_slow_requests() && self.last_window_slow
    }

    /// Returns the latency above which a request counts as slow, in microseconds.
    fn slow_threshold_us(&self, network_us: u64) -> u64 {
        let unknown = SLOW_THRESHOLD_INITIAL_US.saturating_add(network_us);
        // The baseline latency may stem from requests to nearby nodes only, so allow at least the
        // network time to the farthest node.
        self.baseline_us.map_or(unknown, |baseline| {
            SLOW_THRESHOLD_MIN_US.max(baseline.max(network_us).saturating_mul(3) / 2)
        })
    }
}

/// Returns the histogram bucket of a latency.
fn histogram_bucket(us: u64) -> usize {
    let Some(octave) = (us / FIRST_BUCKET_START_US).checked_ilog2() else {
        return 0;
    };
    let part = (us >> octave) / (FIRST_BUCKET_START_US / BUCKETS_PER_OCTAVE as u64)
        - BUCKETS_PER_OCTAVE as u64;
    let bucket = BUCKETS_PER_OCTAVE as u64 * u64::from(octave) + part + 1;
    usize::try_from(bucket)
        .map_or(HISTOGRAM_BUCKETS - 1, |bucket| bucket.min(HISTOGRAM_BUCKETS - 1))
}

/// Returns the lowest latency in a histogram bucket, in microseconds.
fn bucket_start_us(bucket: usize) -> u64 {
    let Some(before) = bucket.checked_sub(1) else {
        return 0;
    };
    let octave = before / BUCKETS_PER_OCTAVE;
    let part = before % BUCKETS_PER_OCTAVE;
    (FIRST_BUCKET_START_US / BUCKETS_PER_OCTAVE as u64 * (BUCKETS_PER_OCTAVE + part) as u64)
        << octave
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Simulates `windows` measurement windows of 100 requests each; `slow` of them take 50 ms, others 4 ms.
    fn run_windows(latency: &mut RequestLatencyTracker, windows: u32, slow: u32, paused: bool) {
        for _ in 0..windows {
            for request in 0..100 {
                latency.observe(if request < slow { ms(50) } else { ms(4) });
            }
            assert!(latency.end_measurement_window(paused, Duration::ZERO));
        }
    }

    #[test]
    fn histogram_bucket_bounds_contain_latency() {
        for us in (0..5_000).chain([9_999, 100_000, 1_000_000, 10_000_000]) {
            let at = histogram_bucket(us);
            assert!(bucket_start_us(at) <= us && us < bucket_start_us(at + 1), "{us} in {at}");
        }
        assert_eq!(histogram_bucket(u64::MAX), HISTOGRAM_BUCKETS - 1);
    }

    #[test]
    fn slow_threshold_is_150_percent_of_baseline() {
        let mut latency = RequestLatencyTracker::new();
        assert_eq!(latency.slow_threshold_us(0), SLOW_THRESHOLD_INITIAL_US);
        run_windows(&mut latency, 10, 0, true);
        let limit = latency.slow_threshold_us(0);
        assert!((5_300..6_700).contains(&limit), "{limit}");
        // Latencies observed while background jobs work never change the baseline latency.
        run_windows(&mut latency, 1_000, 50, false);
        assert_eq!(latency.slow_threshold_us(0), limit);
    }

    #[test]
    fn overload_needs_more_than_one_percent_slow_requests() {
        let mut latency = RequestLatencyTracker::new();
        run_windows(&mut latency, 100, 0, true);
        for _ in 0..20 {
            run_windows(&mut latency, 1, 1, false);
            run_windows(&mut latency, 1, 0, false);
        }
        assert!(!latency.has_too_many_slow_requests());
        run_windows(&mut latency, 100, 2, false);
        assert!(latency.has_too_many_slow_requests());
        run_windows(&mut latency, 100, 0, false);
        assert!(!latency.has_too_many_slow_requests());
    }

    #[test]
    fn two_slow_outliers_are_not_overload() {
        let mut latency = RequestLatencyTracker::new();
        latency.observe(ms(100));
        latency.observe(ms(100));
        latency.end_measurement_window(false, Duration::ZERO);
        assert!(!latency.has_too_many_slow_requests());
    }

    #[test]
    fn baseline_latency_rises_gradually() {
        let mut latency = RequestLatencyTracker::new();
        run_windows(&mut latency, 1_000, 0, true);
        let before = latency.slow_threshold_us(0);
        run_windows(&mut latency, 2, 100, true);
        assert_eq!(latency.slow_threshold_us(0), before);
        run_windows(&mut latency, 10, 100, true);
        assert!(latency.has_too_many_slow_requests() && latency.slow_threshold_us(0) < 2 * before);
        run_windows(&mut latency, 300, 100, true);
        assert!(!latency.has_too_many_slow_requests());
        run_windows(&mut latency, 8, 0, true);
        assert_eq!(latency.slow_threshold_us(0), before);
    }
}
