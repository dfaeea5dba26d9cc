//! The local replica: every read and modification of this node's records goes through this module.
//!
//! Callers submit *jobs*, which run in order for each key (see `ActiveKey`). The first job reads the
//! record from the store. Jobs then merge or create versions in memory, and their changes share one
//! store write. Each new version therefore builds on all earlier jobs without locking or waiting for
//! the disk. Reads see only durable state, because a power failure could undo anything newer.
//!
//! A corrupt record must not be mistaken for an absent key. It does not count towards a quorum, and the
//! node does not create versions on top of it. When a copy from another node replaces it, the record
//! stays marked as *suspect* until all other replicas have been consulted.
//!
//! Access control, quorum sizes and key placement are the responsibility of the callers.

pub mod absent_key_tracking;
mod cache;
mod coordinate_write;
mod corruption;
mod counter;
mod counter_compaction;
mod data_dir_identity;
mod expiry;
mod fallback_counter_subtotals;
mod gc;
mod hint_index;
mod hint_queries;
mod io_batch_state;
mod io_batching;
mod job_queue;
mod key_job;
mod local_record;
mod merge;
pub mod merkle_hash;
mod paxos_jobs;
mod read_reply;
mod record_location;
mod retry_watermark;
mod secondary_index_entries;
mod size_limit;
mod skipped_reads;
mod store_writes;
mod strong_paxos;
mod unowned_record_removal;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
    sync::Arc,
};

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    limits::Limits,
    storage::{
        Command, IoId, RecordKey, UnreadableError,
        data_dir_identity::Identity,
        gc_epochs::{GcEpochs, slot_of_token},
        lost_range::LostTokenRange,
        merkle_trie::MerkleDepth,
        scan::StoreRange,
    },
    versions::{ContextMacKey, DotAllocator},
};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use quorate_wire::Limit;

use self::{
    absent_key_tracking::{RangeWriteTracker, RangeWriteTrackers},
    cache::RecordCache,
    corruption::CorruptionTracker,
    counter::CounterWriteState,
    expiry::expire,
    hint_index::HintIndex,
    io_batch_state::{BatchedRead, JobGroupIoBatches},
    key_job::{ActiveKey, AwaitedStoreWrite, NextStoreWriteFlags, StoreWritePurpose},
    local_record::encode_as_local_record,
    merkle_hash::RecordHasher,
};
use crate::local_copies::LocalCopies;

pub use self::{
    cache::HASH_TABLE_SLOT_BYTES,
    corruption::{Corruption, CorruptionId},
    hint_index::OwnerHintTotals,
    key_job::{
        ClientWriteJob, CompactionVoteRequest, CompletedRecordWrite, Finding, GcRequest,
        IncomingMerge, Job, JobRequester, JobResult, OpHandle, PendingRecordWrite,
        ReadReplyOptions, Rejection, SkippedRead,
    },
    local_record::{LocalRecord, PriorState, StoredRecord, UnreadRecord},
    paxos_jobs::{AcceptorVote, PaxosResult, Proposal},
    record_location::Location,
    retry_watermark::RetryWatermark,
};

/// The keys that have jobs in progress, the cache of records, and the index of hints.
#[derive(Debug)]
pub struct Replica {
    identity: Identity,
    dot_allocator: DotAllocator,
    /// The GC epoch of each slot. Incoming records with a lower value are rejected, because they could bring
    /// back deleted data.
    pub gc_epochs: GcEpochs,
    copies: LocalCopies,
    /// How many records this process has quarantined: set aside, because they may hold deleted data.
    quarantined_count: u64,
    /// Number of writes sent to the store so far.
    write_count: u64,
    /// True while the store persists a new reservation of actor epochs.
    is_extending_lease: bool,
    /// True if a full disk has rejected a write, and has not accepted a record or a probe since.
    is_disk_full: bool,
    /// True if completed writes survive a power cut (`durability = sync`).
    durable_writes: bool,
    active_keys: BTreeMap<Location, Box<ActiveKey>>,
    cache: RecordCache,
    hasher: RecordHasher,
    /// See [`Limits::prunable_actors_min`].
    prunable_actors_min: usize,
    hints: HintIndex,
    /// The state that counter writes need besides their records, such as unacknowledged increments.
    pub counters: CounterWriteState,
    /// The time by which writes age the operation ids of their keys.
    pub watermark: RetryWatermark,
    /// The depth of the Merkle trees.
    depth: MerkleDepth,
    /// For each Merkle leaf, how many writes of its records are in progress.
    writes_per_leaf: FxHashMap<u32, usize>,
    /// The store's writes in progress.
    pending_writes: FxHashMap<IoId, StoreWritePurpose>,
    /// The store's reads in progress.
    pending_reads: FxHashMap<IoId, BatchedRead>,
    slice: JobGroupIoBatches,
    /// Tracks the writes to the key ranges that transfers and write batches are filling.
    pub range_trackers: RangeWriteTrackers,
    /// The id of the last write that the store has completed or rejected.
    last_completed_write: IoId,
    /// The last I/O id issued before the store last lost records. Reads up to this id may be stale.
    last_io_before_gap: IoId,
    pending_write_bytes: usize,
    /// Total bytes of the values from other nodes that wait in queues, over all keys.
    /// Without a limit, a slow disk would fill the memory.
    queued_bytes: usize,
    commands: VecDeque<Command>,
    job_results: VecDeque<(JobRequester, Location, JobResult)>,
    corruption_reports: VecDeque<Corruption>,
    findings: VecDeque<(RecordKey, Finding)>,
    corruptions: CorruptionTracker,
    changes: VecDeque<CompletedRecordWrite>,
}

impl Replica {
    /// Creates the replica of a data directory. `durable_writes` is true if completed writes survive a power
    /// cut.
    pub fn new(
        identity: Identity,
        durable_writes: bool,
        limits: &Limits,
        gc_epochs: GcEpochs,
        cluster_key: &ContextMacKey,
    ) -> Self {
        Self {
            dot_allocator: DotAllocator::new(
                identity.uuid,
                identity.lease_start,
                identity.lease_end,
            ),
            identity,
            gc_epochs,
            copies: LocalCopies::default(),
            quarantined_count: 0,
            write_count: 0,
            is_extending_lease: false,
            is_disk_full: false,
            durable_writes,
            active_keys: BTreeMap::new(),
            cache: RecordCache::new(limits, identity.node),
            hasher: RecordHasher::new(cluster_key, identity.node),
            prunable_actors_min: limits.prunable_actors_min,
            hints: HintIndex::new(limits),
            counters: CounterWriteState::new(limits),
            watermark: RetryWatermark::default(),
            depth: MerkleDepth::MIN,
            writes_per_leaf: <_>::default(),
            pending_writes: <_>::default(),
            pending_reads: <_>::default(),
            slice: JobGroupIoBatches::default(),
            range_trackers: RangeWriteTrackers::default(),
            last_completed_write: IoId(0),
            last_io_before_gap: IoId(0),
            pending_write_bytes: 0,
            queued_bytes: 0,
            commands: VecDeque::new(),
            job_results: VecDeque::new(),
            corruption_reports: VecDeque::new(),
            findings: VecDeque::new(),
            corruptions: CorruptionTracker::new(limits.corrupt_records_max),
            changes: VecDeque::new(),
        }
    }

    /// Returns the data directory's identity. Dots may be allocated under a temporary UUID instead of its
    /// own.
    pub fn data_dir_identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the current GC epoch of the token's slot. Records carry it, so that replicas can reject copies
    /// that were read before a GC round.
    pub fn gc_epoch(&self, token: u64) -> GcEpoch {
        self.gc_epochs.epoch_of_slot(slot_of_token(token))
    }

    /// Returns the state of this node's copies, which decides whether they may count.
    pub const fn copies(&self) -> &LocalCopies {
        &self.copies
    }

    /// Lends that state for a [transition](crate::local_copies::transitions). Only recovery may call this.
    pub const fn copies_mut(&mut self) -> &mut LocalCopies {
        &mut self.copies
    }

    /// How many records this process has quarantined: set aside, because they may hold deleted data.
    pub const fn quarantined_count(&self) -> u64 {
        self.quarantined_count
    }

    /// Takes the oldest result of a job, with its recipient and the record that it concerns.
    pub fn poll_job_result(&mut self) -> Option<(JobRequester, Location, JobResult)> {
        self.job_results.pop_front()
    }

    /// Takes the next corrupt record that has to be recovered from the other replicas.
    pub fn poll_record_to_recover(&mut self) -> Option<Corruption> {
        self.corruption_reports.pop_front()
    }

    /// Takes the next finding of a job, with its key.
    pub fn poll_finding(&mut self) -> Option<(RecordKey, Finding)> {
        self.findings.pop_front()
    }

    /// Returns the id of the known corruption of this key's record, if any.
    pub fn corruption_id(&self, key: &RecordKey) -> Option<CorruptionId> {
        self.corruptions.corruption_id_at(&key.into())
    }

    /// Stops tracking the keys that were unreadable only because they lay in this lost token range.
    /// Returns the keys in the range that are still tracked as suspect.
    pub fn on_lost_range_recovered(&mut self, gap: LostTokenRange) -> Vec<RecordKey> {
        self.corruptions.on_lost_range_recovered(gap)
    }

    /// True if the key is unreadable or suspect, and no other replica can restore it.
    pub fn is_key_unrecoverable(&self, key: &RecordKey) -> bool {
        self.copies.may_skip_recovery(key) && self.corruption_id(key).is_some()
    }

    /// Stops tracking corruption of the keys that this node no longer owns.
    pub fn forget_unowned_corruption(&mut self, is_owned: impl Fn(&RecordKey) -> bool) {
        self.corruptions.retain(|key, _| is_owned(key));
    }

    /// Number of corrupt records being tracked.
    pub fn corrupt_record_count(&self) -> usize {
        self.corruptions.len()
    }

    /// Returns a number that changes whenever this node finds a corrupt record.
    pub const fn last_corruption_id(&self) -> CorruptionId {
        self.corruptions.newest_corruption_id()
    }

    /// Takes the next notification that the store has completed a write of a record.
    pub fn poll_record_change(&mut self) -> Option<CompletedRecordWrite> {
        self.changes.pop_front()
    }

    /// Returns the durable state of each key in the token range that has jobs or writes in progress.
    /// Skips hints, and keys that are still being read.
    pub fn durable_states_of_active_keys(
        &self,
        tokens: RangeInclusive<u64>,
    ) -> impl Iterator<Item = (&RecordKey, PriorState)> {
        let first = Location::own_record(RecordKey::token_lower_bound(*tokens.start()));
        let entries = self.active_keys.range(first..);
        entries
            .take_while(move |(location, _)| location.key.token <= *tokens.end())
            .filter(|(_, entry)| !entry.is_reading || entry.unread.is_some())
            .filter(|(location, _)| !location.is_hint())
            .map(|(location, entry)| (&location.key, entry.durable_state()))
    }

    /// Starts tracking writes to a range of this node's records. Call this before scanning the range.
    pub fn track_writes_in_range(&mut self, keys: StoreRange) -> RangeWriteTracker {
        let active = self.durable_states_of_active_keys(keys.token_range());
        let in_progress: Vec<Bytes> = active.map(|(key, _)| key.store_key()).collect();
        self.range_trackers.start_tracking(keys, &in_progress)
    }

    /// True if the key has no job in progress, no cached record and no known corruption.
    pub fn is_key_absent_from_memory(&self, key: &RecordKey) -> bool {
        let location = key.into();
        !self.active_keys.contains_key(&location)
            && !matches!(self.cache.peek(&location), Some(LocalRecord::Present(_)))
            && self.corruptions.corruption_id_at(&location).is_none()
    }

    /// True if the store certainly lacks the key, according to a range tracker. The result is valid only
    /// until the next job runs. Keys must be checked in ascending order.
    pub fn is_certainly_absent(
        &mut self,
        tracker: &RangeWriteTracker,
        key: &RecordKey,
        store_key: &Bytes,
    ) -> bool {
        // Scans do not report records lost to corruption, so keys in a gap need a point read.
        self.range_trackers.is_unseen(tracker, store_key)
            && self.copies.gaps_in(None, &(key.token..=key.token)).next().is_none()
    }

    /// Caches a key's absence, just proved by a range tracker, so that its next write needs no read.
    pub fn cache_key_as_absent(&mut self, key: &RecordKey) {
        self.cache.insert_absence(&key.into());
    }

    /// True if the store may already show a state of this key that the node does not know to be durable.
    pub fn has_write_in_flight(&self, key: &RecordKey) -> bool {
        let entry = self.active_keys.get(&key.into());
        entry.is_some_and(|entry| !entry.writes.is_empty())
    }

    /// Changes the depth of the Merkle trees, and recounts the writes in progress per leaf.
    pub fn set_merkle_tree_depth(&mut self, depth: MerkleDepth) {
        if self.depth != depth {
            let mut writing = FxHashMap::default();
            for token in self.tokens_being_written() {
                *writing.entry(depth.leaf_of_token(token)).or_default() += 1;
            }
            self.writes_per_leaf = writing;
            self.depth = depth;
        }
    }

    /// Returns the token of each write in progress, except those of hints. This visits all active keys.
    pub fn tokens_being_written(&self) -> impl Iterator<Item = u64> {
        let own = self.active_keys.iter().filter(|(location, _)| !location.is_hint());
        own.flat_map(|(location, entry)| {
            std::iter::repeat_n(location.key.token, entry.writes.len())
        })
    }

    /// True if a record of this Merkle leaf is being written.
    pub fn has_write_in_merkle_leaf(&self, leaf: u32) -> bool {
        self.writes_per_leaf.contains_key(&leaf)
    }

    /// Decodes bytes that were read from the store. Reuses the cached record if it has the same
    /// bytes.
    pub fn decode_with_cache(&self, location: &Location, bytes: &Bytes) -> LocalRecord {
        match self.cache.peek_decoded(location).filter(|stored| stored.has_same_encoding(bytes)) {
            Some(stored) => LocalRecord::Present(Arc::clone(stored)),
            None => LocalRecord::decode(&location.key, bytes),
        }
    }

    /// Returns the number of keys with work in progress, and the bytes of uncompleted store writes.
    pub fn active_key_and_write_byte_counts(&self) -> (usize, usize) {
        (self.active_keys.len(), self.pending_write_bytes)
    }

    /// Queues a job; its [`JobResult`] comes out of [`poll_job_result`](Self::poll_job_result).
    pub(crate) fn submit_job(
        &mut self,
        limits: &Limits,
        io_ids: &mut u64,
        location: Location,
        caller: JobRequester,
        job: Job,
    ) {
        self.quarantined_count += u64::from(matches!(job, Job::Quarantine(..)));
        let writes = !matches!(job, Job::Read | Job::ReadDurable | Job::ReadLatest);
        if writes && self.pending_write_bytes >= limits.store_bytes_max {
            return self.reject_job_over_limit(caller, location, Limit::StoreQueueBytes);
        }
        if let Some(entry) = self.active_keys.remove(&location) {
            return self.submit_to_busy_key(limits, io_ids, location, entry, caller, job);
        }
        let has_room = self.active_keys.len() < limits.replica_keys_max;
        if has_room
            && let Job::Merge(merge) = &job
            && let Some(matched) = self.match_overwrite(&location, merge)
            && let Job::Merge(merge) = job
        {
            return self.overwrite_unread(io_ids, location, caller, merge.incoming, matched);
        }
        let adds_versions = matches!(job, Job::Coordinate(_) | Job::Merge(_) | Job::MergeSynced(_));
        let from_cache = match (self.cache.get_and_mark_used(&location), &job) {
            (Some(present @ LocalRecord::Present(_)), _) => Some(present),
            (_, Job::DeleteIfUnchanged(_, unchanged)) => {
                unchanged.clone().map(LocalRecord::Present)
            }
            (absent, _) => absent.filter(|_| adds_versions),
        };
        match from_cache {
            // Serve a read of a cached record immediately, without creating an `ActiveKey`.
            Some(record_state) if matches!(job, Job::Read) => {
                self.reserve_more_actor_epochs(io_ids);
                self.job_results.push_back((caller, location, JobResult::Read(record_state)));
            }
            _ if !has_room => {
                self.reject_job_over_limit(caller, location, Limit::ReplicaKeys);
            }
            Some(record_state) => self.run_jobs(
                io_ids,
                location,
                Box::new(ActiveKey::from_cached_record(record_state)),
                Some((caller, job)),
            ),
            None if matches!(&job, Job::Merge(merge) if merge.is_known_absent)
                || matches!(&job, Job::Coordinate(intent) if intent.is_known_absent) =>
            {
                let entry =
                    Box::new(ActiveKey { is_reading: false, ..ActiveKey::awaiting_store_read() });
                self.run_jobs(io_ids, location, entry, Some((caller, job)));
            }
            None => {
                let mut entry = Box::new(ActiveKey::awaiting_store_read());
                if let Some(limit) = self.exceeded_queue_limit(limits, &entry, &job) {
                    return self.reject_job_over_limit(caller, location, limit);
                }
                self.queue_store_read(io_ids, location.clone(), caller.is_background(&job));
                self.enqueue(&mut entry, caller, job);
                self.active_keys.insert(location, entry);
            }
        }
    }

    pub(crate) fn reject_job_over_limit(
        &mut self,
        caller: JobRequester,
        location: Location,
        limit: Limit,
    ) {
        self.reject_job(caller, location, Rejection::Limit(limit));
    }

    pub(crate) fn reject_job(&mut self, caller: JobRequester, location: Location, why: Rejection) {
        self.job_results.push_back((caller, location, JobResult::Rejected(why)));
    }

    /// Empties the cache and invalidates all range trackers, because the store may have lost records.
    pub fn clear_cache(&mut self) {
        self.cache.clear();
        self.range_trackers = RangeWriteTrackers::default();
    }

    /// Handles the loss of records in a corrupt block: clears the cache, and repeats the reads and writes in
    /// progress. Otherwise a lost record could still appear to be stored, and would never be refetched.
    pub fn on_range_lost(&mut self, io_ids: &mut u64) {
        self.clear_cache();
        // The lost records may have had the only trace of this node's latest dots.
        self.dot_allocator.retire_actors();
        self.last_io_before_gap = IoId(*io_ids);
        let mut entries = std::mem::take(&mut self.active_keys);
        for (location, entry) in &mut entries {
            if !entry.writes.is_empty() && matches!(entry.latest, LocalRecord::Present(_)) {
                entry.force_chunk_rewrite();
                self.store_latest_state(io_ids, entry, location, None, <_>::default());
            }
        }
        self.active_keys = entries;
    }

    /// Runs the jobs that have waited for the store to read their key.
    fn on_key_read_from_store(
        &mut self,
        io_ids: &mut u64,
        location: Location,
        value: Result<Option<Bytes>, UnreadableError>,
    ) {
        let mut record_state = match &value {
            Ok(None) => LocalRecord::Absent,
            Ok(Some(bytes)) => self.decode_with_cache(&location, bytes),
            Err(_) => LocalRecord::Unreadable,
        };
        if let LocalRecord::Present(stored) = &record_state
            && let Some(summary) = self.cache.summary(&location)
            && summary.hash == self.hash_of_record(&location.key, stored)
        {
            summary.lend_hashes_to(stored);
        }
        if matches!(record_state, LocalRecord::Absent) {
            // An earlier read may have reported the key as corrupt because it lay in a since-closed gap.
            self.corruptions.on_record_repaired(&location);
        }
        if location.is_hint() && matches!(record_state, LocalRecord::Unreadable) {
            // An unreadable hint holds nothing to recover, and nobody reads the key's state from a
            // hint. So treat it as absent.
            self.corruption_reports.push_back(Corruption::Unreadable(location.clone()));
            record_state = LocalRecord::Absent;
        }
        if let Some(mut entry) = self.active_keys.remove(&location) {
            if record_state.may_lack_writes() && !location.is_hint() {
                let location = location.clone();
                let corruption = match record_state {
                    LocalRecord::Unreadable => Corruption::Unreadable(location),
                    LocalRecord::Absent | LocalRecord::Present(_) => Corruption::Suspect(location),
                };
                self.corruptions.on_corruption_found(&corruption);
                let id = self.corruptions.corruption_id_at(corruption.location());
                // Report the corruption only if no merge that repairs it is queued already.
                let recovery = |(_, job): &(_, Job)| {
                    matches!(
                        job,
                        Job::Merge(merge) if merge.repairs_corruption == id
                    )
                };
                if !entry.queue.iter().any(recovery) {
                    self.corruption_reports.push_back(corruption);
                }
            }
            assert!(
                entry.writes.is_empty(),
                "a read does not replace the state of a write in progress"
            );
            entry.is_reading = false;
            entry.from_cache = false;
            entry.corrupt_bytes =
                value.ok().flatten().filter(|_| matches!(record_state, LocalRecord::Unreadable));
            entry.latest = record_state.clone();
            entry.durable = record_state;
            self.run_jobs(io_ids, location, entry, None);
        }
    }

    /// Puts `entry` back among the active keys if it still has jobs or writes in progress. Otherwise
    /// moves its record to the cache, unless the record may lack writes (is suspect).
    ///
    /// The cache and its hashes are used only for idle keys, and every change makes its key active. So they
    /// stay current because each branch below replaces what they say about the key.
    fn release_key_if_idle(&mut self, location: Location, entry: Box<ActiveKey>) {
        if entry.is_reading || !entry.queue.is_empty() || !entry.writes.is_empty() {
            self.active_keys.insert(location, entry);
            return;
        }
        debug_assert!(
            entry.latest.encoded_bytes() == entry.durable.encoded_bytes(),
            "an idle key has no change that is not stored"
        );
        if let LocalRecord::Present(stored) = &entry.durable
            && !stored.record.suspect
            && !entry.skips_cache
        {
            let summary = self.summarize(&location, stored);
            if entry.is_only_stored {
                self.cache.insert_summary(&location, summary);
            } else {
                self.cache.insert(&location, stored, summary);
            }
        } else if entry.was_read
            && matches!(entry.durable, LocalRecord::Absent)
            && !entry.skips_cache
            && !location.is_hint()
        {
            self.cache.insert_absence(&location);
        } else {
            self.cache.remove(&location);
        }
    }

    /// Runs the queued jobs of a key whose record is in memory, and then the `new` job. Writes the record
    /// once if any job changed it. For a large record, some jobs may have to wait for that write.
    fn run_jobs(
        &mut self,
        io_ids: &mut u64,
        location: Location,
        mut entry: Box<ActiveKey>,
        mut new: Option<(JobRequester, Job)>,
    ) {
        self.queued_bytes -= std::mem::take(&mut entry.queued_bytes);
        entry.is_only_stored = false;
        let mut callers = SmallVec::new();
        let mut next = NextStoreWriteFlags::default();
        let allowance = if entry.queue.is_empty() { 0 } else { entry.copy_allowance_of_run() };
        while let Some((caller, job)) = entry.queue.pop_front().or_else(|| new.take()) {
            entry.skips_cache |= matches!(
                caller,
                JobRequester::BulkItem(..) | JobRequester::Expiry(_) | JobRequester::AntiEntropy(_)
            );
            if location.is_hint()
                && let Some(limit) = self.hints.exceeded_limit(&job)
            {
                self.reject_job_over_limit(caller, location.clone(), limit);
                continue;
            }
            // A cached state does not prove that the record is still on disk. Read it again first.
            if !next.changed && entry.must_reread_from_disk(&job) {
                self.queue_store_read(io_ids, location.clone(), caller.is_background(&job));
                entry.queued_bytes = job.peer_value_bytes();
                self.queued_bytes += entry.queued_bytes;
                entry.queue.push_front(caller.op_handle(), (caller, job));
                if let Some((caller, job)) = new {
                    self.enqueue(&mut entry, caller, job);
                }
                entry.is_reading = true;
                break;
            }
            let waits = self.run_job(io_ids, &mut entry, &location, caller, job, &mut next);
            let (writes, vote) = match waits {
                AwaitedStoreWrite::No => continue,
                AwaitedStoreWrite::ForNextWrite => (true, None),
                AwaitedStoreWrite::ForPendingWrites => (false, None),
                AwaitedStoreWrite::ForVote(vote, writes) => (writes, Some(Box::new(vote))),
            };
            next.changed |= writes;
            // A job that changed nothing may have seen state that is not durable yet. Its caller then
            // waits for the write that contains this state.
            if next.changed {
                callers.push((caller, vote));
            } else if let Some(write) = entry.writes.last_mut() {
                write.callers.push((caller, vote));
            } else {
                let durable = self.durable_writes || location.is_hint();
                let result = JobResult::once_stored(durable, vote);
                self.job_results.push_back((caller, location.clone(), result));
            }
            if !entry.queue.is_empty()
                && job_queue::copied_bytes(&entry.latest, callers.len()) >= allowance
            {
                self.pause_queue(&mut entry, new);
                break;
            }
        }
        if next.changed
            && let LocalRecord::Present(stored) = &entry.latest
        {
            if stored.record.suspect {
                self.corruptions.mark_record_overwritten(&location);
            } else {
                self.corruptions.on_record_repaired(&location);
            }
            // A Paxos vote is always synced: losing it could undo what a majority has agreed on.
            let sync = next.must_sync || !self.durable_writes && stored.record.vote.is_some();
            self.store_latest_state(
                io_ids,
                &mut entry,
                &location,
                sync.then(hint_index::fsync_barrier_write),
                callers,
            );
        }
        self.reserve_more_actor_epochs(io_ids);
        self.release_key_if_idle(location, entry);
    }

    /// Runs one job on a record in memory, and returns which write its result has to wait for.
    fn run_job(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        caller: JobRequester,
        job: Job,
        next: &mut NextStoreWriteFlags,
    ) -> AwaitedStoreWrite {
        let is_idle = !next.changed && entry.writes.is_empty();
        match job {
            // These jobs compare with the durable record, so they would miss a pending change. Reject them.
            Job::DeleteIfUnchanged(..) | Job::Quarantine(..) | Job::Gc(_) if !is_idle => {
                self.reject_job(caller, location.clone(), Rejection::PreconditionFailed);
                AwaitedStoreWrite::No
            }
            Job::Read | Job::ReadDurable => {
                entry.was_read = true;
                next.changed |= matches!(job, Job::ReadDurable) && entry.force_chunk_rewrite();
                let result = JobResult::Read(entry.durable.clone());
                self.job_results.push_back((caller, location.clone(), result));
                AwaitedStoreWrite::No
            }
            Job::ReadLatest => {
                let result = JobResult::Read(entry.latest.clone());
                self.job_results.push_back((caller, location.clone(), result));
                AwaitedStoreWrite::No
            }
            Job::Merge(merge) => self.apply_merge(entry, location, caller, merge),
            Job::MergeSynced(merge) => {
                let waits = self.apply_merge(entry, location, caller, merge);
                let present = entry.latest.version_set().is_some();
                self.make_job_await_fsync(waits, present, &mut next.must_sync)
            }
            Job::Coordinate(intent) => {
                self.run_client_write_job(io_ids, entry, location, caller, intent)
            }
            Job::Expire { before_ms } => expire(entry, location, before_ms),
            Job::DeleteIfUnchanged(record, _) => {
                self.drop_record_if_unchanged(io_ids, entry, location, caller, &record);
                AwaitedStoreWrite::No
            }
            Job::Quarantine(record, now_ms) => {
                self.quarantine_record(io_ids, entry, location, caller, &record, now_ms);
                AwaitedStoreWrite::No
            }
            Job::Remove => {
                if !next.changed {
                    self.delete_unconditionally(io_ids, entry, location);
                }
                AwaitedStoreWrite::ForPendingWrites
            }
            Job::EndRecovery { deletes_unreadable } => {
                self.finish_record_recovery(io_ids, entry, location, deletes_unreadable)
            }
            Job::Gc(agreed) => {
                self.collect_garbage(io_ids, entry, location, caller, agreed);
                AwaitedStoreWrite::No
            }
            Job::VoteOnCompaction(vote) => {
                match self.vote_on_compaction(entry, location, caller, &vote) {
                    AwaitedStoreWrite::No => AwaitedStoreWrite::No,
                    waits @ (AwaitedStoreWrite::ForNextWrite
                    | AwaitedStoreWrite::ForPendingWrites
                    | AwaitedStoreWrite::ForVote(..)) => {
                        self.make_job_await_fsync(waits, true, &mut next.must_sync)
                    }
                }
            }
            Job::CompactCounter(base) => self.commit_compaction(entry, location, caller, *base),
            Job::DeleteIndexEntry(stale, indexes) => {
                if is_idle {
                    self.drop_stale_index_entry(io_ids, entry, location, stale, &indexes);
                }
                AwaitedStoreWrite::No
            }
            Job::Promise(round) => {
                let voted = self.promise(entry, location, round);
                self.reply_when_vote_durable(location, caller, voted)
            }
            Job::Accept(state, base, _) => {
                let voted = self.accept(entry, location, state, &base);
                self.reply_when_vote_durable(location, caller, voted)
            }
            Job::Propose(proposal) => match self.propose(entry, location, *proposal) {
                Ok((result, waits)) => {
                    self.job_results.push_back((caller, location.clone(), result));
                    waits
                }
                Err(why) => {
                    self.reject_job(caller, location.clone(), why);
                    AwaitedStoreWrite::No
                }
            },
            Job::Recover(corruption, round, state) => {
                self.recover_strong_record(entry, location, corruption, round, state)
            }
        }
    }

    fn finish_record_recovery(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        deletes_unreadable: bool,
    ) -> AwaitedStoreWrite {
        match &entry.latest {
            LocalRecord::Present(stored) if stored.record.suspect => {
                entry.latest =
                    encode_as_local_record(&location.key, stored.record.version_set.clone(), false);
                return AwaitedStoreWrite::ForNextWrite;
            }
            LocalRecord::Unreadable if deletes_unreadable => {
                self.delete_unconditionally(io_ids, entry, location);
            }
            LocalRecord::Present(_) | LocalRecord::Unreadable | LocalRecord::Absent => {}
        }
        AwaitedStoreWrite::ForPendingWrites
    }
}
