//! Congestion control for handoffs: halves the page size on backpressure, and otherwise increases it
//! gradually.
//!
//! A record's handoff succeeds only if all recipients accept it. When a page overflows their queues,
//! each recipient may accept a different subset, so that almost no record succeeds. Retrying the same
//! page later would overflow the queues again, which is why the page must shrink.

use crate::{
    effect::notice::HandoffOutcome, message::handoff::HANDOFF_RECORDS_MAX, model::limits::Limits,
};

/// Maximum number of pages on their way.
const BATCHES_MAX: usize = 4;

/// The congestion window.
#[derive(Debug)]
pub(crate) struct CongestionWindow {
    records: usize,
}

impl CongestionWindow {
    pub(crate) const fn new() -> Self {
        Self {
            records: HANDOFF_RECORDS_MAX,
        }
    }

    /// Takes account of the outcomes of a page.
    pub(crate) fn record_batch(&mut self, outcomes: &[HandoffOutcome]) {
        let is_congested = |outcome: &HandoffOutcome| {
            matches!(
                outcome,
                HandoffOutcome::Overloaded(..) | HandoffOutcome::TimedOut(_)
            )
        };
        self.records = if outcomes.iter().any(is_congested) {
            outcomes.len().div_ceil(2)
        } else {
            HANDOFF_RECORDS_MAX.min(self.records + self.records / 8 + 1)
        };
    }

    /// How many records the next page may have; at least 1.
    pub(crate) fn records_max(&self, limits: &Limits) -> usize {
        self.records.min(limits.keys_per_slice())
    }

    /// How many pages may be on their way. Only pages of the full size are pipelined.
    pub(crate) const fn batches_max(&self) -> usize {
        if self.records == HANDOFF_RECORDS_MAX {
            BATCHES_MAX
        } else {
            1
        }
    }
}
