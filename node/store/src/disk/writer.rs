//! Commits batches: numbers them, enforces the disk reserve, and writes the commit marker.
//!
//! The writer keeps a copy of the node's metadata in memory and in a [file](metadata_backup). No other
//! replica has that state, so the copy is the only way to repair it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use quorate_model::storage::{
    BucketId, MERKLE_VALID_MARKER_KEY, Table, UnreadableError, Write,
    lost_range::LostTokenRange,
    stale_record_quarantine::{QUARANTINE_KEY_RANGE_END, QUARANTINE_PREFIX},
};

use super::{
    engine_adapter::CommitBatch,
    key_layout::{LAST_COMMIT_NUMBER_KEY, engine_key},
    maintenance::WriteError,
    metadata_backup,
    reader::DiskReader,
};
use crate::{
    data_directory::{DataDirectory, free_bytes},
    engine::{CommitError, ScanBounds, SyncMode},
    last_commit_marker::CommitMarker,
    options::{DiskOptions, MIB},
};

/// On a full disk, a record may still grow by this many bytes, so that deletes work. A tombstone has a
/// larger version vector, and may replace a tiny value. Deleting a strong key first adds a Paxos vote.
const FULL_DISK_RECORD_GROWTH_MAX: usize = 256;

/// If the free space is this multiple of the reserve, any compaction fits, so the headroom check is skipped.
const HEADROOM_CHECK_SKIP_FACTOR: u64 = 32;
/// With that much free space, commits of this many bytes share one system call that measures it. Even if
/// another program fills the disk meanwhile, they take only a negligible part of the reserve.
const BYTES_PER_SPACE_CHECK: u64 = MIB / 4;

/// The only writer of an engine. The commit thread and the maintenance thread share it under a mutex.
pub(crate) struct Writer {
    pub(crate) reader: DiskReader,
    pub(super) marker: CommitMarker,
    /// The number of the last commit ever made. The next commit gets the following number.
    pub(crate) sequence: u64,
    pub(crate) unsynced: bool,
    /// The `Meta` table, without quarantined records. Until the table has been read, this is the saved copy,
    /// or `None` if that is outdated.
    pub(crate) meta: Option<metadata_backup::MetaRows>,
    /// The buckets in the saved copy, for a repair before the store can list them.
    saved_buckets: Option<Vec<BucketId>>,
    /// Whether a repair has dropped stored Merkle hashes since startup. The node uses its in-memory hashes
    /// and does not notice, so the writer must stop it from marking the stored ones as valid again.
    has_lost_hashes: bool,
    /// Every lost range since the engine was opened, including refilled ones, which the node may still list.
    pub(crate) earlier_gaps: BTreeSet<LostTokenRange>,
    /// The bytes of keys and values committed since the engine was opened, not counting Merkle tree hashes.
    pub(crate) written_bytes: u64,
    /// The free space counts as plentiful until `written_bytes` would reach this, or until the next flush.
    next_space_check: u64,
    pub(crate) options: DiskOptions,
    // Must be the last field, so that the data directory stays locked until the database is closed.
    pub(crate) directory: DataDirectory,
}

/// A handle for the writer. Clones share it.
#[derive(Clone)]
pub(crate) struct SharedWriter(Arc<Mutex<Writer>>);

impl SharedWriter {
    pub(crate) fn new(writer: Writer) -> Self {
        Self(Arc::new(Mutex::new(writer)))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Writer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Writer {
    pub(super) fn new(
        reader: DiskReader,
        marker: CommitMarker,
        sequence: u64,
        options: DiskOptions,
        directory: DataDirectory,
    ) -> Self {
        let saved = marker
            .meta_hash
            .and_then(|hash| metadata_backup::read(&directory.metadata_backup_path(), hash));
        let (meta, saved_buckets) = saved.unzip();
        Self {
            reader,
            marker,
            sequence,
            unsynced: false,
            meta,
            saved_buckets,
            has_lost_hashes: false,
            earlier_gaps: BTreeSet::new(),
            written_bytes: 0,
            next_space_check: 0,
            options,
            directory,
        }
    }

    /// Applies all writes or none, whatever the free space.
    pub(crate) fn commit(&mut self, writes: &[Write], persist: SyncMode) -> Result<(), WriteError> {
        self.reader.maintenance_state().check_not_failed()?;
        self.write_batch_to_engine(writes, persist)?;
        self.unsynced = persist == SyncMode::Later;
        match persist {
            SyncMode::Now => self.write_commit_marker(),
            SyncMode::Later => Ok(()),
        }
    }

    /// Makes every earlier commit durable.
    pub(crate) fn flush(&mut self) -> Result<(), WriteError> {
        self.reader.maintenance_state().check_not_failed()?;
        self.next_space_check = 0;
        if self.unsynced {
            self.reader.adapter.sync()?;
            self.unsynced = false;
            self.write_commit_marker()?;
        }
        self.marker.sync().map_err(|error| {
            self.reader.maintenance_state().mark_store_failed("sync of the commit marker", &error)
        })
    }

    /// Saves the backup copy of the `Meta` table, after the table was read or repaired.
    pub(crate) fn save_metadata_backup(&mut self) -> Result<(), WriteError> {
        self.marker.meta_hash = None;
        if !self.unsynced {
            // Write twice, so that neither of the commit marker's two slots keeps the old hash.
            self.write_commit_marker()?;
            self.write_commit_marker()?;
        }
        Ok(())
    }

    /// Returns the buckets that may have records in an SSTable, if they are known.
    pub(super) fn known_buckets(&self) -> Option<Vec<BucketId>> {
        self.reader
            .lock_known_buckets()
            .buckets_densest_first()
            .or_else(|| self.saved_buckets.clone())
    }

    /// Commits the writes that record a loss. The saved copy of the node's metadata stays valid, because a
    /// crash would leave the corrupt file in place. Call [`save_metadata_backup`](Self::save_metadata_backup)
    /// after the repair.
    pub(crate) fn record_data_loss(&mut self, writes: &[Write]) -> Result<(), WriteError> {
        self.reader.maintenance_state().check_not_failed()?;
        let saved = self.marker.meta_hash;
        self.write_batch_to_engine(writes, SyncMode::Now)?;
        self.on_loss_recorded(writes);
        (self.unsynced, self.marker.meta_hash) = (false, saved);
        self.write_commit_marker()
    }

    /// Updates the writer's in-memory state for the writes with which a repair has recorded a loss.
    pub(crate) fn on_loss_recorded(&mut self, writes: &[Write]) {
        self.has_lost_hashes |= writes.iter().any(is_merkle_validity_marker);
        self.update_meta_cache(writes);
    }

    /// Fails with `CommitError::Full` if the disk has too little free space for these writes.
    pub(crate) fn check_space(&mut self, writes: &[Write]) -> Result<(), WriteError> {
        self.reader.maintenance_state().check_not_failed()?;
        let puts = writes.iter().filter_map(|write| match write {
            Write::Put { table, key, value } if table.holds_records() => Some((*table, key, value)),
            Write::Put { .. } | Write::Delete { .. } => None,
        });
        let mut puts = puts.peekable();
        let reserve = self.options.disk_reserve_bytes;
        let bytes = writes.iter().map(Write::size_bytes).sum::<usize>() as u64;
        let is_probe = writes.contains(&Write::disk_probe());
        if reserve == 0
            || (puts.peek().is_none() && !is_probe)
            || self.written_bytes + bytes < self.next_space_check
        {
            return Ok(());
        }
        let left = free_bytes(self.directory.path()).map_err(|error| {
            WriteError::Error(CommitError::Failed(format!(
                "cannot determine free disk space: {error}"
            )))
        })?;
        if left / HEADROOM_CHECK_SKIP_FACTOR >= reserve {
            self.next_space_check = self.written_bytes + BYTES_PER_SPACE_CHECK;
            return Ok(());
        }
        self.next_space_check = 0;
        let size_of = |table: Table, key: &Bytes| {
            let value = self.reader.adapter.read_view().get(&engine_key(table, key));
            Some(value.ok()??.len())
        };
        // Bytes move between a record's head and its chunks, so only their sum counts.
        let replaces = || {
            let mut added = 0;
            let mut freed = 0;
            for (table, key, value) in puts {
                freed += size_of(table, key)? + FULL_DISK_RECORD_GROWTH_MAX;
                added += value.len();
            }
            for write in writes.iter().filter(|write| write.table() == Table::Chunks) {
                freed += size_of(Table::Chunks, write.key()).unwrap_or(0);
                added += write.size_bytes() - write.key().len();
            }
            Some(added <= freed)
        };
        let may_grow = left >= reserve.max(reserve / 2 + self.reader.adapter.compaction_headroom());
        if may_grow || (left >= reserve / 2 && !is_probe && replaces() == Some(true)) {
            Ok(())
        } else {
            Err(WriteError::Error(CommitError::Full))
        }
    }

    /// Reads the `Meta` table, except quarantined records, and the list of buckets.
    pub(crate) fn cache_meta_table(&mut self) -> Result<(), UnreadableError> {
        let mut meta = BTreeMap::new();
        for (start, end) in [(&b""[..], QUARANTINE_PREFIX), (QUARANTINE_KEY_RANGE_END, b"")] {
            let mut bounds = ScanBounds {
                start: Bytes::from_static(start),
                end: Bytes::from_static(end),
                ..ScanBounds::whole_table()
            };
            loop {
                let page = self.reader.scan(Table::Meta, &bounds)?;
                let next = page.items.last().map(|(key, _)| [key, &[0][..]].concat());
                meta.extend(page.items);
                match next {
                    Some(next) if page.more => bounds.start = next.into(),
                    Some(_) | None => break,
                }
            }
        }
        self.meta = Some(meta);
        self.has_lost_hashes = false;
        self.publish_lost_ranges();
        self.reader.list_buckets().map(drop)
    }

    fn write_batch_to_engine(
        &mut self,
        writes: &[Write],
        persist: SyncMode,
    ) -> Result<(), WriteError> {
        let sequence = self.sequence + 1;
        let number = sequence.to_le_bytes();
        let mut changes = Vec::with_capacity(writes.len() + 1);
        changes.extend(writes.iter().rev().map(|write| match write {
            _ if self.has_lost_hashes && is_merkle_validity_marker(write) => {
                (engine_key(Table::Trees, MERKLE_VALID_MARKER_KEY), None)
            }
            Write::Put { table, key, value } => (engine_key(*table, key), Some(&value[..])),
            Write::Delete { table, key } => (engine_key(*table, key), None),
        }));
        // Sorted writes are faster to insert. The sort is stable, so the last write of each key remains.
        changes.sort_by(|(a, _), (b, _)| a.cmp(b));
        changes.dedup_by(|(a, _), (b, _)| a == b);
        changes.push((LAST_COMMIT_NUMBER_KEY.to_vec(), Some(&number)));
        if self.reader.lock_known_buckets().add_buckets_of_commit(writes) {
            self.marker.meta_hash = None;
        }
        self.reader.adapter.write(&CommitBatch { sequence, changes }, persist)?;
        self.sequence = sequence;
        self.marker.engine_position = self.reader.adapter.position();
        self.update_meta_cache(writes);
        Ok(())
    }

    /// Applies a commit to the copy of the `Meta` table, and counts its bytes.
    fn update_meta_cache(&mut self, writes: &[Write]) {
        let mut has_gap = false;
        for write in writes.iter().filter(|write| write.table() != Table::Trees) {
            self.written_bytes += write.size_bytes() as u64;
            if write.table() == Table::Meta
                && !write.key().starts_with(QUARANTINE_PREFIX)
                && let Some(meta) = &mut self.meta
            {
                has_gap |= LostTokenRange::parse_marker_key(write.key()).is_some();
                let before = match write {
                    Write::Put { key, value, .. } => {
                        meta.insert(key.clone(), Bytes::copy_from_slice(value))
                    }
                    Write::Delete { key, .. } => meta.remove(key),
                };
                if before.as_ref() != meta.get(write.key()) {
                    self.marker.meta_hash = None;
                }
            }
        }
        if has_gap {
            self.publish_lost_ranges();
        }
    }

    fn publish_lost_ranges(&mut self) {
        let keys = self.meta.iter().flat_map(BTreeMap::keys);
        let gaps: Vec<LostTokenRange> =
            keys.filter_map(|key| LostTokenRange::parse_marker_key(key)).collect();
        self.earlier_gaps.extend(&gaps);
        *self.reader.gaps.write().unwrap_or_else(PoisonError::into_inner) = gaps;
    }

    fn write_commit_marker(&mut self) -> Result<(), WriteError> {
        // A marker ahead of the disk would report a false loss after a power cut, and cause a quarantine.
        assert!(!self.unsynced, "the marker names only a durable commit");
        if self.marker.meta_hash.is_none()
            && let Some((rows, buckets)) = self.meta.as_ref().zip(self.known_buckets())
        {
            self.marker.meta_hash =
                metadata_backup::save(&self.directory.metadata_backup_path(), rows, &buckets);
        }
        self.marker
            .write(self.sequence)
            .map_err(|error| self.reader.maintenance_state().mark_store_failed("mark", &error))
    }
}

fn is_merkle_validity_marker(write: &Write) -> bool {
    write.table() == Table::Trees && write.key() == MERKLE_VALID_MARKER_KEY
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DiskEngine, Engine as _};

    #[test]
    fn probe_fails_within_reserve_although_other_deletions_succeed() {
        let dir = tempfile::tempdir().unwrap();
        let options = DiskOptions { disk_reserve_bytes: u64::MAX / 2, ..DiskOptions::default() };
        let (mut engine, _) = DiskEngine::open(dir.path(), options).unwrap();
        let deletion = Write::Delete { table: Table::Hints, key: "key".into() };
        assert_eq!(engine.commit(&[deletion], SyncMode::Later), Ok(()));
        assert_eq!(engine.commit(&[Write::disk_probe()], SyncMode::Later), Err(CommitError::Full));
        engine.writer.lock().options.disk_reserve_bytes = 1;
        assert_eq!(engine.commit(&[Write::disk_probe()], SyncMode::Later), Ok(()));
    }

    #[test]
    fn suddenly_full_disk_is_noticed_after_a_flush_or_a_few_commits() {
        const VALUE_BYTES: u64 = 1_000;
        let dir = tempfile::tempdir().unwrap();
        let (mut engine, _) = DiskEngine::open(dir.path(), DiskOptions::default()).unwrap();
        let put = |engine: &mut DiskEngine, reserve| {
            let mut writer = engine.writer.lock();
            writer.options.disk_reserve_bytes = reserve;
            let key = writer.sequence.to_be_bytes().to_vec().into();
            drop(writer);
            let value = (0..VALUE_BYTES).map(|_| 0).collect();
            engine.commit(&[Write::Put { table: Table::Hints, key, value }], SyncMode::Later)
        };
        // No disk has the larger reserve.
        let (plenty, full) = (1, u64::MAX / 2);
        assert_eq!(put(&mut engine, plenty), Ok(()));
        engine.flush().unwrap();
        assert_eq!(put(&mut engine, full), Err(CommitError::Full));

        assert_eq!(put(&mut engine, plenty), Ok(()));
        let accepted = (0..1_000).take_while(|_| put(&mut engine, full).is_ok()).count() as u64;
        assert!((1..=BYTES_PER_SPACE_CHECK / VALUE_BYTES).contains(&accepted), "{accepted}");
    }
}
