//! Estimates the cluster's time from node responses and the local monotonic clock (Cristian, 1989).
//!
//! The estimate timestamps each write. A node treats a write that arrives seconds after its timestamp as a
//! retry, because it may have been applied elsewhere and overwritten since. The client's wall clock may be
//! wrong, so it is used only to decide when to refresh the estimate.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use tokio::time::Instant;

/// The estimate expires, because of clock drift, if no fast response has confirmed it for this long.
const ESTIMATE_TTL: Duration = Duration::from_mins(1);
/// How long to cache a response in which the node did not know the cluster's time.
const UNKNOWN_TIME_CACHE_TTL: Duration = Duration::from_secs(1);
/// A response that takes longer than this gives only a lower bound on the cluster's time.
const PRECISE_ESTIMATE_RTT_MAX: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct ClusterClock(Mutex<Option<TimeEstimate>>);

#[derive(Clone, Copy, Debug)]
struct TimeEstimate {
    /// The cluster's time at `observed_at`, since 1970; `None` if the node did not know it.
    time: Option<Duration>,
    observed_at: Instant,
    /// The wall clock at `observed_at`, to detect a host suspend, during which the monotonic clock stops.
    wall: SystemTime,
    fresh_until: Instant,
}

impl TimeEstimate {
    fn cluster_time_at(&self, now: Instant) -> Option<Duration> {
        Some(self.time? + now.saturating_duration_since(self.observed_at))
    }

    fn is_fresh(&self, now: Instant, wall: SystemTime) -> bool {
        let was_suspended =
            self.wall + now.saturating_duration_since(self.observed_at) + PRECISE_ESTIMATE_RTT_MAX
                < wall;
        now <= self.fresh_until && !was_suspended
    }
}

impl ClusterClock {
    /// Updates the estimate from the response to a request that started at `sent`. `time_ms` is the reported
    /// time in Unix milliseconds, or zero if the node does not know the time.
    pub(crate) fn record_node_time(&self, time_ms: u64, sent: Instant, now: Instant) {
        let wall = wall_clock();
        let took = now.saturating_duration_since(sent);
        let mut estimate = self.lock_estimate();
        let current = estimate.filter(|current| current.is_fresh(now, wall));
        let expected = current.and_then(|current| current.cluster_time_at(now));
        if time_ms == 0 && expected.is_some() {
            return;
        }
        // The node read its clock during the request, so the time is now at most `took` after `reported`.
        let reported = Duration::from_millis(time_ms);
        let time = expected.map_or(reported, |time| time.clamp(reported, reported + took));
        let fresh_until = match time_ms {
            0 => now + UNKNOWN_TIME_CACHE_TTL,
            _ if took <= PRECISE_ESTIMATE_RTT_MAX => now + ESTIMATE_TTL,
            _ => current.map_or(now, |current| current.fresh_until),
        };
        *estimate = Some(TimeEstimate {
            time: (time_ms != 0).then_some(time),
            observed_at: now,
            wall,
            fresh_until,
        });
    }

    /// True if the estimate is recent enough to timestamp a write that started at `begun`.
    pub(crate) fn is_fresh(&self, begun: Instant) -> bool {
        self.lock_estimate().is_some_and(|current| {
            begun <= current.observed_at || current.is_fresh(Instant::now(), wall_clock())
        })
    }

    /// Drops the estimate, because a node has found it wrong or none could confirm it.
    pub(crate) fn invalidate(&self) {
        *self.lock_estimate() = None;
    }

    /// The cluster's estimated time in Unix milliseconds; zero if no node has reported it.
    pub(crate) fn time_ms(&self, now: Instant) -> u64 {
        let time = self.lock_estimate().and_then(|current| current.cluster_time_at(now));
        time.map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(0))
    }

    fn lock_estimate(&self) -> MutexGuard<'_, Option<TimeEstimate>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[expect(clippy::disallowed_methods, reason = "only the wall clock shows a suspend")]
pub(crate) fn wall_clock() -> SystemTime {
    SystemTime::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_clock_moves_backwards_only_after_fast_response() {
        let clock = ClusterClock::default();
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(clock.time_ms(start), 0, "no time was reported yet");
        clock.record_node_time(1_000, start, start);
        clock.record_node_time(0, after(10), after(10));
        clock.record_node_time(11_000, after(10), after(20));
        assert_eq!(clock.time_ms(after(30)), 31_000);
        clock.record_node_time(7_000, after(30), after(30));
        assert_eq!(clock.time_ms(after(31)), 8_000);
    }

    #[test]
    fn time_estimate_expires_after_one_minute_or_host_suspend() {
        let clock = ClusterClock::default();
        let start = Instant::now();
        clock.record_node_time(1_000, start, start);
        let current = clock.lock_estimate().unwrap();
        assert!(current.is_fresh(start + ESTIMATE_TTL, current.wall + ESTIMATE_TTL));
        assert!(!current.is_fresh(start + ESTIMATE_TTL * 2, current.wall));
        assert!(!current.is_fresh(start, current.wall + ESTIMATE_TTL));
    }
}
