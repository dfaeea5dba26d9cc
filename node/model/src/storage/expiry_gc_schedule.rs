//! The rows of [`Table::DueWork`], which lists records by the time at which they need expiry or GC.
//!
//! A row's key is `kind | Unix second, big-endian | the record's store key`. Its value is the record's size,
//! so that a worker knows how many records it can read in one batch.

use bytes::Bytes;

use super::{RecordKey, Table, Write};
use crate::versions::VersionSet;

/// Key in [`Table::Meta`] of the build state, which shows which records may still lack due-work rows.
pub const META_BUILD_STATE_KEY: &[u8] = b"due-built";

/// The kind of background maintenance that a record needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum ScheduledTaskKind {
    /// An expired value must be removed. The row's time is when the first value expires.
    Expiry = 0,
    /// A long version vector must be pruned, or a counter compacted. The row's time is zero.
    Compaction = 1,
    /// A tombstone must be purged. The row's time is that of the key's last change.
    Tombstone = 2,
}

impl ScheduledTaskKind {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Self; 3] = [Self::Expiry, Self::Compaction, Self::Tombstone];
}

/// A maintenance task and its time. Together with a record key, it forms the key of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScheduledTask {
    /// The work to do.
    pub kind: ScheduledTaskKind,
    /// A Unix time in seconds, whose meaning depends on the kind.
    pub unix_second: u64,
}

impl ScheduledTask {
    /// Returns the tasks of a key's state that are due at a certain time: expiry, and purging.
    pub fn timed_tasks_of(state: &VersionSet) -> impl Iterator<Item = Self> {
        let task = |kind, unix_second| Self { kind, unix_second };
        let expiry = |at_ms: u64| task(ScheduledTaskKind::Expiry, at_ms.div_ceil(1_000));
        let purge = || task(ScheduledTaskKind::Tombstone, state.modified_at_ms() / 1_000);
        state.expires_at_ms().map(expiry).into_iter().chain(state.is_all_tombstones().then(purge))
    }

    /// Returns the key prefix shared by all rows of this kind and time.
    pub fn row_key_prefix(self) -> Bytes {
        [&[self.kind as u8][..], &self.unix_second.to_be_bytes()].concat().into()
    }

    /// Returns the key of a record's row.
    #[must_use]
    pub fn row_key(self, key: &RecordKey) -> Bytes {
        [&[self.kind as u8][..], &self.unix_second.to_be_bytes(), &key.store_key()].concat().into()
    }

    /// Reverses [`row_key`](Self::row_key). Returns `None` for any other bytes.
    #[must_use]
    pub fn parse_row_key(row: &Bytes) -> Option<(Self, RecordKey)> {
        let (kind, rest) = row.split_first()?;
        let (second, key) = rest.split_first_chunk()?;
        let work = Self {
            kind: *ScheduledTaskKind::ALL.get(usize::from(*kind))?,
            unix_second: u64::from_be_bytes(*second),
        };
        Some((work, RecordKey::parse_store_key(&row.slice_ref(key))?))
    }
}

/// Returns the write that adds a row. `row` is its key, and `record_bytes` the size of its record.
pub fn put_row(row: Bytes, record_bytes: usize) -> Write {
    let size = u32::try_from(record_bytes).unwrap_or(u32::MAX);
    Write::Put {
        table: Table::DueWork,
        key: row,
        value: Bytes::copy_from_slice(&size.to_le_bytes()),
    }
}

/// Returns the write that removes the row with this key.
pub const fn delete_row(row: Bytes) -> Write {
    Write::Delete { table: Table::DueWork, key: row }
}

/// Returns the record's size from the value of its row, or zero if that is corrupt.
pub fn parse_record_size(value: &[u8]) -> usize {
    value.try_into().map_or(0, u32::from_le_bytes) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::BucketId;

    #[test]
    fn due_work_row_matches_golden_bytes() {
        let key = RecordKey::new(4, BucketId(5), "k".into());
        let work = ScheduledTask { kind: ScheduledTaskKind::Tombstone, unix_second: 3 };
        let row = work.row_key(&key);
        assert_eq!(&row[..], b"\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x05k");
        assert_eq!(ScheduledTask::parse_row_key(&row), Some((work, key)));
        assert_eq!(ScheduledTask::parse_row_key(&work.row_key_prefix()), None);
    }
}
