//! Merges the state of a key that another node has sent into the local record.

use std::sync::Arc;

use quorate_model::storage::format::Record;

use super::{
    Replica,
    key_job::{ActiveKey, AwaitedStoreWrite, IncomingMerge, JobRequester, Rejection},
    local_record::{LocalRecord, StoredRecord, encode_as_local_record},
    record_location::Location,
};

impl Replica {
    /// Merges a state from another node into the key's latest state.
    pub(super) fn apply_merge(
        &mut self,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        mut merge: IncomingMerge,
    ) -> AwaitedStoreWrite {
        let local = entry.latest.version_set();
        if !merge.incoming.fill_delta_from_local(&merge.base, local) {
            self.reject_job(caller, location.clone(), Rejection::BaseMissing);
            return AwaitedStoreWrite::No;
        }
        if merge.incoming.ballot().is_some()
            || local.is_some_and(|record_state| record_state.ballot().is_some())
        {
            return self.store_strong_repair_copy(entry, location, merge);
        }
        let received = match self.merge_received_state(location, local, merge.incoming) {
            Ok(received) => received,
            Err(error) => {
                self.reject_job(caller, location.clone(), error.into());
                return AwaitedStoreWrite::No;
            }
        };
        // After a merge over a corrupt record, the record stays suspect (it may lack writes), unless the
        // merge brings the state of all other replicas.
        let recovers = merge.repairs_corruption.is_some()
            && merge.repairs_corruption == self.corruptions.corruption_id_at(location);
        let replaces_loss = || received.changed && self.copies.may_skip_recovery(&location.key);
        let suspect = entry.latest.may_lack_writes() && !recovers && !replaces_loss();
        if !received.changed && suspect == entry.latest.may_lack_writes() {
            return AwaitedStoreWrite::ForPendingWrites;
        }
        entry.latest = match merge.bytes {
            Some(bytes) if !suspect && received.equals_incoming => {
                let version_set = received.version_set;
                let record = Record { version_set, suspect, vote: None };
                LocalRecord::Present(Arc::new(StoredRecord::new(record, bytes)))
            }
            Some(_) | None => encode_as_local_record(&location.key, received.version_set, suspect),
        };
        AwaitedStoreWrite::ForNextWrite
    }
}
