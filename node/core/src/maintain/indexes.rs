//! Builds this node's part of each index, and deletes the entries of dropped indexes.
//!
//! The replica writes the entries of every record from the moment the node knows an index. A build adds
//! those of the records that were stored before:
//!
//! 1. It stores which indexes are built. Writes complete in order, so all earlier writes have then ended.
//! 2. It scans the bucket, and stores the entries of each page. It only adds entries. If a record has
//!    changed since the scan, some of them are stale, which is harmless.
//! 3. It stores that the index is built. Only then do this node's answers count.
//!
//! After a restart, an unfinished build begins again. So does every build after the store has lost records.
//! A sweep comes first then. It deletes the entries of all indexes that are not built, because no query
//! removes an entry whose record belongs to other nodes.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_wire::{IndexBuild, IndexInfo};

use crate::{
    cluster::Cluster,
    effect::{
        event::Event,
        outbox::{Continuation, Purpose},
    },
    model::key::{past_prefix, successor},
    replica::{Caller, Held, Job},
    runtime::{context::Cx, governor::Work},
    storage::{
        Bounds, BucketId, Command, RecordKey, ScanResult, Table, Ticket, Write, gap::token_of,
        index,
    },
};

const PAGE_ITEMS: usize = 512;
const PAGE_BYTES: usize = 256 << 10;
/// The pause when the work cannot go on, because of a full disk or of damage.
const BLOCKED: Duration = Duration::from_secs(1);

/// The indexes of one bucket that one scan builds.
#[derive(Clone, Debug)]
struct Build {
    bucket: BucketId,
    indexes: Vec<IndexInfo>,
}

/// The next step of the work.
#[derive(Clone, Debug)]
enum Step {
    /// Scan the bucket's records from this store key on.
    Read(Build, Bytes),
    /// The indexes are stored as built.
    Finish(Build),
    /// Look for entries of indexes that are dropped or not built, from this one on.
    Sweep(Bytes),
}

/// Which indexes this node has built, and the work on the others.
#[derive(Debug)]
pub(crate) struct Indexes {
    built: BTreeSet<u64>,
    /// True if the store may have entries of dropped indexes, or of lost records.
    must_sweep: bool,
    step: Option<Step>,
    /// The store command in progress, and when the step began.
    open: Option<(Ticket, Instant)>,
    /// When to go on; `None` if there is nothing to do.
    next: Option<Instant>,
}

impl Indexes {
    /// `stored` is the list of built indexes on disk, if this node has ever had an index.
    pub(crate) fn new(stored: Option<&Bytes>, now: Instant) -> Self {
        Self {
            built: stored.map_or_else(BTreeSet::new, |value| index::parse_built(value)),
            must_sweep: stored.is_some(),
            step: None,
            open: None,
            next: Some(now),
        }
    }

    /// True if this node has the entries of all its records in this index.
    pub(crate) fn is_built(&self, id: u64) -> bool {
        self.built.contains(&id)
    }

    /// Returns the indexes that this node has not built, with its progress.
    pub(crate) fn building(&self, cluster: &Cluster) -> Vec<IndexBuild> {
        let percent = |index: &IndexInfo| match &self.step {
            Some(Step::Read(build, from)) if build.indexes.contains(index) => {
                u8::try_from(token_of(from) / (u64::MAX / 100 + 1)).unwrap_or(0)
            }
            Some(_) | None => 0,
        };
        let mut building = Vec::new();
        for bucket in cluster.indexed().values() {
            let unbuilt = bucket
                .indexes
                .iter()
                .filter(|index| !self.is_built(index.id));
            building.extend(unbuilt.map(|index| IndexBuild {
                bucket: bucket.name.clone(),
                index: index.name.clone(),
                percent: percent(index),
            }));
        }
        building
    }

    /// Records that the buckets have changed, from those with the indexes `before`.
    pub(crate) fn changed(&mut self, cluster: &Cluster, before: &BTreeSet<u64>) {
        let now = ids(cluster);
        if now == *before {
            return;
        }
        self.must_sweep |= !before.is_subset(&now);
        self.built.retain(|id| now.contains(id));
        if let Some(Step::Read(build, _) | Step::Finish(build)) = &self.step
            && build.indexes.iter().any(|index| !now.contains(&index.id))
        {
            (self.step, self.open) = (None, None);
        }
        self.next = Some(cluster.now.mono);
    }

    /// Begins all builds again, because the store may have lost entries.
    pub(crate) fn lost(&mut self, now: Instant) {
        self.must_sweep = true;
        self.built.clear();
        (self.step, self.open, self.next) = (None, None, Some(now));
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.next.filter(|_| self.open.is_none())
    }

    /// Takes the next step, if it is due.
    pub(crate) fn timeout(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        if self.next_timeout().is_none_or(|at| now < at) {
            return;
        }
        let is_blocked = !cx.cluster.gaps.is_empty() || cx.cluster.host_status.disk_low;
        self.next = Some(now + BLOCKED);
        match self.step.clone() {
            Some(Step::Read(..)) if is_blocked => {}
            Some(Step::Read(build, from)) => {
                let only = Some(cx.replica.occupancy.only(build.bucket));
                self.scan(cx, Table::Objects, Bounds { only, ..page(from) });
            }
            Some(Step::Sweep(from)) => self.scan(cx, Table::Index, page(from)),
            Some(Step::Finish(_)) | None => self.begin(cx, is_blocked),
        }
    }

    /// Begins a sweep, or else the build of the next bucket's new indexes.
    fn begin(&mut self, cx: &mut Cx<'_>, is_blocked: bool) {
        let mut builds = cx.cluster.indexed().into_iter().map(|(bucket, info)| {
            let unbuilt = info.indexes.iter().filter(|index| !self.is_built(index.id));
            let indexes = unbuilt.cloned().collect();
            Build { bucket, indexes }
        });
        let live = ids(cx.cluster);
        let step = match builds.find(|build| !build.indexes.is_empty()) {
            _ if self.must_sweep => Step::Sweep(Bytes::new()),
            Some(_) if is_blocked => return,
            Some(build) => Step::Read(build, Bytes::new()),
            None => return self.next = None,
        };
        self.must_sweep = false;
        self.built.retain(|id| live.contains(id));
        self.write(
            cx,
            vec![index::store_built(&self.built)],
            Some(step),
            cx.now.mono,
        );
    }

    fn scan(&mut self, cx: &mut Cx<'_>, table: Table, bounds: Bounds) {
        let ticket = cx.out.ticket();
        self.open = Some((ticket, cx.now.mono));
        cx.out.scan(
            Purpose::Indexes,
            Command::Scan {
                ticket,
                table,
                bounds,
            },
        );
    }

    /// Stores a batch, after which `step` is next.
    fn write(&mut self, cx: &mut Cx<'_>, writes: Vec<Write>, step: Option<Step>, begun: Instant) {
        let ticket = cx.out.next_ticket();
        (self.step, self.open) = (step, Some((ticket, begun)));
        if writes.is_empty() {
            return self.written(cx, ticket, true);
        }
        cx.out.persist(writes, Continuation::Indexed);
    }

    /// Goes on after a batch. If a full disk has refused it, the work begins again.
    pub(crate) fn written(&mut self, cx: &mut Cx<'_>, ticket: Ticket, is_stored: bool) {
        let Some((_, begun)) = self.open.take_if(|(open, _)| *open == ticket) else {
            return;
        };
        let now = cx.now.mono;
        if !is_stored {
            self.must_sweep |= !matches!(self.step.take(), Some(Step::Read(..) | Step::Finish(_)));
            return self.next = Some(now + BLOCKED);
        }
        self.next = Some(now + cx.governor.pause_for(Work::Index, now.since(begun)));
        if let Some(Step::Finish(build)) = self.step.take_if(|step| matches!(step, Step::Finish(_)))
        {
            let bucket = cx.cluster.catalogue.name(build.bucket).unwrap_or_default();
            for index in build.indexes {
                self.built.insert(index.id);
                let bucket = bucket.to_owned();
                let index = index.name;
                cx.out.event(Event::IndexBuilt { bucket, index });
            }
        }
    }

    /// Handles a page of records or of entries.
    pub(crate) fn scanned(
        &mut self,
        cx: &mut Cx<'_>,
        ticket: Ticket,
        page: ScanResult<'_>,
        more: bool,
    ) {
        let Some((_, begun)) = self.open.take_if(|(open, _)| *open == ticket) else {
            return;
        };
        self.next = Some(cx.now.mono + BLOCKED);
        let (writes, step) = match (self.step.clone(), page) {
            (Some(Step::Read(build, from)), Ok(page)) => {
                let (writes, step) = self.read(cx, build, page, more);
                if matches!(&step, Step::Read(_, next) if *next == from) {
                    return;
                }
                (writes, Some(step))
            }
            (Some(Step::Sweep(_)), Ok(page)) => sweep(&self.built, page),
            // The store replaces a damaged file by itself.
            (Some(Step::Finish(_)) | None, Ok(_)) | (_, Err(_)) => return,
        };
        self.write(cx, writes, step, begun);
    }

    /// Returns the entries of a page of records, and the next step.
    fn read(
        &self,
        cx: &mut Cx<'_>,
        build: Build,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> (Vec<Write>, Step) {
        let mut writes = Vec::new();
        let mut bytes = 0;
        for (store_key, value) in page {
            // Each entry repeats its record's key, so entries may be far larger than their records.
            if bytes >= PAGE_BYTES {
                return (writes, Step::Read(build, store_key.clone()));
            }
            let Some(key) = RecordKey::parse(store_key).filter(|key| key.bucket == build.bucket)
            else {
                continue;
            };
            let held = Held::decode(&key, value);
            let is_shared = cx.cluster.belongs_here(&key) && cx.cluster.owners(&key).len() > 1;
            if held.is_suspect() && is_shared {
                // This node's answers would lack the terms of lost versions. Wait for their recovery.
                cx.submit_for(Caller::Nobody, &key, Job::ReadDurable);
                return (writes, Step::Read(build, store_key.clone()));
            }
            let entries = held
                .version_set()
                .map(|state| index::entries(&build.indexes, &key, state));
            bytes += entries.iter().flatten().map(Bytes::len).sum::<usize>();
            writes.extend(entries.into_iter().flatten().map(index::put));
        }
        if let Some((last, _)) = page.last().filter(|_| more) {
            return (writes, Step::Read(build, successor(last)));
        }
        let new = build.indexes.iter().map(|index| index.id);
        writes.push(index::store_built(
            &self.built.iter().copied().chain(new).collect(),
        ));
        (writes, Step::Finish(build))
    }
}

/// Returns the ids of all indexes.
pub(crate) fn ids(cluster: &Cluster) -> BTreeSet<u64> {
    let buckets = cluster.indexed();
    let indexes = buckets.values().flat_map(|bucket| &bucket.indexes);
    indexes.map(|index| index.id).collect()
}

const fn page(from: Bytes) -> Bounds {
    Bounds::new(from, Bytes::new(), PAGE_ITEMS, PAGE_BYTES)
}

/// Returns the deletes of a page's entries, and the next step. It skips the indexes in `live`.
fn sweep(live: &BTreeSet<u64>, page: &[(Bytes, Bytes)]) -> (Vec<Write>, Option<Step>) {
    let live_id = |entry: &Bytes| index::index_of(entry).filter(|id| live.contains(id));
    let dropped = page.iter().filter(|(entry, _)| live_id(entry).is_none());
    let writes = dropped
        .map(|(entry, _)| index::delete(entry.clone()))
        .collect();
    let next = page.last().map(|(last, _)| match live_id(last) {
        Some(id) => past_prefix(&id.to_be_bytes()),
        None => successor(last),
    });
    (writes, next.map(Step::Sweep))
}
