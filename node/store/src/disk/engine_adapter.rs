//! The interface that fjall and RocksDB implement: one ordered map of bytes, with atomic batches.

use std::{any::Any, ops::Range};

use bytes::Bytes;

use super::{
    maintenance::{SharedMaintenanceState, WriteError},
    statistics::Statistics,
};
use crate::engine::SyncMode;

/// An [engine key](super::key_layout) and its value.
pub(crate) type Entry = (Bytes, Bytes);
/// The entries of a range. The caller must stop at the first error.
pub(crate) type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, ReadError>> + 'a>;

/// An open engine. Any thread may read; only the holder of the store's writer writes.
pub(crate) trait EngineAdapter: Any + Send + Sync {
    /// Begins a read. A thread must not hold two views at a time.
    fn read_view(&self) -> Box<dyn EngineReadView + '_>;

    /// Returns whether this error of a read may be due to a corrupt SSTable or a bad sector.
    fn needs_repair(&self, _error: &ReadError) -> bool {
        true
    }

    /// Delays a batch of this many bytes, for an engine that does not limit its backlog by itself.
    fn throttle_write(&self, _bytes: usize) -> Result<(), WriteError> {
        Ok(())
    }

    /// Applies the whole batch or nothing. Even with [`SyncMode::Later`], the batch survives `kill -9`.
    fn write(&self, batch: &CommitBatch<'_>, persist: SyncMode) -> Result<(), WriteError>;

    /// Returns the engine's own sequence number for the newest entry. It rises with every batch, and survives
    /// flushes and restarts. Only the holder of the writer may call this.
    fn position(&self) -> Option<u64>;

    /// Makes every earlier batch durable.
    fn sync(&self) -> Result<(), WriteError>;

    /// Returns the free disk space, in bytes, that the engine needs to run a compaction.
    fn compaction_headroom(&self) -> u64 {
        0
    }

    /// Returns the bytes of SSTables and memtables.
    fn disk_bytes(&self) -> u64;

    fn statistics(&self) -> Statistics;

    fn maintenance_state(&self) -> &SharedMaintenanceState;

    /// Ends the engine's background work. No write follows.
    fn close(&self);
}

/// Read access to an engine. Each call sees only whole batches, including all that were written before the
/// view was created. A later call may see more of them.
pub(crate) trait EngineReadView {
    /// Returns `None` only if the key is certainly absent.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ReadError>;

    /// Iterates over a range. The iterator ends without an error only if it has returned every entry.
    fn range(&self, range: Range<Vec<u8>>, reverse: bool) -> Entries<'_>;

    /// Returns a key about `entries` entries into the range at which to stop a scan, if the scan could
    /// otherwise skip more than `markers_max` deletion markers. `None` if the scan needs no such limit.
    fn tombstone_limited_scan_end(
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
    /// The data is corrupt, so retrying cannot help.
    #[error("{0}")]
    Corrupt(String),
    /// The operating system reported an error, which may be transient.
    #[error("{0}")]
    Io(String),
}

/// Reads a commit number. An absent one is zero.
pub(crate) fn read_commit_number(view: &dyn EngineReadView, key: &[u8]) -> Result<u64, ReadError> {
    let Some(value) = view.get(key)? else {
        return Ok(0);
    };
    let invalid = |_| ReadError::Corrupt("the last commit number has an invalid length".into());
    value[..].try_into().map(u64::from_le_bytes).map_err(invalid)
}
