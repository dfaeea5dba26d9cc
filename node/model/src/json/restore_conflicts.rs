//! Validates the conflicting field values of a document, and assigns them to writes that recreate them.
//!
//! One write can set only one value of a field, and none below a value that is not an object. So the values
//! are spread over numbered *layers*, each of which is one write. A field's values take successive layers,
//! after those of its ancestors' values. Written with falling timestamps, the layers recreate the conflicts.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_wire::{Conflicts, ErrorBody, ErrorCode};

use super::{
    reader::{self, DEPTH_MAX, NAME_BYTES_MAX},
    tree::{self, Json, Object},
};
use crate::limits::RestoreLimits;

/// The conflicts of a field and of all fields below it. The root, which is the document, has no values.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConflictTree {
    /// The JSON texts of the field's losing values, highest rank first.
    pub(crate) values: Vec<Bytes>,
    /// Each child has values, or a descendant with values.
    pub(crate) children: BTreeMap<String, Self>,
}

impl ConflictTree {
    /// Validates conflicts, and arranges them by path.
    ///
    /// # Errors
    ///
    /// `invalid_argument` if a name is not a JSON pointer to a field, if a value is an object or invalid
    /// JSON, or if the conflicts exceed `limits`.
    pub fn new(conflicts: &Conflicts, limits: RestoreLimits) -> Result<Self, ErrorBody> {
        let mut root = Self::default();
        let (mut field_count, mut value_count) = (0, 0);
        for (pointer, values) in conflicts {
            let invalid = |why: &str| {
                let pointer = &pointer[..pointer.floor_char_boundary(256)];
                let message = format!("invalid conflicts entry {pointer:?}: {why}");
                ErrorBody::new(ErrorCode::InvalidArgument, message).not_applied()
            };
            let path = parse_pointer(pointer)
                .ok_or_else(|| invalid("its name must be a JSON pointer to a field"))?;
            if values.is_empty() {
                continue;
            }
            let depth = path.len();
            let mut field = &mut root;
            for name in path {
                field_count += usize::from(!field.children.contains_key(&name));
                field = field.children.entry(name).or_default();
            }
            value_count += values.len();
            if field_count > limits.fields || value_count > limits.conflicts {
                return Err(invalid(&format!(
                    "the conflicts have more than {} values or {} fields (limit restored_conflicts), \
                     so raise the bucket's siblings_max",
                    limits.conflicts, limits.fields
                )));
            }
            for value in values {
                if value.trim_ascii_start().starts_with(b"{") {
                    return Err(invalid("its values must not be objects"));
                }
                match reader::parse_value(value, depth, 0) {
                    Ok(Json::Leaf(text)) => field.values.push(text),
                    Ok(Json::Object(_)) => unreachable!("an object begins with a brace"),
                    Err(error) => return Err(invalid(&error.to_string())),
                }
            }
        }
        Ok(root)
    }

    /// Returns the number of layers.
    pub(crate) fn layer_count(&self) -> usize {
        self.values.len() + self.children.values().map(Self::layer_count).max().unwrap_or(0)
    }

    /// Returns each layer as a JSON document. Each repeats the names of its fields, so together they can be
    /// much larger than the conflicts.
    pub fn layer_documents(&self) -> Vec<Bytes> {
        self.layers_below().iter().map(tree::render).collect()
    }

    /// Returns the layers that follow those of this field's own values.
    fn layers_below(&self) -> Vec<Object> {
        let mut layers = Vec::new();
        for (name, child) in &self.children {
            let leaves = child.values.iter().cloned().map(Json::Leaf);
            let objects = child.layers_below().into_iter().map(Json::Object);
            for (at, value) in leaves.chain(objects).enumerate() {
                if at == layers.len() {
                    layers.push(Object::new());
                }
                layers[at].insert(name.clone(), value);
            }
        }
        layers
    }
}

/// Returns the names in a JSON pointer. `None` unless a document can have a field there.
fn parse_pointer(pointer: &str) -> Option<Vec<String>> {
    let names = pointer.strip_prefix('/')?.split('/').take(DEPTH_MAX + 1);
    let path: Vec<_> = names.map(|name| name.replace("~1", "/").replace("~0", "~")).collect();
    let fits = path.len() <= DEPTH_MAX && path.iter().all(|name| name.len() <= NAME_BYTES_MAX);
    fits.then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(fields: &[(&str, &str)]) -> Result<ConflictTree, ErrorBody> {
        let fields = fields.iter().map(|&(pointer, values)| {
            (pointer.to_owned(), values.split(' ').map(|text| text.to_owned().into()).collect())
        });
        ConflictTree::new(
            &fields.collect(),
            RestoreLimits { siblings: 0, fields: 40, conflicts: 4 },
        )
    }

    #[test]
    fn conflict_layers_separate_values_of_overlapping_paths() {
        let found = tree(&[("/a", "1.10"), ("/a/b", "2 null"), ("/c~1~01", "[\t]")]).unwrap();
        let expected = [r#"{"a":1.10,"c/~1":[]}"#, r#"{"a":{"b":2}}"#, r#"{"a":{"b":null}}"#];
        assert_eq!(found.layer_documents(), expected);
        assert_eq!(found.layer_count(), expected.len());
    }

    #[test]
    fn conflicts_reject_bad_pointers_and_values() {
        let (deepest, long) = ("/a".repeat(DEPTH_MAX), format!("/{}", "a".repeat(9_999)));
        tree(&[(&deepest, "1")]).unwrap();
        let too_deep = format!("{deepest}/a");
        let pointers = ["", "a/b", &too_deep, &long].map(|pointer| (pointer, "1"));
        let values = ["{}", "\n{}", r#"1,"b":2"#, "", "[1"].map(|value| ("/a", value));
        for field in pointers.into_iter().chain(values).chain([(&deepest[..], "[]")]) {
            let error = tree(&[field]).unwrap_err();
            assert!(error.message.len() < 500, "{field:?}");
        }
    }

    #[test]
    fn values_and_fields_are_limited_over_all_conflicts() {
        let [first, second] = ["/a", "/b"].map(|name| name.repeat(21));
        for fields in [[("/a", "1 2 3"), ("/b", "4 5")], [(&first[..], "1"), (&second[..], "2")]] {
            let error = tree(&fields).unwrap_err();
            assert!(error.message.contains("restored_conflicts"), "{error:?}");
        }
    }
}
