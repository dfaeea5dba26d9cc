//! Decides when a corrupt record is recovered from the other replicas, and how many recoveries run
//! at the same time.
//!
//! Not decided here: what the recovered record is (the read operation and the replica).

use std::time::Duration;

use quorate_dynamo::get::ReadOp;
use quorate_model::storage::lost_range::is_in_lost_range;
use quorate_runtime::{
    context::Cx,
    effect::observability_event::Event,
    operation_table::Operations,
    replica::{Corruption, Job, JobRequester},
};

use crate::recovery::corrupt_strong_keys::RecoveryOp;

/// How long a recovery waits for the responses of all other replicas.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Counts the corrupt records that this process has found and repaired.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CorruptionTotals {
    pub(crate) found: u64,
    /// Unreadable records that were replaced by a readable record.
    pub(crate) repaired: u64,
}

/// Handles a record that was found corrupt: reads it from all other replicas, unless that is in
/// progress. A corrupt hint is lost; its owner gets the data from the other replicas.
pub(crate) fn recover(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    totals: &mut CorruptionTotals,
    corruption: &Corruption,
) {
    let record_key = &corruption.location().key;
    let is_hint = corruption.location().is_hint();
    if !is_hint && operations.corrupt_record_recoveries().contains_key(record_key) {
        return;
    }
    if is_hint || matches!(corruption, Corruption::Unreadable(_)) {
        // An absent key in a lost range is no sign of a failing disk.
        let is_lost =
            is_in_lost_range(cx.copies().lost_ranges(), record_key.bucket, record_key.token);
        totals.found += u64::from(!is_lost && !cx.replica.is_key_unrecoverable(record_key));
        // A lost range (gap) is reported once instead of per key, because it may contain any number of keys.
        if is_hint || !cx.copies().has_gap_at(record_key) {
            cx.out.emit_event(Event::CorruptRecord { key: record_key.clone() });
        }
    } else if cx.replica.is_key_unrecoverable(record_key) {
        let job = Job::EndRecovery { deletes_unreadable: false };
        return cx.submit_job_for_requester(JobRequester::Nobody, record_key, job);
    }
    // If too many recoveries are running, skip this one. The next access to the key tries again.
    if is_hint
        || cx.cluster.catalogue.placement(record_key.bucket).is_none()
        || operations.corrupt_record_recoveries().len() >= cx.limits.recoveries_max
    {
        return;
    }
    let handle = cx.out.new_op_handle();
    if cx.cluster.catalogue.find_strong_bucket(record_key.bucket).is_some() {
        if let Some(op) = RecoveryOp::start(cx, handle, record_key.clone()) {
            operations.register(handle, op);
        }
        return;
    }
    let deadline = cx.now.mono + TIMEOUT;

    if let Some(op) = ReadOp::start_corruption_recovery(cx, handle, record_key.clone(), deadline) {
        operations.register(handle, op);
    }
}

#[cfg(test)]
mod tests;
