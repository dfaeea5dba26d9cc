//! This node's part of each secondary index, as a derived table.
//!
//! Once the node knows an index, each record write also writes its index entries. A *build* adds the entries
//! of the records that were stored earlier:
//!
//! 1. It writes the list of built indexes, as a barrier: all earlier writes complete before this one.
//! 2. It scans the bucket, and stores the entries for each page. It only adds entries. If a record has
//!    changed since the scan, some of them are stale, which is harmless.
//! 3. It marks the index as built. Only then do this node's responses count for queries.
//!
//! A cursor is stored with each page's entries, so a build resumes after a restart or a full disk. An index
//! that has lost entries is rebuilt, after a *sweep*. A sweep deletes the entries of indexes that are neither
//! built nor being built, because queries never remove entries of records owned by other nodes.
//!
//! A sweep also replaces the markers of unindexed values by their entries, where possible. That completes the
//! indexes of release 0.6.0 once the upgrade is finalized. Until then, queries read these values.
//!
//! A built index outlasts the loss of records. Their entries remain, so a query still reads those keys from
//! other replicas, and the refill adds the entries of the records that it stores.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use quorate_model::{
    format_gate::SKIPPED_INDEX_ENTRIES,
    key::{prefix_upper_bound, store_key_successor},
    storage::{
        BucketId, RecordKey, ScanBounds, Table, Write,
        lost_range::{LostTokenRange, RecordLossEvent},
        scan::token_of_store_key,
        secondary_index::{self, BuildCursor},
    },
};
use quorate_runtime::{
    background_throttle::BackgroundJob,
    cluster::Cluster,
    context::Cx,
    derived_tables::{
        BLOCKED_MAINTENANCE_BACKOFF, DerivedTable, MaintenanceTrigger, NextMaintenanceStep,
    },
    effect::observability_event::Event,
    progress_meter::{ProgressMeter, millionths_scanned},
    replica::{Job, JobRequester, LocalRecord, PendingRecordWrite, PriorState},
};
use quorate_wire::{IndexBuild, IndexInfo, JobProgress};

const SCAN_PAGE_BYTES_MAX: usize = 256 << 10;
/// A write deletes at most this many bytes of a marked record's entries per index. Queries delete the rest.
const LOST_TERMS_BYTES_MAX: usize = 32 << 20;
/// A sweep reindexes this many records at a time, and checks at this interval whether they are done.
const REINDEXED_RECORDS_MAX: usize = 32;
const REINDEX_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The indexes of one bucket that one scan builds.
#[derive(Clone, Debug)]
struct BuildJob {
    bucket: BucketId,
    indexes: Arc<[IndexInfo]>,
    meter: ProgressMeter,
}

impl BuildJob {
    fn build_cursor_at(&self, next: &Bytes) -> BuildCursor {
        BuildCursor {
            indexes: self.indexes.iter().map(|index| index.id).collect(),
            next_key: next.clone(),
            bytes: self.meter.bytes_done(),
        }
    }
}

/// The next step of index maintenance.
#[derive(Clone, Debug)]
enum IndexTask {
    /// Scan the bucket's records from this store key on.
    Scan(BuildJob, Bytes),
    /// The batch that marks the indexes as built is being written.
    Finish(BuildJob),
    /// Delete the entries of dropped or unbuilt indexes, starting at this store key.
    Sweep(Bytes),
}

/// The build state of this node's secondary indexes.
#[derive(Debug)]
pub(crate) struct IndexBuildState {
    /// The indexes of each bucket that has any.
    defined: BTreeMap<BucketId, Arc<[IndexInfo]>>,
    built: BTreeSet<u64>,
    /// The persisted position of the unfinished build.
    cursor: Option<BuildCursor>,
    /// True if the store may have entries of dropped indexes, or of lost records.
    must_sweep: bool,
    /// True if the cluster version allows a sweep to replace the markers of unindexed values.
    may_reindex: bool,
    /// The records whose markers the sweep is replacing.
    reindexed: Vec<RecordKey>,
    step: Option<IndexTask>,
}

impl DerivedTable for IndexBuildState {
    fn configure(&mut self, cx: &Cx<'_>) {
        let before = self.defined_index_ids();
        let buckets = cx.cluster.locally_indexed_buckets().into_iter();
        self.defined = buckets.map(|(id, bucket)| (id, bucket.indexes.as_slice().into())).collect();
        let ids = self.defined_index_ids();
        let may_reindex =
            SKIPPED_INDEX_ENTRIES.is_enabled_at_version(cx.cluster.cluster_format_version());
        self.must_sweep |=
            !before.is_subset(&ids) || may_reindex && !self.may_reindex && !before.is_empty();
        self.may_reindex = may_reindex;
        self.built.retain(|id| ids.contains(id));
        if let Some(cursor) = &mut self.cursor {
            cursor.indexes.retain(|id| ids.contains(id));
        }
        self.cursor.take_if(|cursor| cursor.indexes.is_empty());
        if let Some(IndexTask::Scan(build, _) | IndexTask::Finish(build)) = &self.step
            && build.indexes.iter().any(|index| !ids.contains(&index.id))
        {
            self.step = None;
        }
    }

    /// Writes the index entries of the record's new state, and deletes those of its possible prior states.
    fn stage_rows(&mut self, cx: &Cx<'_>, write: PendingRecordWrite<'_>, batch: &mut Vec<Write>) {
        let Some(indexes) = self.defined.get(&write.key.bucket) else {
            return;
        };
        let rules = &cx.index_rules(Arc::clone(indexes));
        // The old entries come first, so that the new state can reuse those of unchanged values.
        // A record is unread only if the bucket had no index when its write began, so it has no entries.
        let prior: Vec<PriorState> = write.possible_prior_states().collect();
        let prior = prior.iter().filter_map(PriorState::if_read);
        let old = prior.clone().flat_map(|state| state.index_entries(write.key, rules, None));
        let old: BTreeSet<Bytes> = old.collect();
        let new = write.new.index_entries(write.key, rules, prior.clone().next_back());
        // Keep the old entries of a suspect record: they may belong to versions lost to corruption.
        if !write.new.may_lack_writes() {
            let mut obsolete: BTreeSet<Bytes> = old.difference(&new).cloned().collect();
            for index in indexes.iter() {
                let entry = secondary_index::unindexed_marker(index.id, write.key);
                if old.contains(&entry) || new.contains(&entry) {
                    let marked = prior.clone().filter(|_| old.contains(&entry));
                    follow_terms_of_marked_record(
                        index,
                        write.key,
                        marked,
                        write.new,
                        &mut obsolete,
                    );
                }
            }
            batch.extend(obsolete.into_iter().map(secondary_index::delete_entry));
        }
        batch.extend(new.into_iter().map(secondary_index::put_entry));
    }

    fn invalidate(&mut self, _cx: &Cx<'_>, loss: RecordLossEvent) {
        let mut invalid = self.defined_index_ids();
        if let RecordLossEvent::Gap(gap) = loss {
            // A build would miss the records in the gap.
            invalid.retain(|id| {
                gap.affects_derived_rows(Table::Index, *id)
                    || !self.is_built(*id) && self.is_bucket_affected(*id, gap)
            });
            if invalid.is_empty() {
                return;
            }
        }
        self.must_sweep = true;
        self.built.retain(|id| !invalid.contains(id));
        self.cursor.take_if(|cursor| cursor.indexes.iter().any(|id| invalid.contains(id)));
        self.step.take_if(|step| match step {
            IndexTask::Scan(build, _) | IndexTask::Finish(build) => {
                build.indexes.iter().any(|index| invalid.contains(&index.id))
            }
            IndexTask::Sweep(_) => true,
        });
    }

    fn invalidate_on_disk(&self, loss: RecordLossEvent) -> Option<Write> {
        Some(match loss {
            // Opening the gap took the affected indexes out of `built`, so those listed now are complete.
            RecordLossEvent::Gap(_) => {
                secondary_index::store_built_indexes(&self.built, self.cursor.as_ref())
            }
            RecordLossEvent::Quarantine => {
                secondary_index::store_built_indexes(&BTreeSet::new(), None)
            }
        })
    }

    fn maintain(
        &mut self,
        cx: &mut Cx<'_>,
        trigger: MaintenanceTrigger<'_>,
        busy: Duration,
    ) -> NextMaintenanceStep {
        match trigger {
            MaintenanceTrigger::Due => self.next_build_or_sweep_step(cx),
            MaintenanceTrigger::Scanned { page: Ok(page), more } => {
                self.on_page_scanned(cx, page, more)
            }
            // Retry later, since the store replaces a corrupt file automatically.
            MaintenanceTrigger::Scanned { page: Err(_), .. } => {
                NextMaintenanceStep::Wait(BLOCKED_MAINTENANCE_BACKOFF)
            }
            MaintenanceTrigger::Written => {
                if let Some(IndexTask::Scan(build, next)) = &self.step {
                    self.cursor = Some(build.build_cursor_at(next));
                }
                self.mark_built_if_last_batch(cx);
                NextMaintenanceStep::Wait(cx.governor.pause_after_step(BackgroundJob::Index, busy))
            }
            // The disk is full. Later, restart the sweep or resume the build from its stored cursor.
            MaintenanceTrigger::Rejected => {
                self.must_sweep |= matches!(self.step.take(), Some(IndexTask::Sweep(_)) | None);
                NextMaintenanceStep::Wait(BLOCKED_MAINTENANCE_BACKOFF)
            }
        }
    }
}

impl IndexBuildState {
    /// Restores the build state. `stored` is the list of built indexes on disk, if there is one.
    pub(crate) fn new(stored: Option<&Bytes>) -> Self {
        Self {
            defined: BTreeMap::new(),
            built: stored
                .map_or_else(BTreeSet::new, |value| secondary_index::parse_built_indexes(value)),
            cursor: stored.and_then(|value| secondary_index::parse_build_cursor(value)),
            must_sweep: stored.is_some(),
            may_reindex: false,
            reindexed: Vec::new(),
            step: None,
        }
    }

    /// True if this node has the entries of all its records in this index.
    pub(crate) fn is_built(&self, id: u64) -> bool {
        self.built.contains(&id)
    }

    /// True if the gap may contain records of the bucket that has the index `id`.
    pub(crate) fn is_bucket_affected(&self, id: u64, gap: LostTokenRange) -> bool {
        self.defined.iter().any(|(bucket, indexes)| {
            gap.affects_bucket(*bucket) && indexes.iter().any(|index| index.id == id)
        })
    }

    /// Returns the indexes that this node has not built, with its progress.
    pub(crate) fn builds_in_progress(&self, cluster: &Cluster) -> Vec<IndexBuild> {
        let progress = |index: &IndexInfo| match &self.step {
            Some(IndexTask::Scan(build, _) | IndexTask::Finish(build))
                if build.indexes.contains(index) =>
            {
                build.meter.progress(cluster.now.mono)
            }
            Some(_) | None => JobProgress::default(),
        };
        let mut building = Vec::new();
        for bucket in cluster.locally_indexed_buckets().values() {
            let unbuilt = bucket.indexes.iter().filter(|index| !self.is_built(index.id));
            building.extend(unbuilt.map(|index| IndexBuild {
                bucket: bucket.name.clone(),
                index: index.name.clone(),
                progress: progress(index),
            }));
        }
        building
    }

    fn defined_index_ids(&self) -> BTreeSet<u64> {
        let indexes = self.defined.values().flat_map(|indexes| indexes.iter());
        indexes.map(|index| index.id).collect()
    }

    fn next_build_or_sweep_step(&mut self, cx: &Cx<'_>) -> NextMaintenanceStep {
        // Pause builds while disk space is low.
        let is_blocked = cx.cluster.host_status.disk_low;
        self.reindexed.retain(|key| cx.replica.is_key_busy(key));
        match &self.step {
            // Do not wait for all: a hot key may never be idle.
            _ if self.reindexed.len() > REINDEXED_RECORDS_MAX / 2 => {
                NextMaintenanceStep::Wait(REINDEX_POLL_INTERVAL)
            }
            Some(IndexTask::Scan(..)) if is_blocked => {
                NextMaintenanceStep::Wait(BLOCKED_MAINTENANCE_BACKOFF)
            }
            Some(IndexTask::Scan(build, from)) => {
                let only = Some(build.bucket);
                NextMaintenanceStep::Scan(
                    Table::Objects,
                    ScanBounds { only_bucket: only, ..page_bounds(cx, from.clone()) },
                )
            }
            Some(IndexTask::Sweep(from)) => {
                NextMaintenanceStep::Scan(Table::Index, page_bounds(cx, from.clone()))
            }
            Some(IndexTask::Finish(_)) | None => self.begin_sweep_or_build(cx, is_blocked),
        }
    }

    /// Begins a sweep, or else resumes the unfinished build, or builds the next bucket's new indexes.
    fn begin_sweep_or_build(&mut self, cx: &Cx<'_>, is_blocked: bool) -> NextMaintenanceStep {
        let cursor = self.cursor.as_ref();
        let (from, bytes) =
            cursor.map_or((Bytes::new(), 0), |cursor| (cursor.next_key.clone(), cursor.bytes));
        let meter = ProgressMeter::new(
            cx.now.mono,
            bytes,
            millionths_scanned(cx.cluster, token_of_store_key(&from)),
        );
        let is_next = |index: &&IndexInfo| match cursor {
            Some(cursor) => cursor.indexes.contains(&index.id),
            None => !self.is_built(index.id),
        };
        let builds = self.defined.iter().map(|(&bucket, indexes)| {
            let indexes = indexes.iter().filter(is_next).cloned().collect();
            BuildJob { bucket, indexes, meter }
        });
        // A build would miss the records in a gap (a range lost to corruption), so prefer other buckets.
        let builds = builds.filter(|build| !build.indexes.is_empty());
        let step = match builds.min_by_key(|build| cx.copies().has_gap_in_bucket(build.bucket)) {
            _ if self.must_sweep => IndexTask::Sweep(Bytes::new()),
            Some(build) if is_blocked || cx.copies().has_gap_in_bucket(build.bucket) => {
                return NextMaintenanceStep::Wait(BLOCKED_MAINTENANCE_BACKOFF);
            }
            Some(build) => IndexTask::Scan(build, from),
            None => return NextMaintenanceStep::Idle,
        };
        self.step = Some(step);
        self.must_sweep = false;
        NextMaintenanceStep::Write(vec![secondary_index::store_built_indexes(&self.built, cursor)])
    }

    /// Marks a build's indexes as ready for queries, if the batch just stored was its last.
    fn mark_built_if_last_batch(&mut self, cx: &mut Cx<'_>) {
        let Some(IndexTask::Finish(build)) =
            self.step.take_if(|step| matches!(step, IndexTask::Finish(_)))
        else {
            return;
        };
        assert!(!cx.copies().has_gap_in_bucket(build.bucket), "a gap ends the build of an index");
        self.cursor = None;
        let bucket = cx.cluster.catalogue.name(build.bucket).unwrap_or_default();
        for index in build.indexes.iter() {
            self.built.insert(index.id);
            cx.out.emit_event(Event::IndexBuilt {
                bucket: bucket.to_owned(),
                index: index.name.clone(),
            });
        }
    }

    /// Handles a scanned page of records (in a build) or of index entries (in a sweep).
    fn on_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> NextMaintenanceStep {
        let (writes, step) = match self.step.clone() {
            Some(IndexTask::Scan(build, from)) => {
                match self.build_entries_for_records(cx, build, page, more) {
                    (_, IndexTask::Scan(_, next)) if next == from => {
                        return NextMaintenanceStep::Wait(BLOCKED_MAINTENANCE_BACKOFF);
                    }
                    (mut writes, step) => {
                        if let IndexTask::Scan(build, next) = &step {
                            writes.push(secondary_index::store_built_indexes(
                                &self.built,
                                Some(&build.build_cursor_at(next)),
                            ));
                        }
                        (writes, Some(step))
                    }
                }
            }
            Some(IndexTask::Sweep(_)) => self.sweep_entries(cx, page),
            // An index of the build was dropped meanwhile.
            Some(IndexTask::Finish(_)) | None => return self.next_build_or_sweep_step(cx),
        };
        self.step = step;
        NextMaintenanceStep::Write(writes)
    }

    /// Reindexes the marked records of a page of entries. Returns deletes for the entries of indexes that are
    /// neither built nor being built, and the next step.
    fn sweep_entries(
        &mut self,
        cx: &mut Cx<'_>,
        page: &[(Bytes, Bytes)],
    ) -> (Vec<Write>, Option<IndexTask>) {
        let mut live = self.built.clone();
        live.extend(self.cursor.iter().flat_map(|cursor| &cursor.indexes));
        let mut writes = Vec::new();
        let mut next = None;
        for (entry, _) in page {
            next = Some(store_key_successor(entry));
            let Some(id) = secondary_index::index_id_of_entry(entry).filter(|id| live.contains(id))
            else {
                writes.push(secondary_index::delete_entry(entry.clone()));
                continue;
            };
            let marked = secondary_index::unindexed_range(id);
            if !self.may_reindex || marked.end <= *entry {
                next = Some(prefix_upper_bound(&id.to_be_bytes()));
            } else if *entry < marked.start {
                next = Some(marked.start);
            } else if let Some(key) = secondary_index::record_key_of_entry(entry) {
                cx.delete_stale_index_entry(&key, entry.clone());
                self.reindexed.push(key);
                if self.reindexed.len() >= REINDEXED_RECORDS_MAX {
                    break;
                }
            }
        }
        (writes, next.map(IndexTask::Sweep))
    }

    /// Returns the entries of a page of records, and the next step.
    fn build_entries_for_records(
        &self,
        cx: &mut Cx<'_>,
        mut build: BuildJob,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> (Vec<Write>, IndexTask) {
        let mut writes = Vec::new();
        let mut bytes = 0;
        for (store_key, value) in page {
            // Each entry repeats its record's key, so entries may be far larger than their records.
            if bytes >= SCAN_PAGE_BYTES_MAX {
                return (writes, IndexTask::Scan(build, store_key.clone()));
            }
            let Some(key) =
                RecordKey::parse_store_key(store_key).filter(|key| key.bucket == build.bucket)
            else {
                continue;
            };
            let state = LocalRecord::decode(&key, value);
            let is_shared = cx.cluster.is_owned_here(&key) && cx.cluster.owners(&key).len() > 1;
            if state.may_lack_writes() && is_shared {
                // The index would lack the entries of versions lost to corruption. Wait for their recovery.
                cx.submit_job_for_requester(JobRequester::Nobody, &key, Job::ReadDurable);
                return (writes, IndexTask::Scan(build, store_key.clone()));
            }
            build.meter.record_progress(
                cx.now.mono,
                value.len() as u64,
                millionths_scanned(cx.cluster, key.token),
            );
            let entries =
                state.index_entries(&key, &cx.index_rules(Arc::clone(&build.indexes)), None);
            bytes += entries.iter().map(Bytes::len).sum::<usize>();
            writes.extend(entries.into_iter().map(secondary_index::put_entry));
        }
        if let Some((last, _)) = page.last().filter(|_| more) {
            return (writes, IndexTask::Scan(build, store_key_successor(last)));
        }
        let new = build.indexes.iter().map(|index| index.id);
        writes.push(secondary_index::store_built_indexes(
            &self.built.iter().copied().chain(new).collect(),
            None,
        ));
        (writes, IndexTask::Finish(build))
    }
}

/// Adjusts the entries that a write deletes, for a record that has or had the marker of unindexed values.
///
/// Such a record keeps an entry until it loses the term. A query reads the markers and the entries at
/// different times, and could otherwise find neither. So any term of the `marked` states may have an entry.
fn follow_terms_of_marked_record<'a>(
    index: &IndexInfo,
    key: &RecordKey,
    marked: impl Iterator<Item = &'a LocalRecord>,
    new: &LocalRecord,
    obsolete: &mut BTreeSet<Bytes>,
) {
    let (kept, store_key) = (new.term_prefixes(index), key.store_key());
    obsolete.retain(|entry| entry.strip_suffix(&store_key[..]).is_none_or(|it| !kept.contains(it)));
    let mut bytes = 0;
    let lost = marked.flat_map(|state| state.term_prefixes(index)).filter(|it| !kept.contains(it));
    let lost = lost.map(|prefix| Bytes::from([&prefix[..], &store_key].concat()));
    obsolete.extend(lost.take_while(|entry| {
        bytes += secondary_index::ENTRY_OVERHEAD_BYTES + entry.len();
        bytes <= LOST_TERMS_BYTES_MAX
    }));
}

fn page_bounds(cx: &Cx<'_>, from: Bytes) -> ScanBounds {
    ScanBounds::new(
        from,
        Bytes::new(),
        2 * cx.limits.keys_per_replica_job_group(),
        SCAN_PAGE_BYTES_MAX,
    )
}

#[cfg(all(test, debug_assertions))] // other builds do not count the parsed bytes
mod tests;
