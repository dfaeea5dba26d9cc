//! What an update keeps of a stored value, and when it fails instead.

use std::collections::BTreeSet;

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::*;
use crate::{
    Whole,
    api::format::{Json, MessagePack, view_of},
};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Note {
    #[serde(alias = "body", skip_serializing_if = "String::is_empty")]
    text: String,
    checks: Vec<Check>,
    prices: BTreeMap<String, f64>,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Check {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    done: bool,
    #[serde(alias = "title")]
    what: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    steps: Vec<Self>,
}

fn check(what: &str) -> Check {
    Check { what: what.to_owned(), ..Check::default() }
}

/// Changes the value of the last sibling, and returns the text that replaces all siblings.
fn update<T: Serialize + DeserializeOwned>(
    siblings: &[&'static str],
    change: impl Fn(&mut T),
) -> Result<String, Loss> {
    let mut value = serde_json::from_str(siblings.last().unwrap()).unwrap();
    change(&mut value);
    let stored: Vec<_> = siblings.iter().map(|text| Bytes::from(*text)).collect();
    let value = serde_json::to_vec(&value).unwrap();
    let restored = view_of::<T, Json>(Syntax::Json).restore(&stored, &value, Defaults::Omit)?;
    Ok(String::from_utf8(restored).unwrap())
}

#[test]
fn untouched_and_unknown_fields_keep_their_text() {
    let stored = r#"{"unknown": [1], "prices": {"eggs": 1.10, "milk": 2}}"#;
    assert_eq!(update(&[stored], |_: &mut Note| {}).unwrap(), stored);
    let changed = update(&[stored], |note: &mut Note| {
        note.prices.remove("milk");
        note.prices.insert("tea".to_owned(), 0.5);
    });
    assert_eq!(changed.unwrap(), r#"{"prices":{"eggs":1.10,"tea":0.5},"unknown":[1]}"#);
}

#[test]
fn alias_can_be_changed_and_removed_beside_unknown_fields() {
    let stored = [r#"{"body":"old","pinned":true}"#];
    let changed = update(&stored, |note: &mut Note| note.text = "new".to_owned());
    assert_eq!(changed.unwrap(), r#"{"text":"new","checks":[],"prices":{},"pinned":true}"#);
    let removed = update(&stored, |note: &mut Note| note.text.clear());
    assert_eq!(removed.unwrap(), r#"{"checks":[],"prices":{},"pinned":true}"#);
    let renamed = update(&[r#"[{"title":"a"}]"#], |all: &mut Vec<Check>| all[0] = check("b"));
    assert_eq!(renamed.unwrap(), r#"[{"what":"b"}]"#);
}

#[test]
fn elements_keep_their_unknown_fields() {
    type Change = fn(&mut Vec<Check>);
    let stored = [r#"[{"what":"a","x":1},{"what":"b","steps":[{"what":"c","x":3}],"x":2}]"#];
    let (a, b) = (r#"{"what":"a","x":1}"#, r#"{"what":"b","steps":[{"what":"c","x":3}],"x":2}"#);
    let cases: [(Change, String); 5] = [
        (|all| all.insert(0, check("z")), format!(r#"[{{"what":"z"}},{a},{b}]"#)),
        (|all| drop(all.remove(0)), format!("[{b}]")),
        (|all| all.reverse(), format!("[{b},{a}]")),
        (|all| all[0].done = true, format!(r#"[{{"done":true,"what":"a","x":1}},{b}]"#)),
        (
            |all| {
                all.remove(0);
                all[0].steps.push(check("d"));
            },
            r#"[{"what":"b","steps":[{"what":"c","x":3},{"what":"d"}],"x":2}]"#.to_owned(),
        ),
    ];
    for (change, expected) in cases {
        assert_eq!(update(&stored, change).unwrap(), expected);
    }
}

#[test]
fn element_that_cannot_be_recognised_fails_only_if_it_has_unknown_fields() {
    let rename = |all: &mut Vec<Check>| all[0].what.push('!');
    let remove = |all: &mut Vec<Check>| drop(all.remove(0));
    assert_eq!(update(&[r#"[{"what":"a","x":1}]"#], rename), Err(Loss::UnrecognisedElement));
    let twins = [r#"[{"what":"a","x":1},{"what":"a","x":2}]"#];
    assert_eq!(update(&twins, remove), Err(Loss::UnrecognisedElement));
    let known = [r#"[{"done":false,"what":"\u00e9"},{"what":"b","x":1}]"#];
    assert_eq!(update(&known, rename).unwrap(), r#"[{"what":"é!"},{"what":"b","x":1}]"#);
}

#[test]
fn elements_of_sets_and_tuples_keep_their_unknown_fields() {
    let set = [r#"[{"what":"b","x":2},{"what":"a","x":1}]"#];
    let smaller = update(&set, |set: &mut BTreeSet<Check>| drop(set.pop_first()));
    assert_eq!(smaller.unwrap(), r#"[{"what":"b","x":2}]"#);
    let whole = update(&[r#"[{"what":"a","x":1}]"#], |it: &mut Whole<Check>| it.what.push('!'));
    assert_eq!(whole.unwrap(), r#"[{"what":"a!","x":1}]"#);
}

#[test]
fn numbers_keep_the_digits_that_the_type_rounds_away() {
    let longer = update(&["[0.12345678901234567890,9007199254740993]"], |all: &mut Vec<f64>| {
        all.insert(0, 1.5);
    });
    assert_eq!(longer.unwrap(), "[1.5,0.12345678901234567890,9007199254740993]");
    let stored = [r#"[{"id":1,"n":123456789012345678901234567890}]"#];
    let changed = update(&stored, |all: &mut Value| all[0]["seen"] = json!(true));
    assert!(changed.unwrap().contains(":123456789012345678901234567890"));
    let replaced = update(&stored, |all: &mut Value| all[0]["id"] = json!(2));
    assert_eq!(replaced, Err(Loss::UnrecognisedElement));
}

#[test]
fn merged_value_gets_the_unknown_fields_of_all_siblings() {
    let siblings = [
        r#"{"checks":[{"what":"a","x":1}],"y":1,"z":0}"#,
        r#"{"checks":[{"what":"b","x":2}],"z":0}"#,
    ];
    let merged = update(&siblings, |note: &mut Note| note.checks.push(check("a")));
    let expected = r#"{"checks":[{"what":"b","x":2},{"what":"a","x":1}],"y":1,"z":0}"#;
    assert_eq!(merged.unwrap(), expected);
    let differing = update(&[r#"{"x":1}"#, r#"{"x":2}"#], |_: &mut Note| {});
    assert_eq!(differing, Err(Loss::DifferingSiblings));
}

#[test]
fn unknown_field_that_would_change_the_meaning_fails() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Shape {
        Ring { outer: u8, inner: u8 },
        Disc { outer: u8 },
        Square { side: u8 },
    }
    let disc =
        update(&[r#"{"side":1,"inner":2}"#], |it: &mut Shape| *it = Shape::Disc { outer: 3 });
    assert_eq!(disc, Err(Loss::Clash));
}

#[test]
fn message_pack_keeps_unknown_fields() {
    let stored = json!({"body": "old", "checks": [{"what": "a", "x": [1, null]}], "y": 2.5});
    let stored = quorate_wire::encode_body(&stored).unwrap();
    let mut note: Note = quorate_wire::decode_body(&stored).unwrap();
    note.text = "new".to_owned();
    note.checks.push(check("b"));
    let value = quorate_wire::encode_body(&note).unwrap();
    let view = view_of::<Note, MessagePack>(Syntax::MessagePack);
    let restored = view.restore(&[stored.into()], &value, Defaults::Omit).unwrap();
    let checks = json!([{"what": "a", "x": [1, null]}, {"what": "b"}]);
    let expected = json!({"text": "new", "checks": checks, "prices": {}, "y": 2.5});
    assert_eq!(quorate_wire::decode_body::<Value>(&restored).unwrap(), expected);
}

#[test]
fn deeply_nested_unknown_field_is_kept() {
    let nested = ["[".repeat(20_000), "]".repeat(20_000)].concat();
    let stored = format!(r#"{{"x":{nested}}}"#).leak();
    let changed = update(&[stored], |it: &mut Check| it.done = true);
    assert!(changed.unwrap() == format!(r#"{{"done":true,"x":{nested}}}"#));
}
