//! Measures how far away a member is: the time of a round trip in which nothing had to wait.
//!
//! A ping needs no disk, but it may wait for a busy process or a new connection. So the distance is
//! the shortest of the last few round trips.

use std::time::Duration;

use crate::time::Instant;

/// How many round-trip times are kept per member. The estimate is the shortest of them.
const SAMPLES: usize = 4;

/// The recent round-trip times of pings to one member.
#[derive(Debug)]
pub(crate) struct RttEstimator {
    /// The number of the last ping and when it was sent, until the member answers it.
    pending_ping: Option<(u64, Instant)>,
    /// The last round-trip times, newest first.
    samples: [Option<Duration>; SAMPLES],
}

impl RttEstimator {
    pub(crate) const UNKNOWN: Self = Self {
        pending_ping: None,
        samples: [None; SAMPLES],
    };

    pub(crate) const fn on_ping_sent(&mut self, now: Instant, sequence: u64) {
        self.pending_ping = Some((sequence, now));
    }

    pub(crate) fn on_ack(&mut self, now: Instant, sequence: u64) {
        if let Some((_, sent)) = self
            .pending_ping
            .take_if(|(pending, _)| *pending == sequence)
        {
            self.samples.rotate_right(1);
            self.samples[0] = Some(now.since(sent));
        }
    }

    /// The shortest recent round-trip time; zero until the member has answered a ping.
    pub(crate) fn round_trip(&self) -> Duration {
        let samples = self.samples.into_iter().flatten();
        samples.min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_estimate_is_minimum_of_recent_samples() {
        let mut rtt = RttEstimator::UNKNOWN;
        let mut after = |sequence: u64, ms: u64| {
            rtt.on_ping_sent(Instant::START, sequence);
            rtt.on_ack(Instant::START, sequence + 1);
            rtt.on_ack(Instant::START + Duration::from_millis(ms), sequence);
            rtt.round_trip().as_millis()
        };
        assert_eq!([after(1, 120), after(2, 40)], [120, 40]);
        assert_eq!([3, 4, 5, 6].map(|n| after(n, 90)), [40, 40, 40, 90]);
    }
}
