//! The limits on the size of a record, of its conflicts in a response, and of the reads before writes.

use quorate_wire::{UpdateKind, Version, value_version::CONFLICT_JSON_POINTER_BYTES_MAX};

use super::*;

/// Sets `count` fields whose pointers have about 30 kB each.
fn nested_document(count: usize, value: &str) -> String {
    let opening = format!(r#"{{"{}":"#, "a".repeat(1_000)).repeat(30);
    let fields: Vec<_> = (0..count).map(|field| format!(r#""{field}":{value}"#)).collect();
    format!("{opening}{{{}}}{}", fields.join(","), "}".repeat(30))
}

fn begin_patch(fixture: &mut Fixture, text: String, blind: bool) -> u64 {
    fixture.put("key", |write| {
        write.bucket = "document".to_owned();
        write.update = UpdateKind::Patch;
        write.value = Some(text.into());
        write.blind = blind;
        write.w = Some(1);
    })
}

fn patch(fixture: &mut Fixture, text: String, blind: bool) -> u64 {
    let request = begin_patch(fixture, text, blind);
    respond_to_fetches(fixture);
    fixture.advance_ms(5);
    request
}

fn read(fixture: &mut Fixture, all_conflicts: bool) -> Version {
    let get = fixture.request(Request::Get(GetRequest {
        bucket: "document".to_owned(),
        key: "key".into(),
        all_conflicts,
        timeout_ms: 1_000,
        ..GetRequest::default()
    }));
    respond_to_fetches(fixture);
    fixture.expect_get_reply(get).siblings[0].clone()
}

#[test]
fn oversized_record_can_be_read_and_shrunk_but_not_grown() {
    let fixture = &mut with_bucket("document");
    for value in ["1", "2"] {
        patch(fixture, nested_document(80, value), true);
    }
    // Lower the limit to simulate a record that a merge has made too large.
    fixture.node.shared.cluster.limits.siblings_bytes_max = 0;
    let usual = read(fixture, false);
    assert!(
        usual.conflicts.keys().map(String::len).sum::<usize>() <= CONFLICT_JSON_POINTER_BYTES_MAX
    );
    assert_eq!(usual.conflicts.len() + usual.omitted_conflicts as usize, 80);

    let before = fixture.table_contents(Table::Objects);
    let grown = patch(fixture, nested_document(1, "3"), true);
    let reply = fixture.reply_for(grown);
    assert!(
        matches!(reply, Some(Response::Error(error)) if error.message.contains("record_bytes"))
    );
    assert_eq!(fixture.table_contents(Table::Objects), before);

    patch(fixture, nested_document(1, "3"), false);
    let complete = read(fixture, true);
    assert_eq!((complete.conflicts.len(), complete.omitted_conflicts), (79, 0));
}

#[test]
fn patch_pre_read_counts_towards_memory_limit() {
    let fixture = &mut with_bucket("document");
    patch(fixture, format!(r#"{{"a":"{}"}}"#, "x".repeat(100_000)), false);
    fixture.node.shared.cluster.limits.request_bytes_max = 110_000;
    let [first, second] = [1, 2].map(|n| begin_patch(fixture, format!(r#"{{"n":{n}}}"#), false));
    assert_eq!(fixture.error_code(second), "overloaded");
    respond_to_fetches(fixture);
    fixture.expect_written(first);
    assert_eq!(fixture.node.shared.load.bytes, 0);
}
