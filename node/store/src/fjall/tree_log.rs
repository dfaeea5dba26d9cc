//! A log of the changes to [`Table::Trees`], with one item for each commit.
//!
//! Every write of a record changes the sum of a leaf. In the memtable, each of these changes would
//! be a search at a random place: a tenth of a put's processor time. So a commit only appends them
//! to this log. When the log is full, a *checkpoint* writes the last change of each key to the table,
//! in the order of the keys, and the log begins again. Reads see the table with the log on top.
//!
//! ```text
//! 0 u8 | slot u16 -> commit u64 | changes: (key bytes u16, value bytes u32 or MAX if deleted, key, value)
//! ```
//!
//! The log consists of the slots from 0 on whose commits follow each other. It counts only if it ends
//! with the last commit. Otherwise it is damaged, or a release without a log has written since.
//!
//! The table alone is outdated, and must not be trusted. So the *seal* of the trees, which vouches for
//! them, stays in the log at a checkpoint. A process that does not read the log finds no current seal,
//! and builds the trees from the records.

use std::{collections::BTreeMap, iter, ops::RangeBounds};

use bytes::BufMut;
use fjall::{Keyspace, OwnedWriteBatch, Slice};
use quorate_core::storage::{SEAL_KEY, Table, Write};

/// A checkpoint follows after this many commits. A start reads so many items at most.
const SLOTS: u16 = 1_024;
/// A checkpoint follows after this many bytes: 13,000 leaves. More would delay its commit noticeably.
const BYTES_MAX: usize = 256 << 10;
const DELETED: u32 = u32::MAX;

/// A key of the keyspace, and its new value; none if it is deleted.
type Change<'a> = (&'a [u8], Option<&'a [u8]>);
/// A key of the keyspace and its value.
pub(super) type Item = fjall::Result<(Slice, Slice)>;

/// The changes since the last checkpoint.
#[derive(Debug)]
pub(super) struct TreeLog {
    /// Encoded, oldest first.
    changes: Vec<u8>,
    /// The slots in use. After a start it is full, because the numbers of commits may jump then.
    slots: u16,
}

/// What one commit adds to the log.
#[derive(Debug)]
pub(super) struct Entry {
    slot: u16,
    changes: Vec<u8>,
}

impl TreeLog {
    /// Reads the log that ends with the commit `last`. It is empty if there is no such log.
    pub(super) fn read(keyspace: &Keyspace, last: u64) -> Self {
        let whole = || {
            let (mut changes, mut before) = (Vec::new(), None);
            for slot in 0..SLOTS {
                let value = keyspace.get(key_of(slot)).ok()??;
                let (commit, more) = value.split_first_chunk()?;
                let commit = u64::from_le_bytes(*commit);
                if before.is_some_and(|before| commit.checked_sub(1) != Some(before)) {
                    return None;
                }
                changes.extend_from_slice(more);
                if commit == last {
                    return Some(changes);
                }
                before = Some(commit);
            }
            None
        };
        Self {
            changes: whole().unwrap_or_default(),
            slots: SLOTS,
        }
    }

    /// Adds a commit's writes of the trees to its batch, and a checkpoint if one is due. Pass the
    /// result to [`append`](Self::append) once the batch is committed.
    pub(super) fn write(
        &self,
        (batch, keyspace): (&mut OwnedWriteBatch, &Keyspace),
        commit: u64,
        writes: &[Write],
    ) -> Entry {
        let is_full = self.slots >= SLOTS || self.changes.len() >= BYTES_MAX;
        let slot = if is_full { 0 } else { self.slots };
        let mut changes = Vec::with_capacity(16 * writes.len());
        if is_full {
            for (key, value) in self.latest(..) {
                match value {
                    _ if key.get(1..) == Some(SEAL_KEY) => encode(&mut changes, SEAL_KEY, value),
                    Some(value) => batch.insert(keyspace, key, value),
                    None => batch.remove(keyspace, key),
                }
            }
        }
        for write in writes.iter().filter(|write| write.table() == Table::Trees) {
            let value = match write {
                Write::Put { value, .. } => Some(&value[..]),
                Write::Delete { .. } => None,
            };
            encode(&mut changes, write.key(), value);
        }
        let value = [&commit.to_le_bytes()[..], &changes].concat();
        batch.insert(keyspace, key_of(slot), value);
        Entry { slot, changes }
    }

    /// The batch with this entry has been committed.
    pub(super) fn append(&mut self, entry: Entry) {
        if entry.slot == 0 {
            self.changes.clear();
        }
        self.changes.extend(entry.changes);
        self.slots = entry.slot + 1;
    }

    /// The last change of each key in a range.
    pub(super) fn latest<'a>(
        &'a self,
        keys: impl RangeBounds<&'a [u8]>,
    ) -> BTreeMap<&'a [u8], Option<&'a [u8]>> {
        let mut rest = &self.changes[..];
        let changes = iter::from_fn(|| decode(&mut rest));
        let mut latest = BTreeMap::new();
        latest.extend(changes.filter(|(key, _)| keys.contains(key)));
        latest
    }
}

/// Applies ascending changes to ascending items of the table.
pub(super) fn apply<'a>(
    changes: impl IntoIterator<Item = Change<'a>>,
    items: impl Iterator<Item = Item>,
) -> impl Iterator<Item = Item> {
    let (mut changes, mut items) = (changes.into_iter().peekable(), items.peekable());
    iter::from_fn(move || {
        loop {
            let is_first = |(key, _): &Change<'_>| match items.peek() {
                Some(Ok((next, _))) => **key <= **next,
                // Nobody knows the key of a damaged item.
                Some(Err(_)) => false,
                None => true,
            };
            let Some((key, value)) = changes.next_if(is_first) else {
                return items.next();
            };
            items.next_if(|item| item.as_ref().is_ok_and(|(next, _)| **next == *key));
            if let Some(value) = value {
                return Some(Ok((key.into(), value.into())));
            }
        }
    })
}

/// No table has the prefix 0.
const fn key_of(slot: u16) -> [u8; 3] {
    let [high, low] = slot.to_be_bytes();
    [0, high, low]
}

fn encode(out: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    let length = |value: &[u8]| u32::try_from(value.len()).expect("values are limited");
    out.put_u16_le(u16::try_from(1 + key.len()).expect("keys are limited"));
    out.put_u32_le(value.map_or(DELETED, length));
    out.put_u8(Table::Trees as u8);
    out.put_slice(key);
    out.put_slice(value.unwrap_or_default());
}

/// Takes the first change. The engine's checksums protect these bytes.
fn decode<'a>(bytes: &mut &'a [u8]) -> Option<Change<'a>> {
    let key_bytes = u16::from_le_bytes(*bytes.split_off(..2)?.first_chunk()?);
    let value_bytes = u32::from_le_bytes(*bytes.split_off(..4)?.first_chunk()?);
    let key = bytes.split_off(..usize::from(key_bytes))?;
    if value_bytes == DELETED {
        return Some((key, None));
    }
    let value = bytes.split_off(..usize::try_from(value_bytes).ok()?)?;
    Some((key, Some(value)))
}

#[cfg(test)]
mod tests;
