//! Carries out garbage collection that all owners have agreed on: deletes a tombstone, or drops
//! entries of a version vector.

use std::sync::Arc;

use quorate_model::versions::digest;

use super::{
    Replica,
    key_job::{ActiveKey, GcRequest, JobRequester, JobResult, Rejection},
    local_record::{LocalRecord, encode_as_local_record},
    record_location::Location,
};

impl Replica {
    /// Deletes a tombstone or drops old version vector entries, if the record is durable, is not suspected of
    /// lacking writes, and is still in the state that all owners agreed on.
    pub(super) fn collect_garbage(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        request: GcRequest,
    ) {
        assert!(entry.writes.is_empty(), "garbage collection overtakes no write");
        let stored = match &entry.durable {
            LocalRecord::Present(stored) if !stored.record.suspect => Arc::clone(stored),
            LocalRecord::Present(_) | LocalRecord::Absent | LocalRecord::Unreadable => {
                return self.reject_gc(location, caller);
            }
        };
        let version_set = &stored.record.version_set;
        if stored.record.has_pending_paxos_promise() {
            return self.reject_gc(location, caller);
        }
        // The record has changed since the owners voted on it. Purging it would lose that write.
        if digest(version_set) != request.digest {
            return self.reject_gc(location, caller);
        }
        entry.latest = match request.deletes {
            true if !version_set.is_all_tombstones() => {
                return self.reject_gc(location, caller);
            }
            true => LocalRecord::Absent,
            false => encode_as_local_record(&location.key, version_set.with_pruned_vector(), false),
        };
        let result = JobResult::GcStarted(stored);
        self.job_results.push_back((caller, location.clone(), result));
        self.store_latest_state(io_ids, entry, location, None, [(caller, None)].into());
    }

    fn reject_gc(&mut self, location: &Location, caller: JobRequester) {
        self.reject_job(caller, location.clone(), Rejection::PreconditionFailed);
    }
}
