//! Keeps enums intact in JSON objects that merge field by field.
//!
//! Serde writes a variant with data as an object, so a merge can combine the fields of two variants into a
//! value that no longer decodes. Writes are therefore checked: for each object in the JSON text, the
//! application's type is asked to deserialize just the path to it, which shows whether it expects an enum
//! there.

use std::{
    fmt,
    ops::{Deref, DerefMut},
};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, DeserializeOwned, DeserializeSeed, Expected, MapAccess, Visitor},
};
use serde_json::{Map, Value};

use crate::api::json_edit::{parse_object_fields, raw_json_bytes};

/// A part of a document that is replaced as a whole, instead of being merged field by field.
///
/// It is stored as an array of one element, because nodes never look inside an array. Of two concurrent
/// changes, one wins and the other is listed in the document's [conflicts](crate::Versioned::conflicts). Use
/// it for an enum whose variants hold data, and for fields that make sense only together.
///
/// ```
/// use quorate_client::Whole;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// enum Power {
///     Off,
///     Eco { watts: u32 },
/// }
///
/// let power = Whole(Power::Eco { watts: 40 });
/// assert_eq!(serde_json::to_string(&power)?, r#"[{"Eco":{"watts":40}}]"#);
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Whole<T>(pub T);

impl<T> Deref for Whole<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Whole<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: Serialize> Serialize for Whole<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.0,).serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Whole<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <(T,)>::deserialize(deserializer).map(|(value,)| Self(value))
    }
}

/// Returns the JSON pointer of an object in `json` that is a variant of an enum in `T`. The text may be a
/// patch.
///
/// Serde hides the types inside `untagged` enums and `flatten`ed fields, so those are not found.
pub(crate) fn find_enum_object<T: DeserializeOwned>(json: &[u8]) -> Option<String> {
    search::<T>(json, &mut Vec::new())
}

fn search<T: DeserializeOwned>(json: &[u8], path: &mut Vec<String>) -> Option<String> {
    if !json.starts_with(b"{") {
        return None;
    }
    if matches!(T::deserialize(PathProbe(path)), Err(ProbeEnd::Enum)) {
        let escape = |name: &String| ["/", &name.replace('~', "~0").replace('/', "~1")].concat();
        return Some(path.iter().map(escape).collect());
    }
    parse_object_fields(json)?.into_iter().find_map(|(name, value)| {
        path.push(name);
        let found = search::<T>(raw_json_bytes(value), path);
        path.pop();
        found
    })
}

/// What a [`PathProbe`] met.
#[derive(Debug, thiserror::Error)]
enum ProbeEnd {
    #[error("an enum")]
    Enum,
    #[error("not an enum")]
    Other,
}

impl de::Error for ProbeEnd {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Other
    }
}

/// Presents nested objects that have only the fields of this path, and stops at the first enum.
struct PathProbe<'a>(&'a [String]);

impl<'de> Deserializer<'de> for PathProbe<'_> {
    type Error = ProbeEnd;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeEnd> {
        // An enum with `#[serde(tag)]` asks for a struct or for anything. Only its description differs.
        if (&visitor as &dyn Expected).to_string().contains("ly tagged enum ") {
            return Err(ProbeEnd::Enum);
        }
        if self.0.is_empty() { Err(ProbeEnd::Other) } else { visitor.visit_map(self) }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, ProbeEnd> {
        Err(ProbeEnd::Enum)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ProbeEnd> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ProbeEnd> {
        visitor.visit_newtype_struct(self)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

impl<'de> MapAccess<'de> for PathProbe<'_> {
    type Error = ProbeEnd;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, ProbeEnd> {
        let name = self.0.first().ok_or(ProbeEnd::Other)?;
        // Let `serde_json` decode the name, because it also knows how numbers are written as names.
        let object = Map::from_iter([(name.clone(), Value::Null)]);
        object.deserialize_map(FirstKey(seed)).map_err(|_| ProbeEnd::Other)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, ProbeEnd> {
        let rest = std::mem::take(&mut self.0).get(1..).ok_or(ProbeEnd::Other)?;
        seed.deserialize(PathProbe(rest))
    }
}

/// Decodes the first key of a map.
struct FirstKey<K>(K);

impl<'de, K: DeserializeSeed<'de>> Visitor<'de> for FirstKey<K> {
    type Value = Option<K::Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        map.next_key_seed(self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Deserialize)]
    enum External {
        Off,
        Eco {},
    }

    #[derive(Deserialize)]
    #[serde(tag = "type")]
    enum Internal {
        Eco {},
    }

    #[derive(Deserialize)]
    #[serde(tag = "type", content = "with")]
    enum Adjacent {
        Eco {},
    }

    #[derive(Deserialize)]
    struct Newtype(#[expect(dead_code, reason = "only its type matters")] Box<External>);

    #[derive(Deserialize)]
    #[expect(dead_code, reason = "only the types matter")]
    struct Device {
        external: External,
        internal: Internal,
        adjacent: Adjacent,
        nested: BTreeMap<u32, Option<Newtype>>,
        whole: Whole<External>,
        list: Vec<External>,
        free: Value,
    }

    #[test]
    fn enum_is_found_only_where_it_is_an_object_outside_arrays() {
        for (json, pointer) in [
            (r#"{"external":{"Eco":{}}}"#, Some("/external")),
            (r#"{"free":{"a":{}},"internal":{"type":"Eco"}}"#, Some("/internal")),
            (r#"{"adjacent":{"type":"Eco","with":{}}}"#, Some("/adjacent")),
            (r#"{"nested":{"1":null,"7":{"Eco":{}}}}"#, Some("/nested/7")),
            (r#"{"external":"Off","whole":[{"Eco":{}}],"list":[{"Eco":{}}]}"#, None),
            (r#"{"free":{"Eco":{}},"unknown":{"Eco":{}}}"#, None),
        ] {
            assert_eq!(find_enum_object::<Device>(json.as_bytes()).as_deref(), pointer, "{json}");
        }
        assert_eq!(find_enum_object::<External>(br#"{"Eco":{}}"#).as_deref(), Some(""));
    }
}
