//! Decides from a series of repair reports when all earlier writes are on all their replicas.
//!
//! Under load, the Merkle roots of all replica pairs are never equal at the same moment. Nor need there be a
//! moment without hints. The algorithm therefore waits for the delivery of the hints that predate the first
//! report, and then runs *rounds*. A round ends when every pair is equal, or has agreed in a comparison that
//! began during the round. Each replica then has its peers' earlier writes.

use std::time::Duration;

use crate::maintenance::{PairStatus, RepairReport};

/// A replica syncs with only some replicas in another site, so its writes need two rounds to reach all.
const REPAIR_ROUNDS_NEEDED: u8 = 2;

#[derive(Clone, Copy, Debug)]
struct RepairRound {
    number: u8,
    began: Duration,
    epoch: u64,
}

/// Tracks whether all writes acknowledged before the first repair report have reached all their replicas.
#[derive(Debug, Default)]
pub struct ConvergenceTracker {
    /// When the first report was requested.
    began: Option<Duration>,
    round: Option<RepairRound>,
    needs_repair: bool,
    last_digest: u64,
}

impl ConvergenceTracker {
    /// True if the next request should start a repair, to avoid waiting for periodic anti-entropy.
    #[must_use]
    pub const fn should_start_repair(&self) -> bool {
        self.needs_repair
    }

    /// Processes the next report, and returns true once the replicas have converged. `sent` and `received`
    /// are the monotonic times of the request and its response. Pause before the next request.
    pub fn has_converged(
        &mut self,
        report: &RepairReport,
        sent: Duration,
        received: Duration,
    ) -> bool {
        self.needs_repair = false;
        let is_written_to =
            std::mem::replace(&mut self.last_digest, report.digest) != report.digest;
        let waited = sent.saturating_sub(*self.began.get_or_insert(sent));
        let has_only_later_hints =
            report.hint_lag_ms.is_some_and(|lag| Duration::from_millis(lag) < waited);
        if report.converged || !(report.settled || has_only_later_hints) {
            return report.converged;
        }
        let mut number = 1;
        // Restart the rounds if the epoch has changed, because a new ring has different replica pairs.
        if let Some(round) = self.round.filter(|round| round.epoch == report.epoch) {
            let age = sent.saturating_sub(round.began);
            let is_recent = |ms_ago| Duration::from_millis(ms_ago) < age;
            let has_agreed =
                |pair: &PairStatus| pair.equal || pair.agreed_ms_ago.is_some_and(is_recent);
            if !report.pairs.iter().all(has_agreed) {
                return false;
            }
            if round.number == REPAIR_ROUNDS_NEEDED {
                // Merkle roots that still differ are acceptable only if new writes are arriving.
                return is_written_to;
            }
            number += round.number;
        }
        self.round = Some(RepairRound { number, began: received, epoch: report.epoch });
        self.needs_repair = true;
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which convergence is detected, given one report per second. Unless `change`
    /// modifies it, each report has one replica pair that differs now but agreed 500 ms ago.
    fn converges_at(change: impl Fn(u64, &mut RepairReport)) -> Option<u64> {
        let mut wait = ConvergenceTracker::default();
        (0..20).find(|second| {
            let pair = PairStatus { agreed_ms_ago: Some(500), ..PairStatus::default() };
            let mut report = RepairReport {
                settled: true,
                digest: *second,
                pairs: vec![pair],
                ..RepairReport::default()
            };
            change(*second, &mut report);
            let now = Duration::from_secs(*second);
            wait.has_converged(&report, now, now)
        })
    }

    #[test]
    fn convergence_wait_ends_on_equal_merkle_roots_or_after_two_repair_rounds() {
        assert_eq!(converges_at(|_, report| report.converged = true), Some(0));
        assert_eq!(converges_at(|_, _| {}), Some(2));
        assert_eq!(converges_at(|second, report| report.settled = second >= 5), Some(7));
        assert_eq!(converges_at(|second, report| report.epoch = second.min(5)), Some(7));
    }

    #[test]
    fn convergence_waits_only_for_hints_that_predate_it() {
        let with_lag = |lag: fn(u64) -> Option<u64>| {
            converges_at(|second, report| {
                (report.settled, report.hint_lag_ms) = (false, lag(second));
            })
        };
        assert_eq!(with_lag(|_| Some(2_500)), Some(5));
        assert_eq!(with_lag(|second| Some(second * 1_000 + 1)), None);
        assert_eq!(with_lag(|_| None), None);
    }

    #[test]
    fn not_converged_while_comparison_is_old_or_digests_differ() {
        assert_eq!(
            converges_at(|second, report| report.pairs[0].agreed_ms_ago = Some(second * 1_000)),
            None
        );
        assert_eq!(converges_at(|_, report| report.digest = 1), None);
    }
}
