//! The store commands under construction while a group of jobs (a slice) runs. See `io_batching`.

use quorate_model::storage::IoId;
use smallvec::SmallVec;

use crate::replica::record_location::Location;

/// The batched read and write that the current group of jobs (slice) is accumulating.
#[derive(Debug, Default)]
pub(super) struct JobGroupIoBatches {
    /// The number of open slices. Nested slices share the commands of the outermost one.
    pub(super) nesting_depth: usize,
    pub(super) read: BatchedRead,
    pub(super) batch: Option<OpenWriteBatch>,
}

/// Keys that one command reads.
#[derive(Debug, Default)]
pub(super) struct BatchedRead {
    pub(super) locations: SmallVec<Location, 1>,
    /// True if a client is waiting for at least one of the keys.
    pub(super) is_urgent: bool,
}

/// The latest store write command, to which more records can still be added.
#[derive(Debug)]
pub(super) struct OpenWriteBatch {
    pub(super) io_id: IoId,
    /// The command's index in `Replica::commands`.
    pub(super) position: usize,
    pub(super) kind: WriteKind,
    pub(super) bytes: usize,
}

/// The kind of a record write. Kinds are batched separately, because a full disk still accepts removals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteKind {
    Put,
    Removal,
    /// A removal that comes with another write, as in a quarantine.
    Move,
}

impl JobGroupIoBatches {
    /// Makes the next record start a new batch, so that it is not reordered before another write.
    pub(super) const fn close_batch(&mut self) {
        self.batch = None;
    }
}
