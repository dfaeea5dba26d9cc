//! Counts the exemptions that oracles grant.
//!
//! An *exemption* tolerates an apparent violation that an injected fault may explain. Every exemption can
//! hide a bug, so `run` and `soak` print how often each was used.
//!
//! Each run has its own thread, so the counts are thread-local and oracles need no state for them.

use std::{cell::RefCell, collections::BTreeMap, fmt};

thread_local! {
    static COUNTS: RefCell<ExemptionCounts> = RefCell::default();
}

/// How often oracles tolerated a wrong result because a fault may explain it, by guarantee and reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExemptionCounts(BTreeMap<(&'static str, &'static str), u64>);

/// Counts an apparent violation of `guarantee` that is tolerated because of `reason`.
pub(crate) fn exempt(guarantee: &'static str, reason: &'static str) {
    COUNTS.with_borrow_mut(|counted| *counted.0.entry((guarantee, reason)).or_default() += 1);
}

/// Returns `applies`, and counts an exemption if it is true. Call this last in a condition, so that it counts
/// only cases that would otherwise fail the run.
pub(crate) fn exempt_if(applies: bool, guarantee: &'static str, reason: &'static str) -> bool {
    if applies {
        exempt(guarantee, reason);
    }
    applies
}

impl ExemptionCounts {
    /// Returns this thread's exemption counts, and resets them.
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

/// Prints the total number of exemptions, and one line for each reason.
impl fmt::Display for ExemptionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "oracles exempted {} cases", self.0.values().sum::<u64>())?;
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
    fn tolerated_violations_are_counted_and_reading_count_resets_it() {
        assert!(!exempt_if(false, "bounds", "never"));
        assert!(exempt_if(true, "session", "lost"));
        let mut sum = ExemptionCounts::take();
        exempt("session", "lost");
        sum.add(&ExemptionCounts::take());
        let lines = "oracles exempted 2 cases\n        2  session: lost";
        assert_eq!(sum.to_string(), lines);
    }
}
