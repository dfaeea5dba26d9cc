//! Merges records received through anti-entropy in batches, with one store read and one store write per
//! batch.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{RecordKey, format},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::observability_event::Event,
    replica::{IncomingMerge, Job, JobRequester, JobResult},
};

/// A stored record with its key, and the GC epoch at which its sender has read it.
pub(super) type SentRecord = (RecordKey, Bytes, GcEpoch);

/// The received records that are not merged yet.
#[derive(Debug, Default)]
pub(super) struct RecordMerger {
    pub(super) waiting: VecDeque<SentRecord>,
    in_flight: usize,
    /// How many records were rejected.
    pub(super) failed: u32,
}

impl RecordMerger {
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight == 0 && self.waiting.is_empty()
    }

    /// Submits the next batch of merges for `task`, once the previous batch has finished.
    pub(super) fn submit_next_batch(&mut self, cx: &mut Cx<'_>, from: MemberId, task: u64) {
        if self.in_flight > 0 {
            return;
        }
        cx.batch_replica_jobs(|cx| {
            while self.in_flight < cx.limits.keys_per_replica_job_group()
                && let Some((key, bytes, gc_epoch)) = self.waiting.pop_front()
            {
                if gc_epoch < cx.replica.gc_epoch(key.token) {
                    cx.reject_stale_gc_epoch(from, key.token);
                }
                if !cx.cluster.is_owned_here(&key) {
                    // The ring has changed. Do not store a record that this node no longer owns.
                    self.failed += 1;
                } else if let Ok(record) = format::decode(&key, &bytes) {
                    self.in_flight += 1;
                    let job = Job::Merge(IncomingMerge::from_peer_record(record, bytes, gc_epoch));
                    cx.submit_job_for_requester(JobRequester::AntiEntropy(task), &key, job);
                } else {
                    self.failed += 1;
                    cx.out.emit_event(Event::CorruptMessage { from });
                }
            }
        });
    }

    /// Handles the end of one merge. Returns true if the record is stored.
    pub(super) fn on_job_done(&mut self, done: &JobResult) -> bool {
        let is_stored = matches!(done, JobResult::Stored { .. });
        self.in_flight = self.in_flight.saturating_sub(1);
        self.failed += u32::from(!is_stored);
        is_stored
    }
}
