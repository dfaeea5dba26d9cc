//! The values that a restore writes.

use bytes::Bytes;
use quorate_wire::{Conflicts, RestoredSibling};

use crate::model::versions::{mode::counter::window::Counting, retry::Retry};

/// What a valid restore request adds to the write of its first value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Restoration {
    pub(crate) shape: Shape,
    pub(super) siblings: Vec<RestoredSibling>,
    pub(super) conflicts: Conflicts,
    /// The time by which the values rank against concurrent writes, in Unix milliseconds.
    pub(super) rank_ms: u64,
    pub(super) retry: Retry,
}

/// How the mode of a bucket holds restored values.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// As one version each.
    Versions,
    /// As one increment.
    Counter(Counting),
    /// As concurrent puts: the document, and then these [layers](crate::model::json::conflict_layers).
    Document(Vec<Bytes>),
}
