//! The store commands that a slice fills.

use smallvec::SmallVec;

use crate::{replica::location::Location, storage::IoId};

/// The store commands that the current slice is filling.
#[derive(Debug, Default)]
pub(super) struct JobSlice {
    /// How many slices have begun and not ended. Inner ones are part of the outermost.
    pub(super) nesting_depth: usize,
    pub(super) read: BatchedRead,
    pub(super) batch: Option<OpenBatch>,
}

/// Keys that one command reads.
#[derive(Debug, Default)]
pub(super) struct BatchedRead {
    pub(super) locations: SmallVec<[Location; 1]>,
    /// True if a client waits for one of them.
    pub(super) is_urgent: bool,
}

/// The replica's latest write, while more records may join it.
#[derive(Debug)]
pub(super) struct OpenBatch {
    pub(super) io_id: IoId,
    /// The command's position among those that have not left the replica.
    pub(super) position: usize,
    pub(super) kind: WriteKind,
    pub(super) bytes: usize,
}

/// What a write does with its record. Kinds share no batch, because a full disk still takes removals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteKind {
    Put,
    Removal,
    /// A removal that comes with another write, as in a quarantine.
    Move,
}

impl JobSlice {
    /// Makes the next record begin a new batch, so that it overtakes no other write.
    pub(super) const fn close_batch(&mut self) {
        self.batch = None;
    }
}
