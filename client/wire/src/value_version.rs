//! One version of a key, as it appears in responses.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The values of document fields that lost to a concurrent write. The map's keys are JSON pointers (RFC
/// 6901), such as `/address/city`. Each value is JSON text.
pub type Conflicts = BTreeMap<String, Vec<Bytes>>;

/// The maximum total length of the JSON pointers in the conflicts of one version. Each pointer repeats the
/// names of all enclosing objects, so the pointers can be a thousand times larger than their document.
pub const CONFLICT_JSON_POINTER_BYTES_MAX: usize = 256 << 10;

/// One live version of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The version's unique id (its dot): the actor that created it and that actor's counter, as
    /// `<actor>:<n>`.
    pub dot: String,
    /// The value; absent for a tombstone, and in a write's response for the value just written.
    #[serde(default)]
    pub value: Option<Bytes>,
    /// True for a tombstone.
    #[serde(default)]
    pub tombstone: bool,
    /// Unix milliseconds by the coordinator's clock. For display only, never used for ordering.
    pub written_at_ms: u64,
    /// The 128-bit operation id: 16 bytes, big-endian.
    pub op_id: Bytes,
    /// When the value expires, in Unix milliseconds by the cluster's time. Absent if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// The value's media type, if its writer gave one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<crate::ContentType>,
    /// In document buckets: the field values that lost to concurrent writes, and are not in `value`.
    #[serde(default, skip_serializing_if = "Conflicts::is_empty")]
    pub conflicts: Conflicts,
    /// The number of further fields with conflicts. They are not listed because of
    /// [`CONFLICT_JSON_POINTER_BYTES_MAX`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub omitted_conflicts: u32,
}

pub(crate) fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

impl Version {
    /// Returns the combined size of the value and its conflicts in bytes.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        let conflicts = self
            .conflicts
            .iter()
            .map(|(pointer, values)| pointer.len() + values.iter().map(Bytes::len).sum::<usize>());
        self.value.as_ref().map_or(0, Bytes::len) + conflicts.sum::<usize>()
    }
}
