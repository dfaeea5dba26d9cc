//! Counts the cases that oracles excuse.
//!
//! An oracle excuses a case if its promise applies, but a fault may explain a wrong result. Every
//! excuse can hide a bug, so `run` and `soak` print how often each one was used.
//!
//! A run has a thread to itself, so the counts are kept by thread. An oracle needs no state for them.

use std::{cell::RefCell, collections::BTreeMap, fmt};

thread_local! {
    static COUNTS: RefCell<ExemptionCounts> = RefCell::default();
}

/// How often oracles tolerated a wrong result because a fault may explain it, by guarantee and reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExemptionCounts(BTreeMap<(&'static str, &'static str), u64>);

/// Counts a wrong result that the oracle for the guarantee `guarantee` tolerates, because `reason` may explain
/// it.
pub(crate) fn exempt(guarantee: &'static str, reason: &'static str) {
    COUNTS.with_borrow_mut(|counted| *counted.0.entry((guarantee, reason)).or_default() += 1);
}

/// Returns `applies`, and if it is true, counts a wrong result that an oracle tolerates for `reason`. Call
/// this last in a condition, so that it counts only cases that would otherwise fail the run.
pub(crate) fn exempt_if(applies: bool, guarantee: &'static str, reason: &'static str) -> bool {
    if applies {
        exempt(guarantee, reason);
    }
    applies
}

impl ExemptionCounts {
    /// Returns this thread's counts of tolerated wrong results, and resets them.
    #[must_use]
    pub fn take() -> Self {
        COUNTS.take()
    }

    /// Adds the counts of other runs.
    pub(crate) fn add(&mut self, other: &Self) {
        for (exemption, count) in &other.0 {
            *self.0.entry(*exemption).or_default() += count;
        }
    }
}

/// Prints the total number of tolerated wrong results, and one line for each reason.
impl fmt::Display for ExemptionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "oracles excused {} cases", self.0.values().sum::<u64>())?;
        for ((guarantee, reason), count) in &self.0 {
            write!(f, "\n{count:>9}  {guarantee}: {reason}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exemptions_count_only_when_applicable_and_reset_on_take() {
        assert!(!exempt_if(false, "bounds", "never"));
        assert!(exempt_if(true, "session", "lost"));
        let mut sum = ExemptionCounts::take();
        exempt("session", "lost");
        sum.add(&ExemptionCounts::take());
        let lines = "oracles excused 2 cases\n        2  session: lost";
        assert_eq!(sum.to_string(), lines);
    }
}
