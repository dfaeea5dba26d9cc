//! Removes the records that this node does not own, once the ring is stable again.
//!
//! The node sends each such record to its owners, and deletes it once every owner has it on disk. An
//! unreadable record is deleted at once: the owners have its versions from the other replicas. When no such
//! record is left, the node deletes the stale index entries of those keys, which no query would find here.
//!
//! Not decided here: how one record is delivered (`sync::push`).

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_ring::{NodeId, Phase, Token};

use super::progress::IDLE_INTERVAL;
use crate::{
    effect::outbox::{Continuation, Purpose},
    maintain::{
        rebalance::{change::RingChange, transfers::Cleanup},
        sync::{pull::scan_page, push::PushOp},
    },
    model::key::successor,
    replica::{Caller, Job, Location, OpHandle},
    runtime::{context::Cx, operation::Operations},
    serve::put,
    storage::{
        RecordKey, Table, Ticket, Unreadable, Write, format,
        gc_epochs::{GcEpochs, slot_of},
        index,
        ring::META_CLEAN_KEY,
    },
};

/// Maximum number of records that the cleanup sends to their owners at once.
const PUSHES_MAX: usize = 64;

impl RingChange {
    /// Handles the end of one record's delivery to its owners, and continues the cleanup.
    pub(crate) fn pushed(&mut self, cx: &mut Cx<'_>, operations: &mut Operations, key: OpHandle) {
        if let Some(cleanup) = &mut self.rebalance.cleanup {
            cleanup.pushes.remove(&key);
        }
        self.cleanup(cx, operations);
    }

    /// Continues the cleanup of records that this node does not own.
    pub(super) fn cleanup(&mut self, cx: &mut Cx<'_>, operations: &mut Operations) {
        if cx.cluster.config.phase != Phase::Stable || self.rebalance.clean {
            return;
        }
        let now = cx.now.mono;
        let stray = |copy: &Location| !copy.is_hint() && !cx.cluster.belongs_here(&copy.key);
        let may_store_unowned = put::may_store_unowned(operations, cx.cluster.me)
            || cx.replica.active_locations().any(stray);
        let cleanup = self.rebalance.cleanup.get_or_insert(Cleanup {
            ticket: None,
            gc_epochs: GcEpochs::default(),
            table: Table::Objects,
            next: Some(Bytes::from_static(&[0])),
            found: 0,
            overtook: false,
            pushes: BTreeSet::new(),
            again: now,
        });
        if cleanup.ticket.is_some() || !cleanup.pushes.is_empty() || now < cleanup.again {
            return;
        }
        cleanup.overtook |= may_store_unowned;
        let has_no_records = cleanup.next.is_none() && cleanup.found == 0;
        if has_no_records && cleanup.table == Table::Objects && !cx.cluster.indexed().is_empty() {
            (cleanup.table, cleanup.next) = (Table::Index, Some(Bytes::new()));
        }
        if let Some(next) = cleanup.next.take() {
            let ticket = scan_page(cx, Purpose::Cleanup, cleanup.table, next, Bytes::new());
            if let Some(cleanup) = &mut self.rebalance.cleanup {
                cleanup.gc_epochs = cx.replica.gc_epochs.clone();
                cleanup.ticket = Some(ticket);
            }
            return;
        }
        let found = cleanup.found;
        (cleanup.table, cleanup.next) = (Table::Objects, Some(Bytes::from_static(&[0])));
        cleanup.found = 0;
        cleanup.again = now + IDLE_INTERVAL;
        // The scan is repeated if it found records of other owners, or if an operation from before
        // the ring change could still store one here.
        let overtook = std::mem::take(&mut cleanup.overtook);
        if found == 0 && !overtook {
            self.rebalance.clean = true;
            self.rebalance.cleanup = None;
            let epoch = Bytes::copy_from_slice(&cx.cluster.config.epoch.get().to_le_bytes());
            let write = Write::meta(META_CLEAN_KEY, epoch);
            cx.out.persist(vec![write], Continuation::Nothing);
            self.next_beat = now;
        }
    }

    /// Handles a page of the cleanup scan: sends each record that this node does not own to its owners.
    pub(crate) fn cleaned(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        ticket: Ticket,
        page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        more: bool,
    ) {
        let now = cx.now.mono;
        let cleanup = self.rebalance.cleanup.as_mut();
        let Some(cleanup) = cleanup.filter(|cleanup| cleanup.ticket == Some(ticket)) else {
            return;
        };
        cleanup.ticket = None;
        let gc_epochs = cleanup.gc_epochs.clone();
        let table = cleanup.table;
        let Ok(page) = page else {
            // The store cannot read this range, so the node cannot claim to be free of other owners' records.
            cleanup.found += 1;
            cleanup.again = now + IDLE_INTERVAL;
            return;
        };
        let mut may_store_unowned = Vec::new();
        let mut next = None;
        for (store_key, record) in &page {
            if may_store_unowned.len() >= PUSHES_MAX {
                next = Some(store_key.clone());
                break;
            }
            let (record_key, bytes) = if table == Table::Index {
                (index::record_of(store_key), store_key)
            } else {
                (RecordKey::parse(store_key), record)
            };
            may_store_unowned
                .extend(record_key.and_then(|record_key| stray(cx, record_key, bytes)));
        }
        if next.is_none() && more {
            next = page.last().map(|(key, _)| successor(key));
        }
        let mut pushes = BTreeSet::new();
        let found = may_store_unowned.len();
        for (record_key, owners, record) in may_store_unowned {
            if table == Table::Index {
                cx.unindex(&record_key, record);
                continue;
            }
            if format::decode(&record_key, &record).is_err() {
                cx.submit_for(Caller::Nobody, &record_key, Job::Drop(record));
                continue;
            }
            // Tombstones in this key range may have been collected while this node was out of the
            // ring, so the record could bring a deleted value back.
            if cx.replica.gc_epochs.is_refused(slot_of(record_key.token)) {
                let job = cx.quarantine(record);
                cx.submit_for(Caller::Nobody, &record_key, job);
                continue;
            }
            let key = cx.out.op_key();
            let gc_epoch = gc_epochs.of(slot_of(record_key.token));
            let op = PushOp::start(cx, key, record_key, owners, record, gc_epoch);
            operations.run(key, op);
            pushes.insert(key);
        }
        if let Some(cleanup) = &mut self.rebalance.cleanup {
            cleanup.found += found;
            cleanup.next = next;
            cleanup.pushes = pushes;
        }
        self.cleanup(cx, operations);
    }
}

/// Returns a key with its owners and its stored record or entry, if this node is not one of the owners.
fn stray(
    cx: &Cx<'_>,
    record_key: RecordKey,
    record: &Bytes,
) -> Option<(RecordKey, Vec<NodeId>, Bytes)> {
    let placement = cx.cluster.catalogue.placement(record_key.bucket)?;
    let owners = cx
        .cluster
        .ring
        .owners(Token::new(record_key.token), placement);
    if owners.contains(&cx.cluster.me) {
        return None;
    }

    Some((record_key, owners.to_vec(), record.clone()))
}
