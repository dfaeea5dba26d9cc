//! Builds the hint index at startup, and looks up hints that are stored or about to be written.

use std::ops::RangeInclusive;

use quorate_gossip::Instant;
use quorate_model::storage::{RecordKey, ScanResult, format};
use quorate_ring::MemberId;

use super::{
    Replica,
    hint_index::{HintIndex, HintsForOwner},
    key_job::AwaitedStoreWrite,
    record_location::Location,
};

impl Replica {
    /// Returns the in-memory index of this node's hints. It is incomplete until the scan at startup ends.
    pub const fn hint_index(&self) -> &HintIndex {
        &self.hints
    }

    /// Returns an instant such that all hints stored before it have been delivered. `None` if no such instant
    /// is known. Repeated calls approach the present for as long as deliveries succeed.
    pub fn hints_delivered_until(&mut self, now: Instant) -> Option<Instant> {
        self.hints.delivered_until(now)
    }

    /// Records that a hint was delivered as it was at `read_at`. The hint of a busy key may have changed
    /// since, and then stays.
    pub fn mark_hint_delivered(&mut self, owner: MemberId, key: &RecordKey, read_at: Instant) {
        self.hints.mark_delivered(owner, key, read_at);
    }

    /// Adds one page of a scan of the stored hints to the in-memory index. The last page completes the
    /// index.
    pub fn index_scanned_hints(&mut self, items: ScanResult<'_>, more: bool) {
        let Ok(items) = items else {
            return;
        };
        for (store_key, record) in items {
            let Some((owner, key)) = RecordKey::parse_hint_store_key(store_key) else {
                continue;
            };
            let decoded = format::decode(&key, record).ok();
            self.hints.add_scanned_hint(owner, &key, record.len(), decoded.as_ref());
        }
        if !more || items.is_empty() {
            self.hints.mark_all_hints_indexed();
        }
    }

    /// True if this node holds or is about to write a hint whose token lies in the range. Also true
    /// until the index of hints is complete.
    pub fn has_hint_in_token_range(&self, tokens: &RangeInclusive<u64>) -> bool {
        let within = |key: &RecordKey| key.token <= *tokens.end();
        let first = RecordKey::token_lower_bound(*tokens.start());
        let indexed = |backlog: &HintsForOwner| {
            let next = backlog.keys.range(&first..).next();
            next.is_some_and(|(key, _)| within(key))
        };
        let mut busy =
            self.active_keys.range(Location::from(&first)..).map(|(location, _)| location);
        !self.hints.complete
            || self.hints.by_owner.values().any(indexed)
            || busy.by_ref().take_while(|location| within(&location.key)).any(Location::is_hint)
    }

    /// Makes a merge that must be durable (`Job::MergeSynced`) wait for a write with fsync. Forces a
    /// write even if the merge changed nothing, since the stored record may never have been synced.
    pub(super) fn make_job_await_fsync(
        &self,
        waits: AwaitedStoreWrite,
        present: bool,
        sync: &mut bool,
    ) -> AwaitedStoreWrite {
        if self.durable_writes || !present {
            return waits;
        }
        match waits {
            AwaitedStoreWrite::No | AwaitedStoreWrite::ForVote(..) => waits,
            AwaitedStoreWrite::ForPendingWrites | AwaitedStoreWrite::ForNextWrite => {
                *sync = true;
                AwaitedStoreWrite::ForNextWrite
            }
        }
    }
}
