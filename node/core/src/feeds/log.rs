//! This node's change logs, as a derived table: one log for each bucket with a feed.
//!
//! Each record write gets the next position, and is logged there if it changes a record of such a bucket.
//! Readers stay between a log's *floor* (low watermark) and its *head* (high watermark). A log never rejects
//! a write. It is trimmed by age and by size, and its floor is raised in the same batch.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quorate_model::{
    key::{prefix_upper_bound, store_key_successor},
    storage::{
        BucketId, ScanBounds, Table, Write,
        change_log::{self, LogEntry, LogPosition, TrimPositions, state_digest},
        lost_range::RecordLossEvent,
    },
};
use quorate_runtime::{
    cluster::Cluster,
    context::Cx,
    derived_tables::{
        BLOCKED_MAINTENANCE_BACKOFF, DerivedTable, MaintenanceTrigger, NextMaintenanceStep,
    },
    replica::{CompletedRecordWrite, PendingRecordWrite},
};

const MAINTENANCE_SCAN_ENTRIES_MAX: usize = 4_096;
const MAINTENANCE_SCAN_BYTES_MAX: usize = 256 << 10;
/// The pause between two checks of the age and size of the logs.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// In-memory statistics of one feed log.
#[derive(Clone, Copy, Debug, Default)]
struct LogStats {
    bytes: usize,
    /// No entry is older than this, in unix milliseconds. `None` if there is none.
    oldest_ms: Option<u64>,
    /// The last entry that this process has added.
    newest: LogPosition,
}

impl LogStats {
    fn count_log_entry(&mut self, bytes: usize, at_ms: u64) {
        self.bytes += bytes;
        self.oldest_ms = self.oldest_ms.or(Some(at_ms)).min(Some(at_ms));
    }
}

/// The purpose of the store command in progress.
#[derive(Clone, Copy, Debug)]
enum LogMaintenanceTask {
    /// A scan that measures the entries of earlier processes.
    Counting,
    /// A scan of a log's oldest entries. `newest` was its last entry when the scan began.
    Reading { bucket: BucketId, newest: LogPosition },
    /// A batch that deletes `bytes` of entries, up to `last`.
    Trimming { bucket: BucketId, last: LogPosition, bytes: usize },
}

/// This node's feed logs.
#[derive(Debug)]
pub(crate) struct FeedLogs {
    /// For each bucket with a feed: how long entries are kept, in milliseconds.
    retention_ms: BTreeMap<BucketId, u64>,
    /// The position of the last completed write.
    head: LogPosition,
    /// The position of the last write submitted to the store.
    last_staged: LogPosition,
    /// The position of the last write submitted before a feed was enabled, which may lack a log entry.
    last_unlogged: LogPosition,
    stats: BTreeMap<BucketId, LogStats>,
    floors: TrimPositions,
    /// For each log, the position up to which this process has deleted entries.
    trimmed_up_to: TrimPositions,
    has_unstored_floors: bool,
    /// The store key at which the startup count of existing entries resumes; `None` once it is complete.
    count_from: Option<Bytes>,
    work: Option<LogMaintenanceTask>,
}

/// Returns the retention of each feed in this site. Other buckets' logs are deleted, as they contain keys.
fn local_feed_retentions(cluster: &Cluster) -> BTreeMap<BucketId, u64> {
    let mut feeds = cluster.catalogue.feed_retentions();
    feeds.retain(|bucket, _| cluster.has_replicas_in_this_site(*bucket));
    feeds
}

impl DerivedTable for FeedLogs {
    fn configure(&mut self, cx: &Cx<'_>) {
        let retention_ms = local_feed_retentions(cx.cluster);
        if retention_ms.keys().any(|bucket| !self.retention_ms.contains_key(bucket)) {
            self.last_unlogged = self.last_staged;
        }
        self.retention_ms = retention_ms;
        self.floors.retain(|bucket, _| !cx.cluster.catalogue.is_dropped(*bucket));
    }

    fn stage_rows(&mut self, cx: &Cx<'_>, write: PendingRecordWrite<'_>, batch: &mut Vec<Write>) {
        self.last_staged.1 += 1;
        let key = write.key;
        if !self.retention_ms.contains_key(&key.bucket) {
            return;
        }
        let digest = state_digest(key, write.new.version_set());
        let is_unchanged = write.possible_prior_states().all(|state| state.has_digest(key, digest));
        if digest == 0 || is_unchanged {
            return;
        }
        let now_ms = cx.estimated_time_ms();
        let entry = change_log::put_log_entry(self.last_staged, now_ms, key, digest);
        let stats = self.stats.entry(key.bucket).or_default();
        stats.count_log_entry(entry.size_bytes(), now_ms);
        stats.newest = self.last_staged;
        batch.push(entry);
    }

    fn on_write_finished(&mut self, _cx: &Cx<'_>, _change: Option<&CompletedRecordWrite>) {
        // If the head ran ahead of the writes, a consumer would skip a later entry and miss its change.
        assert!(self.head < self.last_staged, "only a staged write finishes");
        self.head.1 += 1;
    }

    fn invalidate(&mut self, cx: &Cx<'_>, loss: RecordLossEvent) {
        match loss {
            // A lost record may come back in an older state, or not at all, without an entry in the log.
            RecordLossEvent::Gap(gap) => self.force_consumer_resync(|bucket| {
                gap.affects_bucket(bucket) || gap.affects_derived_rows(Table::Feed, bucket.0)
            }),
            // The node has kept its identity, so consumers still have positions in logs that lack entries.
            // The stored floors do not matter until the gap closes, because every start raises them again.
            RecordLossEvent::Quarantine if cx.copies().has_lost_commits() => {
                self.force_consumer_resync(|_| true);
            }
            // The node has no records any more, so each log is complete from its beginning.
            RecordLossEvent::Quarantine => self.floors.clear(),
        }
    }

    fn invalidate_on_disk(&self, loss: RecordLossEvent) -> Option<Write> {
        (!self.floors.is_empty()).then(|| match loss {
            RecordLossEvent::Gap(_) => change_log::store_trim_positions(&self.floors),
            RecordLossEvent::Quarantine => change_log::store_trim_positions(&TrimPositions::new()),
        })
    }

    fn maintain(
        &mut self,
        cx: &mut Cx<'_>,
        trigger: MaintenanceTrigger<'_>,
        busy: Duration,
    ) -> NextMaintenanceStep {
        let pause = NextMaintenanceStep::Wait(TRIM_INTERVAL.saturating_sub(busy));
        match (trigger, self.work.take()) {
            (MaintenanceTrigger::Due, _) => self.next_count_or_trim_step(cx),
            (
                MaintenanceTrigger::Scanned { page: Ok(page), more },
                Some(LogMaintenanceTask::Counting),
            ) => self.count_existing_entries(page, more),
            (
                MaintenanceTrigger::Scanned { page: Ok(page), more },
                Some(LogMaintenanceTask::Reading { bucket, newest }),
            ) => {
                let is_all = !more && newest <= self.head;
                self.trim(cx, bucket, page, is_all.then_some(newest)).unwrap_or(pause)
            }
            (
                MaintenanceTrigger::Written,
                Some(LogMaintenanceTask::Trimming { bucket, last, bytes }),
            ) => {
                let stats = self.stats.entry(bucket).or_default();
                stats.bytes = stats.bytes.saturating_sub(bytes);
                self.trimmed_up_to.insert(bucket, last);
                // Pause after a small trim, so that a steady trickle of old entries does not cost a sync
                // each.
                if bytes < MAINTENANCE_SCAN_BYTES_MAX / 2 {
                    pause
                } else {
                    self.next_count_or_trim_step(cx)
                }
            }
            (MaintenanceTrigger::Written, _) => pause,
            (MaintenanceTrigger::Rejected, _) => {
                self.has_unstored_floors = true;
                NextMaintenanceStep::Wait(BLOCKED_MAINTENANCE_BACKOFF)
            }
            // The scan failed. Retry later, since the store replaces a corrupt file automatically.
            (MaintenanceTrigger::Scanned { .. }, _) => {
                NextMaintenanceStep::Wait(BLOCKED_MAINTENANCE_BACKOFF)
            }
        }
    }
}

impl FeedLogs {
    /// Creates the logs at startup. `floors` holds the stored trim positions, if a log was ever trimmed.
    pub(crate) fn new(cluster: &Cluster, starts: u64, floors: Option<&Bytes>) -> Self {
        let floors = floors.map_or_else(
            || Some(TrimPositions::new()),
            |value| change_log::parse_trim_positions(value),
        );
        let mut logs = Self {
            retention_ms: local_feed_retentions(cluster),
            head: LogPosition(starts, 0),
            last_staged: LogPosition(starts, 0),
            last_unlogged: LogPosition::default(),
            stats: BTreeMap::new(),
            floors: floors.clone().unwrap_or_default(),
            trimmed_up_to: TrimPositions::new(),
            has_unstored_floors: false,
            count_from: Some(Bytes::new()),
            work: None,
        };
        if floors.is_none() {
            logs.force_consumer_resync(|_| true);
        }
        logs
    }

    /// Returns the position up to which all entries can be read. `None` if the bucket has no feed, or while a
    /// write without an entry is in progress.
    pub(crate) fn readable_head_position(&self, bucket: BucketId) -> Option<LogPosition> {
        (self.retention_ms.contains_key(&bucket) && self.last_unlogged <= self.head)
            .then_some(self.head)
    }

    /// False if a log certainly has no entry after this position.
    pub(crate) fn may_have_entries_after(&self, bucket: BucketId, after: LogPosition) -> bool {
        after.0 < self.head.0 || self.stats.get(&bucket).is_some_and(|stats| after < stats.newest)
    }

    /// True if no entry after this position has been trimmed or lost, and none before it was rolled back.
    pub(crate) fn has_all_entries_after(&self, bucket: BucketId, after: LogPosition) -> bool {
        if after.is_invalidated_by_restore(self.head.0) {
            return false;
        }
        self.floors.get(&bucket).is_none_or(|floor| *floor <= after) && after <= self.head
    }

    /// Raises the affected logs' floors to the head, so that consumers at earlier positions must resync.
    fn force_consumer_resync(&mut self, is_affected: impl Fn(BucketId) -> bool) {
        for &bucket in self.retention_ms.keys().filter(|bucket| is_affected(**bucket)) {
            self.floors.insert(bucket, self.head);
            self.has_unstored_floors = true;
        }
    }

    /// Returns the bytes of all logs, and the time of their oldest entry in unix milliseconds.
    pub(crate) fn size_and_oldest_time(&self) -> (usize, Option<u64>) {
        let all_stats = self.stats.values();
        let oldest_ms = all_stats.clone().filter_map(|stats| stats.oldest_ms).min();
        (all_stats.map(|stats| stats.bytes).sum(), oldest_ms)
    }

    /// Returns the next step: counting the entries found at startup, or scanning a log that needs trimming.
    fn next_count_or_trim_step(&mut self, cx: &Cx<'_>) -> NextMaintenanceStep {
        if self.has_unstored_floors {
            return self.write_with_trim_positions(Vec::new());
        }
        if let Some(from) = self.count_from.clone() {
            return self.start_maintenance_scan(from, Bytes::new(), LogMaintenanceTask::Counting);
        }
        if self.retention_ms.is_empty() && self.stats.is_empty() {
            return NextMaintenanceStep::Idle;
        }
        let all_stats = self.stats.iter();
        let largest = all_stats
            .clone()
            .max_by_key(|(_, stats)| stats.bytes)
            .filter(|_| self.bytes_over_size_limit(cx) > 0);
        // Trim the most overdue log first. A busy log always has an expired entry, and could starve others.
        let old = all_stats
            .filter(|(bucket, stats)| {
                stats.oldest_ms.is_some_and(|at| self.is_past_retention(cx, **bucket, at))
            })
            .min_by_key(|(bucket, stats)| {
                Some(stats.oldest_ms?.saturating_add(*self.retention_ms.get(bucket)?))
            });
        let Some((&bucket, &LogStats { newest, .. })) = largest.or(old) else {
            return NextMaintenanceStep::Wait(TRIM_INTERVAL);
        };
        let from = self.trimmed_up_to.get(&bucket).copied().unwrap_or_default();
        let end = prefix_upper_bound(&bucket.0.to_be_bytes());
        self.start_maintenance_scan(
            from.store_key(bucket),
            end,
            LogMaintenanceTask::Reading { bucket, newest },
        )
    }

    /// Returns by how many bytes the logs are too large.
    fn bytes_over_size_limit(&self, cx: &Cx<'_>) -> usize {
        self.size_and_oldest_time().0.saturating_sub(cx.limits.feed_bytes_max)
    }

    fn is_past_retention(&self, cx: &Cx<'_>, bucket: BucketId, at_ms: u64) -> bool {
        let has_passed =
            |retention_ms: &u64| cx.cluster_time_ms() >= Some(at_ms.saturating_add(*retention_ms));
        self.retention_ms.get(&bucket).is_none_or(has_passed)
    }

    fn start_maintenance_scan(
        &mut self,
        from: Bytes,
        end: Bytes,
        work: LogMaintenanceTask,
    ) -> NextMaintenanceStep {
        self.work = Some(work);
        NextMaintenanceStep::Scan(
            Table::Feed,
            ScanBounds::new(from, end, MAINTENANCE_SCAN_ENTRIES_MAX, MAINTENANCE_SCAN_BYTES_MAX),
        )
    }

    /// Returns a step that stores the trim positions in one batch with `writes`.
    fn write_with_trim_positions(&mut self, mut writes: Vec<Write>) -> NextMaintenanceStep {
        self.has_unstored_floors = false;
        writes.push(change_log::store_trim_positions(&self.floors));
        NextMaintenanceStep::Write(writes)
    }

    /// Adds the scanned entries from before this process started to the statistics of their logs.
    fn count_existing_entries(
        &mut self,
        page: &[(Bytes, Bytes)],
        more: bool,
    ) -> NextMaintenanceStep {
        for (key, value) in page {
            if let Some(entry) = LogEntry::parse(key, value)
                && entry.position.0 < self.head.0
            {
                let stats = self.stats.entry(entry.change.0.bucket).or_default();
                stats.count_log_entry(key.len() + value.len(), entry.at_ms);
            }
        }
        self.count_from = page.last().filter(|_| more).map(|(last, _)| store_key_successor(last));
        NextMaintenanceStep::Wait(TRIM_INTERVAL / 100)
    }

    /// Deletes a log's oldest entries that exceed the retention or the size limit. `ends_at` is the log's
    /// newest entry when the scan began, if the page reaches it. Returns `None` if nothing is deleted.
    fn trim(
        &mut self,
        cx: &Cx<'_>,
        bucket: BucketId,
        page: &[(Bytes, Bytes)],
        ends_at: Option<LogPosition>,
    ) -> Option<NextMaintenanceStep> {
        let mut writes = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        let mut first_kept_ms = None;
        let excess = self.bytes_over_size_limit(cx);
        for (key, value) in page {
            let at_ms = LogEntry::parse(key, value).map_or(0, |entry| entry.at_ms);
            let position = LogPosition::parse(key).map(|(_, position)| position);
            if excess <= bytes && !self.is_past_retention(cx, bucket, at_ms)
                || position > Some(self.head)
            {
                first_kept_ms = Some(at_ms);
                break;
            }
            bytes += key.len() + value.len();
            last = position.or(last);
            writes.push(Write::Delete { table: Table::Feed, key: key.clone() });
        }
        let stats = self.stats.entry(bucket).or_default();
        stats.oldest_ms = first_kept_ms.or(stats.oldest_ms);
        if page.is_empty() && ends_at == Some(stats.newest) {
            stats.bytes = 0;
            stats.oldest_ms = None;
        }
        let last = last?;
        if !cx.cluster.catalogue.is_dropped(bucket) {
            let floor = self.floors.entry(bucket).or_default();
            *floor = last.max(*floor);
        }
        self.work = Some(LogMaintenanceTask::Trimming { bucket, last, bytes });
        Some(self.write_with_trim_positions(writes))
    }
}
