//! Compares and edits JSON documents field by field. Scalars stay text, so numbers keep their digits.

use std::collections::BTreeMap;

use serde::{Serialize, de::DeserializeOwned};
use serde_json::value::{RawValue, to_raw_value};

pub(crate) fn parse_object_fields(json: &[u8]) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_slice(json).ok()
}

pub(crate) fn raw_json_bytes(value: &RawValue) -> &[u8] {
    value.get().as_bytes()
}

/// Returns the error for a field of a JSON merge patch whose value does not fit its type in `T`.
pub(crate) fn find_mistyped_field<T: DeserializeOwned>(patch: &[u8]) -> Option<serde_json::Error> {
    // Decode each field by itself, because an object that lacks other fields would end the decoding early.
    fn search<T: DeserializeOwned>(
        opening: &[u8],
        depth: usize,
        json: &[u8],
    ) -> Option<serde_json::Error> {
        if let Some(fields) = parse_object_fields(json).filter(|fields| !fields.is_empty()) {
            return fields.into_iter().find_map(|(name, value)| {
                let opening = [opening, b"{", &serde_json::to_vec(&name).ok()?, b":"].concat();
                search::<T>(&opening, depth + 1, raw_json_bytes(value))
            });
        }
        if json == b"null" {
            return None;
        }
        let alone = [opening, json, &b"}".repeat(depth)].concat();
        let error = serde_json::from_slice::<T>(&alone).err()?;
        let text = error.to_string();
        (text.starts_with("invalid ") || text.starts_with("unknown ")).then_some(error)
    }
    search::<T>(b"", 0, patch)
}

/// True if two texts differ at most in the order and the spacing of fields outside arrays.
pub(crate) fn is_same_json(one: &[u8], other: &[u8]) -> bool {
    one == other
        || parse_object_fields(one).zip(parse_object_fields(other)).is_some_and(|(one, other)| {
            one.keys().eq(other.keys())
                && one
                    .values()
                    .zip(other.values())
                    .all(|(a, b)| is_same_json(raw_json_bytes(a), raw_json_bytes(b)))
        })
}

/// Returns the text of `value`, with only its differences from `stored` applied to `stored`. Other fields
/// keep their exact text, even if `T` would drop or round them. If nothing differs, the text is `stored`.
pub(crate) fn rewrite_changed_fields<T: Serialize + DeserializeOwned>(
    stored: &[u8],
    value: &T,
) -> serde_json::Result<Vec<u8>> {
    let as_read = |json: &[u8]| to_raw_value(&serde_json::from_slice::<T>(json)?);
    let (before, after) = (as_read(stored)?, to_raw_value(value)?);
    if is_same_json(raw_json_bytes(&before), raw_json_bytes(&after)) {
        return Ok(stored.to_vec());
    }
    let edited = apply_diff(stored, &before, &after)?;
    // A stored field that `T` reads but does not write, such as an alias, can clash with the change or undo
    // it.
    let is_intact =
        as_read(raw_json_bytes(&edited)).is_ok_and(|read| has_same_fields(&read, &after));
    Ok(raw_json_bytes(if is_intact { &edited } else { &after }).to_vec())
}

/// True if two texts have the same nested field names, whatever their values.
fn has_same_fields(one: &RawValue, other: &RawValue) -> bool {
    match [one, other].map(|json| parse_object_fields(raw_json_bytes(json))) {
        [Some(one), Some(other)] => {
            one.keys().eq(other.keys())
                && one.values().zip(other.values()).all(|(a, b)| has_same_fields(a, b))
        }
        [one, other] => one.is_none() && other.is_none(),
    }
}

/// Applies the difference between `before` and `after` to `stored`.
fn apply_diff(
    stored: &[u8],
    before: &RawValue,
    after: &RawValue,
) -> serde_json::Result<Box<RawValue>> {
    let [Some(stored), Some(old), Some(new)] =
        [stored, raw_json_bytes(before), raw_json_bytes(after)].map(parse_object_fields)
    else {
        return Ok(after.to_owned());
    };
    let mut result: BTreeMap<&String, Box<RawValue>> = stored
        .iter()
        .filter(|(name, _)| new.contains_key(*name) || !old.contains_key(*name))
        .map(|(name, &value)| (name, value.to_owned()))
        .collect();
    for (name, &value) in &new {
        let changed = match (stored.get(name), old.get(name)) {
            (_, Some(old)) if is_same_json(raw_json_bytes(old), raw_json_bytes(value)) => continue,
            (Some(stored), Some(old)) => apply_diff(raw_json_bytes(stored), old, value)?,
            _ => value.to_owned(),
        };
        result.insert(name, changed);
    }
    to_raw_value(&result)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Cart {
        #[serde(alias = "user", skip_serializing_if = "String::is_empty")]
        owner: String,
        prices: BTreeMap<String, f64>,
    }

    #[test]
    fn edit_preserves_untouched_and_unknown_fields() {
        let stored = br#"{"prices":{"eggs":1.10,"milk":2},"unknown":[1]}"#;
        let mut cart: Cart = serde_json::from_slice(stored).unwrap();
        assert_eq!(rewrite_changed_fields(stored, &cart).unwrap(), stored);
        cart.prices.remove("milk");
        cart.prices.insert("tea".to_owned(), 0.5);
        assert_eq!(
            rewrite_changed_fields(stored, &cart).unwrap(),
            br#"{"prices":{"eggs":1.10,"tea":0.5},"unknown":[1]}"#
        );
    }

    #[test]
    fn field_stored_under_an_alias_can_be_changed_and_removed() {
        let cart = Cart { owner: "ben".to_owned(), ..Cart::default() };
        let json = rewrite_changed_fields(br#"{"user":"anna"}"#, &cart).unwrap();
        assert_eq!(json, br#"{"owner":"ben","prices":{}}"#);
        let json = rewrite_changed_fields(br#"{"user":"anna"}"#, &Cart::default()).unwrap();
        assert_eq!(json, br#"{"prices":{}}"#);
    }
}
