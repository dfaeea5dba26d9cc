//! Presents a JSON document as a Redis hash of its top-level fields.
//!
//! A string field reads as its text, and any other field as JSON. A write becomes a merge patch of only the
//! fields in its commands, so the other fields keep their types and any concurrent changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

use crate::{
    command::{EffectOnValue, KeyCommand},
    resp::Reply,
    value::Value,
};

/// Converts a document into a hash of its top-level fields. `None` if it is not a JSON object.
pub(crate) fn document_to_hash(json: &Bytes) -> Option<Value> {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(json).ok()?;
    let fields = fields.into_iter().map(|(name, value)| {
        let text =
            serde_json::from_str::<String>(value.get()).unwrap_or_else(|_| value.get().to_owned());
        (Bytes::from(name), Bytes::from(text))
    });
    Some(Value::Hash(fields.collect()))
}

/// Returns the document for a hash of UTF-8 text, or for a string that is a JSON object.
pub(crate) fn value_to_document(value: &Value) -> Option<Bytes> {
    match value {
        Value::Hash(hash) => {
            let fields = hash
                .iter()
                .map(|(name, text)| str::from_utf8(name).ok().zip(str::from_utf8(text).ok()));
            let fields: BTreeMap<_, _> = fields.collect::<Option<_>>()?;
            serde_json::to_vec(&fields).ok().map(Bytes::from)
        }
        Value::String(json) => document_to_hash(json).map(|_| json.clone()),
        Value::Set(_) | Value::Zset(_) | Value::List(_) => None,
    }
}

/// Rejects a command that document buckets do not support. `name` is used in the error message.
pub(crate) fn check_command_supported(name: &str, step: &KeyCommand) -> Result<(), Reply> {
    if !step.writes {
        return Ok(());
    }
    let words = step.arguments();
    match step.effect {
        EffectOnValue::SetsFields if !words.len().is_multiple_of(2) => {
            Err(Reply::wrong_arity_error(name))
        }
        EffectOnValue::SetsFields if words.iter().any(|word| str::from_utf8(word).is_err()) => {
            Err(Reply::error(
                "the fields and values of a document must be UTF-8; nothing was applied. Encode binary \
             data, for example in base64",
            ))
        }
        EffectOnValue::SetsFields
        | EffectOnValue::RemovesFields
        | EffectOnValue::Deletes
        | EffectOnValue::ChangesExpiry => Ok(()),
        EffectOnValue::NeedsValue
        | EffectOnValue::Replaces
        | EffectOnValue::NeedsPresence
        | EffectOnValue::Adds(_) => Err(unsupported_error(name)),
    }
}

pub(crate) fn unsupported_error(name: &str) -> Reply {
    Reply::error(&format!(
        "'{name}' is not possible in a document bucket; nothing was applied. Change fields with \
         HSET and HDEL, or use a bucket in strong mode"
    ))
}

/// Builds the merge patch for commands that passed [`check_command_supported`]. A field is included even if
/// its value is unchanged, because the write must win over a concurrent removal and resolve any conflict.
pub(crate) fn build_merge_patch<'a>(steps: impl Iterator<Item = &'a KeyCommand>) -> Bytes {
    let text = |word: &'a Bytes| str::from_utf8(word).ok();
    let mut fields: BTreeMap<&str, Option<&str>> = BTreeMap::new();
    for step in steps {
        let words = step.arguments();
        if step.effect == EffectOnValue::SetsFields {
            let pairs = words.as_chunks().0.iter();
            fields.extend(pairs.filter_map(|[name, value]| Some((text(name)?, text(value)))));
        } else if step.effect == EffectOnValue::RemovesFields {
            fields.extend(words.iter().filter_map(text).map(|name| (name, None)));
        }
    }
    serde_json::to_vec(&fields).expect("a map of strings is JSON").into()
}
