//! The cluster's time, estimated from the last answer that contained it.
//!
//! A write carries the time at which it was first sent. If a node receives a write seconds later,
//! it may have been sent elsewhere and superseded since, so the node treats it as a retry. The
//! client's own clock may be wrong, and is not used for this.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// An estimate of the cluster's time that is older than this may have drifted, and is not used.
const FORGOTTEN_AFTER: Duration = Duration::from_mins(10);

#[derive(Debug, Default)]
pub(crate) struct ClusterClock(Mutex<Option<(u64, Instant)>>);

impl ClusterClock {
    /// Records the cluster's time from a node's answer, in Unix milliseconds; zero means "unknown".
    pub(crate) fn heard(&self, time_ms: u64, now: Instant) {
        if time_ms != 0 {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((time_ms, now));
        }
    }

    /// The cluster's estimated time in Unix milliseconds; zero if no node has reported it recently.
    pub(crate) fn time_ms(&self, now: Instant) -> u64 {
        let heard = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((time_ms, at)) = heard else {
            return 0;
        };
        let since = now.saturating_duration_since(at);
        if since > FORGOTTEN_AFTER {
            return 0;
        }
        time_ms + u64::try_from(since.as_millis()).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_goes_on_and_is_forgotten_in_the_end() {
        let (clock, start) = (ClusterClock::default(), Instant::now());
        assert_eq!(clock.time_ms(start), 0, "nobody has told it");
        clock.heard(1_000, start);
        clock.heard(0, start + Duration::from_secs(1));
        assert_eq!(clock.time_ms(start + Duration::from_secs(2)), 3_000);
        assert_eq!(clock.time_ms(start + Duration::from_mins(11)), 0);
    }
}
