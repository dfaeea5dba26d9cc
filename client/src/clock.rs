//! The cluster's time: what nodes have reported, advanced by a stopwatch (after Cristian, 1989).
//!
//! It dates each write. If a node receives a write seconds after its date, the write may have been sent
//! elsewhere and superseded since, so the node treats it as a retry. The client's wall clock may be wrong,
//! and only tells when to ask again.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use tokio::time::Instant;

/// An estimate that no prompt answer has confirmed for this long may have drifted.
const FRESH_FOR: Duration = Duration::from_mins(1);
/// How long the client believes that the cluster does not know its time.
const UNKNOWN_FOR: Duration = Duration::from_secs(1);
/// An answer that takes longer gives only a lower bound of the time.
const PROMPT: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct ClusterClock(Mutex<Option<Estimate>>);

#[derive(Clone, Copy, Debug)]
struct Estimate {
    /// The cluster's time at `at`, since 1970; `None` if the node did not know it.
    time: Option<Duration>,
    at: Instant,
    /// The wall clock at `at`. It runs on while the host is suspended, and the stopwatch does not.
    wall: SystemTime,
    fresh_until: Instant,
}

impl Estimate {
    fn time(&self, now: Instant) -> Option<Duration> {
        Some(self.time? + now.saturating_duration_since(self.at))
    }

    fn is_fresh(&self, now: Instant, wall: SystemTime) -> bool {
        let was_suspended = self.wall + now.saturating_duration_since(self.at) + PROMPT < wall;
        now <= self.fresh_until && !was_suspended
    }
}

impl ClusterClock {
    /// Records the time in the answer to a request that was `sent` then, in Unix milliseconds. Zero means
    /// that the node does not know it.
    pub(crate) fn observe(&self, time_ms: u64, sent: Instant, now: Instant) {
        let wall = wall_clock();
        let took = now.saturating_duration_since(sent);
        let mut estimate = self.estimate();
        let known = estimate.filter(|known| known.is_fresh(now, wall));
        let expected = known.and_then(|known| known.time(now));
        if time_ms == 0 && expected.is_some() {
            return;
        }
        // The node has read its clock at some moment of the request. So a slow answer sets nothing back.
        let least = Duration::from_millis(time_ms);
        let time = expected.map_or(least, |time| time.clamp(least, least + took));
        let fresh_until = match time_ms {
            0 => now + UNKNOWN_FOR,
            _ if took <= PROMPT => now + FRESH_FOR,
            _ => known.map_or(now, |known| known.fresh_until),
        };
        *estimate = Some(Estimate {
            time: (time_ms != 0).then_some(time),
            at: now,
            wall,
            fresh_until,
        });
    }

    /// True if the estimate can date a write that has `begun` then. Otherwise the client asks a node first.
    pub(crate) fn is_fresh(&self, begun: Instant) -> bool {
        self.estimate()
            .is_some_and(|known| begun <= known.at || known.is_fresh(Instant::now(), wall_clock()))
    }

    /// Drops the estimate, because a node has found it wrong or none could confirm it.
    pub(crate) fn forget(&self) {
        *self.estimate() = None;
    }

    /// The cluster's estimated time in Unix milliseconds; zero if no node has reported it.
    pub(crate) fn time_ms(&self, now: Instant) -> u64 {
        let time = self.estimate().and_then(|known| known.time(now));
        time.map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(0))
    }

    fn estimate(&self) -> MutexGuard<'_, Option<Estimate>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "only the wall clock shows a suspend"
)]
fn wall_clock() -> SystemTime {
    SystemTime::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_goes_on_and_only_a_prompt_answer_sets_it_back() {
        let clock = ClusterClock::default();
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(clock.time_ms(start), 0, "nobody has told it");
        clock.observe(1_000, start, start);
        clock.observe(0, after(10), after(10));
        clock.observe(11_000, after(10), after(20));
        assert_eq!(clock.time_ms(after(30)), 31_000);
        clock.observe(7_000, after(30), after(30));
        assert_eq!(clock.time_ms(after(31)), 8_000);
    }

    #[test]
    fn the_time_is_asked_for_again_after_a_minute_or_a_suspend() {
        let clock = ClusterClock::default();
        let start = Instant::now();
        clock.observe(1_000, start, start);
        let known = clock.estimate().unwrap();
        assert!(known.is_fresh(start + FRESH_FOR, known.wall + FRESH_FOR));
        assert!(!known.is_fresh(start + FRESH_FOR * 2, known.wall));
        assert!(!known.is_fresh(start, known.wall + FRESH_FOR));
    }
}
