//! Decides from a series of repair reports when all earlier writes are on all their replicas.
//!
//! Under load, the Merkle roots of all pairs are never equal at the same moment. So the wait first lets the
//! hints be delivered, and then goes through *rounds*. A round ends when each pair is equal, or has agreed in
//! a comparison that began during the round. Each replica then has what its partners had before the round.

use std::time::Duration;

use crate::maintenance::{PairStatus, RepairReport};

/// A replica has only some partners in another site. They pass its writes on in the second round.
const ROUNDS: u8 = 2;

#[derive(Clone, Copy, Debug)]
struct RepairRound {
    number: u8,
    began: Duration,
    epoch: u64,
}

/// One wait for the writes that were acknowledged before its first request.
#[derive(Debug, Default)]
pub struct ConvergenceWait {
    round: Option<RepairRound>,
    needs_repair: bool,
    last_digest: u64,
}

impl ConvergenceWait {
    /// True if the next request should start a repair. Else a round waits for the periodic comparisons.
    #[must_use]
    pub const fn needs_repair(&self) -> bool {
        self.needs_repair
    }

    /// Takes the next report, and returns true if the wait is over. `sent` and `received` are the times of
    /// the request and of its answer, on one monotonic clock. Pause before the next request.
    pub fn has_converged(
        &mut self,
        report: &RepairReport,
        sent: Duration,
        received: Duration,
    ) -> bool {
        self.needs_repair = false;
        let is_written_to =
            std::mem::replace(&mut self.last_digest, report.digest) != report.digest;
        if report.converged || !report.settled {
            return report.converged;
        }
        let mut number = 1;
        // Another ring has other pairs, so the rounds begin again.
        if let Some(round) = self.round.filter(|round| round.epoch == report.epoch) {
            let age = sent.saturating_sub(round.began);
            let is_recent = |ms_ago| Duration::from_millis(ms_ago) < age;
            let has_agreed =
                |pair: &PairStatus| pair.equal || pair.agreed_ms_ago.is_some_and(is_recent);
            if !report.pairs.iter().all(has_agreed) {
                return false;
            }
            if round.number == ROUNDS {
                // Only writes explain roots that still differ.
                return is_written_to;
            }
            number += round.number;
        }
        self.round = Some(RepairRound {
            number,
            began: received,
            epoch: report.epoch,
        });
        self.needs_repair = true;
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which a wait ends. It gets a report each second, in which one pair differs, and
    /// has just agreed, unless `change` says otherwise.
    fn converges_at(change: impl Fn(u64, &mut RepairReport)) -> Option<u64> {
        let mut wait = ConvergenceWait::default();
        (0..20).find(|second| {
            let pair = PairStatus {
                agreed_ms_ago: Some(500),
                ..PairStatus::default()
            };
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
    fn convergence_wait_ends_on_equal_roots_or_after_two_repair_rounds() {
        assert_eq!(converges_at(|_, report| report.converged = true), Some(0));
        assert_eq!(converges_at(|_, _| {}), Some(2));
        assert_eq!(
            converges_at(|second, report| report.settled = second >= 5),
            Some(7)
        );
        assert_eq!(
            converges_at(|second, report| report.epoch = second.min(5)),
            Some(7)
        );
    }

    #[test]
    fn convergence_wait_continues_on_stale_comparison_or_idle_mismatch() {
        assert_eq!(
            converges_at(|second, report| report.pairs[0].agreed_ms_ago = Some(second * 1_000)),
            None
        );
        assert_eq!(converges_at(|_, report| report.digest = 1), None);
    }
}
