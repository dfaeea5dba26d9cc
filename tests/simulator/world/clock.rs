//! The clocks of each node, which may be wrong.
//!
//! The world has one true time in nanoseconds. A node's monotonic clock starts with its process and
//! runs a little fast, except that it stops during a suspend. Its wall clock has an offset that can jump.
//! Neither may affect the data, and the oracles never read them.

use quorate_gossip::Instant;
use quorate_runtime::effect::node_io::ClockReading;

/// Unix milliseconds at the start of every run.
const WALL_START_MS: u64 = 1_700_000_000_000;

/// Returns the true time in Unix milliseconds.
#[must_use]
pub const fn unix_ms(now: u64) -> u64 {
    WALL_START_MS + now / 1_000_000
}

/// The clocks of one machine.
#[derive(Clone, Debug)]
pub struct Clock {
    booted_at: u64,
    /// When the machine was suspended, until it wakes.
    pub(crate) suspended_at: Option<u64>,
    drift_ppm: u64,
    wall_offset_ms: u64,
    /// The lowest offset from the true time that the wall clock has had, in milliseconds.
    pub(crate) offset_min_ms: i64,
}

/// A bias that is added to each clock offset, so that the stored offset is never negative.
const OFFSET_BIAS_MS: u64 = 1 << 32;

impl Clock {
    /// Returns a clock that gains `drift_ppm` millionths and is `wall_offset_ms` ahead of the true
    /// time.
    #[must_use]
    pub fn new(drift_ppm: u64, wall_offset_ms: i64) -> Self {
        let mut clock = Self {
            booted_at: 0,
            suspended_at: None,
            drift_ppm,
            wall_offset_ms: OFFSET_BIAS_MS,
            offset_min_ms: wall_offset_ms,
        };
        clock.set_offset(wall_offset_ms);
        clock
    }

    /// Resets the monotonic clock to zero, when the node's process starts.
    pub fn boot(&mut self, now: u64) {
        self.booted_at = now;
        self.suspended_at = None;
    }

    /// Ends a suspend, and returns its length in nanoseconds. Zero if the machine was not suspended.
    pub(crate) fn wake(&mut self, now: u64) -> u64 {
        let slept = self.suspended_at.take().map_or(0, |at| now - at);
        self.booted_at += slept;
        slept
    }

    /// Sets how far the wall clock is ahead of the true time.
    pub fn set_offset(&mut self, offset_ms: i64) {
        self.offset_min_ms = self.offset_min_ms.min(offset_ms);
        self.wall_offset_ms = OFFSET_BIAS_MS.saturating_add_signed(offset_ms);
    }

    /// Returns the node's clock readings at the simulated time `now`.
    #[must_use]
    pub fn moment(&self, now: u64) -> ClockReading {
        let elapsed = self.suspended_at.unwrap_or(now).saturating_sub(self.booted_at);
        let mono = elapsed + elapsed / 1_000 * self.drift_ppm / 1_000;
        let wall = unix_ms(now) + self.wall_offset_ms;
        ClockReading {
            mono: Instant::from_nanos(mono),
            wall_ms: wall.saturating_sub(OFFSET_BIAS_MS),
        }
    }

    /// Returns the world's time at which the node's monotonic clock reaches `instant`.
    #[must_use]
    pub fn world_time(&self, instant: Instant) -> u64 {
        let mono = instant.as_nanos();
        let elapsed = u128::from(mono) * 1_000_000 / u128::from(1_000_000 + self.drift_ppm);
        let elapsed = u64::try_from(elapsed).unwrap_or(u64::MAX);
        // Add two microseconds, so that rounding never makes a timer fire early.
        self.booted_at.saturating_add(elapsed).saturating_add(2_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drifting_clock_never_fires_timers_early() {
        for drift in [0, 1, 200, 5_000] {
            let mut clock = Clock::new(drift, -5_000);
            clock.boot(77_000_000_000);
            for mono in [0, 999, 1_000_000, 123_456_789_012] {
                let at = clock.world_time(Instant::from_nanos(mono));
                assert!(clock.moment(at).mono.as_nanos() >= mono);
            }
        }
    }

    #[test]
    fn wall_clock_applies_positive_and_negative_offsets() {
        assert_eq!(Clock::new(0, -10).moment(0).wall_ms, WALL_START_MS - 10);
        assert_eq!(Clock::new(0, 10).moment(0).wall_ms, WALL_START_MS + 10);
    }
}
