//! Checks JSON text and builds its tree, in one pass of `serde_json`.
//!
//! Serde returns either the raw text of a value or its parsed parts, and the caller must choose in advance.
//! Taking the raw text first would reparse it at each nesting level. The reader therefore peeks at the
//! value's first byte, and requests the parts of objects and arrays, but the raw text of scalars.

use std::{borrow::Cow, collections::BTreeSet, fmt, mem};

use bytes::Bytes;
use quorate_wire::{ErrorBody, ErrorCode};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor},
};
use serde_json::value::RawValue;

use super::tree::{Json, Object, json_pointer};

/// Maximum nesting depth of objects and arrays. The document itself is level 1.
pub const DEPTH_MAX: usize = 32;
/// Maximum number of fields, summed over all nesting levels. Fields within arrays do not count.
pub const FIELDS_MAX: usize = 1_024;
/// Maximum length of a field name, in bytes of unescaped UTF-8.
pub const NAME_BYTES_MAX: usize = 1_024;

const DUPLICATE_FIELD_ERROR: &str = "a field name is repeated";

/// The reason why a document or patch is invalid, and the position of the error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DocumentParseError(String);

impl From<DocumentParseError> for ErrorBody {
    fn from(error: DocumentParseError) -> Self {
        Self::new(ErrorCode::InvalidArgument, error.to_string()).not_applied()
    }
}

/// Reads a document or a patch. Its scalars share the memory of `text`.
///
/// # Errors
///
/// If the text is not a JSON object, repeats a name within one object, or exceeds [`DEPTH_MAX`],
/// [`FIELDS_MAX`] or [`NAME_BYTES_MAX`]. The caller limits its size.
pub fn parse(text: &Bytes) -> Result<Object, DocumentParseError> {
    parse_with_field_limit(text, FIELDS_MAX)
}

/// Like [`parse`], but allows `fields_max` fields instead of [`FIELDS_MAX`].
pub fn parse_with_field_limit(
    text: &Bytes,
    fields_max: usize,
) -> Result<Object, DocumentParseError> {
    match parse_value(text, 0, fields_max)? {
        Json::Object(object) => Ok(object),
        Json::Leaf(leaf) => {
            let kind = match leaf.first() {
                Some(b'[') => "an array",
                Some(b'"') => "a string",
                Some(b't' | b'f') => "a boolean",
                Some(b'n') => "null",
                _ => "a number",
            };
            Err(DocumentParseError(format!("the value is {kind}, not a JSON object")))
        }
    }
}

/// Reads any value that lies within `depth` objects.
pub(super) fn parse_value(
    text: &Bytes,
    depth: usize,
    fields_max: usize,
) -> Result<Json, DocumentParseError> {
    let unicode = str::from_utf8(text).map_err(|error| {
        let byte = error.valid_up_to() + 1;
        DocumentParseError(format!("the value is not JSON: invalid UTF-8 at byte {byte}"))
    })?;
    let mut reader = Reader {
        text,
        position: 0,
        depth,
        fields: 0,
        fields_max,
        array_text: Vec::new(),
        error_path: Vec::new(),
    };
    let mut parser = serde_json::Deserializer::from_str(unicode);
    let value = TreeBuilder(&mut reader).deserialize(&mut parser);
    let value = value.and_then(|value| parser.end().map(|()| value));
    value.map_err(|error| reader.describe_error(&error))
}

struct Reader<'a> {
    text: &'a Bytes,
    /// The byte offset just past the last name, scalar or opening bracket that was read.
    position: usize,
    depth: usize,
    fields: usize,
    fields_max: usize,
    /// The compact text, so far, of the outermost array that is being read.
    array_text: Vec<u8>,
    /// After an error: the path to the invalid value, innermost name first.
    error_path: Vec<String>,
}

impl Reader<'_> {
    /// Steps into the next value if it is an object or an array. False for a scalar.
    fn enter_container(&mut self) -> bool {
        let is_skipped =
            |byte: &u8| byte.is_ascii_whitespace() || matches!(byte, b',' | b':' | b']' | b'}');
        while self.text.get(self.position).is_some_and(is_skipped) {
            self.position += 1;
        }
        let opens = matches!(self.text.get(self.position), Some(b'{' | b'['));
        self.position += usize::from(opens);
        opens
    }

    /// Advances `position` past a name or scalar. `token` must be a slice of `text`.
    fn skip_token<'t>(&mut self, token: &'t RawValue) -> &'t [u8] {
        let token = token.get().as_bytes();
        self.position = token.as_ptr_range().end.addr() - self.text.as_ptr().addr();
        token
    }

    fn increase_depth<E: Error>(&mut self) -> Result<(), E> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(E::custom(format!(
                "the JSON is more than {DEPTH_MAX} levels deep (limit document_depth)"
            )));
        }
        Ok(())
    }

    /// Appends a closing bracket to `array_text`, replacing any trailing comma.
    fn append_closing_bracket(&mut self, bracket: u8) {
        self.array_text.pop_if(|last| *last == b',');
        self.array_text.push(bracket);
        self.depth -= 1;
    }

    fn describe_error(&self, error: &serde_json::Error) -> DocumentParseError {
        let prefix = if error.is_data() { "" } else { "the value is not JSON: " };
        let place = json_pointer(self.error_path.iter().rev());
        DocumentParseError(if place.is_empty() {
            format!("{prefix}{error}")
        } else {
            // Truncate the path, so that long field names cannot bloat the message.
            format!("{prefix}{error}, in {:?}", &place[..place.floor_char_boundary(256)])
        })
    }
}

fn unescape_name<E: Error>(quoted: &RawValue) -> Result<Cow<'_, str>, E> {
    let quoted = quoted.get();
    let name = if quoted.contains('\\') {
        let name = serde_json::from_str::<String>(quoted);
        Cow::Owned(name.map_err(|_| E::custom("a field name contains an unpaired surrogate"))?)
    } else {
        Cow::Borrowed(quoted.trim_matches('"'))
    };
    if name.len() > NAME_BYTES_MAX {
        return Err(E::custom(format!(
            "a field name has more than {NAME_BYTES_MAX} bytes (limit field_name_bytes)"
        )));
    }
    Ok(name)
}

/// Parses a value that is not inside an array into a [`Json`] tree.
struct TreeBuilder<'r, 'a>(&'r mut Reader<'a>);

impl<'a> DeserializeSeed<'a> for TreeBuilder<'_, 'a> {
    type Value = Json;

    fn deserialize<D: Deserializer<'a>>(self, parser: D) -> Result<Json, D::Error> {
        if self.0.enter_container() {
            return parser.deserialize_any(self);
        }
        let scalar = self.0.skip_token(<&RawValue>::deserialize(parser)?);
        Ok(Json::Leaf(self.0.text.slice_ref(scalar)))
    }
}

impl<'a> Visitor<'a> for TreeBuilder<'_, 'a> {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut fields: A) -> Result<Json, A::Error> {
        let reader = self.0;
        reader.increase_depth::<A::Error>()?;
        let mut object = Object::new();
        while let Some(quoted) = fields.next_key::<&RawValue>()? {
            reader.skip_token(quoted);
            let name = unescape_name::<A::Error>(quoted)?.into_owned();
            reader.fields += 1;
            let value = if object.contains_key(&name) {
                Err(Error::custom(DUPLICATE_FIELD_ERROR))
            } else if reader.fields > reader.fields_max {
                Err(Error::custom(format!(
                    "the JSON has more than {} fields (limit document_fields)",
                    reader.fields_max
                )))
            } else {
                fields.next_value_seed(TreeBuilder(reader))
            };
            let value = value.inspect_err(|_| reader.error_path.push(name.clone()))?;
            object.insert(name, value);
        }
        reader.depth -= 1;
        Ok(Json::Object(object))
    }

    fn visit_seq<A: SeqAccess<'a>>(self, elements: A) -> Result<Json, A::Error> {
        ArrayTextCopier(self.0).visit_seq(elements)?;
        Ok(Json::Leaf(mem::take(&mut self.0.array_text).into_boxed_slice().into()))
    }
}

/// Checks an array or a value within one, and appends it to `Reader::array_text`.
struct ArrayTextCopier<'r, 'a>(&'r mut Reader<'a>);

impl<'a> DeserializeSeed<'a> for ArrayTextCopier<'_, 'a> {
    type Value = ();

    fn deserialize<D: Deserializer<'a>>(self, parser: D) -> Result<(), D::Error> {
        if self.0.enter_container() {
            return parser.deserialize_any(self);
        }
        let scalar = self.0.skip_token(<&RawValue>::deserialize(parser)?);
        self.0.array_text.extend_from_slice(scalar);
        Ok(())
    }
}

impl<'a> Visitor<'a> for ArrayTextCopier<'_, 'a> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut fields: A) -> Result<(), A::Error> {
        let reader = self.0;
        reader.increase_depth::<A::Error>()?;
        reader.array_text.push(b'{');
        let mut names = BTreeSet::new();
        while let Some(quoted) = fields.next_key::<&RawValue>()? {
            let token = reader.skip_token(quoted);
            reader.array_text.extend_from_slice(token);
            reader.array_text.push(b':');
            let name = unescape_name::<A::Error>(quoted)?;
            let copied = if names.insert(name.clone()) {
                fields.next_value_seed(ArrayTextCopier(reader))
            } else {
                Err(Error::custom(DUPLICATE_FIELD_ERROR))
            };
            copied.inspect_err(|_| reader.error_path.push(name.into_owned()))?;
            reader.array_text.push(b',');
        }
        reader.append_closing_bracket(b'}');
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut elements: A) -> Result<(), A::Error> {
        let reader = self.0;
        reader.increase_depth::<A::Error>()?;
        reader.array_text.push(b'[');
        for index in 0_usize.. {
            let copied = elements.next_element_seed(ArrayTextCopier(reader));
            match copied.inspect_err(|_| reader.error_path.push(index.to_string()))? {
                Some(()) => reader.array_text.push(b','),
                None => break,
            }
        }
        reader.append_closing_bracket(b']');
        Ok(())
    }
}
