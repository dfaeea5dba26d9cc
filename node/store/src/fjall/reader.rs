//! Reads the engine from any thread, and reports damage to the maintenance thread.

use std::{
    fmt, mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard, Weak},
    thread,
    time::Duration,
};

use bytes::Bytes;
use fjall::{AbstractTree as _, Keyspace};
use quorate_core::{
    effect::api::Compaction,
    model::key::successor,
    storage::{KEY_BYTES_MAX, Table, Unreadable, gap::Gap, pieces},
};

use super::{
    database::{is_damage, prefixed},
    maintenance_queue::MaintenanceQueue,
    markers,
};
use crate::engine::{self, Bounds, Page};

/// The pause before a failed read is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A handle for reads, also while the writer commits. Clones share everything.
#[derive(Clone)]
pub struct FjallReader {
    /// The open fjall keyspace; none if reopening the database has failed. Every read holds this lock
    /// until it ends.
    keyspace: Arc<RwLock<Option<Keyspace>>>,
    reads: Arc<Mutex<OpenReads>>,
    /// True if this handle repeats the reads that the operating system has failed.
    waits_for_repair: bool,
    pub(super) gaps: Arc<RwLock<Vec<Gap>>>,
    pub(super) maintenance_queue: Arc<MaintenanceQueue>,
}

/// The reads in progress, in batches by their start. Each read holds a reference to its batch.
#[derive(Default)]
struct OpenReads {
    current: Arc<()>,
    earlier: Vec<Weak<()>>,
}

impl fmt::Debug for FjallReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FjallReader").finish_non_exhaustive()
    }
}

impl FjallReader {
    pub(super) fn new(keyspace: Keyspace) -> Self {
        Self {
            keyspace: Arc::new(RwLock::new(Some(keyspace))),
            reads: Arc::default(),
            waits_for_repair: false,
            gaps: Arc::default(),
            maintenance_queue: Arc::default(),
        }
    }

    pub(super) const fn waiting_for_repair(mut self) -> Self {
        self.waits_for_repair = true;
        self
    }

    /// Reads one key, like [`Engine::get`](crate::Engine::get).
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        match self.get_entry(table, key)? {
            Some(head) if table == Table::Objects => {
                pieces::complete(key, head, |table, key| self.get_entry(table, key))
            }
            value => Ok(value),
        }
    }

    fn get_entry(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        let full_key = &prefixed(table as u8, key)[..];

        let value = self.read_at(full_key, |keyspace| keyspace.get(full_key))?;
        if value.is_none() && table == Table::Objects {
            let gaps = self.gaps.read().unwrap_or_else(PoisonError::into_inner);
            gaps.iter().try_for_each(|gap| gap.check_absent(key))?;
        }
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Reads a range of keys in order, like [`Engine::scan`](crate::Engine::scan).
    pub fn scan(&self, table: Table, bounds: &Bounds) -> Result<Page, Unreadable> {
        let Some(markers_max) = bounds.markers_max else {
            return self.scan_all(table, bounds);
        };
        let range = table_key(table, &bounds.start)..end_key(table, &bounds.end);
        // Most scans are full after a few entries, so the horizon begins near and moves out in steps.
        let mut entries = bounds.items_max.saturating_add(1).saturating_mul(2);
        loop {
            entries = entries.min(markers_max);
            let horizon = self.read(|keyspace| {
                markers::horizon(keyspace, &range, bounds.reverse, entries, markers_max)
            })?;
            let Some(last) = horizon.map(|key| Bytes::copy_from_slice(&key[1..])) else {
                return self.scan_all(table, bounds);
            };
            let mut near = bounds.clone();
            if bounds.reverse {
                near.start = last.clone();
            } else {
                near.end = successor(&last);
            }
            let Page { mut items, more } = self.scan_all(table, &near)?;
            if more || items.len() >= bounds.items_max {
                return Ok(Page { items, more: true });
            }
            if entries == markers_max {
                if items.last().is_none_or(|(key, _)| *key != last) {
                    items.push((last, Bytes::new()));
                }
                return Ok(Page { items, more: true });
            }
            entries = entries.saturating_mul(8);
        }
    }

    /// Scans, however many markers of deleted keys are in the way.
    fn scan_all(&self, table: Table, bounds: &Bounds) -> Result<Page, Unreadable> {
        let first = if bounds.reverse {
            end_key(table, &bounds.end)
        } else {
            table_key(table, &bounds.start)
        };
        self.read_at(&first, |keyspace| {
            let range = |start: &Bytes, end: &Bytes| {
                keyspace
                    .range(&table_key(table, start)[..]..&end_key(table, end)[..])
                    .map(|entry| {
                        let (key, value) = entry.into_inner()?;
                        let size = value.len();
                        Ok((Bytes::copy_from_slice(&key[1..]), value, size))
                    })
            };
            engine::scan(bounds, range, |key, value| {
                with_pieces(keyspace, table, key, &value)
            })
        })
    }

    /// Returns the disk space in use, like [`Engine::disk_bytes`](crate::Engine::disk_bytes).
    pub fn disk_bytes(&self) -> u64 {
        // Leave out the journals, because their files are preallocated and mostly unused.
        let bytes = |space: &Keyspace| space.disk_space() + space.tree.active_memtable().size();
        self.read(bytes).unwrap_or(0)
    }

    /// Returns the ranges of tokens in which records may be missing, because damaged blocks were
    /// dropped.
    pub fn gaps(&self) -> Vec<Gap> {
        let gaps = self.gaps.read().unwrap_or_else(PoisonError::into_inner);
        gaps.clone()
    }

    /// Asks the maintenance thread for a compaction. `wish` numbers the request; a number that is not
    /// higher than all earlier ones has no effect.
    pub fn compact(&self, wish: u64) {
        self.maintenance_queue
            .change(|state| state.wished = state.wished.max(wish));
    }

    /// Returns the progress of the compactions requested with [`compact`](Self::compact).
    pub fn compaction(&self) -> Compaction {
        self.maintenance_queue.state().compaction.clone()
    }

    /// Returns a test of whether all reads that are in progress now have ended. It holds up no read.
    pub(super) fn present_reads(&self) -> impl Fn() -> bool + use<> {
        let mut reads = self.reads();
        let batch = Arc::downgrade(&mem::take(&mut reads.current));
        reads.earlier.push(batch);
        reads.earlier.retain(|batch| batch.strong_count() > 0);
        let present = reads.earlier.clone();
        move || present.iter().all(|batch| batch.strong_count() == 0)
    }

    fn reads(&self) -> MutexGuard<'_, OpenReads> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the end of all reads, and keeps new ones waiting.
    pub(super) fn exclude_reads(&self) -> RwLockWriteGuard<'_, Option<Keyspace>> {
        self.keyspace
            .write()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Keyspace) -> T) -> Result<T, Unreadable> {
        let _batch = self.reads().current.clone();
        let keyspace = self.keyspace.read().unwrap_or_else(PoisonError::into_inner);
        keyspace.as_ref().map(read).ok_or_else(|| Unreadable {
            reason: "the store did not open again".to_owned(),
        })
    }

    /// Runs a read that begins at `key`, and tells the maintenance thread if it fails.
    fn read_at<T>(
        &self,
        key: &[u8],
        read: impl Fn(&Keyspace) -> fjall::Result<T>,
    ) -> Result<T, Unreadable> {
        loop {
            let error = match self.read(&read)? {
                Ok(found) => return Ok(found),
                Err(error) => error,
            };
            self.maintenance_queue
                .change(|state| state.suspect = Some(key.to_vec()));
            // The node overwrites an unreadable record with the copies of other replicas, which may be
            // older. So an error that may pass must look like a slow disk, not like damage.
            if is_damage(&error) || !self.waits_for_repair {
                let reason = error.to_string();
                return Err(Unreadable { reason });
            }
            thread::sleep(RETRY_PAUSE);
        }
    }
}

/// Returns fjall's key for the bound of a scan.
fn table_key(table: Table, key: &[u8]) -> Vec<u8> {
    // A bound may come from a client's cursor, and the engine panics at very long ones. No stored key
    // lies between a bound and its first bytes, if those are more than any key has.
    prefixed(table as u8, &key[..key.len().min(KEY_BYTES_MAX + 1)])
}

/// Returns fjall's key for the end of a scan. An empty one stands for the end of the table.
fn end_key(table: Table, end: &[u8]) -> Vec<u8> {
    match end {
        [] => prefixed(table as u8 + 1, &[]),
        _ => table_key(table, end),
    }
}

/// Returns a scanned value, with its pieces if it is a record. `None` if the record has been deleted since.
fn with_pieces(
    keyspace: &Keyspace,
    table: Table,
    key: &[u8],
    value: &[u8],
) -> fjall::Result<Option<Bytes>> {
    let head = Bytes::copy_from_slice(value);
    if table != Table::Objects {
        return Ok(Some(head));
    }
    let get = |table, key: &[u8]| {
        let value = keyspace.get(&prefixed(table as u8, key)[..])?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    };
    match pieces::complete(key, head.clone(), get) {
        // The head alone tells the node which record is damaged. Its read of that key calls the maintenance
        // thread.
        Err(error) if is_damage(&error) => Ok(Some(head)),
        record => record,
    }
}
