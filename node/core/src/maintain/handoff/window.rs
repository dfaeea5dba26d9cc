//! Congestion control for batches of handoffs: additive increase, multiplicative decrease.
//!
//! A handoff succeeds only if all its recipients take the record. Of a batch that overflows their queues,
//! each takes a different part, so hardly any handoff succeeds. Waiting does not help: the same batch would
//! overflow them again. It has to shrink.

use crate::effect::notice::HandoffOutcome;

/// Maximum number of handoffs in a batch.
const BATCH_MAX: usize = 64;

/// The congestion window: how many handoffs a batch may have.
#[derive(Debug)]
pub(crate) struct Window {
    size: usize,
    /// True if a handoff of the current batch has met backpressure, or has timed out.
    is_congested: bool,
}

impl Window {
    pub(crate) const fn new() -> Self {
        Self {
            size: BATCH_MAX,
            is_congested: false,
        }
    }

    /// Takes account of a handoff of the current batch.
    pub(crate) const fn record_outcome(&mut self, outcome: &HandoffOutcome) {
        self.is_congested |= matches!(
            outcome,
            HandoffOutcome::Overloaded(..) | HandoffOutcome::TimedOut(_)
        );
    }

    /// Begins a batch, and returns its size, which is at least 1.
    pub(crate) fn next_batch_size(&mut self) -> usize {
        self.size = if std::mem::take(&mut self.is_congested) {
            self.size.div_ceil(2)
        } else {
            BATCH_MAX.min(self.size + 1)
        };
        self.size
    }

    pub(crate) const fn can_shrink(&self) -> bool {
        self.size > 1
    }
}
