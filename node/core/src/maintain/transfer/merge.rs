//! Merges the pages of one transfer into the local replica.
//!
//! Each record is an ordinary job of the replica. Only a few run at once, because the replica limits how
//! many keys may have work in progress. Merging a page twice is harmless.

use std::collections::VecDeque;

use quorate_ring::{NodeId, Token};

use super::plan::Reason;
use crate::{
    effect::event::{Event, Mark},
    message::range::TransferredRecord,
    replica::{Done, Job, Merge, OpHandle, Refusal},
    runtime::context::Cx,
    storage::format,
};

/// Maximum number of records that are merged at once.
const MERGES_MAX: usize = 8;

/// How far the merge of a page has come.
#[derive(Clone, Copy, Debug)]
pub(super) enum Merged {
    Pending,
    /// All records that this node needs are stored.
    Complete,
    /// Some record is not stored, so the page must be pulled again.
    Refused,
}

/// Merges one page at a time.
#[derive(Debug)]
pub(super) struct PageMerger {
    /// The operation that hears of the end of each job.
    handle: OpHandle,
    reason: Reason,
    source: NodeId,
    waiting: VecDeque<TransferredRecord>,
    in_flight: usize,
    /// How many records are merged at once. It halves after a refused page: with a limit of the replica below
    /// it, the end of a page would be refused every time.
    window: usize,
    is_refused: bool,
}

impl PageMerger {
    pub(super) const fn new(handle: OpHandle, reason: Reason, source: NodeId) -> Self {
        Self {
            handle,
            reason,
            source,
            waiting: VecDeque::new(),
            in_flight: 0,
            window: MERGES_MAX,
            is_refused: false,
        }
    }

    /// Begins a page. The previous one must not be pending.
    pub(super) fn begin_page(
        &mut self,
        cx: &mut Cx<'_>,
        records: Vec<TransferredRecord>,
    ) -> Merged {
        if records.len() > MERGES_MAX {
            cx.out.event(Event::Reached(Mark::PageMergedInParts));
        }
        self.waiting = records.into();
        self.is_refused = false;
        self.advance(cx)
    }

    /// Handles the end of one record's merge.
    pub(super) fn on_job_done(&mut self, cx: &mut Cx<'_>, done: &Done) -> Merged {
        // Only these refusals are temporary. A record that can never be merged is left out.
        self.is_refused |= matches!(
            done,
            Done::Refused(Refusal::Limit(_) | Refusal::StaleGcEpoch)
        );
        self.in_flight = self.in_flight.saturating_sub(1);
        self.advance(cx)
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Merged {
        while self.in_flight < self.window
            && let Some(item) = self.waiting.pop_front()
        {
            self.submit_merge(cx, item);
        }
        if self.in_flight > 0 {
            return Merged::Pending;
        }
        if self.is_refused {
            self.window = self.window.div_ceil(2);
            return Merged::Refused;
        }
        Merged::Complete
    }

    fn submit_merge(&mut self, cx: &mut Cx<'_>, item: TransferredRecord) {
        let cluster = cx.cluster;
        let token = Token::new(item.key.token);
        let is_needed = |placement| {
            self.reason
                .needs_token(&cluster.config, cluster.me, token, placement)
        };
        let placement = cluster.catalogue.placement(item.key.bucket);
        if !placement.is_none_or(is_needed) || cluster.catalogue.is_dropped(item.key.bucket) {
            return;
        }
        let Ok(decoded) = format::decode(&item.key, &item.record) else {
            cx.out.event(Event::DamagedMessage { from: self.source });
            self.is_refused = true;
            return;
        };
        if item.gc_epoch < cx.replica.gc_epoch(item.key.token) {
            cx.send_gc_epoch(self.source, item.key.token);
        }
        let job = Job::Merge(Merge::of(decoded, item.record, item.gc_epoch));
        self.in_flight += 1;
        cx.submit(self.handle, &item.key, job);
    }
}
