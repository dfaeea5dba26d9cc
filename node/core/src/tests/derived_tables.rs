//! Adds a toy derived table to a node, and takes it through the whole life cycle.

use std::{
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    time::Duration,
};

use bytes::Bytes;
use quorate_model::{
    key::{prefix_upper_bound, store_key_successor},
    storage::{
        BucketId, ScanBounds, Table, Write,
        data_dir_identity::member_incarnations::DataDirCheckResult,
        lost_range::{LostTokenRange, RecordLossEvent},
    },
};
use quorate_runtime::{
    context::Cx,
    derived_tables::{
        BLOCKED_MAINTENANCE_BACKOFF, DerivedTable, MaintenanceTrigger, NextMaintenanceStep,
    },
    replica::{CompletedRecordWrite, PendingRecordWrite},
};

use crate::node::fixture::Fixture;

const ROW_PREFIX: &[u8] = b"names/";
/// This key is on disk while the table is complete.
const COMPLETE_MARKER: &[u8] = b"names";

/// A toy table with one empty row for each record. It lives in `Meta`, to need no [`Table`] of its own.
#[derive(Debug)]
struct ToyTable {
    rebuild: Rebuild,
    /// Reports to the test whether each finished write was stored.
    outcomes: SyncSender<bool>,
}

#[derive(Debug)]
enum Rebuild {
    Clearing,
    Filling { from: Bytes },
    Done,
}

fn put_row(record: &[u8]) -> Write {
    Write::Put {
        table: Table::Meta,
        key: [ROW_PREFIX, record].concat().into(),
        value: Bytes::new(),
    }
}

fn delete(key: &[u8]) -> Write {
    Write::Delete { table: Table::Meta, key: Bytes::copy_from_slice(key) }
}

impl DerivedTable for ToyTable {
    fn stage_rows(&mut self, _cx: &Cx<'_>, write: PendingRecordWrite<'_>, batch: &mut Vec<Write>) {
        let row = put_row(&write.key.store_key());
        batch.push(if write.new.encoded_bytes().is_some() { row } else { delete(row.key()) });
    }

    fn on_write_finished(&mut self, _cx: &Cx<'_>, change: Option<&CompletedRecordWrite>) {
        self.outcomes.try_send(change.is_some()).unwrap();
    }

    fn invalidate(&mut self, _cx: &Cx<'_>, _loss: RecordLossEvent) {
        self.rebuild = Rebuild::Clearing;
    }

    fn invalidate_on_disk(&self, _loss: RecordLossEvent) -> Option<Write> {
        Some(delete(COMPLETE_MARKER))
    }

    fn maintain(
        &mut self,
        cx: &mut Cx<'_>,
        trigger: MaintenanceTrigger<'_>,
        _busy: Duration,
    ) -> NextMaintenanceStep {
        let scan_one = |table, from, end| {
            NextMaintenanceStep::Scan(table, ScanBounds::new(from, end, 1, 1_000))
        };
        match trigger {
            MaintenanceTrigger::Due | MaintenanceTrigger::Written => match &self.rebuild {
                _ if !cx.copies().gaps().is_empty() => {
                    NextMaintenanceStep::Wait(BLOCKED_MAINTENANCE_BACKOFF)
                }
                Rebuild::Clearing => {
                    scan_one(Table::Meta, ROW_PREFIX.into(), prefix_upper_bound(ROW_PREFIX))
                }
                Rebuild::Filling { from } => scan_one(Table::Objects, from.clone(), Bytes::new()),
                Rebuild::Done => NextMaintenanceStep::Idle,
            },
            MaintenanceTrigger::Scanned { page: Ok(page), .. } => {
                let (rebuild, batch) = match (&self.rebuild, page.first()) {
                    (Rebuild::Clearing, Some((row, _))) => (Rebuild::Clearing, vec![delete(row)]),
                    (Rebuild::Clearing, None) => (Rebuild::Filling { from: Bytes::new() }, vec![]),
                    (_, Some((key, _))) => {
                        (Rebuild::Filling { from: store_key_successor(key) }, vec![put_row(key)])
                    }
                    (_, None) => {
                        (Rebuild::Done, vec![Write::put_meta(COMPLETE_MARKER, Bytes::new())])
                    }
                };
                self.rebuild = rebuild;
                NextMaintenanceStep::Write(batch)
            }
            MaintenanceTrigger::Scanned { page: Err(_), .. } | MaintenanceTrigger::Rejected => {
                self.rebuild = Rebuild::Clearing;
                NextMaintenanceStep::Wait(BLOCKED_MAINTENANCE_BACKOFF)
            }
        }
    }
}

/// Returns a node with two records, to which the table has just been added.
fn node_with_table(members: usize) -> (Fixture, Receiver<bool>) {
    let mut fixture = Fixture::new(members);
    put(&mut fixture, "a");
    put(&mut fixture, "b");
    let (outcomes, received) = sync_channel(100);
    let rebuild = Rebuild::Clearing;
    fixture.node.components.test_table = Some(Box::new(ToyTable { rebuild, outcomes }));
    fixture.node.components.derived_tables().configure(&fixture.node.shared.cx());
    (fixture, received)
}

fn put(fixture: &mut Fixture, key: &str) {
    fixture.put(key, |write| write.w = Some(1));
}

/// If the table is marked complete on disk, checks it against the records and returns its row count.
fn checked_row_count(fixture: &Fixture) -> Option<usize> {
    let meta = fixture.table_contents(Table::Meta);
    meta.iter().find(|(key, _)| key == COMPLETE_MARKER)?;
    let rows = meta.iter().filter_map(|(key, _)| key.strip_prefix(ROW_PREFIX));
    let records = fixture.table_contents(Table::Objects);
    assert!(rows.eq(records.iter().map(|(key, _)| key)));
    Some(records.len())
}

/// A gap (lost range) that affects only derived tables, so a node can close it without other replicas.
const DERIVED_GAP: LostTokenRange =
    LostTokenRange { bucket: Some(BucketId(u64::MAX)), ..LostTokenRange::new(0, 0) };

#[test]
fn derived_table_tracks_records_despite_disk_full_errors() {
    let (mut fixture, outcomes) = node_with_table(1);
    fixture.is_disk_full = true;
    fixture.advance_ms(1_500);
    assert_eq!(checked_row_count(&fixture), None);
    fixture.is_disk_full = false;
    fixture.advance_ms(1_500);
    assert_eq!(checked_row_count(&fixture), Some(2));
    fixture.hold_disk_completions();
    for (key, is_full, expected) in [("c", true, 2), ("c", false, 3), ("d", true, 3)] {
        fixture.is_disk_full = is_full;
        put(&mut fixture, key);
        assert_eq!(checked_row_count(&fixture), Some(expected));
    }
    assert_eq!(outcomes.try_iter().count(), 0);
    fixture.release_disk_completions();
    assert_eq!(outcomes.try_iter().collect::<Vec<_>>(), [false, true, false]);
}

#[test]
fn derived_table_is_rebuilt_after_lost_range_is_refetched() {
    let (mut fixture, _outcomes) = node_with_table(1);
    fixture.advance_ms(1_500);
    assert_eq!(checked_row_count(&fixture), Some(2));
    let gap = DERIVED_GAP;
    let lost = put_row(&fixture.record_key("a").store_key());
    fixture.write_to_disk(vec![delete(lost.key()), gap.put_marker()]);
    fixture.node.handle_lost_token_ranges(vec![gap]);
    // The gap stays open until the scans that began before its refill have ended.
    fixture.hold_disk_completions();
    fixture.advance_ms(1);
    fixture.release_disk_completions();
    fixture.hold_disk_completions();
    // The batch that closes the gap is on disk, but its completion is withheld, as if the node had crashed.
    fixture.advance_ms(3_000);
    assert!(
        fixture
            .table_contents(Table::Meta)
            .iter()
            .all(|(key, _)| LostTokenRange::parse_marker_key(key).is_none())
    );
    assert_eq!(checked_row_count(&fixture), None);
    fixture.release_disk_completions();
    fixture.advance_ms(3_000);
    assert_eq!(checked_row_count(&fixture), Some(2));
}

#[test]
fn derived_table_is_rebuilt_after_stale_records_are_set_aside() {
    let (mut fixture, _outcomes) = node_with_table(3);
    fixture.advance_ms(2_000);
    assert_eq!(checked_row_count(&fixture), Some(2));
    fixture.directory_verdict = Some(DataDirCheckResult::Rejected);
    put(&mut fixture, "c");
    fixture.hold_disk_completions();
    fixture.advance_ms(2_500);
    fixture.release_disk_completions();
    assert_eq!(fixture.quarantined_count(), 3);
    assert_eq!(checked_row_count(&fixture), None);
    fixture.advance_ms(1);
    assert_eq!(checked_row_count(&fixture), Some(0));
}

#[test]
fn derived_table_ignores_scan_from_before_data_loss() {
    let (mut fixture, _outcomes) = node_with_table(1);
    fixture.hold_disk_completions();
    // The table's scan finds no rows to clear. Then a row is added whose record is lost.
    fixture.advance_ms(1);
    fixture.write_to_disk(vec![put_row(b"lost")]);
    fixture.node.handle_lost_token_ranges(vec![DERIVED_GAP]);
    fixture.release_disk_completions();
    fixture.advance_ms(5_000);
    assert_eq!(checked_row_count(&fixture), Some(2));
}
