//! A key's concurrent values (siblings), and the error for a caller that expects a single value.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_wire::{Conflicts, ContentType, ErrorBody, ErrorCode, Version};
use serde::de::DeserializeOwned;

use crate::{
    contexts_and_ids::{Context, OpId},
    error::{Error, Result},
};

/// One live value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sibling {
    /// The bytes that were written.
    pub value: Bytes,
    /// The value's media type, if its writer gave one.
    pub content_type: Option<ContentType>,
    /// When the value was written, to the millisecond, by its coordinator's clock. Clocks differ, so the
    /// later time need not be the later write.
    pub written_at: SystemTime,
    /// When the value expires, by the cluster's time; `None` if it does not.
    pub expires_at: Option<SystemTime>,
    /// The operation id of the write. Zero for a document, which is merged from many writes.
    pub op_id: OpId,
    /// In document buckets: the field values that lost to concurrent writes, and are not in `value`.
    pub conflicts: Conflicts,
    /// The number of conflicting fields that `conflicts` omits, because their pointers exceed 256 KiB.
    pub omitted_conflicts: u32,
}

impl Sibling {
    /// Converts a version from a node's response to a sibling; `None` for a tombstone.
    pub(crate) fn from_version(version: Version) -> Option<Self> {
        let time = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        (!version.tombstone).then(|| Self {
            value: version.value.unwrap_or_default(),
            content_type: version.content_type,
            conflicts: version.conflicts,
            omitted_conflicts: version.omitted_conflicts,
            written_at: time(version.written_at_ms),
            expires_at: version.expires_at_ms.map(time),
            op_id: OpId::from_bytes(version.op_id[..].try_into().unwrap_or_default()),
        })
    }

    pub(crate) fn is_document(&self) -> bool {
        self.op_id == OpId::from_bytes([0; 16])
    }

    /// Decodes the value from JSON.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](ErrorCode::InvalidArgument) if the value is not the JSON of a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(&self.value).map_err(|error| {
            let name = std::any::type_name::<T>();
            Error::invalid_argument(format!(
                "the stored JSON cannot be deserialized as {name}: {error}"
            ))
        })
    }
}

/// Returns the conflicts of a document, which is its key's only sibling.
pub(crate) fn document_field_conflicts(siblings: &[Sibling]) -> &Conflicts {
    static NONE: Conflicts = Conflicts::new();
    siblings.first().map_or(&NONE, |only| &only.conflicts)
}

/// A key has several values, because their writers had not seen each other. Merge them, and write the
/// result with `context`. The operator `?` turns this into an [`Error`] with the code
/// [`Conflict`](ErrorCode::Conflict).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the key has values that were written concurrently; merge its siblings, for example with \
     Bucket::update"
)]
#[non_exhaustive]
pub struct Conflict {
    /// The values, in no meaningful order.
    pub siblings: Vec<Sibling>,
    /// The causal context that covers all the siblings. A write with it replaces them.
    pub context: Option<Context>,
}

impl From<Conflict> for Error {
    fn from(conflict: Conflict) -> Self {
        ErrorBody::new(ErrorCode::Conflict, conflict.to_string()).into()
    }
}
