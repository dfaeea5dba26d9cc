//! Per-key job queues, and the cancellation of queued jobs.
//!
//! Jobs queue while their record is being read, or overwritten without a read. Puts and merges also queue
//! when the key already has [`key_writes_max`](Limits::key_writes_max) writes in flight, and are then
//! combined into one write (group commit).
//!
//! Each job that changes a record copies all of it. So the jobs of a large record also wait while those in
//! flight have made [`COPIED_BYTES_MAX`], or one batch of tiny writes could hold the node's lock for seconds.
//!
//! Only queued jobs can be cancelled, which guarantees that a cancelled job had no effect. A job that
//! has started always runs to completion.

use bytes::Bytes;
use quorate_model::limits::Limits;
use quorate_wire::Limit;

use super::{
    Replica,
    key_job::{ActiveKey, Job, JobRequester, JobResult, OpHandle},
    local_record::LocalRecord,
    record_location::Location,
};

/// Queued values from other nodes take at most `store_bytes_max` divided by this number.
const QUEUED_BYTES_LIMIT_DIVISOR: usize = 4;

/// The bytes that the jobs of one key may copy before further jobs wait for their writes.
const COPIED_BYTES_MAX: usize = 32 << 20;

/// Estimates the bytes that `jobs` have copied to arrive at `state`.
pub(super) fn copied_bytes(state: &LocalRecord, jobs: usize) -> usize {
    jobs * state.encoded_bytes().map_or(0, Bytes::len)
}

impl ActiveKey {
    /// Returns how many bytes further jobs may copy before some write in flight has to complete.
    fn copy_allowance(&self) -> usize {
        let copied =
            self.writes.iter().map(|write| copied_bytes(&write.state, write.callers.len()));
        COPIED_BYTES_MAX.saturating_sub(copied.sum())
    }

    /// Returns how many bytes one run of the queue may copy. A full queue runs even without an allowance, and
    /// its jobs must then still share a write, or they would fill the store's queue.
    pub(super) fn copy_allowance_of_run(&self) -> usize {
        self.copy_allowance().max(COPIED_BYTES_MAX / 2)
    }
}

impl Replica {
    /// Starts, queues or rejects a job for a key that has work in progress.
    pub(super) fn submit_to_busy_key(
        &mut self,
        limits: &Limits,
        io_ids: &mut u64,
        location: Location,
        mut entry: Box<ActiveKey>,
        caller: JobRequester,
        job: Job,
    ) {
        let is_hot = entry.writes.len() >= limits.key_writes_max
            || !entry.queue.is_empty()
            || entry.copy_allowance() == 0;
        let should_wait =
            entry.is_reading || is_hot && matches!(job, Job::Merge(_) | Job::Coordinate(_));
        match self.exceeded_queue_limit(limits, &entry, &job) {
            None if should_wait => self.enqueue(&mut entry, caller, job),
            Some(limit) if entry.is_reading => {
                self.reject_job_over_limit(caller, location.clone(), limit);
            }
            // The queued jobs cannot change what is durable now, so a read need not start them.
            _ if is_hot && matches!(job, Job::Read) => {
                let result = JobResult::Read(entry.durable.clone());
                self.job_results.push_back((caller, location.clone(), result));
            }
            // Never reject jobs on a hot key. Run the queue early if it is full, or if this job cannot wait.
            _ => return self.run_jobs(io_ids, location, entry, Some((caller, job))),
        }
        self.active_keys.insert(location, entry);
    }

    /// Returns the limit that queuing this job would exceed, if any.
    pub(super) fn exceeded_queue_limit(
        &self,
        limits: &Limits,
        entry: &ActiveKey,
        job: &Job,
    ) -> Option<Limit> {
        if entry.queue.len() >= limits.key_queue_max {
            return Some(Limit::KeyQueue);
        }
        let bytes_max = limits.store_bytes_max / QUEUED_BYTES_LIMIT_DIVISOR;
        // Limit each key to half of the budget, so that one stalled read cannot block all other keys.
        let is_full = self.queued_bytes > bytes_max || entry.queued_bytes > bytes_max / 2;
        (is_full && job.peer_value_bytes() > 0).then_some(Limit::StoreQueueBytes)
    }

    pub(super) fn enqueue(&mut self, entry: &mut ActiveKey, caller: JobRequester, job: Job) {
        let bytes = job.peer_value_bytes();
        entry.queued_bytes += bytes;
        self.queued_bytes += bytes;
        entry.queue.push_back(caller.op_handle(), (caller, job));
    }

    /// Leaves the rest of a queue that was being run, and the `new` job, until a write of the key has ended.
    pub(super) fn pause_queue(&mut self, entry: &mut ActiveKey, new: Option<(JobRequester, Job)>) {
        entry.queued_bytes = entry.queue.iter().map(|(_, job)| job.peer_value_bytes()).sum();
        self.queued_bytes += entry.queued_bytes;
        if let Some((caller, job)) = new {
            self.enqueue(entry, caller, job);
        }
    }

    /// Starts the jobs that have waited for a write of their key to end.
    pub(super) fn resume_queued_jobs(
        &mut self,
        io_ids: &mut u64,
        location: Location,
        entry: Box<ActiveKey>,
    ) {
        // Cancelled jobs still count in `queued_bytes`, which only `run_jobs` resets.
        let has_no_jobs = entry.queue.is_empty() && entry.queued_bytes == 0;
        // Wait for half of the allowance, so that several jobs share the next write.
        if entry.is_reading || has_no_jobs || entry.copy_allowance() < COPIED_BYTES_MAX / 2 {
            self.release_key_if_idle(location, entry);
        } else {
            self.run_jobs(io_ids, location, entry, None);
        }
    }

    /// Removes an operation's waiting jobs from the key's queue. Returns false if there are none: they
    /// were already done, or never submitted.
    pub fn cancel_queued_jobs(&mut self, location: impl Into<Location>, op: OpHandle) -> bool {
        let Some(entry) = self.active_keys.get_mut(&location.into()) else {
            return false;
        };
        !entry.queue.remove(Some(op)..=Some(op)).is_empty()
    }
}
