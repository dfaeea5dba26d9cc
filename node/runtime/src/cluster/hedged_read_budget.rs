//! Limits how many reads may be hedged.
//!
//! If a replica is unusually slow to respond to a read, the read is also sent to another replica, and the
//! first response wins. That reduces tail latency (Dean and Barroso, The Tail at Scale, 2013), but adds load,
//! which hurts when all replicas are slow. So hedges are limited by a token bucket. Each read adds a
//! twentieth of a hedge, and up to 50 hedges accumulate for when a replica suddenly slows down.

/// The budget that each read adds, in hundredths of a hedge.
const CREDIT_PER_READ: u32 = 5;
const CREDIT_PER_HEDGE: u32 = 100;
const INITIAL_CREDIT: u32 = 10 * CREDIT_PER_HEDGE;
const CREDIT_MAX: u32 = 50 * CREDIT_PER_HEDGE;

/// The budget for hedged reads, and counts of the hedges that it allowed and denied.
#[derive(Clone, Copy, Debug)]
pub struct HedgeBudget {
    credit: u32,
    reads: u64,
    hedged: u64,
    denied: u64,
}

impl Default for HedgeBudget {
    fn default() -> Self {
        Self { credit: INITIAL_CREDIT, reads: 0, hedged: 0, denied: 0 }
    }
}

impl HedgeBudget {
    /// Records the start of a read, which adds to the budget.
    pub fn add_credit_for_read(&mut self) {
        self.reads += 1;
        self.credit = CREDIT_MAX.min(self.credit + CREDIT_PER_READ);
    }

    /// Takes a hedge from the budget. False if the budget is exhausted.
    pub const fn try_hedge(&mut self) -> bool {
        if self.credit < CREDIT_PER_HEDGE {
            self.denied += 1;
            return false;
        }
        self.credit -= CREDIT_PER_HEDGE;
        self.hedged += 1;
        true
    }

    /// Number of hedges so far.
    #[must_use]
    pub const fn hedged_count(&self) -> u64 {
        self.hedged
    }

    /// Number of hedges denied because the budget was exhausted.
    #[must_use]
    pub const fn denied_count(&self) -> u64 {
        self.denied
    }

    /// True if the number of hedges has not exceeded the total budget earned by reads.
    #[must_use]
    pub fn is_within_budget(&self) -> bool {
        let paid = u64::from(INITIAL_CREDIT) + self.reads * u64::from(CREDIT_PER_READ);
        self.hedged * u64::from(CREDIT_PER_HEDGE) <= paid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hedge_budget_allows_five_percent_of_reads_and_small_bursts() {
        let mut hedging = HedgeBudget::default();
        for _ in 0..10_000 {
            hedging.add_credit_for_read();
            hedging.try_hedge();
        }
        assert!((500..=510).contains(&hedging.hedged_count()), "{hedging:?}");
        assert!(hedging.denied_count() > 9_000 && hedging.is_within_budget());
        for _ in 0..10_000 {
            hedging.add_credit_for_read();
        }
        let before = hedging.hedged_count();
        while hedging.try_hedge() {}
        assert_eq!(hedging.hedged_count() - before, 50);
    }
}
