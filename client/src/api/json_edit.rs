//! Reads JSON objects field by field. Scalars stay text, so numbers keep their digits.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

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
