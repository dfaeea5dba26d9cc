//! Finds fields in a JSON document by their JSON pointers (RFC 6901).
//!
//! Indexes do this for each write, under the node's lock, so one pass over an object or array serves all
//! pointers through it, without building a tree. Other fields are checked only for syntax: an out-of-range
//! number or an unpaired surrogate there does not prevent indexing the document.

use std::{borrow::Cow, fmt};

use serde::{
    Deserialize, Deserializer as _,
    de::{IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_json::{Deserializer, value::RawValue};

/// Why a pointer cannot be followed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PointerLookupError {
    /// The document is not JSON.
    #[error("{0}")]
    Syntax(String),
    /// The pointer asks for a field of a string, a number, a boolean, or an array with elements.
    #[error("the path leads through a value that is not an object")]
    NotAnObject,
}

impl PointerLookupError {
    fn new(error: impl fmt::Display) -> Self {
        Self::Syntax(error.to_string())
    }
}

/// The raw JSON text of a field; `None` if the document has no such field.
pub type FieldLookup<'a> = Result<Option<&'a RawValue>, PointerLookupError>;

#[cfg(debug_assertions)]
thread_local! {
    /// How many bytes this thread has parsed, for the tests of costs.
    pub static PARSED_BYTES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Returns the field that a pointer names. A value that is not an object has no named fields.
pub fn extract_field<'a>(document: &'a [u8], pointer: &str) -> FieldLookup<'a> {
    match extract_fields(document, &[pointer]).swap_remove(0) {
        Err(PointerLookupError::NotAnObject) => Ok(None),
        field @ (Ok(_) | Err(PointerLookupError::Syntax(_))) => field,
    }
}

/// Returns one field for each pointer. If an object repeats a name, the last one counts.
pub(crate) fn extract_fields<'a>(document: &'a [u8], pointers: &[&str]) -> Vec<FieldLookup<'a>> {
    match str::from_utf8(document) {
        Ok(json) => resolve_pointers(json, pointers),
        Err(error) => vec![Err(PointerLookupError::new(error)); pointers.len()],
    }
}

/// The pointers that lead through one child of an object or array.
#[derive(Default)]
struct PointerPrefixGroup<'a, 'p> {
    name: String,
    /// The name as a position in an array, if it is a number.
    position: Option<usize>,
    child: Option<&'a RawValue>,
    /// For each pointer, its index in the list of results.
    result_indexes: Vec<usize>,
    /// Each pointer's remaining path, relative to the child.
    suffixes: Vec<&'p str>,
}

/// Recurses once for each name of the longest pointer, however deep the document is.
fn resolve_pointers<'a>(json: &'a str, pointers: &[&str]) -> Vec<FieldLookup<'a>> {
    #[cfg(debug_assertions)]
    PARSED_BYTES.set(PARSED_BYTES.get().wrapping_add(json.len()));
    // An empty pointer refers to `json` itself. The loop below overwrites the results of all other pointers.
    let itself = pointers.contains(&"").then(|| serde_json::from_str(json));
    let mut fields = vec![itself.transpose().map_err(PointerLookupError::new); pointers.len()];
    let mut groups = group_by_first_segment(pointers);
    if groups.is_empty() {
        return fields;
    }
    let parsed = find_selected_child_values(json, &mut groups).map_err(PointerLookupError::new);
    for group in groups {
        let found = match parsed.clone().map(|()| group.child) {
            Ok(Some(child)) => resolve_pointers(child.get(), &group.suffixes),
            Ok(None) if !can_descend_into(json, &group) => {
                vec![Err(PointerLookupError::NotAnObject); group.result_indexes.len()]
            }
            nothing @ (Ok(None) | Err(_)) => vec![nothing; group.result_indexes.len()],
        };
        for (slot, field) in group.result_indexes.into_iter().zip(found) {
            fields[slot] = field;
        }
    }
    fields
}

/// False if the path runs into a non-null scalar, or applies a field name to a non-empty array.
fn can_descend_into(json: &str, group: &PointerPrefixGroup<'_, '_>) -> bool {
    let json = json.trim();
    match json.strip_prefix('[') {
        Some(elements) => group.position.is_some() || elements.trim_start() == "]",
        None => json.starts_with('{') || json == "null",
    }
}

/// Groups the pointers by their first name.
fn group_by_first_segment<'a, 'p>(pointers: &[&'p str]) -> Vec<PointerPrefixGroup<'a, 'p>> {
    let mut groups: Vec<PointerPrefixGroup<'a, 'p>> = Vec::new();
    for (slot, pointer) in pointers.iter().enumerate() {
        let Some(path) = pointer.strip_prefix('/') else {
            continue;
        };
        let (name, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
        let name = name.replace("~1", "/").replace("~0", "~");
        let known = groups.iter().position(|group| group.name == name);
        let at = known.unwrap_or_else(|| {
            groups.push(PointerPrefixGroup {
                position: name.parse().ok(),
                name,
                ..PointerPrefixGroup::default()
            });
            groups.len() - 1
        });
        groups[at].result_indexes.push(slot);
        groups[at].suffixes.push(rest);
    }
    groups
}

/// Validates `json`, and stores in each pointer group the child value that its name selects.
fn find_selected_child_values<'a>(
    json: &'a str,
    groups: &mut [PointerPrefixGroup<'a, '_>],
) -> serde_json::Result<()> {
    let mut parser = Deserializer::from_str(json);
    if json.trim_start().starts_with(['{', '[']) {
        parser.deserialize_any(ChildValueVisitor(groups))?;
    } else {
        IgnoredAny::deserialize(&mut parser)?;
    }
    parser.end()
}

/// Returns the content of a JSON string in UTF-8, in which an unpaired surrogate is encoded like a character.
/// `None` for other types.
pub(super) fn string_bytes(json: &RawValue) -> Option<Cow<'_, [u8]>> {
    /// The content is copied only if it has escapes.
    #[derive(Deserialize)]
    struct Content<'a>(#[serde(borrow)] Cow<'a, [u8]>);

    let text = Some(json.get()).filter(|text| text.starts_with('"'))?;
    serde_json::from_str(text).ok().map(|Content(bytes)| bytes)
}

struct ChildValueVisitor<'b, 'a, 'p>(&'b mut [PointerPrefixGroup<'a, 'p>]);

impl<'a> Visitor<'a> for ChildValueVisitor<'_, 'a, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut object: A) -> Result<(), A::Error> {
        while let Some((name, child)) = object.next_entry()? {
            let name = string_bytes(name).unwrap_or_default();
            if let Some(group) = self.0.iter_mut().find(|group| *group.name.as_bytes() == *name) {
                group.child = Some(child);
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut array: A) -> Result<(), A::Error> {
        let mut position = 0;
        while let Some(child) = array.next_element()? {
            for group in self.0.iter_mut().filter(|group| group.position == Some(position)) {
                group.child = Some(child);
            }
            position += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};
    use serde_json::Value;

    use super::*;

    /// Small documents, with repeated and escaped names.
    fn document() -> impl Strategy<Value = String> {
        let scalar = select(vec!["null", " 1 ", r#""x""#]).prop_map(str::to_owned);
        scalar.prop_recursive(3, 20, 4, |inner| {
            let member = (select(vec!["a", r"\u0061", "0", "/~", ""]), inner.clone());
            let member = member.prop_map(|(name, value)| format!(r#""{name}":{value}"#));
            prop_oneof![
                vec(inner, 0..3).prop_map(|all| format!("[{}]", all.join(","))),
                vec(member, 0..5).prop_map(|all| format!(" {{{}}}", all.join(","))),
            ]
        })
    }

    proptest! {
        #[test]
        fn extract_fields_matches_full_json_parse(
            document in document(),
            pointers in vec("(/(a|0|1|~1~0|)){0,3}", 1..8),
        ) {
            let pointers: Vec<&str> = pointers.iter().map(String::as_str).collect();
            let tree: Value = serde_json::from_str(&document).unwrap();
            for (pointer, field) in pointers.iter().zip(extract_fields(document.as_bytes(), &pointers)) {
                prop_assert!(!matches!(field, Err(PointerLookupError::Syntax(_))));
                let field = field.ok().flatten().map(|field| field.get().parse::<Value>().unwrap());
                prop_assert_eq!(field.as_ref(), tree.pointer(pointer));
            }
            let broken = document + "]";
            prop_assert!(extract_fields(broken.as_bytes(), &pointers).iter().all(Result::is_err));
        }
    }
}
