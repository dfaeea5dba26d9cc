//! A retry timer with exponential backoff.

use std::time::Duration;

use quorate_gossip::Instant;

/// Schedules the retries of a message that got no response, or of a failed attempt.
///
/// The caller [`start`](Self::start)s the timer with the first attempt, and calls
/// [`back_off`](Self::back_off) with each retry. A caller that adds jitter computes the
/// instant from [`double_pause`](Self::double_pause), and sets it with [`set_due`](Self::set_due).
#[derive(Clone, Copy, Debug)]
pub struct ResendTimer {
    first_pause: Duration,
    pause_min: Duration,
    pause_max: Duration,
    pause: Duration,
    due: Instant,
}

impl ResendTimer {
    /// Returns a timer whose first pause is `first`. The timer is due until it is started.
    pub const fn new(first: Duration) -> Self {
        Self {
            first_pause: first,
            pause_min: Duration::ZERO,
            pause_max: Duration::MAX,
            pause: first,
            due: Instant::START,
        }
    }

    /// Returns a timer whose pause does not grow.
    pub const fn fixed_interval(pause: Duration) -> Self {
        Self::new(pause).with_max_pause(pause)
    }

    /// Sets the shortest pause after a retry. The first pause may be shorter.
    #[must_use]
    pub const fn with_min_pause(self, pause_min: Duration) -> Self {
        Self { pause_min, ..self }
    }

    /// Sets the longest pause after a retry. An operation with a deadline needs no ceiling.
    #[must_use]
    pub const fn with_max_pause(self, pause_max: Duration) -> Self {
        Self { pause_max, ..self }
    }

    /// Makes the timer due after the current pause.
    pub fn start(&mut self, now: Instant) {
        self.due = now + self.pause;
    }

    /// Doubles the pause, and makes the timer due after it.
    pub fn back_off(&mut self, now: Instant) {
        self.due = now + self.double_pause();
    }

    /// Doubles the pause and returns it. Does not change when the timer is due.
    pub fn double_pause(&mut self) -> Duration {
        let doubled = self.pause.saturating_mul(2);
        self.pause = doubled.max(self.pause_min).min(self.pause_max);
        self.pause
    }

    /// Goes back to the first pause. Does not change when the timer is due.
    pub const fn reset(&mut self) {
        self.pause = self.first_pause;
    }

    /// Makes the timer due at `due`. Does not change the pause.
    pub const fn set_due(&mut self, due: Instant) {
        self.due = due;
    }

    /// Returns the current pause.
    pub const fn current_pause(&self) -> Duration {
        self.pause
    }

    /// Returns the instant of the next attempt.
    pub const fn due_at(&self) -> Instant {
        self.due
    }

    /// True if the instant of the next attempt has come.
    pub fn is_due(&self, now: Instant) -> bool {
        now >= self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Starts the timer, repeats whenever it is due, and returns the pauses in milliseconds.
    fn pauses(resend: &mut ResendTimer) -> [u128; 5] {
        let mut now = Instant::START;
        resend.start(now);
        [(); 5].map(|()| {
            assert!(!resend.is_due(now) && resend.is_due(resend.due_at()));
            let pause = resend.due_at().since(now);
            now = resend.due_at();
            resend.back_off(now);
            pause.as_millis()
        })
    }

    #[test]
    fn backoff_doubles_between_min_and_max() {
        let mut free = ResendTimer::new(ms(3));
        assert_eq!(pauses(&mut free), [3, 6, 12, 24, 48]);
        let mut bounded = ResendTimer::new(ms(3)).with_min_pause(ms(20)).with_max_pause(ms(50));
        assert_eq!(pauses(&mut bounded), [3, 20, 40, 50, 50]);
    }

    #[test]
    fn backoff_reset_restores_first_pause_and_keeps_due_time() {
        let mut resend = ResendTimer::new(ms(3));
        let first = pauses(&mut resend);
        let due = resend.due_at();
        resend.reset();
        assert_eq!(resend.due_at(), due);
        assert_eq!(pauses(&mut resend), first);
    }

    #[test]
    fn unbounded_backoff_does_not_overflow() {
        let mut resend = ResendTimer::new(ms(1));
        for _ in 0..200 {
            resend.back_off(Instant::START + ms(1));
        }
        assert_eq!(resend.due_at(), Instant::from_nanos(u64::MAX));
    }
}
