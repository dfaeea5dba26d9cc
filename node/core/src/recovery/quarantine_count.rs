//! Counts quarantined records, and drops them when an operator asks.
//!
//! While counting, the node deletes each quarantined record whose versions are all in its live record
//! of the key. That covers most records that a node received after losing its data directory, but
//! before the members suspended it. Versions that were replaced, deleted or garbage-collected stay,
//! unless they were quarantined because of corruption and the live record supersedes them.

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{
        Command, IoId, ScanBounds, Table, UnreadableError, Write,
        stale_record_quarantine::{QUARANTINE_KEY_RANGE_END, QUARANTINE_PREFIX, QuarantineKey},
    },
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::outbox::{AfterPersistAction, ScanPurpose},
    message::{
        Message, RpcId, TrafficClass,
        maintenance::{MaintenanceMessage, QUARANTINE_BYTES_MAX, QUARANTINE_ITEMS_MAX},
    },
    replica::Replica,
};

use crate::{
    admin::maintenance::quarantine_listing::quarantine_id_prefix,
    recovery::state::{QuarantineRedundancyCheck, QuarantineScanPurpose, Recovery},
};

impl Recovery {
    /// Handles a peer's request to delete quarantined records. Ignores the ids of other shards.
    pub(crate) fn drop_quarantined(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        ids: Vec<Bytes>,
    ) {
        let prefix = quarantine_id_prefix(cx, cx.cluster.me);
        let keys =
            ids.iter().filter(|id| id.starts_with(&prefix)).map(|id| id.slice(prefix.len()..));
        let writes: Vec<Write> = keys
            .filter(|key| QuarantineKey::parse(key).is_some())
            .take(QUARANTINE_ITEMS_MAX)
            .map(|key| Write::Delete { table: Table::Meta, key })
            .collect();
        if writes.is_empty() {
            return self.on_quarantined_dropped(cx, from, id, 0);
        }
        let count = writes.len() as u64;
        cx.out.persist_node_state(writes, AfterPersistAction::Discarded(from, id, count));
    }

    /// Tells the requesting peer how many quarantined records this node has deleted.
    pub(crate) fn on_quarantined_dropped(
        &mut self,
        cx: &mut Cx<'_>,
        to: MemberId,
        id: RpcId,
        count: u64,
    ) {
        self.quarantine_count.needs_recount = true;
        let body = MaintenanceMessage::Discarded { count };
        cx.out.send(to, TrafficClass::Control, Message::Maintenance { id, body });
    }

    /// Schedules a pass that deletes the quarantined records whose versions are all in this node's
    /// live records. Call it once the live records are complete.
    pub(crate) const fn schedule_redundant_record_purge(&mut self) {
        let any = self.quarantine_count.totals.0 != 0 || self.is_scanning_quarantine();
        self.quarantine_count.needs_recount |= any;
    }

    const fn is_scanning_quarantine(&self) -> bool {
        self.quarantine_count.scan.is_some()
    }

    /// True if the quarantined records have changed since the last count.
    pub(crate) fn is_recount_due(&self, replica: &Replica) -> bool {
        let changed = self.quarantine_count.needs_recount
            || self.quarantine_count.replica_counter != replica.quarantined_count();
        changed && !self.is_scanning_quarantine()
    }

    /// Counts the quarantined records, if they have changed.
    pub(crate) fn count_quarantined(&mut self, cx: &mut Cx<'_>) {
        if self.is_recount_due(cx.replica) {
            self.quarantine_count.needs_recount = false;
            self.quarantine_count.replica_counter = cx.replica.quarantined_count();
            let first = Bytes::from_static(QUARANTINE_PREFIX);
            self.read_quarantine_page(cx, first, QuarantineScanPurpose::Count(0, 0));
        }
    }

    /// Starts reading a page of the quarantine.
    fn read_quarantine_page(
        &mut self,
        cx: &mut Cx<'_>,
        first: Bytes,
        purpose: QuarantineScanPurpose,
    ) {
        let start = first.max(Bytes::from_static(QUARANTINE_PREFIX));
        let end = Bytes::from_static(QUARANTINE_KEY_RANGE_END);
        self.start_quarantine_table_scan(
            cx,
            purpose,
            Table::Meta,
            start,
            end,
            QUARANTINE_ITEMS_MAX,
        );
    }

    fn start_quarantine_table_scan(
        &mut self,
        cx: &mut Cx<'_>,
        purpose: QuarantineScanPurpose,
        table: Table,
        start: Bytes,
        end: Bytes,
        items_max: usize,
    ) {
        let io_id = cx.out.new_io_id();
        self.quarantine_count.scan = Some((io_id, purpose));
        cx.out.queue_store_scan(
            ScanPurpose::Salvage,
            Command::Scan {
                io_id,
                table,
                bounds: ScanBounds::new(start, end, items_max, QUARANTINE_BYTES_MAX),
            },
        );
    }

    /// Handles the store's result for a page of quarantined records, or for a live record to compare.
    pub(crate) fn on_quarantine_read_completed(
        &mut self,
        cx: &mut Cx<'_>,
        io_id: IoId,
        page: Result<Vec<(Bytes, Bytes)>, UnreadableError>,
        more: bool,
    ) {
        let Some((_, purpose)) =
            self.quarantine_count.scan.take_if(|(expected, _)| *expected == io_id)
        else {
            return;
        };
        if let QuarantineScanPurpose::Compare(mut comparison) = purpose {
            comparison.check_next_record_redundancy(
                page.ok().and_then(|mut page| page.pop()),
                cx.copies().gaps(),
            );
            self.continue_redundancy_check(cx, comparison);
            return;
        }
        // A page that the store cannot read ends the list.
        let mut records = page.unwrap_or_default();
        let next = records.last().filter(|_| more);
        let next = next.map_or_else(Bytes::new, |(key, _)| store_key_successor(key));
        match purpose {
            QuarantineScanPurpose::Count(count, bytes) if cx.copies().is_directory_current() => {
                records.reverse();
                self.continue_redundancy_check(
                    cx,
                    Box::new(QuarantineRedundancyCheck {
                        records,
                        redundant: Vec::new(),
                        count,
                        bytes,
                        next_key: next,
                    }),
                );
            }
            QuarantineScanPurpose::Count(count, bytes) => {
                let count = count + records.len() as u64;
                let size = records.iter().map(|(_, value)| value.len() as u64);
                self.count_next_page_or_finish(cx, count, bytes + size.sum::<u64>(), next);
            }
            QuarantineScanPurpose::Compare(_) => {}
        }
    }

    fn count_next_page_or_finish(&mut self, cx: &mut Cx<'_>, count: u64, bytes: u64, next: Bytes) {
        if next.is_empty() {
            self.quarantine_count.totals = (count, bytes);
        } else {
            self.read_quarantine_page(cx, next, QuarantineScanPurpose::Count(count, bytes));
        }
    }

    /// Reads the live record for the next quarantined record of the page. After the last one,
    /// deletes the quarantined records that are redundant.
    fn continue_redundancy_check(
        &mut self,
        cx: &mut Cx<'_>,
        mut comparison: Box<QuarantineRedundancyCheck>,
    ) {
        while let Some((key, value)) = comparison.records.last() {
            if let Some(quarantined) = QuarantineKey::parse(key) {
                let start = quarantined.key.store_key();
                let end = store_key_successor(&start);
                return self.start_quarantine_table_scan(
                    cx,
                    QuarantineScanPurpose::Compare(comparison),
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
        let writes: Vec<Write> =
            redundant.map(|key| Write::Delete { table: Table::Meta, key }).collect();
        if !writes.is_empty() {
            cx.out.persist_node_state(writes, AfterPersistAction::Nothing);
        }
        self.count_next_page_or_finish(cx, comparison.count, comparison.bytes, comparison.next_key);
    }
}
