//! JSON documents and merge patches. An input is a document, a zero byte, and a patch.

use bytes::Bytes;
use quorate_model::json::{count_fields, merge_patch, parse, parse_with_field_limit, render};

/// Checks that a patched document round-trips through JSON, and that the patch is idempotent.
pub(crate) fn run(input: &[u8]) -> Option<()> {
    let mut parts = input.splitn(2, |byte| *byte == 0).map(Bytes::copy_from_slice);
    let mut document = parse(&parts.next()?).ok()?;
    let patch = parse(&parts.next()?).ok()?;
    merge_patch(&mut document, &patch);
    let text = render(&document);
    assert!(text.len() < input.len());
    let mut again = parse_with_field_limit(&text, count_fields(&document)).unwrap();
    assert_eq!(again, document);
    merge_patch(&mut again, &patch);
    assert_eq!(again, document);
    Some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let document = r#"{"a": {"b": 1.10e-3, "\u0063\n": "é"}, "d": [true, {"e": [], "f": null}]}"#;
    let patches = ["{}", r#"{"a":{"b":null},"d":{"e":{}}}"#, document];
    patches.map(|patch| format!("{document}\0{patch}").into_bytes()).into()
}
