//! A key's concurrent values (siblings), and the error for a caller that expects a single value.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_wire::{Conflicts, ContentType, ErrorBody, ErrorCode, Version};

use crate::{
    api::values::IntoBytes,
    contexts_and_ids::{Context, OpId},
    error::Error,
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
    /// Creates a sibling that was written at the Unix epoch and never expires, for an application's unit
    /// tests.
    pub fn new(value: impl IntoBytes) -> Self {
        Self {
            value: value.into_bytes(),
            content_type: None,
            written_at: SystemTime::UNIX_EPOCH,
            expires_at: None,
            op_id: OpId::from_bytes([1; 16]),
            conflicts: Conflicts::new(),
            omitted_conflicts: 0,
        }
    }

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
}

/// Returns the document in a node's response, if any: a single JSON object with an all-zero operation id.
pub(crate) fn document_of(versions: &[Version]) -> Option<&Version> {
    let [only] = versions else {
        return None;
    };
    (only.op_id == [0_u8; 16][..] && only.value.as_ref()?.starts_with(b"{")).then_some(only)
}

/// Returns when the last of the siblings expires. `None` if one never does, or if there are none.
pub(crate) fn latest_expiry(siblings: &[Sibling]) -> Option<SystemTime> {
    let ends: Option<Vec<_>> = siblings.iter().map(|sibling| sibling.expires_at).collect();
    ends?.into_iter().max()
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
     TypedBucket::merge_with"
)]
#[non_exhaustive]
pub struct Conflict {
    /// The values, oldest first.
    pub siblings: Vec<Sibling>,
    /// The causal context that covers all the siblings. A write with it replaces them.
    pub context: Option<Context>,
}

impl From<Conflict> for Error {
    fn from(conflict: Conflict) -> Self {
        ErrorBody::new(ErrorCode::Conflict, conflict.to_string()).into()
    }
}
