//! Spreads out work that must not take more than a share of the node's time.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// A token bucket whose tokens are time: each unit of work delays the following one, except within a burst.
#[derive(Debug)]
pub(crate) struct Pacer {
    /// When the delays so far will have passed.
    rested_at: Instant,
    burst: Duration,
}

impl Pacer {
    /// After an idle period, work proceeds without waiting until its delays add up to `burst`.
    pub(crate) fn new(burst: Duration) -> Self {
        Self { rested_at: Instant::now(), burst }
    }

    /// Waits until more work may begin. Cancel-safe.
    pub(crate) async fn wait(&self) {
        if !self.time_to_wait(Instant::now()).is_zero() {
            sleep_until(self.rested_at - self.burst).await;
        }
    }

    /// Accounts for work that was done at `now`.
    pub(crate) fn add_delay(&mut self, now: Instant, delay: Duration) {
        self.rested_at = self.rested_at.max(now) + delay;
    }

    fn time_to_wait(&self, now: Instant) -> Duration {
        self.rested_at.saturating_duration_since(now + self.burst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_earns_no_more_than_one_burst() {
        let second = Duration::from_secs(1);
        let mut pacer = Pacer::new(2 * second);
        let now = Instant::now() + 1_000 * second;
        let waits = [(); 4].map(|()| {
            pacer.add_delay(now, second);
            pacer.time_to_wait(now).as_secs()
        });
        assert_eq!(waits, [0, 0, 1, 2]);
        assert!(pacer.time_to_wait(now + 2 * second).is_zero());
    }
}
