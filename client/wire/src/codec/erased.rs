//! Puts a trait object between `rmp-serde` and the decoded types, to reduce compile time.
//!
//! `rmp-serde` instantiates its whole parser for each visitor, and every struct or enum has at least two.
//! Here it sees a single visitor, [`Probe`], which passes each parsed [`Item`] on to the real one. The idea
//! is that of the crate `erased-serde`, which still instantiates every method of every visitor.

use std::fmt;

use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error as _, Expected, IgnoredAny,
    MapAccess, SeqAccess, Unexpected, VariantAccess, Visitor, value::Error,
};

/// Decodes a `T`. The deserializer must borrow from its input, and know the lengths of its arrays and maps.
pub(super) fn deserialize<'de, T: Deserialize<'de>>(
    from: impl Deserializer<'de>,
) -> Result<T, Error> {
    T::deserialize(Reader(&mut Single(Some(from))))
}

/// What the decoded type expects next, as far as that makes a difference to `rmp-serde`.
#[derive(Clone, Copy)]
enum Hint {
    Any,
    Number,
    U128,
    I128,
    Container,
    Option,
    Enum,
    UnitVariant,
    Ignored,
}

/// A value that contains no other values.
#[derive(Clone, Copy)]
enum Scalar<'de> {
    Unit,
    Bool(bool),
    U64(u64),
    I64(i64),
    F64(f64),
    U128(u128),
    I128(i128),
    Str(&'de str),
    Bytes(&'de [u8]),
}

/// One parsed value.
enum Item<'a, 'de> {
    Scalar(Scalar<'de>),
    Seq(Children<'a, 'de>),
    Map(Children<'a, 'de>),
    /// The content of an option, or the name and then the content of an enum's variant.
    Inner(Reader<'a, 'de>),
}

impl Item<'_, '_> {
    #[cold]
    fn mismatch(&self, expected: &dyn Expected) -> Error {
        let found = match self {
            Self::Scalar(Scalar::Unit) => "nil",
            Self::Scalar(Scalar::Bool(_)) => "boolean",
            Self::Scalar(Scalar::Str(_)) => "string",
            Self::Scalar(Scalar::Bytes(_)) => "bytes",
            Self::Scalar(_) => "number",
            Self::Seq(_) => "array",
            Self::Map(_) | Self::Inner(_) => "map",
        };
        Error::invalid_type(Unexpected::Other(found), expected)
    }
}

type Sink<'a, 'de> = &'a mut dyn FnMut(Item<'_, 'de>) -> Result<(), Error>;

/// A series of values in the input.
trait Source<'de> {
    /// Parses the next value, and passes it to the probe's sink.
    fn read(&mut self, probe: Probe<'_, 'de>) -> Result<(), Error>;
}

#[cold]
fn exhausted() -> Error {
    Error::custom("a value is missing")
}

struct Single<D>(Option<D>);

impl<'de, D: Deserializer<'de>> Source<'de> for Single<D> {
    fn read(&mut self, probe: Probe<'_, 'de>) -> Result<(), Error> {
        probe
            .deserialize(self.0.take().ok_or_else(exhausted)?)
            .map_err(Error::custom)
    }
}

struct Elements<A>(A);

impl<'de, A: SeqAccess<'de>> Source<'de> for Elements<A> {
    fn read(&mut self, probe: Probe<'_, 'de>) -> Result<(), Error> {
        self.0
            .next_element_seed(probe)
            .map_err(Error::custom)?
            .ok_or_else(exhausted)
    }
}

/// The keys and values of a map, alternately.
struct Entries<A> {
    map: A,
    is_at_value: bool,
}

impl<'de, A: MapAccess<'de>> Source<'de> for Entries<A> {
    fn read(&mut self, probe: Probe<'_, 'de>) -> Result<(), Error> {
        let read = if self.is_at_value {
            self.map.next_value_seed(probe).map(Some)
        } else {
            self.map.next_key_seed(probe)
        };
        self.is_at_value = !self.is_at_value;
        read.map_err(Error::custom)?.ok_or_else(exhausted)
    }
}

/// The name of a variant, and then its content.
struct Variant<A, C> {
    name: Option<A>,
    content: Option<C>,
}

impl<'de, A: EnumAccess<'de>> Source<'de> for Variant<A, A::Variant> {
    fn read(&mut self, probe: Probe<'_, 'de>) -> Result<(), Error> {
        if let Some(name) = self.name.take() {
            self.content = Some(name.variant_seed(probe).map_err(Error::custom)?.1);
            return Ok(());
        }
        let content = self.content.take().ok_or_else(exhausted)?;
        if matches!(probe.hint, Hint::UnitVariant) {
            content.unit_variant().map_err(Error::custom)
        } else {
            // MessagePack encodes a struct or tuple variant like a newtype variant around a struct or tuple.
            content.newtype_variant_seed(probe).map_err(Error::custom)
        }
    }
}

/// The only seed and visitor that `rmp-serde` sees.
struct Probe<'a, 'de> {
    hint: Hint,
    sink: Sink<'a, 'de>,
}

impl<'de> Probe<'_, 'de> {
    fn pass<E: de::Error>(self, item: Item<'_, 'de>) -> Result<(), E> {
        (self.sink)(item).map_err(E::custom)
    }
}

impl<'de> DeserializeSeed<'de> for Probe<'_, 'de> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        match self.hint {
            Hint::Any | Hint::UnitVariant => from.deserialize_any(self),
            Hint::Number => from.deserialize_u64(self),
            Hint::U128 => from.deserialize_u128(self),
            Hint::I128 => from.deserialize_i128(self),
            Hint::Container => from.deserialize_seq(self),
            Hint::Option => from.deserialize_option(self),
            Hint::Enum => from.deserialize_enum("", &[], self),
            Hint::Ignored => IgnoredAny::deserialize(from).map(drop),
        }
    }
}

macro_rules! visit_scalars {
    ($($method:ident($type:ty) => $variant:ident,)*) => {$(
        fn $method<E: de::Error>(self, value: $type) -> Result<(), E> {
            self.pass(Item::Scalar(Scalar::$variant(value)))
        }
    )*};
}

impl<'de> Visitor<'de> for Probe<'_, 'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a MessagePack value without extension types")
    }

    visit_scalars! {
        visit_bool(bool) => Bool,
        visit_u64(u64) => U64,
        visit_i64(i64) => I64,
        visit_f64(f64) => F64,
        visit_u128(u128) => U128,
        visit_i128(i128) => I128,
        visit_borrowed_str(&'de str) => Str,
        visit_borrowed_bytes(&'de [u8]) => Bytes,
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.pass(Item::Scalar(Scalar::Unit))
    }

    fn visit_none<E: de::Error>(self) -> Result<(), E> {
        self.visit_unit()
    }

    fn visit_some<D: Deserializer<'de>>(self, content: D) -> Result<(), D::Error> {
        self.pass(Item::Inner(Reader(&mut Single(Some(content)))))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<(), A::Error> {
        let left = seq.size_hint().expect("an array begins with its length");
        let source = &mut Elements(seq);
        self.pass(Item::Seq(Children { source, left }))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        let left = map.size_hint().expect("a map begins with its length");
        let source = &mut Entries {
            map,
            is_at_value: false,
        };
        self.pass(Item::Map(Children { source, left }))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, name: A) -> Result<(), A::Error> {
        self.pass(Item::Inner(Reader(&mut Variant {
            name: Some(name),
            content: None,
        })))
    }
}

/// The only deserializer that the decoded types see. It reads the next value of its source.
struct Reader<'a, 'de>(&'a mut dyn Source<'de>);

impl<'de> Reader<'_, 'de> {
    fn scalar(self, hint: Hint, expected: &dyn Expected) -> Result<Scalar<'de>, Error> {
        let mut value = Scalar::Unit;
        let sink: Sink<'_, 'de> = &mut |item| {
            let Item::Scalar(scalar) = item else {
                return Err(item.mismatch(expected));
            };
            value = scalar;
            Ok(())
        };
        self.0.read(Probe { hint, sink })?;
        Ok(value)
    }
}

/// Reads an item, and evaluates the arm that matches it. As a generic function, this would add a closure and
/// several instances of library functions for each visitor.
macro_rules! read {
    ($reader:ident, $hint:ident, $visitor:ident, $($item:pat => $visit:expr,)+) => {{
        let mut unused = Some($visitor);
        let mut value = None;
        let sink: Sink<'_, 'de> = &mut |item| {
            let Some($visitor) = unused.take() else {
                return Err(exhausted());
            };
            value = Some(match item {
                $($item => $visit,)+
                other => return Err(other.mismatch(&$visitor)),
            }?);
            Ok(())
        };
        $reader.0.read(Probe { hint: Hint::$hint, sink })?;
        match value {
            Some(value) => Ok(value),
            None => Err(exhausted()),
        }
    }};
}

macro_rules! read_scalars {
    ($hint:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.scalar(Hint::$hint, &visitor)?.visit(visitor)
        }
    )*};
}

impl<'de> Scalar<'de> {
    fn visit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Self::Unit => visitor.visit_unit(),
            Self::Bool(value) => visitor.visit_bool(value),
            Self::U64(value) => visitor.visit_u64(value),
            Self::I64(value) => visitor.visit_i64(value),
            Self::F64(value) => visitor.visit_f64(value),
            Self::U128(value) => visitor.visit_u128(value),
            Self::I128(value) => visitor.visit_i128(value),
            Self::Str(value) => visitor.visit_borrowed_str(value),
            Self::Bytes(value) => visitor.visit_borrowed_bytes(value),
        }
    }
}

impl<'de> Deserializer<'de> for Reader<'_, 'de> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    serde::forward_to_deserialize_any! { char str string bytes byte_buf unit }
    read_scalars! { Number: deserialize_bool deserialize_f32 deserialize_f64 }
    read_scalars! { Number: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 }
    read_scalars! { Number: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 }
    read_scalars! { U128: deserialize_u128 }
    read_scalars! { I128: deserialize_i128 }
    read_scalars! { Ignored: deserialize_ignored_any }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        read!(self, Any, visitor,
            Item::Scalar(scalar) => scalar.visit(visitor),
            Item::Seq(elements) => visitor.visit_seq(elements),
            Item::Map(entries) => visitor.visit_map(entries),
        )
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let name = self.scalar(Hint::Any, &"a name")?;
        if let Scalar::Str(name) = name {
            visitor.visit_str(name)
        } else if let Scalar::U64(index) = name {
            visitor.visit_u64(index)
        } else if let Scalar::Bytes(name) = name {
            visitor.visit_str(str::from_utf8(name).unwrap_or("(not UTF-8)"))
        } else {
            Err(Item::Scalar(name).mismatch(&"a name"))
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        read!(self, Option, visitor,
            Item::Scalar(Scalar::Unit) => visitor.visit_none(),
            Item::Inner(content) => visitor.visit_some(content),
        )
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        read!(self, Container, visitor, Item::Seq(elements) => visitor.visit_seq(elements),)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        read!(self, Any, visitor, Item::Map(entries) => visitor.visit_map(entries),)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        read!(self, Container, visitor,
            Item::Seq(fields) => visitor.visit_seq(fields),
            Item::Map(fields) => visitor.visit_map(fields),
        )
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        read!(self, Enum, visitor, Item::Inner(variant) => visitor.visit_enum(variant),)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        read!(self, Any, visitor,
            Item::Scalar(Scalar::Unit) | Item::Seq(Children { left: 0, .. }) => visitor.visit_unit::<Error>(),
        )
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }
}

impl<'de> EnumAccess<'de> for Reader<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(Reader(self.0))?, self))
    }
}

impl<'de> VariantAccess<'de> for Reader<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.scalar(Hint::UnitVariant, &"nil").map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.deserialize_struct("", &[], visitor)
    }
}

/// The remaining elements of an array, or entries of a map.
struct Children<'a, 'de> {
    source: &'a mut dyn Source<'de>,
    left: usize,
}

impl<'de> SeqAccess<'de> for Children<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        Ok(Some(seed.deserialize(Reader(self.source))?))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

impl<'de> MapAccess<'de> for Children<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(Reader(self.source))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use serde::{Deserialize, Serialize};

    use crate::codec::{check_structure, decode_body};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Newtype(u16);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Shape {
        Unit,
        Newtype(Newtype),
        Tuple(i64, bool),
        Struct {
            a: Option<String>,
            b: Option<u128>,
            #[serde(default)]
            c: Bytes,
        },
        Map(BTreeMap<u8, [u8; 2]>),
    }

    #[test]
    fn decodes_like_rmp_serde_alone_whichever_byte_is_changed() {
        let shapes = [
            Shape::Unit,
            Shape::Newtype(Newtype(300)),
            Shape::Tuple(-200, true),
            Shape::Struct {
                a: Some("text".to_owned()),
                b: Some(7),
                c: Bytes::from_static(b"\x01\x02"),
            },
            Shape::Map(BTreeMap::from([(1, [2, 3]), (4, [5, 6])])),
        ];
        for shape in shapes {
            for body in [rmp_serde::to_vec(&shape), rmp_serde::to_vec_named(&shape)] {
                let body = body.unwrap();
                assert_eq!(decode_body::<Shape>(&body).unwrap(), shape);
                for (at, byte) in
                    (0..body.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte)))
                {
                    let mut body = body.clone();
                    body[at] = byte;
                    let expected = check_structure(&body)
                        .ok()
                        .and_then(|()| rmp_serde::from_slice(&body).ok());
                    assert_eq!(decode_body::<Shape>(&body).ok(), expected, "{body:x?}");
                }
            }
        }
    }
}
