//! The health of this process itself (Lifeguard: Dadgar, Phillips, Currey 2018, section 4.1).
//!
//! Missing acks may mean that this process is the faulty one. Each sign of a local problem raises a score,
//! and each successful probe lowers it. All timeouts grow with the score, so a slow, starved or isolated
//! process raises fewer false suspicions.

use std::time::Duration;

/// A score of how slow this process itself seems to be, from zero (healthy) to `max`. Timeouts grow with it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalHealth {
    score: u32,
    max: u32,
}

impl LocalHealth {
    pub(crate) const fn new(max: u32) -> Self {
        Self { score: 0, max }
    }

    pub(crate) const fn score(self) -> u32 {
        self.score
    }

    /// Worsens the health score by `penalty`, the number of indications that this process itself is slow.
    pub(crate) fn worsen_score(&mut self, penalty: u32) {
        self.score = self.score.saturating_add(penalty).min(self.max);
    }

    /// Lowers the health score after a sign that this process is healthy.
    pub(crate) fn improve_score(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Stretches a timeout according to the health score: the worse the health, the longer.
    pub(crate) fn scale_timeout(self, time: Duration) -> Duration {
        time * (self.score + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_scales_with_health_score_up_to_maximum() {
        let mut health = LocalHealth::new(4);
        let second = Duration::from_secs(1);
        health.worsen_score(3);
        assert_eq!(health.scale_timeout(second), second * 4);
        health.worsen_score(3);
        assert_eq!(health.scale_timeout(second), second * 5);
        for _ in 0..9 {
            health.improve_score();
        }
        assert_eq!(health.scale_timeout(second), second);
    }

    #[test]
    fn zero_maximum_score_disables_timeout_scaling() {
        let mut health = LocalHealth::new(0);
        health.worsen_score(u32::MAX);
        assert_eq!(health.scale_timeout(Duration::from_secs(1)), Duration::from_secs(1));
    }
}
