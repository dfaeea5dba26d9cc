//! The values that a restore writes.

use quorate_wire::{Conflicts, RestoredSibling};

use crate::{
    json::ConflictTree,
    versions::{mode::counter::expiry::IncrementArgs, retry_status::RetryStatus},
};

/// The validated parts of a restore request beyond its first value, such as siblings and conflicts.
#[derive(Debug, PartialEq, Eq)]
pub struct RestorePayload {
    /// The most fields that a restored document may have.
    pub(super) fields_max: usize,
    /// How the values are written, which depends on the bucket's mode.
    pub restore_as: RestoreMethod,
    pub(super) siblings: Vec<RestoredSibling>,
    pub(super) conflicts: Conflicts,
    /// The time by which the values rank against concurrent writes, in Unix milliseconds.
    pub(super) write_time_ms: u64,
    pub(super) retry: RetryStatus,
}

/// How restored values are written, depending on the bucket's mode.
#[derive(Debug, PartialEq, Eq)]
pub enum RestoreMethod {
    /// Each value becomes one version.
    Versions,
    /// The value becomes a single increment.
    Counter(IncrementArgs),
    /// As concurrent puts: the document, and then the layers of these conflicts.
    Document(ConflictTree),
}
