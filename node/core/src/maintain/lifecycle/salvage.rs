//! Counts quarantined records, and drops them when an operator asks.
//!
//! While counting, the node deletes each quarantined record whose versions are all in its live record
//! of the key. That covers most records that a node received after losing its data directory, but
//! before the members suspended it. Versions that were replaced, deleted or garbage-collected stay,
//! unless they were quarantined because of corruption and the live record supersedes them.

use bytes::Bytes;
use quorate_ring::NodeId;

use crate::{
    effect::outbox::{Continuation, Purpose},
    maintain::lifecycle::directory::{Comparison, Directory, PageUse},
    message::{
        Class, Message, RpcId,
        maintenance::{MaintenanceMessage, QUARANTINE_BYTES_MAX, QUARANTINE_ITEMS_MAX},
    },
    model::key::successor,
    replica::Replica,
    runtime::context::Cx,
    storage::{
        Bounds, Command, Table, Ticket, Unreadable, Write,
        quarantine::{QUARANTINE_END, QUARANTINE_PREFIX, Quarantined},
    },
};

impl Directory {
    /// Handles a peer's request to delete records from this node's quarantine.
    pub(crate) fn drop_quarantined(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        id: RpcId,
        keys: Vec<Bytes>,
    ) {
        let ours = keys
            .into_iter()
            .filter(|key| Quarantined::parse(key).is_some());
        let writes: Vec<Write> = ours
            .take(QUARANTINE_ITEMS_MAX)
            .map(|key| Write::Delete {
                table: Table::Meta,
                key,
            })
            .collect();
        if writes.is_empty() {
            return self.on_quarantined_dropped(cx, from, id, 0);
        }
        let count = writes.len() as u64;
        cx.out
            .persist(writes, Continuation::Discarded(from, id, count));
    }

    /// Tells the requesting peer how many quarantined records this node has deleted.
    pub(crate) fn on_quarantined_dropped(
        &mut self,
        cx: &mut Cx<'_>,
        to: NodeId,
        id: RpcId,
        count: u64,
    ) {
        self.salvage.changed = true;
        let body = MaintenanceMessage::Discarded { count };
        cx.out
            .send(to, Class::Control, Message::Maintenance { id, body });
    }

    /// Schedules a pass that deletes the quarantined records whose versions are all in this node's
    /// live records. Call it once the live records are complete.
    pub(crate) const fn schedule_quarantine_trim(&mut self) {
        let any = self.salvage.held.0 != 0 || self.is_counting();
        self.salvage.changed |= any;
    }

    /// Schedules a new count, because the store itself may have quarantined records.
    pub(crate) const fn schedule_quarantine_count(&mut self) {
        self.salvage.schedule_recount();
    }

    const fn is_counting(&self) -> bool {
        self.salvage.scan.is_some()
    }

    /// True if the quarantined records have changed since the last count.
    pub(crate) fn is_recount_due(&self, replica: &Replica) -> bool {
        let changed = self.salvage.changed || self.salvage.seen != replica.quarantined_count();
        changed && !self.is_counting()
    }

    /// Counts the quarantined records, if they have changed.
    pub(crate) fn count_quarantined(&mut self, cx: &mut Cx<'_>) {
        if self.is_recount_due(cx.replica) {
            self.salvage.changed = false;
            self.salvage.seen = cx.replica.quarantined_count();
            let first = Bytes::from_static(QUARANTINE_PREFIX);
            self.read_quarantine_page(cx, first, PageUse::Count(0, 0));
        }
    }

    /// Starts reading a page of the quarantine.
    fn read_quarantine_page(&mut self, cx: &mut Cx<'_>, first: Bytes, reader: PageUse) {
        let start = first.max(Bytes::from_static(QUARANTINE_PREFIX));
        let end = Bytes::from_static(QUARANTINE_END);
        self.start_salvage_scan(cx, reader, Table::Meta, start, end, QUARANTINE_ITEMS_MAX);
    }

    fn start_salvage_scan(
        &mut self,
        cx: &mut Cx<'_>,
        reader: PageUse,
        table: Table,
        start: Bytes,
        end: Bytes,
        items_max: usize,
    ) {
        let ticket = cx.out.new_ticket();
        self.salvage.scan = Some((ticket, reader));
        cx.out.scan(
            Purpose::Salvage,
            Command::Scan {
                ticket,
                table,
                bounds: Bounds::new(start, end, items_max, QUARANTINE_BYTES_MAX),
            },
        );
    }

    /// Handles the store's result for a page of quarantined records, or for a live record to compare.
    pub(crate) fn on_salvage_page(
        &mut self,
        cx: &mut Cx<'_>,
        ticket: Ticket,
        page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        more: bool,
    ) {
        let Some((_, reader)) = self.salvage.scan.take_if(|(asked, _)| *asked == ticket) else {
            return;
        };
        if let PageUse::Compare(mut comparison) = reader {
            comparison
                .compare_next_record(page.ok().and_then(|mut page| page.pop()), &cx.cluster.gaps);
            self.compare_with_live(cx, comparison);
            return;
        }
        // A page that the store cannot read ends the list.
        let mut records = page.unwrap_or_default();
        let next = records.last().filter(|_| more);
        let next = next.map_or_else(Bytes::new, |(key, _)| successor(key));
        match reader {
            PageUse::Count(count, bytes) if cx.replica.counts_for_reads() => {
                records.reverse();
                self.compare_with_live(
                    cx,
                    Box::new(Comparison {
                        records,
                        redundant: Vec::new(),
                        count,
                        bytes,
                        next,
                    }),
                );
            }
            PageUse::Count(count, bytes) => {
                let count = count + records.len() as u64;
                let size = records.iter().map(|(_, value)| value.len() as u64);
                self.continue_count(cx, count, bytes + size.sum::<u64>(), next);
            }
            PageUse::Compare(_) => {}
        }
    }

    fn continue_count(&mut self, cx: &mut Cx<'_>, count: u64, bytes: u64, next: Bytes) {
        if next.is_empty() {
            self.salvage.held = (count, bytes);
        } else {
            self.read_quarantine_page(cx, next, PageUse::Count(count, bytes));
        }
    }

    /// Reads the live record for the next quarantined record of the page. After the last one,
    /// deletes the quarantined records that are redundant.
    fn compare_with_live(&mut self, cx: &mut Cx<'_>, mut comparison: Box<Comparison>) {
        while let Some((key, value)) = comparison.records.last() {
            if let Some(quarantined) = Quarantined::parse(key) {
                let start = quarantined.key.store_key();
                let end = successor(&start);
                return self.start_salvage_scan(
                    cx,
                    PageUse::Compare(comparison),
                    Table::Objects,
                    start,
                    end,
                    1,
                );
            }
            comparison.count += 1;
            comparison.bytes += value.len() as u64;
            comparison.records.pop();
        }
        let redundant = comparison.redundant.into_iter();
        let writes: Vec<Write> = redundant
            .map(|key| Write::Delete {
                table: Table::Meta,
                key,
            })
            .collect();
        if !writes.is_empty() {
            cx.out.persist(writes, Continuation::Nothing);
        }
        self.continue_count(cx, comparison.count, comparison.bytes, comparison.next);
    }
}
