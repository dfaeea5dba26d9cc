//! Feeds and waiters with three members.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use bytes::Bytes;
use quorate_ring::{MemberId, NodeUuid};
use quorate_runtime::{
    fixtures::{member_id, ring_for},
    message::{
        Message, RpcId,
        change_feed::{LogPage, WatchRequest},
        range_read::{PageExtra, PageRejection, RangePage, Row},
    },
};
use quorate_wire::{
    BucketOptions, FeedReply, FeedRequest, GetRequest, Request, Response, WaitRequest, WatchedRead,
};

use crate::{
    feeds::cursor::data_directory_hash,
    node::fixture::Fixture,
    tests::{respond_to_fetches, with_options},
};

const BUCKET: &str = "siblings";

pub(crate) fn with_feed() -> Fixture {
    with_options(BUCKET, BucketOptions { feed_ms: Some(3_600_000), ..BucketOptions::default() })
}

/// Returns the page of a peer with an empty log and these records.
pub(crate) fn peer_page(peer: MemberId, rows: Vec<Row>) -> RangePage {
    let uuid = NodeUuid::new(if peer == member_id(2) { 2 } else { 3 });
    let log = LogPage { directory: data_directory_hash(uuid), is_head: true, ..LogPage::default() };
    RangePage { rows, last_key: None, extra: Some(PageExtra::Log(log)) }
}

fn write(fixture: &mut Fixture, key: &str) {
    let put = fixture.put(key, |write| BUCKET.clone_into(&mut write.bucket));
    for (from, id) in fixture.take_replicate_messages() {
        fixture.ack_durable(from, id);
    }
    fixture.expect_written(put);
}

/// Asks for a page of up to two changes.
fn request_page(fixture: &mut Fixture, cursor: &Bytes, wait_ms: u32) -> u64 {
    fixture.take_range_reads();
    fixture.request(Request::Feed(FeedRequest {
        bucket: BUCKET.to_owned(),
        cursor: cursor.clone(),
        limit: 2,
        wait_ms,
        timeout_ms: 6_000,
        ..FeedRequest::default()
    }))
}

/// Makes the contacted peers respond with no changes.
fn respond_empty(fixture: &mut Fixture) {
    for read in fixture.take_range_reads() {
        fixture.receive_peer_page(&read, Ok(peer_page(read.to, Vec::new())));
    }
}

fn changes(fixture: &Fixture, request: u64) -> FeedReply {
    match fixture.reply_for(request) {
        Some(Response::Feed(page)) => page.clone(),
        other => panic!("no page: {other:?}"),
    }
}

/// Returns the page after a cursor, from a healthy cluster.
fn next_page(fixture: &mut Fixture, cursor: &Bytes) -> FeedReply {
    let request = request_page(fixture, cursor, 0);
    respond_empty(fixture);
    respond_to_fetches(fixture);
    changes(fixture, request)
}

fn keys(page: &FeedReply) -> Vec<Bytes> {
    page.changes.iter().map(|change| change.key.clone()).collect()
}

/// Returns a node, and a cursor at the end of the snapshot of its empty bucket.
fn caught_up_cursor() -> (Fixture, Bytes) {
    let mut fixture = with_feed();
    let page = next_page(&mut fixture, &Bytes::new());
    assert!(page.snapshot_ends && page.current);
    (fixture, page.cursor)
}

#[test]
fn feed_is_charged_for_reported_keys_only_until_it_pauses() {
    let (mut fixture, cursor) = caught_up_cursor();
    let request = request_page(&mut fixture, &cursor, 4_000);
    for read in fixture.take_range_reads() {
        // A row without a digest is no change.
        let row = Row { key: vec![0; 10_000].into(), ..Row::default() };
        let is_first = fixture.node.shared.load.bytes == 0;
        fixture.receive_peer_page(&read, Ok(peer_page(read.to, vec![row])));
        assert_eq!(fixture.node.shared.load.bytes, if is_first { 10_000 } else { 0 });
    }
    assert!(fixture.reply_for(request).is_none() && fixture.node.shared.load.bytes == 0);
}

#[test]
fn feed_snapshot_lists_each_key_once_then_follows_log() {
    let mut fixture = with_feed();
    for key in ["a", "b", "c"] {
        write(&mut fixture, key);
    }
    let first = next_page(&mut fixture, &Bytes::new());
    let second = next_page(&mut fixture, &first.cursor);
    let mut listed = [keys(&first), keys(&second)].concat();
    listed.sort_unstable();
    assert_eq!(listed, ["a", "b", "c"]);

    write(&mut fixture, "b");
    write(&mut fixture, "b");
    let third = next_page(&mut fixture, &second.cursor);
    assert_eq!(keys(&third), ["b"], "two entries give one state");
    assert_eq!(third.changes[0].siblings.len(), 3);
    assert_eq!(next_page(&mut fixture, &third.cursor).changes, []);
}

#[test]
fn feed_cursor_does_not_pass_key_whose_read_failed() {
    let (mut fixture, cursor) = caught_up_cursor();
    write(&mut fixture, "a");
    let request = request_page(&mut fixture, &cursor, 0);
    respond_empty(&mut fixture);
    fixture.advance_ms(6_000);
    let page = changes(&fixture, request);
    assert_eq!(page.changes, []);
    assert_eq!(keys(&next_page(&mut fixture, &page.cursor)), ["a"]);
}

#[test]
fn feed_page_needs_majority_of_logs() {
    let (mut fixture, cursor) = caught_up_cursor();
    let request = request_page(&mut fixture, &cursor, 0);
    // n3 responds with a data directory that does not match the cursor's.
    for read in fixture.take_range_reads() {
        fixture.receive_peer_page(&read, Ok(peer_page(member_id(2), Vec::new())));
    }
    fixture.advance_ms(2_000);
    let page = changes(&fixture, request);
    assert!(page.current);
    assert_eq!(page.unresponsive, ["n3"]);

    let request = request_page(&mut fixture, &cursor, 0);
    for read in fixture.take_range_reads() {
        fixture.receive_peer_page(&read, Err(PageRejection::Busy));
    }
    fixture.advance_ms(6_000);
    assert_eq!(fixture.error_code(request), "unavailable");
}

#[test]
fn one_trimmed_log_forces_resync() {
    let (mut fixture, cursor) = caught_up_cursor();
    let request = request_page(&mut fixture, &cursor, 0);
    let read = fixture.take_range_reads().remove(0);
    fixture.receive_peer_page(&read, Err(PageRejection::LogTrimmed));
    assert_eq!(fixture.error_code(request), "resync");
}

#[test]
fn write_wakes_waiting_feed_request() {
    let (mut fixture, cursor) = caught_up_cursor();
    let request = request_page(&mut fixture, &cursor, 4_000);
    respond_empty(&mut fixture);
    fixture.advance_ms(1_000);
    assert!(fixture.take_range_reads().is_empty(), "it does not poll");
    write(&mut fixture, "a");
    respond_empty(&mut fixture);
    respond_to_fetches(&mut fixture);
    assert_eq!(keys(&changes(&fixture, request)), ["a"]);
}

fn take_watches(fixture: &mut Fixture) -> Vec<(MemberId, (RpcId, WatchRequest))> {
    fixture.take_sent_messages(|message| match message {
        Message::Watch { id, request } => Some((*id, *request)),
        _ => None,
    })
}

fn start_waiter() -> (Fixture, u64) {
    let mut fixture = with_feed();
    let get = GetRequest { bucket: BUCKET.to_owned(), key: "a".into(), ..GetRequest::default() };
    let request = fixture.request(Request::Wait(Box::new(WaitRequest {
        watched: WatchedRead::Key { get, unless: None },
        wait_ms: 20_000,
        timeout_ms: 30_000,
    })));
    (fixture, request)
}

#[test]
fn long_poll_resubscribes_after_replica_rebuild_but_not_unrelated_bucket_change() {
    let (mut fixture, _) = start_waiter();
    let (peer, (id, _)) = take_watches(&mut fixture)[0];
    fixture.receive_from(peer, Message::Watching { id });
    assert_eq!(respond_to_fetches(&mut fixture), 1);

    let mut catalogue = fixture.node.shared.cluster.catalogue.clone();
    catalogue.create(member_id(2), "other", &BucketOptions::default(), &ring_for(3)).unwrap();
    let buckets = catalogue.to_bytes().into();
    fixture.adopt_config(&fixture.config().with_buckets(buckets, String::new()));
    fixture.advance_ms(200);
    assert_eq!(take_watches(&mut fixture).len(), 0);
    assert_eq!(respond_to_fetches(&mut fixture), 0);

    fixture.adopt_config(&fixture.config().with_suspended_members(&[peer], String::new()));
    fixture.advance_ms(200);
    assert!(matches!(take_watches(&mut fixture)[0].1, (_, WatchRequest::Begin(_))));
}

#[test]
fn waiter_watches_before_reading_and_rereads_only_when_notified() {
    let (mut fixture, request) = start_waiter();
    assert_eq!(respond_to_fetches(&mut fixture), 0, "no majority watches yet");
    let (peer, (first, _)) = take_watches(&mut fixture)[0];
    fixture.receive_from(peer, Message::Watching { id: first });
    assert_eq!(respond_to_fetches(&mut fixture), 1);

    fixture.advance_ms(5_000);
    assert!(matches!(take_watches(&mut fixture)[0].1, (id, WatchRequest::Renew(_)) if id == first));
    assert_eq!(respond_to_fetches(&mut fixture), 0);

    write(&mut fixture, "a");
    let (peer, (second, _)) = take_watches(&mut fixture)[0];
    fixture.receive_from(peer, Message::Watching { id: first });
    assert_eq!(respond_to_fetches(&mut fixture), 0, "that watch has ended");
    fixture.receive_from(peer, Message::Watching { id: second });
    respond_to_fetches(&mut fixture);
    assert_eq!(fixture.expect_get_reply(request).siblings.len(), 1);
}
