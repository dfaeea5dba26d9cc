//! Retry policy, exponential backoff and the retry budget. Deterministic for a given seed.
//!
//! Each pause is random, between zero and a limit that doubles (full jitter, which spreads many
//! clients best). Retries also need a budget that only successes refill, so that clients do not
//! overload a cluster that is already failing.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use rand_pcg::{Pcg32, rand_core::Rng};

use quorate_wire::ErrorCode;

const BACKOFF_INITIAL: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Exponential backoff with full jitter.
#[derive(Debug)]
pub(crate) struct Backoff {
    rng: Pcg32,
    ceiling: Duration,
}

impl Backoff {
    pub(crate) fn new(seed: u64) -> Self {
        Self { rng: Pcg32::new(seed, 0), ceiling: BACKOFF_INITIAL }
    }

    /// The next pause: random, up to a limit that doubles each time.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let ceiling = self.ceiling;
        self.ceiling = (ceiling * 2).min(BACKOFF_MAX);
        ceiling * (self.rng.next_u32() >> 16) / (1 << 16)
    }
}

/// What to do after an error from a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Do not retry: a retry would fail in the same way.
    Never,
    /// Retry on a few other nodes, since one of them may succeed.
    FewNodes,
    /// Retry until the deadline.
    UntilDeadline,
}

impl RetryDecision {
    pub(crate) const fn for_error_code(code: ErrorCode) -> Self {
        if matches!(code, ErrorCode::Unavailable | ErrorCode::Internal) {
            Self::FewNodes
        } else if matches!(
            code,
            ErrorCode::Overloaded | ErrorCode::UnknownOutcome | ErrorCode::Stale
        ) {
            Self::UntilDeadline
        } else {
            Self::Never
        }
    }
}

/// The size of the retry budget, in retries. It suffices if a node dies with a thousand requests in flight.
const RETRY_BUDGET_CAPACITY: u64 = 1024;
/// The cost of a retry, in units of the retry budget. A success earns one unit.
const SUCCESSES_PER_RETRY: u64 = 5;

/// The size of the hedge budget. It suffices if a node stalls with the default number of requests in flight.
const HEDGE_BUDGET_CAPACITY: u64 = 256;
/// Hedges add at most one request in this many.
const SUCCESSES_PER_HEDGE: u64 = 20;

pub(crate) type RetryBudget = TokenBucket<RETRY_BUDGET_CAPACITY, SUCCESSES_PER_RETRY>;
pub(crate) type HedgeBudget = TokenBucket<HEDGE_BUDGET_CAPACITY, SUCCESSES_PER_HEDGE>;

/// Allows `CAPACITY` extra attempts at once, and then one for every `COST` successful requests.
#[derive(Debug)]
pub(crate) struct TokenBucket<const CAPACITY: u64, const COST: u64>(AtomicU64);

impl<const CAPACITY: u64, const COST: u64> TokenBucket<CAPACITY, COST> {
    pub(crate) const fn new() -> Self {
        Self(AtomicU64::new(CAPACITY * COST))
    }

    /// Adds a fraction of an attempt to the budget, after a successful request.
    pub(crate) fn refill_after_success(&self) {
        // Check and add are not atomic, so concurrent calls may slightly overfill the budget. That is
        // harmless.
        if self.0.load(Ordering::Relaxed) < CAPACITY * COST {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Spends one attempt; returns false if the budget is empty.
    pub(crate) fn try_spend(&self) -> bool {
        let spend = |left: u64| left.checked_sub(COST);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_stays_below_doubling_ceiling() {
        let mut backoff = Backoff::new(1);
        let mut ceiling = BACKOFF_INITIAL;
        for _ in 0..20 {
            assert!(backoff.next_delay() <= ceiling);
            ceiling = (ceiling * 2).min(BACKOFF_MAX);
        }
    }

    #[test]
    fn backoff_uses_full_jitter() {
        let first = (0..1000).map(|seed| Backoff::new(seed).next_delay().as_millis());
        let delays: std::collections::BTreeSet<_> = first.collect();
        assert!((0..BACKOFF_INITIAL.as_millis()).all(|ms| delays.contains(&ms)));
    }

    #[test]
    fn backoff_is_deterministic_for_same_seed() {
        let pauses = |seed| {
            let mut backoff = Backoff::new(seed);
            (0..8).map(|_| backoff.next_delay()).collect::<Vec<_>>()
        };
        assert_eq!(pauses(7), pauses(7));
        assert_ne!(pauses(7), pauses(8));
    }

    #[test]
    fn retry_budget_runs_out_and_refills_on_success() {
        let budget = RetryBudget::new();
        for _ in 0..RETRY_BUDGET_CAPACITY {
            assert!(budget.try_spend());
        }
        assert!(!budget.try_spend());
        for _ in 0..SUCCESSES_PER_RETRY {
            budget.refill_after_success();
        }
        assert!(budget.try_spend());
        assert!(!budget.try_spend());
    }

    #[test]
    fn hedge_budget_allows_five_percent_after_its_burst() {
        let budget = HedgeBudget::new();
        while budget.try_spend() {}
        let hedges = (0..1_000).filter(|_| {
            budget.refill_after_success();
            budget.try_spend()
        });
        assert_eq!(hedges.count(), 50);
    }

    #[test]
    fn retry_budget_is_capped_at_initial_size() {
        let budget = RetryBudget::new();
        (0..100).for_each(|_| budget.refill_after_success());
        let tries = 0..2 * RETRY_BUDGET_CAPACITY;
        let spent = tries.take_while(|_| budget.try_spend()).count();
        assert_eq!(spent as u64, RETRY_BUDGET_CAPACITY);
    }
}
