//! The interface of a storage engine: an ordered map with atomic, optionally synced batches.
//!
//! An engine numbers its commits. The number of the last durable commit is also kept outside the engine's own
//! files, in the *commit marker*. An engine that opens at an earlier commit than its marker has lost
//! acknowledged writes.

use bytes::Bytes;
pub use quorate_model::storage::ScanBounds;
use quorate_model::storage::{Table, UnreadableError, Write};

/// An ordered map of bytes per table.
pub trait Engine {
    /// Reads one key. A missing record is reported as unreadable if it lies in a token range that the
    /// store has lost (a [gap](quorate_model::storage::lost_range)). Reads and scans return a record with its
    /// [chunks](quorate_model::storage::record_chunks).
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, UnreadableError>;

    /// Reads keys in order. A scan stops before the first corrupt item; it fails only if
    /// the very first item is corrupt.
    fn scan(&self, table: Table, bounds: &ScanBounds) -> Result<StoreScanPage, UnreadableError>;

    /// Applies all writes or none, in order.
    fn commit(&mut self, writes: &[Write], persist: SyncMode) -> Result<(), CommitError>;

    /// Makes every earlier commit durable.
    fn flush(&mut self) -> Result<(), CommitError>;

    /// The disk space in use, in bytes.
    fn disk_bytes(&self) -> u64;
}

/// When a commit has to be durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncMode {
    /// The commit is durable before `commit` returns.
    Now,
    /// The commit becomes durable at the next flush, or with the next commit that uses `SyncMode::Now`.
    Later,
}

/// One page of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreScanPage {
    /// Keys and values.
    pub items: Vec<(Bytes, Bytes)>,
    /// Whether the scanned range may have more items after the last one in this page.
    pub more: bool,
}

/// Takes the items of one page from `entries`, which are in the order of the scan. `size` returns the bytes
/// of an item. The flag is true if the page has ended at a limit, or before an error.
pub(crate) fn fill_page<V, T, E>(
    bounds: &ScanBounds,
    entries: impl Iterator<Item = Result<V, E>>,
    read: impl Fn(V) -> Result<Option<T>, E>,
    size: impl Fn(&T) -> usize,
) -> Result<(Vec<T>, bool), E> {
    let mut items = Vec::new();
    let mut bytes = 0;
    for entry in entries {
        if bounds.items_max <= items.len() || (bounds.bytes_max <= bytes && !items.is_empty()) {
            return Ok((items, true));
        }
        match entry.and_then(&read) {
            Ok(Some(item)) => {
                bytes += size(&item);
                items.push(item);
            }
            Ok(None) => {}
            Err(error) if items.is_empty() => return Err(error),
            Err(_) => return Ok((items, true)),
        }
    }
    Ok((items, false))
}

/// Like [`fill_page`], for whole values. `read` returns `None` for an entry that has been deleted since.
pub(crate) fn fill_key_value_page<V, E>(
    bounds: &ScanBounds,
    entries: impl Iterator<Item = Result<V, E>>,
    read: impl Fn(V) -> Result<Option<(Bytes, Bytes)>, E>,
) -> Result<StoreScanPage, E> {
    let (items, more) = fill_page(bounds, entries, read, |(key, value)| key.len() + value.len())?;
    Ok(StoreScanPage { items, more })
}

/// Returns ascending entries in the order of a scan.
pub(crate) fn reverse_if_descending_scan<I: DoubleEndedIterator>(
    mut entries: I,
    reverse: bool,
) -> impl Iterator<Item = I::Item> {
    std::iter::from_fn(move || if reverse { entries.next_back() } else { entries.next() })
}

/// Why a commit failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// The disk is full, and nothing was written. Later commits may succeed.
    #[error("the disk is full")]
    Full,
    /// The batch may or may not be on disk. The engine accepts no further commits.
    #[error("{0}")]
    Failed(String),
}

/// The result of opening an engine: its last commit, and any loss or corruption that was found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// The number of the last commit.
    pub sequence: u64,
    /// Set if acknowledged writes are lost, and the node's metadata could not be
    /// [restored](quorate_model::storage::lost_log_tail). The node then needs a new identity, and the data of
    /// its peers. Reported at every start until the node deletes
    /// [`DATA_LOSS_MARKER_KEY`](quorate_model::storage::DATA_LOSS_MARKER_KEY).
    pub lost_writes: Option<LostWritesReport>,
    /// Set if the engine's files did not open. They were moved aside, and an empty engine was created.
    pub quarantined: Option<EngineQuarantineReport>,
    /// Set if the journal ended in a partly written batch, which was cut off before the engine opened.
    pub trimmed_journal: Option<JournalTrimReport>,
}

/// The engine has lost acknowledged writes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the store has lost acknowledged writes: {reason}")]
pub struct LostWritesReport {
    /// How the loss was detected.
    pub reason: String,
}

/// Describes an engine whose files did not open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineQuarantineReport {
    /// The directory to which the engine's files were moved.
    pub moved_to: String,
    /// Why the engine did not open.
    pub reason: String,
}

/// A journal whose torn end was cut off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalTrimReport {
    /// The file that holds the part that was cut off.
    pub saved_as: String,
    /// What was wrong with the end that was cut off.
    pub reason: String,
}
