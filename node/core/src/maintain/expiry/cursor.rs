//! Decides which rows of one kind are read next.
//!
//! The rows are read in passes. A pass begins at the oldest row that may be left, so it does not walk over
//! the engine's markers of the rows that earlier passes have deleted. A new process begins at zero.

use std::time::Duration;

use quorate_gossip::Instant;

use crate::storage::{
    due::{Kind, Need},
    scan::StoreRange,
};

/// How many seconds a pass looks ahead for the next row. The store is not read again until that row is due.
const LOOKAHEAD: u64 = 60;

/// A worker's position among the rows of one kind.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// The second at which the next pass begins.
    from: u64,
    /// The oldest second with a row whose work may have failed, and when it is read again.
    retry: Option<(u64, Instant)>,
    /// What the pass in progress has not read yet.
    pub(super) pass: Option<StoreRange>,
}

impl Cursor {
    /// Makes the next pass include the rows of this second.
    pub(super) fn lower(&mut self, second: u64) {
        self.from = self.from.min(second);
    }

    /// Makes a pass include the rows of this second again, after at most `pause`.
    pub(super) fn retry(&mut self, second: u64, now: Instant, pause: Duration) {
        let (oldest, _) = self.retry.get_or_insert((second, now + pause));
        *oldest = second.min(*oldest);
    }

    /// Returns the range to read. `None` if no row can lie before the second `horizon`.
    pub(super) fn next_range(
        &mut self,
        kind: Kind,
        horizon: u64,
        now: Instant,
    ) -> Option<StoreRange> {
        if let Some((second, _)) = self.retry.take_if(|(_, at)| *at <= now) {
            self.lower(second);
        }
        if self.pass.is_none() && self.from < horizon {
            let key = |second| Need { kind, second }.prefix();
            let start = key(self.from);
            self.from = horizon + LOOKAHEAD;
            self.pass = Some(StoreRange {
                start,
                end: key(self.from),
            });
        }
        self.pass.clone()
    }
}
