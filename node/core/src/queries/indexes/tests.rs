//! The entries of indexes, and how often a node parses a document for them.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_model::storage::{
    Table, Write, cluster_state::META_CONFIG_KEY, json_pointer::PARSED_BYTES,
    lost_range::LostTokenRange, secondary_index,
};
use quorate_ring::ClusterVersion;
use quorate_runtime::message::Message;
use quorate_wire::{
    BucketChange, IndexInfo, MaintenanceRequest, QueryRange, QueryRequest, QuerySource, Request,
    Response,
};

use crate::node::fixture::Fixture;

const DOCUMENT_BYTES: usize = 10_000;

/// Creates and builds an index on each of these fields.
fn create_indexes(fixture: &mut Fixture, fields: &str) {
    define_indexes(fixture, fields);
    fixture.advance_ms(3_000);
}

fn define_indexes(fixture: &mut Fixture, fields: &str) {
    // Simulate low disk space to delay the build, so that one scan builds all the indexes.
    fixture.node.shared.cluster.host_status.disk_low = true;
    for field in fields.chars() {
        let index =
            IndexInfo { name: field.into(), pointer: format!("/{field}"), ..IndexInfo::default() };
        let request =
            fixture.request(BucketChange::CreateIndex(index).for_bucket("default").with_timeout(0));
        fixture.advance_ms(1_000);
        let reply = fixture.reply_for(request);
        assert!(matches!(reply, Some(Response::Bucket(_))), "{reply:?}");
    }
    fixture.node.shared.cluster.host_status.disk_low = false;
}

/// Writes a document in which the fields `a` to `h` have this term.
fn put(fixture: &mut Fixture, term: &str, context: Option<Bytes>) -> u64 {
    let fields: Vec<_> = ('a'..='h').map(|field| format!(r#""{field}":"{term}""#)).collect();
    let document = format!("{{{:DOCUMENT_BYTES$}}}", fields.join(","));
    fixture.put("key", |write| {
        write.value = Some(document.into());
        write.context = context;
    })
}

fn replace(fixture: &mut Fixture, term: &str) {
    let get = fixture.get("key", 1);
    let context = fixture.expect_get_reply(get).context.clone();
    let request = put(fixture, term, context);
    fixture.expect_written(request);
}

/// Returns how many documents were parsed since the last call, and how many entries the disk has.
fn parses_and_entries(fixture: &Fixture) -> (usize, usize) {
    (PARSED_BYTES.take() / DOCUMENT_BYTES, fixture.table_contents(Table::Index).len())
}

fn node_with_document() -> Fixture {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(5_000);
    put(&mut fixture, "first", None);
    PARSED_BYTES.set(0);
    fixture
}

#[test]
fn value_is_parsed_once_for_all_indexes() {
    let mut fixture = node_with_document();
    create_indexes(&mut fixture, "abcdefgh");
    assert_eq!(parses_and_entries(&fixture), (1, 8), "the build");
    replace(&mut fixture, "second");
    assert_eq!(parses_and_entries(&fixture), (2, 8), "the old value's entries were not in memory");
    replace(&mut fixture, "third");
    assert_eq!(parses_and_entries(&fixture), (1, 8));
    replace(&mut fixture, "third");
    assert_eq!(parses_and_entries(&fixture), (0, 8), "the same value");
    fixture.hold_disk_completions();
    for sibling in 0..10 {
        put(&mut fixture, &sibling.to_string(), None);
    }
    fixture.release_disk_completions();
    assert_eq!(parses_and_entries(&fixture), (10, 88), "siblings, with writes in progress");
    replace(&mut fixture, "7");
    assert_eq!(parses_and_entries(&fixture), (0, 8), "one of the siblings");
}

/// Returns the keys of all pages of a query for the terms in `from..to` in the index `a`.
fn find(fixture: &mut Fixture, from: &str, to: &str, reverse: bool) -> String {
    let bound = |text: &str| Some(Bytes::copy_from_slice(text.as_bytes()));
    let mut keys = String::new();
    let mut next = Some(Bytes::new());
    while let Some(cursor) = next.take() {
        let request = fixture.request(Request::Query(QueryRequest {
            bucket: "default".to_owned(),
            source: QuerySource::Index("a".to_owned()),
            range: QueryRange { from: bound(from), to: bound(to), ..QueryRange::default() },
            reverse,
            cursor,
            limit: 2,
            r: None,
            timeout_ms: 4_000,
        }));
        let Some(Response::Query(page)) = fixture.reply_for(request) else { panic!("no page") };
        keys.extend(page.items.iter().map(|item| char::from(item.key[0])));
        next.clone_from(&page.cursor);
    }
    keys
}

/// Writes a document whose field `a` has each of these letters as a term.
fn put_terms(fixture: &mut Fixture, key: &str, letters: &str) {
    let terms = Vec::from_iter(letters.chars().map(String::from));
    let value = format!(r#"{{"a":{terms:?}{:DOCUMENT_BYTES$}}}"#, "");
    let request = fixture.put(key, |write| write.value = Some(value.into()));
    fixture.expect_written(request);
}

#[test]
fn values_with_too_many_terms_for_entries_are_found_in_order() {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(5_000);
    // Room for two entries per value, and for fewer computed entries than there are matches.
    fixture.node.shared.cluster.limits.index_bytes_max = 250;
    fixture.node.shared.cluster.limits.query_records_max = 1;
    fixture.node.shared.cluster.limits.query_fetch_max = 2;
    put_terms(&mut fixture, "2", "btuv");
    create_indexes(&mut fixture, "a");
    for (key, letters) in [("1", "a"), ("3", "cx"), ("4", "dpq"), ("5", "emn"), ("6", "f")] {
        put_terms(&mut fixture, key, letters);
    }
    assert_eq!(fixture.table_contents(Table::Index).len(), 7);
    assert_eq!(find(&mut fixture, "a", "z", false), "123456");
    assert_eq!(find(&mut fixture, "a", "z", true), "324561");
    assert_eq!(find(&mut fixture, "n", "q", false), "54");
}

#[test]
fn marked_record_keeps_its_entries_until_it_loses_their_terms() {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(5_000);
    // Room for two entries per value, or for one if there are three values.
    fixture.node.shared.cluster.limits.index_bytes_max = 250;
    create_indexes(&mut fixture, "a");
    // The first byte of each entry's term, with `?` for the marker.
    let terms = |fixture: &Fixture| -> String {
        let entries = fixture.table_contents(Table::Index).into_iter();
        entries
            .map(|(entry, _)| if entry[8] == 0xff { '?' } else { char::from(entry[8]) })
            .collect()
    };
    let replace = |fixture: &mut Fixture, value: &'static str| {
        let get = fixture.get("1", 1);
        let context = fixture.expect_get_reply(get).context.clone();
        let request = fixture.put("1", |write| {
            write.value = Some(value.into());
            write.context = context;
        });
        fixture.expect_written(request);
    };
    for letters in ["ab", "c", "d"] {
        put_terms(&mut fixture, "1", letters);
    }
    assert_eq!(terms(&fixture), "abcd?", "a sibling has taken the first value over the limit");
    let entries = fixture.table_contents(Table::Index).into_iter().map(|(entry, _)| entry);
    fixture.receive(1, Message::StaleIndexEntries { entries: entries.take(1).collect() });
    assert_eq!(terms(&fixture), "abcd?");
    replace(&mut fixture, r#"{"a":["a","c","x"]}"#);
    assert_eq!(terms(&fixture), "ac?");
    replace(&mut fixture, r#"{"a":["y"]}"#);
    assert_eq!(terms(&fixture), "y");
}

#[test]
fn query_reads_record_once_for_adjacent_terms() {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(5_000);
    create_indexes(&mut fixture, "a");
    put_terms(&mut fixture, "1", "abcdefghijklmn");
    PARSED_BYTES.set(0);
    assert_eq!(find(&mut fixture, "a", "z", false), "1");
    assert_eq!(parses_and_entries(&fixture), (3, 14), "rounds of 2, 4 and 8 entries");
}

#[test]
fn values_that_release_06_has_skipped_get_entries_after_finalizing() {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(5_000);
    create_indexes(&mut fixture, "a");
    let id = fixture.node.shared.cluster.catalogue.find("default").unwrap().info.indexes[0].id;
    let mut unfinalized = fixture.config();
    unfinalized.version = ClusterVersion::V4;
    fixture.write_to_disk(vec![Write::put_meta(META_CONFIG_KEY, unfinalized.to_bytes().into())]);
    fixture.restart();
    fixture.advance_ms(5_000);
    let document = format!(r#"{{"a":"x"{}}}"#, " ".repeat(256 << 10));
    let entry = |fixture: &Fixture, key: &str, term| {
        secondary_index::entry_key(id, term, &fixture.record_key(key))
    };
    let keys = Vec::from_iter(('0'..='Z').map(String::from));
    for key in &keys {
        fixture.store_raw_record(key, fixture.record_written_by_peer(key, &document));
        let marker = entry(&fixture, key, secondary_index::UNINDEXED_MARKER_TERM);
        fixture.write_to_disk(vec![secondary_index::put_entry(marker)]);
    }
    let marked = fixture.table_contents(Table::Index);
    assert_eq!(find(&mut fixture, "y", "z", false), "");
    fixture.advance_ms(5_000);
    assert_eq!(fixture.table_contents(Table::Index), marked);

    fixture.request(MaintenanceRequest::Finalize.with_timeout(5_000));
    fixture.advance_ms(5_000);
    let entries = BTreeSet::from_iter(keys.iter().map(|key| entry(&fixture, key, b"x")));
    assert!(fixture.table_contents(Table::Index).into_iter().map(|(entry, _)| entry).eq(entries));
}

#[test]
fn cached_entries_do_not_hide_new_index() {
    let mut fixture = node_with_document();
    create_indexes(&mut fixture, "a");
    replace(&mut fixture, "second");
    create_indexes(&mut fixture, "b");
    replace(&mut fixture, "second");
    assert_eq!(fixture.table_contents(Table::Index).len(), 2);
    create_indexes(&mut fixture, "c");
    replace(&mut fixture, "third");
    assert_eq!(fixture.table_contents(Table::Index).len(), 3);
}

#[test]
fn index_term_extraction_parses_value_once() {
    let index = IndexInfo { pointer: "/a".into(), ..IndexInfo::default() };
    let document = format!("{{{:DOCUMENT_BYTES$}}}", r#""a":"x""#);
    PARSED_BYTES.set(0);
    assert_eq!(secondary_index::extract_terms(&index, document.as_bytes()), [b"x".to_vec()].into());
    assert_eq!(PARSED_BYTES.take() / DOCUMENT_BYTES, 1);
}

/// Returns a node with 100 documents whose build of an index on `a` has stopped halfway.
fn half_built() -> Fixture {
    let mut fixture = Fixture::new(1);
    let document = format!("{{{:DOCUMENT_BYTES$}}}", r#""a":"x","b":"y""#);
    for key in (0..100).map(|key| key.to_string()) {
        fixture.store_raw_record(&key, fixture.record_written_by_peer(&key, &document));
    }
    fixture.restart();
    fixture.advance_ms(5_000);
    define_indexes(&mut fixture, "a");
    for _ in 0..100 {
        fixture.hold_disk_completions();
        fixture.advance_ms(100);
        fixture.node.shared.cluster.host_status.disk_low =
            fixture.table_contents(Table::Index).len() > 40;
        fixture.release_disk_completions();
    }
    assert!((41..90).contains(&fixture.table_contents(Table::Index).len()));
    fixture
}

#[test]
fn index_build_resumes_after_restart() {
    let mut fixture = half_built();
    let (_, done) = parses_and_entries(&fixture);
    let progress = fixture.node.state_view().status().building[0].progress;
    assert!(progress.bytes > (done * DOCUMENT_BYTES) as u64);
    assert_eq!(progress.seconds_left, None, "the build is stalled");
    fixture.restart();
    fixture.advance_ms(5_000);
    assert_eq!(parses_and_entries(&fixture), (100 - done, 100));
    assert_eq!(fixture.node.state_view().status().building, []);
}

#[test]
fn only_index_that_has_lost_entries_is_rebuilt() {
    let mut fixture = Fixture::new(1);
    create_indexes(&mut fixture, "ab");
    let bucket = fixture.node.shared.cluster.catalogue.find("default").unwrap();
    let id = bucket.info.indexes[1].id;
    fixture.node.handle_lost_token_ranges(vec![
        LostTokenRange::of_derived_rows(Table::Index, id, id),
        LostTokenRange::of_derived_rows(Table::Feed, 0, u64::MAX),
    ]);
    let building = fixture.node.state_view().status().building;
    assert_eq!(building.iter().map(|build| &build.index).collect::<Vec<_>>(), ["b"]);
    fixture.advance_ms(5_000);
    assert_eq!(fixture.node.state_view().status().building, []);
}

#[test]
fn new_index_does_not_reuse_earlier_build_cursor() {
    let mut fixture = half_built();
    define_indexes(&mut fixture, "b");
    fixture.restart();
    fixture.advance_ms(5_000);
    assert_eq!(fixture.table_contents(Table::Index).len(), 200);
}
