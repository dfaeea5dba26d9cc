//! Scrubbing: periodically reads every record to detect corruption while other replicas still have a
//! good copy.
//!
//! The scrub shares its scan with the Merkle tree audit, and this module sets the pace. A routine pass
//! is not urgent, and is spread over `scrub_period`. A pass requested by an operator runs as fast as
//! the governor allows. Progress is persisted, so a pass resumes after a restart.
//!
//! A record that appears corrupt is read again from disk, bypassing all caches. That read reports the
//! corruption and starts recovery from the other replicas. Only a few recoveries run at a time, and the
//! pass waits for them. By the end of a pass, every record that was corrupt at its start has been
//! found.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::storage::{
    BucketId, RecordKey, Write, cluster_state::META_SCRUB_KEY, metadata_framing::MetadataFormat,
};
use quorate_runtime::{
    context::Cx,
    effect::{node_io::ClockReading, observability_event::Event, outbox::AfterPersistAction},
    message::maintenance::ScrubProgress,
    progress_meter::{ProgressMeter, millionths_scanned, token_to_millionths},
    replica::{Job, JobRequester, JobResult, LocalRecord, Rejection},
};
use quorate_wire::JobProgress;
use serde::{Deserialize, Serialize};

/// Other background work that needs to see every record, and shares the scrub's scan to do so.
pub trait ScanObserver {
    /// Receives a record that the scan has read and decoded.
    fn on_record_scanned(&mut self, cx: &Cx<'_>, key: &RecordKey, local_state: &LocalRecord);

    /// Learns that a pass over all records has ended.
    fn on_scrub_ended(&mut self, now: Instant);
}

/// The task id of the replica jobs with which the scrub rereads corrupt records. Merkle tree
/// comparisons use other ids.
pub(crate) const REREAD_TASK_ID: u64 = 0;
/// Minimum pause after the scrub has read a page of records, unless an operator requested the scrub.
const PAGE_PAUSE_MIN: Duration = Duration::from_millis(50);
/// The progress is stored this often, if it has changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
const CHECKPOINT_FORMAT: MetadataFormat = MetadataFormat { magic: *b"QSCR", version: 1 };
/// Maximum number of corrupt records that the scrub rereads at a time.
const CONCURRENT_REREADS_MAX: usize = 16;
/// Pause before the next corrupt records are read, while recoveries run.
const REREAD_INTERVAL: Duration = Duration::from_millis(100);
/// Each pass warns about collections with this many items, because a collection cannot be split across nodes.
const LARGE_COLLECTION_ITEMS: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ScrubPass {
    /// Operators' scrub requests are numbered. This is the number of the latest one that this pass fulfils.
    request_seq: u64,
    records: u64,
    bytes: u64,
    #[serde(rename = "damaged")]
    corrupt: u64,
    /// The token and bucket of the collection being scanned, and its number of items so far.
    #[serde(skip)]
    collection: (Option<(u64, BucketId)>, u64),
    /// All records with lower tokens have been read.
    next_token: u64,
    /// True if all pages have been read.
    #[serde(rename = "read")]
    is_scan_complete: bool,
}

/// The scrub's progress as stored on disk. [`Scrub`] describes the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ScrubCheckpoint {
    #[serde(rename = "wished")]
    requested_seq: u64,
    #[serde(rename = "fulfilled")]
    completed_seq: u64,
    pass: Option<ScrubPass>,
    last: Option<(ScrubPass, u64)>,
}

/// Schedules this node's scrub: the repeated scan of all records for disk corruption.
#[derive(Debug)]
pub(crate) struct Scrub {
    requested_seq: u64,
    completed_seq: u64,
    passes: u64,
    /// The scan over all records that is in progress, if any.
    pass: Option<ScrubPass>,
    /// The last completed scan over all records, and when it ended, in unix milliseconds.
    last_pass: Option<(ScrubPass, u64)>,
    meter: ProgressMeter,
    checkpoint: ScrubCheckpoint,
    next_save: Instant,
    /// The earliest time at which the next page may be read.
    next_page_at: Instant,
    /// Corrupt records that have not been read again yet.
    reread_queue: VecDeque<RecordKey>,
    paused_until: Instant,
    rereads_in_flight: usize,
}

impl Scrub {
    /// Resumes from the `stored` progress. If that is missing or corrupt, a new pass begins.
    pub(crate) fn new(stored: Option<&Bytes>, now: Instant) -> Self {
        let parse =
            |value: &Bytes| rmp_serde::from_slice(CHECKPOINT_FORMAT.decode(value).ok()?).ok();
        let checkpoint: ScrubCheckpoint = stored.and_then(parse).unwrap_or_default();
        let ScrubPass { bytes, next_token, .. } = checkpoint.pass.unwrap_or_default();
        Self {
            requested_seq: checkpoint.requested_seq,
            completed_seq: checkpoint.completed_seq,
            passes: 0,
            pass: checkpoint.pass,
            last_pass: checkpoint.last,
            meter: ProgressMeter::new(now, bytes, token_to_millionths(next_token)),
            checkpoint,
            next_save: now + SAVE_INTERVAL,
            next_page_at: now,
            reread_queue: VecDeque::new(),
            paused_until: now,
            rereads_in_flight: 0,
        }
    }

    /// Records an operator's request for a complete pass. Returns true if the current pass has to
    /// restart. A pass that serves an earlier request continues, and another one follows it.
    pub(crate) fn request_pass(&mut self, now: Instant) -> bool {
        self.requested_seq += 1;
        self.next_save = now;
        self.next_page_at = now;
        if self.is_operator_pass_running() {
            return false;
        }
        self.pass.take().is_some()
    }

    /// True if a complete scan of all records has fulfilled the operator's scrub request with the
    /// number `request_seq`.
    pub(crate) const fn is_requested_pass_complete(&self, request_seq: u64) -> bool {
        self.completed_seq >= request_seq
    }

    /// Returns the token at which the scrub continues.
    pub(crate) fn next_token_to_scrub(&self) -> u64 {
        self.pass.map_or(0, |pass| pass.next_token)
    }

    /// Stores the progress periodically, except while corrupt records are waiting to be reread.
    pub(crate) fn save_checkpoint_if_due(&mut self, cx: &mut Cx<'_>) {
        if cx.now.mono < self.next_save || !self.has_no_pending_rereads() {
            return;
        }
        self.next_save = cx.now.mono + SAVE_INTERVAL;
        let checkpoint = ScrubCheckpoint {
            requested_seq: self.requested_seq,
            completed_seq: self.completed_seq,
            pass: self.pass,
            last: self.last_pass,
        };
        if std::mem::replace(&mut self.checkpoint, checkpoint) != checkpoint {
            let bytes = rmp_serde::to_vec(&checkpoint).expect("numbers can be encoded");
            let write =
                Write::put_meta(META_SCRUB_KEY, CHECKPOINT_FORMAT.encode(|out| out.extend(bytes)));
            cx.out.persist_node_state(vec![write], AfterPersistAction::Nothing);
        }
    }

    fn is_operator_pass_running(&self) -> bool {
        let is_for_request = |pass: &ScrubPass| self.completed_seq < pass.request_seq;
        self.pass.as_ref().is_some_and(is_for_request)
    }

    /// True if the scrub may read its next page from the store.
    pub(crate) fn is_next_page_due(&self, now: Instant) -> bool {
        self.has_no_pending_rereads() && self.next_page_at <= now
    }

    fn has_no_pending_rereads(&self) -> bool {
        self.reread_queue.is_empty() && self.rereads_in_flight == 0
    }

    /// When the scrub's next step is due; None while it rereads corrupt records.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        if !self.reread_queue.is_empty() {
            return Some(self.paused_until);
        }
        (self.rereads_in_flight == 0).then_some(self.next_page_at)
    }

    /// Records that the scan has requested a page, and starts a pass if none is running.
    pub(crate) fn ensure_pass_started(&mut self, now: Instant) {
        if self.pass.is_none() {
            self.meter = ProgressMeter::new(now, 0, 0);
        }
        let request_seq = self.requested_seq;
        self.pass.get_or_insert_with(|| ScrubPass { request_seq, ..ScrubPass::default() });
    }

    /// Counts a scanned page, and queues its corrupt records for a second read.
    pub(crate) fn tally_scanned_page(
        &mut self,
        records: usize,
        bytes: usize,
        corrupt: Vec<RecordKey>,
    ) {
        if let Some(pass) = &mut self.pass {
            pass.records += records as u64;
            pass.bytes += bytes as u64;
            pass.corrupt += corrupt.len() as u64;
        }
        self.reread_queue.extend(corrupt);
    }

    /// Counts an item, and warns if its collection is too large. A collection's items are scanned in a row.
    pub(crate) fn count_collection_item(&mut self, cx: &mut Cx<'_>, key: &RecordKey) {
        let Some(ScrubPass { collection: (last, count), .. }) = &mut self.pass else {
            return;
        };
        let this = (key.token, key.bucket);
        *count = if last.replace(this) == Some(this) { *count + 1 } else { 1 };
        if *count == LARGE_COLLECTION_ITEMS {
            cx.out.emit_event(Event::ManyItems { key: key.deep_copy() });
        }
    }

    /// Advances the pass to `next_token` after a page of `bytes`, and schedules the next page.
    pub(crate) fn advance(&mut self, cx: &Cx<'_>, next_token: u64, bytes: usize) {
        let Some(pass) = &mut self.pass else {
            return;
        };
        let now = cx.now.mono;
        let tokens = next_token.saturating_sub(std::mem::replace(&mut pass.next_token, next_token));
        self.meter.record_progress(now, bytes as u64, millionths_scanned(cx.cluster, next_token));
        if !self.is_operator_pass_running() {
            self.next_page_at = self.next_page_at.max(now + pause_after_page(cx, tokens, bytes));
        }
    }

    /// Records that the scan has read all records. The pass ends once the corrupt ones have been
    /// reread.
    pub(crate) fn on_scan_complete(&mut self, cx: &mut Cx<'_>) {
        if let Some(pass) = &mut self.pass {
            pass.is_scan_complete = true;
        } else if self.completed_seq < self.requested_seq {
            // The finished scan only built the Merkle tree. An operator's scrub request is still open,
            // so do not pause before the next scan.
            return;
        }
        self.next_page_at = cx.now.mono + cx.limits.scrub_pause;
        self.end_pass_if_done(cx);
    }

    /// Rereads a few corrupt records, if that is due. `recovering` is the number of recoveries in
    /// progress.
    pub(crate) fn reread_corrupt_records(&mut self, cx: &mut Cx<'_>, recovering: usize) {
        if self.reread_queue.is_empty() || cx.now.mono < self.paused_until {
            return;
        }
        self.paused_until = cx.now.mono + REREAD_INTERVAL;
        while self.rereads_in_flight < CONCURRENT_REREADS_MAX
            && recovering + self.rereads_in_flight < cx.limits.recoveries_max
            && let Some(record_key) = self.reread_queue.pop_front()
        {
            self.rereads_in_flight += 1;
            cx.submit_job_for_requester(
                JobRequester::AntiEntropy(REREAD_TASK_ID),
                &record_key,
                Job::ReadDurable,
            );
        }
    }

    /// Handles the result of rereading a corrupt record.
    pub(crate) fn on_corrupt_record_reread(
        &mut self,
        cx: &mut Cx<'_>,
        record_key: &RecordKey,
        done: &JobResult,
    ) {
        self.rereads_in_flight = self.rereads_in_flight.saturating_sub(1);
        if matches!(done, JobResult::Rejected(Rejection::Limit(_))) {
            self.reread_queue.push_back(record_key.clone());
        }
        self.end_pass_if_done(cx);
    }

    fn end_pass_if_done(&mut self, cx: &mut Cx<'_>) {
        if !self.has_no_pending_rereads() {
            return;
        }
        let Some(pass) = self.pass.take_if(|pass| pass.is_scan_complete) else {
            return;
        };
        self.completed_seq = pass.request_seq;
        self.passes += 1;
        cx.out.emit_event(Event::Scrubbed {
            records: pass.records,
            bytes: pass.bytes,
            corrupt: pass.corrupt,
        });
        self.last_pass = Some((pass, cx.now.wall_ms));
        if self.completed_seq < self.requested_seq {
            self.next_page_at = cx.now.mono;
        }
    }

    /// The rate and the time left, if a pass is in progress.
    pub(crate) fn rate_and_time_left(&self, now: Instant) -> Option<JobProgress> {
        let mut progress = self.pass.map(|_| self.meter.progress(now))?;
        // A background pass pauses between pages, so its recent rate does not predict its end.
        if self.requested_seq <= self.completed_seq {
            progress.seconds_left = None;
        }
        Some(progress)
    }

    /// The progress of the current or last pass.
    pub(crate) fn progress(&self, now: ClockReading) -> ScrubProgress {
        let last = self.last_pass.as_ref();
        let reported = self.pass.as_ref().or_else(|| last.map(|(pass, _)| pass));
        ScrubProgress {
            job: self.rate_and_time_left(now.mono),
            requested: self.requested_seq,
            fulfilled: self.completed_seq,
            passes: self.passes,
            running: self.pass.is_some(),
            progress_ppm: match &self.pass {
                Some(pass) if !pass.is_scan_complete => self.meter.progress(now.mono).millionths,
                Some(_) => 1_000_000,
                None => 0,
            },
            records: reported.map_or(0, |pass| pass.records),
            bytes: reported.map_or(0, |pass| pass.bytes),
            corrupt: reported.map_or(0, |pass| pass.corrupt),
            ended_ms_ago: last.map(|(_, at)| now.wall_ms.saturating_sub(*at)),
        }
    }
}

/// Returns the pause after a page that spans `tokens` tokens, so that a pass takes about `scrub_period`.
fn pause_after_page(cx: &Cx<'_>, tokens: u64, bytes: usize) -> Duration {
    let (ring, limits) = (&cx.cluster.ring, cx.limits);
    let copies_of = |placement| {
        ring.replicas_per_site(placement).map(|(_, count)| u128::from(count)).sum::<u128>()
    };
    let copies = cx.cluster.catalogue.distinct_placements().into_iter().map(copies_of).max();
    // Pace by the tokens that this node owns. A page that skips other nodes' tokens gets the maximum pause.
    let owned = (copies.unwrap_or(1) << u64::BITS) / ring.members().len().max(1) as u128;
    let ms = limits.scrub_period.as_millis() * u128::from(tokens) / owned.max(1);
    let spread = Duration::from_millis(ms.try_into().unwrap_or(u64::MAX)).min(limits.scrub_pause);
    let micros = (bytes as u64).saturating_mul(1_000_000) / limits.scrub_bytes_per_second.max(1);
    spread.max(Duration::from_micros(micros)).max(PAGE_PAUSE_MIN)
}

#[cfg(test)]
mod tests {
    use quorate_runtime::{
        effect::node_io::NodeOutput,
        fixtures::{record_key, shared_state},
    };

    use super::*;

    #[test]
    fn tree_build_scan_does_not_delay_requested_scrub() {
        let mut scrub = Scrub::new(None, Instant::START);
        scrub.request_pass(Instant::START);
        scrub.on_scan_complete(&mut shared_state(3).cx());
        assert!(scrub.is_next_page_due(Instant::START));
    }

    #[test]
    fn scrub_spans_30_days_regardless_of_ring_share() {
        for (members, owned) in [(3, u64::MAX), (6, u64::MAX / 2)] {
            let pages = 10_000;
            let pause =
                pause_after_page(&shared_state(members).cx(), owned / u64::from(pages), 50_000);
            assert_eq!((pause * pages).as_secs().div_ceil(86_400), 30);
        }
    }

    #[test]
    fn scrub_warns_once_per_large_collection() {
        let mut shared = shared_state(3);
        let mut scrub = Scrub::new(None, Instant::START);
        scrub.ensure_pass_started(Instant::START);
        for (name, items, warnings) in [
            ("a", LARGE_COLLECTION_ITEMS - 1, 0),
            ("b", 1, 0),
            ("c", LARGE_COLLECTION_ITEMS + 1, 1),
        ] {
            let key = record_key(&shared.cluster, name);
            (0..items).for_each(|_| scrub.count_collection_item(&mut shared.cx(), &key));
            let outputs = std::iter::from_fn(|| shared.out.poll_output());
            assert_eq!(
                outputs
                    .filter(|it| matches!(it, NodeOutput::Event(Event::ManyItems { .. })))
                    .count(),
                warnings
            );
        }
    }

    #[test]
    fn scrub_waits_for_rereads_of_corrupt_records() {
        for is_corrupt in [false, true] {
            let mut shared = shared_state(3);
            let corrupt = is_corrupt.then(|| record_key(&shared.cluster, "cart"));
            let mut scrub = Scrub::new(None, Instant::START);
            scrub.ensure_pass_started(Instant::START);
            scrub.tally_scanned_page(1, 100, corrupt.into_iter().collect());
            scrub.on_scan_complete(&mut shared.cx());
            assert_eq!(scrub.last_pass.is_none(), is_corrupt);
        }
    }
}
