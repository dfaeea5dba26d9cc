//! Carries out garbage collection that all owners have agreed on: deletes a tombstone, or drops
//! entries of a version vector.

use std::sync::Arc;

use super::{
    Replica,
    held::{Held, encode_record},
    job::{ActiveKey, Caller, Done, GcRequest, Refusal},
    location::Location,
};
use crate::model::versions::digest;

impl Replica {
    /// Deletes a tombstone or drops old version vector entries, if the record is durable, is not suspected of
    /// lacking writes, and is still in the state that all owners agreed on.
    pub(super) fn collect_garbage(
        &mut self,
        tickets: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        caller: Caller,
        agreed: GcRequest,
    ) {
        assert!(
            entry.writes.is_empty(),
            "garbage collection overtakes no write"
        );
        let stored = match &entry.durable {
            Held::Present(stored) if !stored.record.suspect => Arc::clone(stored),
            Held::Present(_) | Held::Absent | Held::Unreadable => {
                return self.refuse_gc(location, caller);
            }
        };
        let version_set = &stored.record.version_set;
        if stored.record.has_open_round() {
            return self.refuse_gc(location, caller);
        }
        // The record has changed since the owners voted to collect it. Collecting it would lose that write.
        if digest(version_set) != agreed.digest {
            return self.refuse_gc(location, caller);
        }
        entry.latest = match agreed.deletes {
            true if !version_set.is_all_tombstones() => {
                return self.refuse_gc(location, caller);
            }
            true => Held::Absent,
            false => encode_record(&location.key, version_set.compacted(), false),
        };
        let done = Done::GcRequest(stored);
        self.done.push_back((caller, location.clone(), done));
        self.store_latest_state(tickets, entry, location, None, [(caller, None)].into());
    }

    fn refuse_gc(&mut self, location: &Location, caller: Caller) {
        self.refuse_job(caller, location.clone(), Refusal::PreconditionFailed);
    }
}
