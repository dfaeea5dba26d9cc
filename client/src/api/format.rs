//! How a typed bucket encodes its values, and merges their siblings.

use std::{any::type_name, sync::Arc};

use bytes::Bytes;
use quorate_wire::{ContentType, DecodeError, ErrorBody, ErrorCode};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    api::{
        document_enums::find_enum_object,
        json_edit,
        sibling::Sibling,
        unknown_fields::{Defaults, Loss, Syntax, View, has_non_finite_float},
    },
    error::{BoxError, Error, Result},
};

/// Converts values to bytes and back, for [`Bucket::with_codec`](crate::Bucket::with_codec).
///
/// A write stores exactly what `encode` returns. If the format has fields that a newer program may add, keep
/// them in the decoded value.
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

/// Encodes JSON, and fails instead of writing `null` for a number.
pub(crate) fn encode_json(value: &(impl Serialize + ?Sized)) -> Result<Vec<u8>, BoxError> {
    let json = serde_json::to_vec(value)?;
    if json.windows(4).any(|word| word == b"null") && has_non_finite_float(value) {
        return Err("JSON has no NaN or infinity".into());
    }
    Ok(json)
}

#[derive(Default)]
pub(crate) struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(&self, value: &T) -> Result<Vec<u8>, BoxError> {
        encode_json(value)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }

    fn content_type(&self) -> Option<ContentType> {
        "application/json".parse().ok()
    }
}

#[derive(Default)]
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

pub(crate) fn view_of<T, C: Codec<T> + Default>(syntax: Syntax) -> View {
    let round_trip = |bytes: &[u8]| C::default().encode(&C::default().decode(bytes)?);
    View { syntax, type_name: type_name::<T>(), round_trip }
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
    pub(crate) json: Option<JsonFields>,
    /// Present for the formats whose unknown fields the library can keep.
    pub(crate) view: Option<View>,
}

/// The functions that work on single fields of a type in JSON.
#[derive(Clone, Copy)]
pub(crate) struct JsonFields {
    find_enum_object: fn(&[u8]) -> Option<String>,
    find_mistyped_field: fn(&[u8]) -> Option<serde_json::Error>,
}

impl<T> Clone for Format<T> {
    fn clone(&self) -> Self {
        Self { codec: self.codec.clone(), merge: self.merge.clone(), ..*self }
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
    /// Returns the error for a write that would discard unknown fields. The code is `Conflict` if the key has
    /// changed since it was read.
    pub(crate) fn loss_error(self, view: View, loss: Loss, code: ErrorCode) -> Error {
        let (reason, remedy) = match loss {
            Loss::UnrecognisedElement => (
                "it is unclear what became of the array element that has it",
                "Leave the first field of each element as it is, and remove and add elements in separate \
                 writes",
            ),
            Loss::DifferingSiblings => (
                "its siblings differ in that data",
                "Merge them with a program that knows all fields",
            ),
            Loss::PatchedArray => ("the patch replaces the array that has it", "Use an update"),
            Loss::Clash => ("that data does not fit the new value", "Write it without a type"),
            Loss::Undecodable => ("it no longer decodes", "Read it without a type"),
        };
        let problem = format!(
            "has data that {} does not show, and that this write would discard: {reason}",
            view.type_name
        );
        let advice = format!("{remedy}; or keep unknown fields in a map with #[serde(flatten)]");
        let advice = if code == ErrorCode::Conflict {
            "The key has changed since it was read, so read it again"
        } else {
            &advice
        };
        self.error(code, &problem, advice)
    }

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
        Self { codec: Arc::new(codec), merge: None, json: None, view: None }
    }

    pub(crate) fn json() -> Self
    where
        T: Serialize + DeserializeOwned,
    {
        let json = JsonFields {
            find_enum_object: find_enum_object::<T>,
            find_mistyped_field: json_edit::find_mistyped_field::<T>,
        };
        Self { json: Some(json), view: Some(view_of::<T, Json>(Syntax::Json)), ..Self::new(Json) }
    }

    pub(crate) fn message_pack() -> Self
    where
        T: Serialize + DeserializeOwned,
    {
        let view = view_of::<T, MessagePack>(Syntax::MessagePack);
        Self { view: Some(view), ..Self::new(MessagePack) }
    }

    pub(crate) fn encode(&self, value: &T) -> Result<Bytes> {
        let encoded =
            self.codec.encode(value).map_err(|source| unwritable("cannot be encoded", source))?;
        // Such a value would fail every later read and update.
        (self.codec.decode(&encoded))
            .map_err(|source| unwritable("could not be decoded again", source))?;
        Ok(encoded.into())
    }

    /// Encodes the result of an update, together with what `T` does not show of the siblings that it
    /// replaces.
    pub(crate) fn encode_update(
        &self,
        name: ValueName<'_>,
        value: &T,
        siblings: &[Sibling],
    ) -> Result<Bytes> {
        let encoded = self.encode(value)?;
        let Some(view) = self.view else { return Ok(encoded) };
        let stored: Vec<_> = siblings.iter().map(|sibling| sibling.value.clone()).collect();
        let restored = view.restore(&stored, &encoded, Defaults::Omit);
        restored
            .map(Bytes::from)
            .map_err(|loss| name.loss_error(view, loss, ErrorCode::InvalidArgument))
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

    /// Decodes all siblings, and merges them in their order. `None` if there are none.
    pub(crate) fn decode(&self, name: ValueName<'_>, siblings: &[Sibling]) -> Result<Option<T>> {
        let mut merged = None;
        for sibling in siblings {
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
