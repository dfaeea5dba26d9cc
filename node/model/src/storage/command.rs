//! Defines the commands for a store, and their completions: exactly one for each command.
//!
//! Keys have 1 to [`KEY_BYTES_MAX`] bytes and are ordered bytewise. The store does not interpret
//! values.
//!
//! Writes complete in submission order. Reads and scans run concurrently, and complete in any order. Each
//! sees the writes that were committed at some moment between its submission and its completion.

use bytes::Bytes;

use super::scan::ScanBounds;

/// Key in [`Table::Meta`] that marks a loss of data. The store sets it as soon as it notices the
/// loss, so that a crash cannot hide it. Delete it in the batch that stores the node's new
/// identity.
pub const DATA_LOSS_MARKER_KEY: &[u8] = b"\0amnesia";

/// Maximum length of a key in bytes. The limits of the engines are higher.
pub const KEY_BYTES_MAX: usize = 32 * 1024;

/// A multi-key read stops once its values add up to this many bytes.
const MULTI_KEY_READ_BYTES_MAX: usize = 1 << 20;

/// The id of a store command. The store returns it in the command's completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IoId(pub u64);

/// The key in [`Table::Trees`] of the *seal*: an entry which declares that the stored Merkle leaf
/// hashes match the records. Without the seal, a starting node ignores the table.
pub const MERKLE_VALID_MARKER_KEY: &[u8] = &[0];

/// An ordered map with its own keys. A batch can write to several tables atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Table {
    /// The records of the clients' keys.
    Objects = 1,
    /// The node's own state: identity, reserved actor epochs, configuration, buckets. Writes are always
    /// synced.
    Meta = 2,
    /// Records kept for other replicas. Writes are always synced.
    Hints = 3,
    /// The hashes of the Merkle trees' leaves, written in the same batches as the records.
    Trees = 4,
    /// The [chunks](super::record_chunks) of the records in `Objects`. A read or scan of `Objects` includes
    /// them.
    Chunks = 5,
    /// The entries of [secondary indexes](super::secondary_index), written in the same batches as the
    /// records.
    Index = 6,
    /// The logs of [feeds](super::change_log), written in the same batches as the records.
    Feed = 7,
    /// The records [due for expiry or GC](super::expiry_gc_schedule), written in the same batches as the
    /// records.
    DueWork = 8,
}

impl Table {
    /// All tables.
    pub const ALL: [Self; 8] = [
        Self::Objects,
        Self::Meta,
        Self::Hints,
        Self::Trees,
        Self::Chunks,
        Self::Index,
        Self::Feed,
        Self::DueWork,
    ];

    /// True if the table's values are records.
    pub const fn holds_records(self) -> bool {
        matches!(self, Self::Objects | Self::Hints)
    }

    /// True if the node computes the table's rows from its records.
    pub const fn is_derived_from_records(self) -> bool {
        match self {
            Self::Trees | Self::Index | Self::Feed | Self::DueWork => true,
            Self::Objects | Self::Meta | Self::Hints | Self::Chunks => false,
        }
    }
}

/// One change in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Sets a key.
    Put {
        /// The table to write to.
        table: Table,
        /// The key to set.
        key: Bytes,
        /// The key's new value.
        value: Bytes,
    },
    /// Removes a key. The key may be absent.
    Delete {
        /// The table to delete from.
        table: Table,
        /// The key to remove.
        key: Bytes,
    },
}

impl Write {
    /// A write that changes nothing, but which the store rejects whenever it has no space for a new record.
    pub const fn disk_probe() -> Self {
        Self::Delete { table: Table::Meta, key: Bytes::from_static(b"disk-probe") }
    }

    /// Returns a put into the `Meta` table, which holds the node's own state.
    pub const fn put_meta(key: &'static [u8], value: Bytes) -> Self {
        Self::Put { table: Table::Meta, key: Bytes::from_static(key), value }
    }

    /// The table that is changed.
    pub fn table(&self) -> Table {
        match self {
            Self::Put { table, .. } | Self::Delete { table, .. } => *table,
        }
    }

    /// The key that is changed.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } => key,
        }
    }

    /// Size of key and value in bytes.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Put { key, value, .. } => key.len() + value.len(),
            Self::Delete { key, .. } => key.len(),
        }
    }
}

/// A command for the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Reads one key.
    Read {
        /// The id of this read, which the store returns in the completion.
        io_id: IoId,
        /// The table to read from.
        table: Table,
        /// The key to read.
        key: Bytes,
        /// True if no client waits for this read.
        background: bool,
    },
    /// Reads several keys, as [`Completion::execute_read_many`] does.
    ReadMany {
        /// The id of this read, which the store returns in the completion.
        io_id: IoId,
        /// The keys to read, each with its table.
        keys: Vec<(Table, Bytes)>,
        /// True if no client waits for any of them.
        background: bool,
    },
    /// Applies all writes or none of them.
    Write {
        /// The id of this batch, which the store returns in the completion.
        io_id: IoId,
        /// Applied in order: the last write to a key wins.
        writes: Vec<Write>,
    },
    /// Reads a range of keys in order.
    Scan {
        /// The id of this scan, which the store returns in the completion.
        io_id: IoId,
        /// The table to scan.
        table: Table,
        /// The range, its direction, and the size of the page.
        bounds: ScanBounds,
    },
}

impl Command {
    /// Returns how many values this command reads by key. A scan reads none in that way.
    pub fn point_read_count(&self) -> usize {
        if let Self::ReadMany { keys, .. } = self {
            keys.len()
        } else {
            usize::from(matches!(self, Self::Read { .. }))
        }
    }

    /// Returns the command's id, which the store returns in the completion.
    pub fn io_id(&self) -> IoId {
        match self {
            Self::Read { io_id, .. }
            | Self::ReadMany { io_id, .. }
            | Self::Write { io_id, .. }
            | Self::Scan { io_id, .. } => *io_id,
        }
    }

    /// True for the reads and scans that no client waits for. They must not crowd out other reads.
    pub const fn is_background(&self) -> bool {
        match self {
            Self::Read { background, .. } | Self::ReadMany { background, .. } => *background,
            Self::Scan { bounds, .. } => !bounds.is_urgent,
            Self::Write { .. } => false,
        }
    }

    /// Size of keys and values in bytes.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Read { key, .. } => key.len(),
            Self::ReadMany { keys, .. } => keys.iter().map(|(_, key)| key.len()).sum(),
            Self::Write { writes, .. } => writes.iter().map(Write::size_bytes).sum(),
            Self::Scan { bounds, .. } => bounds.start.len() + bounds.end.len(),
        }
    }
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The result of a read.
    Read {
        /// The id of the read command.
        io_id: IoId,
        /// The value; `None` if the key is absent.
        value: Result<Option<Bytes>, UnreadableError>,
    },
    /// The result of a read of several keys.
    ReadMany {
        /// The id of the read command.
        io_id: IoId,
        /// The values of a non-empty prefix of the requested keys. The remaining keys were not read.
        values: Vec<Result<Option<Bytes>, UnreadableError>>,
    },
    /// The batch was applied.
    Written {
        /// The id of the write command.
        io_id: IoId,
        /// True if the batch survives a power cut. False only if the configured durability allows
        /// it.
        durable: bool,
    },
    /// The result of a scan.
    Scanned {
        /// The id of the scan command.
        io_id: IoId,
        /// The items in the order of the scan. If a later item is corrupt, the scan ends before it, and a
        /// scan that starts there returns the error.
        items: Result<Vec<(Bytes, Bytes)>, UnreadableError>,
        /// True if the range may contain more items after the last one.
        more: bool,
    },
    /// The batch was rejected because the disk is full, and was not applied. The store still works.
    DiskFull {
        /// The id of the rejected write command.
        io_id: IoId,
    },
    /// The store has failed and acknowledges nothing more. A write in progress may or may not
    /// survive.
    Failed {
        /// The id of the failed command.
        io_id: IoId,
        /// The error with which the store first failed.
        reason: String,
    },
}

impl Completion {
    /// Executes a [`Command::ReadMany`] with `get`. Stops after about 1 MiB of values to bound memory,
    /// because the caller cannot know their sizes in advance.
    pub fn execute_read_many(
        io_id: IoId,
        keys: &[(Table, Bytes)],
        mut get: impl FnMut(Table, &Bytes) -> Result<Option<Bytes>, UnreadableError>,
    ) -> Self {
        let mut values = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for (table, key) in keys {
            let value = get(*table, key);
            if let Ok(Some(value)) = &value {
                bytes += value.len();
            }
            values.push(value);
            if bytes >= MULTI_KEY_READ_BYTES_MAX {
                break;
            }
        }
        Self::ReadMany { io_id, values }
    }

    /// Returns the id of the command that has completed.
    pub fn io_id(&self) -> IoId {
        match self {
            Self::Read { io_id, .. }
            | Self::ReadMany { io_id, .. }
            | Self::Written { io_id, .. }
            | Self::Scanned { io_id, .. }
            | Self::DiskFull { io_id }
            | Self::Failed { io_id, .. } => *io_id,
        }
    }
}

/// The engine found corruption or could not read. This never means that a key is absent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unreadable: {reason}")]
pub struct UnreadableError {
    /// The engine's error.
    pub reason: String,
}

/// The store's progress with the compactions that an operator has requested.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactionProgress {
    /// The number of the last request whose compaction has ended.
    pub completed_request: u64,
    /// Progress of the current compaction, in percent.
    pub percent: u8,
    /// The reason if the last compaction failed.
    pub failure: Option<String>,
}
