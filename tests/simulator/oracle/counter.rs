//! Counters: a read counts each increment that its quorum guarantees exactly once, and no deleted increment.
//! An increment counts until the expiry time assigned when it was applied, which must match the TTL.
//!
//! Increment k of a key adds (-4)^k, so the digits of a value in base -4 show how often each one is counted.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use quorate_model::versions::counter::TtlWindowEnd;

use super::{CheckResult, Violation, exempt_if, retries::RETRY_WINDOW};

const GUARANTEE: &str = "counter (P1, P4, P6)";
/// The most increments per key, so that its value fits into 64 bits.
pub const INCREMENTS_MAX: usize = 30;
/// The maximum error of a node's cluster time, in milliseconds. It equals the timeout for reading a peer's
/// clock.
const SKEW_MS: u64 = 2_000;

/// The history of one increment. Times are in simulated nanoseconds.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Increment {
    /// Attempts that are not known to have been rejected.
    pub unrejected_attempts: u32,
    /// When the increment was first sent.
    pub began: u64,
    /// How often nodes have applied the increment.
    pub times_applied: u32,
    /// Whether any coordinator has acknowledged the increment, even if the response was lost.
    pub is_acknowledged: bool,
    /// Whether an attempt was applied so late that an earlier one may have been compacted or purged.
    pub is_late: bool,
    /// Whether an attempt was applied that the retry watermark does not cover.
    pub is_unprotected: bool,
    /// The time from which every read of two replicas must include the increment.
    pub visible_since: Option<u64>,
    /// Whether a client has sent a delete whose context covers the increment.
    pub may_be_deleted: bool,
    /// The time from which no read of two replicas may include the increment.
    pub deleted_since: Option<u64>,
    /// When each owner, by name, was known to have durably deleted the increment.
    pub deleted_on: BTreeMap<String, u64>,
    /// The expiry times assigned to the increment. Each application may assign a different one.
    pub expiries: BTreeSet<TtlWindowEnd>,
}

/// One application of an increment by a coordinator.
#[derive(Debug)]
pub struct AppliedIncrement<'a> {
    /// The expiry time that the coordinator assigned.
    pub expiry: TtlWindowEnd,
    /// The period from the first attempt until now, in Unix milliseconds.
    pub during_ms: RangeInclusive<u64>,
    /// The TTLs that the coordinator may have used. Zero means no expiry.
    pub ttls_ms: BTreeSet<u64>,
    /// The name of the coordinator.
    pub node: &'a str,
    /// The coordinator still has the deletes that it stored before this time.
    pub knows_deletes_before: u64,
    /// No increment of the same window was sent before this time, in Unix milliseconds. `None` if the
    /// coordinator may not know the window's TTL, as before an upgrade or after a compaction.
    pub window_began_ms: Option<u64>,
}

impl AppliedIncrement<'_> {
    /// Checks that the increment either expires after a full TTL, or shares the earlier expiry of a live
    /// increment in `others`. That window must not have begun under a shorter TTL.
    pub fn check(&self, others: &[Increment], at: u64) -> CheckResult {
        let earliest_ms = self.during_ms.start() - SKEW_MS;
        let latest_ms = self.during_ms.end() + SKEW_MS;
        let may_count = |other: &Increment| {
            let deleted = other.deleted_on.get(self.node);
            // A duplicate of a deleted increment keeps its expiry window open, although its sum is zero.
            other.times_applied > 1
                || deleted.is_none_or(|since| self.knows_deletes_before <= *since)
        };
        let mut window = others.iter().filter(|other| other.expiries.contains(&self.expiry));
        let joins = earliest_ms < self.expiry.0 && window.any(may_count);
        let fits = |ttl_ms: &u64| {
            let after = |ms: u64| {
                if *ttl_ms == 0 { TtlWindowEnd::NEVER_EXPIRES } else { TtlWindowEnd(ms + ttl_ms) }
            };
            let joins =
                joins && self.window_began_ms.is_none_or(|ms| after(ms - SKEW_MS) <= self.expiry);
            self.expiry <= after(latest_ms) && (joins || after(earliest_ms) <= self.expiry)
        };
        if self.ttls_ms.iter().any(fits) {
            return Ok(());
        }
        let detail = format!("an increment has a wrong expiry: {self:?}");
        Err(Violation::new(GUARANTEE, at, detail))
    }
}

/// Returns what increment number `k` adds.
#[must_use]
pub fn amount(k: usize) -> i64 {
    (-4_i64).pow(u32::try_from(k).expect("a key has few increments"))
}

/// Decodes how often a value counts each increment. A negative count yields digits that fail the checks.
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
    /// The read must reflect all writes that a quorum acknowledged before this time.
    pub reflects_until: u64,
    /// Whether the limit on a subtotal's recent operation ids is low enough for some to be evicted.
    pub may_forget_ids: bool,
    /// The period from the start of the read until its response, in Unix milliseconds.
    pub during_ms: RangeInclusive<u64>,
    /// When the node responded, in simulated nanoseconds.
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
            let may_be_over =
                known.expiries.iter().any(|end| end.0 <= self.during_ms.end() + SKEW_MS);
            let is_over = known.expiries.iter().all(|end| end.0 < self.during_ms.start() - SKEW_MS);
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
                exempt_if(known.is_late, GUARANTEE, "an attempt arrived after tombstone_age")
                    || exempt_if(
                        self.may_forget_ids
                            && known.is_unprotected
                            && known.is_acknowledged
                            && known.began + RETRY_WINDOW < self.at,
                        GUARANTEE,
                        "an increment was retried late",
                    )
            };
            if count < least
                || is_over && count > 0
                || most < count && !(is_repeated && is_exempt())
            {
                let detail =
                    format!("increment {k} of {} counts {count} times: {known:?}", self.key);
                return Err(Violation::new(GUARANTEE, self.at, detail));
            }
        }
        Ok(())
    }
}

/// Checks that `counter_full` is returned only if a node has reached its subtotal limit. `stored` is the
/// highest subtotal count of any node on disk, which may not include its newest subtotal yet.
pub(crate) fn check_counter_full(stored: usize, subtotals_max: usize, at: u64) -> CheckResult {
    if exempt_if(subtotals_max <= stored + 1, GUARANTEE, "a node has its maximum of subtotals") {
        return Ok(());
    }
    let detail = format!("a counter is full, and no node has more than {stored} subtotals");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Reports a counter that cannot be read, or is not compacted, although all faults have ended.
pub(crate) fn not_converged(detail: String, at: u64) -> Violation {
    Violation::new(GUARANTEE, at, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_value_decodes_to_count_per_increment() {
        assert_eq!(increment_counts(amount(0) + 2 * amount(1) + amount(3)), [1, 2, 0, 1]);
        assert_eq!(increment_counts(amount(INCREMENTS_MAX - 1)).len(), INCREMENTS_MAX);
    }
}
