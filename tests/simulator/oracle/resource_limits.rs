//! P7, W16: every table and queue stays within its maximum, and is empty again when all work is
//! done. Every request gets exactly one response, at most 50 ms after its deadline.
//!
//! A paused process may respond late, by as long as it was paused.

use quorate_runtime::cluster::hedged_read_budget::HedgeBudget;

use super::{CheckResult, Violation};

const GUARANTEE: &str = "bounds (P7, W16)";

/// How long after a request's deadline its response may still come, in nanoseconds. This allows for the
/// rounding of timers.
pub const DEADLINE_SLACK: u64 = 50_000_000;

/// The most outputs that a node's state machine may produce for one input. More counts as an endless loop.
pub const OUTPUTS_MAX: u32 = 100_000;

/// How far one read may exceed the byte limit for all requests: three records at the sibling size limit. The
/// limit excludes a read's own records, so that a record of any size can be read.
const ONE_READ_BYTES: usize = 3 * (8 << 20);

/// The most events that the simulator's queue may hold. More counts as a message storm.
const EVENTS_MAX: usize = 200_000;

/// Checks that nodes cause no storm of messages. Without this check, such a run would never end.
pub fn check_event_count(events: usize, at: u64) -> CheckResult {
    if events <= EVENTS_MAX {
        return Ok(());
    }
    let detail = format!("more than {EVENTS_MAX} messages and timers are pending");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// The size of one table or queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueGauge {
    /// The name of the table or queue.
    pub name: &'static str,
    /// The present size.
    pub value: usize,
    /// The maximum size.
    pub max: usize,
}

/// Checks that no table or queue is above its maximum.
pub fn check_gauges(node: &str, gauges: &[QueueGauge], at: u64) -> CheckResult {
    for gauge in gauges {
        let own = usize::from(gauge.name == "request_bytes_in_flight") * ONE_READ_BYTES;
        if gauge.max + own < gauge.value {
            let detail = format!("{node}: {} is {}, above {}", gauge.name, gauge.value, gauge.max);
            return Err(Violation::new(GUARANTEE, at, detail));
        }
    }
    Ok(())
}

/// Reports that a node has sent more hedged reads (extra requests to cover a slow replica) than its budget
/// allows.
#[must_use]
pub fn excess_hedging(node: &str, hedging: &HedgeBudget, at: u64) -> Violation {
    Violation::new(GUARANTEE, at, format!("{node} hedges too much: {hedging:?}"))
}

/// Checks that all tables of an idle node are empty.
pub fn check_idle(node: &str, gauges: &[QueueGauge], at: u64) -> CheckResult {
    for gauge in gauges {
        if gauge.value != 0 {
            let detail = format!("{node}: {} is {} when idle", gauge.name, gauge.value);
            return Err(Violation::new(GUARANTEE, at, detail));
        }
    }
    Ok(())
}

/// Reports that a node produces outputs without end.
#[must_use]
pub fn endless_outputs(node: &str, at: u64) -> Violation {
    let detail = format!("{node} produces more than {OUTPUTS_MAX} outputs for one input");
    Violation::new(GUARANTEE, at, detail)
}

/// Reports a second response to a request, or a response to no request.
#[must_use]
pub fn responded_twice(node: &str, request: u64, at: u64) -> Violation {
    let detail = format!("{node} responded to request {request}, which was not waiting");
    Violation::new(GUARANTEE, at, detail)
}

/// Reports that a request is still pending `DEADLINE_SLACK` after its deadline.
#[must_use]
pub fn missed_deadline(node: &str, request: u64, deadline: u64, at: u64) -> Violation {
    let detail = format!("{node} has not responded to request {request}, due at {deadline}");
    Violation::new(GUARANTEE, at, detail)
}
