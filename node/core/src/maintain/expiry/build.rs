//! Adds the rows of stored records, in the two cases in which writes have not done that.
//!
//! - The store has lost a block, which may have held any rows. The build reads all records.
//! - The owners of counters have changed, so the shards of former owners can be folded. The build reads the
//!   buckets of counters.
//!
//! A build first stores that it has begun. Writes complete in order, so its scan then sees all earlier ones.

use std::collections::BTreeSet;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use super::rules::needs;
use crate::{
    cluster::Cluster,
    model::key::successor,
    replica::Held,
    runtime::{context::Cx, derived::Maintenance},
    storage::{Bounds, BucketId, RecordKey, Table, Write, due, gap::Loss},
};

/// A step takes no more records once they have this many bytes.
pub(super) const PAGE_BYTES: usize = 1 << 20;

/// Which records have their rows: one of the constants, or else the [`hash_counter_owners`] for which all do.
type Built = u64;
/// All records have their rows, and there is no bucket of counters. A new store begins with this.
const NO_COUNTERS: Built = 0;
const ALL_BUT_COUNTERS: Built = 1;
const NONE: Built = 2;

/// What a build has not read yet.
#[derive(Clone, Debug)]
struct Rest {
    /// The last one is being read. `None` stands for all buckets.
    buckets: Vec<Option<BucketId>>,
    from: Bytes,
}

/// Whether the table is complete, and the work on it if not.
#[derive(Debug)]
pub(super) struct Build {
    built: Built,
    wanted: Built,
    rest: Option<Rest>,
    /// What `rest` becomes when the batch in progress is stored.
    after_batch: Option<Rest>,
}

impl Build {
    pub(super) fn new(stored: Option<&Bytes>) -> Self {
        let parse = |value: &Bytes| value[..].try_into().map_or(NONE, u64::from_le_bytes);
        Self {
            built: stored.map_or(NO_COUNTERS, parse),
            wanted: NO_COUNTERS,
            rest: None,
            after_batch: None,
        }
    }

    pub(super) fn configure(&mut self, cluster: &Cluster) {
        let wanted = hash_counter_owners(cluster);
        let has_changed = std::mem::replace(&mut self.wanted, wanted) != wanted;
        if has_changed && self.built != wanted {
            self.restart(if self.built == NONE {
                NONE
            } else {
                ALL_BUT_COUNTERS
            });
        }
    }

    pub(super) fn invalidate(&mut self) {
        self.restart(NONE);
    }

    pub(super) fn invalidate_on_disk(&self, loss: Loss) -> Write {
        store(match loss {
            // A build since the gap opened still holds, because refilled records bring their rows.
            Loss::Gap(_) => self.built,
            Loss::Quarantine => NONE,
        })
    }

    fn restart(&mut self, built: Built) {
        self.built = built;
        self.rest = None;
        self.after_batch = None;
    }

    /// Returns the next store command, if there is work.
    pub(super) fn next_step(&mut self, cx: &Cx<'_>) -> Option<Maintenance> {
        // A build must not take the last disk space.
        if self.built == self.wanted || cx.cluster.host_status.disk_low {
            return None;
        }
        let Some(rest) = &self.rest else {
            let buckets = if self.built == NONE {
                vec![None]
            } else {
                cx.cluster.catalogue.counter_buckets().map(Some).collect()
            };
            let from = Bytes::new();
            return Some(self.write(vec![store(self.built)], Rest { buckets, from }));
        };
        let page = Bounds::new(
            rest.from.clone(),
            Bytes::new(),
            cx.limits.slice_keys(),
            PAGE_BYTES,
        );
        let only = *rest.buckets.last()?;
        Some(Maintenance::Scan(Table::Objects, Bounds { only, ..page }))
    }

    /// Returns the batch with the rows of a page of records.
    pub(super) fn on_page(
        &mut self,
        cx: &Cx<'_>,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> Maintenance {
        let mut batch = Vec::new();
        let Some(mut rest) = self.rest.clone() else {
            return Maintenance::Write(batch);
        };
        for (store_key, value) in page {
            if let Some(key) = RecordKey::parse(store_key) {
                let needs = needs(cx.cluster, &key, &Held::decode(&key, value));
                batch.extend(
                    needs
                        .iter()
                        .map(|need| due::put(need.row(&key), value.len())),
                );
            }
        }
        if let Some((last, _)) = page.last().filter(|_| more) {
            rest.from = successor(last);
        } else {
            rest.buckets.pop();
            rest.from = Bytes::new();
        }
        self.write(batch, rest)
    }

    fn write(&mut self, mut batch: Vec<Write>, rest: Rest) -> Maintenance {
        if rest.buckets.is_empty() {
            batch.push(store(self.wanted));
        }
        self.after_batch = Some(rest);
        Maintenance::Write(batch)
    }

    /// Handles a batch that the store has applied. Returns true if it has completed the build.
    pub(super) fn on_written(&mut self) -> bool {
        self.rest = self.after_batch.take();
        let is_complete = self.rest.take_if(|rest| rest.buckets.is_empty()).is_some();
        if is_complete {
            self.built = self.wanted;
        }
        is_complete
    }
}

fn store(built: Built) -> Write {
    Write::meta(
        due::META_BUILT_KEY,
        Bytes::copy_from_slice(&built.to_le_bytes()),
    )
}

/// Returns a number that changes whenever some counter gets other owners, or an owner another data directory.
fn hash_counter_owners(cluster: &Cluster) -> Built {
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
        return NO_COUNTERS;
    }
    for voter in &cluster.config.voters {
        hash.update(&voter.uuid.get().to_le_bytes());
    }
    hash.digest().max(NONE + 1)
}
