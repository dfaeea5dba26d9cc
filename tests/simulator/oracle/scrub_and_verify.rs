//! P8: a scrub detects corruption in records that no client reads, and `verify` reports no false positives.

use super::{CheckResult, Violation};

const GUARANTEE: &str = "maintenance (P8)";

/// The longest time for a scrub of all nodes, and for `verify`, in simulated nanoseconds.
pub const SCRUB_TIME_MAX: u64 = 60_000_000_000;

/// Reports that a scrub has missed a record that was corrupted before the scrub began.
pub fn scrub_missed_corruption(node: &str, key: u32, at: u64) -> CheckResult {
    let detail = format!("{node} has scrubbed, but missed the corruption of key {key}");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Reports that a scrub does not end.
pub fn scrub_never_finished(node: &str, at: u64) -> CheckResult {
    let detail = format!("{node} has not finished the requested scrub");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Reports that the other replicas have not repaired a corrupt record.
pub fn unrepaired(key: u32, detail: &str, at: u64) -> CheckResult {
    let detail = format!("key {key} was not repaired after a scrub: {detail}");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Reports that `verify` finds a problem that does not exist, or does not end.
pub fn false_alarm(detail: &str, at: u64) -> CheckResult {
    Err(Violation::new(GUARANTEE, at, detail.to_owned()))
}
