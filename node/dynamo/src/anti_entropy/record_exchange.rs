//! Transfers differing records in batches while the comparison continues to search for more.
//!
//! A congestion *window* limits the number of batches in flight. It grows with each fast response, and
//! drops to one after a slow response. This keeps a high-latency link busy without causing queueing and
//! timeouts on a low-bandwidth link.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::{gc_epoch::GcEpoch, storage::RecordKey};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    message::{
        ReplicaKeyState, RpcId,
        anti_entropy::{BatchLimits, TreeMessage},
    },
    replica::{Job, JobRequester, JobResult, LocalRecord},
};

use super::{
    pending_request::{PendingRequest, SessionStats, first_attempt_timeout},
    record_merger::{RecordMerger, SentRecord},
};

/// Maximum number of batches in flight.
const BATCHES_IN_FLIGHT_MAX: usize = 4;
/// Number of keys in the first pull, when the record sizes are not known yet.
const KEYS_IN_FIRST_PULL: usize = 64;

/// Tracks the mean size of transferred records, to avoid reading more than fit into a batch.
#[derive(Debug, Default)]
struct MeanRecordSize {
    count: usize,
    bytes: usize,
}

impl MeanRecordSize {
    const fn observe_record_size(&mut self, record: &Bytes) {
        self.count += 1;
        self.bytes = self.bytes.saturating_add(record.len());
    }

    /// Returns how many records probably fit into `free_bytes` bytes; `None` until a record is known.
    fn records_that_fit(&self, free_bytes: usize) -> Option<usize> {
        let mean = self.bytes.checked_div(self.count)?;
        Some(free_bytes / (mean + 1) + 1)
    }
}

/// The records that one comparison has yet to pull or push.
#[derive(Debug)]
pub(super) struct RecordExchange {
    peer: MemberId,
    /// The id of the session, to which the replica returns the results of the jobs.
    task: u64,
    limits: BatchLimits,
    sizes: MeanRecordSize,
    pulls: VecDeque<RecordKey>,
    /// The pulled keys that are pushed afterwards, so that the peer gets the merged record.
    push_after_pull: BTreeSet<RecordKey>,
    merger: RecordMerger,
    pushes: VecDeque<RecordKey>,
    /// The keys that are being read for the next batch to push.
    reading: BTreeSet<RecordKey>,
    push_batch: Vec<SentRecord>,
    push_bytes: usize,
    in_flight: Vec<PendingRequest>,
    window: usize,
    is_push_rejected: bool,
}

impl RecordExchange {
    pub(super) fn new(peer: MemberId, task: u64, limits: BatchLimits) -> Self {
        Self {
            peer,
            task,
            limits,
            sizes: MeanRecordSize::default(),
            pulls: VecDeque::new(),
            push_after_pull: BTreeSet::new(),
            merger: RecordMerger::default(),
            pushes: VecDeque::new(),
            reading: BTreeSet::new(),
            push_batch: Vec::new(),
            push_bytes: 0,
            in_flight: Vec::new(),
            window: 1,
            is_push_rejected: false,
        }
    }

    /// Queues keys that differ. `pulls` must be in ascending order.
    pub(super) fn enqueue(&mut self, pulls: Vec<RecordKey>, pushes: Vec<RecordKey>) {
        for key in pushes {
            if pulls.binary_search(&key).is_ok() {
                self.push_after_pull.insert(key);
            } else {
                self.pushes.push_back(key);
            }
        }
        self.pulls.extend(pulls);
    }

    /// True if the queue is short enough for the comparison to search for more differences.
    pub(super) fn has_capacity(&self) -> bool {
        self.pulls.len() + self.pushes.len() < BATCHES_IN_FLIGHT_MAX * self.limits.batch_keys
    }

    /// True if all records have moved, or were rejected.
    pub(super) fn is_idle(&self) -> bool {
        self.pulls.is_empty()
            && self.pushes.is_empty()
            && self.reading.is_empty()
            && self.push_batch.is_empty()
            && self.in_flight.is_empty()
            && self.merger.is_idle()
    }

    pub(super) const fn has_rejections(&self) -> bool {
        self.is_push_rejected || self.merger.failed > 0
    }

    /// Returns when a request must be repeated.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.in_flight.iter().map(|request| request.resend_at).min()
    }

    pub(super) fn expects_response(&self, id: RpcId) -> bool {
        self.in_flight.iter().any(|request| request.rpc == id)
    }

    /// Removes and returns the request with this id, when its response arrives.
    pub(super) fn remove_in_flight_request(&mut self, id: RpcId) -> Option<PendingRequest> {
        let at = self.in_flight.iter().position(|request| request.rpc == id)?;
        Some(self.in_flight.remove(at))
    }

    /// Merges received records and resends overdue requests. Fails if the peer does not respond.
    pub(super) fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        stats: &mut SessionStats,
    ) -> Result<(), &'static str> {
        self.merger.submit_next_batch(cx, self.peer, self.task);
        if self.pulls.is_empty() && self.in_flight.is_empty() && self.merger.is_idle() {
            // These keys' pulled records were rejected before merging, so no job result queued their push.
            self.pushes.extend(std::mem::take(&mut self.push_after_pull));
        }
        self.in_flight.iter_mut().try_for_each(|request| request.resend_if_due(cx, stats))
    }

    /// Sends as many batches as the window allows, and reads the next batch ahead.
    pub(super) fn send_batches(&mut self, cx: &mut Cx<'_>, stats: &mut SessionStats) {
        let BatchLimits { batch_keys, batch_bytes, .. } = self.limits;
        while self.in_flight.len() < self.window {
            let is_complete =
                self.is_batch_full() || (self.pushes.is_empty() && !self.push_batch.is_empty());
            let message = if is_complete && self.reading.is_empty() {
                self.push_bytes = 0;
                let records = std::mem::take(&mut self.push_batch);
                TreeMessage::Push { records }
            } else if !self.pulls.is_empty() && self.merger.waiting.is_empty() {
                let fitting =
                    self.sizes.records_that_fit(batch_bytes).unwrap_or(KEYS_IN_FIRST_PULL);
                let count = fitting.min(batch_keys).min(self.pulls.len());
                let record_keys = self.pulls.drain(..count).collect();
                TreeMessage::Pull { record_keys }
            } else {
                break;
            };
            self.in_flight.push(PendingRequest::start(cx, self.peer, message, stats));
        }
        if self.reading.is_empty() && !self.is_batch_full() {
            let fitting = self.sizes.records_that_fit(batch_bytes - self.push_bytes).unwrap_or(1);
            let limit = fitting.min(batch_keys - self.push_batch.len());
            let count = limit.min(cx.limits.keys_per_replica_job_group()).min(self.pushes.len());
            self.reading.extend(self.pushes.drain(..count));
            cx.batch_replica_jobs(|cx| {
                for key in &self.reading {
                    cx.submit_job_for_requester(
                        JobRequester::AntiEntropy(self.task),
                        key,
                        Job::Read,
                    );
                }
            });
        }
    }

    const fn is_batch_full(&self) -> bool {
        self.push_bytes >= self.limits.batch_bytes
            || self.push_batch.len() >= self.limits.batch_keys
    }

    /// Handles the response to a pull or push.
    pub(super) fn on_response(
        &mut self,
        cx: &Cx<'_>,
        request: PendingRequest,
        response: TreeMessage,
        stats: &mut SessionStats,
    ) -> Result<(), &'static str> {
        let is_quick =
            cx.now.mono.since(request.sent_at) < first_attempt_timeout(cx, self.peer) / 2;
        self.window = if is_quick { BATCHES_IN_FLIGHT_MAX.min(self.window + 1) } else { 1 };
        match (request.message, response) {
            (TreeMessage::Pull { record_keys }, TreeMessage::Pulled { records }) => {
                self.on_pull_response(record_keys, records, stats)
            }
            (TreeMessage::Push { records }, TreeMessage::Pushed { failed }) => {
                let stored = (records.len() as u64).saturating_sub(failed.into());
                self.is_push_rejected |= failed > 0;
                stats.moved_keys += stored;
                stats.behind_keys = stats.behind_keys.saturating_sub(stored);
                Ok(())
            }
            _ => Err("unexpected response type"),
        }
    }

    fn on_pull_response(
        &mut self,
        requested: Vec<RecordKey>,
        records: Vec<(RecordKey, ReplicaKeyState, GcEpoch)>,
        stats: &mut SessionStats,
    ) -> Result<(), &'static str> {
        let mut missing = BTreeSet::from_iter(requested);
        let before = missing.len();
        for (key, state, gc_epoch) in records.into_iter().filter(|(key, ..)| missing.remove(key)) {
            if let ReplicaKeyState::Present(bytes) = state {
                self.sizes.observe_record_size(&bytes);
                self.merger.waiting.push_back((key, bytes, gc_epoch));
            } else if !self.queue_push_after_pull(&key) {
                // The record is gone or unreadable since it was listed. The next pass finds what remains.
                stats.behind_keys = stats.behind_keys.saturating_sub(1);
            }
        }
        if missing.len() == before {
            return Err("the peer has none of the records");
        }
        self.pulls.extend(missing);
        Ok(())
    }

    /// Queues the push of a key whose pull has ended. Returns false if it needs none.
    fn queue_push_after_pull(&mut self, key: &RecordKey) -> bool {
        let needs_push = self.push_after_pull.remove(key);
        self.pushes.extend(needs_push.then(|| key.clone()));
        needs_push
    }

    /// Handles the end of a job of the replica: the merge of a pulled record, or the read of one to push.
    pub(super) fn on_job_done(
        &mut self,
        key: &RecordKey,
        done: &JobResult,
        gc_epoch: GcEpoch,
        stats: &mut SessionStats,
    ) {
        if !self.reading.remove(key) {
            let is_stored = self.merger.on_job_done(done);
            let is_repaired = !self.queue_push_after_pull(key) && is_stored;
            stats.moved_keys += u64::from(is_stored);
            stats.behind_keys = stats.behind_keys.saturating_sub(is_repaired.into());
        } else if let JobResult::Read(LocalRecord::Present(stored)) = done {
            self.sizes.observe_record_size(&stored.bytes);
            if self.is_batch_full() {
                // Concurrent reads have filled the batch, so this record goes into the next one.
                return self.pushes.push_front(key.clone());
            }
            self.push_bytes += stored.bytes.len();
            self.push_batch.push((key.clone(), stored.bytes.clone(), gc_epoch));
        } else if let JobResult::Read(_) = done {
            stats.behind_keys = stats.behind_keys.saturating_sub(1);
        } else {
            self.is_push_rejected = true;
        }
    }
}
