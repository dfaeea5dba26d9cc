//! Backfills the table of due work from the stored records. This is needed in two cases:
//!
//! - The store has lost a block, which may have held any rows. The backfill reads all records.
//! - The owners of counters have changed, so the subtotals of former owners can be compacted. The backfill
//!   reads the counter buckets.
//!
//! A backfill first stores that it has begun. Writes complete in order, so its scan sees all earlier writes.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{
        BucketId, RecordKey, ScanBounds, Table, Write, expiry_gc_schedule,
        lost_range::RecordLossEvent,
    },
};
use quorate_runtime::{
    cluster::Cluster, context::Cx, derived_tables::NextMaintenanceStep, replica::LocalRecord,
};
use xxhash_rust::xxh3::Xxh3;

use super::cleanup_rules::cleanup_tasks_for_record;

/// A step takes no more records once they have this many bytes.
pub(super) const PAGE_BYTES: usize = 1 << 20;

/// How complete the table is: a constant below, or the [`counter_ownership_fingerprint`] that it was built
/// for.
type BackfillState = u64;
/// All records have their rows, and there is no bucket of counters. A new store begins with this.
const STATE_DONE_NO_COUNTER_BUCKETS: BackfillState = 0;
const STATE_DONE_EXCEPT_COUNTERS: BackfillState = 1;
const STATE_BACKFILL_NEEDED: BackfillState = 2;

/// The part of the store that a backfill has yet to read.
#[derive(Clone, Debug)]
struct UnscannedRange {
    /// The buckets to read, starting from the end of the list. `None` stands for all buckets.
    buckets: Vec<Option<BucketId>>,
    from: Bytes,
}

/// Tracks whether the table of due work is complete, and the progress of the scan that completes it.
#[derive(Debug)]
pub(super) struct Backfill {
    current: BackfillState,
    target: BackfillState,
    remaining: Option<UnscannedRange>,
    /// What `remaining` becomes when the batch in progress is stored.
    after_batch: Option<UnscannedRange>,
}

impl Backfill {
    pub(super) fn new(stored: Option<&Bytes>) -> Self {
        let parse =
            |value: &Bytes| value[..].try_into().map_or(STATE_BACKFILL_NEEDED, u64::from_le_bytes);
        Self {
            current: stored.map_or(STATE_DONE_NO_COUNTER_BUCKETS, parse),
            target: STATE_DONE_NO_COUNTER_BUCKETS,
            remaining: None,
            after_batch: None,
        }
    }

    pub(super) fn update_counter_ownership(&mut self, cluster: &Cluster) {
        let target = counter_ownership_fingerprint(cluster);
        let has_changed = std::mem::replace(&mut self.target, target) != target;
        if has_changed && self.current != target {
            self.restart(if self.current == STATE_BACKFILL_NEEDED {
                STATE_BACKFILL_NEEDED
            } else {
                STATE_DONE_EXCEPT_COUNTERS
            });
        }
    }

    pub(super) fn invalidate(&mut self) {
        self.restart(STATE_BACKFILL_NEEDED);
    }

    pub(super) fn invalidate_on_disk(&self, loss: RecordLossEvent) -> Write {
        backfill_state_meta_write(match loss {
            // A backfill made since the loss stays valid, because refetched records add their own rows.
            RecordLossEvent::Gap(_) => self.current,
            RecordLossEvent::Quarantine => STATE_BACKFILL_NEEDED,
        })
    }

    fn restart(&mut self, current: BackfillState) {
        self.current = current;
        self.remaining = None;
        self.after_batch = None;
    }

    /// Returns the next store command, if there is work.
    pub(super) fn next_step(&mut self, cx: &Cx<'_>) -> Option<NextMaintenanceStep> {
        // A backfill must not use up the last free disk space.
        if self.current == self.target || cx.cluster.host_status.disk_low {
            return None;
        }
        let Some(remaining) = &self.remaining else {
            let buckets = if self.current == STATE_BACKFILL_NEEDED {
                vec![None]
            } else {
                cx.cluster.catalogue.counter_buckets().map(Some).collect()
            };
            let from = Bytes::new();
            return Some(self.backfill_write_step(
                vec![backfill_state_meta_write(self.current)],
                UnscannedRange { buckets, from },
            ));
        };
        let page = ScanBounds::new(
            remaining.from.clone(),
            Bytes::new(),
            cx.limits.keys_per_replica_job_group(),
            PAGE_BYTES,
        );
        let only = *remaining.buckets.last()?;
        Some(NextMaintenanceStep::Scan(Table::Objects, ScanBounds { only_bucket: only, ..page }))
    }

    /// Returns the write that adds the due-work rows for a page of records.
    pub(super) fn on_page(
        &mut self,
        cx: &Cx<'_>,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> NextMaintenanceStep {
        let mut batch = Vec::new();
        let Some(mut remaining) = self.remaining.clone() else {
            return NextMaintenanceStep::Write(batch);
        };
        for (store_key, value) in page {
            if let Some(key) = RecordKey::parse_store_key(store_key) {
                let pending =
                    cleanup_tasks_for_record(cx.cluster, &key, &LocalRecord::decode(&key, value));
                batch.extend(
                    pending
                        .iter()
                        .map(|work| expiry_gc_schedule::put_row(work.row_key(&key), value.len())),
                );
            }
        }
        if let Some((last, _)) = page.last().filter(|_| more) {
            remaining.from = store_key_successor(last);
        } else {
            remaining.buckets.pop();
            remaining.from = Bytes::new();
        }
        self.backfill_write_step(batch, remaining)
    }

    fn backfill_write_step(
        &mut self,
        mut batch: Vec<Write>,
        remaining: UnscannedRange,
    ) -> NextMaintenanceStep {
        if remaining.buckets.is_empty() {
            batch.push(backfill_state_meta_write(self.target));
        }
        self.after_batch = Some(remaining);
        NextMaintenanceStep::Write(batch)
    }

    /// Handles a completed write. Returns true if the backfill is now complete.
    pub(super) fn on_written(&mut self) -> bool {
        self.remaining = self.after_batch.take();
        let is_complete =
            self.remaining.take_if(|remaining| remaining.buckets.is_empty()).is_some();
        if is_complete {
            self.current = self.target;
        }
        is_complete
    }
}

fn backfill_state_meta_write(current: BackfillState) -> Write {
    Write::put_meta(
        expiry_gc_schedule::META_BUILD_STATE_KEY,
        Bytes::copy_from_slice(&current.to_le_bytes()),
    )
}

/// Returns a number that changes whenever some counter gets other owners, or an owner another data directory.
fn counter_ownership_fingerprint(cluster: &Cluster) -> BackfillState {
    let mut hash = Xxh3::new();
    let mut placements = BTreeSet::new();
    let partitions = u64::from(cluster.ring.partitions().count());
    for bucket in cluster.catalogue.counter_buckets() {
        let placement = cluster.catalogue.placement(bucket);
        hash.update(&[placement.map_or(0, quorate_ring::Placement::id)]);
        if !placements.insert(placement) {
            continue;
        }
        for token in (1..=partitions).map(|number| u64::MAX / partitions * number) {
            for owner in cluster.owners(&RecordKey::new(token, bucket, Bytes::new())) {
                hash.update(&owner.get().to_le_bytes());
            }
        }
    }
    if placements.is_empty() {
        return STATE_DONE_NO_COUNTER_BUCKETS;
    }
    for voter in &cluster.config.voters {
        hash.update(&voter.uuid.get().to_le_bytes());
    }
    hash.digest().max(STATE_BACKFILL_NEEDED + 1)
}
