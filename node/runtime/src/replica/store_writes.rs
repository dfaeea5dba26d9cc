//! Submits a key's new state to the store, and handles the completion or rejection of that write.
//!
//! Writes finish in submission order. Before a write reaches the store, the node adds the corresponding
//! updates to derived tables, such as indexes and Merkle trees, to the same batch.

use std::collections::hash_map::Entry;

use bytes::Bytes;
use quorate_model::storage::{BucketId, Command, IoId, RecordKey, Write, record_chunks};
use quorate_wire::Limit;
use smallvec::SmallVec;

use super::{
    Replica,
    io_batch_state::WriteKind,
    key_job::{
        ActiveKey, CompletedRecordWrite, JobResult, PendingRecordWrite, StoreWritePurpose,
        WaitingCallers, WriteInFlight, next_io_id,
    },
    local_record::LocalRecord,
    record_location::Location,
};

impl Replica {
    /// Sends the key's latest state to the store: writes its record, or deletes it if it is absent. The
    /// batch also has the write `extra`. `callers` are notified when it completes.
    pub(super) fn store_latest_state(
        &mut self,
        io_ids: &mut u64,
        entry: &mut ActiveKey,
        location: &Location,
        extra: Option<Write>,
        callers: WaitingCallers,
    ) {
        assert!(!entry.is_reading || entry.unread.is_some(), "a write knows what it replaces");
        assert!(
            !matches!(entry.latest, LocalRecord::Unreadable),
            "an unreadable record is not stored as absent"
        );
        let table = location.table();
        let key = location.store_key();
        self.range_trackers.on_write(location, &key);
        let new = entry.latest.encoded_bytes();
        let mut writes = match new {
            // Hints are not split into chunks, because they are short-lived and always sent in full.
            Some(value) if location.is_hint() => {
                let value = value.clone();
                vec![Write::Put { table, key, value }]
            }
            None if location.is_hint() => vec![Write::Delete { table, key }],
            Some(_) | None => {
                record_chunks::store_writes_for_record(key, new, entry.records_possibly_on_disk())
            }
        };
        entry.corrupt_bytes = None;
        if matches!(entry.latest, LocalRecord::Absent) {
            self.corruptions.on_record_repaired(location);
        }
        if !location.is_hint() {
            *self
                .writes_per_leaf
                .entry(self.depth.leaf_of_token(location.key.token))
                .or_default() += 1;
        }
        let kind = match (new, &extra) {
            (Some(_), _) => WriteKind::Put,
            (None, None) => WriteKind::Removal,
            (None, Some(_)) => WriteKind::Move,
        };
        writes.extend(extra);
        // Charge for memory, not just for the bytes written: both the new record and the durable one that it
        // replaces stay in memory until the write completes.
        let is_first = entry.writes.is_empty() && !location.is_hint();
        let replaced = entry.durable.encoded_bytes().filter(|_| is_first);
        let written: usize = writes.iter().map(Write::size_bytes).sum();
        let size = written.max(new.map_or(0, Bytes::len)) + replaced.map_or(0, Bytes::len);
        self.write_count += 1;
        self.pending_write_bytes += size;
        self.hints.add_bytes_in_flight(location, size);
        let io_id = self.add_to_batch(io_ids, entry, (location.clone(), size), kind, writes);
        entry.writes.push(WriteInFlight { io_id, state: entry.latest.clone(), callers });
    }

    /// Returns this node's own records that the store command `io_id` writes. Hints are not among them.
    pub fn records_in_store_command(
        &self,
        io_id: IoId,
    ) -> impl Iterator<Item = PendingRecordWrite<'_>> {
        let records = match self.pending_writes.get(&io_id) {
            Some(StoreWritePurpose::Records { records, .. }) => &records[..],
            Some(StoreWritePurpose::EpochLease { .. } | StoreWritePurpose::DiskProbe) | None => &[],
        };
        records
            .chunk_by(|(left, _), (right, _)| {
                self.depth.leaf_of_token(left.key.token)
                    == self.depth.leaf_of_token(right.key.token)
            })
            .flat_map(move |of_leaf| self.writes_in_merkle_leaf(io_id, of_leaf))
    }

    /// Returns the writes of those records of a batch that are in one Merkle leaf.
    fn writes_in_merkle_leaf<'a>(
        &'a self,
        io_id: IoId,
        records: &'a [(Location, usize)],
    ) -> impl Iterator<Item = PendingRecordWrite<'a>> {
        let own: SmallVec<(&RecordKey, &ActiveKey), 4> = records
            .iter()
            .filter(|(location, _)| !location.is_hint())
            .map(|(location, _)| (&location.key, &*self.active_keys[location]))
            .collect();
        let in_flight: usize = own.iter().map(|(_, entry)| entry.writes.len()).sum();
        let leaf = self.depth.leaf_of_token(records[0].0.key.token);
        let is_alone_in_leaf = self.writes_per_leaf.get(&leaf) == Some(&in_flight);
        let count = own.len();
        own.into_iter().enumerate().map(move |(number, (key, entry))| {
            let at = entry.writes.partition_point(|write| write.io_id < io_id);
            PendingRecordWrite {
                key,
                new: &entry.writes[at].state,
                entry,
                is_alone_in_leaf,
                is_last_in_leaf: number + 1 == count,
                pending: &entry.writes[..at],
            }
        })
    }

    /// True if a record of this bucket has a job or a write in progress. It visits all active keys.
    pub fn has_jobs_in_bucket(&self, bucket: BucketId) -> bool {
        self.active_keys.keys().any(|location| location.key.bucket == bucket && !location.is_hint())
    }

    /// Counts the derived rows in the store command `io_id` towards the limit of the store's queue.
    pub(crate) fn charge_derived_row_bytes(&mut self, io_id: IoId, bytes: usize) {
        if let Some(StoreWritePurpose::Records { derived_bytes, .. }) =
            self.pending_writes.get_mut(&io_id)
        {
            *derived_bytes += bytes;
            self.pending_write_bytes += bytes;
        }
    }

    /// Handles a write of the replica that the store has completed.
    pub fn on_store_write_completed(&mut self, io_ids: &mut u64, io_id: IoId, durable: bool) {
        let records = match self.untrack_finished_write(io_id) {
            StoreWritePurpose::DiskProbe => {
                self.is_disk_full = false;
                return;
            }
            StoreWritePurpose::EpochLease { uuid, end } => {
                return self.on_actor_epochs_reserved(uuid, end);
            }
            StoreWritePurpose::Records { records, .. } => records,
        };
        self.begin_job_group();
        for (location, _) in records {
            let (mut entry, write) = self.take_key_and_oldest_write(&location, io_id);
            let new = write.state;
            // A full disk may still accept deletions.
            self.is_disk_full &= !matches!(new, LocalRecord::Present(_));
            self.hints.update_after_store_write(&location, &new);
            let old = entry.durable_state();
            (entry.durable, entry.unread, entry.is_reading) = (new.clone(), None, false);
            self.changes.push_back(CompletedRecordWrite { location: location.clone(), old, new });
            for (caller, voted) in write.callers {
                let result = JobResult::once_stored(durable, voted);
                self.job_results.push_back((caller, location.clone(), result));
            }
            self.resume_queued_jobs(io_ids, location, entry);
        }
        self.end_job_group(io_ids);
    }

    /// Handles a write of the replica that a full disk has rejected; nothing of it was applied.
    ///
    /// The state in memory is discarded, but a dot allocated there may already have been sent to other
    /// replicas. So every key must continue under a new actor id, or that dot could be allocated twice.
    pub fn on_disk_full(&mut self, io_ids: &mut u64, io_id: IoId) {
        self.dot_allocator.retire_actors();
        self.is_disk_full = true;
        let records = match self.untrack_finished_write(io_id) {
            StoreWritePurpose::DiskProbe => return,
            StoreWritePurpose::EpochLease { .. } => {
                self.is_extending_lease = false;
                return;
            }
            StoreWritePurpose::Records { records, .. } => records,
        };
        for (location, _) in records {
            let (mut entry, rejected) = self.take_key_and_oldest_write(&location, io_id);
            if entry.writes.is_empty() {
                entry.latest = entry.durable.clone();
                if matches!(entry.durable, LocalRecord::Unreadable) {
                    self.corruptions.on_overwrite_rejected(&location);
                }
                if entry.unread.take().is_some() {
                    self.queue_store_read(io_ids, location.clone(), false);
                }
            }
            for (caller, _) in rejected.callers {
                self.reject_job_over_limit(caller, location.clone(), Limit::DiskFull);
            }
            self.resume_queued_jobs(io_ids, location, entry);
        }
    }

    /// Finds out whether a full disk has space again. A record that is being written shows that too, so this
    /// adds a write only if none is in flight.
    pub(super) fn probe_full_disk(&mut self, io_ids: &mut u64) {
        if self.pending_writes.is_empty() {
            let io_id = next_io_id(io_ids);
            self.commands.push_back(Command::Write { io_id, writes: vec![Write::disk_probe()] });
            self.pending_writes.insert(io_id, StoreWritePurpose::DiskProbe);
        }
    }

    /// Releases the accounting of a write that the store has completed or rejected, and returns its purpose.
    fn untrack_finished_write(&mut self, io_id: IoId) -> StoreWritePurpose {
        // Change feeds and index builds rely on writes completing in order, even across keys.
        assert!(self.last_completed_write < io_id, "writes complete in order");
        self.last_completed_write = io_id;
        let work = self.pending_writes.remove(&io_id).expect("only issued writes complete");
        let StoreWritePurpose::Records { records, derived_bytes } = &work else {
            return work;
        };
        self.pending_write_bytes -= derived_bytes;
        for (location, bytes) in records {
            self.pending_write_bytes -= bytes;
            self.hints.release_bytes_in_flight(location, *bytes);
            if !location.is_hint()
                && let Entry::Occupied(mut count) =
                    self.writes_per_leaf.entry(self.depth.leaf_of_token(location.key.token))
            {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
        work
    }

    /// Removes a key from `active_keys`, and returns it together with its oldest in-flight write.
    fn take_key_and_oldest_write(
        &mut self,
        location: &Location,
        io_id: IoId,
    ) -> (Box<ActiveKey>, WriteInFlight) {
        let mut entry =
            self.active_keys.remove(location).expect("a key is active until its writes end");
        let write = entry.writes.remove(0);
        assert_eq!(write.io_id, io_id, "the writes of a key complete in order");
        (entry, write)
    }
}
