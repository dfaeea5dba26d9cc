//! Opens and closes *gaps*: the token ranges in which the store may lack records.
//!
//! A gap is a marker in the store, which then reports each absent key in its range as unreadable. The store
//! writes one when it drops a corrupt block or has lost its last commits. The node writes one for a range
//! that it could not fetch completely (`lost_range_refill`), and for a strong key that it cannot recover.

use quorate_model::storage::lost_range::{LostRangeChanges, LostTokenRange};
use quorate_runtime::{
    context::Cx,
    effect::observability_event::Event,
    replica::{Job, JobRequester},
};

use crate::recovery::state::Recovery;

impl Recovery {
    /// Takes note of the store's list of its gaps. Each must then be [opened](Self::open_gap).
    pub(crate) fn on_gaps_listed(cx: &mut Cx<'_>, gaps: &[LostTokenRange]) {
        cx.replica.copies_mut().note_stored_gaps(gaps);
    }

    /// Opens a gap whose marker is stored, unless it is open. Returns true if the caller must discard what
    /// depends on its records. `is_first` is false if a gap of the same loss has just been opened.
    pub(crate) fn open_gap(
        &mut self,
        cx: &mut Cx<'_>,
        gap: LostTokenRange,
        is_first: bool,
    ) -> bool {
        if !cx.replica.copies_mut().open_gap(gap) {
            return false;
        }
        if is_first {
            cx.replica.on_range_lost(cx.out.io_id_counter());
        }
        self.corruption_totals.found += u64::from(!cx.copies().is_known_gap(gap));
        // The store has moved the readable rows that may be outdated into the quarantine.
        self.quarantine_count.schedule_quarantine_recount();
        true
    }

    /// Closes the gaps whose markers a write has deleted.
    pub(crate) fn close_gaps(&mut self, cx: &mut Cx<'_>, change: &LostRangeChanges) {
        for gap in &change.closed {
            cx.replica.copies_mut().close_gap(*gap);
            // A suspect record may itself have been lost in the gap. Only a read of its key notices that.
            for key in cx.replica.on_lost_range_recovered(*gap) {
                cx.submit_job_for_requester(JobRequester::Nobody, &key, Job::Read);
            }
        }
        if change.opened.is_empty() {
            self.corruption_totals.repaired += change.closed.len() as u64;
            cx.out.emit_event(Event::GapRefilled);
        }
        self.schedule_redundant_record_purge();
    }
}
