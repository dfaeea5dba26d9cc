//! Tests listing the keys of a bucket.

use quorate_ring::{ConfigVoter, NodeUuid};
use quorate_runtime::fixtures::member_id;
use quorate_wire::{BucketChange, BucketOptions, KeysReply, KeysRequest, Request, Response};

use super::*;
use crate::node::fixture::{
    Fixture,
    range_reads::{last_page, row},
};

/// Sends a client's request for the page of keys that begins at `cursor`.
fn list(fixture: &mut Fixture, cursor: Bytes) -> u64 {
    fixture.request(Request::Keys(KeysRequest {
        bucket: "default".to_owned(),
        cursor,
        limit: 2,
        timeout_ms: 5_000,
        ..KeysRequest::default()
    }))
}

fn page(fixture: &Fixture, request: u64) -> KeysReply {
    match fixture.reply_for(request) {
        Some(Response::Keys(reply)) => reply.clone(),
        other => panic!("no keys: {other:?}"),
    }
}

#[test]
fn listing_returns_each_live_key_once() {
    assert_lists_all_live_keys(Fixture::new(1));
}

#[test]
fn listing_is_rejected_while_large_pages_exhaust_memory_limit() {
    let mut fixture = Fixture::new(3);
    let request = list(&mut fixture, Bytes::new());
    fixture.node.shared.load.bytes = fixture.node.shared.cluster.limits.request_bytes_max;
    let read = fixture.take_range_reads().remove(0);
    let row = row(&fixture.record_key("cart"), vec![0; 10_000].into());
    fixture.receive_peer_page(&read, Ok(last_page(vec![row])));
    assert_eq!(fixture.error_code(request), "overloaded");
}

#[test]
fn listing_resumes_after_page_of_only_tombstones() {
    let mut fixture = Fixture::new(1);
    fixture.node.shared.cluster.limits.query_records_max = 3;
    for number in 0..20 {
        let key = format!("deleted-{number}");
        let put = fixture.put(&key, |write| write.w = Some(1));
        let seen = fixture.expect_written(put).context.clone();
        fixture.delete(&key, Some(seen));
    }
    let request = list(&mut fixture, Bytes::new());
    let first = page(&fixture, request);
    assert!(first.items.is_empty() && first.cursor.is_some());
    assert_lists_all_live_keys(fixture);
}

#[test]
fn listing_is_complete_with_one_record_per_response() {
    let mut fixture = Fixture::new(1);
    fixture.node.shared.cluster.limits.listing_records_max = 1;
    fixture.request(
        BucketChange::Create(BucketOptions::default()).for_bucket("other").with_timeout(0),
    );
    // Write records of another bucket. Their tokens lie before, between and after those of the listed bucket.
    for number in 0..20 {
        let put = fixture.put(&format!("other-{number}"), |write| {
            write.w = Some(1);
            "other".clone_into(&mut write.bucket);
        });
        assert_eq!(fixture.expect_written(put).primaries, 1);
    }
    assert_lists_all_live_keys(fixture);
}

fn assert_lists_all_live_keys(mut fixture: Fixture) {
    for key in ["a", "b", "c", "d", "e"] {
        fixture.put(key, |write| write.w = Some(1));
    }
    let read = fixture.get("c", 1);
    let seen = fixture.expect_get_reply(read).context.clone();
    fixture.delete("c", seen);
    let mut listed = Vec::new();
    let mut cursor = Some(Bytes::new());
    while let Some(from) = cursor {
        let request = list(&mut fixture, from);
        let page = page(&fixture, request);
        listed.extend(page.items.into_iter().map(|item| item.key));
        cursor = page.cursor;
    }
    listed.sort_unstable();
    assert_eq!(listed, ["a", "b", "d", "e"]);
}

#[test]
fn listing_includes_key_held_by_one_quorum_replica() {
    let mut fixture = Fixture::new(3);
    let request = list(&mut fixture, Bytes::new());
    assert!(fixture.reply_for(request).is_none(), "r is 2");
    let sent = fixture.take_range_reads();
    let record_key = fixture.record_key("cart");
    let items = vec![row(&record_key, fixture.record_written_by_peer("cart", ""))];
    fixture.receive_peer_page(&sent[0], Ok(last_page(items)));
    assert_eq!(page(&fixture, request).items[0].key, "cart");
}

#[test]
fn small_cluster_listing_takes_one_round_and_ignores_non_owners() {
    let mut fixture = Fixture::new(5);
    let request = list(&mut fixture, Bytes::new());
    let sent = fixture.take_range_reads();
    assert_eq!(sent.len(), 4, "not counting this node");
    let key = fixture.find_key(|_, owners| !owners.contains(&sent[0].to));
    let record_key = fixture.record_key(&key);
    let items = vec![row(&record_key, fixture.record_written_by_peer(&key, ""))];
    fixture.receive_peer_page(&sent[0], Ok(last_page(items)));
    for sent in &sent[1..] {
        fixture.receive_peer_page(sent, Ok(last_page(Vec::new())));
    }
    let page = page(&fixture, request);
    assert_eq!(page.items, [], "that node is no replica any more");
    assert_eq!(page.cursor, None);
}

#[test]
fn listing_ignores_late_response_for_previous_range() {
    let mut fixture = Fixture::new(2 * NODES_PER_ROUND_MAX);
    list(&mut fixture, Bytes::new());
    let first = fixture.take_range_reads();
    for sent in &first {
        fixture.receive_peer_page(sent, Ok(last_page(Vec::new())));
    }
    assert!(!fixture.take_range_reads().is_empty(), "the next range");
    for sent in first {
        fixture.receive_peer_page(&sent, Ok(last_page(Vec::new())));
    }
    assert!(fixture.take_range_reads().is_empty(), "the next range has no responses yet");
}

#[test]
fn listing_returns_partial_page_before_deadline() {
    let mut fixture = Fixture::new(2 * NODES_PER_ROUND_MAX);
    let request = list(&mut fixture, Bytes::new());
    let sent = fixture.take_range_reads();
    fixture.advance_ms(4_000);
    // The responses for the first partitions arrive late, so the node leaves the others to the next page.
    for sent in sent {
        fixture.receive_peer_page(&sent, Ok(last_page(Vec::new())));
    }
    let page = page(&fixture, request);
    assert!(page.items.is_empty() && page.cursor.is_some(), "{page:?}");
    let next = list(&mut fixture, page.cursor.unwrap_or_default());
    assert!(fixture.reply_for(next).is_none());
    assert!(!fixture.take_range_reads().is_empty());
}

#[test]
fn listing_fails_fast_when_replicas_are_down() {
    let mut fixture = Fixture::new(3);
    fixture.stop_peer(member_id(2));
    fixture.stop_peer(member_id(3));
    let request = list(&mut fixture, Bytes::new());
    fixture.advance_ms(1_100);
    assert_eq!(fixture.error_code(request), "unavailable");
}

#[test]
fn listing_waits_for_requested_read_quorum() {
    let mut fixture = Fixture::new(3);
    let mut list = |r| {
        fixture.request(Request::Keys(KeysRequest {
            bucket: "default".to_owned(),
            limit: 2,
            r: Some(r),
            timeout_ms: 5_000,
            ..KeysRequest::default()
        }))
    };
    let [none, one, all] = [0, 1, 3].map(&mut list);
    assert_eq!(fixture.error_code(none), "invalid_argument");
    assert_eq!(page(&fixture, one).cursor, None, "this node is enough");
    for sent in fixture.take_range_reads() {
        assert!(fixture.reply_for(all).is_none());
        fixture.receive_peer_page(&sent, Ok(last_page(Vec::new())));
    }
    assert_eq!(page(&fixture, all).cursor, None);
}

#[test]
fn listing_quorum_excludes_rebuilding_replica() {
    let mut fixture = Fixture::new(3);
    fixture.register_data_directories();
    let lost = ConfigVoter { node: member_id(1), uuid: NodeUuid::NONE };
    fixture.adopt_config(&fixture.config().with_data_dir_ids(&[lost], "lost".to_owned()));
    let request = list(&mut fixture, Bytes::new());
    let sent = fixture.take_range_reads();
    fixture.receive_peer_page(&sent[0], Ok(last_page(Vec::new())));
    assert!(fixture.reply_for(request).is_none(), "the third replica may have the only copy");
    fixture.receive_peer_page(&sent[1], Ok(last_page(Vec::new())));
    assert_eq!(page(&fixture, request).items, []);
}

#[test]
fn listing_omits_digest_with_too_few_intact_copies() {
    let mut fixture = Fixture::new(3);
    fixture.store_raw_record("cart", Bytes::from_static(b"rotten"));
    let request = list(&mut fixture, Bytes::new());
    let sent = fixture.take_range_reads();
    fixture.receive_peer_page(&sent[0], Ok(last_page(Vec::new())));
    let key = Bytes::from_static(b"cart");
    let digest = None;
    assert_eq!(
        page(&fixture, request).items,
        [KeyItem { sort: Bytes::new(), key, digest, ..KeyItem::default() }]
    );
}

#[test]
fn listed_digest_matches_get() {
    let mut fixture = Fixture::new(1);
    let mut digests = BTreeSet::new();
    for _ in 0..3 {
        fixture.put("cart", |write| write.w = Some(1));
        let listing = list(&mut fixture, Bytes::new());
        let read = fixture.get("cart", 1);
        let digest = key_listing_digest(&fixture.expect_get_reply(read).siblings);
        assert_eq!(page(&fixture, listing).items[0].digest, Some(digest));
        assert!(digests.insert(digest), "every write changes it");
    }
}

fn list_values(fixture: &mut Fixture, last_token: Option<u64>) -> u64 {
    fixture.request(Request::Keys(KeysRequest {
        bucket: "default".to_owned(),
        limit: 100,
        last_token,
        values: true,
        timeout_ms: 5_000,
        ..KeysRequest::default()
    }))
}

/// Returns a three-node fixture in which the node under test stores these keys.
fn with_keys(keys: &[&'static str]) -> Fixture {
    let mut fixture = Fixture::new(3);
    for key in keys {
        let record = fixture.record_written_by_peer(key, "milk");
        fixture.store_raw_record(key, record);
    }
    fixture
}

#[test]
fn listing_returns_values_only_where_replicas_agree() {
    let mut fixture = with_keys(&["a", "b", "c", "d"]);
    let request = list_values(&mut fixture, None);
    let sent = fixture.take_range_reads();
    assert_eq!(sent.len(), 1, "not counting this node");
    let mut theirs = fixture.serve_range_read_locally(&sent[0].request).unwrap();
    assert!(theirs.rows.iter().all(|row| row.record.is_empty()));
    // The peer's four copies are identical, different, corrupt and missing, in that order.
    theirs.rows[1].digest = Some(1);
    theirs.rows[2].digest = None;
    theirs.rows[2].is_suspect = true;
    theirs.rows.pop();
    fixture.receive_peer_page(&sent[0], Ok(theirs));
    let items = page(&fixture, request).items;
    let siblings = &items[0].values.as_ref().unwrap().siblings;
    assert_eq!(siblings[0].value.as_ref().unwrap(), "milk");
    assert!(items[1..].iter().all(|item| item.values.is_none()));
    let digests: Vec<_> = items.iter().map(|item| item.digest).collect();
    assert_eq!(digests, [Some(key_listing_digest(siblings)), Some(0), None, Some(0)]);
    // An owner flags its own corrupt copy as suspect.
    fixture.store_raw_record("e", "damaged".into());
    let rows = fixture.serve_range_read_locally(&sent[0].request).unwrap().rows;
    assert_eq!(rows.iter().filter(|row| row.is_suspect).count(), 1);
}

#[test]
fn listing_with_values_replaces_unresponsive_owner() {
    let mut fixture = with_keys(&["a"]);
    let request = list_values(&mut fixture, None);
    let unresponsive = fixture.take_range_reads()[0].to;
    fixture.advance_ms(300);
    let sent = fixture.take_range_reads();
    let other = sent.iter().find(|read| read.to != unresponsive).unwrap();
    let theirs = fixture.serve_range_read_locally(&other.request);
    fixture.receive_peer_page(other, theirs);
    assert!(page(&fixture, request).items[0].values.is_some());
}

#[test]
fn listing_ends_at_requested_token_inclusive() {
    let mut fixture = Fixture::new(1);
    let mut tokens = ["a", "b", "c"].map(|key| {
        fixture.put(key, |write| write.w = Some(1));
        fixture.record_key(key).token
    });
    tokens.sort_unstable();
    for (last_token, count) in [(0, 0), (tokens[1] - 1, 1), (tokens[1], 2), (u64::MAX, 3)] {
        let request = list_values(&mut fixture, Some(last_token));
        let page = page(&fixture, request);
        assert_eq!((page.items.len(), page.cursor), (count, None));
    }
}

#[test]
fn cancelled_listing_sends_no_more_requests() {
    let mut fixture = Fixture::new(3);
    let request = list(&mut fixture, Bytes::new());
    assert!(!fixture.take_range_reads().is_empty());
    fixture.cancel(request);
    assert_eq!(fixture.error_code(request), "unavailable");
    fixture.advance_ms(3_000);
    assert!(fixture.take_range_reads().is_empty());
}
