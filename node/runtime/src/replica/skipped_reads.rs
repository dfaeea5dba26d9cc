//! Lets a replica confirm or overwrite a record of which it remembers only the hash, without reading it.
//!
//! Replicas usually hold identical bytes. So the coordinator of a get names the hash of its own record, and a
//! replica that remembers the same hash *confirms* it. The coordinator of a write checks that merging the new
//! record into its old one yields exactly the new one, and names both in an [`Overwrite`]. A replica that
//! remembers the old hash would compute the same merge, so it stores the new record as it is.
//!
//! A wrong or outdated hash matches nothing. The replica does trust that the coordinator has checked the
//! merge, just as it trusts the version vector of any record from a member.
//!
//! In every other case, the replica reads its disk. That includes all repairs, handoffs and transfers,
//! because only the replication of a client's write has an `Overwrite`.

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::{
    storage::{RecordKey, expiry_gc_schedule::ScheduledTask, format, record_chunks},
    versions::{ModeState, VersionSet},
};

use super::{
    Replica,
    cache::RecordSummary,
    key_job::{ActiveKey, Finding, IncomingMerge, JobRequester, SkippedRead},
    local_record::{LocalRecord, StoredRecord, UnreadRecord},
    record_location::Location,
};
use crate::message::{Overwrite, RecordHash};

/// A peer's record that may replace this node's own.
pub(super) struct MatchedOverwrite {
    unread: UnreadRecord,
    bytes: Bytes,
    /// The hash of `bytes`.
    hash: RecordHash,
}

impl Replica {
    /// Returns the hash that a [`Job::Read`](super::Job::Read) of this key will probably find. The caller
    /// must compare it with the hash of the record that it gets.
    pub fn expected_record_hash(&self, key: &RecordKey) -> Option<RecordHash> {
        let location = key.into();
        let stored = match self.active_keys.get(&location) {
            Some(entry) if !entry.is_reading => entry.durable.stored()?,
            // The read waits for the write that replaces an unread record.
            Some(entry) if entry.unread.is_some() => entry.latest.stored()?,
            Some(_) | None => match self.cache.summary(&location) {
                Some(summary) => return Some(summary.hash),
                None => self.cache.peek_decoded(&location)?,
            },
        };
        Some(self.hash_of_record(key, stored))
    }

    /// Returns a key's cached record if it is large enough to be kept decoded. It may be outdated, so use it
    /// only if a replica confirms its hash.
    pub fn record_for_conditional_read(&self, key: &RecordKey) -> Option<Arc<StoredRecord>> {
        self.cache.peek_decoded(&key.into()).cloned()
    }

    /// Returns the hash by which nodes name a record to each other.
    pub fn hash_of_record(&self, key: &RecordKey, stored: &StoredRecord) -> RecordHash {
        self.hasher.hash_encoding(key, stored)
    }

    /// True if the key is idle, and its durable record is known to have this hash.
    pub(super) fn remembers_hash(&self, key: &RecordKey, hash: RecordHash) -> bool {
        let location = key.into();
        self.cache.summary(&location).is_some_and(|summary| summary.hash == hash)
            && !self.active_keys.contains_key(&location)
            && self.copies.may_store()
    }

    /// Returns what the table of hashes should remember of a durable record that is not suspect.
    pub(super) fn summarize(
        &mut self,
        location: &Location,
        stored: &StoredRecord,
    ) -> Option<RecordSummary> {
        // Chunks would cost a hash of megabytes, and the response for a strong key depends on its vote.
        let state = &stored.record.version_set;
        let is_strong = state.ballot().is_some() || stored.record.vote.is_some();
        if location.is_hint() || record_chunks::is_chunked(&stored.bytes) || is_strong {
            return None;
        }
        let mut tasks = ScheduledTask::timed_tasks_of(state);
        let cleanup = tasks.next();
        let has_more_tasks =
            tasks.next().is_some() || state.prunable_actors().len() >= self.prunable_actors_min;
        let overwritable = (is_plain(stored) && !has_more_tasks).then(|| UnreadRecord {
            merkle_hash: self.hasher.hash_stored_record(&location.key, stored),
            cleanup,
        });
        Some(RecordSummary { hash: self.hash_of_record(&location.key, stored), overwritable })
    }

    /// States that `new`, which this node has just coordinated, may overwrite `old` on other replicas. `None`
    /// if a replica that holds `old` would store anything else after a merge, or would have to read it
    /// anyway.
    pub(super) fn overwrite_if_exact(
        &self,
        key: &RecordKey,
        old: &StoredRecord,
        new: &StoredRecord,
    ) -> Option<Overwrite> {
        let (before, after) = (&old.record.version_set, &new.record.version_set);
        let is_exact = is_plain(old)
            && is_plain(new)
            && after.is_exact_successor_of(before, self.dot_allocator.uuid());
        is_exact
            .then(|| Overwrite::new(self.hash_of_record(key, old), self.hash_of_record(key, new)))
    }

    /// Returns what an idle key needs to store a peer's record as it is, if the peer has named the hash that
    /// this node remembers.
    pub(super) fn match_overwrite(
        &self,
        location: &Location,
        merge: &IncomingMerge,
    ) -> Option<MatchedOverwrite> {
        let (overwrite, bytes) = merge.overwrite.zip(merge.bytes.as_ref())?;
        let old = self.cache.summary(location).filter(|_| has_plain_mode(&merge.incoming))?;
        let hash = self.hasher.hash_encoded_bytes(&location.key, bytes);
        let is_match = old.hash != hash && overwrite == Overwrite::new(old.hash, hash);
        let unread = old.overwritable.filter(|_| is_match)?;
        Some(MatchedOverwrite { unread, bytes: bytes.clone(), hash })
    }

    /// Stores a peer's record over that of an idle key. Even a cached record is not decoded for that.
    pub(super) fn overwrite_unread(
        &mut self,
        io_ids: &mut u64,
        location: Location,
        caller: JobRequester,
        incoming: VersionSet,
        MatchedOverwrite { unread, bytes, hash }: MatchedOverwrite,
    ) {
        let read = SkippedRead::Overwritten(bytes.clone(), unread);
        self.findings.push_back((location.key.clone(), Finding::ReadSkipped(read)));
        let stored = StoredRecord::new(format::Record::from_version_set(incoming), bytes);
        stored.hash.set(hash.0);
        let mut entry = Box::new(ActiveKey::awaiting_store_read());
        entry.unread = Some(unread);
        entry.is_only_stored = !self.cache.has_record(&location);
        entry.latest = LocalRecord::Present(stored.into());
        self.store_latest_state(io_ids, &mut entry, &location, None, [(caller, None)].into());
        self.active_keys.insert(location, entry);
    }

    /// Forgets the records that a page of any scan shows to be corrupt, so that their next use reads the disk
    /// and recovers them. `rows` are store keys with their values.
    pub fn forget_corrupt_records(&mut self, rows: &[(Bytes, Bytes)]) {
        for (store_key, value) in rows {
            let Some(key) = RecordKey::parse_store_key(store_key) else { continue };
            let location = Location::own_record(key);
            let entry = self.active_keys.get_mut(&location);
            if (entry.is_some() || self.cache.may_know(&location))
                && !format::has_valid_checksums(&location.key, value)
            {
                self.cache.remove(&location);
                if let Some(entry) = entry {
                    entry.skips_cache = true;
                }
            }
        }
    }
}

/// True for a record of a bucket with siblings or last-write-wins that the store keeps in a single row.
fn is_plain(stored: &StoredRecord) -> bool {
    let record = &stored.record;
    has_plain_mode(&record.version_set)
        && !record.suspect
        && record.vote.is_none()
        && !record_chunks::is_chunked(&stored.bytes)
}

const fn has_plain_mode(state: &VersionSet) -> bool {
    matches!(state.mode(), ModeState::Siblings | ModeState::Lww { .. })
}
