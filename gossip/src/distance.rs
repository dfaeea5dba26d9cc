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
pub(crate) struct Distance {
    /// The number of the last ping and when it was sent, until the member answers it.
    ping: Option<(u64, Instant)>,
    /// The last round-trip times, newest first.
    samples: [Option<Duration>; SAMPLES],
}

impl Distance {
    pub(crate) const UNKNOWN: Self = Self {
        ping: None,
        samples: [None; SAMPLES],
    };

    pub(crate) const fn pinged(&mut self, now: Instant, number: u64) {
        self.ping = Some((number, now));
    }

    pub(crate) fn acked(&mut self, now: Instant, number: u64) {
        if let Some((_, sent)) = self.ping.take_if(|(asked, _)| *asked == number) {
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
    fn a_few_late_answers_are_no_distance() {
        let mut distance = Distance::UNKNOWN;
        let mut after = |number: u64, ms: u64| {
            distance.pinged(Instant::START, number);
            distance.acked(Instant::START, number + 1);
            distance.acked(Instant::START + Duration::from_millis(ms), number);
            distance.round_trip().as_millis()
        };
        assert_eq!([after(1, 120), after(2, 40)], [120, 40]);
        assert_eq!([3, 4, 5, 6].map(|n| after(n, 90)), [40, 40, 40, 90]);
    }
}
