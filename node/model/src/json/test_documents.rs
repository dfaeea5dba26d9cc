//! Documents and patches for tests.

use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Value, json};

/// The examples of RFC 7396 in which all three are objects: the target, the patch and the result.
pub(crate) const RFC_EXAMPLES: &[[&str; 3]] = &[
    [
        r#"{"a":"b","c":{"d":"e","f":"g"}}"#,
        r#"{"a":"z","c":{"f":null}}"#,
        r#"{"a":"z","c":{"d":"e"}}"#,
    ],
    [
        r#"{"title": "Goodbye!", "author": {"givenName": "John", "familyName": "Doe"},
            "tags": ["example", "sample"], "content": "This will be unchanged"}"#,
        r#"{"title": "Hello!", "phoneNumber": "+01-123-456-7890", "author": {"familyName": null},
            "tags": ["example"]}"#,
        concat!(
            r#"{"author":{"givenName":"John"},"content":"This will be unchanged","#,
            r#""phoneNumber":"+01-123-456-7890","tags":["example"],"title":"Hello!"}"#
        ),
    ],
    [r#"{"a":"b"}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#],
    [r#"{"a":"b"}"#, r#"{"b":"c"}"#, r#"{"a":"b","b":"c"}"#],
    [r#"{"a":"b"}"#, r#"{"a":null}"#, "{}"],
    [r#"{"a":"b","b":"c"}"#, r#"{"a":null}"#, r#"{"b":"c"}"#],
    [r#"{"a":["b"]}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#],
    [r#"{"a":"c"}"#, r#"{"a":["b"]}"#, r#"{"a":["b"]}"#],
    [r#"{"a":{"b":"c"}}"#, r#"{"a":{"b":"d","c":null}}"#, r#"{"a":{"b":"d"}}"#],
    [r#"{"a":[{"b":"c"}]}"#, r#"{"a":[1]}"#, r#"{"a":[1]}"#],
    [r#"{"e":null}"#, r#"{"a":1}"#, r#"{"a":1,"e":null}"#],
    ["{}", r#"{"a":{"bb":{"ccc":null}}}"#, r#"{"a":{"bb":{}}}"#],
    // In the RFC, this target is the array itself. A document can have one only as a field.
    [r#"{"x":[1,2]}"#, r#"{"x":{"a":"b","c":null}}"#, r#"{"x":{"a":"b"}}"#],
];

/// Generates small objects from few field names, so that patches often hit an existing field.
pub(crate) fn arbitrary_object() -> impl Strategy<Value = Value> {
    let scalar = select(vec![json!(null), json!(null), json!(1), json!(true), json!("]}, {[\"")]);
    arbitrary_object_of(scalar.prop_recursive(4, 24, 3, |inner| {
        prop_oneof![
            1 => vec(inner.clone(), 0..3).prop_map(Value::Array),
            4 => arbitrary_object_of(inner),
        ]
    }))
}

fn arbitrary_object_of(value: impl Strategy<Value = Value>) -> impl Strategy<Value = Value> {
    let name = select(vec!["a", "a", "a", "b", "b", "a/b", "a\0", "", "~\"é"]);
    vec((name, value), 0..4).prop_map(|fields| fields.into_iter().collect::<Value>())
}
