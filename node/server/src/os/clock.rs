//! The only clock of the server. The node gets its time from here.

use std::time::{Duration, Instant as StdInstant, SystemTime, UNIX_EPOCH};

use quorate_gossip::Instant;
use quorate_runtime::effect::node_io::ClockReading;

/// Ticks are delayed by this much, so that a slow wall clock does not trigger twice for one period.
const TICK_BOUNDARY_OFFSET_MS: u64 = 20;
/// The two clocks of one reading are read at most this far apart.
const READING_SPAN_MAX: Duration = Duration::from_millis(10);

/// Returns the time from `now_ms` until just after the next multiple of `period`, which is at least 1 ms.
pub(crate) fn time_until_next_tick(now_ms: u64, period: Duration) -> Duration {
    let period_ms = u64::try_from(period.as_millis()).expect("the period is short");
    Duration::from_millis(period_ms - now_ms % period_ms + TICK_BOUNDARY_OFFSET_MS)
}

/// Sleeps for `time`, give or take 0.3 s, in order to share a wake-up with the periodic tasks.
pub(crate) async fn sleep_rounded_to_tick(time: Duration) {
    tokio::time::sleep(round_to_tick(wall_ms(), time)).await;
}

fn round_to_tick(now_ms: u64, time: Duration) -> Duration {
    const PERIOD: Duration = Duration::from_millis(500);
    let least = time.saturating_sub(PERIOD / 2);
    let least_ms = u64::try_from(least.as_millis()).expect("the time is short");
    least + time_until_next_tick(now_ms.saturating_add(least_ms), PERIOD)
}

fn wall_ms() -> u64 {
    let wall = SystemTime::now().duration_since(UNIX_EPOCH);
    wall.map_or(0, |wall| u64::try_from(wall.as_millis()).unwrap_or(u64::MAX))
}

/// Reads both clocks, and again if the thread stalled in between, which would look like a step of the wall
/// clock.
fn read_together(mut mono: impl FnMut() -> Instant, wall_ms: impl Fn() -> u64) -> ClockReading {
    loop {
        let before = mono();
        let reading = ClockReading { wall_ms: wall_ms(), mono: mono() };
        if reading.mono.since(before) <= READING_SPAN_MAX {
            return reading;
        }
    }
}

/// A clock that counts from the start of the node.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: StdInstant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { start: StdInstant::now() }
    }

    /// The monotonic time and the wall-clock time.
    pub fn now(self) -> ClockReading {
        read_together(|| self.monotonic_now(), wall_ms)
    }

    /// The monotonic time.
    pub fn monotonic_now(self) -> Instant {
        let nanos = self.start.elapsed().as_nanos();
        Instant::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Sleeps until the wall clock passes a multiple of `period`. Periodic tasks use this to share their
    /// wake-ups, which cost an idle node more than the tasks' work.
    pub(crate) async fn sleep_until_next_tick(self, period: Duration) {
        tokio::time::sleep(time_until_next_tick(self.now().wall_ms, period)).await;
    }

    /// Converts an instant of the node's clock to a tokio instant, for timers.
    pub(crate) fn to_tokio_instant(self, instant: Instant) -> tokio::time::Instant {
        (self.start + instant.since(Instant::START)).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_between_clocks_does_not_distort_reading() {
        for stalled_read in 0..3 {
            let reads = std::cell::Cell::new(0);
            let time_ms = || if reads.replace(reads.get() + 1) > stalled_read { 300 } else { 0 };
            let now = read_together(|| Instant::from_nanos(time_ms() * 1_000_000), time_ms);
            assert_eq!(now.mono.as_nanos(), now.wall_ms * 1_000_000);
        }
    }

    #[test]
    fn rounded_sleep_ends_at_nearby_tick() {
        for now_ms in 0..1_000 {
            let time = round_to_tick(now_ms, Duration::from_secs(3));
            let time_ms = u64::try_from(time.as_millis()).unwrap();
            assert!(time_ms.abs_diff(3_000) < 300);
            assert_eq!((now_ms + time_ms) % 500, TICK_BOUNDARY_OFFSET_MS);
        }
    }
}
