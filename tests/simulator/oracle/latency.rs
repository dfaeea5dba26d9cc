//! Latency: with one bad node and an otherwise healthy cluster, requests to the other nodes stay fast.
//!
//! Nodes detect a bad peer from their own requests, so the guarantee needs a steady load. The scenarios in
//! `one_bad_node` provide it. All times are simulated nanoseconds, as the client observes them.

use std::ops::Range;

use super::{CheckResult, Violation};

const MS: u64 = 1_000_000;
/// The time that the other nodes get to detect an unannounced fault.
pub const DETECTION_TIME: u64 = 300 * MS;

/// Checks the duration of a request. It may take longer if it overlaps `detection`, the period in which the
/// fault may still be undetected.
pub fn check_duration(is_write: bool, request: &Range<u64>, detection: &Range<u64>) -> CheckResult {
    let is_exposed =
        !detection.is_empty() && request.start < detection.end && detection.start < request.end;
    let bound = match (is_exposed, is_write) {
        (false, _) => 100 * MS,
        (true, false) => 250 * MS,
        (true, true) => 1_200 * MS,
    };
    let took = request.end - request.start;
    if took <= bound {
        return Ok(());
    }
    let kind = if is_write { "write" } else { "read" };
    let detail = format!(
        "a {kind} that began {} ms after the fault took {} ms",
        request.start.saturating_sub(detection.start) / MS,
        took / MS
    );
    Err(Violation::new("latency", request.end, detail))
}
