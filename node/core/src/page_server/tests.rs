//! Tests the range server with each kind of range read.

use bytes::Bytes;
use quorate_model::{
    storage::{
        Table,
        lost_range::LostTokenRange,
        scan::{ScanOrder, StoreRange},
    },
    versions::fixtures::{dot_allocator, put},
};
use quorate_runtime::{
    fixtures::encoded_record,
    message::{
        Message,
        change_feed::{LogRequest, WatchScope},
        range_read::{EpochFence, PageExtra, PageRejection, RangeReadPurpose, ReadRange},
        ring_change::RingMessage,
    },
};

use crate::{node::fixture::Fixture, page_server::scan_rules::RangeReadConcurrencyPool};

fn full_range_read(kind: RangeReadPurpose) -> ReadRange {
    ReadRange::new(kind, StoreRange::default(), 1_000)
}

fn listing(fixture: &Fixture) -> ReadRange {
    full_range_read(RangeReadPurpose::Keys {
        bucket: fixture.record_key("any").bucket,
        prefix: Bytes::new(),
    })
}

fn transfer() -> ReadRange {
    full_range_read(RangeReadPurpose::Transfer {
        existing_hashes: [].into(),
        skipped_placements: Vec::new(),
        only_bucket: None,
        bytes_max: usize::MAX,
    })
}

/// Returns a node, and a read of each kind whose caller assumes that a missing record was never written.
fn quorum_reads() -> (Fixture, [ReadRange; 3]) {
    let fixture = crate::feeds::tests::with_feed();
    let bucket = fixture.node.shared.cluster.catalogue.find("siblings").unwrap().id;
    let interest = WatchScope { bucket, first: 0, last: u64::MAX, item: None };
    let reads = [
        listing(&fixture),
        full_range_read(RangeReadPurpose::Items {
            collection: fixture.record_key("any"),
            values: true,
        }),
        full_range_read(RangeReadPurpose::Changes(LogRequest {
            interest,
            after: None,
            starts_watch: false,
        })),
    ];
    (fixture, reads)
}

/// Lets the epoch change while the store scans. True if the node then rejects the read as stale.
fn is_fenced(fixture: &mut Fixture, request: &ReadRange) -> bool {
    fixture.hold_disk_completions();
    let config = fixture.config().with_data_dir_ids(&[], "next".to_owned());
    fixture.adopt_config(&config);
    fixture.receive_range_read(2, request);
    fixture.release_disk_completions();
    assert_eq!(fixture.config().epoch, config.epoch);
    let rejections = fixture.take_sent_messages(|message| {
        matches!(message, Message::Ring { message: RingMessage::StaleEpoch(_), .. }).then_some(())
    });
    assert_eq!(rejections.len() + fixture.take_sent_pages().len(), 1);
    !rejections.is_empty()
}

#[test]
fn listing_scan_across_epoch_change_is_rejected() {
    let mut fixture = Fixture::new(3);
    crate::admin::tests::list(&mut fixture, 10);
    let read = fixture.take_range_reads().remove(0);
    assert!(is_fenced(&mut fixture, &read.request));
}

#[test]
fn config_change_rejects_range_read_only_if_it_asks_for_epoch_check() {
    let (mut fixture, reads) = quorum_reads();
    for mut read in
        reads.into_iter().chain([transfer(), full_range_read(RangeReadPurpose::Inspection)])
    {
        assert!(is_fenced(&mut fixture, &read), "{read:?}");
        read.fence = EpochFence::Off;
        assert!(!is_fenced(&mut fixture, &read), "{read:?}");
    }
}

#[test]
fn range_read_reports_records_lost_during_its_scan() {
    let (mut fixture, reads) = quorum_reads();
    let mut read_with_loss = |read: &ReadRange| {
        let gap = LostTokenRange::new(7, 9);
        fixture.node.shared.replica.copies_mut().close_gap(gap);
        fixture.hold_disk_completions();
        fixture.receive_range_read(2, read);
        fixture.node.shared.replica.copies_mut().open_gap(gap);
        fixture.release_disk_completions();
        fixture.take_sent_pages().remove(0)
    };
    for read in &reads {
        assert_eq!(read_with_loss(read), Err(PageRejection::Gap));
    }
    let before_gap =
        ReadRange { keys: StoreRange::up_to_token_inclusive(Bytes::new(), 6), ..reads[0].clone() };
    assert!(read_with_loss(&before_gap).is_ok());
    let extra = read_with_loss(&full_range_read(RangeReadPurpose::Inspection)).unwrap().extra;
    assert!(matches!(extra, Some(PageExtra::Inspection { unreadable_range: Some(_), .. })));
}

#[test]
fn listing_scan_stops_at_byte_limit() {
    let mut fixture = Fixture::new(3);
    fixture.node.shared.cluster.limits.listing_bytes_max = 1 << 20;
    let value = "x".repeat(1 << 20);
    for key in ["a", "b", "c", "d", "e", "f"] {
        fixture.store_raw_record(key, fixture.record_written_by_peer(key, &value));
    }
    let mut read = listing(&fixture);
    let first = fixture.serve_range_read_locally(&read).unwrap();
    assert!(first.rows.len() < 6);
    read.keys.advance_past(&first.last_key.unwrap(), ScanOrder::Ascending);
    let second = fixture.serve_range_read_locally(&read).unwrap();
    assert_eq!(first.rows.len() + second.rows.len(), 6);
    assert_eq!(second.last_key, None);
}

#[test]
fn item_page_includes_tombstone_rows() {
    let (mut fixture, [_, items, _]) = quorum_reads();
    let deleted = put(None, &mut dot_allocator(9), 1, &[], None);
    fixture.store_raw_record("any", encoded_record(&fixture.record_key("any"), deleted));
    assert!(
        matches!(&fixture.serve_range_read_locally(&items).unwrap().rows[..], [row] if row.is_deleted)
    );
}

#[test]
fn duplicate_range_read_starts_no_second_scan() {
    let mut fixture = Fixture::new(3);
    let read = listing(&fixture);
    fixture.hold_disk_completions();
    for from in [2, 2, 3] {
        fixture.receive_range_read(from, &read);
    }
    fixture.release_disk_completions();
    assert_eq!(fixture.take_sent_pages().len(), 2);
    assert!(fixture.serve_range_read_locally(&read).is_ok(), "the response may have been lost");
}

#[test]
fn listing_concurrency_limit_does_not_block_transfers() {
    let mut fixture = Fixture::new(3);
    fixture.node.shared.cluster.limits.scans_max = 1;
    let read = listing(&fixture);
    fixture.hold_disk_completions();
    fixture.receive_range_read(3, &read);
    assert_eq!(fixture.serve_range_read_locally(&read), Err(PageRejection::Busy));
    fixture.receive_range_read(2, &transfer());
    fixture.release_disk_completions();
    assert!(matches!(fixture.take_sent_pages()[..], [Ok(_), Ok(_)]));
    assert_eq!(
        fixture.node.components.range_server.reads_in_progress(RangeReadConcurrencyPool::Listings),
        0
    );
}

#[test]
fn listing_of_set_aside_records_excludes_other_metadata() {
    let mut fixture = Fixture::new(3);
    assert!(!fixture.table_contents(Table::Meta).is_empty());
    assert_eq!(
        fixture
            .serve_range_read_locally(&full_range_read(RangeReadPurpose::Quarantine))
            .unwrap()
            .rows,
        []
    );
}

/// The row must not be trusted, because a get would still return the older state.
#[test]
fn row_has_no_digest_while_write_is_in_flight() {
    let mut fixture = Fixture::new(3);
    let items = full_range_read(RangeReadPurpose::Items {
        collection: fixture.record_key("cart"),
        values: true,
    });
    fixture.hold_disk_completions();
    fixture.put("cart", |_| ());
    assert_eq!(fixture.drop_held_completions(), 1);
    assert!(
        matches!(&fixture.serve_range_read_locally(&items).unwrap().rows[..], [row] if row.digest.is_none())
    );
}
