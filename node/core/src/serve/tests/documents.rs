//! Documents: the read before a patch, and what the answers carry.

use quorate_ring::ClusterVersion;
use quorate_wire::Update;

use super::*;

fn write(fixture: &mut Fixture, text: &'static str, change: impl FnOnce(&mut WriteRequest)) -> u64 {
    fixture.put("ada", |write| {
        write.bucket = "document".to_owned();
        write.update = Update::Patch;
        write.value = Some(text.into());
        write.w = Some(1);
        change(write);
    })
}

#[test]
fn a_patch_whose_read_fails_goes_on_unless_it_has_promised_more() {
    for (text, w, sloppy, goes_on) in [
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
        assert_eq!(fixture.copies(), [], "it reads first");
        for _ in 0..2 {
            for (from, id) in fetches(&mut fixture) {
                fixture.answer(from, fetched(id, ReplicaState::Unreadable));
            }
        }
        assert_eq!(fixture.copies().is_empty(), !goes_on, "{text} {w} {sloppy}");
        assert!(goes_on || fixture.code(patch) == "unavailable");
    }
}

#[test]
fn the_answer_to_a_patch_has_the_document_its_conflicts_and_the_number_of_new_fields() {
    let mut fixture = with_bucket("document");
    for text in [r#"{"a":1}"#, r#"{"a":2}"#] {
        write(&mut fixture, text, |write| {
            write.update = Update::Set;
            write.blind = true;
        });
        agree_on_gets(&mut fixture);
        fixture.pass(5);
    }
    let patch = write(&mut fixture, r#"{"c":1,"b":1}"#, |_| {});
    agree_on_gets(&mut fixture);
    let reply = fixture.written(patch);
    assert_eq!(
        reply.siblings[0].value,
        Some(r#"{"a":2,"b":1,"c":1}"#.into())
    );
    assert_eq!(reply.siblings[0].conflicts["/a"], ["1"]);
    assert_eq!(reply.number, Some(2));
}

#[test]
fn no_flags_raise_the_limits_except_for_the_restore_of_0_3_0_before_finalizing() {
    let fields: Vec<_> = (0..1_025).map(|n| format!(r#""{n}":0"#)).collect();
    for (version, issued_ms, is_accepted) in [
        (ClusterVersion::V1, 1, true),
        (ClusterVersion::V1, 0, false),
        (ClusterVersion::V2, 1, false),
    ] {
        let mut fixture = with_bucket("document");
        let mut config = fixture.config();
        config.version = version;
        fixture.node.shared.cluster.config = config.into();
        let put = write(&mut fixture, "", |write| {
            write.update = Update::Set;
            write.value = Some(format!("{{{}}}", fields.join(",")).into());
            write.blind = true;
            write.retry = true;
            write.issued_ms = issued_ms;
        });
        agree_on_gets(&mut fixture);
        assert_eq!(
            matches!(fixture.reply(put), Some(Response::Written(_))),
            is_accepted
        );

        // The CLI relies on these codes to find out whether it can restore.
        let restore = fixture.ask(Request::Restore(WriteRequest {
            key: "probe".into(),
            value: Some("".into()),
            restore: Some(Box::default()),
            ..WriteRequest::default()
        }));
        let code = if version == ClusterVersion::V1 {
            "invalid_argument"
        } else {
            "unknown_bucket"
        };
        assert_eq!(fixture.code(restore), code);
    }
}

#[test]
fn a_patch_sends_only_its_fields_once_the_upgrade_is_finalized() {
    let fields: Vec<_> = (0..500).map(|n| format!(r#""field{n}":0"#)).collect();
    for (version, ttl_ms, expected) in [
        (ClusterVersion::V1, None, 5_000..10_000),
        (ClusterVersion::V2, None, 1..250),
        (ClusterVersion::V2, Some(60_000), 1..250),
    ] {
        let mut fixture = with_bucket("document");
        let mut config = fixture.config();
        config.version = version;
        fixture.node.shared.cluster.config = config.into();
        write(&mut fixture, "", |write| {
            write.value = Some(format!("{{{}}}", fields.join(",")).into());
        });
        agree_on_gets(&mut fixture);
        fixture.pass(5);
        fixture.copies();
        write(&mut fixture, r#"{"field1":1,"field2":null}"#, |write| {
            write.ttl_ms = ttl_ms;
        });
        agree_on_gets(&mut fixture);
        let sizes = fixture.take(|message| {
            let Message::Replicate { record, .. } = message else {
                return None;
            };
            Some(record.len())
        });
        assert_eq!(sizes.len(), 2);
        assert!(
            sizes.iter().all(|(_, size)| expected.contains(size)),
            "{sizes:?}"
        );
    }
}
