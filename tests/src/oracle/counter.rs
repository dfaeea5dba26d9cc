//! Counters: a read has each increment that its quorum promises, once, and none that a delete has removed.
//! An increment counts until the end that it got when it was applied, and never again. That end fits the ttl.
//!
//! Increment number k of a key adds (-4)^k. So the digits of a value say how often each one counts.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use quorate_core::model::versions::counter::WindowEnd;

use super::{CheckResult, Violation, exempt_if, retries::RETRY_WINDOW};

const GUARANTEE: &str = "counter (P1, P4, P6)";
/// A key takes this many increments, so that its value fits into 64 bits.
pub const INCREMENTS_MAX: usize = 30;
/// How far a node's view of the cluster's time may be off, in milliseconds: the timeout of its request for
/// the time of others.
const SKEW_MS: u64 = 2_000;

/// What is known of one increment.
#[derive(Clone, Debug, Default)]
pub struct Increment {
    /// Attempts that are not known to have been refused.
    pub unrejected_attempts: u32,
    /// When it was first sent.
    pub began: u64,
    /// How often nodes have applied it.
    pub times_applied: u32,
    /// True if some coordinator has acknowledged it, even if the answer was lost.
    pub is_acknowledged: bool,
    /// True if a node has applied it so late that it may have been folded or collected before.
    pub is_late: bool,
    /// Since when every read of two replicas must see it.
    pub visible_since: Option<u64>,
    /// True if a delete that has seen it was sent.
    pub may_be_deleted: bool,
    /// Since when no read of two replicas may see it.
    pub deleted_since: Option<u64>,
    /// The owners that have a delete of it on their disks, by name, and since when.
    pub deleted_on: BTreeMap<String, u64>,
    /// The ends of its copies.
    pub expiries: BTreeSet<WindowEnd>,
}

/// A new copy of an increment.
#[derive(Debug)]
pub struct AppliedIncrement<'a> {
    /// The end that it got.
    pub expiry: WindowEnd,
    /// From its first attempt until now, in unix milliseconds.
    pub during_ms: RangeInclusive<u64>,
    /// The ttls that its coordinator may have used; zero is none.
    pub ttls_ms: BTreeSet<u64>,
    /// The name of its coordinator.
    pub node: &'a str,
    /// The coordinator still has the deletes that it stored before this time.
    pub knows_deletes_before: u64,
}

impl AppliedIncrement<'_> {
    /// Checks that the copy has a whole ttl, or has joined one of the `others` that still counts and ends
    /// sooner.
    pub fn check(&self, others: &[Increment], at: u64) -> CheckResult {
        let earliest_ms = self.during_ms.start() - SKEW_MS;
        let latest_ms = self.during_ms.end() + SKEW_MS;
        let may_count = |other: &Increment| {
            let deleted = other.deleted_on.get(self.node);
            // The second copy of a deleted increment keeps its window open, with a sum of zero.
            other.times_applied > 1
                || deleted.is_none_or(|since| self.knows_deletes_before <= *since)
        };
        let mut window = others
            .iter()
            .filter(|other| other.expiries.contains(&self.expiry));
        let joins = earliest_ms < self.expiry.0 && window.any(may_count);
        let fits = |ttl_ms: &u64| {
            let after = |ms: u64| {
                if *ttl_ms == 0 {
                    WindowEnd::NEVER
                } else {
                    WindowEnd(ms + ttl_ms)
                }
            };
            self.expiry <= after(latest_ms) && (joins || after(earliest_ms) <= self.expiry)
        };
        if self.ttls_ms.iter().any(fits) {
            return Ok(());
        }
        let detail = format!("an increment has a wrong end: {self:?}");
        Err(Violation::new(GUARANTEE, at, detail))
    }
}

/// Returns what increment number `k` adds.
#[must_use]
pub fn amount(k: usize) -> i64 {
    (-4_i64).pow(u32::try_from(k).expect("a key has few increments"))
}

/// Returns how often a value counts each increment. A negative count shows as a wrong one.
#[must_use]
pub fn increment_counts(mut value: i64) -> Vec<i64> {
    let mut digits = Vec::new();
    while value != 0 {
        digits.push(value.rem_euclid(4));
        value = value.div_euclid(4).wrapping_neg();
    }
    digits
}

/// A read of a counter.
#[derive(Debug)]
pub struct CounterRead<'a> {
    /// The key's name.
    pub key: &'a str,
    /// The value; zero if there is none.
    pub value: i64,
    /// The read must reflect what was established before this time.
    pub reflects_until: u64,
    /// True if shards list so few increments that they forget some.
    pub may_forget_ids: bool,
    /// From the start of the read until its answer, in unix milliseconds.
    pub during_ms: RangeInclusive<u64>,
    /// When the read was answered.
    pub at: u64,
}

impl CounterRead<'_> {
    /// Checks the value against all increments of its key.
    pub fn check(&self, increments: &[Increment]) -> CheckResult {
        let digits = increment_counts(self.value);
        let none = Increment::default();
        let holds = |since: Option<u64>| since.is_some_and(|since| since < self.reflects_until);
        for k in 0..digits.len().max(increments.len()) {
            let count = digits.get(k).copied().unwrap_or(0);
            let known = increments.get(k).unwrap_or(&none);
            let may_be_over = known
                .expiries
                .iter()
                .any(|end| end.0 <= self.during_ms.end() + SKEW_MS);
            let is_over = known
                .expiries
                .iter()
                .all(|end| end.0 < self.during_ms.start() - SKEW_MS);
            let least =
                i64::from(holds(known.visible_since) && !known.may_be_deleted && !may_be_over);
            let most = i64::from(
                known.unrejected_attempts > 0
                    && known.times_applied > 0
                    && !holds(known.deleted_since),
            );
            let is_repeated = known.unrejected_attempts > 0
                && known.times_applied > 1
                && count <= known.times_applied.into();
            let is_exempt = || {
                exempt_if(
                    known.is_late,
                    GUARANTEE,
                    "an attempt arrived after tombstone_age",
                ) || exempt_if(
                    self.may_forget_ids
                        && known.is_acknowledged
                        && known.began + RETRY_WINDOW < self.at,
                    GUARANTEE,
                    "a share forgot an acknowledged increment",
                )
            };
            if count < least
                || is_over && count > 0
                || most < count && !(is_repeated && is_exempt())
            {
                let detail = format!(
                    "increment {k} of {} counts {count} times: {known:?}",
                    self.key
                );
                return Err(Violation::new(GUARANTEE, self.at, detail));
            }
        }
        Ok(())
    }
}

/// Checks that a counter is full only for a node with too many shards of its own. `stored` is the most that
/// one node has on the disks; its newest may not be there yet.
pub(crate) fn check_counter_full(stored: usize, shards_max: usize, at: u64) -> CheckResult {
    if exempt_if(
        shards_max <= stored + 1,
        GUARANTEE,
        "a node has its maximum of shares",
    ) {
        return Ok(());
    }
    let detail = format!("a counter is full, and no node has more than {stored} shares");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Reports a counter that cannot be read, or is not folded, although all faults have ended.
pub(crate) fn not_converged(detail: String, at: u64) -> Violation {
    Violation::new(GUARANTEE, at, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_value_decodes_to_count_per_increment() {
        assert_eq!(
            increment_counts(amount(0) + 2 * amount(1) + amount(3)),
            [1, 2, 0, 1]
        );
        assert_eq!(
            increment_counts(amount(INCREMENTS_MAX - 1)).len(),
            INCREMENTS_MAX
        );
    }
}
