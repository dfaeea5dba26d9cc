//! How a typed bucket encodes its values, and merges their siblings.

use std::{any::type_name, sync::Arc};

use bytes::Bytes;
use quorate_wire::{ContentType, DecodeError, ErrorBody, ErrorCode};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    api::{document_enums::find_enum_object, json_edit, sibling::Sibling},
    error::{BoxError, Error, Result},
};

/// Converts values to bytes and back, for [`Bucket::with_codec`](crate::Bucket::with_codec).
///
/// ```
/// use quorate_client::{BoxError, Bucket, Codec, TypedBucket};
///
/// struct BigEndian;
///
/// impl Codec<u64> for BigEndian {
///     fn encode(&self, value: &u64) -> Result<Vec<u8>, BoxError> {
///         Ok(value.to_be_bytes().to_vec())
///     }
///
///     fn decode(&self, bytes: &[u8]) -> Result<u64, BoxError> {
///         Ok(u64::from_be_bytes(bytes.try_into()?))
///     }
/// }
///
/// fn high_scores(bucket: &Bucket) -> TypedBucket<u64> {
///     bucket.with_codec(BigEndian).merge_with(u64::max)
/// }
/// ```
pub trait Codec<T>: Send + Sync + 'static {
    /// Encodes a value.
    ///
    /// # Errors
    ///
    /// Any error fails the write with [`InvalidArgument`](ErrorCode::InvalidArgument).
    fn encode(&self, value: &T) -> Result<Vec<u8>, BoxError>;

    /// Decodes a value.
    ///
    /// # Errors
    ///
    /// Any error fails the read with [`Undecodable`](ErrorCode::Undecodable).
    fn decode(&self, bytes: &[u8]) -> Result<T, BoxError>;

    /// Returns the media type to store with new values. By default there is none.
    fn content_type(&self) -> Option<ContentType> {
        None
    }
}

struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, value: &T) -> Result<Vec<u8>, BoxError> {
        Ok(serde_json::to_vec(value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn content_type(&self) -> Option<ContentType> {
        "application/json".parse().ok()
    }
}

pub(crate) struct MessagePack;

impl<T: Serialize + DeserializeOwned> Codec<T> for MessagePack {
    fn encode(&self, value: &T) -> Result<Vec<u8>, BoxError> {
        Ok(quorate_wire::encode_body(value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, BoxError> {
        quorate_wire::decode_body(bytes).map_err(|error| match error {
            DecodeError::Body(error) => error.into(),
            DecodeError::TrailingBytes | DecodeError::UnknownKind { .. } => {
                "it is not a single MessagePack value".into()
            }
        })
    }

    fn content_type(&self) -> Option<ContentType> {
        "application/vnd.msgpack".parse().ok()
    }
}

/// Leaves the bytes as they are.
pub(crate) struct Verbatim;

impl Codec<Bytes> for Verbatim {
    fn encode(&self, value: &Bytes) -> Result<Vec<u8>, BoxError> {
        Ok(value.to_vec())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Bytes, BoxError> {
        Ok(Bytes::copy_from_slice(bytes))
    }
}

type Merge<T> = dyn Fn(T, T) -> Result<T, BoxError> + Send + Sync;

/// The codec and the merge function of a typed bucket.
pub(crate) struct Format<T> {
    pub(crate) codec: Arc<dyn Codec<T>>,
    pub(crate) merge: Option<Arc<Merge<T>>>,
    /// Present for JSON, the only format whose fields the nodes can merge and patch.
    pub(crate) json: Option<JsonFields<T>>,
}

/// The functions that work on single fields of a `T` in JSON.
pub(crate) struct JsonFields<T> {
    rewrite: fn(&[u8], &T) -> serde_json::Result<Vec<u8>>,
    find_enum_object: fn(&[u8]) -> Option<String>,
    find_mistyped_field: fn(&[u8]) -> Option<serde_json::Error>,
}

impl<T> Clone for Format<T> {
    fn clone(&self) -> Self {
        let json = self.json.as_ref().map(|json| JsonFields { ..*json });
        Self { codec: self.codec.clone(), merge: self.merge.clone(), json }
    }
}

/// The key to which some siblings belong, for error messages.
#[derive(Clone, Copy)]
pub(crate) struct ValueName<'a> {
    pub(crate) bucket: &'a str,
    pub(crate) key: &'a [u8],
    pub(crate) sort: &'a [u8],
}

impl ValueName<'_> {
    fn error(self, code: ErrorCode, problem: &str, advice: &str) -> Error {
        let Self { bucket, key, sort } = self;
        let item = match sort {
            [] => String::new(),
            _ => format!("item {:?} of ", String::from_utf8_lossy(sort)),
        };
        let text = String::from_utf8_lossy(key);
        let message = format!("{item}key {text:?} in bucket {bucket:?} {problem}");
        Error::from(ErrorBody::new(code, message).not_applied().with_advice(advice))
            .with_key(key, sort)
    }
}

impl<T: 'static> Format<T> {
    pub(crate) fn new(codec: impl Codec<T>) -> Self {
        Self { codec: Arc::new(codec), merge: None, json: None }
    }

    pub(crate) fn json() -> Self
    where
        T: Serialize + DeserializeOwned,
    {
        let rewrite = json_edit::rewrite_changed_fields;
        let json = JsonFields {
            rewrite,
            find_enum_object: find_enum_object::<T>,
            find_mistyped_field: json_edit::find_mistyped_field::<T>,
        };
        Self { json: Some(json), ..Self::new(Json) }
    }

    /// Encodes a value that is to replace `siblings`. In JSON, it keeps the unknown fields of a single
    /// sibling.
    pub(crate) fn encode(&self, value: &T, siblings: &[Sibling]) -> Result<Bytes> {
        let encoded = match (&self.json, siblings) {
            (Some(json), [only]) => (json.rewrite)(&only.value, value).map_err(BoxError::from),
            _ => self.codec.encode(value),
        };
        let encoded = encoded.map_err(|source| unwritable("cannot be encoded", source))?;
        // Such a value would fail every later read and update. For example, JSON encodes NaN as null.
        (self.codec.decode(&encoded))
            .map_err(|source| unwritable("could not be decoded again", source))?;
        Ok(encoded.into())
    }

    /// Returns the error for a JSON text that is not safe to merge by field, because it contains an enum.
    pub(crate) fn reject_enum_object(&self, json: &[u8]) -> Option<Error> {
        let pointer = (self.json.as_ref()?.find_enum_object)(json)?;
        let (place, advice) = if pointer.is_empty() {
            ("the value".to_owned(), "Make it a field of a struct, in quorate_client::Whole")
        } else {
            (format!("field {pointer}"), "Wrap the field's type in quorate_client::Whole")
        };
        let message = format!(
            "{place} of {} is an enum that is written as an object, so merging by field could mix two of \
             its variants",
            type_name::<T>()
        );
        let body = ErrorBody::new(ErrorCode::InvalidArgument, message);
        Some(body.not_applied().with_advice(advice).into())
    }

    /// Returns the error for a JSON merge patch after which the value might not decode.
    pub(crate) fn reject_patch(&self, json: &[u8]) -> Option<Error> {
        self.reject_enum_object(json).or_else(|| {
            let source = (self.json.as_ref()?.find_mistyped_field)(json)?;
            let problem = format!(
                "has a field that does not fit {}, where a field of the type Whole needs its wrapper too",
                type_name::<T>()
            );
            Some(unwritable(&problem, source.into()))
        })
    }

    /// Decodes all siblings, and merges them from the oldest to the newest. `None` if there are none.
    pub(crate) fn decode(&self, name: ValueName<'_>, siblings: &[Sibling]) -> Result<Option<T>> {
        // The order is the same for every reader, so all get the same result even if `merge` depends on it.
        let mut ordered: Vec<_> = siblings.iter().collect();
        ordered.sort_by_key(|sibling| (sibling.written_at, sibling.op_id, &sibling.value));
        let mut merged = None;
        for sibling in ordered {
            let newer = self.decode_sibling(name, sibling)?;
            merged = Some(match merged {
                Some(older) => self.merge(name, older, newer)?,
                None => newer,
            });
        }
        Ok(merged)
    }

    fn decode_sibling(&self, name: ValueName<'_>, sibling: &Sibling) -> Result<T> {
        self.codec.decode(&sibling.value).map_err(|source| {
            let advice = if sibling.is_document() {
                "Repair it with an untyped patch. Concurrent writes can leave a document with any subset \
                 of its fields, so give structs #[serde(default)], and wrap enums in quorate_client::Whole"
            } else {
                "Read it without a type, and repair or delete it"
            };
            let problem = format!("cannot be decoded as {}: {source}", type_name::<T>());
            name.error(ErrorCode::Undecodable, &problem, advice).with_source(source)
        })
    }

    fn merge(&self, name: ValueName<'_>, older: T, newer: T) -> Result<T> {
        let merge = self.merge.as_ref().ok_or_else(|| {
            name.error(
                ErrorCode::Conflict,
                "has several values, whose writers had not read each other's",
                "Give the bucket a merge function with TypedBucket::merge_with",
            )
        })?;
        merge(older, newer).map_err(|source| {
            let problem = format!("has siblings that cannot be merged: {source}");
            let advice = "Read them without a type, and replace them";
            name.error(ErrorCode::Undecodable, &problem, advice).with_source(source)
        })
    }
}

/// Returns the error for a value that the client does not send.
pub(crate) fn unwritable(problem: &str, source: BoxError) -> Error {
    Error::invalid_argument(format!("the value {problem}: {source}; nothing was applied"))
        .with_source(source)
}
