//! JSON and MessagePack as one kind of tree, whose parts keep their exact bytes.

use std::{cmp::Ordering, collections::BTreeMap};

use rmp::{decode, encode};
use serde_json::{Value, value::RawValue};

use crate::api::json_edit::{parse_object_fields, raw_json_bytes};

/// Serde decodes no deeper JSON, so only an unknown field can have more levels.
const DEPTH_MAX: usize = 128;

/// The name of a field, as it is encoded.
pub(super) type Name = Vec<u8>;

/// A part of an encoded value. Parts are equal if they differ at most in spacing and in the order of fields.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Node<'a> {
    pub(super) shape: Shape<'a>,
    source: Source<'a>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shape<'a> {
    Object(BTreeMap<Name, Node<'a>>),
    Array(Vec<Node<'a>>),
    Scalar(&'a [u8]),
}

/// The bytes of a node, which comparisons ignore.
#[derive(Eq)]
struct Source<'a>(&'a [u8]);

impl PartialEq for Source<'_> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl PartialOrd for Source<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Source<'_> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl<'a> Node<'a> {
    pub(super) const fn bytes(&self) -> &'a [u8] {
        self.source.0
    }

    pub(super) const fn is_scalar(&self) -> bool {
        matches!(self.shape, Shape::Scalar(_))
    }

    pub(super) fn field(&self, name: &[u8]) -> Option<&Self> {
        if let Shape::Object(fields) = &self.shape { fields.get(name) } else { None }
    }

    /// Returns the fields in their encoded order. Only an object has any.
    pub(super) fn fields(&self) -> Vec<(&Name, &Self)> {
        let Shape::Object(fields) = &self.shape else { return Vec::new() };
        let mut fields: Vec<_> = fields.iter().collect();
        fields.sort_by_key(|(_, field)| field.bytes().as_ptr());
        fields
    }

    /// Returns the elements. Only an array has any.
    pub(super) fn elements(&self) -> &[Self] {
        if let Shape::Array(elements) = &self.shape { elements } else { &[] }
    }

    /// Sorts all arrays, so that equal hash sets compare as equal.
    pub(super) fn sort(&mut self) {
        match &mut self.shape {
            Shape::Object(fields) => fields.values_mut().for_each(Self::sort),
            Shape::Array(elements) => {
                elements.iter_mut().for_each(Self::sort);
                elements.sort();
            }
            Shape::Scalar(_) => {}
        }
    }

    /// True if `test` holds for the bytes of any scalar.
    pub(super) fn has_scalar(&self, test: fn(&[u8]) -> bool) -> bool {
        match &self.shape {
            Shape::Object(fields) => fields.values().any(|field| field.has_scalar(test)),
            Shape::Array(elements) => elements.iter().any(|element| element.has_scalar(test)),
            Shape::Scalar(bytes) => test(bytes),
        }
    }
}

/// An encoding that names its fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Syntax {
    Json,
    MessagePack,
}

impl Syntax {
    /// Parses a value that serde has encoded or decoded.
    pub(super) fn parse(self, mut bytes: &[u8]) -> Node<'_> {
        match self {
            Self::Json => parse_json(bytes, 0),
            Self::MessagePack => take_message_pack(&mut bytes),
        }
    }

    /// Decodes a scalar, if JSON can express it.
    pub(super) fn scalar(self, bytes: &[u8]) -> Option<Value> {
        match self {
            Self::Json => serde_json::from_slice(bytes).ok(),
            Self::MessagePack => quorate_wire::decode_body(bytes).ok(),
        }
    }

    /// True if two scalars are only spelled differently, like `2` and `2.0`.
    pub(super) fn is_same_scalar(self, one: &[u8], other: &[u8]) -> bool {
        let digits = |number: &[u8]| {
            let mantissa = number.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
            let digits: String =
                mantissa.copied().filter(u8::is_ascii_digit).map(char::from).collect();
            digits.trim_matches('0').to_owned()
        };
        one == other
            || self.scalar(one).zip(self.scalar(other)).is_some_and(|(a, b)| {
                if self == Self::Json && a.is_number() {
                    a.as_f64() == b.as_f64() && digits(one) == digits(other)
                } else {
                    a == b
                }
            })
    }

    pub(super) fn name(self, name: &str) -> Name {
        match self {
            Self::Json => serde_json::to_vec(name).ok(),
            Self::MessagePack => quorate_wire::encode_body(&name).ok(),
        }
        .expect("a string can be encoded")
    }

    /// Encodes a field for [`object`](Self::object).
    pub(super) fn field(self, name: &[u8], value: &[u8]) -> Vec<u8> {
        let separator: &[u8] = if self == Self::Json { b":" } else { b"" };
        [name, separator, value].concat()
    }

    pub(super) fn object(self, fields: &[Vec<u8>]) -> Vec<u8> {
        self.join(fields, *b"{}", |header, count| encode::write_map_len(header, count).is_ok())
    }

    pub(super) fn array(self, elements: &[Vec<u8>]) -> Vec<u8> {
        self.join(elements, *b"[]", |header, count| encode::write_array_len(header, count).is_ok())
    }

    fn join(
        self,
        parts: &[Vec<u8>],
        [open, close]: [u8; 2],
        write_header: fn(&mut Vec<u8>, u32) -> bool,
    ) -> Vec<u8> {
        if self == Self::Json {
            return [&[open], &parts.join(&b',')[..], &[close]].concat();
        }
        let mut joined = Vec::new();
        write_header(&mut joined, u32::try_from(parts.len()).unwrap_or(u32::MAX));
        joined.extend(parts.iter().flatten());
        joined
    }
}

fn parse_json(bytes: &[u8], depth: usize) -> Node<'_> {
    let child = |json| parse_json(raw_json_bytes(json), depth + 1);
    let shape = match bytes.trim_ascii_start().first().filter(|_| depth < DEPTH_MAX) {
        Some(b'{') => parse_object_fields(bytes).map(|fields| {
            let field = |(name, value): (String, _)| (Syntax::Json.name(&name), child(value));
            Shape::Object(fields.into_iter().map(field).collect())
        }),
        Some(b'[') => (serde_json::from_slice::<Vec<&RawValue>>(bytes).ok())
            .map(|elements| Shape::Array(elements.into_iter().map(child).collect())),
        _ => None,
    };
    Node { shape: shape.unwrap_or(Shape::Scalar(bytes)), source: Source(bytes) }
}

/// Parses the item at the start of `rest`, and moves past it.
fn take_message_pack<'a>(rest: &mut &'a [u8]) -> Node<'a> {
    let start = *rest;
    let (mut after_map, mut after_array) = (start, start);
    let shape = if let Ok(count) = decode::read_map_len(&mut after_map) {
        *rest = after_map;
        let field = |_| (take_message_pack(rest).bytes().to_vec(), take_message_pack(rest));
        Shape::Object((0..count).map(field).collect())
    } else if let Ok(count) = decode::read_array_len(&mut after_array) {
        *rest = after_array;
        Shape::Array((0..count).map(|_| take_message_pack(rest)).collect())
    } else {
        let scalar;
        (scalar, *rest) = start.split_at(decode::MessageLen::len_of(start).unwrap_or(start.len()));
        Shape::Scalar(scalar)
    };
    Node { shape, source: Source(&start[..start.len() - rest.len()]) }
}
