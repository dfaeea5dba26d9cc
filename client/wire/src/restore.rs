//! The fields that a [restore request](crate::Request::Restore) has in addition to those of a put.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Conflicts, ContentType};

/// The data of a restored key in addition to the request's `value`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// When the whole restore began, in Unix milliseconds of cluster time; now if absent. In
    /// last-write-wins and document buckets, concurrent writes since then win over the restored values.
    pub began_ms: Option<u64>,
    /// The other values of a key in a bucket with siblings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub siblings: Vec<RestoredSibling>,
    /// The conflicts of a document, as a get returns them.
    #[serde(default, skip_serializing_if = "Conflicts::is_empty")]
    pub conflicts: Conflicts,
}

/// One of the concurrent values of a restored key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoredSibling {
    /// The value.
    pub value: Bytes,
    /// When the value expires, in Unix milliseconds; never if absent.
    pub expires_at_ms: Option<u64>,
    /// The value's media type.
    pub content_type: Option<ContentType>,
}
