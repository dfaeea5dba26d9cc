//! The JSON line format of `export`, `import` and backups. Each line holds a key with all its values.
//!
//! ```text
//! {"key":"cart","siblings":[{"value":"milk"},{"value":"eggs","expires_at_ms":1798761600000}]}
//! ```
//!
//! An item of a sorted bucket also has the field `sort`, which backups and older exports omit if it is empty.
//! Keys, sort keys and values that are not UTF-8 are in `key_base64`, `sort_base64` and `value_base64`. A
//! line without siblings marks a deleted key, as in incremental backups. A sibling with a media type has
//! `content_type`. A document may have `conflicts`, in the same format as in the response to a get.

use std::{fmt, marker::PhantomData, mem};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use quorate_model::{json, limits::RestoreLimits};
use quorate_view::data::{ConflictsView, NameView, ValueView};
use quorate_wire::{
    BucketInfo, Conflicts, ContentType, Mode, Name, Version, frame::RESPONSE_BYTES_MAX,
};
use serde::{Deserialize, Deserializer, Serialize, de};
use serde_json::value::RawValue;

/// The maximum length of a record's line. It holds all siblings, and JSON may escape one byte as six.
pub(crate) const RECORD_LINE_BYTES_MAX: usize = 6 * RESPONSE_BYTES_MAX;

/// A key with all its live values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BulkRecord {
    /// The key, and the sort key of an item.
    pub key: Name,
    /// The values. A deleted key has none.
    pub siblings: Vec<BulkSibling>,
}

/// A value, when it expires, and its media type.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BulkSibling {
    /// The value.
    pub value: Bytes,
    /// When it expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    pub(crate) content_type: Option<ContentType>,
    pub(crate) conflicts: Conflicts,
}

impl BulkSibling {
    /// The number of bytes of the value and its conflicts.
    pub(crate) fn size_bytes(&self) -> usize {
        let conflicts = self
            .conflicts
            .iter()
            .map(|(pointer, values)| pointer.len() + values.iter().map(Bytes::len).sum::<usize>());
        self.value.len() + conflicts.sum::<usize>()
    }

    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at| at <= now_ms)
    }
}

#[derive(Serialize)]
struct RecordJsonView<'a> {
    #[serde(flatten)]
    key: NameView<'a>,
    siblings: Vec<SiblingJsonView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts: Option<ConflictsView<'a>>,
}

#[derive(Serialize)]
struct SiblingJsonView<'a> {
    #[serde(flatten)]
    value: ValueView<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a ContentType>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RecordJsonInput {
    key: Option<String>,
    key_base64: Option<String>,
    sort: Option<String>,
    sort_base64: Option<String>,
    #[serde(deserialize_with = "bounded_siblings")]
    siblings: Vec<SiblingJsonInput>,
    #[serde(default, deserialize_with = "bounded_conflicts")]
    conflicts: Conflicts,
}

/// Parses a list of at most `max` elements. That bounds the parser's memory, as a short element is much
/// larger than its JSON. The limits are those of a restore.
struct BoundedList<T> {
    max: usize,
    too_long: &'static str,
    element: PhantomData<T>,
}

impl<'de, T: Deserialize<'de>> de::Visitor<'de> for BoundedList<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
        let mut elements = Vec::new();
        while let Some(element) = list.next_element()? {
            if elements.len() == self.max {
                return Err(de::Error::custom(self.too_long));
            }
            elements.push(element);
        }
        Ok(elements)
    }
}

impl<'de, T: Deserialize<'de>> de::DeserializeSeed<'de> for BoundedList<T> {
    type Value = Vec<T>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Vec<T>, D::Error> {
        from.deserialize_seq(self)
    }
}

fn bounded_siblings<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<SiblingJsonInput>, D::Error> {
    let too_long = "the key has too many siblings (limit restored_siblings)";
    from.deserialize_seq(BoundedList {
        max: RestoreLimits::HIGHEST.siblings,
        too_long,
        element: PhantomData,
    })
}

fn bounded_conflicts<'de, D: Deserializer<'de>>(from: D) -> Result<Conflicts, D::Error> {
    struct ConflictsVisitor;

    impl<'de> de::Visitor<'de> for ConflictsVisitor {
        type Value = Conflicts;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a map")
        }

        fn visit_map<A: de::MapAccess<'de>>(self, mut fields: A) -> Result<Conflicts, A::Error> {
            let too_long = "the document has too many conflicts (limit restored_conflicts)";
            let mut conflicts = Conflicts::new();
            let mut left = RestoreLimits::HIGHEST.conflicts;
            while let Some(pointer) = fields.next_key()? {
                let max = left.checked_sub(1).ok_or_else(|| de::Error::custom(too_long))?;
                let values: Vec<&RawValue> =
                    fields.next_value_seed(BoundedList { max, too_long, element: PhantomData })?;
                left = max - values.len();
                let texts = values.iter().map(|value| Bytes::from(value.get().to_owned()));
                conflicts.insert(pointer, texts.collect());
            }
            Ok(conflicts)
        }
    }

    from.deserialize_map(ConflictsVisitor)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SiblingJsonInput {
    value: Option<String>,
    value_base64: Option<String>,
    expires_at_ms: Option<u64>,
    content_type: Option<ContentType>,
}

impl BulkRecord {
    /// Creates a record from the live versions that a read has returned.
    pub fn new(key: Name, versions: Vec<Version>) -> Self {
        let siblings = versions.into_iter().filter_map(|version| {
            Some(BulkSibling {
                value: version.value?,
                expires_at_ms: version.expires_at_ms,
                content_type: version.content_type,
                conflicts: version.conflicts,
            })
        });
        let mut siblings: Vec<BulkSibling> = siblings.collect();
        // Sort the siblings, so that equal records have equal lines.
        siblings.sort_unstable();
        Self { key, siblings }
    }

    /// Returns the record as a line of JSON, without a newline. Backups store the hash of this line.
    pub(crate) fn to_line(&self) -> Vec<u8> {
        self.to_listed_line(false)
    }

    /// Like `to_line`, but an item of a sorted bucket has even an empty sort key.
    pub fn to_listed_line(&self, is_sorted: bool) -> Vec<u8> {
        let siblings = self.siblings.iter().map(|sibling| SiblingJsonView {
            value: ValueView::new(&sibling.value),
            content_type: sibling.content_type.as_ref(),
            expires_at_ms: sibling.expires_at_ms,
        });
        let view = RecordJsonView {
            key: NameView::from_listed(&self.key.key, &self.key.sort, is_sorted),
            siblings: siblings.collect(),
            conflicts: self.siblings.first().and_then(|first| ConflictsView::new(&first.conflicts)),
        };
        // Serialising cannot fail, because all map keys are strings.
        serde_json::to_vec(&view).unwrap_or_default()
    }

    /// Parses a line that [`to_line`](Self::to_line) has written.
    pub(crate) fn parse(line: &[u8]) -> Result<Self, String> {
        let parsed: RecordJsonInput =
            serde_json::from_slice(line).map_err(|error| error.to_string())?;
        let key = decode_key([parsed.key, parsed.key_base64], [parsed.sort, parsed.sort_base64])?;
        if key.key.is_empty() {
            return Err("the key is empty".to_owned());
        }
        if !parsed.conflicts.is_empty() && parsed.siblings.len() != 1 {
            return Err(
                "a record with conflicts must have exactly one sibling, the document".to_owned()
            );
        }
        let mut conflicts = parsed.conflicts;
        let siblings = parsed.siblings.into_iter().map(|sibling| {
            Ok(BulkSibling {
                value: decode_text_or_base64("value", sibling.value, sibling.value_base64)?,
                content_type: sibling.content_type,
                conflicts: mem::take(&mut conflicts),
                expires_at_ms: sibling.expires_at_ms,
            })
        });
        Ok(Self { key, siblings: siblings.collect::<Result<_, String>>()? })
    }

    /// True for a document with concurrent values of a field.
    pub fn has_conflicts(&self) -> bool {
        self.siblings.iter().any(|value| !value.conflicts.is_empty())
    }

    /// True for a document that is too large for an ordinary put. Merging concurrent writes can produce one.
    pub fn is_oversized_document(&self, bucket: &BucketInfo) -> bool {
        let is_oversized = |BulkSibling { value, .. }: &BulkSibling| {
            json::parse_with_field_limit(value, RestoreLimits::HIGHEST.fields).is_ok_and(|object| {
                value.len() > bucket.value_bytes_max as usize
                    || json::count_fields(&object) > json::FIELDS_MAX
            })
        };
        bucket.mode == Mode::Document && self.siblings.iter().any(is_oversized)
    }

    /// True if the record has values, and all have expired.
    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        !self.siblings.is_empty() && self.siblings.iter().all(|value| value.has_expired(now_ms))
    }

    /// The number of bytes of key and values.
    pub(crate) fn size_bytes(&self) -> u64 {
        let values = self.siblings.iter().map(BulkSibling::size_bytes);
        (self.key.byte_len() + values.sum::<usize>()) as u64
    }

    /// Returns the record's approximate memory use, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let values =
            self.siblings.iter().map(|value| size_of::<BulkSibling>() + value.size_bytes());
        size_of::<Self>() + self.key.byte_len() + values.sum::<usize>()
    }
}

/// Decodes a key and an optional sort key, each given either as text or as base64.
pub(crate) fn decode_key(
    [key, key_base64]: [Option<String>; 2],
    sort: [Option<String>; 2],
) -> Result<Name, String> {
    let sort = match sort {
        [None, None] => Bytes::new(),
        [text, base64] => decode_text_or_base64("sort", text, base64)?,
    };
    Ok(Name::new(decode_text_or_base64("key", key, key_base64)?, sort))
}

/// Decodes a field that is given either as text or as base64.
fn decode_text_or_base64(
    field: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(code)) => match STANDARD.decode(code) {
            Ok(bytes) => Ok(bytes.into()),
            Err(error) => Err(format!("{field}_base64: {error}")),
        },
        (Some(_), Some(_)) | (None, None) => {
            Err(format!("a record must have exactly one of {field} and {field}_base64"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_round_trips_through_json_line() {
        let sibling = |value: &'static [u8], expires_at_ms| BulkSibling {
            value: Bytes::from_static(value),
            content_type: (value == b"\xff").then(|| "image/png".parse().unwrap()),
            expires_at_ms,
            conflicts: Conflicts::new(),
        };
        let all_bytes: Vec<u8> = (0..=255).collect();
        for (key, siblings, line) in [
            (
                &b"cart"[..],
                vec![sibling(b"milk\n", None), sibling(b"\xff", Some(7))],
                Some(concat!(
                    r#"{"key":"cart","sort":"art","siblings":[{"value":"milk\n"},"#,
                    r#"{"value_base64":"/w==","expires_at_ms":7,"content_type":"image/png"}]}"#
                )),
            ),
            (b"\xff", vec![], Some(r#"{"key_base64":"/w==","siblings":[]}"#)),
            (&all_bytes, vec![sibling(b"", None)], None),
        ] {
            let record = BulkRecord { key: Name::new(key.to_vec(), key[1..].to_vec()), siblings };
            let written = record.to_line();
            if let Some(line) = line {
                assert_eq!(std::str::from_utf8(&written).unwrap(), line);
            }
            assert!(!written.contains(&b'\n'));
            assert_eq!(BulkRecord::parse(&written).unwrap(), record);
        }
    }

    #[test]
    fn conflicts_are_limited_over_all_fields() {
        let values = format!("[{}0]", "0,".repeat(RestoreLimits::HIGHEST.conflicts / 2));
        let conflicts = format!(r#""conflicts":{{"/a":{values},"/b":{values}}}"#);
        let line = format!(r#"{{"key":"k","siblings":[{{"value":"{{}}"}}],{conflicts}}}"#);
        assert!(BulkRecord::parse(line.as_bytes()).unwrap_err().contains("restored_conflicts"));
    }

    #[test]
    fn malformed_record_lines_are_rejected() {
        for line in [
            r#"{"id":1}"#,
            r#"{"key":"k"}"#,
            r#"{"key":"","siblings":[]}"#,
            r#"{"key":"k","key_base64":"aw==","siblings":[]}"#,
            r#"{"key":"k","siblings":[{}]}"#,
            r#"{"key":"k","siblings":[{"value":"v","content_type":"a\nb"}]}"#,
            r#"{"key":"k","siblings":[{"value_base64":"?"}]}"#,
            r#"{"key":"k","siblings":[{"value":"v","ttl":5}]}"#,
        ] {
            assert!(BulkRecord::parse(line.as_bytes()).is_err(), "{line}");
        }
    }
}
