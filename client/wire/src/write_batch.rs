//! Write batches, which create many keys in one request.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error as _, SeqAccess, Visitor},
};

use crate::request::WriteRequest;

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
            write.key.len() + write.sort.len() + write.value.as_deref().map_or(0, <[u8]>::len)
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
    struct WritesVisitor;
    impl<'de> Visitor<'de> for WritesVisitor {
        type Value = Vec<WriteRequest>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {BATCH_WRITES_MAX} writes")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
            let mut writes = Vec::new();
            while let Some(write) = items.next_element()? {
                if writes.len() == BATCH_WRITES_MAX {
                    return Err(A::Error::invalid_length(BATCH_WRITES_MAX + 1, &self));
                }
                writes.push(write);
            }
            Ok(writes)
        }
    }
    from.deserialize_seq(WritesVisitor)
}
