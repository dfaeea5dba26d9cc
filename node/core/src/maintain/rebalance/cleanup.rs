//! Removes the records that this node does not own, once the ring is stable again.
//!
//! A pass scans all records, and hands off those of other owners in batches. If it finds none, it scans the
//! indexes too, and deletes the stale entries of such keys, which no query would find here. The node is
//! *clean* after a pass that has found nothing.
//!
//! Not decided here: how one record reaches its owners (`handoff`).

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::Phase;

use crate::{
    effect::{
        notice::HandoffOutcome,
        outbox::{Continuation, Purpose},
    },
    maintain::{
        handoff::{HandoffOp, window::Window},
        transfer::pull::scan_page,
    },
    message::handoff::Handoff,
    model::key::successor,
    replica::{Location, OpHandle},
    runtime::{context::Cx, operation::Operations},
    serve::put,
    storage::{
        RecordKey, Table, Ticket, Unreadable, Write,
        gc_epochs::{GcEpochs, slot_of},
        index,
        ring::META_CLEAN_KEY,
    },
};

/// Maximum number of index entries that are deleted at once.
const ENTRIES_MAX: usize = 64;
/// The pause between two passes.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an owner has refused even a single record.
const OVERLOAD_BACKOFF: Duration = Duration::from_millis(100);

/// One pass of the cleanup.
#[derive(Debug)]
pub(crate) struct Cleanup {
    /// The table that is being scanned: the records, and then the indexes.
    table: Table,
    /// The store key at which the next page begins; `None` after the last page.
    cursor: Option<Bytes>,
    /// The scan in progress, with this node's GC epochs when it began.
    scan: Option<(Ticket, GcEpochs)>,
    /// The records of the last page that wait for a batch.
    backlog: VecDeque<Handoff>,
    batch: BTreeMap<OpHandle, Handoff>,
    window: Window,
    /// True if this pass cannot prove the node clean.
    must_repeat: bool,
    paused_until: Option<Instant>,
}

impl Cleanup {
    pub(super) const fn new() -> Self {
        Self {
            table: Table::Objects,
            cursor: Some(Bytes::from_static(&[0])),
            scan: None,
            backlog: VecDeque::new(),
            batch: BTreeMap::new(),
            window: Window::new(),
            must_repeat: false,
            paused_until: None,
        }
    }

    pub(super) const fn next_timeout(&self) -> Option<Instant> {
        self.paused_until
    }

    /// Starts the next batch, page or pass, if the last one has ended. Returns true if the node is clean.
    pub(super) fn advance(&mut self, cx: &mut Cx<'_>, operations: &mut Operations) -> bool {
        self.paused_until.take_if(|until| *until <= cx.now.mono);
        let is_waiting =
            self.paused_until.is_some() || self.scan.is_some() || !self.batch.is_empty();
        if is_waiting || cx.cluster.config.phase != Phase::Stable {
            return false;
        }
        if !self.backlog.is_empty() {
            let count = self.window.next_batch_size().min(self.backlog.len());
            for handoff in self.backlog.drain(..count) {
                self.batch
                    .insert(HandoffOp::start_for_unowned(cx, &handoff), handoff);
            }
            return false;
        }
        self.must_repeat = self.must_repeat || may_store_unowned(cx, operations);
        let has_no_records = self.cursor.is_none() && !self.must_repeat;
        if has_no_records
            && self.table == Table::Objects
            && !cx.cluster.locally_indexed_buckets().is_empty()
        {
            self.table = Table::Index;
            self.cursor = Some(Bytes::new());
        }
        if let Some(start) = self.cursor.take() {
            let ticket = scan_page(cx, Purpose::Cleanup, self.table, start, Bytes::new());
            self.scan = Some((ticket, cx.replica.gc_epochs.clone()));
            return false;
        }
        if self.must_repeat {
            *self = Self::new();
            self.paused_until = Some(cx.now.mono + PASS_INTERVAL);
            return false;
        }
        let epoch = Bytes::copy_from_slice(&cx.cluster.config.epoch.get().to_le_bytes());
        cx.out.persist(
            vec![Write::meta(META_CLEAN_KEY, epoch)],
            Continuation::Nothing,
        );
        true
    }

    /// Handles a page of the scan.
    pub(super) fn on_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        ticket: Ticket,
        page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        more: bool,
    ) {
        let Some((_, gc_epochs)) = self.scan.take_if(|(ours, _)| *ours == ticket) else {
            return;
        };
        let Ok(page) = page else {
            self.must_repeat = true;
            return;
        };
        self.cursor = page.last().filter(|_| more).map(|(key, _)| successor(key));
        if self.table == Table::Index {
            return self.delete_index_entries(cx, page);
        }
        for (store_key, record) in page {
            if let Some(key) = RecordKey::parse(&store_key).filter(|key| is_unowned(cx, key)) {
                let gc_epoch = gc_epochs.of(slot_of(key.token));
                self.backlog.push_back(Handoff {
                    key,
                    record,
                    gc_epoch,
                });
                self.must_repeat = true;
            }
        }
    }

    /// Deletes the index entries of a page whose keys this node does not own.
    fn delete_index_entries(&mut self, cx: &mut Cx<'_>, page: Vec<(Bytes, Bytes)>) {
        let mut deleted = 0;
        for (entry, _) in page {
            if deleted == ENTRIES_MAX {
                self.cursor = Some(entry);
                return;
            }
            if let Some(key) = index::record_of(&entry).filter(|key| is_unowned(cx, key)) {
                cx.delete_stale_index_entry(&key, entry);
                deleted += 1;
                self.must_repeat = true;
            }
        }
    }

    /// Handles the end of a handoff. A record that has met backpressure is tried again in a smaller batch.
    /// If there is no smaller one, or the handoff has failed otherwise, the next pass finds the record.
    pub(super) fn on_handoff_ended(
        &mut self,
        now: Instant,
        handle: OpHandle,
        outcome: &HandoffOutcome,
    ) {
        let Some(handoff) = self.batch.remove(&handle) else {
            return;
        };
        self.window.record_outcome(outcome);
        if let HandoffOutcome::Overloaded(..) = outcome {
            if self.window.can_shrink() {
                self.backlog.push_back(handoff);
            } else {
                self.paused_until = Some(now + OVERLOAD_BACKOFF);
            }
        }
    }
}

/// True if the key has other owners. `sync::drops` removes the records of dropped buckets.
fn is_unowned(cx: &Cx<'_>, key: &RecordKey) -> bool {
    cx.cluster.catalogue.placement(key.bucket).is_some() && !cx.cluster.is_owned_here(key)
}

/// True if a write from before the ring change may still store another owner's record behind the scan.
fn may_store_unowned(cx: &Cx<'_>, operations: &mut Operations) -> bool {
    let is_foreign = |copy: &Location| !copy.is_hint() && !cx.cluster.is_owned_here(&copy.key);
    put::may_store_unowned(operations, cx.cluster.me)
        || cx.replica.active_locations().any(is_foreign)
}
