//! Tests documents: the read before a patch, and the responses to writes.

use quorate_wire::UpdateKind;

use super::*;

fn write(fixture: &mut Fixture, text: &'static str, change: impl FnOnce(&mut WriteRequest)) -> u64 {
    fixture.put("ada", |write| {
        write.bucket = "document".to_owned();
        write.update = UpdateKind::Patch;
        write.value = Some(text.into());
        write.w = Some(1);
        change(write);
    })
}

#[test]
fn patch_proceeds_after_failed_pre_read_unless_required() {
    for (text, w, sloppy, proceeds) in [
        (r#"{"a":1}"#, 1, false, true),
        (r#"{"a":null}"#, 1, false, true),
        (r#"{"a":1}"#, 2, true, true),
        (r#"{"a":1}"#, 2, false, false),
        (r#"{"a":{"b":null}}"#, 2, true, false),
    ] {
        let mut fixture = with_bucket("document");
        let patch = write(&mut fixture, text, |write| {
            write.w = Some(w);
            write.sloppy = Some(sloppy);
        });
        assert_eq!(fixture.take_replicate_messages(), [], "it reads first");
        for _ in 0..2 {
            for (from, id) in take_fetches(&mut fixture) {
                fixture.receive_from(from, fetch_reply(id, ReplicaKeyState::Unreadable));
            }
        }
        assert_eq!(fixture.take_replicate_messages().is_empty(), !proceeds, "{text} {w} {sloppy}");
        assert!(proceeds || fixture.error_code(patch) == "unavailable");
    }
}

#[test]
fn patch_response_has_document_conflicts_and_new_field_count() {
    let mut fixture = with_bucket("document");
    for text in [r#"{"a":1}"#, r#"{"a":2}"#] {
        write(&mut fixture, text, |write| {
            write.update = UpdateKind::Set;
            write.blind = true;
        });
        respond_to_fetches(&mut fixture);
        fixture.advance_ms(5);
    }
    let patch = write(&mut fixture, r#"{"c":1,"b":1}"#, |_| {});
    respond_to_fetches(&mut fixture);
    let reply = fixture.expect_written(patch);
    assert_eq!(reply.siblings[0].value, Some(r#"{"a":2,"b":1,"c":1}"#.into()));
    assert_eq!(reply.siblings[0].conflicts["/a"], ["1"]);
    assert_eq!(reply.number, Some(2));
}

#[test]
fn backdated_blind_put_has_the_usual_field_limit() {
    let fields: Vec<_> = (0..1_025).map(|n| format!(r#""{n}":0"#)).collect();
    let mut fixture = with_bucket("document");
    let put = write(&mut fixture, "", |write| {
        write.update = UpdateKind::Set;
        write.value = Some(format!("{{{}}}", fields.join(",")).into());
        write.blind = true;
        write.retry = true;
        write.issued_ms = 1;
    });
    assert!(matches!(fixture.reply_for(put), Some(Response::Error(_))));
}

/// The CLI relies on this error code to probe whether it may send restore requests.
#[test]
fn restore_without_a_bucket_fails_with_unknown_bucket() {
    let mut fixture = with_bucket("document");
    let restore = fixture.request(Request::Restore(WriteRequest {
        key: "probe".into(),
        value: Some("".into()),
        restore: Some(Box::default()),
        ..WriteRequest::default()
    }));
    assert_eq!(fixture.error_code(restore), "unknown_bucket");
}

#[test]
fn a_patch_sends_only_its_fields() {
    let fields: Vec<_> = (0..500).map(|n| format!(r#""field{n}":0"#)).collect();
    for ttl_ms in [None, Some(60_000)] {
        let mut fixture = with_bucket("document");
        write(&mut fixture, "", |write| {
            write.value = Some(format!("{{{}}}", fields.join(",")).into());
        });
        respond_to_fetches(&mut fixture);
        fixture.advance_ms(5);
        fixture.take_replicate_messages();
        write(&mut fixture, r#"{"field1":1,"field2":null}"#, |write| {
            write.ttl_ms = ttl_ms;
        });
        respond_to_fetches(&mut fixture);
        let sizes = fixture.take_sent_messages(|message| {
            let Message::Replicate { record, .. } = message else {
                return None;
            };
            Some(record.len())
        });
        assert_eq!(sizes.len(), 2);
        assert!(sizes.iter().all(|(_, size)| (1..250).contains(size)), "{sizes:?}");
    }
}
