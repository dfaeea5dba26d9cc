//! Scrubbing: reads all records again and again, to find damage while other replicas still have the
//! data.
//!
//! The audit of the Merkle trees reads the pages, so one scan serves both. This module decides when
//! the next page and the next pass may begin, within a limit of bytes per second and the pauses of
//! the governor. A pass that an operator requested ignores the byte limit.
//!
//! Each damaged record is read once more *from the disk*, bypassing all caches. That read counts
//! and reports the damage, and starts a recovery from the other replicas. Only a few recoveries run
//! at a time, and the pass waits for them. A completed pass has found every record that was damaged
//! when the pass began.

use std::{collections::VecDeque, time::Duration};

use quorate_gossip::Instant;

use crate::{
    effect::event::Event,
    message::maintenance::ScrubProgress,
    replica::{Caller, Done, Job, Refusal},
    runtime::context::Cx,
    storage::{BucketId, RecordKey},
};

/// The task id of the replica jobs with which the scrub rereads damaged records. Merkle tree
/// comparisons use other ids.
pub(crate) const REREAD_TASK: u64 = 0;
/// Minimum pause after the scrub has read a page of records, unless an operator requested the scrub.
const PAGE_STEP: Duration = Duration::from_millis(50);
/// The pause between two scrub passes if values have expired, since only a pass frees their space.
const EXPIRY_PAUSE: Duration = Duration::from_mins(1);
/// Maximum number of damaged records that the scrub rereads at once.
const REREADS_MAX: usize = 16;
/// Pause before the next damaged records are read, while recoveries run.
const REREAD_INTERVAL: Duration = Duration::from_millis(100);
/// A collection is never split over nodes, so each pass warns of one with this many items.
const MANY_ITEMS: u64 = 1_000_000;

#[derive(Debug, Default)]
struct Pass {
    /// Operators' scrub requests are numbered. This is the number of the latest one that this pass fulfils.
    request_seq: u64,
    records: u64,
    bytes: u64,
    damaged: u64,
    /// The token and the bucket of the last record, and how many records in a row had them.
    collection: (Option<(u64, BucketId)>, u64),
    /// True if values have expired since the pass began.
    has_missed: bool,
    /// True if all pages have been read.
    read: bool,
}

/// Schedules this node's scrub: the repeated scan of all records for disk damage.
#[derive(Debug)]
pub(crate) struct Scrub {
    wished: u64,
    fulfilled: u64,
    passes: u64,
    /// The scan over all records that is in progress, if any.
    pass: Option<Pass>,
    /// The last completed scan over all records, and when it ended.
    last: Option<(Pass, Instant)>,
    /// The earliest time at which the next scan over all records may start.
    from: Instant,
    /// Damaged records that have not been read again yet.
    due: VecDeque<RecordKey>,
    paused_until: Instant,
    looking: usize,
}

impl Scrub {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            wished: 0,
            fulfilled: 0,
            passes: 0,
            pass: None,
            last: None,
            from: now,
            due: VecDeque::new(),
            paused_until: now,
            looking: 0,
        }
    }

    /// Records an operator's request for a complete pass. Returns true if the current pass has to
    /// restart. A pass that serves an earlier request continues, and another one follows it.
    pub(crate) fn request_pass(&mut self, now: Instant) -> bool {
        self.wished += 1;
        self.from = now;
        if self.is_requested() {
            return false;
        }
        self.pass.take().is_some()
    }

    /// True if a complete scan of all records has fulfilled the operator's scrub request with the
    /// number `request_seq`.
    pub(crate) const fn has_fulfilled(&self, request_seq: u64) -> bool {
        self.fulfilled >= request_seq
    }

    /// Shortens the pause before the next pass, because expired values wait for removal.
    pub(crate) fn expedite_next_pass(&mut self) {
        if let Some(pass) = &mut self.pass {
            pass.has_missed = true;
        } else if let Some(ended) = self.last_pass_ended_at() {
            self.from = self.from.min(ended + EXPIRY_PAUSE);
        }
    }

    fn is_requested(&self) -> bool {
        let hurried = |pass: &Pass| self.fulfilled < pass.request_seq;
        self.pass.as_ref().is_some_and(hurried)
    }

    /// True if the scrub may read its next page from the store.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.is_idle() && (self.is_reading() || self.from <= now)
    }

    fn is_idle(&self) -> bool {
        self.due.is_empty() && self.looking == 0
    }

    fn is_reading(&self) -> bool {
        self.pass.as_ref().is_some_and(|pass| !pass.read)
    }

    /// When the scrub's next step is due; None while it rereads damaged records.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        if !self.due.is_empty() {
            return Some(self.paused_until);
        }
        (self.looking == 0).then_some(self.from)
    }

    /// Records that the scan has requested a page, and starts a pass if none is running.
    pub(crate) fn ensure_pass_started(&mut self) {
        let request_seq = self.wished;
        self.pass.get_or_insert_with(|| Pass {
            request_seq,
            ..Pass::default()
        });
    }

    /// Counts a scanned page, and queues its damaged records for a second read.
    pub(crate) fn record_page(&mut self, records: usize, bytes: usize, damaged: Vec<RecordKey>) {
        if let Some(pass) = &mut self.pass {
            pass.records += records as u64;
            pass.bytes += bytes as u64;
            pass.damaged += damaged.len() as u64;
        }
        self.due.extend(damaged);
    }

    /// Counts a record towards its collection. The items of a collection follow each other.
    pub(crate) fn count_collection_item(&mut self, cx: &mut Cx<'_>, key: &RecordKey) {
        let Some(Pass {
            collection: (last, count),
            ..
        }) = &mut self.pass
        else {
            return;
        };
        let this = (key.token, key.bucket);
        *count = if last.replace(this) == Some(this) {
            *count + 1
        } else {
            1
        };
        if *count == MANY_ITEMS {
            cx.out.event(Event::ManyItems {
                key: key.deep_copy(),
            });
        }
    }

    /// How long to pause after a page of this size.
    pub(crate) fn pause_after_page(&self, bytes: usize, per_second: u64) -> Duration {
        if self.is_requested() {
            return Duration::ZERO;
        }
        let micros = (bytes as u64).saturating_mul(1_000_000) / per_second.max(1);
        Duration::from_micros(micros).max(PAGE_STEP)
    }

    /// Records that the scan has read all records. The pass ends once the damaged ones have been
    /// reread.
    pub(crate) fn on_scan_complete(&mut self, cx: &mut Cx<'_>) {
        if let Some(pass) = &mut self.pass {
            pass.read = true;
        } else if self.fulfilled < self.wished {
            // The finished scan only built the Merkle tree. An operator's scrub request is still open,
            // so do not pause before the next scan.
            return;
        }
        self.from = cx.now.mono + cx.limits.audit_pause;
        self.end_pass_if_done(cx);
    }

    /// Rereads a few damaged records, if that is due. `recovering` is the number of recoveries in
    /// progress.
    pub(crate) fn reread_damaged(&mut self, cx: &mut Cx<'_>, recovering: usize) {
        if self.due.is_empty() || cx.now.mono < self.paused_until {
            return;
        }
        self.paused_until = cx.now.mono + REREAD_INTERVAL;
        while self.looking < REREADS_MAX
            && recovering + self.looking < cx.limits.recoveries_max
            && let Some(record_key) = self.due.pop_front()
        {
            self.looking += 1;
            cx.submit_for(Caller::Tree(REREAD_TASK), &record_key, Job::ReadDurable);
        }
    }

    /// Handles the result of rereading a damaged record.
    pub(crate) fn handle_reread(&mut self, cx: &mut Cx<'_>, record_key: &RecordKey, done: &Done) {
        self.looking = self.looking.saturating_sub(1);
        if matches!(done, Done::Refused(Refusal::Limit(_))) {
            self.due.push_back(record_key.clone());
        }
        self.end_pass_if_done(cx);
    }

    fn end_pass_if_done(&mut self, cx: &mut Cx<'_>) {
        if !self.is_idle() {
            return;
        }
        let Some(pass) = self.pass.take_if(|pass| pass.read) else {
            return;
        };
        self.fulfilled = pass.request_seq;
        self.passes += 1;
        cx.out.event(Event::Scrubbed {
            records: pass.records,
            bytes: pass.bytes,
            damaged: pass.damaged,
        });
        let has_missed = pass.has_missed;
        self.last = Some((pass, cx.now.mono));
        if has_missed {
            self.expedite_next_pass();
        }
        if self.fulfilled < self.wished {
            self.from = cx.now.mono;
        }
    }

    /// When the last complete scan of all records ended.
    pub(crate) fn last_pass_ended_at(&self) -> Option<Instant> {
        self.last.as_ref().map(|(_, at)| *at)
    }

    /// The progress of the current or last pass. `reached_millionths` is the part of the token
    /// space that has been read.
    pub(crate) fn progress(&self, now: Instant, reached_millionths: u32) -> ScrubProgress {
        let last = self.last.as_ref();
        let shown = self.pass.as_ref().or_else(|| last.map(|(pass, _)| pass));
        let ago = |at: Instant| u64::try_from(now.since(at).as_millis()).unwrap_or(u64::MAX);
        ScrubProgress {
            wished: self.wished,
            fulfilled: self.fulfilled,
            passes: self.passes,
            running: self.pass.is_some(),
            reached_millionths: match &self.pass {
                Some(pass) if !pass.read => reached_millionths,
                Some(_) => 1_000_000,
                None => 0,
            },
            records: shown.map_or(0, |pass| pass.records),
            bytes: shown.map_or(0, |pass| pass.bytes),
            damaged: shown.map_or(0, |pass| pass.damaged),
            ended_ms_ago: last.map(|(_, at)| ago(*at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        effect::api::Output,
        node::fixture::{record_key, shared},
    };

    #[test]
    fn a_scan_that_builds_the_tree_does_not_postpone_a_requested_pass() {
        let mut scrub = Scrub::new(Instant::START);
        scrub.request_pass(Instant::START);
        scrub.on_scan_complete(&mut shared(3).cx());
        assert!(scrub.is_due(Instant::START));
    }

    #[test]
    fn values_that_expire_during_or_after_a_pass_shorten_the_pause() {
        for (during, after) in [(false, false), (true, false), (false, true)] {
            let mut shared = shared(3);
            let mut scrub = Scrub::new(Instant::START);
            scrub.ensure_pass_started();
            if during {
                scrub.expedite_next_pass();
            }
            scrub.on_scan_complete(&mut shared.cx());
            if after {
                scrub.expedite_next_pass();
            }
            let soon = shared.cluster.now.mono + EXPIRY_PAUSE;
            assert_eq!(scrub.is_due(soon), during || after);
        }
    }

    #[test]
    fn a_pass_warns_once_of_a_large_collection() {
        let mut shared = shared(3);
        let mut scrub = Scrub::new(Instant::START);
        scrub.ensure_pass_started();
        for (name, items, warnings) in [
            ("a", MANY_ITEMS - 1, 0),
            ("b", 1, 0),
            ("c", MANY_ITEMS + 1, 1),
        ] {
            let key = record_key(&shared.cluster, name);
            (0..items).for_each(|_| scrub.count_collection_item(&mut shared.cx(), &key));
            let outputs = std::iter::from_fn(|| shared.out.poll_output());
            assert_eq!(
                outputs
                    .filter(|it| matches!(it, Output::Event(Event::ManyItems { .. })))
                    .count(),
                warnings
            );
        }
    }

    #[test]
    fn a_pass_is_not_over_while_damage_waits_to_be_read_again() {
        for is_damaged in [false, true] {
            let mut shared = shared(3);
            let damaged = is_damaged.then(|| record_key(&shared.cluster, "cart"));
            let mut scrub = Scrub::new(Instant::START);
            scrub.ensure_pass_started();
            scrub.record_page(1, 100, damaged.into_iter().collect());
            scrub.on_scan_complete(&mut shared.cx());
            assert_eq!(scrub.last_pass_ended_at().is_none(), is_damaged);
        }
    }
}
