//! Deletes the records of dropped buckets page by page, without scanning other buckets.
//!
//! A dropped bucket remains part of its Merkle tree until it is empty. Each deletion updates the hashes
//! like any other write, so the tree does not need to be rebuilt. Replicas delete at different speeds,
//! and therefore suspend comparisons of that tree in the meantime. The stored trees still list the
//! bucket, which lets deletion resume after a restart.

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::{
    key::store_key_successor,
    storage::{BucketId, Command, IoId, RecordKey, ScanBounds, ScanResult, Table},
};
use quorate_runtime::{
    background_throttle::BackgroundJob,
    context::Cx,
    derived_tables::BLOCKED_MAINTENANCE_BACKOFF,
    effect::{observability_event::Event, outbox::ScanPurpose},
    replica::{Job, JobRequester, JobResult},
};

use super::merkle::forest::MerkleForest;

/// The task id of the replica jobs that delete records. Merkle tree comparisons use other ids.
pub(crate) const DELETE_TASK_ID: u64 = u64::MAX;
const SCAN_PAGE_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
enum DeletionPhase {
    Paused(Instant),
    /// If `is_final`, an empty page proves that the bucket is empty and will stay empty.
    Scanning {
        io_id: IoId,
        is_final: bool,
    },
    Deleting {
        pending: usize,
        is_rejected: bool,
    },
}

/// The deletion of one bucket's records.
#[derive(Debug)]
struct BucketDeletion {
    bucket: BucketId,
    /// The store key at which the next page begins.
    next_key: Bytes,
    phase: DeletionPhase,
    page_started_at: Instant,
    deleted: u64,
}

/// Empties the dropped buckets, one after the other.
#[derive(Debug, Default)]
pub(crate) struct BucketDeleter(Option<BucketDeletion>);

impl BucketDeleter {
    /// When the next page is due. A new deletion begins at any call of [`on_timeout`](Self::on_timeout).
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        match self.0.as_ref()?.phase {
            DeletionPhase::Paused(due) => Some(due),
            DeletionPhase::Scanning { .. } | DeletionPhase::Deleting { .. } => None,
        }
    }

    /// Requests the next page from the store, if that is due.
    pub(crate) fn on_timeout(&mut self, cx: &mut Cx<'_>, forest: &MerkleForest) {
        let now = cx.now.mono;
        if self.0.is_none() {
            self.0 = forest.next_dropped_bucket().map(|bucket| BucketDeletion {
                bucket,
                next_key: Bytes::new(),
                phase: DeletionPhase::Paused(now),
                page_started_at: now,
                deleted: 0,
            });
        }
        let is_due = self.next_timeout().is_some_and(|due| due <= now);
        let Some(deletion) = self.0.as_mut().filter(|_| is_due) else {
            return;
        };
        let io_id = cx.out.new_io_id();
        // A job from before the drop may still store a record. Later jobs are rejected.
        let is_final =
            deletion.next_key.is_empty() && !cx.replica.has_jobs_in_bucket(deletion.bucket);
        deletion.phase = DeletionPhase::Scanning { io_id, is_final };
        deletion.page_started_at = now;
        let bounds = ScanBounds {
            only_bucket: Some(deletion.bucket),
            ..ScanBounds::new(
                deletion.next_key.clone(),
                Bytes::new(),
                cx.limits.keys_per_replica_job_group(),
                SCAN_PAGE_BYTES_MAX,
            )
        };
        let table = Table::Objects;
        cx.out.queue_store_scan(ScanPurpose::Trees, Command::Scan { io_id, table, bounds });
    }

    /// True if the scan with this I/O id reads a dropped bucket.
    pub(crate) fn is_waiting_for_scan(&self, scan: IoId) -> bool {
        let phase = self.0.as_ref().map(|deletion| deletion.phase);
        matches!(phase, Some(DeletionPhase::Scanning { io_id, .. }) if io_id == scan)
    }

    /// Deletes the records of a page. After the last page, the scan begins again, until it finds nothing.
    pub(crate) fn on_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        forest: &mut MerkleForest,
        page: ScanResult<'_>,
        more: bool,
    ) {
        let Some(deletion) = &mut self.0 else { return };
        let phase = std::mem::replace(
            &mut deletion.phase,
            DeletionPhase::Paused(cx.now.mono + BLOCKED_MAINTENANCE_BACKOFF),
        );
        // Retry after the backoff: the store repairs a corrupt file automatically.
        let Ok(page) = page else { return };
        let last = page.last().filter(|_| more);
        deletion.next_key = last.map_or_default(|(key, _)| store_key_successor(key));
        let keys: Vec<_> =
            page.iter().filter_map(|(key, _)| RecordKey::parse_store_key(key)).collect();
        if !keys.is_empty() {
            deletion.phase = DeletionPhase::Deleting { pending: keys.len(), is_rejected: false };
            cx.batch_replica_jobs(|cx| {
                for key in &keys {
                    cx.submit_job_for_requester(
                        JobRequester::AntiEntropy(DELETE_TASK_ID),
                        key,
                        Job::Remove,
                    );
                }
            });
        } else if matches!(phase, DeletionPhase::Scanning { is_final: true, .. })
            && !more
            // A scan may see a delete before the Merkle trees have been updated for it.
            && !cx.replica.has_jobs_in_bucket(deletion.bucket)
        {
            forest.forget_dropped_bucket(deletion.bucket);
            cx.replica.forget_unowned_corruption(|key| key.bucket != deletion.bucket);
            if deletion.deleted > 0 {
                cx.out.emit_event(Event::DroppedBucketsPurged { records: deletion.deleted });
            }
            self.0 = None;
            self.on_timeout(cx, forest);
        }
    }

    /// Handles the end of one delete. The next pass finds a record whose delete was rejected.
    pub(crate) fn on_record_delete_done(&mut self, cx: &mut Cx<'_>, done: &JobResult) {
        let Some(deletion) = &mut self.0 else { return };
        let DeletionPhase::Deleting { pending, is_rejected } = &mut deletion.phase else {
            return;
        };
        if matches!(done, JobResult::Stored { .. }) {
            deletion.deleted += 1;
        } else {
            *is_rejected = true;
        }
        *pending -= 1;
        if *pending == 0 {
            let now = cx.now.mono;
            let pause = if *is_rejected {
                BLOCKED_MAINTENANCE_BACKOFF
            } else {
                cx.governor
                    .pause_after_step(BackgroundJob::Expiry, now.since(deletion.page_started_at))
            };
            deletion.phase = DeletionPhase::Paused(now + pause);
        }
    }
}
