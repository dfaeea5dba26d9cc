//! Runs the background scan of the store, which builds and audits the Merkle trees and supplies records
//! to the scrub.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_model::storage::{IoId, RecordKey, ScanResult};
use quorate_runtime::{
    background_throttle::BackgroundJob,
    context::Cx,
    effect::{node_io::ClockReading, observability_event::Event, outbox::ScanPurpose},
    message::maintenance::ScrubProgress,
};
use quorate_wire::JobProgress;

use super::{AntiEntropy, scrub::ScanObserver};

impl AntiEntropy {
    /// Requests from the store the next page of the scan that builds, corrects or audits the Merkle tree.
    pub(super) fn scan_next_page(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let audit = self.scrub.is_next_page_due(now);
        if now < self.scan_paused_until || (!self.forest.has_leaves_to_scan() && !audit) {
            return;
        }
        if self.forest.is_scanning() {
            return;
        }
        if let Some(command) = self.forest.begin_scan(cx.out.new_io_id(), audit) {
            self.scan_started_at = now;
            if audit {
                self.scrub.ensure_pass_started(now);
            }
            cx.out.queue_store_scan(ScanPurpose::Trees, command);
        }
    }

    pub(super) fn on_tree_scan_page(
        &mut self,
        cx: &mut Cx<'_>,
        observer: &mut dyn ScanObserver,
        recovering: usize,
        io_id: IoId,
        items: ScanResult<'_>,
        more: bool,
    ) {
        let replica = &cx.replica;
        let catalogue = &cx.cluster.catalogue;
        let findings = self.forest.on_page_scanned(io_id, items, more, replica, catalogue);
        for (store_key, _) in items.iter().flatten() {
            if let Some(key) = RecordKey::parse_store_key(store_key)
                .filter(|key| !catalogue.is_dropped(key.bucket))
            {
                self.scrub.count_collection_item(cx, &key);
            }
        }
        let sizes = items.iter().flatten().map(|(key, value)| key.len() + value.len());
        let bytes = sizes.sum();
        let records = items.as_ref().map_or(0, Vec::len);
        self.scrub.tally_scanned_page(records, bytes, findings.corrupt_keys);
        self.scrub.reread_corrupt_records(cx, recovering);
        for (key, local_state) in &findings.records {
            observer.on_record_scanned(cx, key, local_state);
        }
        if let Some(span) = findings.suspect_span {
            self.sections.invalidate_range(self.forest.depth().token_range_of_leaves(span));
        }
        if findings.corrected_leaves > 0 {
            let leaves = findings.corrected_leaves;
            cx.out.emit_event(Event::TreeCorrected { leaves });
        }
        if let Some(command) = findings.next {
            cx.out.queue_store_scan(ScanPurpose::Trees, command);
            return;
        }
        let now = cx.now.mono;
        let took = now.since(self.scan_started_at).max(Duration::from_millis(1));
        let pause = cx.governor.pause_after_step(BackgroundJob::Scrub, took);
        self.scan_paused_until = now + pause;
        self.scrub.advance(cx, self.forest.scan_resume_token(), bytes);
        if findings.is_pass_complete {
            self.scrub.on_scan_complete(cx);
            observer.on_scrub_ended(now);
        }
    }

    /// Schedules a rescan of the Merkle leaf that holds this token, because a record in the leaf is
    /// unreadable or suspect.
    pub fn schedule_leaf_rescan(&mut self, token: u64) {
        self.forest.mark_for_rescan(self.forest.depth().leaf_of_token(token));
    }

    /// Returns the progress of the scrub, the scan of all records for corruption. With `begin`, first
    /// requests a new scan.
    pub fn on_scrub_request(&mut self, cx: &Cx<'_>, begin: bool) -> ScrubProgress {
        let now = cx.now.mono;
        if begin {
            if self.scrub.request_pass(now) {
                self.forest.seek_audit_to_token(0);
            }
            self.scan_paused_until = now;
        }
        self.scrub.progress(cx.now)
    }

    /// Returns the scrub's rate and time left, if a pass is in progress.
    pub fn scrub_progress(&self, now: Instant) -> Option<JobProgress> {
        self.scrub.rate_and_time_left(now)
    }

    /// True once the scrub (a scan of all records) that was requested under the number `request_seq` has
    /// finished.
    pub fn is_requested_scrub_done(&self, request_seq: u64) -> bool {
        self.scrub.is_requested_pass_complete(request_seq)
            && self.forest.next_dropped_bucket().is_none()
    }

    /// How many milliseconds ago the last scrub ended.
    pub fn ms_since_scrub(&self, now: ClockReading) -> Option<u64> {
        self.scrub.progress(now).ended_ms_ago
    }
}
