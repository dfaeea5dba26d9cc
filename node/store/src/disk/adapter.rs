//! What the store needs of an engine: one ordered map of bytes, with atomic batches.

use std::{any::Any, ops::Range};

use bytes::Bytes;

use super::{
    maintenance::{MaintenanceQueue, WriteError},
    statistics::Statistics,
};
use crate::engine::Persist;

/// An [engine key](super::layout) and its value.
pub(crate) type Entry = (Bytes, Bytes);
/// The entries of a range. The caller must stop at the first error.
pub(crate) type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, ReadError>> + 'a>;

/// An open engine. Any thread may read; only the holder of the store's writer writes.
pub(crate) trait EngineAdapter: Any + Send + Sync {
    /// Begins a read. A thread must not hold two views at once.
    fn view(&self) -> Box<dyn EngineView + '_>;

    /// Returns whether this error of a read may be due to a corrupt SSTable or a bad sector.
    fn needs_repair(&self, _error: &ReadError) -> bool {
        true
    }

    /// Delays a batch of this many bytes, for an engine that does not limit its backlog by itself.
    fn throttle(&self, _bytes: usize) -> Result<(), WriteError> {
        Ok(())
    }

    /// Applies the whole batch or nothing. Even with [`Persist::Later`], the batch survives `kill -9`.
    fn write(&self, batch: &CommitBatch<'_>, persist: Persist) -> Result<(), WriteError>;

    /// Makes every earlier batch durable.
    fn sync(&self) -> Result<(), WriteError>;

    /// Returns the free disk space, in bytes, without which the engine could not reclaim any.
    fn compaction_headroom(&self) -> u64 {
        0
    }

    /// Returns the bytes of SSTables and memtables.
    fn disk_bytes(&self) -> u64;

    fn statistics(&self) -> Statistics;

    fn queue(&self) -> &MaintenanceQueue;

    /// Ends the engine's background work. No write follows.
    fn close(&self);
}

/// Read access to an engine. It is not a snapshot: each call sees the latest batches.
pub(crate) trait EngineView {
    /// Returns `None` only if the key is certainly absent.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ReadError>;

    /// Iterates over a range. The iterator ends without an error only if it has returned every entry.
    fn range(&self, range: Range<Vec<u8>>, reverse: bool) -> Entries<'_>;

    /// Returns a stored or deleted key about `entries` into the range, if a scan could otherwise pass more
    /// than `delete_markers_max` deletion markers. An engine that compacts such runs away needs no horizon.
    fn scan_horizon(
        &self,
        _range: &Range<Vec<u8>>,
        _reverse: bool,
        _entries: usize,
        _markers_max: usize,
    ) -> Option<Bytes> {
        None
    }
}

/// One commit.
pub(crate) struct CommitBatch<'a> {
    /// The number of the commit, which `changes` also stores.
    pub(crate) sequence: u64,
    /// Distinct engine keys with their new values. `None` deletes the key.
    pub(crate) changes: Vec<(Vec<u8>, Option<&'a [u8]>)>,
}

/// Why an engine could not read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    /// Another attempt would fail too.
    #[error("{0}")]
    Corrupt(String),
    /// The operating system reported an error, which may pass.
    #[error("{0}")]
    Io(String),
}

/// Reads a commit number. An absent one is zero.
pub(crate) fn read_commit_number(view: &dyn EngineView, key: &[u8]) -> Result<u64, ReadError> {
    let Some(value) = view.get(key)? else {
        return Ok(0);
    };
    let invalid = |_| ReadError::Corrupt("the last commit number has an invalid length".into());
    value[..]
        .try_into()
        .map(u64::from_le_bytes)
        .map_err(invalid)
}
