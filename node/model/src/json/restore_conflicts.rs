//! Converts the conflicting field values of a document into writes that recreate them, for a restore.

use bytes::Bytes;
use quorate_wire::{Conflicts, ErrorBody, ErrorCode};

use super::{
    reader,
    tree::{self, Json, Object},
};

/// Spreads the values of `conflicts` over several documents, keeping the order of each field's values.
/// Writing the documents without a context and with decreasing timestamps recreates the conflicts.
///
/// # Errors
///
/// `invalid_argument` if a name is not a JSON pointer to a field, or a value is an object or invalid JSON.
pub fn conflicts_to_documents(conflicts: &Conflicts) -> Result<Vec<Bytes>, ErrorBody> {
    let mut layers: Vec<Object> = Vec::new();
    for (pointer, values) in conflicts {
        let path: Vec<_> = pointer.split('/').skip(1).map(unescape_pointer_segment).collect();
        if !pointer.starts_with('/')
            || path.len() > reader::DEPTH_MAX
            || values.iter().any(|value| value.starts_with(b"{"))
        {
            let message = format!(
                "invalid conflicts entry {pointer:?}: its name must be a JSON pointer to a field, \
                 and its values must not be objects"
            );
            return Err(ErrorBody::new(ErrorCode::InvalidArgument, message).not_applied());
        }
        let mut at = 0;
        let mut values = values.iter().peekable();
        while let Some(value) = values.peek() {
            if at == layers.len() {
                layers.push(Object::new());
            }
            if insert_at_path(&mut layers[at], &path, value) {
                values.next();
            }
            at += 1;
        }
    }
    let layers: Vec<_> = layers.iter().map(tree::render).collect();
    for layer in &layers {
        reader::parse_with_field_limit(layer, usize::MAX)?;
    }
    Ok(layers)
}

fn unescape_pointer_segment(name: &str) -> String {
    name.replace("~1", "/").replace("~0", "~")
}

/// Sets the field at `path`. Returns false if it exists, or if one of its ancestors is not an object.
fn insert_at_path(object: &mut Object, path: &[String], value: &Bytes) -> bool {
    match path {
        [name] if !object.contains_key(name) => {
            object.insert(name.clone(), Json::Leaf(value.clone()));
            true
        }
        [] | [_] => false,
        [name, below @ ..] => {
            let parent = object.entry(name.clone());
            match parent.or_insert_with(|| Json::Object(Object::new())) {
                Json::Object(inner) => insert_at_path(inner, below, value),
                Json::Leaf(_) => false,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layers(fields: &[(&str, &'static str)]) -> Result<Vec<Bytes>, ErrorBody> {
        let fields = fields.iter().map(|&(pointer, values)| {
            (pointer.to_owned(), values.split(' ').map(Bytes::from).collect())
        });
        conflicts_to_documents(&fields.collect())
    }

    #[test]
    fn conflict_layers_separate_values_of_overlapping_paths() {
        let found = layers(&[("/a", "1.10"), ("/a/b", "2 null"), ("/c~1~01", "[]")]);
        let expected = [r#"{"a":1.10,"c/~1":[]}"#, r#"{"a":{"b":2}}"#, r#"{"a":{"b":null}}"#];
        assert_eq!(found.unwrap(), expected);
    }

    #[test]
    fn conflict_layers_reject_bad_pointers_and_objects() {
        for field in [("", "1"), ("a/b", "1"), ("/a", "{}"), (&"/a".repeat(99), "1")] {
            assert!(layers(&[field]).is_err(), "{field:?}");
        }
    }
}
