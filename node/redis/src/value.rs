//! Typed Redis values and their storage encoding.
//!
//! A string is stored as it is, so every client of the bucket reads the same bytes. A collection is
//! stored as `c1 'R'`, a letter for its type, and `MessagePack`: a map for a hash or a sorted set, an
//! array for a set or a list. `MessagePack` never uses `c1`, and neither does UTF-8. A string that
//! begins with these two bytes is escaped with the type letter `=`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_wire::{ContentType, frame::VALUE_BYTES_MAX};
use serde::{Serialize, de::DeserializeOwned};

const TYPED_VALUE_MAGIC: [u8; 2] = [0xc1, b'R'];
/// The estimated memory of a decoded element beyond its contents, including its place in a reply.
const ELEMENT_OVERHEAD_BYTES: usize = 128;
/// The most elements that fit into a value, because [`Value::encode`] needs at least two bytes for each.
const ELEMENTS_MAX: usize = VALUE_BYTES_MAX / 2;

/// The value of a key.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// Bytes.
    String(Bytes),
    /// Fields and their values.
    Hash(BTreeMap<Bytes, Bytes>),
    /// Distinct members.
    Set(BTreeSet<Bytes>),
    /// Distinct members, each with a score.
    Zset(BTreeMap<Bytes, f64>),
    /// Elements in the order that the client gave them.
    List(VecDeque<Bytes>),
}

impl Value {
    /// Decodes a stored value. Returns `None` if the bytes are a corrupt collection.
    #[must_use]
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let [first, second, kind, rest @ ..] = &bytes[..] else {
            return Some(Self::String(bytes.clone()));
        };
        if [*first, *second] != TYPED_VALUE_MAGIC {
            return Some(Self::String(bytes.clone()));
        }
        match kind {
            b'=' => Some(Self::String(bytes.slice(3..))),
            _ if Self::stored_element_count(bytes) > ELEMENTS_MAX => None,
            b'h' => decode_collection(rest).map(Self::Hash),
            b's' => decode_collection(rest).map(Self::Set),
            b'z' => decode_collection(rest).map(Self::Zset),
            b'l' => decode_collection(rest).map(Self::List),
            _ => None,
        }
    }

    /// Returns the number of elements that a stored collection declares, without decoding it. A pair counts
    /// as two elements, and a string has none.
    #[must_use]
    pub fn stored_element_count(stored: &[u8]) -> usize {
        let Some([b'h' | b's' | b'z' | b'l', marker, rest @ ..]) =
            stored.strip_prefix(&TYPED_VALUE_MAGIC)
        else {
            return 0;
        };
        let length = |width: usize| {
            let digits = rest.iter().take(width);
            digits.fold(0_usize, |length, byte| length * 256 + usize::from(*byte))
        };
        // The markers of short, 16-bit and 32-bit arrays, and then those of maps.
        let declared = match *marker {
            0x90..=0x9f => usize::from(*marker - 0x90),
            0xdc => length(2),
            0xdd => length(4),
            0x80..=0x8f => usize::from(*marker - 0x80) * 2,
            0xde => length(2) * 2,
            0xdf => length(4).saturating_mul(2),
            _ => 0,
        };
        declared.min(rest.len())
    }

    /// Estimates the bytes of memory that a command needs to decode a stored value and work on it.
    pub(crate) fn decoded_memory_bytes(stored: &[u8]) -> usize {
        stored.len() + Self::stored_element_count(stored) * ELEMENT_OVERHEAD_BYTES
    }

    /// Encodes the value for storage.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        match self {
            Self::String(bytes) if bytes.starts_with(&TYPED_VALUE_MAGIC) => {
                let mut out = BytesMut::with_capacity(bytes.len() + 3);
                out.put_slice(&TYPED_VALUE_MAGIC);
                out.put_u8(b'=');
                out.put_slice(bytes);
                out.freeze()
            }
            Self::String(bytes) => bytes.clone(),
            Self::Hash(fields) => encode_collection(b'h', fields),
            Self::Set(members) => encode_collection(b's', members),
            Self::Zset(members) => encode_collection(b'z', members),
            Self::List(elements) => encode_collection(b'l', elements),
        }
    }

    /// Returns the name of the value's type, as `TYPE` reports it.
    #[must_use]
    pub const fn type_name(&self) -> &'static str {
        match self {
            Self::String(_) => "string",
            Self::Hash(_) => "hash",
            Self::Set(_) => "set",
            Self::Zset(_) => "zset",
            Self::List(_) => "list",
        }
    }

    /// True for a collection without elements. As in Redis, its key is then deleted.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::String(_) => false,
            Self::Hash(fields) => fields.is_empty(),
            Self::Set(members) => members.is_empty(),
            Self::Zset(members) => members.is_empty(),
            Self::List(elements) => elements.is_empty(),
        }
    }
}

/// The value and expiry of a key, in memory, while commands are applied to it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeyState {
    /// The key's value; `None` if the key does not exist.
    pub value: Option<Value>,
    /// When the key expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// The media type that another interface has stored. It lasts until the value is overwritten.
    pub content_type: Option<ContentType>,
    /// True if a command has written to the key.
    pub changed: bool,
}

impl KeyState {
    /// Replaces the value, and keeps the expiry.
    pub(crate) fn replace_value_keep_expiry(&mut self, value: Value) {
        self.changed = true;
        self.value = Some(value).filter(|value| !value.is_empty());
        if self.value.is_none() {
            self.delete();
        }
    }

    /// Sets the expiry of a key that exists. A time that has passed deletes the key.
    pub(crate) fn set_expiry(&mut self, at_ms: Option<u64>, now_ms: Option<u64>) {
        self.changed |= self.expires_at_ms != at_ms;
        self.expires_at_ms = at_ms;
        if at_ms.zip(now_ms).is_some_and(|(at, now)| at <= now) {
            self.delete();
        }
    }

    /// Deletes the key. Returns true if it existed.
    pub(crate) fn delete(&mut self) -> bool {
        let existed = self.value.take().is_some();
        self.changed |= existed;
        self.expires_at_ms = None;
        self.content_type = None;
        existed
    }
}

fn decode_collection<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    rmp_serde::from_slice(bytes).ok()
}

fn encode_collection(kind: u8, value: &impl Serialize) -> Bytes {
    let mut out = vec![TYPED_VALUE_MAGIC[0], TYPED_VALUE_MAGIC[1], kind];
    rmp_serde::encode::write(&mut out, value).expect("writing to memory succeeds");
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn elements_are_counted_without_decoding() {
        for count in [1_usize, 15, 16, 65_535, 65_536] {
            let names = (0..count).map(|number| Bytes::from(number.to_string()));
            let list = Value::List(names.clone().collect()).encode();
            let zset = Value::Zset(names.map(|name| (name, 1.0)).collect()).encode();
            assert_eq!(Value::stored_element_count(&list), count);
            assert_eq!(Value::stored_element_count(&zset), 2 * count);
            assert_eq!(Value::stored_element_count(&Value::String(list).encode()), 0);
        }
    }

    #[test]
    fn forged_list_with_too_many_elements_is_corrupt() {
        let forged = encode_collection(b'l', &vec![""; ELEMENTS_MAX + 1]);
        assert!(Value::decode(&forged).is_none());
    }

    #[test]
    fn value_encoding_round_trips() {
        let marked = Bytes::from_static(b"\xc1Rh\x80");
        let pair = (bytes("a"), bytes("b"));
        for value in [
            Value::String(bytes("")),
            Value::String(bytes("plain")),
            Value::String(marked.clone()),
            Value::Hash([pair].into()),
            Value::Set([bytes("a"), bytes("\0")].into()),
            Value::Zset([(bytes("a"), f64::INFINITY), (bytes("b"), -0.5)].into()),
            Value::List([bytes("b"), bytes("a")].into()),
        ] {
            assert_eq!(Value::decode(&value.encode()), Some(value));
        }
        assert_eq!(Value::String(bytes("plain")).encode(), "plain");
        assert_eq!(Value::decode(&marked), Some(Value::Hash(BTreeMap::new())));
        assert_eq!(Value::decode(&Bytes::from_static(b"\xc1Rh\xff")), None);
    }
}
