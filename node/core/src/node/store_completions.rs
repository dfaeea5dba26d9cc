//! Routes the store's completions to the components that issued the commands.
//!
//! The outbox records a [`ScanPurpose`] for each scan, and an [`AfterPersistAction`] for each write of the
//! node's own state. All other writes belong to the replica.

use bytes::Bytes;
use quorate_model::storage::{
    Completion, IoId, UnreadableError,
    lost_range::{LostRangeChanges, LostTokenRange, RecordLossEvent, is_in_lost_range},
};
use quorate_runtime::{
    context::SharedState,
    effect::{
        internal_message::LocalWorkResult,
        observability_event::Event,
        outbox::{AfterPersistAction, ScanPurpose},
    },
    message::TrafficClass,
};
use quorate_wire::Limit;

use crate::{
    node::components::Components,
    page_server::{scan_rules::DerivedTableStates, send_digest},
    recovery::gc_epochs::{apply_stored_gc_epoch, undo_clear_left_ring_flag, undo_mark_left_ring},
};

impl Components {
    pub(super) fn handle_completion(&mut self, shared: &mut SharedState, completion: Completion) {
        match completion {
            Completion::Read { io_id, value } => {
                if shared.clock.on_timestamp_bound_read(io_id, &value, shared.cluster.now) {
                    shared.cx().renew_timestamp_lease();
                } else {
                    shared.replica.on_read_completed(shared.out.io_id_counter(), io_id, [value]);
                }
            }
            Completion::ReadMany { io_id, values } => {
                if let Some(ScanPurpose::ExistingRecords(handle)) =
                    shared.out.take_scan_purpose(io_id)
                {
                    return shared.out.notify_operation(handle, LocalWorkResult::Records(values));
                }
                shared.replica.on_read_completed(shared.out.io_id_counter(), io_id, values);
            }
            Completion::Written { io_id, durable } => {
                match shared.out.take_after_persist_action(io_id) {
                    Some(continuation) => self.run_after_durable_write(shared, io_id, continuation),
                    None => shared.replica.on_store_write_completed(
                        shared.out.io_id_counter(),
                        io_id,
                        durable,
                    ),
                }
            }
            Completion::DiskFull { io_id } => self.on_write_disk_full(shared, io_id),
            Completion::Scanned { io_id, items, more } => {
                self.route_scan_page(shared, io_id, items, more);
            }
            Completion::Failed { reason, .. } => {
                self.store_failed = true;
                shared.out.emit_event(Event::StoreFailed { reason });
            }
        }
    }

    /// Runs the action that has waited for a write of the node's own state to become durable.
    fn run_after_durable_write(
        &mut self,
        shared: &mut SharedState,
        io_id: IoId,
        continuation: AfterPersistAction,
    ) {
        let cx = &mut shared.cx();
        match continuation {
            AfterPersistAction::Send(to, message) => {
                cx.out.send(to, TrafficClass::Control, *message);
            }
            AfterPersistAction::SendDigest(receipt) => send_digest(cx, *receipt),
            AfterPersistAction::AdoptConfig(config) => self.adopt_config(shared, &config),
            AfterPersistAction::ChangesStaged(waiter) => {
                self.staging.ack_staged_changes(cx, waiter);
                shared
                    .cluster
                    .admit_nodes_with_staged_join(&mut shared.out, self.staging.staged_changes());
            }
            AfterPersistAction::Identity(identity) => {
                if identity.uuid != self.recovery.uuid() {
                    let gossip = &mut shared.cluster.gossip;
                    gossip.set_process_identity(identity.uuid, identity.boot_count);
                }
                self.recovery.on_identity_stored(&mut shared.cx(), identity);
            }
            AfterPersistAction::IncarnationTable(version, to, response) => {
                self.recovery.on_incarnations_stored(cx, version, to, *response);
            }
            AfterPersistAction::GcEpochRaised(raise) => {
                let first = apply_stored_gc_epoch(cx, raise);
                self.gc.on_raised_gc_epoch_stored(
                    cx,
                    self.rebalance.holds_only_owned_records(),
                    raise,
                    first,
                );
                if first {
                    self.on_gc_epoch_raised(shared, [raise.slot]);
                }
            }
            AfterPersistAction::LeftRingCleared(_) => self.reports.report_soon(cx.now.mono),
            AfterPersistAction::Quarantine => self.recovery.on_quarantine_written(cx),
            AfterPersistAction::Discarded(to, id, count) => {
                self.recovery.on_quarantined_dropped(cx, to, id, count);
            }
            AfterPersistAction::TimestampLease => {
                shared.clock.on_timestamp_bound_written(io_id, true);
            }
            AfterPersistAction::Gaps(change) => self.on_lost_ranges_stored(shared, change),
            AfterPersistAction::DerivedTable => self.derived_tables().on_batch_written(cx, io_id),
            AfterPersistAction::Nothing => {}
        }
    }

    /// Handles a write that was rejected because the disk is full. No part of it was applied.
    fn on_write_disk_full(&mut self, shared: &mut SharedState, io_id: IoId) {
        shared.out.emit_event(Event::Rejected { limit: Limit::DiskFull });
        let continuation = shared.out.take_after_persist_action(io_id);
        let cx = &mut shared.cx();
        match continuation {
            Some(AfterPersistAction::Identity(identity)) => {
                self.recovery.on_identity_write_disk_full(cx, identity);
            }
            Some(AfterPersistAction::Quarantine) => {
                self.recovery.on_quarantine_disk_full(cx);
            }
            Some(AfterPersistAction::GcEpochRaised(raise)) => {
                self.gc.on_gc_epoch_disk_full();
                if shared.replica.gc_epochs.adopt_without_storing(raise.slot) {
                    self.on_gc_epoch_raised(shared, [raise.slot]);
                }
            }
            Some(AfterPersistAction::AdoptConfig(_)) => undo_mark_left_ring(cx),
            Some(AfterPersistAction::LeftRingCleared(left)) => {
                undo_clear_left_ring_flag(cx, left);
            }
            Some(AfterPersistAction::TimestampLease) => {
                shared.clock.on_timestamp_bound_written(io_id, false);
            }
            Some(AfterPersistAction::DerivedTable) => {
                self.derived_tables().on_batch_disk_full(cx, io_id);
            }
            Some(_) => {}
            None => {
                for _ in cx.replica.records_in_store_command(io_id) {
                    self.derived_tables().on_write_finished(cx, None);
                }
                shared.replica.on_disk_full(shared.out.io_id_counter(), io_id);
            }
        }
    }

    /// Passes a page of scan results to the component that requested the scan.
    fn route_scan_page(
        &mut self,
        shared: &mut SharedState,
        io_id: IoId,
        page: Result<Vec<(Bytes, Bytes)>, UnreadableError>,
        more: bool,
    ) {
        let purpose = shared.out.take_scan_purpose(io_id);
        shared.replica.forget_corrupt_records(page.as_deref().unwrap_or_default());
        let cx = &mut shared.cx();
        match purpose {
            Some(ScanPurpose::Hints) => {
                shared.replica.index_scanned_hints(&page, more);
                self.hints.on_page_scanned(&mut shared.cx(), &page, more);
            }
            Some(ScanPurpose::Trees) => {
                let recovering = self.operations.corrupt_record_recoveries().len();
                self.anti_entropy.on_page_scanned(
                    cx,
                    &mut self.expiry,
                    recovering,
                    io_id,
                    &page,
                    more,
                );
            }
            Some(ScanPurpose::RangeRead) => {
                let sources = DerivedTableStates { indexes: &self.indexes, logs: &self.feed_logs };
                self.range_server.on_scan_result(cx, sources, io_id, &page, more);
            }
            Some(ScanPurpose::DerivedTable) => {
                self.derived_tables().on_page_scanned(cx, io_id, &page, more);
            }
            Some(ScanPurpose::ExistingRecords(handle)) => {
                self.operations.deliver_local_result(
                    cx,
                    handle,
                    LocalWorkResult::ScanPage { io_id, records: page, more },
                );
            }
            Some(ScanPurpose::Cleanup) => {
                self.rebalance.on_cleanup_page(cx, io_id, page, more);
                self.drive_unowned_record_cleanup(cx);
            }
            Some(ScanPurpose::Quarantine) => {
                self.recovery.quarantine_scanned_page(cx, io_id, page, more);
            }
            Some(ScanPurpose::Salvage) => {
                self.recovery.on_quarantine_read_completed(cx, io_id, page, more);
            }
            None => {}
        }
    }

    fn on_lost_ranges_stored(&mut self, shared: &mut SharedState, change: LostRangeChanges) {
        self.recovery.close_gaps(&mut shared.cx(), &change);
        self.record_lost_ranges(shared, change.opened);
        self.reports.report_soon(shared.cluster.now.mono);
    }

    /// Opens the gaps that the store has recorded, and discards what depends on their records.
    pub(super) fn record_lost_ranges(
        &mut self,
        shared: &mut SharedState,
        gaps: Vec<LostTokenRange>,
    ) {
        let mut is_first = true;
        for gap in gaps {
            if self.recovery.open_gap(&mut shared.cx(), gap, is_first) {
                is_first = false;
                self.derived_tables().invalidate(&shared.cx(), RecordLossEvent::Gap(gap));
                self.on_local_copies_lost(shared, |key| {
                    is_in_lost_range(&[gap], key.bucket, key.token)
                });
                self.reports.report_soon(shared.cluster.now.mono);
            }
        }
    }
}
