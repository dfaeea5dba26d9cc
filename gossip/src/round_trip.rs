//! Estimates the network round-trip time to a member, excluding queueing delays.
//!
//! A ping needs no disk access, but a busy process or a new connection can delay it. The estimate is
//! therefore the minimum of the last few samples.

use std::time::Duration;

use crate::time::Instant;

/// How many round-trip times are kept per member. The estimate is the shortest of them.
const RTT_SAMPLES_PER_MEMBER: usize = 4;

/// The recent round-trip times of pings to one member.
#[derive(Debug)]
pub(crate) struct RttEstimator {
    /// The sequence number and send time of the last ping, until its ack arrives.
    pending_ping: Option<(u64, Instant)>,
    /// The last round-trip times, newest first.
    samples: [Option<Duration>; RTT_SAMPLES_PER_MEMBER],
}

impl RttEstimator {
    pub(crate) const WITHOUT_SAMPLES: Self =
        Self { pending_ping: None, samples: [None; RTT_SAMPLES_PER_MEMBER] };

    pub(crate) const fn on_ping_sent(&mut self, now: Instant, sequence: u64) {
        self.pending_ping = Some((sequence, now));
    }

    pub(crate) fn on_ack(&mut self, now: Instant, sequence: u64) {
        if let Some((_, sent)) = self.pending_ping.take_if(|(pending, _)| *pending == sequence) {
            self.samples.rotate_right(1);
            self.samples[0] = Some(now.since(sent));
        }
    }

    /// Returns the shortest recent round-trip time, or zero until the first ack arrives.
    pub(crate) fn min_recent_rtt(&self) -> Duration {
        let samples = self.samples.into_iter().flatten();
        samples.min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_estimate_is_minimum_of_recent_samples() {
        let mut rtt = RttEstimator::WITHOUT_SAMPLES;
        let mut after = |sequence: u64, ms: u64| {
            rtt.on_ping_sent(Instant::START, sequence);
            rtt.on_ack(Instant::START, sequence + 1);
            rtt.on_ack(Instant::START + Duration::from_millis(ms), sequence);
            rtt.min_recent_rtt().as_millis()
        };
        assert_eq!([after(1, 120), after(2, 40)], [120, 40]);
        assert_eq!([3, 4, 5, 6].map(|n| after(n, 90)), [40, 40, 40, 90]);
    }
}
