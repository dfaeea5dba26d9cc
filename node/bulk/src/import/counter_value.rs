//! Finds the count in a line that is imported into a bucket of counters.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

/// Extracts the count from `value`, a JSON object with exactly one field besides `key_fields` (the names or
/// JSON pointers of the key and sort key). If `key_fields` is empty, all of `value` is the count.
pub(super) fn extract_count(value: &Bytes, key_fields: &[String]) -> Result<Bytes, String> {
    if key_fields.is_empty() {
        return Ok(value.clone());
    }
    let mut fields: BTreeMap<String, &RawValue> =
        serde_json::from_slice(value).map_err(|error| error.to_string())?;
    for field in key_fields {
        let outermost = field.strip_prefix('/').and_then(|path| path.split('/').next());
        fields.remove(outermost.unwrap_or(field));
    }
    match fields.values().collect::<Vec<_>>()[..] {
        [count] => {
            let text = serde_json::from_str::<String>(count.get());
            Ok(text.unwrap_or_else(|_| count.get().to_owned()).into())
        }
        _ => Err(format!(
            "a counter needs exactly one column besides its key, containing the count; this line \
             has {:?} and was not imported",
            fields.keys().collect::<Vec<_>>()
        )),
    }
}
