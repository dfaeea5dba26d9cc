//! Finds the fields, variants and records in a value that the previous release does not know.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::LazyLock,
};

use serde::{Serialize, Serializer, ser};

/// The serialized names of the fields or variants of each type.
type NamesByType = BTreeMap<&'static str, BTreeSet<&'static str>>;

/// The names that the previous release knows.
static RELEASED_NAMES: LazyLock<NamesByType> = LazyLock::new(|| parse(include_str!("v4.txt")));

fn parse(text: &'static str) -> NamesByType {
    let mut known = NamesByType::new();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    for (name, names) in lines.filter_map(|line| line.split_once(": ")) {
        known.entry(name).or_default().extend(names.split(' '));
    }
    known
}

/// Checks that serializing a value produces nothing newer than the previous release.
pub(crate) fn check_value(value: &impl Serialize) -> Result<(), String> {
    let outcome = value.serialize(NameChecker::default());
    outcome.map_err(|new| format!("uses {new} before finalizing"))
}

/// True if the bytes begin like a record of a later format than the previous release has.
pub(super) fn is_new_record(bytes: &[u8]) -> bool {
    // The highest mode is 5, which occurs only in deltas (flag 8).
    matches!(bytes, [b'Q', 4, ..])
        || matches!(bytes, [b'Q', 2 | 3, flags, ..] if flags & 0x70 >= 0x60 && flags & 8 != 0)
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct UnknownName(String);

impl ser::Error for UnknownName {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self(message.to_string())
    }
}

/// A serializer that produces no output, and checks each field and variant name against the release.
#[derive(Clone, Copy, Default)]
struct NameChecker {
    type_name: &'static str,
    variant: Option<&'static str>,
    field: &'static str,
}

impl NameChecker {
    fn knows(self, word: &str) -> bool {
        RELEASED_NAMES.get(self.type_name).is_some_and(|names| names.contains(word))
    }

    fn enter(self, type_name: &'static str, variant: &'static str) -> Result<Self, UnknownName> {
        let walk = Self { type_name, variant: Some(variant), ..self };
        walk.knows(variant)
            .then_some(walk)
            .ok_or_else(|| UnknownName(format!("{type_name}::{variant}")))
    }

    fn visit(
        self,
        field: &'static str,
        value: &(impl Serialize + ?Sized),
    ) -> Result<(), UnknownName> {
        let word =
            self.variant.map_or_else(|| field.to_owned(), |variant| format!("{variant}.{field}"));
        if self.knows(&word) {
            value.serialize(Self { field, ..self })
        } else if self.knows("*") {
            Ok(())
        } else {
            Err(UnknownName(format!("{}::{word}", self.type_name)))
        }
    }
}

macro_rules! scalars {
    ($($method:ident($($argument:ty)?))*) => {$(
        fn $method(self $(, _: $argument)?) -> Result<(), UnknownName> {
            Ok(())
        }
    )*};
}

impl Serializer for NameChecker {
    type Ok = ();
    type Error = UnknownName;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    scalars! {
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_f32(f32) serialize_f64(f64)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_none() serialize_unit() serialize_unit_struct(&'static str)
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<(), UnknownName> {
        if self.field.starts_with("record") && is_new_record(bytes) {
            return Err(UnknownName(format!("a new record format in {}", self.type_name)));
        }
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), UnknownName> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), UnknownName> {
        value.serialize(self)
    }

    fn serialize_unit_variant(
        self,
        type_name: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<(), UnknownName> {
        self.enter(type_name, variant).map(drop)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        type_name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), UnknownName> {
        value.serialize(self.enter(type_name, variant)?)
    }

    fn serialize_tuple_variant(
        self,
        type_name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Self, UnknownName> {
        self.enter(type_name, variant)
    }

    fn serialize_struct_variant(
        self,
        type_name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Self, UnknownName> {
        self.enter(type_name, variant)
    }

    fn serialize_struct(self, type_name: &'static str, _: usize) -> Result<Self, UnknownName> {
        Ok(Self { type_name, ..Self::default() })
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, UnknownName> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, UnknownName> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self, UnknownName> {
        Ok(self)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, UnknownName> {
        Ok(self)
    }
}

macro_rules! containers {
    ($($kind:ident [$($method:ident)*] $($named:ident)?;)*) => {$(
        impl ser::$kind for NameChecker {
            type Ok = ();
            type Error = UnknownName;

            $(fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), UnknownName> {
                value.serialize(*self)
            })*

            $(fn $named<T: Serialize + ?Sized>(
                &mut self, field: &'static str, value: &T
            ) -> Result<(), UnknownName> {
                self.visit(field, value)
            })?

            fn end(self) -> Result<(), UnknownName> {
                Ok(())
            }
        }
    )*};
}

containers! {
    SerializeSeq [serialize_element];
    SerializeTuple [serialize_element];
    SerializeTupleStruct [serialize_field];
    SerializeTupleVariant [serialize_field];
    SerializeMap [serialize_key serialize_value];
    SerializeStruct [] serialize_field;
    SerializeStructVariant [] serialize_field;
}
