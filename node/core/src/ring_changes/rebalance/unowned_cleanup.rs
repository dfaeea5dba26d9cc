//! Removes the records that this node does not own, once the ring is stable again.
//!
//! A pass scans the partitions in which a bucket has other owners, and hands off their records in batches. If
//! it finds none, it scans the indexes too, and deletes the stale entries of such keys, which no query would
//! find here. The node is *clean* after a pass that has found nothing.
//!
//! Not decided here: how a batch reaches its owners (`handoff`).

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use quorate_dynamo::{
    hinted_handoff::handoff::{BATCH_BYTES, HandoffOp, congestion::CongestionWindow},
    put,
};
use quorate_gossip::Instant;
use quorate_model::{
    key::store_key_successor,
    storage::{
        Command, IoId, RecordKey, ScanBounds, Table, UnreadableError, Write,
        cluster_state::META_UNOWNED_CLEANUP_KEY,
        gc_epochs::{GcEpochs, slot_of_token},
        scan::{StoreRange, token_of_store_key},
        secondary_index,
    },
};
use quorate_ring::{Partition, Phase, Token};
use quorate_runtime::{
    background_throttle::{TIME_SHARE_FULL_PERMILLE, TransferBatchStats},
    context::Cx,
    effect::{
        internal_message::{HandoffOutcome, HandoffResult},
        outbox::{AfterPersistAction, ScanPurpose},
    },
    message::handoff::{HANDOFF_RECORDS_MAX, HandoffRecord},
    operation_table::Operations,
    progress_meter::{ProgressMeter, token_to_millionths},
    replica::{Location, OpHandle, absent_key_tracking::RangeWriteTracker},
};
use quorate_wire::JobProgress;

/// Maximum number of index entries that are deleted at a time.
const INDEX_DELETES_MAX: usize = 64;
/// Reading this many records costs as much as moving one.
const RECORD_MOVE_COST_IN_READS: usize = 4;
/// The pause between two passes.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an owner has rejected even a single record.
const OVERLOAD_BACKOFF: Duration = Duration::from_millis(100);

/// One pass of the cleanup.
#[derive(Debug)]
pub(crate) struct UnownedCleanupPass {
    /// The table that is being scanned: the records, and then the indexes.
    table: Table,
    /// The store key at which the next page begins; `None` after the last page.
    cursor: Option<Bytes>,
    scan: Option<PageScanInFlight>,
    /// The scanned records that wait to be handed off.
    backlog: VecDeque<HandoffRecord>,
    /// Tracks writes since the latest scan of records. It does not cover the records of earlier scans.
    range_tracker: Option<RangeWriteTracker>,
    batches: BTreeMap<OpHandle, Vec<HandoffRecord>>,
    window: CongestionWindow,
    /// `None` until the pass has found a record.
    meter: Option<ProgressMeter>,
    /// True if another pass is needed to prove that no unowned records remain.
    must_repeat: bool,
    paused_until: Option<Instant>,
}

#[derive(Debug)]
struct PageScanInFlight {
    io_id: IoId,
    started_at: Instant,
    /// This node's GC epochs when the scan began.
    gc_epochs: GcEpochs,
}

impl UnownedCleanupPass {
    pub(super) const fn new() -> Self {
        Self {
            table: Table::Objects,
            cursor: Some(Bytes::from_static(&[0])),
            scan: None,
            backlog: VecDeque::new(),
            range_tracker: None,
            batches: BTreeMap::new(),
            meter: None,
            window: CongestionWindow::new(),
            must_repeat: false,
            paused_until: None,
        }
    }

    pub(super) const fn next_timeout(&self) -> Option<Instant> {
        self.paused_until
    }

    pub(super) fn progress(&self, now: Instant) -> Option<JobProgress> {
        self.meter.map(|meter| meter.progress(now))
    }

    /// Starts the next handoff, scan or pass, if the limits allow. Returns true when the cleanup is complete.
    pub(super) fn advance(&mut self, cx: &mut Cx<'_>, operations: &mut Operations) -> bool {
        self.paused_until.take_if(|until| *until <= cx.now.mono);
        let is_waiting = self.paused_until.is_some()
            || self.batches.len() >= self.window.batches_in_flight_max();
        if is_waiting || cx.cluster.config.phase != Phase::Stable {
            return false;
        }
        while !self.backlog.is_empty() && self.batches.len() < self.window.batches_in_flight_max() {
            self.start_handoff_batch(cx);
        }
        if !self.backlog.is_empty() || self.scan.is_some() {
            return false;
        }
        if self.table == Table::Objects {
            self.cursor = self.cursor.take().and_then(|cursor| skip_owned_partitions(cx, cursor));
        }
        self.must_repeat = self.must_repeat || has_pending_unowned_write(cx, operations);
        let has_no_records = self.cursor.is_none() && !self.must_repeat;
        if has_no_records
            && self.table == Table::Objects
            && !cx.cluster.locally_indexed_buckets().is_empty()
        {
            self.table = Table::Index;
            self.cursor = Some(Bytes::new());
        }
        if let Some(start) = self.cursor.take() {
            let io_id = cx.out.new_io_id();
            let keys = StoreRange { start: start.clone(), end: Bytes::new() };
            self.range_tracker =
                (self.table == Table::Objects).then(|| cx.replica.track_writes_in_range(keys));
            let bounds = ScanBounds::new(start, Bytes::new(), HANDOFF_RECORDS_MAX, BATCH_BYTES);
            cx.out.queue_store_scan(
                ScanPurpose::Cleanup,
                Command::Scan { io_id, table: self.table, bounds },
            );
            self.scan = Some(PageScanInFlight {
                io_id,
                started_at: cx.now.mono,
                gc_epochs: cx.replica.gc_epochs.clone(),
            });
            return false;
        }
        if !self.batches.is_empty() {
            return false;
        }
        if self.must_repeat {
            *self = Self::new();
            self.paused_until = Some(cx.now.mono + PASS_INTERVAL);
            return false;
        }
        assert!(
            self.meter.is_none(),
            "only a pass that has found no record to hand over proves the node clean"
        );
        let cluster = cx.cluster;
        cx.replica.forget_unowned_corruption(|key| cluster.is_owned_here(key));
        // The scan cannot find a record that the disk has lost silently, but the cache may still hold it.
        // That copy would bring back a purged value if this node became an owner again.
        cx.replica.clear_cache();
        persist_cleanup_done(cx);
        true
    }

    fn start_handoff_batch(&mut self, cx: &mut Cx<'_>) {
        assert_eq!(
            cx.cluster.config.phase,
            Phase::Stable,
            "old replicas keep their records until the ring change has ended"
        );
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < self.window.records_per_batch_max(cx.limits)
            && bytes < BATCH_BYTES
            && let Some(next) = self.backlog.pop_front()
        {
            bytes += next.record.len();
            batch.push(next);
        }
        self.batches.insert(
            HandoffOp::start_for_unowned_records(cx, &batch, self.range_tracker.clone()),
            batch,
        );
    }

    fn pause_until(&mut self, until: Instant) {
        self.paused_until = self.paused_until.max(Some(until));
    }

    /// Handles a page of the scan.
    pub(super) fn on_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        io_id: IoId,
        page: Result<Vec<(Bytes, Bytes)>, UnreadableError>,
        more: bool,
    ) {
        let Some(scan) = self.scan.take_if(|scan| scan.io_id == io_id) else {
            return;
        };
        let Ok(page) = page else {
            self.must_repeat = true;
            return;
        };
        self.cursor = page.last().filter(|_| more).map(|(key, _)| store_key_successor(key));
        let now = cx.now.mono;
        let bytes: usize = page.iter().map(|(_, value)| value.len()).sum();
        let work = TransferBatchStats {
            records: page.len() / RECORD_MOVE_COST_IN_READS,
            bytes: bytes / RECORD_MOVE_COST_IN_READS,
            started_at: scan.started_at,
            peer_share: TIME_SHARE_FULL_PERMILLE,
        };
        self.pause_until(now + cx.governor.pause_after_transfer(now, work));
        if self.table == Table::Index {
            return self.delete_index_entries(cx, page);
        }
        if let Some(tracker) = &self.range_tracker {
            let covered = StoreRange {
                end: self.cursor.clone().unwrap_or_default(),
                ..StoreRange::default()
            };
            cx.replica.range_trackers.on_range_scanned(tracker, &covered, &page);
        }
        let has_left = cx.cluster.ring.member(cx.cluster.me).is_none();
        for (store_key, record) in page {
            let Some(key) = RecordKey::parse_store_key(&store_key) else {
                continue;
            };
            // A node that has left the ring is switched off after its cleanup, so also wait until
            // `anti_entropy::dropped_bucket_deletion` has deleted its records.
            self.must_repeat |= has_left && cx.cluster.catalogue.is_dropped(key.bucket);
            if is_unowned(cx, &key) {
                let reached = token_to_millionths(key.token);
                let meter = self.meter.get_or_insert_with(|| ProgressMeter::new(now, 0, reached));
                meter.record_progress(now, record.len() as u64, reached);
                let gc_epoch = scan.gc_epochs.epoch_of_slot(slot_of_token(key.token));
                self.backlog.push_back(HandoffRecord { key, record, hash: None, gc_epoch });
                self.must_repeat = true;
            }
        }
    }

    /// Deletes the index entries of a page whose keys this node does not own.
    fn delete_index_entries(&mut self, cx: &mut Cx<'_>, page: Vec<(Bytes, Bytes)>) {
        let mut deleted = 0;
        for (entry, _) in page {
            if deleted == INDEX_DELETES_MAX {
                self.cursor = Some(entry);
                return;
            }
            if let Some(key) =
                secondary_index::record_key_of_entry(&entry).filter(|key| is_unowned(cx, key))
            {
                cx.delete_stale_index_entry(&key, entry);
                deleted += 1;
                self.must_repeat = true;
            }
        }
    }

    /// Handles the end of a handoff. Records rejected by backpressure are retried in a smaller batch. Other
    /// failed records are left to the next pass.
    pub(super) fn on_handoff_ended(&mut self, now: Instant, handle: OpHandle, end: &HandoffResult) {
        let Some(batch) = self.batches.remove(&handle) else {
            return;
        };
        self.window.adjust_after_batch(&end.outcomes);
        self.pause_until(end.next_batch_at);
        let can_shrink = batch.len() > 1;
        for (record, outcome) in batch.into_iter().zip(&end.outcomes) {
            let is_overloaded = matches!(outcome, HandoffOutcome::Overloaded(..));
            if is_overloaded && can_shrink {
                self.backlog.push_back(record);
            } else if is_overloaded {
                self.pause_until(now + OVERLOAD_BACKOFF);
            }
        }
    }
}

/// Stores that the cleanup is complete for this epoch, so that a restart does not repeat it.
pub(super) fn persist_cleanup_done(cx: &mut Cx<'_>) {
    let epoch = Bytes::copy_from_slice(&cx.cluster.config.epoch.get().to_le_bytes());
    cx.out.persist_node_state(
        vec![Write::put_meta(META_UNOWNED_CLEANUP_KEY, epoch)],
        AfterPersistAction::Nothing,
    );
}

/// Moves a cursor past the partitions that this node owns for all buckets. `None` if no other follows.
fn skip_owned_partitions(cx: &Cx<'_>, cursor: Bytes) -> Option<Bytes> {
    let ring = &cx.cluster.ring;
    let placements = cx.cluster.catalogue.distinct_placements();
    let is_foreign = |partition: &Partition| {
        let mut owners =
            placements.iter().map(|placement| ring.partition_owners(*partition, *placement));
        owners.any(|owners| !owners.contains(&cx.cluster.me))
    };
    let partitions = ring.partitions();
    let current = partitions.partition_of_token(Token::new(token_of_store_key(&cursor)));
    let next = (current.0..partitions.count()).map(Partition).find(is_foreign)?;
    Some(
        cursor.max(RecordKey::token_lower_bound(*partitions.token_range(next).start()).store_key()),
    )
}

/// True if this node does not own the key. False for dropped buckets (see
/// `anti_entropy::dropped_bucket_deletion`).
fn is_unowned(cx: &Cx<'_>, key: &RecordKey) -> bool {
    cx.cluster.catalogue.placement(key.bucket).is_some() && !cx.cluster.is_owned_here(key)
}

/// True if a write from before the ring change may still store another owner's record behind the scan.
fn has_pending_unowned_write(cx: &Cx<'_>, operations: &mut Operations) -> bool {
    let is_foreign = |copy: &Location| !copy.is_hint() && !cx.cluster.is_owned_here(&copy.key);
    put::has_pending_unowned_write(operations, cx.cluster.me)
        || cx.replica.records_with_pending_jobs().any(is_foreign)
}
