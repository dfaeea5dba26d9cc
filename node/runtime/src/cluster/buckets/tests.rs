//! Tests of bucket settings and of the catalogue's encoding.

use quorate_ring::RingEpoch;
use quorate_wire::{BucketOptions, Mode};

use super::*;
use crate::fixtures::ring_for;

const A: MemberId = MemberId::new(1);
const B: MemberId = MemberId::new(2);

#[test]
fn default_bucket_always_exists() {
    let mut catalogue = Catalogue::with_default_bucket(5);
    assert!(catalogue.find(DEFAULT_BUCKET).is_ok());
    assert!(catalogue.drop_bucket(DEFAULT_BUCKET).is_err());
}

#[test]
fn bucket_mode_is_fixed_at_creation() {
    let mut catalogue = Catalogue::with_default_bucket(5);
    assert!(!catalogue.needs_hybrid_clock());
    let mode = |mode| BucketOptions { mode: Some(mode), ..BucketOptions::default() };
    catalogue.create(A, "b", &mode(Mode::Lww), &ring_for(5)).unwrap();
    assert!(
        catalogue.find("b").unwrap().mode_rules().uses_timestamps && catalogue.needs_hybrid_clock()
    );
    assert!(catalogue.update_settings("b", &mode(Mode::Siblings), 5).is_err());
    assert!(!catalogue.find(DEFAULT_BUCKET).unwrap().mode_rules().uses_timestamps);
}

#[test]
fn recreated_bucket_gets_new_id() {
    let mut catalogue = Catalogue::with_default_bucket(5);
    let options = BucketOptions::default();
    catalogue.create(A, "b", &options, &ring_for(5)).unwrap();
    let first = catalogue.find("b").unwrap().id;
    catalogue.drop_bucket("b").unwrap();
    assert!(catalogue.find("b").is_err());
    catalogue.create(A, "b", &options, &ring_for(5)).unwrap();
    let second = catalogue.find("b").unwrap().id;
    assert_ne!(second, first);
    assert!(catalogue.is_dropped(first) && !catalogue.is_dropped(second));
    assert_eq!(catalogue.placement(first), None);
    let read = Catalogue::from_bytes(&catalogue.to_bytes()).unwrap();
    assert!(read.is_dropped(first) && !read.is_dropped(second));
}

#[test]
fn dropped_buckets_do_not_grow_catalogue() {
    let mut catalogue = Catalogue::with_default_bucket(5);
    let options = BucketOptions::default();
    let mut away = None;
    let mut ids = Vec::new();
    for day in 0..3 * BUCKETS_MAX {
        let author = [A, B][day % 2];
        let name = format!("day-{day}");
        catalogue.create(author, &name, &options, &ring_for(5)).unwrap();
        ids.push(catalogue.find(&name).unwrap().id);
        if day == 9 {
            away = Some(catalogue.clone());
        }
        catalogue.drop_bucket(&name).unwrap();
    }
    assert!(catalogue.to_bytes().len() < 300);
    assert!(ids.iter().all(|id| catalogue.is_dropped(*id)));
    let away = away.unwrap();
    assert!(!away.is_dropped(ids[9]) && !away.is_dropped(ids[10]));
}

#[test]
fn maximum_bucket_count_fits_in_config() {
    let mut catalogue = Catalogue::with_default_bucket(5);
    for at in 1..BUCKETS_MAX {
        let name = format!("{at:0>64}");
        let options = BucketOptions { ttl_ms: Some(1 << 40), ..BucketOptions::default() };
        catalogue.create(A, &name, &options, &ring_for(5)).unwrap();
    }
    assert!(catalogue.to_bytes().len() <= quorate_ring::BUCKET_CATALOGUE_BYTES_MAX);
    let bytes = catalogue.to_bytes();
    assert_eq!(Catalogue::from_bytes(&bytes), Ok(catalogue));
}

#[test]
fn catalogue_round_trips_and_rejects_truncation() {
    let mut catalogue = Catalogue::with_default_bucket(5);
    catalogue.create(A, "b", &BucketOptions::default(), &ring_for(5)).unwrap();
    let bytes = catalogue.to_bytes();
    assert_eq!(Catalogue::from_bytes(&bytes), Ok(catalogue));
    assert!(Catalogue::from_bytes(&bytes[..bytes.len() - 1]).is_err());
    assert!(Catalogue::from_bytes(b"").is_err());
}

#[test]
fn out_of_range_quorums_are_rejected() {
    let mut catalogue = Catalogue::with_default_bucket(5);
    let options = BucketOptions { r: Some(4), ..BucketOptions::default() };
    assert!(catalogue.create(A, "b", &options, &ring_for(5)).is_err());
    let options = BucketOptions { n: Some(6), ..BucketOptions::default() };
    assert!(catalogue.create(A, "b", &options, &ring_for(5)).is_err());
    let options = BucketOptions { pw: Some(3), ..BucketOptions::default() };
    assert!(catalogue.create(A, "b", &options, &ring_for(5)).is_ok());
}

fn create_strong(catalogue: &mut Catalogue, name: &str, version_floor: Option<u64>) -> Option<u64> {
    let options =
        BucketOptions { mode: Some(Mode::Strong), version_floor, ..BucketOptions::default() };
    catalogue.create(A, name, &options, &ring_for(3)).unwrap().version_floor
}

#[test]
fn recreated_strong_bucket_starts_above_old_versions_despite_clock_rewind() {
    let mut catalogue = Catalogue::with_default_bucket(3);
    catalogue.set_proposal_epoch_and_time(RingEpoch::new(3), 5_000);
    assert_eq!(create_strong(&mut catalogue, "locks", Some(1 << 51)), Some(1 << 51));
    catalogue.drop_bucket("locks").unwrap();
    let mut catalogue = Catalogue::from_bytes(&catalogue.to_bytes()).unwrap();
    catalogue.set_proposal_epoch_and_time(RingEpoch::new(1_003), 0);
    assert_eq!(create_strong(&mut catalogue, "locks", None), Some((1 << 51) + (1_000 << 32)));
    assert_eq!(create_strong(&mut catalogue, "new", None), None);
}

#[test]
fn forced_ring_change_skips_bucket_ids_that_lost_nodes_may_have_used() {
    let mut survivor = Catalogue::with_default_bucket(3);
    let mut lost = survivor.clone();
    create_strong(&mut lost, "unknown", None);
    survivor.record_forced_ring_change(RingEpoch::new(3));
    create_strong(&mut survivor, "new", None);
    assert!(survivor.is_dropped(lost.find("unknown").unwrap().id));
}

#[test]
fn new_strong_bucket_starts_at_high_version_after_many_drops_or_forced_ring_change() {
    let mut catalogue = Catalogue::with_default_bucket(3);
    catalogue.set_proposal_epoch_and_time(RingEpoch::new(3), 5);
    let mut forced = catalogue.clone();
    forced.record_forced_ring_change(RingEpoch::new(3));
    assert_eq!(create_strong(&mut forced, "new", None), Some((3 << 32) + 5_000));
    for number in 0..=crate::cluster::strong_version_floors::DROPPED_BUCKET_NAMES_MAX {
        assert_eq!(create_strong(&mut catalogue, &number.to_string(), None), None);
        catalogue.drop_bucket(&number.to_string()).unwrap();
    }
    assert_eq!(create_strong(&mut catalogue, "0", None), Some((3 << 32) + 5_000));
}

#[test]
fn requested_minimum_version_is_raised_above_versions_of_purged_keys() {
    let mut catalogue = Catalogue::with_default_bucket(3);
    create_strong(&mut catalogue, "locks", None);
    catalogue.set_proposal_epoch_and_time(RingEpoch::new(9), 0);
    let options = BucketOptions { version_floor: Some(5), ..BucketOptions::default() };
    assert_eq!(
        catalogue.update_settings("locks", &options, 3).unwrap().version_floor,
        Some(9 << 32)
    );
}

#[test]
fn version_floor_stays_within_javascript_safe_integers() {
    let mut catalogue = Catalogue::with_default_bucket(3);
    create_strong(&mut catalogue, "locks", None);
    catalogue.set_proposal_epoch_and_time(RingEpoch::new(1_000_000), u64::MAX);
    assert!(catalogue.raise_strong_version_floors());
    assert!(catalogue.find("locks").unwrap().info.version_floor < Some(1 << 53));
    let options = BucketOptions { version_floor: Some(1 << 53), ..BucketOptions::default() };
    assert!(catalogue.update_settings("locks", &options, 3).is_err());
}

#[test]
fn bucket_ids_differ_between_clusters() {
    let [first, second] = [1 << 20, u64::MAX].map(|random| {
        let mut catalogue = Catalogue::with_default_bucket(3);
        catalogue.ensure_cluster_incarnation(random);
        create_strong(&mut catalogue, "locks", None);
        catalogue.find("locks").unwrap().id
    });
    assert_ne!(first, second);
}

#[test]
fn bulk_load_contents_get_own_index_ids_and_belong_to_one_bucket() {
    use quorate_wire::bulk_load::{BulkLoadChange, generation_name};

    let mut catalogue = Catalogue::with_default_bucket(5);
    let change = |catalogue: &mut Catalogue, change| {
        catalogue.apply_bulk_load_change(A, DEFAULT_BUCKET, &change, RingEpoch::new(2)).unwrap()
    };
    let begun =
        change(&mut catalogue, BulkLoadChange::Begin { source: String::new(), lease_ms: 1 });
    let bulk_load = begun.open_load().unwrap();
    let index = IndexInfo { name: "i".to_owned(), ..IndexInfo::default() };
    let mut ids = BTreeSet::new();
    for _ in 0..2 {
        catalogue.create_index(A, DEFAULT_BUCKET, &index).unwrap();
        ids.extend(catalogue.by_id.values().map(|info| info.indexes[0].id));
        assert_eq!(Catalogue::from_bytes(&catalogue.to_bytes()).unwrap(), catalogue);
        catalogue.drop_index(DEFAULT_BUCKET, "i").unwrap();
    }
    assert_eq!(ids.len(), 4);
    assert!(catalogue.drop_bucket(&bulk_load.contents).is_err());
    // Access is granted by bucket name, so one bucket's name must not resolve another's generation.
    catalogue.create(A, "mine", &BucketOptions::default(), &ring_for(5)).unwrap();
    assert!(catalogue.find(&generation_name("mine", DEFAULT_BUCKET_ID)).is_err());

    change(&mut catalogue, BulkLoadChange::Swap(bulk_load.ticket));
    assert!(!catalogue.is_dropped(BucketId(DEFAULT_BUCKET_ID)));
    change(
        &mut catalogue,
        BulkLoadChange::Free(generation_name(DEFAULT_BUCKET, DEFAULT_BUCKET_ID)),
    );
    assert!(catalogue.is_dropped(BucketId(DEFAULT_BUCKET_ID)));
}
