//! Removes records when the ownership of keys changes.
//!
//! A record that this node no longer owns is deleted or put into quarantine only if it has not
//! changed since the caller read it. This module also lists the peers whose writes were accepted
//! but not yet acknowledged, which matters when the ring changes.

use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_model::storage::{
    RecordKey, Table, Write, format,
    gc_epochs::slot_of_token,
    stale_record_quarantine::{self, QuarantineKey},
};
use quorate_ring::MemberId;
use quorate_wire::QuarantineReason;

use super::{
    Replica,
    hint_index::fsync_barrier_write,
    key_job::{ActiveKey, Job, JobRequester, Rejection},
    local_record::LocalRecord,
    record_location::Location,
};
use crate::message::RpcId;

impl Replica {
    /// Returns the locations that have jobs or writes in progress. A scan of the store may not see
    /// their latest state.
    pub fn records_with_pending_jobs(&self) -> impl Iterator<Item = &Location> {
        self.active_keys.keys()
    }

    /// True if one of this node's own records with these tokens is about to be removed. A scan may still see
    /// that record.
    pub fn has_pending_removal_in(&self, tokens: RangeInclusive<u64>) -> bool {
        let first = Location::own_record(RecordKey::token_lower_bound(*tokens.start()));
        let mut own = self
            .active_keys
            .range(first..)
            .take_while(|(location, _)| location.key.token <= *tokens.end())
            .filter(|(location, _)| !location.is_hint());
        own.any(|(_, entry)| {
            let removes = |(_, job): &(_, Job)| {
                matches!(job, Job::DeleteIfUnchanged(..) | Job::Quarantine(..))
            };
            let mut writes = entry.writes.iter();
            entry.queue.iter().any(removes)
                || writes.any(|write| matches!(write.state, LocalRecord::Absent))
        })
    }

    /// Returns a write that forces an fsync, unless the records just scanned in `tokens` are already durable.
    pub fn fsync_barrier_if_needed(&self, tokens: RangeInclusive<u64>) -> Option<Write> {
        let mut active = self.durable_states_of_active_keys(tokens);
        let is_synced =
            self.durable_writes && !active.any(|(key, _)| self.has_write_in_flight(key));
        (!is_synced).then(fsync_barrier_write)
    }

    /// Returns the peers' write requests that this replica has accepted but not yet acknowledged.
    pub fn unacked_peer_writes(&self) -> Vec<(MemberId, RpcId)> {
        let mut peers = Vec::new();
        for entry in self.active_keys.values() {
            let queued = entry.queue.iter().filter(|(_, job)| is_peer_write_job(job));
            peers.extend(queued.filter_map(|(caller, _)| caller.peer_awaiting_ack()));
            for write in &entry.writes {
                peers.extend(
                    write.callers.iter().filter_map(|(caller, _)| caller.peer_awaiting_ack()),
                );
            }
        }
        peers
    }

    /// Deletes the record if its durable state is still `record`.
    pub(super) fn drop_record_if_unchanged(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        record: &Bytes,
    ) {
        if location.is_hint() && !self.gc_epochs.may_delete_hint(slot_of_token(location.key.token))
        {
            return self.reject_job(caller, location.clone(), Rejection::PreconditionFailed);
        }
        if let Some(hint) = entry.durable.version_set().filter(|_| location.is_hint()) {
            self.counters.fallback_subtotals.cache_delivered_hint(
                &location.key,
                hint,
                record.len(),
            );
        }
        self.delete_if_unchanged(io_ids, entry, location, caller, record, None);
    }

    /// Sets the record aside for an operator (quarantines it), if its durable bytes still equal `record`.
    pub(super) fn quarantine_record(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        record: &Bytes,
        since_ms: u64,
    ) {
        let quarantined =
            QuarantineKey { key: location.key.clone(), hint_for: location.hint_for, since_ms };
        let put = Write::Put {
            table: Table::Meta,
            key: quarantined.store_key(),
            value: stale_record_quarantine::encode_reason_and_record(
                QuarantineReason::OutOfRing,
                record,
            ),
        };
        self.delete_if_unchanged(io_ids, entry, location, caller, record, Some(put));
    }

    /// Deletes the record, whatever its state.
    pub(super) fn delete_unconditionally(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
    ) {
        if matches!(entry.latest, LocalRecord::Absent) {
            return;
        }
        entry.latest = LocalRecord::Absent;
        self.store_latest_state(io_ids, entry, location, None, <_>::default());
    }

    /// Deletes a record, in one batch with the write `extra`. Does so only if the record's durable bytes
    /// still equal `record`, or if both are unreadable.
    fn delete_if_unchanged(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        record: &Bytes,
        extra: Option<Write>,
    ) {
        assert!(entry.writes.is_empty(), "the removal of a record overtakes no write");
        // A record that changed since the caller read it may contain writes that no other node has.
        let same = match &entry.durable {
            LocalRecord::Present(stored) => stored.bytes == *record,
            LocalRecord::Absent => record.is_empty(),
            LocalRecord::Unreadable => format::decode(&location.key, record).is_err(),
        };
        if !same {
            return self.reject_job(caller, location.clone(), Rejection::PreconditionFailed);
        }
        entry.latest = LocalRecord::Absent;
        self.store_latest_state(io_ids, entry, location, extra, [(caller, None)].into());
    }
}

/// Returns true for the jobs that store something for a peer.
const fn is_peer_write_job(job: &Job) -> bool {
    matches!(job, Job::Merge(_) | Job::MergeSynced(_) | Job::Promise(_) | Job::Accept(..))
}
