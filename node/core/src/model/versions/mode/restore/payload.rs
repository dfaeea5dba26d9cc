//! The values that a restore writes.

use bytes::Bytes;
use quorate_wire::{Conflicts, RestoredSibling};

use crate::model::versions::{mode::counter::expiry::IncrementArgs, retry::RetryStatus};

/// What a valid restore request adds to the write of its first value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RestorePayload {
    pub(crate) restore_as: RestoreAs,
    pub(super) siblings: Vec<RestoredSibling>,
    pub(super) conflicts: Conflicts,
    /// The time by which the values rank against concurrent writes, in Unix milliseconds.
    pub(super) write_time_ms: u64,
    pub(super) retry: RetryStatus,
}

/// How the mode of a bucket holds restored values.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RestoreAs {
    /// As one version each.
    Versions,
    /// As one increment.
    Counter(IncrementArgs),
    /// As concurrent puts: the document, and then these [layers](crate::model::json::conflict_layers).
    Document(Vec<Bytes>),
}
