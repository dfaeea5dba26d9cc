//! Backfills the table of due work from the stored records. This is needed in two cases:
//!
//! - The store has lost a block, which may have held any rows. The backfill reads all records.
//! - The owners of counters have changed, so the shards of former owners can be compacted. The backfill reads
//!   the counter buckets.
//!
//! A backfill first stores that it has begun. Writes complete in order, so its scan sees all earlier writes.

use std::collections::BTreeSet;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use super::cleanup_rules::pending_maintenance;
use crate::{
    cluster::Cluster,
    model::key::successor,
    replica::LocalRecord,
    runtime::{context::Cx, derived_tables::MaintenanceStep},
    storage::{
        BucketId, RecordKey, ScanBounds, Table, Write, expiry_gc_schedule, lost_range::RecordLoss,
    },
};

/// A step takes no more records once they have this many bytes.
pub(super) const PAGE_BYTES: usize = 1 << 20;

/// How complete the table is: a constant below, or the [`hash_counter_owners`] that it was built for.
type BackfillState = u64;
/// All records have their rows, and there is no bucket of counters. A new store begins with this.
const BUILT_NO_COUNTER_BUCKETS: BackfillState = 0;
const BUILT_EXCEPT_COUNTERS: BackfillState = 1;
const NOT_BUILT: BackfillState = 2;

/// The part of the store that a backfill has yet to read.
#[derive(Clone, Debug)]
struct RemainingScan {
    /// The buckets to read, starting from the end of the list. `None` stands for all buckets.
    buckets: Vec<Option<BucketId>>,
    from: Bytes,
}

/// Tracks whether the table of due work is complete, and the progress of the scan that completes it.
#[derive(Debug)]
pub(super) struct Backfill {
    current: BackfillState,
    target: BackfillState,
    remaining: Option<RemainingScan>,
    /// What `remaining` becomes when the batch in progress is stored.
    after_batch: Option<RemainingScan>,
}

impl Backfill {
    pub(super) fn new(stored: Option<&Bytes>) -> Self {
        let parse = |value: &Bytes| value[..].try_into().map_or(NOT_BUILT, u64::from_le_bytes);
        Self {
            current: stored.map_or(BUILT_NO_COUNTER_BUCKETS, parse),
            target: BUILT_NO_COUNTER_BUCKETS,
            remaining: None,
            after_batch: None,
        }
    }

    pub(super) fn configure(&mut self, cluster: &Cluster) {
        let target = hash_counter_owners(cluster);
        let has_changed = std::mem::replace(&mut self.target, target) != target;
        if has_changed && self.current != target {
            self.restart(if self.current == NOT_BUILT {
                NOT_BUILT
            } else {
                BUILT_EXCEPT_COUNTERS
            });
        }
    }

    pub(super) fn invalidate(&mut self) {
        self.restart(NOT_BUILT);
    }

    pub(super) fn invalidate_on_disk(&self, loss: RecordLoss) -> Write {
        build_state_write(match loss {
            // A backfill made since the loss stays valid, because refetched records add their own rows.
            RecordLoss::Gap(_) => self.current,
            RecordLoss::Quarantine => NOT_BUILT,
        })
    }

    fn restart(&mut self, current: BackfillState) {
        self.current = current;
        self.remaining = None;
        self.after_batch = None;
    }

    /// Returns the next store command, if there is work.
    pub(super) fn next_step(&mut self, cx: &Cx<'_>) -> Option<MaintenanceStep> {
        // A backfill must not use up the last free disk space.
        if self.current == self.target || cx.cluster.host_status.disk_low {
            return None;
        }
        let Some(remaining) = &self.remaining else {
            let buckets = if self.current == NOT_BUILT {
                vec![None]
            } else {
                cx.cluster.catalogue.counter_buckets().map(Some).collect()
            };
            let from = Bytes::new();
            return Some(self.write_rows_step(
                vec![build_state_write(self.current)],
                RemainingScan { buckets, from },
            ));
        };
        let page = ScanBounds::new(
            remaining.from.clone(),
            Bytes::new(),
            cx.limits.keys_per_job_group(),
            PAGE_BYTES,
        );
        let only = *remaining.buckets.last()?;
        Some(MaintenanceStep::Scan(
            Table::Objects,
            ScanBounds {
                only_bucket: only,
                ..page
            },
        ))
    }

    /// Returns the write that adds the due-work rows for a page of records.
    pub(super) fn on_page(
        &mut self,
        cx: &Cx<'_>,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> MaintenanceStep {
        let mut batch = Vec::new();
        let Some(mut remaining) = self.remaining.clone() else {
            return MaintenanceStep::Write(batch);
        };
        for (store_key, value) in page {
            if let Some(key) = RecordKey::parse(store_key) {
                let pending =
                    pending_maintenance(cx.cluster, &key, &LocalRecord::decode(&key, value));
                batch.extend(
                    pending
                        .iter()
                        .map(|work| expiry_gc_schedule::put_row(work.row_key(&key), value.len())),
                );
            }
        }
        if let Some((last, _)) = page.last().filter(|_| more) {
            remaining.from = successor(last);
        } else {
            remaining.buckets.pop();
            remaining.from = Bytes::new();
        }
        self.write_rows_step(batch, remaining)
    }

    fn write_rows_step(
        &mut self,
        mut batch: Vec<Write>,
        remaining: RemainingScan,
    ) -> MaintenanceStep {
        if remaining.buckets.is_empty() {
            batch.push(build_state_write(self.target));
        }
        self.after_batch = Some(remaining);
        MaintenanceStep::Write(batch)
    }

    /// Handles a completed write. Returns true if the backfill is now complete.
    pub(super) fn on_written(&mut self) -> bool {
        self.remaining = self.after_batch.take();
        let is_complete = self
            .remaining
            .take_if(|remaining| remaining.buckets.is_empty())
            .is_some();
        if is_complete {
            self.current = self.target;
        }
        is_complete
    }
}

fn build_state_write(current: BackfillState) -> Write {
    Write::put_meta(
        expiry_gc_schedule::META_BUILD_STATE_KEY,
        Bytes::copy_from_slice(&current.to_le_bytes()),
    )
}

/// Returns a number that changes whenever some counter gets other owners, or an owner another data directory.
fn hash_counter_owners(cluster: &Cluster) -> BackfillState {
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
        return BUILT_NO_COUNTER_BUCKETS;
    }
    for voter in &cluster.config.voters {
        hash.update(&voter.uuid.get().to_le_bytes());
    }
    hash.digest().max(NOT_BUILT + 1)
}
