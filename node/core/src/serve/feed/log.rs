//! This node's logs: one for each bucket with a feed.
//!
//! An entry is in the batch of its record, whatever has changed that: a client, a repair, a transfer or an
//! expiry. A log never refuses a write. It is trimmed by age and by size, and its *floor* rises in the batch
//! that trims.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;

use crate::{
    cluster::Cluster,
    effect::outbox::{Continuation, Purpose},
    model::key::{past_prefix, successor},
    runtime::context::Cx,
    storage::{
        Bounds, BucketId, Command, ScanResult, Table, Ticket, Write,
        feed::{self, Floors, LogEntry, LogPosition, state_digest},
    },
};

const PAGE_ITEMS: usize = 4_096;
const PAGE_BYTES: usize = 256 << 10;
/// The pause between two looks at the age and size of the logs.
const TRIM_PAUSE: Duration = Duration::from_secs(1);

/// What is known of one log without reading it.
#[derive(Clone, Copy, Debug, Default)]
struct Extent {
    bytes: usize,
    /// No entry is older than this, in unix milliseconds. `None` if there is none.
    oldest_ms: Option<u64>,
    /// The last entry that this process has added.
    newest: LogPosition,
}

impl Extent {
    fn add(&mut self, bytes: usize, at_ms: u64) {
        self.bytes += bytes;
        self.oldest_ms = self.oldest_ms.or(Some(at_ms)).min(Some(at_ms));
    }
}

/// The store command of the upkeep that is in progress.
#[derive(Clone, Copy, Debug)]
enum LogWork {
    Counting,
    /// A scan of a log's oldest entries, when this was the log's newest one.
    Looking(BucketId, LogPosition),
    /// A batch that deletes this many bytes after this floor.
    Trimming(BucketId, LogPosition, usize),
    StoringFloors,
}

/// The logs of this data directory.
#[derive(Debug)]
pub(crate) struct Logs {
    /// For each bucket with a feed: how long entries are kept, in milliseconds.
    kept_ms: BTreeMap<BucketId, u64>,
    /// The last write of the replica that has completed. Writes complete in order.
    head: LogPosition,
    /// The last write that has begun, and the last one that began before some feed was turned on.
    begun: Ticket,
    unlogged: Ticket,
    extents: BTreeMap<BucketId, Extent>,
    floors: Floors,
    /// For each log, up to where this process has deleted its entries.
    trimmed: Floors,
    has_unstored_floors: bool,
    /// From which store key on the entries of earlier processes are yet to be counted.
    uncounted: Option<Bytes>,
    open: Option<(Ticket, LogWork)>,
    next: Instant,
}

/// Returns the feeds that this node logs. A site that a bucket has left deletes its log, which names keys.
fn feeds_here(cluster: &Cluster) -> BTreeMap<BucketId, u64> {
    let mut feeds = cluster.catalogue.feeds();
    feeds.retain(|bucket, _| cluster.is_in_this_site(*bucket));
    feeds
}

impl Logs {
    /// `floors` are those on disk, if this node has ever trimmed a log.
    pub(crate) fn new(cluster: &Cluster, starts: u64, floors: Option<&Bytes>) -> Self {
        let floors = floors.map_or_else(|| Some(Floors::new()), |value| feed::parse_floors(value));
        let mut logs = Self {
            kept_ms: feeds_here(cluster),
            head: LogPosition(starts, 0),
            begun: Ticket(0),
            unlogged: Ticket(0),
            extents: BTreeMap::new(),
            floors: floors.clone().unwrap_or_default(),
            trimmed: Floors::new(),
            has_unstored_floors: false,
            uncounted: Some(Bytes::new()),
            open: None,
            next: cluster.now.mono + TRIM_PAUSE,
        };
        if floors.is_none() {
            logs.raise_floors();
        }
        logs
    }

    /// Records that the buckets have changed.
    pub(crate) fn adopted(&mut self, cluster: &Cluster) {
        let kept_ms = feeds_here(cluster);
        if kept_ms
            .keys()
            .any(|bucket| !self.kept_ms.contains_key(bucket))
        {
            self.unlogged = self.begun;
        }
        self.kept_ms = kept_ms;
        self.floors
            .retain(|bucket, _| !cluster.catalogue.is_dropped(*bucket));
    }

    /// Adds an entry to the batch of the replica's write `ticket`, if that changes a record with a feed.
    pub(crate) fn writing(&mut self, cx: &Cx<'_>, ticket: Ticket, writes: &mut Vec<Write>) {
        self.begun = ticket;
        if self.kept_ms.is_empty() {
            return;
        }
        let written = cx.replica.states_of_write(ticket);
        let Some((key, new, mut earlier)) =
            written.filter(|(key, ..)| self.kept_ms.contains_key(&key.bucket))
        else {
            return;
        };
        let digest = state_digest(key, new.version_set());
        // A full disk may refuse any of the earlier writes, together with its entry.
        if digest == 0 || earlier.all(|held| state_digest(key, held.version_set()) == digest) {
            return;
        }
        let position = LogPosition(self.head.0, ticket.0);
        let now_ms = cx.guessed_time_ms();
        let entry = feed::entry(position, now_ms, key, digest);
        let extent = self.extents.entry(key.bucket).or_default();
        extent.add(entry.bytes(), now_ms);
        extent.newest = position;
        writes.push(entry);
    }

    /// Records that the store has completed or refused a write of the replica.
    pub(crate) const fn ended(&mut self, ticket: Ticket) {
        self.head.1 = ticket.0;
    }

    /// Returns the position up to which all entries can be read. `None` if the bucket has no feed, or while a
    /// write without an entry is in progress.
    pub(super) fn head(&self, bucket: BucketId) -> Option<LogPosition> {
        (self.kept_ms.contains_key(&bucket) && self.unlogged.0 <= self.head.1).then_some(self.head)
    }

    /// False if a log certainly has no entry after this position.
    pub(super) fn may_go_on(&self, bucket: BucketId, after: LogPosition) -> bool {
        after.0 < self.head.0
            || self
                .extents
                .get(&bucket)
                .is_some_and(|extent| after < extent.newest)
    }

    /// True if a log has all its entries after this position.
    pub(super) fn is_whole(&self, bucket: BucketId, after: LogPosition) -> bool {
        self.floors.get(&bucket).is_none_or(|floor| *floor <= after) && after <= self.head
    }

    /// Voids all positions so far, because the store has lost a block. The floors are stored before the
    /// store's note of the loss is deleted.
    pub(crate) fn lost(&mut self, cx: &mut Cx<'_>) {
        self.raise_floors();
        if self.has_unstored_floors {
            self.persist(cx, Vec::new(), LogWork::StoringFloors);
        }
    }

    fn raise_floors(&mut self) {
        self.floors
            .extend(self.kept_ms.keys().map(|bucket| (*bucket, self.head)));
        self.has_unstored_floors |= !self.kept_ms.is_empty();
    }

    /// Records that the node has no records any more. So each log is complete from its beginning.
    pub(crate) fn begin_anew(&mut self, cx: &mut Cx<'_>) {
        if !std::mem::take(&mut self.floors).is_empty() {
            self.persist(cx, Vec::new(), LogWork::StoringFloors);
        }
    }

    /// Returns the bytes of all logs, and the time of their oldest entry in unix milliseconds.
    pub(crate) fn extent(&self) -> (usize, Option<u64>) {
        let extents = self.extents.values();
        let oldest_ms = extents.clone().filter_map(|extent| extent.oldest_ms).min();
        (extents.map(|extent| extent.bytes).sum(), oldest_ms)
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        let has_work =
            self.uncounted.is_some() || self.has_unstored_floors || self.extent().1.is_some();
        (has_work && self.open.is_none()).then_some(self.next)
    }

    /// Counts the entries of earlier processes, or looks at a log that is too old or too large.
    pub(crate) fn timeout(&mut self, cx: &mut Cx<'_>) {
        if self.next_timeout().is_none_or(|at| cx.now.mono < at) {
            return;
        }
        self.next = cx.now.mono + TRIM_PAUSE;
        if self.has_unstored_floors {
            return self.persist(cx, Vec::new(), LogWork::StoringFloors);
        }
        if let Some(from) = self.uncounted.clone() {
            return self.scan(cx, from, Bytes::new(), LogWork::Counting);
        }
        let extents = self.extents.iter();
        let largest = extents
            .clone()
            .max_by_key(|(_, extent)| extent.bytes)
            .filter(|_| self.excess(cx) > 0);
        // A busy log always has an old entry. So the one that is overdue for longest comes first.
        let old = extents
            .filter(|(bucket, extent)| {
                extent
                    .oldest_ms
                    .is_some_and(|at| self.is_old(cx, **bucket, at))
            })
            .min_by_key(|(bucket, extent)| {
                Some(extent.oldest_ms?.saturating_add(*self.kept_ms.get(bucket)?))
            });
        if let Some((&bucket, extent)) = largest.or(old) {
            let from = self
                .trimmed
                .get(&bucket)
                .copied()
                .unwrap_or_default()
                .store_key(bucket);
            let end = past_prefix(&bucket.0.to_be_bytes());
            self.scan(cx, from, end, LogWork::Looking(bucket, extent.newest));
        }
    }

    /// Returns by how many bytes the logs are too large.
    fn excess(&self, cx: &Cx<'_>) -> usize {
        self.extent().0.saturating_sub(cx.limits.feed_bytes_max)
    }

    fn is_old(&self, cx: &Cx<'_>, bucket: BucketId, at_ms: u64) -> bool {
        let has_passed =
            |kept_ms: &u64| cx.cluster_time_ms() >= Some(at_ms.saturating_add(*kept_ms));
        self.kept_ms.get(&bucket).is_none_or(has_passed)
    }

    fn scan(&mut self, cx: &mut Cx<'_>, from: Bytes, end: Bytes, work: LogWork) {
        let ticket = cx.out.ticket();
        let bounds = Bounds::new(from, end, PAGE_ITEMS, PAGE_BYTES);
        self.open = Some((ticket, work));
        cx.out.scan(
            Purpose::Trim,
            Command::Scan {
                ticket,
                table: Table::Feed,
                bounds,
            },
        );
    }

    /// Stores the floors together with `writes`.
    fn persist(&mut self, cx: &mut Cx<'_>, mut writes: Vec<Write>, work: LogWork) {
        (self.open, self.has_unstored_floors) = (Some((cx.out.next_ticket(), work)), false);
        writes.push(feed::store_floors(&self.floors));
        cx.out.persist(writes, Continuation::Trimmed);
    }

    /// Handles a page of entries.
    pub(crate) fn scanned(
        &mut self,
        cx: &mut Cx<'_>,
        ticket: Ticket,
        page: ScanResult<'_>,
        more: bool,
    ) {
        match (self.open.take_if(|(open, _)| *open == ticket), page) {
            (Some((_, LogWork::Counting)), Ok(page)) => {
                for (key, value) in page {
                    if let Some(entry) =
                        LogEntry::parse(key, value).filter(|entry| entry.position.0 < self.head.0)
                    {
                        self.extents
                            .entry(entry.name.0.bucket)
                            .or_default()
                            .add(key.len() + value.len(), entry.at_ms);
                    }
                }
                self.uncounted = page
                    .last()
                    .filter(|_| more)
                    .map(|(last, _)| successor(last));
                self.next = cx.now.mono + TRIM_PAUSE / 100;
            }
            (Some((_, LogWork::Looking(bucket, newest))), Ok(page)) => {
                let is_all = !more && newest <= self.head;
                self.trim(cx, bucket, page, is_all.then_some(newest));
            }
            // The store replaces a damaged file by itself.
            (Some((_, LogWork::Trimming(..) | LogWork::StoringFloors)) | None, Ok(_))
            | (_, Err(_)) => {}
        }
    }

    /// Deletes the first entries of a log, as far as they are too old or too many. `ends_at` is the log's
    /// newest entry when the scan began, if the page reaches it.
    fn trim(
        &mut self,
        cx: &mut Cx<'_>,
        bucket: BucketId,
        page: &[(Bytes, Bytes)],
        ends_at: Option<LogPosition>,
    ) {
        let mut writes = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        let mut kept_ms = None;
        let excess = self.excess(cx);
        for (key, value) in page {
            let at_ms = LogEntry::parse(key, value).map_or(0, |entry| entry.at_ms);
            let position = LogPosition::parse(key).map(|(_, position)| position);
            if excess <= bytes && !self.is_old(cx, bucket, at_ms) || position > Some(self.head) {
                kept_ms = Some(at_ms);
                break;
            }
            (bytes, last) = (bytes + key.len() + value.len(), position.or(last));
            writes.push(Write::Delete {
                table: Table::Feed,
                key: key.clone(),
            });
        }
        let extent = self.extents.entry(bucket).or_default();
        extent.oldest_ms = kept_ms.or(extent.oldest_ms);
        if page.is_empty() && ends_at == Some(extent.newest) {
            (extent.bytes, extent.oldest_ms) = (0, None);
        }
        if let Some(last) = last {
            if !cx.cluster.catalogue.is_dropped(bucket) {
                let floor = self.floors.entry(bucket).or_default();
                *floor = last.max(*floor);
            }
            self.persist(cx, writes, LogWork::Trimming(bucket, last, bytes));
        }
    }

    /// Goes on after a batch, which a full disk may have refused.
    pub(crate) fn written(&mut self, now: Instant, ticket: Ticket, is_stored: bool) {
        self.has_unstored_floors |= !is_stored;
        let work = self.open.take_if(|(open, _)| *open == ticket);
        if let Some((_, LogWork::Trimming(bucket, last, bytes))) = work.filter(|_| is_stored) {
            let extent = self.extents.entry(bucket).or_default();
            extent.bytes = extent.bytes.saturating_sub(bytes);
            self.trimmed.insert(bucket, last);
            // A log that loses a few entries all the time must not cost a sync for each.
            if bytes >= PAGE_BYTES / 2 {
                self.next = now;
            }
        }
    }
}
