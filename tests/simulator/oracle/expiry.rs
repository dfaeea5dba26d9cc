//! P4 for expiring values: reads return a value until its expiry and not afterwards, as measured by the
//! majority of clocks. At the end of a run, no disk holds a long-expired value, or has dropped a value
//! without a TTL.
//!
//! Other oracles check that an expired write does not bring back what it replaced: its version remains
//! and covers the replaced versions.

use quorate_model::versions::{CONTEXT_OP_IDS_MAX, VersionSet};

use super::{CheckResult, SiblingList, Violation, exempt_if};
use crate::clients::history::{History, IdReuse, Op, OpIndex};

const GUARANTEE: &str = "expiry (P4)";
/// The maximum error of a node's cluster time, in nanoseconds. It equals the timeout for reading a peer's
/// clock.
const CLOCK_TOLERANCE: u64 = 2_000_000_000;

/// Returns whether a write's value may have expired by the given time.
#[must_use]
pub fn may_be_expired(op: &Op, at: u64) -> bool {
    op.expires.is_some_and(|(earliest, _)| earliest <= at + CLOCK_TOLERANCE)
}

/// Checks that a read returns no expired value, and hides no value before it expires. The read began at
/// `started`. `shown` has the returned versions, plus the deletes and expired values that the response's
/// context covers.
pub fn check_read(
    history: &History,
    started: u64,
    listing: &SiblingList,
    shown: &[OpIndex],
) -> CheckResult {
    let violation = |index: &OpIndex, problem: &str| {
        let op = history.op(*index);
        let detail = format!(
            "{index:?} of key {}, sent at {} with a ttl of {} ms, {problem}",
            op.key, op.started, op.ttl_ms
        );
        Err(Violation::new(GUARANTEE, listing.at, detail))
    };
    for index in &listing.ops {
        let op = history.op(*index);
        if op.expires.is_some_and(|(_, latest)| latest.saturating_add(CLOCK_TOLERANCE) < started)
            && !exempt_if(op.reuse == IdReuse::Applied, GUARANTEE, "two values have one id")
        {
            return violation(index, "is shown after its time");
        }
    }
    // No value may be hidden before it expires. A full context (`CONTEXT_OP_IDS_MAX` operations) is exempt,
    // because `shown` may then include versions that were merely replaced.
    let hidden = shown.iter().filter(|index| !listing.ops.contains(index));
    for index in hidden {
        let op = history.op(*index);
        if op.expires.is_some()
            && !may_be_expired(op, listing.at)
            && !exempt_if(
                shown.len() >= CONTEXT_OP_IDS_MAX,
                GUARANTEE,
                "a context cannot name all versions",
            )
        {
            return violation(index, "is hidden before its time");
        }
    }
    Ok(())
}

/// Checks a record that a node overwrites when the true time is `true_ms`. Unless the node has learned of a
/// write, it must keep every value that has not expired, whatever its clock shows.
pub fn check_no_early_removal(
    node: &str,
    [old, new]: [&VersionSet; 2],
    true_ms: u64,
    at: u64,
) -> CheckResult {
    let early = new.siblings().find(|(dot, version)| {
        version.value.is_none()
            && Some(true_ms) < version.expires_at_ms
            && old.version_vector() == new.version_vector()
            && old.siblings().any(|(same, stored)| same == *dot && stored.value.is_some())
    });
    early.map_or(Ok(()), |(_, version)| {
        let detail = format!("{node} removes the value of {version:?} at {true_ms}");
        Err(Violation::new(GUARANTEE, at, detail))
    })
}

/// Checks one record: it must not contain a value that expired before `before_ms`.
pub fn check_expired_removed(
    history: &History,
    node: &str,
    key: u32,
    version_set: &VersionSet,
    before_ms: u64,
    at: u64,
) -> CheckResult {
    for (dot, version) in version_set.siblings() {
        let violation = |problem: &str| {
            let detail = format!("{node} holds {dot:?} of key {key}, {problem}");
            Err(Violation::new(GUARANTEE, at, detail))
        };
        let expired = version.expires_at_ms.is_some_and(|at| at < before_ms);
        if expired && version.value.is_some() {
            return violation("with a value whose time is over");
        }
        let op = history.find_by_id(version.op.id);
        if let Some(index) = op
            && version.value.is_none()
            && !history.op(index).may_vanish()
        {
            return violation("without its value");
        }
    }
    Ok(())
}
