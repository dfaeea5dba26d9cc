//! The tree representation of a JSON object, with merge patching and serialization.

use std::{collections::BTreeMap, sync::LazyLock};

use bytes::Bytes;
use quorate_wire::ContentType;

/// The fields of an object, by their unescaped names.
pub type Object = BTreeMap<String, Json>;

/// The value of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Json {
    /// A scalar, `null` or an array, as it was written but without white space between tokens.
    Leaf(Bytes),
    /// A nested object.
    Object(Object),
}

impl Json {
    /// True for `null`, which in a patch removes its field.
    #[must_use]
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Leaf(text) if text == "null")
    }

    /// Appends the value as compact JSON.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Leaf(text) => out.extend_from_slice(text),
            Self::Object(object) => write_object(out, object),
        }
    }
}

/// Applies a merge patch (RFC 7396). The result is nested no deeper than `target` or `patch`.
pub fn merge_patch(target: &mut Object, patch: &Object) {
    for (name, change) in patch {
        let old = target.remove(name);
        let new = match change {
            Json::Leaf(_) if change.is_null() => continue,
            Json::Leaf(_) => change.clone(),
            Json::Object(changes) => {
                let mut object = match old {
                    Some(Json::Object(object)) => object,
                    Some(Json::Leaf(_)) | None => Object::new(),
                };
                merge_patch(&mut object, changes);
                Json::Object(object)
            }
        };
        target.insert(name.clone(), new);
    }
}

/// True if a merge patch removes fields, and sets none. Such a patch does not create a missing document.
#[must_use]
pub fn only_removes(patch: &Object) -> bool {
    !patch.is_empty()
        && patch.values().all(|change| match change {
            Json::Leaf(_) => change.is_null(),
            Json::Object(changes) => only_removes(changes),
        })
}

/// Counts the fields at all levels, except within arrays.
#[must_use]
pub fn count_fields(object: &Object) -> usize {
    let nested = object.values().map(|value| match value {
        Json::Leaf(_) => 0,
        Json::Object(object) => count_fields(object),
    });
    object.len() + nested.sum::<usize>()
}

/// Returns an object as compact JSON, with its fields in the order of their names.
#[must_use]
pub fn render(object: &Object) -> Bytes {
    let mut out = Vec::new();
    write_object(&mut out, object);
    // Memory budgets count a value's length, so it must not hold spare capacity.
    out.into_boxed_slice().into()
}

fn write_object(out: &mut Vec<u8>, object: &Object) {
    out.push(b'{');
    for (position, (name, value)) in object.iter().enumerate() {
        if position > 0 {
            out.push(b',');
        }
        write_quoted_field_name(out, name);
        out.push(b':');
        value.write(out);
    }
    out.push(b'}');
}

/// Appends a name as a JSON string.
#[expect(clippy::missing_panics_doc, reason = "writing to a vector cannot fail")]
pub fn write_quoted_field_name(out: &mut Vec<u8>, name: &str) {
    serde_json::to_writer(out, name).expect("writing to a vector cannot fail");
}

/// Returns the JSON pointer (RFC 6901) of a path of names.
pub fn json_pointer(path: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut pointer = String::new();
    for name in path {
        pointer.push('/');
        pointer.push_str(&name.as_ref().replace('~', "~0").replace('/', "~1"));
    }
    pointer
}

static CONTENT_TYPE: LazyLock<ContentType> =
    LazyLock::new(|| "application/json".parse().expect("a valid content type"));

/// Returns the media type `application/json`.
#[must_use]
pub fn json_content_type() -> ContentType {
    CONTENT_TYPE.clone()
}
