//! Tracks which rows of the table of due work are read next.
//!
//! The rows are read in passes. A pass begins at the oldest row that may still exist, to avoid scanning the
//! storage engine's deletion markers from earlier passes. A new process begins at time zero.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_model::storage::{
    expiry_gc_schedule::{ScheduledTask, ScheduledTaskKind},
    scan::StoreRange,
};

/// How many seconds a pass looks ahead for the next row. The store is not read again until that row is due.
const LOOKAHEAD_SECONDS: u64 = 60;

/// A worker's position among the rows of one kind.
#[derive(Debug, Default)]
pub(super) struct DueCursor {
    /// The second at which the next pass begins.
    start_second: u64,
    /// The oldest second with a row whose work may have failed, and when it is read again.
    retry: Option<(u64, Instant)>,
    /// The range that the current pass has yet to read.
    pub(super) remaining: Option<StoreRange>,
}

impl DueCursor {
    /// Makes the next pass include the rows of this second.
    pub(super) fn rewind_to(&mut self, second: u64) {
        self.start_second = self.start_second.min(second);
    }

    /// Makes a pass include the rows of this second again, after at most `pause`.
    pub(super) fn schedule_rewind(&mut self, second: u64, now: Instant, pause: Duration) {
        let (oldest, _) = self.retry.get_or_insert((second, now + pause));
        *oldest = second.min(*oldest);
    }

    /// Returns the range to read. `None` if no row can lie before the second `horizon`.
    pub(super) fn next_range(
        &mut self,
        kind: ScheduledTaskKind,
        horizon: u64,
        now: Instant,
    ) -> Option<StoreRange> {
        if let Some((second, _)) = self.retry.take_if(|(_, at)| *at <= now) {
            self.rewind_to(second);
        }
        if self.remaining.is_none() && self.start_second < horizon {
            let key = |second| ScheduledTask { kind, unix_second: second }.row_key_prefix();
            let start = key(self.start_second);
            self.start_second = horizon + LOOKAHEAD_SECONDS;
            self.remaining = Some(StoreRange { start, end: key(self.start_second) });
        }
        self.remaining.clone()
    }
}
