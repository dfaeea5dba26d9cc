//! How the keys of a bucket are listed.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one kind of message"
)]

use quorate_ring::{NodeUuid, Voter};
use quorate_wire::{BucketChange, BucketOptions, KeysReply, KeysRequest, Request, Response};

use super::*;
use crate::{
    message::ScanRequest,
    node::fixture::{Bench, node},
    storage::RecordKey,
};

/// A client asks for the page that begins here.
fn list(bench: &mut Bench, cursor: Bytes) -> u64 {
    bench.ask(Request::Keys(KeysRequest {
        bucket: "default".to_owned(),
        cursor,
        limit: 2,
        timeout_ms: 5_000,
        ..KeysRequest::default()
    }))
}

/// Takes the questions for keys that the node has sent.
fn questions(bench: &mut Bench) -> Vec<(NodeId, RpcId)> {
    bench.take(|message| match message {
        Message::Scan(ScanRequest { id, .. }) => Some(*id),
        _ => None,
    })
}

/// A replica answers with these keys.
fn answer(bench: &mut Bench, (from, id): (NodeId, RpcId), items: Vec<ScannedKey>) {
    let scanned = Message::Scanned {
        id,
        items,
        end: None,
        error: None,
    };
    bench.answer(from, scanned);
}

fn page(bench: &Bench, request: u64) -> KeysReply {
    match bench.reply(request) {
        Some(Response::Keys(reply)) => reply.clone(),
        other => panic!("no keys: {other:?}"),
    }
}

#[test]
fn every_live_key_is_on_one_page() {
    pages_have_every_live_key(Bench::new(1));
}

#[test]
fn an_answer_may_end_at_any_record() {
    let mut bench = Bench::new(1);
    bench.node.shared.cluster.limits.listing_records_max = 1;
    bench.ask(
        BucketChange::Create(BucketOptions::default())
            .of("other")
            .within(0),
    );
    // Records before, between and after those of the bucket.
    for number in 0..20 {
        let put = bench.put(&format!("other-{number}"), |write| {
            write.w = Some(1);
            "other".clone_into(&mut write.bucket);
        });
        assert_eq!(bench.written(put).primaries, 1);
    }
    pages_have_every_live_key(bench);
}

/// Another node asks for all keys of the default bucket after this place.
fn question(bench: &Bench, id: u64, after: Option<RecordKey>) -> Message {
    Message::Scan(ScanRequest {
        id: RpcId(id),
        epoch: bench.config().epoch,
        bucket: bench.place("any").bucket,
        first: 0,
        last: u64::MAX,
        after,
        prefix: Bytes::new(),
        limit: 1_000,
    })
}

/// Takes the answers that the node has sent: the number of keys in each, and its end.
fn answers(bench: &mut Bench) -> Vec<(usize, Option<RecordKey>)> {
    let answers = bench.take(|message| match message {
        Message::Scanned { items, end, .. } => Some((items.len(), end.clone())),
        _ => None,
    });
    answers.into_iter().map(|(_, answer)| answer).collect()
}

#[test]
fn a_replica_answers_before_it_has_read_all_large_values() {
    let mut bench = Bench::new(3);
    bench.node.shared.cluster.limits.listing_bytes_max = 1 << 20;
    let value = "x".repeat(1 << 20);
    for key in ["a", "b", "c", "d", "e", "f"] {
        bench.plant(key, bench.record(key, &value));
    }
    bench.hear(2, question(&bench, 1, None));
    let (first, end) = answers(&mut bench).remove(0);
    assert!(first < 6 && end.is_some());
    bench.hear(2, question(&bench, 2, end));
    assert_eq!(answers(&mut bench), [(6 - first, None)]);
}

#[test]
fn a_repeated_question_starts_no_second_scan() {
    let mut bench = Bench::new(3);
    bench.hold_disk();
    for (from, id) in [(2, 1), (2, 1), (3, 1)] {
        bench.hear(from, question(&bench, id, None));
    }
    assert_eq!(bench.node.parts.listings.len(), 2);
    bench.release_disk();
    assert_eq!(answers(&mut bench).len(), 2);
    bench.hear(2, question(&bench, 1, None));
    assert_eq!(
        answers(&mut bench).len(),
        1,
        "the answer may have been lost"
    );
}

fn pages_have_every_live_key(mut bench: Bench) {
    for key in ["a", "b", "c", "d", "e"] {
        bench.put(key, |write| write.w = Some(1));
    }
    let read = bench.get("c", 1);
    let seen = bench.got(read).context.clone();
    bench.delete("c", seen);
    let (mut listed, mut cursor) = (Vec::new(), Some(Bytes::new()));
    while let Some(from) = cursor {
        let request = list(&mut bench, from);
        let page = page(&bench, request);
        listed.extend(page.items.into_iter().map(|item| item.key));
        cursor = page.cursor;
    }
    listed.sort_unstable();
    assert_eq!(listed, ["a", "b", "d", "e"]);
}

#[test]
fn a_key_is_listed_if_one_replica_of_the_quorum_has_it() {
    let mut bench = Bench::new(3);
    let request = list(&mut bench, Bytes::new());
    assert!(bench.reply(request).is_none(), "r is 2");
    let asked = questions(&mut bench);
    let place = bench.place("cart");
    let items = vec![ScannedKey {
        key: place,
        record: bench.record("cart", ""),
    }];
    answer(&mut bench, asked[0], items);
    assert_eq!(page(&bench, request).items[0].key, "cart");
}

#[test]
fn a_small_cluster_is_asked_once_and_each_node_counts_for_its_own_keys() {
    let mut bench = Bench::new(5);
    let request = list(&mut bench, Bytes::new());
    let asked = questions(&mut bench);
    assert_eq!(asked.len(), 4, "and this node");
    let key = bench.key_with(|_, owners| !owners.contains(&asked[0].0));
    let place = bench.place(&key);
    let items = vec![ScannedKey {
        key: place,
        record: bench.record(&key, ""),
    }];
    answer(&mut bench, asked[0], items);
    for asked in &asked[1..] {
        answer(&mut bench, *asked, Vec::new());
    }
    let page = page(&bench, request);
    assert_eq!(page.items, [], "that node is no replica any more");
    assert_eq!(page.cursor, None);
}

#[test]
fn a_late_answer_for_one_range_does_not_count_for_the_next() {
    let mut bench = Bench::new(2 * ASKED_MAX);
    list(&mut bench, Bytes::new());
    let first = questions(&mut bench);
    for asked in &first {
        answer(&mut bench, *asked, Vec::new());
    }
    assert!(!questions(&mut bench).is_empty(), "the next range");
    for asked in first {
        answer(&mut bench, asked, Vec::new());
    }
    assert_eq!(questions(&mut bench), [], "nobody has answered for it");
}

#[test]
fn a_page_ends_in_time_although_it_is_not_full() {
    let mut bench = Bench::new(2 * ASKED_MAX);
    let request = list(&mut bench, Bytes::new());
    let asked = questions(&mut bench);
    bench.pass(4_000);
    // This is the answer to the first question. Others are asked only for the next page.
    for asked in asked {
        answer(&mut bench, asked, Vec::new());
    }
    let page = page(&bench, request);
    assert!(page.items.is_empty() && page.cursor.is_some(), "{page:?}");
    let next = list(&mut bench, page.cursor.unwrap_or_default());
    assert!(bench.reply(next).is_none());
    assert!(!questions(&mut bench).is_empty());
}

#[test]
fn a_listing_does_not_wait_for_replicas_that_are_down() {
    let mut bench = Bench::new(3);
    bench.stop(node(2));
    bench.stop(node(3));
    let request = list(&mut bench, Bytes::new());
    bench.pass(1_100);
    assert_eq!(bench.code(request), "unavailable");
}

#[test]
fn a_listing_waits_for_as_many_replicas_as_the_client_asks_for() {
    let mut bench = Bench::new(3);
    let mut list = |r| {
        bench.ask(Request::Keys(KeysRequest {
            bucket: "default".to_owned(),
            limit: 2,
            r: Some(r),
            timeout_ms: 5_000,
            ..KeysRequest::default()
        }))
    };
    let [none, one, all] = [0, 1, 3].map(&mut list);
    assert_eq!(bench.code(none), "invalid_argument");
    assert_eq!(page(&bench, one).cursor, None, "this node is enough");
    for asked in questions(&mut bench) {
        assert!(bench.reply(all).is_none());
        answer(&mut bench, asked, Vec::new());
    }
    assert_eq!(page(&bench, all).cursor, None);
}

#[test]
fn a_replica_that_may_lack_records_does_not_count() {
    let mut bench = Bench::new(3);
    bench.name_directories();
    let lost = Voter {
        node: node(1),
        uuid: NodeUuid::NONE,
    };
    bench.adopt(&bench.config().naming(&[lost], "lost".to_owned()));
    let request = list(&mut bench, Bytes::new());
    let asked = questions(&mut bench);
    answer(&mut bench, asked[0], Vec::new());
    assert!(
        bench.reply(request).is_none(),
        "the third replica may have the only copy"
    );
    answer(&mut bench, asked[1], Vec::new());
    assert_eq!(page(&bench, request).items, []);
}

#[test]
fn a_key_with_too_few_sound_copies_is_listed_without_a_digest() {
    let mut bench = Bench::new(3);
    bench.plant("cart", Bytes::from_static(b"rotten"));
    let request = list(&mut bench, Bytes::new());
    let asked = questions(&mut bench);
    answer(&mut bench, asked[0], Vec::new());
    let (key, digest) = (Bytes::from_static(b"cart"), None);
    assert_eq!(page(&bench, request).items, [KeyItem { key, digest }]);
}

#[test]
fn the_digest_of_a_key_is_that_of_a_read() {
    let mut bench = Bench::new(1);
    let mut digests = BTreeSet::new();
    for _ in 0..3 {
        bench.put("cart", |write| write.w = Some(1));
        let (listing, read) = (list(&mut bench, Bytes::new()), bench.get("cart", 1));
        let digest = listed_digest(bench.got(read).siblings.iter().map(|version| &version.dot));
        assert_eq!(page(&bench, listing).items[0].digest, Some(digest));
        assert!(digests.insert(digest), "every write changes it");
    }
}
