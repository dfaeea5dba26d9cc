//! A serde deserializer for the `MessagePack` of bodies. `rmp` parses the items.
//!
//! It accepts only the item that a type asks for: a map for a struct, an integer for a number. The
//! deserializer of `rmp-serde` offers every kind of item to every type. The compiler then
//! generates all those cases for each struct and field, which is slow to build and to run.

use rmp::{Marker, decode};
use serde::de::{
    DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Unexpected, Visitor,
    value::{BorrowedStrDeserializer, Error, UnitDeserializer},
};

/// Deepest nesting of a body; the protocol's own messages need five levels.
pub const DEPTH_MAX: usize = 32;

/// Reads values that borrow from a body.
pub(super) struct Reader<'a> {
    rest: &'a [u8],
    /// The number of arrays and maps that are open.
    depth: usize,
}

/// A scalar, or the header of an array or a map with its announced length.
#[derive(Clone, Copy)]
enum Item<'a> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Negative(i64),
    Float(f64),
    /// Not yet checked for UTF-8.
    Str(&'a [u8]),
    Bin(&'a [u8]),
    /// No field has an extension type, but an unknown field with one must be skipped.
    Extension,
    Array(u32),
    Map(u32),
}

impl Item<'_> {
    /// The error for a type that expects another kind of item.
    #[cold]
    fn instead_of(self, expected: &str) -> Error {
        let found = match self {
            Self::Nil => Unexpected::Other("nil"),
            Self::Bool(value) => Unexpected::Bool(value),
            Self::Unsigned(value) => Unexpected::Unsigned(value),
            Self::Negative(value) => Unexpected::Signed(value),
            Self::Float(value) => Unexpected::Float(value),
            Self::Str(_) => Unexpected::Other("a string"),
            Self::Bin(_) => Unexpected::Other("bytes"),
            Self::Extension => Unexpected::Other("an extension"),
            Self::Array(_) => Unexpected::Other("an array"),
            Self::Map(_) => Unexpected::Other("a map"),
        };
        Error::invalid_type(found, &expected)
    }
}

impl<'a> Reader<'a> {
    pub(super) const fn new(body: &'a [u8]) -> Self {
        Self {
            rest: body,
            depth: 0,
        }
    }

    pub(super) const fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    fn item(&mut self) -> Result<Item<'a>, Error> {
        let item = self.parse();
        item.ok_or_else(|| Error::custom("the body is cut short, or is not MessagePack"))
    }

    fn parse(&mut self) -> Option<Item<'a>> {
        let rest = &mut self.rest;
        let take = |rest: &mut &'a [u8], length: u32| rest.split_off(..length as usize);
        Some(match Marker::from_u8(*rest.first()?) {
            Marker::Null => decode::read_nil(rest).map(|()| Item::Nil).ok()?,
            Marker::True | Marker::False => Item::Bool(decode::read_bool(rest).ok()?),
            Marker::FixPos(_) | Marker::U8 | Marker::U16 | Marker::U32 | Marker::U64 => {
                Item::Unsigned(decode::read_int(rest).ok()?)
            }
            // Some libraries write positive numbers with these markers too.
            Marker::FixNeg(_) | Marker::I8 | Marker::I16 | Marker::I32 | Marker::I64 => {
                let value: i64 = decode::read_int(rest).ok()?;
                u64::try_from(value).map_or(Item::Negative(value), Item::Unsigned)
            }
            Marker::F32 => Item::Float(decode::read_f32(rest).ok()?.into()),
            Marker::F64 => Item::Float(decode::read_f64(rest).ok()?),
            Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
                let length = decode::read_str_len(rest).ok()?;
                Item::Str(take(rest, length)?)
            }
            Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => {
                let length = decode::read_bin_len(rest).ok()?;
                Item::Bin(take(rest, length)?)
            }
            Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
                Item::Array(decode::read_array_len(rest).ok()?)
            }
            Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
                Item::Map(decode::read_map_len(rest).ok()?)
            }
            Marker::FixExt1
            | Marker::FixExt2
            | Marker::FixExt4
            | Marker::FixExt8
            | Marker::FixExt16
            | Marker::Ext8
            | Marker::Ext16
            | Marker::Ext32 => {
                let length = decode::read_ext_meta(rest).ok()?.size;
                take(rest, length).map(|_| Item::Extension)?
            }
            Marker::Reserved => return None,
        })
    }

    fn unsigned(&mut self) -> Result<u64, Error> {
        let item = self.item()?;
        let Item::Unsigned(value) = item else {
            return Err(item.instead_of("an unsigned integer"));
        };
        Ok(value)
    }

    /// The bytes of a `bin` or a `str`. Libraries of some languages do not tell them apart.
    fn bytes(&mut self) -> Result<&'a [u8], Error> {
        // Half of all items are names of fields: short strings, whose marker contains their length.
        if let [marker @ 0xa0..=0xbf, rest @ ..] = self.rest
            && let Some((name, rest)) = rest.split_at_checked(usize::from(marker & 0x1f))
        {
            self.rest = rest;
            return Ok(name);
        }
        let item = self.item()?;
        let (Item::Bin(bytes) | Item::Str(bytes)) = item else {
            return Err(item.instead_of("a string or bytes"));
        };
        Ok(bytes)
    }

    fn array(&mut self) -> Result<Nested<'_, 'a>, Error> {
        let item = self.item()?;
        let Item::Array(length) = item else {
            return Err(item.instead_of("an array"));
        };
        self.open(length)
    }

    fn map(&mut self) -> Result<Nested<'_, 'a>, Error> {
        let item = self.item()?;
        let Item::Map(length) = item else {
            return Err(item.instead_of("a map"));
        };
        self.open(length)
    }

    fn open(&mut self, left: u32) -> Result<Nested<'_, 'a>, Error> {
        self.depth += 1;
        if self.depth >= DEPTH_MAX {
            return Err(Error::custom("the body is nested too deeply"));
        }
        Ok(Nested { reader: self, left })
    }
}

fn text(bytes: &[u8]) -> Result<&str, Error> {
    str::from_utf8(bytes).map_err(Error::custom)
}

/// Methods of [`Deserializer`] that do the same as another one. serde's visitors check the range
/// of numbers themselves.
macro_rules! same_as {
    ($target:ident: $($method:ident($($unused:ty),*))+) => {$(
        fn $method<V: Visitor<'a>>(self, $(_: $unused,)* visitor: V) -> Result<V::Value, Error> {
            self.$target(visitor)
        }
    )+};
}

impl<'a> Deserializer<'a> for &mut Reader<'a> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.item()? {
            Item::Nil => visitor.visit_unit(),
            Item::Bool(value) => visitor.visit_bool(value),
            Item::Unsigned(value) => visitor.visit_u64(value),
            Item::Negative(value) => visitor.visit_i64(value),
            Item::Float(value) => visitor.visit_f64(value),
            Item::Str(bytes) => match str::from_utf8(bytes) {
                Ok(text) => visitor.visit_borrowed_str(text),
                Err(_) => visitor.visit_borrowed_bytes(bytes),
            },
            Item::Bin(bytes) => visitor.visit_borrowed_bytes(bytes),
            // A value that can be skipped, and that no field accepts.
            Item::Extension => visitor.visit_newtype_struct(UnitDeserializer::new()),
            Item::Array(length) => self.open(length)?.read(|items| visitor.visit_seq(items)),
            Item::Map(length) => self.open(length)?.read(|items| visitor.visit_map(items)),
        }
    }

    fn deserialize_u64<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u64(self.unsigned()?)
    }

    /// `MessagePack` has no such integer; `rmp-serde` writes its 16 bytes, the highest first.
    fn deserialize_u128<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        let item = self.item()?;
        let Item::Bin(bytes) = item else {
            return Err(item.instead_of("16 bytes"));
        };
        let bytes = bytes.try_into().map_err(Error::custom)?;
        visitor.visit_u128(u128::from_be_bytes(bytes))
    }

    fn deserialize_str<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(text(self.bytes()?)?)
    }

    fn deserialize_bytes<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_bytes(self.bytes()?)
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.rest.strip_prefix(&[Marker::Null.to_u8()]) {
            Some(rest) => {
                self.rest = rest;
                visitor.visit_none()
            }
            None => visitor.visit_some(self),
        }
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        self.array()?.read(|items| visitor.visit_seq(items))
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        self.map()?.read(|items| visitor.visit_map(items))
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    /// An enum within a body has no fields, and is encoded as the name of its variant.
    fn deserialize_enum<V: Visitor<'a>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        BorrowedStrDeserializer::new(text(self.bytes()?)?).deserialize_enum(name, variants, visitor)
    }

    same_as!(deserialize_u64: deserialize_u8() deserialize_u16() deserialize_u32());
    same_as!(deserialize_str: deserialize_char() deserialize_string());
    same_as!(deserialize_bytes: deserialize_byte_buf() deserialize_identifier());
    same_as!(deserialize_seq: deserialize_tuple(usize) deserialize_tuple_struct(&str, usize));
    same_as!(deserialize_map: deserialize_struct(&str, &[&str]));
    serde::forward_to_deserialize_any! {
        <V: Visitor<'a>> bool i8 i16 i32 i64 f32 f64 unit unit_struct ignored_any
    }
}

/// An array or a map that is being read. It gives no hint of its size, so that no memory is
/// reserved for items that are only announced.
struct Nested<'r, 'a> {
    reader: &'r mut Reader<'a>,
    /// The number of elements or entries that have not been read.
    left: u32,
}

impl<'a> Nested<'_, 'a> {
    fn read<T>(mut self, visit: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        let value = visit(&mut self)?;
        if self.left != 0 {
            return Err(Error::custom("an array has too many elements"));
        }
        self.reader.depth -= 1;
        Ok(value)
    }

    fn next<T: DeserializeSeed<'a>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(&mut *self.reader).map(Some)
    }
}

impl<'a> SeqAccess<'a> for Nested<'_, 'a> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'a>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        self.next(seed)
    }
}

impl<'a> MapAccess<'a> for Nested<'_, 'a> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'a>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        self.next(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'a>>(&mut self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(&mut *self.reader)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};

    use crate::{Condition, decode_body};

    /// A field of each kind that messages have.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Sample {
        numbers: (u8, u32, u64, i64, u128),
        flag: Option<bool>,
        text: String,
        rows: Vec<BTreeMap<u64, Option<u16>>>,
        condition: Condition,
        #[serde(flatten)]
        inner: Inner,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Inner {
        bytes: Bytes,
    }

    fn samples() -> impl Strategy<Value = Sample> {
        let row = prop::collection::btree_map(any::<u64>(), any::<Option<u16>>(), 0..20);
        let rows = prop::collection::vec(row, 0..3);
        let numbers = any::<(u8, u32, u64, i64, u128)>();
        let rest = any::<(Option<bool>, String, Vec<u8>)>();
        (numbers, rest, rows).prop_map(|(numbers, (flag, text, bytes), rows)| {
            let bytes = bytes.into();
            Sample {
                numbers,
                flag,
                text,
                rows,
                condition: Condition::IfAbsent,
                inner: Inner { bytes },
            }
        })
    }

    /// This reader may refuse more than `rmp-serde`, but must not accept more.
    fn is_refused_or_read_alike(body: &[u8]) -> bool {
        let ours = decode_body::<Sample>(body).ok();
        ours.is_none() || ours == rmp_serde::from_slice(body).ok()
    }

    proptest! {
        #[test]
        fn reads_what_rmp_serde_writes(sample in samples()) {
            let body = rmp_serde::to_vec_named(&sample).unwrap();
            prop_assert_eq!(decode_body::<Sample>(&body).unwrap(), sample);
        }

        #[test]
        fn a_damaged_body_is_refused_or_read_as_rmp_serde_reads_it(
            sample in samples(),
            (at, byte) in any::<(prop::sample::Index, u8)>(),
        ) {
            let mut body = rmp_serde::to_vec_named(&sample).unwrap();
            *at.get_mut(&mut body) = byte;
            prop_assert!(is_refused_or_read_alike(&body), "{body:02x?}");
        }
    }

    /// Random damage rarely leaves a valid body, so this test tries every byte in every place.
    #[test]
    fn no_changed_byte_makes_a_body_that_only_this_reader_accepts() {
        let sample = Sample {
            numbers: (1, 300, 70_000, -200, 5),
            flag: Some(true),
            text: "abc".to_owned(),
            rows: vec![BTreeMap::from([(1, None), (200, Some(300))])],
            condition: Condition::IfAbsent,
            inner: Inner { bytes: "a".into() },
        };
        let intact = rmp_serde::to_vec_named(&sample).unwrap();
        let mut wrong = Vec::new();
        for at in 0..intact.len() {
            for byte in 0..=u8::MAX {
                let mut body = intact.clone();
                body[at] = byte;
                if !is_refused_or_read_alike(&body) {
                    wrong.push((at, byte));
                }
            }
        }
        assert!(wrong.is_empty(), "{wrong:02x?} in {intact:02x?}");
    }

    #[test]
    fn a_number_may_have_any_width_that_holds_it() {
        for body in [&b"\x05"[..], b"\xcd\0\x05", b"\xd0\x05", b"\xd2\0\0\0\x05"] {
            assert_eq!(decode_body::<u8>(body).unwrap(), 5);
        }
        // 256, -1, and 5 as a float.
        for body in [&b"\xcd\x01\0"[..], b"\xff", b"\xca\x40\xa0\0\0"] {
            assert!(decode_body::<u8>(body).is_err());
        }
    }

    #[test]
    fn unknown_fields_of_any_kind_are_skipped() {
        #[derive(Deserialize)]
        struct Known {
            k: u8,
        }
        // A float, an extension, a string that is not UTF-8, and a map.
        let values: [&[u8]; 4] = [b"\xca\0\0\0\0", b"\xd4\x01\0", b"\xa1\xff", b"\x81\x01\x90"];
        for value in values {
            let body = [b"\x82\xa1x", value, b"\xa1k\x07"].concat();
            assert_eq!(decode_body::<Known>(&body).unwrap().k, 7);
        }
    }

    #[test]
    fn a_flattened_struct_skips_an_extension_but_does_not_take_it_for_bytes() {
        #[derive(Deserialize)]
        struct Outer {
            #[serde(flatten)]
            inner: Inner,
        }
        let outer = decode_body::<Outer>(b"\x82\xa1x\xd4\x01a\xa5bytes\xa1b").unwrap();
        assert_eq!(outer.inner.bytes, "b");
        assert!(decode_body::<Outer>(b"\x81\xa5bytes\xd4\x01a").is_err());
    }

    #[test]
    fn an_error_says_what_was_found_and_what_was_expected() {
        let error = decode_body::<Inner>(b"\x81\xa5bytes\x07").unwrap_err();
        let expected = "integer `7`, expected a string or bytes";
        assert!(error.to_string().ends_with(expected), "{error}");
        assert!(decode_body::<(u8, u8)>(b"\x93\x01\x02\x03").is_err());
    }
}
