//! Queries with three owners, of which two must respond.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use bytes::Bytes;
use quorate_model::storage::{RecordKey, Table, secondary_index};
use quorate_runtime::{
    fixtures::{member_id, ring_change_config},
    message::{
        Message,
        range_read::{PageRejection, RangePage, RangeReadPurpose, Row},
    },
};
use quorate_wire::{
    BucketOptions, IndexInfo, QueryRange, QueryReply, QueryRequest, QuerySource, Request, Response,
    TermKind,
};

use crate::{
    node::fixture::{Fixture, range_reads::last_page},
    tests::{respond_to_fetches, take_fetches, with_options},
};

const BUCKET: &str = "siblings";

/// Returns a node that has an item for each letter. The value of `a` is `{"t":"a"}`, and `/t` is indexed.
fn with_items(letters: &str) -> Fixture {
    let mut fixture =
        with_options(BUCKET, BucketOptions { sorted: Some(true), ..BucketOptions::default() });
    let index =
        IndexInfo { name: "t".to_owned(), pointer: "/t".to_owned(), kind: TermKind::Text, id: 0 };
    let mut catalogue = fixture.node.shared.cluster.catalogue.clone();
    catalogue.create_index(member_id(2), BUCKET, &index).unwrap();
    fixture
        .adopt_config(&fixture.config().with_buckets(catalogue.to_bytes().into(), String::new()));
    fixture.advance_ms(5_000);
    for letter in letters.chars() {
        let put = fixture.put("key", |write| {
            BUCKET.clone_into(&mut write.bucket);
            write.sort = Some(letter.to_string().into());
            write.value = Some(format!(r#"{{"t":"{letter}"}}"#).into());
        });
        for (from, id) in fixture.take_replicate_messages() {
            fixture.ack_durable(from, id);
        }
        fixture.expect_written(put);
    }
    fixture
}

fn query(fixture: &mut Fixture, change: impl FnOnce(&mut QueryRequest)) -> u64 {
    let mut request = QueryRequest {
        bucket: BUCKET.to_owned(),
        source: QuerySource::Items("key".into()),
        range: QueryRange::default(),
        reverse: false,
        cursor: Bytes::new(),
        limit: 10,
        r: None,
        timeout_ms: 4_000,
    };
    change(&mut request);
    fixture.request(Request::Query(request))
}

fn use_index(request: &mut QueryRequest) {
    request.source = QuerySource::Index("t".to_owned());
}

/// The peers that were asked reply with this node's own page, after `change`.
fn reply(fixture: &mut Fixture, change: impl Fn(&mut RangePage)) {
    for read in fixture.take_range_reads() {
        let mut page = fixture.serve_range_read_locally(&read.request).unwrap();
        change(&mut page);
        fixture.receive_peer_page(&read, Ok(page));
    }
}

fn stop_after_first_row(page: &mut RangePage) {
    page.rows.truncate(1);
    page.last_key = Some(page.rows[0].key.clone());
}

fn query_reply(fixture: &Fixture, request: u64) -> &QueryReply {
    match fixture.reply_for(request) {
        Some(Response::Query(page)) => page,
        other => panic!("no page: {other:?}"),
    }
}

fn sort_keys(fixture: &Fixture, request: u64) -> String {
    query_reply(fixture, request).items.iter().map(|item| char::from(item.sort[0])).collect()
}

/// The two owners that agree may be the only ones that have a write which was never acknowledged.
#[test]
fn query_during_ring_change_rereads_items_that_new_replicas_may_lack() {
    let mut fixture = with_items("a");
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 4, 5]));
    let request = query(&mut fixture, |_| {});
    reply(&mut fixture, |_| {});
    assert!(fixture.reply_for(request).is_none());
    assert_eq!(take_fetches(&mut fixture).len(), 1);
}

#[test]
fn query_rereads_only_items_on_which_replicas_differ() {
    let mut fixture = with_items("abcd");
    let agreed = query(&mut fixture, |_| {});
    reply(&mut fixture, |_| {});
    assert_eq!(sort_keys(&fixture, agreed), "abcd");

    let disputed = query(&mut fixture, |_| {});
    reply(&mut fixture, |page| {
        page.rows[0].digest = Some(7);
        page.rows[1].digest = None;
        page.rows.pop();
    });
    assert!(fixture.reply_for(disputed).is_none());
    assert_eq!(respond_to_fetches(&mut fixture), 3);
    assert_eq!(sort_keys(&fixture, disputed), "abcd");
}

#[test]
fn query_cursors_paginate_in_both_directions() {
    let mut fixture = with_items("abcdefg");
    for (reverse, expected) in [(false, ["bc", "de", "f"]), (true, ["fe", "dc", "b"])] {
        let mut cursor = Some(Bytes::new());
        for expected in expected {
            let page = query(&mut fixture, |request| {
                request.range.from = Some("b".into());
                request.range.to = Some("g".into());
                request.reverse = reverse;
                request.limit = 2;
                request.cursor = cursor.take().unwrap();
            });
            reply(&mut fixture, |_| {});
            assert_eq!(sort_keys(&fixture, page), expected);
            cursor.clone_from(&query_reply(&fixture, page).cursor);
        }
        assert_eq!(cursor, None);
    }
}

#[test]
fn query_refetches_rows_beyond_shortest_response() {
    let mut fixture = with_items("abcd");
    for (reverse, expected) in [(false, "abc"), (true, "dcb")] {
        let page = query(&mut fixture, |request| {
            request.reverse = reverse;
            request.limit = 3;
        });
        reply(&mut fixture, stop_after_first_row);
        assert!(fixture.reply_for(page).is_none());
        reply(&mut fixture, |page| assert_eq!(page.rows.len(), 3));
        assert_eq!(sort_keys(&fixture, page), expected);
    }
}

#[test]
fn query_returns_partial_page_on_timeout() {
    let mut fixture = with_items("ab");
    let begun = query(&mut fixture, |_| {});
    reply(&mut fixture, stop_after_first_row);
    let outstanding = query(&mut fixture, |_| {});
    fixture.advance_ms(4_000);
    assert_eq!(sort_keys(&fixture, begun), "a");
    assert!(query_reply(&fixture, begun).cursor.is_some());
    assert_eq!(fixture.error_code(outstanding), "unavailable");
}

#[test]
fn query_tries_another_owner_after_rejection() {
    let mut fixture = with_items("");
    let page = query(&mut fixture, |_| {});
    let [first] = &fixture.take_range_reads()[..] else { panic!("r is 2") };
    fixture.receive_peer_page(first, Err(PageRejection::Incomplete));
    assert!(fixture.reply_for(page).is_none());
    let second = fixture.take_range_reads().remove(0);
    assert_ne!(second.to, first.to);
    fixture.receive_peer_page(&second, Ok(last_page(Vec::new())));
    assert_eq!(query_reply(&fixture, page).cursor, None);
}

#[test]
fn query_ignores_page_from_before_config_change() {
    let mut fixture = with_items("");
    let page = query(&mut fixture, |_| {});
    let early = fixture.take_range_reads().remove(0);
    fixture.register_data_directories();
    fixture.receive_peer_page(&early, Ok(last_page(Vec::new())));
    assert!(fixture.reply_for(page).is_none());
    reply(&mut fixture, |_| {});
    assert_eq!(query_reply(&fixture, page).cursor, None);
}

#[test]
fn query_fails_fast_while_too_many_owners_build_index() {
    let mut fixture = with_items("a");
    let page = query(&mut fixture, use_index);
    for read in fixture.take_range_reads() {
        assert!(fixture.reply_for(page).is_none());
        fixture.receive_peer_page(&read, Err(PageRejection::IndexBuilding));
    }
    assert_eq!(fixture.error_code(page), "index_building");
}

#[test]
fn index_query_finds_item_indexed_on_one_replica_and_reports_stale_entries() {
    let mut fixture = with_items("a");
    let page = query(&mut fixture, use_index);
    // The first round finds no markers of unindexed values.
    reply(&mut fixture, |_| {});
    let read = fixture.take_range_reads().remove(0);
    let RangeReadPurpose::Index(id) = read.request.kind else { panic!("{read:?}") };
    let record = RecordKey::parse_store_key(&fixture.table_contents(Table::Objects)[0].0).unwrap();
    let stale = secondary_index::entry_key(id, b"z", &record);
    let row = Row { key: stale.clone(), ..Row::default() };
    fixture.receive_peer_page(&read, Ok(last_page(vec![row])));
    respond_to_fetches(&mut fixture);
    assert_eq!(sort_keys(&fixture, page), "a");
    let reports = fixture.take_sent_messages(|message| match message {
        Message::StaleIndexEntries { entries } => Some(entries.clone()),
        _ => None,
    });
    assert_eq!(reports, [(read.to, vec![stale])]);
}

#[test]
fn index_query_finds_unindexed_item_that_loses_its_first_term_meanwhile() {
    for (reverse, lost, expected) in [(false, "a", "cmx"), (true, "z", "xmc")] {
        let mut fixture = with_items("cx");
        fixture.node.shared.cluster.limits.index_bytes_max = 0;
        let put = |fixture: &mut Fixture, terms: &[&str], context| {
            let put = fixture.put("key", |write| {
                BUCKET.clone_into(&mut write.bucket);
                write.sort = Some("m".into());
                write.value = Some(format!(r#"{{"t":{terms:?}}}"#).into());
                write.context = context;
            });
            for (from, id) in fixture.take_replicate_messages() {
                fixture.ack_durable(from, id);
            }
            fixture.expect_written(put).context.clone()
        };
        let context = put(&mut fixture, &[lost, "m"], None);
        let page = query(&mut fixture, |request| {
            use_index(request);
            request.reverse = reverse;
        });
        // The first round finds the marker, and reads its record.
        reply(&mut fixture, |_| {});
        respond_to_fetches(&mut fixture);
        put(&mut fixture, &["m"], context.into());
        for _ in 0..2 {
            reply(&mut fixture, |_| {});
            respond_to_fetches(&mut fixture);
        }
        assert_eq!(sort_keys(&fixture, page), expected);
    }
}
