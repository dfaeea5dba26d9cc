//! Tests that maintenance of a small bucket does not read the records of a large one.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_model::storage::{
    BucketId, Table,
    lost_range::LostTokenRange,
    scan::{StoreRange, bucket_of_store_key},
};
use quorate_runtime::{
    cluster::buckets::Catalogue,
    effect::observability_event::Event,
    fixtures::{member_id, ring_for},
    message::range_read::{RangeReadPurpose, ReadRange},
};
use quorate_wire::{BucketOptions, IndexInfo};

use crate::node::fixture::Fixture;

const LARGE_BUCKET_KEYS: usize = 1_000;
const SMALL_BUCKET_KEYS: usize = 600;

fn change_buckets(fixture: &mut Fixture, change: impl FnOnce(&mut Catalogue)) {
    let mut catalogue = Catalogue::clone(&fixture.node.shared.cluster.catalogue);
    change(&mut catalogue);
    let config = fixture.config().with_buckets(catalogue.to_bytes().into(), "change".to_owned());
    fixture.adopt_config(&config);
}

fn put_small(fixture: &mut Fixture, key: &str) -> u64 {
    fixture.put(key, |write| {
        write.bucket = "small".to_owned();
        write.w = Some(1);
    })
}

fn with_two_buckets() -> (Fixture, BucketId) {
    let mut fixture = Fixture::new(3);
    change_buckets(&mut fixture, |catalogue| {
        catalogue.create(member_id(2), "small", &BucketOptions::default(), &ring_for(3)).unwrap();
    });
    for number in 0..LARGE_BUCKET_KEYS {
        fixture.put(&number.to_string(), |write| write.w = Some(1));
    }
    for number in 0..SMALL_BUCKET_KEYS {
        put_small(&mut fixture, &number.to_string());
    }
    fixture.advance_ms(20_000);
    let small = fixture.node.shared.cluster.catalogue.find("small").unwrap().id;
    assert_eq!(count_records(&fixture, small), SMALL_BUCKET_KEYS);
    fixture.scanned.clear();
    (fixture, small)
}

#[test]
fn drop_is_reported_even_if_same_configuration_recreates_bucket() {
    let mut fixture = Fixture::new(3);
    let create = |catalogue: &mut Catalogue| {
        catalogue.create(member_id(2), "small", &BucketOptions::default(), &ring_for(3)).unwrap();
    };
    change_buckets(&mut fixture, create);
    change_buckets(&mut fixture, |catalogue| {
        drop(catalogue.drop_bucket("small").unwrap());
        create(catalogue);
    });
    fixture.events.retain(|event| matches!(event, Event::BucketDropped { .. }));
    assert!(matches!(&fixture.events[..], [Event::BucketDropped { bucket }] if bucket == "small"));
}

fn drop_small(fixture: &mut Fixture) {
    change_buckets(fixture, |catalogue| {
        drop(catalogue.drop_bucket("small").unwrap());
    });
}

fn count_records(fixture: &Fixture, bucket: BucketId) -> usize {
    let all = fixture.table_contents(Table::Objects);
    all.iter().filter(|(key, _)| bucket_of_store_key(key) == bucket).count()
}

fn assert_trees_match_records(fixture: &Fixture) {
    let objects = fixture.table_contents(Table::Objects);
    let view = fixture.node.state_view();
    assert!(view.is_merkle_tree_ready());
    assert_eq!(view.audit_merkle_tree(&objects), None);
    assert_eq!(view.audit_stored_merkle_tree(&objects, fixture.table_contents(Table::Trees)), None);
    assert!(!fixture.events.iter().any(|event| matches!(event, Event::TreeCorrected { .. })));
}

fn is_comparable(fixture: &Fixture) -> bool {
    let placements = fixture.node.shared.cluster.catalogue.distinct_placements();
    fixture.node.components.anti_entropy.forest.is_trie_comparable(placements[0])
}

#[test]
fn bucket_drop_scans_only_its_bucket_and_keeps_merkle_trees() {
    let (mut fixture, small) = with_two_buckets();
    drop_small(&mut fixture);
    assert_trees_match_records(&fixture);
    assert!(!is_comparable(&fixture));
    fixture.advance_ms(10_000);
    assert_eq!(fixture.scanned, [(small, SMALL_BUCKET_KEYS)].into());
    assert_eq!(fixture.table_contents(Table::Objects).len(), LARGE_BUCKET_KEYS);
    assert_trees_match_records(&fixture);
    assert!(is_comparable(&fixture));
}

#[test]
fn bucket_drop_resumes_after_restart() {
    let (mut fixture, small) = with_two_buckets();
    drop_small(&mut fixture);
    fixture.hold_disk_completions();
    fixture.advance_ms(300);
    while count_records(&fixture, small) == SMALL_BUCKET_KEYS {
        fixture.release_one_completion();
    }
    let left = count_records(&fixture, small);
    assert_ne!(left, 0);
    fixture.restart();
    fixture.scanned.clear();
    fixture.advance_ms(10_000);
    assert_eq!(fixture.scanned.remove(&small), Some(left));
    assert!(fixture.scanned.values().sum::<usize>() <= 256, "one page of the scrub");
    assert_eq!(count_records(&fixture, small), 0);
    assert_trees_match_records(&fixture);
}

#[test]
fn merkle_trees_match_records_after_new_bucket_is_dropped_just_before_restart() {
    let mut fixture = Fixture::new(3);
    change_buckets(&mut fixture, |catalogue| {
        catalogue.create(member_id(2), "small", &BucketOptions::default(), &ring_for(3)).unwrap();
    });
    let cluster = &fixture.node.shared.cluster;
    let small = cluster.catalogue.find("small").unwrap();
    let depth = cluster.merkle_tree_depth();
    let by_leaf: BTreeMap<u32, String> = (0..SMALL_BUCKET_KEYS)
        .map(|number| {
            let key = cluster.record_key(&small, &number.to_string().into(), &[]);
            (depth.leaf_of_token(key.token), number.to_string())
        })
        .collect();
    let neighbour =
        fixture.find_key(|key, _| by_leaf.contains_key(&depth.leaf_of_token(key.token)));
    let leaf = depth.leaf_of_token(fixture.record_key(&neighbour).token);
    fixture.put(&neighbour, |write| write.w = Some(1));
    fixture.advance_ms(3_000);
    // No time passes before the restart, so the stored hashes' seal does not list the small bucket.
    put_small(&mut fixture, &by_leaf[&leaf]);
    fixture.put(&neighbour, |write| write.w = Some(1));
    drop_small(&mut fixture);
    fixture.restart();
    fixture.advance_ms(10_000);
    assert_trees_match_records(&fixture);
}

#[test]
fn bucket_drop_retries_deletes_after_full_disk() {
    let (mut fixture, small) = with_two_buckets();
    drop_small(&mut fixture);
    fixture.is_disk_full = true;
    fixture.advance_ms(1_500);
    fixture.is_disk_full = false;
    fixture.advance_ms(10_000);
    assert_eq!(count_records(&fixture, small), 0);
    assert_trees_match_records(&fixture);
}

#[test]
fn listing_and_index_build_scan_only_their_bucket() {
    let (mut fixture, bucket) = with_two_buckets();
    let kind = RangeReadPurpose::Keys { bucket, prefix: Bytes::new() };
    fixture.receive_range_read(2, &ReadRange::new(kind, StoreRange::default(), 1_000));
    assert_eq!(fixture.scanned, [(bucket, SMALL_BUCKET_KEYS)].into());
    change_buckets(&mut fixture, |catalogue| {
        let index =
            IndexInfo { name: "t".to_owned(), pointer: "/t".to_owned(), ..IndexInfo::default() };
        catalogue.create_index(member_id(2), "small", &index).unwrap();
    });
    fixture.advance_ms(10_000);
    assert_eq!(fixture.scanned, [(bucket, 2 * SMALL_BUCKET_KEYS)].into());
}

#[test]
fn refetch_of_lost_range_scans_only_affected_bucket() {
    let (mut fixture, small) = with_two_buckets();
    let bucket = Some(small);
    fixture.node.handle_lost_token_ranges(vec![LostTokenRange {
        bucket,
        ..LostTokenRange::new(0, u64::MAX)
    }]);
    fixture.advance_ms(2_000);
    let request = fixture.take_range_reads().remove(0).request;
    fixture.scanned.clear();
    fixture.receive_range_read(2, &request);
    assert!(fixture.scanned.keys().eq([&small]));
}
