//! Reclaims the disk space of overwritten and deleted values.
//!
//! fjall compacts only when its levels grow, so a tombstone of a few bytes can keep megabytes on disk
//! for ever. This module measures the dead values in the tables, and removes them in one of two ways:
//!
//! - A small store is compacted as a whole, if the disk has space for its live data.
//! - Otherwise each SSTable with dead values is replaced by a copy without them. That needs space for one
//!   SSTable only. The database is reopened for each batch of copies. Tombstones stay until fjall compacts
//!   them. Reopening pauses requests, so the nodes take turns unless the disk is nearly full.
//!
//! A compaction that an operator requests leaves no dead value at all, so it also empties the journal. fjall
//! can do that only by reopening.
//!
//! Not decided here: when that happens (`maintenance`).

use std::{collections::BTreeSet, error::Error, thread, time::Duration};

use fjall::{AbstractTree as _, Keyspace};
use lsm_tree::{InternalValue, SeqNo, Table, TableId};

use super::{
    adapter::FjallAdapter, database::BACKGROUND_THREADS, journal_audit::erase_journals,
    sstable_rewrite::RewrittenSstable,
};
use crate::{
    data_directory::free_bytes,
    disk::{engine_adapter::EngineAdapter as _, maintenance::POLL_INTERVAL, writer::SharedWriter},
    options::MIB,
};

/// How many milliseconds the maintenance thread waits for reads that may still need replaced values.
const WAIT_FOR_READERS_MS: u32 = 5_000;
/// To estimate an SSTable's reclaimable space, one entry is checked for every so many bytes.
const BYTES_PER_SAMPLED_ENTRY: u64 = 8 << 10;
/// How often an erasure follows dead values that fjall's own compactions have moved to other SSTables.
const ERASE_ROUNDS_MAX: usize = 8;
/// To make room for a flush, SSTables are rewritten first if more than a tenth of them is dead.
const FULL_DISK_GARBAGE_DIVISOR: u64 = 10;

type SpaceResult<T> = Result<T, Box<dyn Error>>;

/// The size of one SSTable, and an estimate of its dead bytes: overwritten or deleted values.
#[derive(Clone, Copy, Debug)]
pub(super) struct SstableSpaceUsage {
    id: TableId,
    pub(super) bytes: u64,
    pub(super) dead_bytes: u64,
}

impl SstableSpaceUsage {
    const fn live_bytes(&self) -> u64 {
        self.bytes - self.dead_bytes
    }
}

/// The handles with which the maintenance thread measures and reclaims disk space.
pub(super) struct SpaceReclaimer<'a> {
    pub(super) writer: &'a SharedWriter,
    pub(super) fjall: &'a FjallAdapter,
}

impl SpaceReclaimer<'_> {
    pub(super) fn free_bytes(&self) -> SpaceResult<u64> {
        Ok(free_bytes(self.writer.lock().directory.path())?)
    }

    /// Estimates the reclaimable space in an evenly spread sample of at most `tables_max` SSTables. Each
    /// `round` selects another sample.
    pub(super) fn estimate_reclaimable_space(
        &self,
        tables_max: usize,
        round: usize,
    ) -> SpaceResult<Vec<SstableSpaceUsage>> {
        let keyspace = self.keyspace()?;
        let version = keyspace.tree.current_version();
        let step = version.table_count().div_ceil(tables_max).max(1);
        let tables: Vec<&Table> = version.iter_tables().skip(round % step).step_by(step).collect();
        let mut usages = Vec::new();
        for table in &tables {
            self.report_progress(0, usages.len(), tables.len())?;
            usages.push(estimate_sstable_dead_bytes(&keyspace, table)?);
        }
        Ok(usages)
    }

    /// Removes overwritten and deleted values from the measured SSTables, or from all of a small store. A
    /// single SSTable is rewritten only if they make up more than 1/`divisor` of it.
    pub(super) fn reclaim(
        &self,
        mut usages: Vec<SstableSpaceUsage>,
        divisor: u64,
    ) -> SpaceResult<()> {
        if self.can_compact_whole_store(&usages)? {
            return self.compact_whole_store();
        }
        usages.retain(|usage| usage.dead_bytes > usage.bytes / divisor);
        self.rewrite_sstables(usages)
    }

    /// Removes every value that has been overwritten or deleted so far from the SSTables and the journals.
    pub(super) fn erase_dead_values(&self) -> SpaceResult<()> {
        let usages = self.estimate_reclaimable_space(usize::MAX, 0)?;
        if self.can_compact_whole_store(&usages)? {
            self.compact_whole_store()?;
        } else {
            if !self.fjall.has_disk_space(0) {
                self.reclaim(usages, FULL_DISK_GARBAGE_DIVISOR)?;
            }
            self.flush_memtables()?;
            self.rewrite_all_sstables_with_dead_values()?;
        }
        // A small store reopens too quickly to be worth the wait for its turn.
        if self.fjall.disk_bytes() > self.fjall.options.whole_compaction_bytes_max {
            self.await_turn_to_reopen(1, 1)?;
        }
        let mut writer = self.writer.lock();
        writer.flush()?;
        self.flush_memtables()?;
        // Opening also deletes the files of SSTables that compactions have replaced.
        let erase = || erase_journals(&writer.directory.engine_path());
        Ok(self.fjall.reopen(&writer, BACKGROUND_THREADS, erase)?)
    }

    fn rewrite_all_sstables_with_dead_values(&self) -> SpaceResult<()> {
        let mut checked = BTreeSet::new();
        for _ in 0..ERASE_ROUNDS_MAX {
            let usages = self.find_sstables_with_dead_values(&mut checked)?;
            let ids: BTreeSet<TableId> = usages.iter().map(|usage| usage.id).collect();
            self.rewrite_sstables(usages)?;
            // A copy keeps its id. If one is gone, a compaction may have read the original instead.
            let version = self.keyspace()?.tree.current_version();
            if ids.is_subset(&version.iter_tables().map(Table::id).collect()) {
                return Ok(());
            }
        }
        Err("some deleted values remain, because the node is too busy; compact again under less load".into())
    }

    /// Searches the SSTables that are not in `checked`, and adds them to it.
    fn find_sstables_with_dead_values(
        &self,
        checked: &mut BTreeSet<TableId>,
    ) -> SpaceResult<Vec<SstableSpaceUsage>> {
        let keyspace = self.keyspace()?;
        let version = keyspace.tree.current_version();
        let mut usages = Vec::new();
        for table in version.iter_tables().filter(|table| checked.insert(table.id())) {
            self.report_progress(50, 0, 1)?;
            for entry in table.scan()? {
                if is_overwritten_or_deleted(&keyspace, &entry?)? {
                    usages.push(estimate_sstable_dead_bytes(&keyspace, table)?);
                    break;
                }
            }
        }
        Ok(usages)
    }

    fn can_compact_whole_store(&self, usages: &[SstableSpaceUsage]) -> SpaceResult<bool> {
        let dead: u64 = usages.iter().map(|usage| usage.dead_bytes).sum();
        let live = self.keyspace()?.disk_space().saturating_sub(dead);
        let options = self.fjall.options;
        // Leave a wide margin: writes continue during the compaction, and other nodes may use the same disk.
        let fits = live + options.memtable_bytes_max <= self.free_bytes()? / 4;
        Ok(fits && live <= options.whole_compaction_bytes_max)
    }

    fn await_turn_to_reopen(&self, done: usize, all: usize) -> SpaceResult<()> {
        while self.free_bytes()? >= self.fjall.options.disk_low_bytes
            && self.fjall.queue.lock_state().reclaim_policy.defers_reopen
        {
            self.report_progress(50, done, all + 1)?;
            self.fjall.queue.sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Replaces these SSTables by copies without their overwritten or deleted values.
    fn rewrite_sstables(&self, mut usages: Vec<SstableSpaceUsage>) -> SpaceResult<()> {
        // Rewrite SSTables with little live data first: their copies fit on a nearly full disk, and free
        // space for the others.
        usages.sort_by_key(SstableSpaceUsage::live_bytes);
        let mut done = 0;
        while done < usages.len() {
            let drafts = self.rewrite_sstable_batch(&usages, &mut done)?;
            self.await_turn_to_reopen(done, usages.len())?;
            let mut writer = self.writer.lock();
            // Sync first: once the old values are gone, a power cut must not lose the entries that
            // replaced them.
            writer.flush()?;
            let install =
                || drafts.into_iter().try_for_each(RewrittenSstable::replace_original_sstable);
            self.fjall.reopen(&writer, BACKGROUND_THREADS, install)?;
        }
        Ok(())
    }

    /// Deletes the files of tables that compactions have replaced. fjall keeps them for old readers,
    /// and checks that only when the next memtable is full.
    pub(super) fn delete_obsolete_files(&self) -> SpaceResult<()> {
        let keyspace = self.keyspace()?;
        if keyspace.tree.version_free_list_len() > 0 {
            let oldest = self.oldest_visible_sequence()?;
            let mut versions = keyspace.tree.get_version_history_lock();
            versions.maintenance(keyspace.path(), oldest)?;
        }
        Ok(())
    }

    fn compact_whole_store(&self) -> SpaceResult<()> {
        self.flush_memtables()?;
        let oldest = self.oldest_visible_sequence()?;
        self.keyspace()?.tree.major_compact(self.fjall.options.table_bytes, oldest)?;
        self.delete_obsolete_files()
    }

    /// Returns once all commits so far are in SSTables.
    fn flush_memtables(&self) -> SpaceResult<()> {
        if !self.fjall.has_disk_space(0) {
            return Err("the disk has no space for a compaction".into());
        }
        let keyspace = self.keyspace()?;
        let newest = keyspace.tree.get_highest_memtable_seqno();
        keyspace.rotate_memtable()?;
        while keyspace.tree.get_highest_persisted_seqno() < newest {
            self.fjall.check_background_error()?;
            self.report_progress(50, 0, 1)?;
            thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    /// Copies the SSTables in `usages[*done..]` without their overwritten or deleted values. Stops when
    /// the copies take half of the free disk space.
    fn rewrite_sstable_batch(
        &self,
        usages: &[SstableSpaceUsage],
        done: &mut usize,
    ) -> SpaceResult<Vec<RewrittenSstable>> {
        let keyspace = self.keyspace()?;
        let folder = self.writer.lock().directory.repair_staging_path();
        let mut drafts = Vec::new();
        let floor = self.free_bytes()? / 2;
        for usage in &usages[*done..] {
            self.report_progress(50, *done, usages.len())?;
            let free = self.free_bytes()?;
            let needed = usage.live_bytes() + MIB;
            if free < floor + needed {
                if drafts.is_empty() {
                    let free = free / MIB;
                    let needed = 2 * needed.div_ceil(MIB);
                    return Err(format!(
                        "it needs {needed} MiB of free disk space, and has {free}"
                    )
                    .into());
                }
                break;
            }
            let version = keyspace.tree.current_version();
            // Another compaction may have removed the table since.
            if let Some(table) = version.iter_tables().find(|table| table.id() == usage.id) {
                let live = |entry: InternalValue| {
                    Ok((!is_overwritten_or_deleted(&keyspace, &entry)?).then_some(entry))
                };
                let entries = table.scan()?.filter_map(|entry| entry.and_then(live).transpose());
                drafts.push(RewrittenSstable::write(&folder, table, entries)?);
            }
            *done += 1;
        }
        Ok(drafts)
    }

    /// Reports the compaction's progress: `done` of `all` steps of its current half, which begins at
    /// `percent` (0 or 50). Fails if the maintenance thread must interrupt the compaction.
    fn report_progress(&self, percent: u8, done: usize, all: usize) -> SpaceResult<()> {
        let mut state = self.fjall.queue.lock_state();
        state.compaction.percent = percent + u8::try_from(50 * done / all).unwrap_or(50);
        if state.must_interrupt_compaction() {
            return Err("it was interrupted".into());
        }
        Ok(())
    }

    /// Returns the oldest sequence number that a present or future read can see.
    fn oldest_visible_sequence(&self) -> SpaceResult<SeqNo> {
        let writer = self.writer.lock();
        let (db, _) = self.fjall.database_and_keyspace()?;
        let oldest = db.visible_seqno();
        let have_ended = self.fjall.active_reads_barrier();
        // Release the writer while waiting, so that a hung read does not block commits.
        drop(writer);
        for _ in 0..WAIT_FOR_READERS_MS {
            if have_ended() {
                return Ok(oldest);
            }
            thread::sleep(Duration::from_millis(1));
        }
        Err("a disk read is hanging".into())
    }

    fn keyspace(&self) -> SpaceResult<Keyspace> {
        Ok(self.fjall.database_and_keyspace()?.1)
    }
}

fn estimate_sstable_dead_bytes(
    keyspace: &Keyspace,
    table: &Table,
) -> lsm_tree::Result<SstableSpaceUsage> {
    let mut read = 0;
    let mut dead = 0;
    for entry in table.scan()? {
        let entry = entry?;
        let before = read / BYTES_PER_SAMPLED_ENTRY;
        read += (entry.key.user_key.len() + entry.value.len()) as u64;
        let samples = read / BYTES_PER_SAMPLED_ENTRY - before;
        if samples > 0 && is_overwritten_or_deleted(keyspace, &entry)? {
            dead += samples;
        }
    }
    let bytes = table.metadata.file_size;
    Ok(SstableSpaceUsage {
        id: table.id(),
        bytes,
        dead_bytes: bytes * dead / (read / BYTES_PER_SAMPLED_ENTRY).max(1),
    })
}

/// True for a value that has been replaced or deleted.
fn is_overwritten_or_deleted(keyspace: &Keyspace, entry: &InternalValue) -> lsm_tree::Result<bool> {
    if entry.is_tombstone() {
        return Ok(false);
    }
    let newest = keyspace.tree.get_internal_entry(&entry.key.user_key, SeqNo::MAX)?;
    Ok(newest.is_none_or(|newest| newest.key.seqno > entry.key.seqno))
}
