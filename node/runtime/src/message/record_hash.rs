//! The hashes by which nodes name records to each other, so that a replica need not read its own.

use serde::{Deserialize, Serialize};

/// A hash of a record's key and its whole encoding, keyed with a secret of the cluster. Unlike the Merkle
/// hash, it covers the operation ids, so equal hashes mean equal bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RecordHash(pub u64);

/// A coordinator's statement that merging a new record into a certain old one yields exactly the new record.
///
/// It combines the hashes of both, so it matches nothing if it is ever sent with another record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Overwrite(pub u64);

impl Overwrite {
    /// States that `new` replaces `old`.
    #[must_use]
    pub const fn new(old: RecordHash, new: RecordHash) -> Self {
        Self(old.0 ^ new.0.rotate_left(1))
    }
}
