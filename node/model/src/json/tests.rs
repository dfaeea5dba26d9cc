//! Tests JSON validation, and checks merge patches against RFC 7396 and the `json_patch` crate.

use bytes::Bytes;
use proptest::{collection::vec, prelude::*, sample::Index};
use serde_json::{Value, json};

use super::*;

fn read(text: &str) -> Result<Object, DocumentParseError> {
    parse(&Bytes::copy_from_slice(text.as_bytes()))
}

fn parse_error(text: &str) -> String {
    read(text).unwrap_err().to_string()
}

#[test]
fn merge_patch_matches_rfc_7396_examples() {
    for [target, patch, result] in test_documents::RFC_EXAMPLES {
        let mut document = read(target).unwrap();
        merge_patch(&mut document, &read(patch).unwrap());
        assert_eq!(render(&document), *result);
    }
}

#[test]
fn parse_preserves_scalar_text() {
    for scalar in ["1.10", "-0", "1E+999", "123456789012345678901234567890", r#"" \u0061\ud800""#] {
        let text =
            format!(r#" {{ "b" : [ {scalar} , {{ "z" : [ ] , "y" : 1 }} ] , "a" : {scalar} }} "#);
        let compact = format!(r#"{{"a":{scalar},"b":[{scalar},{{"z":[],"y":1}}]}}"#);
        assert_eq!(render(&read(&text).unwrap()), compact);
    }
}

#[test]
fn parse_error_reports_reason_and_position() {
    for (text, why, place) in [
        ("", "not JSON", "line 1 column 0"),
        ("{} x", "not JSON", "line 1 column 4"),
        ("{1:2}", "not JSON", "line 1 column 2"),
        ("{\"a\":\n{\"b\":x}}", "not JSON", r#"line 2 column 6, in "/a/b""#),
        (r#"{"a":]{}}"#, "not JSON", r#""/a""#),
        ("[{}]", "an array", "not a JSON object"),
        ("null", "null", "not a JSON object"),
        (r#"{"a":1,"\u0061":1}"#, "repeated", r#"column 15, in "/a""#),
        (r#"{"/~":[0,{"b":1,"\u0062":2}]}"#, "repeated", r#""/~1~0/1/b""#),
        (r#"{"a":{"\ud800":1}}"#, "surrogate", r#""/a""#),
    ] {
        let message = parse_error(text);
        assert!(message.contains(why) && message.ends_with(place), "{text}: {message}");
    }
    let error = parse(&Bytes::from_static(b"{\"\xff\":1}")).unwrap_err();
    assert!(error.to_string().ends_with("UTF-8 at byte 3"));
}

#[test]
fn parse_enforces_depth_name_and_field_limits() {
    let check = |limit: usize, why: &str, make: &dyn Fn(usize) -> String| {
        read(&make(limit)).unwrap();
        for beyond in [limit + 1, 50_000] {
            let message = parse_error(&make(beyond));
            assert!(message.contains(why) && message.len() < 400, "{message}");
        }
    };
    let objects = |n: usize| format!("{}1{}", r#"{"a":"#.repeat(n), "}".repeat(n));
    check(DEPTH_MAX, "deep", &objects);
    check(DEPTH_MAX - 2, "deep", &|n| format!(r#"{{"a":[{}]}}"#, objects(n)));
    check(DEPTH_MAX - 1, "deep", &|n| format!(r#"{{"a":{}{}}}"#, "[".repeat(n), "]".repeat(n)));
    check(NAME_BYTES_MAX, "bytes", &|n| format!(r#"{{"{}":1}}"#, "n".repeat(n)));
    check(FIELDS_MAX, "fields", &|n| {
        let inner: Value = (1..n).map(|name| (name.to_string(), json!([{"a": 1}]))).collect();
        json!({"a": inner}).to_string()
    });
}

proptest! {
    #[test]
    fn merge_patch_matches_json_patch_crate(
        mut theirs in test_documents::arbitrary_object(),
        patches in vec(test_documents::arbitrary_object(), 1..8),
    ) {
        let mut ours = read(&theirs.to_string()).unwrap();
        for patch in patches {
            json_patch::merge(&mut theirs, &patch);
            merge_patch(&mut ours, &read(&format!("{patch:#}")).unwrap());
            prop_assert_eq!(render(&ours), theirs.to_string());
        }
    }

    #[test]
    fn parse_agrees_with_serde_json_on_corrupt_text(
        document in test_documents::arbitrary_object(),
        changes in vec((any::<Index>(), prop::sample::select(&b"{}[],:\" 1\\"[..])), 1..3),
    ) {
        let mut text = format!("{document:#}").into_bytes();
        for (place, byte) in changes {
            *place.get_mut(&mut text) = byte;
        }
        let theirs = serde_json::from_slice::<Value>(&text).ok().filter(Value::is_object);
        match parse(&text.into()) {
            Ok(ours) => {
                let ours: Value = serde_json::from_slice(&render(&ours)).unwrap();
                prop_assert_eq!(Some(ours), theirs);
            }
            Err(error) => prop_assert!(theirs.is_none() || error.to_string().contains("repeated")),
        }
    }
}
