//! Write batches, which create many keys in one request.

use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

use crate::{CappedList, request::WriteRequest};

/// The maximum number of writes in a [`WriteBatchRequest`].
pub const BATCH_WRITES_MAX: usize = 256;

/// Applies puts and restores to keys that have no record yet. A batch is not atomic. The node
/// [skips](BatchWriteOutcome::Skipped) every write that it cannot apply as part of the batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WriteBatchRequest {
    /// The name of the bucket of all writes.
    pub bucket: String,
    /// At most [`BATCH_WRITES_MAX`] writes without a context, in any order. Their own timeouts are ignored.
    #[serde(deserialize_with = "deserialize_bounded_writes")]
    pub writes: Vec<WriteRequest>,
    /// Milliseconds left until the request's deadline.
    pub timeout_ms: u32,
}

impl WriteBatchRequest {
    /// True if any write is a restore, in which case the batch requires the role `admin`.
    #[must_use]
    pub fn has_restores(&self) -> bool {
        self.writes.iter().any(|write| write.restore.is_some())
    }

    /// Returns the total size of the keys and values in bytes, excluding restored siblings.
    #[must_use]
    pub fn payload_size(&self) -> usize {
        let bytes = |write: &WriteRequest| {
            write.key.len() + write.sort_key().len() + write.value.as_deref().map_or(0, <[u8]>::len)
        };
        self.writes.iter().map(bytes).sum()
    }
}

/// The result of a [`WriteBatchRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteBatchReply {
    /// The outcome of each write, in the order of the request.
    pub outcomes: Vec<BatchWriteOutcome>,
    /// The names of the nodes that replicate the batch's keys.
    pub replicas: Vec<String>,
}

/// The outcome of one write in a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BatchWriteOutcome {
    /// The write reached its quorum. Contains the nodes that stored it, as indexes into
    /// [`WriteBatchReply::replicas`].
    Written(Vec<usize>),
    /// Nothing was applied. Send the write as a request of its own, which also reports any error.
    Skipped,
    /// The write may have been applied. Retry it as a request of its own, with the same operation id.
    Unknown,
}

/// Decodes at most [`BATCH_WRITES_MAX`] writes, because a decoded write can be far larger than its encoding.
fn deserialize_bounded_writes<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Vec<WriteRequest>, D::Error> {
    CappedList::<_, BATCH_WRITES_MAX>::deserialize(from)?.into_elements().map_err(|count| {
        D::Error::invalid_length(count, &format!("at most {BATCH_WRITES_MAX} writes").as_str())
    })
}
