//! Bulk loads: swaps and rollbacks, including during network partitions and ring changes.

use bytes::Bytes;
use quorate_model::storage::Table;
use quorate_ring::Phase;
use quorate_sim::test_cluster::{
    TestCluster,
    admin::{NodeChange, commit},
};
use quorate_wire::{
    BucketChange, BucketInfo, BucketOptions, BucketRequest, Condition, ErrorCode, GetReply,
    GetRequest, KeysReply, KeysRequest, Request, Response, WriteGuard, WriteRequest,
    bulk_load::{BulkLoad, BulkLoadChange},
};

use crate::buckets::with_long_timeouts;

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const TIMEOUT_MS: u32 = 5_000;

fn call(cluster: &mut TestCluster, node: usize, request: Request) -> Result<Response, ErrorCode> {
    let response = cluster.request(node, request, TIMEOUT_MS).unwrap();
    if let Response::Error(error) = &response {
        return Err(error.code);
    }
    Ok(response)
}

fn change_bucket(cluster: &mut TestCluster, change: BucketChange) -> Result<BucketInfo, ErrorCode> {
    let serial = cluster.start_bucket(0, change.for_bucket("b"));
    cluster.await_bucket(serial).map_err(|error| error.unwrap().code)
}

fn apply_change(
    cluster: &mut TestCluster,
    change: BulkLoadChange,
) -> Result<BucketInfo, ErrorCode> {
    change_bucket(cluster, BucketChange::Load(change))
}

fn write(
    cluster: &TestCluster,
    bucket: &str,
    key: &'static str,
    value: &'static str,
) -> WriteRequest {
    WriteRequest {
        bucket: bucket.to_owned(),
        key: key.into(),
        value: Some(value.into()),
        op_id: Bytes::copy_from_slice(&u128::from(cluster.world.now).to_be_bytes()),
        timeout_ms: TIMEOUT_MS,
        ..WriteRequest::default()
    }
}

fn fill(cluster: &mut TestCluster, bucket: &str, value: &'static str) -> Result<(), ErrorCode> {
    for key in KEYS {
        call(cluster, 0, Request::Put(write(cluster, bucket, key, value)))?;
    }
    Ok(())
}

fn fill_bulk_load(
    cluster: &mut TestCluster,
    bulk_load: &BulkLoad,
    value: &'static str,
) -> Result<(), ErrorCode> {
    for key in KEYS {
        let put = WriteRequest {
            guard: Some(WriteGuard::BulkLoadTicket(bulk_load.ticket)),
            ..write(cluster, &bulk_load.contents, key, value)
        };
        call(cluster, 0, Request::Put(put))?;
    }
    Ok(())
}

fn get(
    cluster: &mut TestCluster,
    node: usize,
    bucket: &str,
    key: &'static str,
) -> Result<GetReply, ErrorCode> {
    let get = GetRequest {
        bucket: bucket.to_owned(),
        key: key.into(),
        timeout_ms: TIMEOUT_MS,
        ..GetRequest::default()
    };
    let Response::Got(got) = call(cluster, node, Request::Get(get))? else {
        panic!("not the response to a get");
    };
    Ok(got)
}

#[track_caller]
fn assert_all_values(cluster: &mut TestCluster, value: &'static str) {
    for (node, key) in (0..5).cycle().zip(KEYS) {
        let siblings = get(cluster, node, "b", key).unwrap().siblings;
        let values: Vec<_> = siblings.into_iter().filter_map(|it| it.value).collect();
        assert_eq!(values, [value]);
    }
}

fn list(cluster: &mut TestCluster, cursor: Bytes, limit: u32) -> KeysReply {
    let keys = KeysRequest {
        bucket: "b".to_owned(),
        cursor,
        limit,
        timeout_ms: TIMEOUT_MS,
        ..KeysRequest::default()
    };
    let Response::Keys(page) = call(cluster, 1, Request::Keys(keys)).unwrap() else {
        panic!("not the response to a listing");
    };
    page
}

fn with_old_generation(seed: u64, spare: usize, n: u8) -> TestCluster {
    let mut cluster = with_long_timeouts(seed, spare);
    let options = BucketOptions { n: Some(n), ..BucketOptions::default() };
    change_bucket(&mut cluster, BucketChange::Create(options)).unwrap();
    fill(&mut cluster, "b", "old").unwrap();
    cluster
}

fn begin_bulk_load(cluster: &mut TestCluster, source: &str) -> BulkLoad {
    let begin = BulkLoadChange::Begin { source: source.to_owned(), lease_ms: 20_000 };
    apply_change(cluster, begin).unwrap().open_load().unwrap().clone()
}

fn swap_in(cluster: &mut TestCluster, value: &'static str) -> BucketInfo {
    let bulk_load = begin_bulk_load(cluster, value);
    fill_bulk_load(cluster, &bulk_load, value).unwrap();
    apply_change(cluster, BulkLoadChange::Swap(bulk_load.ticket)).unwrap()
}

fn cut_last_node(cluster: &mut TestCluster, cut: bool) {
    for other in 0..4 {
        cluster.world.network.set_cut(4, other, cut);
        cluster.world.network.set_cut(other, 4, cut);
    }
    cluster.wait(20_000);
}

#[test]
fn bulk_load_is_hidden_until_swapped_in_and_can_be_rolled_back_once() {
    let cluster = &mut with_old_generation(6_100, 0, 3);
    let context = get(cluster, 0, "b", "a").unwrap().context;
    let bulk_load = begin_bulk_load(cluster, "new");
    assert!(bulk_load.confirmed);
    fill_bulk_load(cluster, &bulk_load, "new").unwrap();
    assert_eq!(fill(cluster, "b", "meanwhile"), Err(ErrorCode::Unavailable));
    assert_all_values(cluster, "old");
    for _ in 0..2 {
        apply_change(cluster, BulkLoadChange::Swap(bulk_load.ticket)).unwrap();
        assert_all_values(cluster, "new");
    }
    assert_eq!(fill_bulk_load(cluster, &bulk_load, "late"), Err(ErrorCode::UnknownBucket));
    let update =
        WriteRequest { context, condition: Condition::IfMatch, ..write(cluster, "b", "a", "x") };
    assert_eq!(call(cluster, 0, Request::Put(update)), Err(ErrorCode::Conflict));

    apply_change(cluster, BulkLoadChange::Rollback(None)).unwrap();
    assert_eq!(apply_change(cluster, BulkLoadChange::Rollback(None)), Err(ErrorCode::Conflict));
    assert_all_values(cluster, "old");
    assert_eq!(swap_in(cluster, "third").kept().len(), 1);
}

#[test]
fn open_listing_continues_in_old_contents_after_bulk_load_replaces_them() {
    let cluster = &mut with_old_generation(6_101, 0, 3);
    let first = list(cluster, Bytes::new(), 2);
    let empty = begin_bulk_load(cluster, "empty");
    apply_change(cluster, BulkLoadChange::Swap(empty.ticket)).unwrap();
    assert_eq!(list(cluster, first.cursor.unwrap(), 10).items.len(), 4);
    assert_eq!(list(cluster, Bytes::new(), 10).items.len(), 0);
}

#[test]
fn cut_off_write_to_replaced_bucket_contents_survives_two_more_bulk_loads() {
    let mut cluster = with_old_generation(6_102, 0, 5);
    cut_last_node(&mut cluster, true);
    let old = swap_in(&mut cluster, "first").kept()[0].contents.clone();
    let late = WriteRequest { w: Some(1), ..write(&cluster, "b", "late", "late") };
    call(&mut cluster, 4, Request::Put(late)).unwrap();
    cut_last_node(&mut cluster, false);
    swap_in(&mut cluster, "second");
    assert_eq!(swap_in(&mut cluster, "third").kept().len(), 2);
    cluster.world.heal_and_check().unwrap();
    assert_eq!(get(&mut cluster, 0, &old, "late").unwrap().siblings.len(), 1);
    apply_change(&mut cluster, BulkLoadChange::Free(old.clone())).unwrap();
    assert_eq!(get(&mut cluster, 0, &old, "late"), Err(ErrorCode::UnknownBucket));
}

#[test]
fn bulk_load_writes_must_reach_every_read_quorum() {
    let cluster = &mut with_old_generation(6_103, 0, 5);
    let options = BucketOptions { r: Some(1), ..BucketOptions::default() };
    change_bucket(cluster, BucketChange::Set(options)).unwrap();
    cut_last_node(cluster, true);
    let bulk_load = begin_bulk_load(cluster, "new");
    assert!(fill_bulk_load(cluster, &bulk_load, "new").is_err());
}

fn put_guarded(
    cluster: &mut TestCluster,
    bucket: &str,
    guard: WriteGuard,
) -> Result<(), ErrorCode> {
    let put = WriteRequest { guard: Some(guard), ..write(cluster, bucket, "a", "guarded") };
    call(cluster, 2, Request::Put(put)).map(drop)
}

#[test]
fn write_to_superseded_bulk_load_or_replaced_bucket_is_rejected() {
    let cluster = &mut with_old_generation(6_120, 0, 3);
    let show = cluster.start_bucket(0, BucketRequest::Show { name: "b".into() });
    let old = WriteGuard::BucketId(cluster.await_bucket(show).unwrap().id.unwrap());
    put_guarded(cluster, "b", old).unwrap();
    let [first, second] = ["one"; 2].map(|source| begin_bulk_load(cluster, source));
    let [lost, owned] =
        [&first, &second].map(|bulk_load| WriteGuard::BulkLoadTicket(bulk_load.ticket));
    assert_eq!(put_guarded(cluster, &first.contents, lost), Err(ErrorCode::UnknownBucket));
    assert_eq!(fill(cluster, &second.contents, "no ticket"), Err(ErrorCode::InvalidArgument));
    put_guarded(cluster, &second.contents, owned).unwrap();
    apply_change(cluster, BulkLoadChange::Swap(second.ticket)).unwrap();
    for guard in [old, owned] {
        assert_eq!(put_guarded(cluster, "b", guard), Err(ErrorCode::UnknownBucket));
    }
    assert_eq!(get(cluster, 0, "b", "a").unwrap().siblings.len(), 1);
}

#[test]
fn concurrently_started_bulk_loads_get_distinct_ids() {
    let cluster = &mut with_old_generation(6_121, 0, 3);
    let begin =
        BucketChange::Load(BulkLoadChange::Begin { source: "one".into(), lease_ms: 20_000 });
    let serials = [0, 0].map(|node| cluster.start_bucket(node, begin.clone().for_bucket("b")));
    let [a, b] =
        serials.map(|serial| cluster.await_bucket(serial).unwrap().open_load().unwrap().ticket);
    assert_ne!(a, b);
    let swapped = apply_change(cluster, BulkLoadChange::Swap(a.max(b))).unwrap();
    assert!(!swapped.kept()[0].may_have_late_writes);
}

#[test]
fn bulk_load_resumes_only_from_same_source_and_only_latest_can_be_swapped_in() {
    let cluster = &mut with_old_generation(6_104, 0, 3);
    let [first, again, other] =
        ["one", "one", "two"].map(|source| begin_bulk_load(cluster, source));
    assert_eq!(first.contents, again.contents);
    assert_ne!(first.contents, other.contents);
    assert_eq!(fill_bulk_load(cluster, &first, "one"), Err(ErrorCode::UnknownBucket));
    assert_eq!(apply_change(cluster, BulkLoadChange::Swap(again.ticket)), Err(ErrorCode::Conflict));
    assert_all_values(cluster, "old");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn abandoned_bulk_load_expires_and_unblocks_writes() {
    let mut cluster = with_old_generation(6_105, 0, 3);
    let bulk_load = begin_bulk_load(&mut cluster, "new");
    fill_bulk_load(&mut cluster, &bulk_load, "new").unwrap();
    for _ in 0..2 {
        cluster.wait(15_000);
        apply_change(&mut cluster, BulkLoadChange::Renew(bulk_load.ticket)).unwrap();
    }
    cluster.wait(25_000);
    assert_all_values(&mut cluster, "old");
    fill(&mut cluster, "b", "again").unwrap();
    cluster.finish();
}

#[test]
fn ring_change_moves_unfinished_bulk_load_and_contents_kept_for_rollback() {
    let mut cluster = with_old_generation(6_106, 2, 1);
    let old = swap_in(&mut cluster, "first").kept()[0].contents.clone();
    let bulk_load = begin_bulk_load(&mut cluster, "second");
    fill_bulk_load(&mut cluster, &bulk_load, "second").unwrap();
    let digest =
        cluster.stage(0, &[(NodeChange::Join, 5), (NodeChange::Join, 6), (NodeChange::Leave, 4)]);
    cluster.ring_request(0, commit(&digest)).unwrap();
    cluster.wait_until_settled();
    for key in KEYS {
        assert_eq!(get(&mut cluster, 0, &old, key).unwrap().siblings.len(), 1);
    }
    apply_change(&mut cluster, BulkLoadChange::Swap(bulk_load.ticket)).unwrap();
    assert_all_values(&mut cluster, "second");
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn bulk_load_can_end_during_stalled_ring_change() {
    for end in ["abandon", "cancel", "swap"] {
        let mut cluster = with_old_generation(6_107, 1, 3);
        let bulk_load = begin_bulk_load(&mut cluster, "new");
        fill_bulk_load(&mut cluster, &bulk_load, "new").unwrap();
        let digest = cluster.stage(0, &[(NodeChange::Join, 5)]);
        cluster.ring_request(0, commit(&digest)).unwrap();
        cluster.world.crash(5, None);
        cluster.wait(10_000);
        let bulk_load = begin_bulk_load(&mut cluster, "new");
        let note = cluster.config().note.clone();
        for _ in 0..2 {
            cluster.wait(15_000);
            apply_change(&mut cluster, BulkLoadChange::Renew(bulk_load.ticket)).unwrap();
        }
        match end {
            "cancel" => {
                drop(apply_change(&mut cluster, BulkLoadChange::Cancel(bulk_load.ticket)).unwrap());
            }
            "swap" => {
                drop(apply_change(&mut cluster, BulkLoadChange::Swap(bulk_load.ticket)).unwrap());
            }
            _ => cluster.wait(25_000),
        }
        let put = Request::Put(write(&cluster, "b", "other", "v"));
        call(&mut cluster, 0, put).unwrap();
        let config = cluster.config();
        assert_eq!((config.phase, &config.note), (Phase::Moving, &note));
        cluster.world.start(5);
        cluster.wait_until_settled();
        assert_all_values(&mut cluster, if end == "swap" { "new" } else { "old" });
        cluster.finish();
    }
}

#[test]
fn abandoned_bulk_load_frees_space_after_cluster_crash() {
    let records = |cluster: &TestCluster| -> usize {
        let disks = cluster.world.processes.iter().map(|process| &process.disk);
        disks.map(|disk| disk.keys(Table::Objects).len()).sum()
    };
    let mut cluster = with_old_generation(6_108, 0, 3);
    let bulk_load = begin_bulk_load(&mut cluster, "new");
    fill_bulk_load(&mut cluster, &bulk_load, "new").unwrap();
    cluster.wait(1_000);
    for node in 0..5 {
        cluster.world.crash(node, None);
    }
    for node in 0..5 {
        cluster.world.start(node);
    }
    cluster.wait(10_000);
    assert_eq!(records(&cluster), 2 * 3 * KEYS.len());
    cluster.wait(25_000);
    assert_eq!(records(&cluster), 3 * KEYS.len());
    assert_all_values(&mut cluster, "old");
}
