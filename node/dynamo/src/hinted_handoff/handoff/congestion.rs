//! Congestion control for handoffs: halves the batch size on backpressure, and otherwise increases it
//! gradually.
//!
//! A record's handoff succeeds only if all recipients accept it. When a batch overflows their queues,
//! each recipient may accept a different subset, so that almost no record succeeds. Retrying the same
//! batch later would overflow the queues again, which is why the batch must shrink.

use quorate_model::limits::Limits;
use quorate_runtime::{
    effect::internal_message::HandoffOutcome, message::handoff::HANDOFF_RECORDS_MAX,
};

/// Maximum number of batches in flight.
const BATCHES_IN_FLIGHT_MAX: usize = 4;

/// The congestion window.
#[derive(Debug)]
pub struct CongestionWindow {
    records: usize,
}

impl Default for CongestionWindow {
    fn default() -> Self {
        Self::new()
    }
}

impl CongestionWindow {
    /// Starts with the largest batch size.
    pub const fn new() -> Self {
        Self { records: HANDOFF_RECORDS_MAX }
    }

    /// Adjusts the window to the outcomes of a batch.
    pub fn adjust_after_batch(&mut self, outcomes: &[HandoffOutcome]) {
        let is_congested = |outcome: &HandoffOutcome| {
            matches!(outcome, HandoffOutcome::Overloaded(..) | HandoffOutcome::TimedOut(_))
        };
        self.records = if outcomes.iter().any(is_congested) {
            outcomes.len().div_ceil(2)
        } else {
            HANDOFF_RECORDS_MAX.min(self.records + self.records / 8 + 1)
        };
    }

    /// How many records the next batch may have; at least 1.
    pub fn records_per_batch_max(&self, limits: &Limits) -> usize {
        self.records.min(limits.keys_per_replica_job_group())
    }

    /// How many batches may be in flight. Only full-size batches are pipelined.
    pub const fn batches_in_flight_max(&self) -> usize {
        if self.records == HANDOFF_RECORDS_MAX { BATCHES_IN_FLIGHT_MAX } else { 1 }
    }
}
