//! Tests of the table of due work, on a node whose scrub is paused.

use quorate_model::storage::{Command, lost_range::LostTokenRange};

use super::*;
use crate::node::fixture::Fixture;

/// Returns a node whose cursors have passed the present, with a value that expires in a second.
fn with_expiring_key() -> Fixture {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(3_000);
    fixture.put("session", |write| write.ttl_ms = Some(1_000));
    fixture
}

fn is_removed(fixture: &Fixture) -> bool {
    fixture.stored_record("session").unwrap().version_set.is_all_tombstones()
}

fn delete_due_rows(fixture: &mut Fixture) {
    let rows = fixture.table_contents(Table::DueWork).into_iter();
    fixture.write_to_disk(rows.map(|(row, _)| expiry_gc_schedule::delete_row(row)).collect());
}

#[test]
fn value_expires_although_scheduled_behind_position_of_expiry_scan() {
    let mut fixture = with_expiring_key();
    fixture.advance_ms(10_000);
    assert!(!is_removed(&fixture), "a slow clock may still show it");
    fixture.advance_ms(4_000);
    assert!(is_removed(&fixture));
    assert_eq!(fixture.table_contents(Table::DueWork).len(), 1, "the tombstone's");
}

#[test]
fn expiry_retries_after_full_disk() {
    let mut fixture = with_expiring_key();
    fixture.is_disk_full = true;
    fixture.advance_ms(15_000);
    fixture.is_disk_full = false;
    fixture.advance_ms(7_000);
    assert!(is_removed(&fixture));
}

#[test]
fn overdue_expiry_skips_pauses_between_pages() {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(3_000);
    for key in 0..2_000 {
        fixture.put(&key.to_string(), |write| write.ttl_ms = Some(1_000));
    }
    fixture.is_disk_full = true;
    fixture.advance_ms(60_000);
    fixture.is_disk_full = false;
    let first = (0..10_000).find_map(|_| {
        fixture.advance_ms(1);
        Some(fixture.node.state_view().tombstone_and_gc_queue_counts().0).filter(|count| *count > 0)
    });
    assert_eq!(first, Some(2_000));
}

#[test]
fn stale_expiry_schedule_row_is_deleted_without_expiring_value() {
    let mut fixture = Fixture::new(1);
    fixture.put("session", |_| ());
    let key = fixture.record_key("session");
    fixture.write_to_disk(
        ScheduledTaskKind::ALL
            .map(|kind| {
                expiry_gc_schedule::put_row(ScheduledTask { kind, unix_second: 0 }.row_key(&key), 1)
            })
            .into(),
    );
    fixture.restart();
    fixture.advance_ms(3_000);
    assert!(fixture.table_contents(Table::DueWork).is_empty() && !is_removed(&fixture));
}

#[test]
fn expiry_schedule_is_rebuilt_after_disk_block_loss() {
    let mut fixture = with_expiring_key();
    delete_due_rows(&mut fixture);
    fixture.node.handle_lost_token_ranges(vec![LostTokenRange { bucket: None, first: 0, last: 0 }]);
    fixture.advance_ms(14_000);
    assert!(is_removed(&fixture));
}

#[test]
fn scrub_reschedules_expired_value_missing_from_expiry_schedule() {
    let mut fixture = with_expiring_key();
    delete_due_rows(&mut fixture);
    fixture.advance_ms(40_000);
    assert!(!is_removed(&fixture));
    fixture.node.start_or_poll_scrub(true);
    fixture.advance_ms(3_000);
    assert!(is_removed(&fixture));
}

#[test]
fn tombstone_count_tracks_deletes_and_survives_restart() {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(2_000);
    for key in 0..600 {
        fixture.delete(&key.to_string(), None);
    }
    assert_eq!(fixture.node.state_view().tombstone_and_gc_queue_counts().0, 600);
    fixture.restart();
    fixture.advance_ms(3_000);
    assert_eq!(fixture.node.state_view().tombstone_and_gc_queue_counts().0, 600);
}

#[test]
#[ignore = "second tier"]
fn mass_expiry_is_purged_in_batches_with_bounded_queue() {
    let keys = gc::CANDIDATES_MAX + 2_000;
    let mut fixture = Fixture::new(1);
    fixture.node.shared.cluster.limits.tombstone_age = Duration::from_secs(20);
    fixture.advance_ms(3_000);
    for key in 0..keys {
        fixture.put(&key.to_string(), |write| write.ttl_ms = Some(1_000));
    }
    assert_eq!(fixture.table_contents(Table::DueWork).len(), keys);
    fixture.store_log = Some(Vec::new());
    for _ in 0..3_400 {
        fixture.advance_ms(100);
        assert!(fixture.node.state_view().tombstone_and_gc_queue_counts().1 <= gc::CANDIDATES_MAX);
    }
    assert!(
        fixture.table_contents(Table::Objects).is_empty()
            && fixture.table_contents(Table::DueWork).is_empty()
    );
    let commands = fixture.store_log.iter().flatten();
    let writes = commands.filter(|command| matches!(command, Command::Write { .. })).count();
    assert!(writes < keys / 10, "{writes} writes");
}
