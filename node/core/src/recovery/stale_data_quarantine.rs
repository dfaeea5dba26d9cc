//! Moves the records of an outdated data directory into the quarantine.
//!
//! A directory that was restored, rolled back, copied or truncated may hold records whose
//! tombstones were garbage-collected meanwhile. So may a node that rejoins the ring with its old
//! records, or that was removed as dead. Merging such records would bring deleted data back.
//!
//! Records are moved in batches. Each batch is on disk before the next one is read, and a restarted
//! process continues. Meanwhile this node reads and merges no records. Afterwards it is empty, and
//! is rebuilt like a node that has lost its directory.
//!
//! Records without another owner stay in place: no other node can have purged their tombstones.
//! A scan that fails is repeated, because skipped records could become readable again later.
//!
//! Not decided here: when members reject a data directory (`peer_registration`), and how the empty node is
//! filled again (`node_rebuild`).

use std::time::Duration;

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{
        Command, IoId, RecordKey, ScanBounds, Table, UnreadableError, Write,
        gc_epochs::META_GC_EPOCHS_KEY, lost_range::RecordLossEvent, stale_record_quarantine,
        transfer_checkpoint,
    },
};
use quorate_ring::Phase;
use quorate_runtime::{
    context::Cx,
    effect::{
        internal_message::InternalEvent,
        observability_event::Event,
        outbox::{AfterPersistAction, ScanPurpose},
    },
    message::{Message, hint::HintMessage, range_read::RangeReadPurpose},
};
use quorate_wire::{Limit, QuarantineReason};

use crate::recovery::state::{NO_TIMEOUT_DELAY, QuarantineScanPosition, QuarantineStep, Recovery};

/// Maximum number of records that one store write moves into the quarantine.
const BATCH_ITEMS: usize = 256;
const BATCH_BYTES: usize = 512 << 10;
/// How long to wait before retrying a scan that has failed, or a write that a full disk has rejected.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Recovery {
    /// Starts a quarantine, which sets all stored records aside as outdated; none is served from
    /// now on. Returns the write that must be durable before any record is moved, unless it already is.
    /// Does nothing if this node is the cluster's only voting member, because no other copies exist.
    pub(super) fn begin_quarantine(
        &mut self,
        cx: &mut Cx<'_>,
        reason: QuarantineReason,
    ) -> Option<Write> {
        let voters = &cx.cluster.config.voters;
        if voters.len() == 1 && voters[0].node == cx.cluster.me {
            return None;
        }
        if self.quarantine.active.is_none() {
            self.quarantine.active = Some((reason, QuarantineStep::StoringMarker));
            self.quarantine.records = 0;
        }
        cx.replica.copies_mut().begin_quarantine();
        cx.out.emit_urgent_internal_event(InternalEvent::QuarantineBegan);
        self.quarantine.quarantine_marker_write()
    }

    /// At startup, resumes the quarantine that an earlier process began, or begins one that the
    /// startup checks found necessary.
    pub(crate) fn resume_quarantine(&mut self, cx: &mut Cx<'_>, reason: QuarantineReason) {
        self.begin_quarantine(cx, reason);
        if self.quarantine.active.is_some() {
            self.quarantine.on_quarantine_start_stored();
        } else {
            cx.out.persist_node_state(
                vec![stale_record_quarantine::delete_in_progress_marker()],
                AfterPersistAction::Nothing,
            );
        }
    }

    /// Starts a quarantine if this node has records from a previous membership, and either rejoins the ring
    /// or was given up by the members. A removal counts once it is complete, and can no longer be aborted.
    pub(crate) fn quarantine_previous_membership(&mut self, cx: &mut Cx<'_>) {
        let old = cx.cluster.config.old_ring.as_ref();
        let is_joining = cx.cluster.config.phase == Phase::Moving
            && cx.cluster.config.ring.member(cx.cluster.me).is_some()
            && old.is_some_and(|old| old.member(cx.cluster.me).is_none());
        // If this node's departure from the ring has a later epoch than this join, the join is
        // being aborted. Keep the records then: they arrived during the join, and may be the only
        // copies of acknowledged writes.
        let gc_epochs = &cx.replica.gc_epochs;
        let had_left =
            gc_epochs.has_left_ring() && gc_epochs.left_ring_at_epoch() <= cx.cluster.config.epoch;
        if had_left
            && (is_joining || cx.cluster.is_removed_or_applicant(cx.cluster.me))
            && cx.copies().may_store()
        {
            let writes = self.begin_quarantine(cx, QuarantineReason::OutOfRing);
            cx.out.persist_node_state(writes.into_iter().collect(), AfterPersistAction::Quarantine);
            self.settle_copies(cx);
        }
    }

    pub(crate) fn on_quarantine_timeout(&mut self, cx: &mut Cx<'_>) {
        self.count_quarantined(cx);
        if self.quarantine.retry_at <= cx.now.mono {
            self.quarantine.retry_at = cx.now.mono + NO_TIMEOUT_DELAY;
            if let Some((reason, QuarantineStep::StoringMarker)) = &self.quarantine.active {
                let begin = stale_record_quarantine::put_in_progress_marker(*reason);
                cx.out.persist_node_state(vec![begin], AfterPersistAction::Quarantine);
            }
            self.scan_records_to_quarantine(cx);
        }
    }

    /// Reads the first page of records to quarantine, once the replica has no jobs in progress.
    pub(crate) fn start_quarantine_scan_if_idle(&mut self, cx: &mut Cx<'_>) {
        if let Some((_, step @ QuarantineStep::AwaitingJobs)) = &mut self.quarantine.active
            && cx.replica.active_key_and_write_byte_counts() == (0, 0)
        {
            *step = QuarantineStep::ReadDue(QuarantineScanPosition::whole_table(Table::Objects));
            self.scan_records_to_quarantine(cx);
        }
    }

    fn scan_records_to_quarantine(&mut self, cx: &mut Cx<'_>) {
        let Some((_, step)) = &mut self.quarantine.active else {
            return;
        };
        let QuarantineStep::ReadDue(position) = step else {
            return;
        };
        let io_id = cx.out.new_io_id();
        let table = position.table;
        let bounds =
            ScanBounds::new(position.start.clone(), Bytes::new(), BATCH_ITEMS, BATCH_BYTES);
        *step = QuarantineStep::Reading(position.clone(), io_id);
        cx.out.queue_store_scan(ScanPurpose::Quarantine, Command::Scan { io_id, table, bounds });
    }

    /// Moves a page of records that the store has read into the quarantine.
    pub(crate) fn quarantine_scanned_page(
        &mut self,
        cx: &mut Cx<'_>,
        io_id: IoId,
        page: Result<Vec<(Bytes, Bytes)>, UnreadableError>,
        more: bool,
    ) {
        let (reason, position) = match &self.quarantine.active {
            Some((reason, QuarantineStep::Reading(position, expected))) if *expected == io_id => {
                (*reason, position)
            }
            Some(_) | None => return,
        };
        let Ok(page) = page else {
            self.quarantine.active = Some((reason, QuarantineStep::ReadDue(position.clone())));
            self.quarantine.retry_at = cx.now.mono + STORE_RETRY_DELAY;
            return;
        };
        let table = position.table;
        let hints =
            (table == Table::Objects).then(|| QuarantineScanPosition::whole_table(Table::Hints));
        let last = page.last().filter(|_| more);
        let next = last
            .map(|(key, _)| QuarantineScanPosition::starting_at(table, store_key_successor(key)))
            .or(hints);
        let mut writes = Vec::new();
        for (store_key, record) in page {
            writes.extend(writes_to_quarantine_record(cx, reason, table, &store_key, &record));
        }
        let moved = writes.iter().filter(|write| write.table() == Table::Meta);
        self.quarantine.records += moved.count() as u64;
        if next.is_none() {
            // After this last page, no record from an earlier ring membership is left.
            cx.replica.counters.fallback_subtotals.clear();
            let gc_epochs = &mut cx.replica.gc_epochs;
            gc_epochs.clear_left_ring();
            writes.push(Write::put_meta(META_GC_EPOCHS_KEY, gc_epochs.to_bytes()));
            writes.push(transfer_checkpoint::delete());
            writes.push(stale_record_quarantine::delete_in_progress_marker());
        }
        self.submit_quarantine_writes(cx, writes, next);
    }

    fn submit_quarantine_writes(
        &mut self,
        cx: &mut Cx<'_>,
        writes: Vec<Write>,
        next: Option<QuarantineScanPosition>,
    ) {
        let is_last = next.is_none();
        if let Some((_, step)) = &mut self.quarantine.active {
            *step = QuarantineStep::Writing(next);
        }
        if is_last {
            cx.out.emit_urgent_internal_event(InternalEvent::ClearLossMarker(
                RecordLossEvent::Quarantine,
                writes,
            ));
        } else if writes.is_empty() {
            self.on_quarantine_written(cx);
        } else {
            cx.out.persist_node_state(writes, AfterPersistAction::Quarantine);
        }
    }

    /// Continues the quarantine after one of its writes has reached the disk.
    pub(crate) fn on_quarantine_written(&mut self, cx: &mut Cx<'_>) {
        let Some((_, step)) = &mut self.quarantine.active else {
            return;
        };
        match step {
            QuarantineStep::StoringMarker => *step = QuarantineStep::AwaitingJobs,
            QuarantineStep::Writing(Some(position)) => {
                *step = QuarantineStep::ReadDue(position.clone());
                self.scan_records_to_quarantine(cx);
            }
            QuarantineStep::Writing(None) => self.finish_quarantine(cx),
            QuarantineStep::AwaitingJobs
            | QuarantineStep::ReadDue(..)
            | QuarantineStep::Reading(..) => {}
        }
    }

    /// Handles a quarantine write that the full disk has rejected. After a pause, the quarantine
    /// restarts from the first record.
    pub(crate) fn on_quarantine_disk_full(&mut self, cx: &Cx<'_>) {
        if let Some((_, step)) = &mut self.quarantine.active {
            if matches!(step, QuarantineStep::Writing(_)) {
                *step =
                    QuarantineStep::ReadDue(QuarantineScanPosition::whole_table(Table::Objects));
            }
            self.quarantine.retry_at = cx.now.mono + STORE_RETRY_DELAY;
        }
    }

    /// Ends the quarantine, and clears the replica's caches and indexes.
    fn finish_quarantine(&mut self, cx: &mut Cx<'_>) {
        let Some((reason, _)) = self.quarantine.active.take() else {
            return;
        };
        cx.out.emit_event(Event::Quarantined { records: self.quarantine.records, why: reason });
        // Fail the writes that were in progress when the quarantine began: their records were moved too.
        cx.out.fail_delayed_acks(Limit::Quarantining);
        cx.replica.copies_mut().end_quarantine();
        cx.replica.clear_caches_and_indexes(cx.limits);
        self.quarantine_count.schedule_quarantine_recount();
        cx.out.emit_urgent_internal_event(InternalEvent::QuarantineEnded);
    }
}

/// Returns the store writes that move a record into the quarantine; none if the record stays in place.
fn writes_to_quarantine_record(
    cx: &Cx<'_>,
    reason: QuarantineReason,
    table: Table,
    store_key: &Bytes,
    record: &Bytes,
) -> Vec<Write> {
    let is_only_copy = |key: RecordKey| cx.cluster.owners(&key) == [cx.cluster.me];
    if table == Table::Objects && RecordKey::parse_store_key(store_key).is_some_and(is_only_copy) {
        return Vec::new();
    }
    stale_record_quarantine::move_to_quarantine_writes(
        reason,
        cx.now.wall_ms,
        table,
        store_key,
        record,
    )
}

/// True for messages that require reading the local store.
pub(crate) const fn message_reads_store(message: &Message) -> bool {
    if let Message::ReadRange { request, .. } = message {
        return !matches!(request.kind, RangeReadPurpose::Quarantine);
    }
    matches!(
        message,
        Message::Tree { .. }
            | Message::FindAbsent { .. }
            | Message::Hint { body: HintMessage::Fetch(_), .. }
    )
}
