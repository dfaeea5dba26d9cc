//! Compares and edits JSON documents field by field. Scalars stay text, so numbers keep their digits.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::value::{RawValue, to_raw_value};

fn parse_object_fields(json: &[u8]) -> Option<BTreeMap<String, &RawValue>> {
    serde_json::from_slice(json).ok()
}

fn raw_json_bytes(value: &RawValue) -> &[u8] {
    value.get().as_bytes()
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

/// Deserializes `stored` as a `T`, runs `edit`, and applies only the resulting changes to `stored`. Other
/// fields keep their exact text, even if `T` would drop or round them.
pub(crate) fn edit_keeping_unknown_fields<T: Serialize + DeserializeOwned>(
    stored: &[u8],
    edit: impl FnOnce(&mut T),
) -> serde_json::Result<Bytes> {
    let mut value: T = serde_json::from_slice(stored)?;
    let before = to_raw_value(&value)?;
    edit(&mut value);
    let result = apply_diff(stored, &before, &to_raw_value(&value)?)?;
    // JSON writes NaN as null, which the next edit could not read.
    serde_json::from_str::<T>(result.get())?;
    Ok(Bytes::copy_from_slice(raw_json_bytes(&result)))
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
            (_, Some(old)) if old.get() == value.get() => continue,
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
        owner: String,
        prices: BTreeMap<String, f64>,
    }

    #[test]
    fn edit_preserves_untouched_and_unknown_fields() {
        let stored = br#"{"prices":{"eggs":1.10,"milk":2},"unknown":[1]}"#;
        let replace_milk = |price: f64| {
            edit_keeping_unknown_fields(stored, |cart: &mut Cart| {
                cart.prices.remove("milk");
                cart.prices.insert("tea".to_owned(), price);
            })
        };
        assert_eq!(
            replace_milk(0.5).unwrap(),
            r#"{"prices":{"eggs":1.10,"tea":0.5},"unknown":[1]}"#
        );
        replace_milk(f64::NAN).unwrap_err();
    }
}
