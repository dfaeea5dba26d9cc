//! What the catalogue knows of the cluster's past: its incarnation, and the bound of its versions.

use quorate_ring::RingEpoch;
use quorate_wire::VersionBound;

use super::{CREATORS_MAX, Catalogue, ID_COUNTER_BITS};
use crate::model::versions::mode;

/// A forced change skips this many ids of each node, because the lost majority may have used them.
const FORCED_CHANGE_ID_SKIP: u64 = 1 << 20;

impl Catalogue {
    /// Sets the random number that tells this cluster from all others, unless it is set already.
    pub fn ensure_incarnation(&mut self, random: u64) {
        // The counters of ids begin here, and keep at least half of their range.
        self.incarnation
            .get_or_insert(random % (1 << (ID_COUNTER_BITS - 1)));
    }

    /// Returns the number that tells this cluster from all others; zero until a bucket is changed.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation.unwrap_or(0)
    }

    /// Dates the changes that follow: they are proposed for `epoch`, at `now_ms` in Unix milliseconds.
    pub(crate) fn advance_history(&mut self, epoch: RingEpoch, now_ms: u64) {
        self.history.advance(epoch, now_ms);
    }

    /// Raises the floor of each strong bucket above all versions so far. False if there is no such bucket.
    pub(crate) fn raise_floors(&mut self) -> bool {
        let ceiling = self.history.ceiling();
        let mut is_raised = false;
        for entry in self.entries.values_mut() {
            if mode::of(&entry.info).has_version_numbers {
                entry.raise_version_floor(&mut self.history, Some(ceiling));
                is_raised = true;
            }
        }
        self.rebuild_lookups();
        is_raised
    }

    /// Records a forced change, which skips the epochs from `epoch` on.
    pub(crate) fn record_forced_change(&mut self, epoch: RingEpoch) {
        self.history.record_forced_change(epoch);
        // A node that returns must not deliver the records of an unknown bucket to a new one with its id.
        let first = self.incarnation();
        for creator in 0..CREATORS_MAX {
            *self.id_counters.entry(creator).or_insert(first) += FORCED_CHANGE_ID_SKIP;
        }
    }

    /// Returns the first epoch that the last forced change has skipped; zero if there was none.
    pub(crate) const fn last_forced_epoch(&self) -> RingEpoch {
        self.history.last_forced_epoch
    }

    /// Returns the bound of all versions before the epoch `next`, for a backup.
    pub(crate) fn version_bound(&self, next: RingEpoch, now_ms: u64) -> VersionBound {
        let mut history = self.history.clone();
        history.advance(next, now_ms);
        VersionBound {
            incarnation: self.incarnation(),
            lead: history
                .ceiling()
                .saturating_sub(now_ms.saturating_mul(1_000)),
        }
    }
}
