//! Bulk loads: swaps and rollbacks, also behind a network partition and across a ring change.

#![expect(clippy::unwrap_used, reason = "the helpers fail as their tests do")]

use bytes::Bytes;
use quorate_core::storage::Table;
use quorate_ring::Phase;
use quorate_sim::story::{
    Story,
    admin::{NodeChange, commit},
};
use quorate_wire::{
    BucketChange, BucketInfo, BucketOptions, BucketRequest, Condition, ErrorCode, GetReply,
    GetRequest, KeysReply, KeysRequest, Request, Response, WriteGuard, WriteRequest,
    bulk_load::{BulkLoad, LoadChange},
};

use crate::buckets::with_long_timeouts;

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const TIMEOUT_MS: u32 = 5_000;

fn call(story: &mut Story, node: usize, request: Request) -> Result<Response, ErrorCode> {
    let response = story.request(node, request, TIMEOUT_MS).unwrap();
    if let Response::Error(error) = &response {
        return Err(error.code);
    }
    Ok(response)
}

fn change_bucket(story: &mut Story, change: BucketChange) -> Result<BucketInfo, ErrorCode> {
    let serial = story.start_bucket(0, change.for_bucket("b"));
    story
        .await_bucket(serial)
        .map_err(|error| error.unwrap().code)
}

fn change(story: &mut Story, change: LoadChange) -> Result<BucketInfo, ErrorCode> {
    change_bucket(story, BucketChange::Load(change))
}

fn write(story: &Story, bucket: &str, key: &'static str, value: &'static str) -> WriteRequest {
    WriteRequest {
        bucket: bucket.to_owned(),
        key: key.into(),
        value: Some(value.into()),
        op_id: Bytes::copy_from_slice(&u128::from(story.world.now).to_be_bytes()),
        timeout_ms: TIMEOUT_MS,
        ..WriteRequest::default()
    }
}

fn fill(story: &mut Story, bucket: &str, value: &'static str) -> Result<(), ErrorCode> {
    for key in KEYS {
        call(story, 0, Request::Put(write(story, bucket, key, value)))?;
    }
    Ok(())
}

fn fill_load(story: &mut Story, load: &BulkLoad, value: &'static str) -> Result<(), ErrorCode> {
    for key in KEYS {
        let put = WriteRequest {
            guard: Some(WriteGuard::LoadTicket(load.ticket)),
            ..write(story, &load.contents, key, value)
        };
        call(story, 0, Request::Put(put))?;
    }
    Ok(())
}

fn get(
    story: &mut Story,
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
    let Response::Got(got) = call(story, node, Request::Get(get))? else {
        panic!("not the answer to a get");
    };
    Ok(got)
}

#[track_caller]
fn assert_all_values(story: &mut Story, value: &'static str) {
    for (node, key) in (0..5).cycle().zip(KEYS) {
        let siblings = get(story, node, "b", key).unwrap().siblings;
        let values: Vec<_> = siblings.into_iter().filter_map(|it| it.value).collect();
        assert_eq!(values, [value]);
    }
}

fn list(story: &mut Story, cursor: Bytes, limit: u32) -> KeysReply {
    let keys = KeysRequest {
        bucket: "b".to_owned(),
        cursor,
        limit,
        timeout_ms: TIMEOUT_MS,
        ..KeysRequest::default()
    };
    let Response::Keys(page) = call(story, 1, Request::Keys(keys)).unwrap() else {
        panic!("not the answer to a listing");
    };
    page
}

fn with_old_contents(seed: u64, spare: usize, n: u8) -> Story {
    let mut story = with_long_timeouts(seed, spare);
    let options = BucketOptions {
        n: Some(n),
        ..BucketOptions::default()
    };
    change_bucket(&mut story, BucketChange::Create(options)).unwrap();
    fill(&mut story, "b", "old").unwrap();
    story
}

fn begin(story: &mut Story, source: &str) -> BulkLoad {
    let begin = LoadChange::Begin {
        source: source.to_owned(),
        lease_ms: 20_000,
    };
    change(story, begin).unwrap().open_load().unwrap().clone()
}

fn swap_in(story: &mut Story, value: &'static str) -> BucketInfo {
    let load = begin(story, value);
    fill_load(story, &load, value).unwrap();
    change(story, LoadChange::Swap(load.ticket)).unwrap()
}

fn cut_last_node(story: &mut Story, cut: bool) {
    for other in 0..4 {
        story.world.network.set_cut(4, other, cut);
        story.world.network.set_cut(other, 4, cut);
    }
    story.wait(20_000);
}

#[test]
fn a_load_is_hidden_until_its_swap_and_a_rollback_goes_back_once() {
    let story = &mut with_old_contents(6_100, 0, 3);
    let context = get(story, 0, "b", "a").unwrap().context;
    let load = begin(story, "new");
    assert!(load.confirmed);
    fill_load(story, &load, "new").unwrap();
    assert_eq!(fill(story, "b", "meanwhile"), Err(ErrorCode::Unavailable));
    assert_all_values(story, "old");
    for _ in 0..2 {
        change(story, LoadChange::Swap(load.ticket)).unwrap();
        assert_all_values(story, "new");
    }
    assert_eq!(
        fill_load(story, &load, "late"),
        Err(ErrorCode::UnknownBucket)
    );
    let update = WriteRequest {
        context,
        condition: Condition::IfMatch,
        ..write(story, "b", "a", "x")
    };
    assert_eq!(
        call(story, 0, Request::Put(update)),
        Err(ErrorCode::Conflict)
    );

    change(story, LoadChange::Rollback(None)).unwrap();
    assert_eq!(
        change(story, LoadChange::Rollback(None)),
        Err(ErrorCode::Conflict)
    );
    assert_all_values(story, "old");
    assert_eq!(swap_in(story, "third").kept().len(), 1);
}

#[test]
fn a_listing_goes_on_in_the_contents_in_which_it_began() {
    let story = &mut with_old_contents(6_101, 0, 3);
    let first = list(story, Bytes::new(), 2);
    let empty = begin(story, "empty");
    change(story, LoadChange::Swap(empty.ticket)).unwrap();
    assert_eq!(list(story, first.cursor.unwrap(), 10).items.len(), 4);
    assert_eq!(list(story, Bytes::new(), 10).items.len(), 0);
}

#[test]
fn a_write_behind_a_partition_outlives_two_swaps() {
    let mut story = with_old_contents(6_102, 0, 5);
    cut_last_node(&mut story, true);
    let old = swap_in(&mut story, "first").kept()[0].contents.clone();
    let late = WriteRequest {
        w: Some(1),
        ..write(&story, "b", "late", "late")
    };
    call(&mut story, 4, Request::Put(late)).unwrap();
    cut_last_node(&mut story, false);
    swap_in(&mut story, "second");
    assert_eq!(swap_in(&mut story, "third").kept().len(), 2);
    story.world.heal_and_check().unwrap();
    assert_eq!(get(&mut story, 0, &old, "late").unwrap().siblings.len(), 1);
    change(&mut story, LoadChange::Free(old.clone())).unwrap();
    assert_eq!(
        get(&mut story, 0, &old, "late"),
        Err(ErrorCode::UnknownBucket)
    );
}

#[test]
fn a_load_reaches_every_read_quorum() {
    let story = &mut with_old_contents(6_103, 0, 5);
    let options = BucketOptions {
        r: Some(1),
        ..BucketOptions::default()
    };
    change_bucket(story, BucketChange::Set(options)).unwrap();
    cut_last_node(story, true);
    let load = begin(story, "new");
    assert!(fill_load(story, &load, "new").is_err());
}

fn put_guarded(story: &mut Story, bucket: &str, guard: WriteGuard) -> Result<(), ErrorCode> {
    let put = WriteRequest {
        guard: Some(guard),
        ..write(story, bucket, "a", "guarded")
    };
    call(story, 2, Request::Put(put)).map(drop)
}

#[test]
fn a_write_with_an_outdated_ticket_or_bucket_id_is_rejected() {
    let story = &mut with_old_contents(6_120, 0, 3);
    let show = story.start_bucket(0, BucketRequest::Show { name: "b".into() });
    let old = WriteGuard::BucketId(story.await_bucket(show).unwrap().id.unwrap());
    put_guarded(story, "b", old).unwrap();
    let [first, second] = ["one"; 2].map(|source| begin(story, source));
    let [lost, owned] = [&first, &second].map(|load| WriteGuard::LoadTicket(load.ticket));
    assert_eq!(
        put_guarded(story, &first.contents, lost),
        Err(ErrorCode::UnknownBucket)
    );
    assert_eq!(
        fill(story, &second.contents, "no ticket"),
        Err(ErrorCode::InvalidArgument)
    );
    put_guarded(story, &second.contents, owned).unwrap();
    change(story, LoadChange::Swap(second.ticket)).unwrap();
    for guard in [old, owned] {
        assert_eq!(
            put_guarded(story, "b", guard),
            Err(ErrorCode::UnknownBucket)
        );
    }
    assert_eq!(get(story, 0, "b", "a").unwrap().siblings.len(), 1);
}

#[test]
fn overlapping_loads_get_different_tickets_and_report_no_late_writes() {
    let story = &mut with_old_contents(6_121, 0, 3);
    let begin = BucketChange::Load(LoadChange::Begin {
        source: "one".into(),
        lease_ms: 20_000,
    });
    let serials = [0, 0].map(|node| story.start_bucket(node, begin.clone().for_bucket("b")));
    let [a, b] = serials.map(|serial| {
        story
            .await_bucket(serial)
            .unwrap()
            .open_load()
            .unwrap()
            .ticket
    });
    assert_ne!(a, b);
    let swapped = change(story, LoadChange::Swap(a.max(b))).unwrap();
    assert!(!swapped.kept()[0].may_have_late_writes);
}

#[test]
fn only_the_same_source_resumes_a_load_and_only_the_last_owner_swaps() {
    let story = &mut with_old_contents(6_104, 0, 3);
    let [first, again, other] = ["one", "one", "two"].map(|source| begin(story, source));
    assert_eq!(first.contents, again.contents);
    assert_ne!(first.contents, other.contents);
    assert_eq!(
        fill_load(story, &first, "one"),
        Err(ErrorCode::UnknownBucket)
    );
    assert_eq!(
        change(story, LoadChange::Swap(again.ticket)),
        Err(ErrorCode::Conflict)
    );
    assert_all_values(story, "old");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn an_abandoned_load_lets_writers_in_and_leaves_nothing() {
    let mut story = with_old_contents(6_105, 0, 3);
    let load = begin(&mut story, "new");
    fill_load(&mut story, &load, "new").unwrap();
    for _ in 0..2 {
        story.wait(15_000);
        change(&mut story, LoadChange::Renew(load.ticket)).unwrap();
    }
    story.wait(25_000);
    assert_all_values(&mut story, "old");
    fill(&mut story, "b", "again").unwrap();
    story.end();
}

#[test]
fn hidden_contents_move_with_the_ring() {
    let mut story = with_old_contents(6_106, 2, 1);
    let old = swap_in(&mut story, "first").kept()[0].contents.clone();
    let load = begin(&mut story, "second");
    fill_load(&mut story, &load, "second").unwrap();
    let digest = story.stage(0, &[(NodeChange::Join, 5), (NodeChange::Join, 6), (NodeChange::Leave, 4)]);
    story.ring_request(0, commit(&digest)).unwrap();
    story.wait_until_settled();
    for key in KEYS {
        assert_eq!(get(&mut story, 0, &old, key).unwrap().siblings.len(), 1);
    }
    change(&mut story, LoadChange::Swap(load.ticket)).unwrap();
    assert_all_values(&mut story, "second");
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_load_ends_and_lets_writers_in_while_a_ring_change_is_stuck() {
    for end in ["abandon", "cancel", "swap"] {
        let mut story = with_old_contents(6_107, 1, 3);
        let load = begin(&mut story, "new");
        fill_load(&mut story, &load, "new").unwrap();
        let digest = story.stage(0, &[(NodeChange::Join, 5)]);
        story.ring_request(0, commit(&digest)).unwrap();
        story.world.crash(5, None);
        story.wait(10_000);
        let load = begin(&mut story, "new");
        let note = story.config().note.clone();
        for _ in 0..2 {
            story.wait(15_000);
            change(&mut story, LoadChange::Renew(load.ticket)).unwrap();
        }
        match end {
            "cancel" => drop(change(&mut story, LoadChange::Cancel(load.ticket)).unwrap()),
            "swap" => drop(change(&mut story, LoadChange::Swap(load.ticket)).unwrap()),
            _ => story.wait(25_000),
        }
        let put = Request::Put(write(&story, "b", "other", "v"));
        call(&mut story, 0, put).unwrap();
        let config = story.config();
        assert_eq!((config.phase, &config.note), (Phase::Moving, &note));
        story.world.start(5);
        story.wait_until_settled();
        assert_all_values(&mut story, if end == "swap" { "new" } else { "old" });
        story.end();
    }
}

#[test]
fn an_abandoned_load_gives_its_space_back_after_all_nodes_have_crashed() {
    let records = |story: &Story| -> usize {
        let disks = story.world.processes.iter().map(|process| &process.disk);
        disks.map(|disk| disk.keys(Table::Objects).len()).sum()
    };
    let mut story = with_old_contents(6_108, 0, 3);
    let load = begin(&mut story, "new");
    fill_load(&mut story, &load, "new").unwrap();
    story.wait(1_000);
    for node in 0..5 {
        story.world.crash(node, None);
    }
    for node in 0..5 {
        story.world.start(node);
    }
    story.wait(10_000);
    assert_eq!(records(&story), 2 * 3 * KEYS.len());
    story.wait(25_000);
    assert_eq!(records(&story), 3 * KEYS.len());
    assert_all_values(&mut story, "old");
}
