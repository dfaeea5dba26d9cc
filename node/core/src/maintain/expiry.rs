//! Expiry: decides when expired values are deleted from the disk, not only hidden.
//!
//! The scan that audits the Merkle tree finds all records with expiring values. Each replica
//! removes expired values on its own, and keeps a tombstone under the dot of the version. No
//! agreement is needed: a replica that is behind has the same version, so repair cannot bring the
//! value back as a new one.
//!
//! Removal cannot be undone, so it must not depend on this node's clock. It uses the cluster's
//! time, requires the clocks of a majority, and waits until no trusted clock still shows the value.
//! Records are changed in small steps, paced by the governor; the audit waits until the records
//! found so far are done.
//!
//! Not decided here: when a value stops being shown (`Sibling::is_live_value`), and when tombstones
//! are deleted.

use std::{collections::VecDeque, time::Duration};

use quorate_gossip::Instant;

use crate::{
    effect::notice::InternalEvent,
    model::versions::VersionSet,
    replica::{Caller, Held, Job},
    runtime::{context::Cx, governor::Work},
    storage::RecordKey,
};

/// Maximum number of records whose expired values are removed in one batch.
const STEP_MAX: usize = 32;
/// The estimated duration of one batch of removals. The throttle for background work (the governor)
/// computes the pause after the batch from it.
const STEP: Duration = Duration::from_millis(5);

/// Records with expired values that wait for removal.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    due: VecDeque<RecordKey>,
    paused_until: Option<Instant>,
    /// The earliest future expiry time among the values that were stored or scanned, in unix
    /// milliseconds.
    next_ms: Option<u64>,
}

impl Expiry {
    /// Queues the scanned records whose values have expired. Each record comes with its earliest
    /// expiry time.
    pub(crate) fn queue_expired(&mut self, cx: &Cx<'_>, mortal: Vec<(RecordKey, u64)>) {
        let past_ms = cx.time_lower_bound_ms();
        for (record_key, at_ms) in mortal {
            if past_ms.is_some_and(|past_ms| at_ms <= past_ms) {
                self.due.push_back(record_key);
            } else {
                self.track_expiry_time(at_ms);
            }
        }
    }

    /// Records the earliest expiry time of a record that was just stored.
    pub(crate) fn track_stored_record(&mut self, held: &Held) {
        if let Some(at_ms) = held.version_set().and_then(VersionSet::expires_at_ms) {
            self.track_expiry_time(at_ms);
        }
    }

    fn track_expiry_time(&mut self, at_ms: u64) {
        self.next_ms = Some(self.next_ms.map_or(at_ms, |next_ms| next_ms.min(at_ms)));
    }

    /// Returns true if a value has expired since the last call, so that a new scan is needed to
    /// find it.
    pub(crate) fn take_scan_due(&mut self, cx: &Cx<'_>) -> bool {
        let is_over = |at_ms: &mut u64| {
            cx.time_lower_bound_ms()
                .is_some_and(|past_ms| *at_ms <= past_ms)
        };
        self.next_ms.take_if(is_over).is_some()
    }

    /// Removes the expired values of a few records, if it is time.
    pub(crate) fn remove_expired_batch(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        if self.due.is_empty()
            || self
                .paused_until
                .is_some_and(|paused_until| now < paused_until)
        {
            return;
        }
        let Some(before_ms) = cx.time_lower_bound_ms() else {
            return self.due.clear();
        };
        self.paused_until = Some(now + STEP + cx.governor.pause_after_step(Work::Expiry, STEP));
        let few = STEP_MAX.min(cx.limits.replica_keys_max / 4).max(1);
        for _ in 0..few {
            let Some(record_key) = self.due.pop_front() else {
                return;
            };
            if cx
                .cluster
                .catalogue
                .consensus_bucket(record_key.bucket)
                .is_none()
            {
                // The result is ignored: if the replica refuses the job, the next scan finds the
                // record again.
                cx.submit_for(Caller::Nobody, &record_key, Job::Expire { before_ms });
            } else if cx.cluster.owners(&record_key).first() == Some(&cx.cluster.me) {
                cx.out.emit(InternalEvent::Unsettled(record_key));
            }
        }
    }

    /// When the next batch of expired values is due for removal; None if no records wait.
    pub(crate) fn next_timeout(&self, now: Instant) -> Option<Instant> {
        (!self.due.is_empty()).then(|| self.paused_until.unwrap_or(now))
    }
}
