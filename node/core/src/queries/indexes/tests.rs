//! Counts how often a node parses a document for its indexes.

use bytes::Bytes;
use quorate_model::storage::{
    Table, json_pointer::PARSED_BYTES, lost_range::LostTokenRange, secondary_index,
};
use quorate_wire::{BucketChange, IndexInfo, Response};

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

#[test]
fn index_entries_of_siblings_are_limited() {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(5_000);
    create_indexes(&mut fixture, "a");
    let key = "k".repeat(4_000);
    let put = |fixture: &mut Fixture, context: Option<Bytes>| {
        fixture.put(&key, |write| {
            write.value = Some(format!(r#"{{"a":{:?}}}"#, ["x"; 64]).into());
            write.context = context;
        })
    };
    let first = put(&mut fixture, None);
    let context = fixture.expect_written(first).context.clone();
    for _ in 0..9 {
        let sibling = put(&mut fixture, None);
        fixture.expect_written(sibling);
    }
    // Lower the limit to simulate a record that a merge has made too large.
    fixture.node.shared.cluster.limits.siblings_bytes_max = 10_000;
    let grown = put(&mut fixture, None);
    let reply = fixture.reply_for(grown);
    assert!(matches!(reply, Some(Response::Error(error)) if error.message.contains("index_bytes")));
    let replaced = put(&mut fixture, Some(context));
    fixture.expect_written(replaced);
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
    assert_eq!(secondary_index::extract_terms(&index, document.as_bytes()), [b"x"]);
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
