//! Replaces a corrupt SSTable by a copy of everything in it that is readable.
//!
//! One commit records the [loss](block_loss) before the copy is installed. After a crash in between, the
//! corrupt block is found and repaired again.

use std::{
    collections::BTreeMap,
    mem,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use fjall::{AbstractTree as _, Keyspace};
use lsm_tree::{InternalValue, SeqNo, Table as File, table::filter::standard_bloom::Builder};
use quorate_model::{key::store_key_successor, storage::Write};

use super::{
    adapter::FjallAdapter,
    database::{BACKGROUND_THREADS, is_corrupt_file_error},
    sstable_rewrite::RewrittenSstable,
};
use crate::disk::{
    bad_sectors::{BadSectors, is_eio},
    block_loss,
    engine_adapter::EngineAdapter as _,
    key_layout::KeyRange,
    maintenance::RepairError,
    writer::{SharedWriter, Writer},
};

/// What is wrong with an SSTable.
struct SstableCorruption {
    file: PathBuf,
    lost: Vec<KeyRange>,
    bad_sectors: Option<BadSectors>,
}

/// Looks for a corrupt SSTable, first among those that cover the key `suspect`, and repairs it. Returns
/// false if none is corrupt.
pub(super) fn repair(
    fjall: &FjallAdapter,
    writer: &SharedWriter,
    suspect: &[u8],
) -> Result<bool, RepairError> {
    let drafts = writer.lock().directory.repair_staging_path();
    let dir = writer.lock().directory.path().to_owned();
    let Some(file) = find_corrupt_sstable(fjall, suspect)? else {
        return Ok(false);
    };
    // A deleted file may still be readable through an open descriptor, but cannot be replaced.
    if !file.path.try_exists()? {
        return Err(RepairError::Unrepairable(format!("{} is missing", file.path.display())));
    }
    let bad_sectors = BadSectors::find(&dir, &file.path)?;
    if verify_sstable(&file, suspect).is_ok() {
        return Ok(false);
    }
    let (draft, lost) = copy_readable_entries(&drafts, &file, bad_sectors.is_some())?;
    let corruption = SstableCorruption { file: draft.original.clone(), lost, bad_sectors };
    drop(file);

    let mut writer = writer.lock();
    if !fjall.has_disk_space(0) {
        return Err(RepairError::NoSpace);
    }
    // Reopen without compaction threads: a compaction could hit the corrupt block, and fjall would then
    // reject the commit.
    fjall.reopen(&writer, 0, || Ok(()))?;
    let saved_as = record_data_loss(fjall, &mut writer, &corruption)
        .and_then(|()| Ok(writer.directory.preserve_corrupt_sstable(&corruption.file)?));
    fjall.reopen(&writer, BACKGROUND_THREADS, || {
        if saved_as.is_ok() { draft.replace_original_sstable() } else { Ok(()) }
    })?;
    block_loss::log_repair(&corruption.file, &saved_as?, corruption.lost.len());
    writer.save_metadata_backup()?;
    Ok(true)
}

fn find_corrupt_sstable(fjall: &FjallAdapter, suspect: &[u8]) -> Result<Option<File>, RepairError> {
    let version = fjall.database_and_keyspace()?.1.tree.current_version();
    // The sort is stable, so newer SSTables come first. Compactions read them most often.
    let mut files: Vec<&File> = version.iter_tables().collect();
    files.sort_by_key(|file| !file.metadata.key_range.contains_key(suspect));
    for file in files {
        fjall.queue.check_store_running()?;
        if let Err(error) = verify_sstable(file, suspect) {
            return if is_data_loss_error(&error, true) {
                Ok(Some(file.clone()))
            } else {
                Err(error.into())
            };
        }
    }
    Ok(None)
}

/// Reads every part of an SSTable, and returns the first error.
fn verify_sstable(file: &File, suspect: &[u8]) -> lsm_tree::Result<()> {
    file.scan()?.try_for_each(|entry| entry.map(drop))?;
    // A scan reads neither the index nor the Bloom filter, so also look keys up. A large filter has
    // many blocks, and each lookup reads only one of them.
    let get = |key: &[u8]| file.get(key, SeqNo::MAX, Builder::get_hash(key)).map(drop);
    file.iter().try_for_each(|entry| get(&entry?.key.user_key))?;
    get(suspect)
}

/// Returns whether the error means that part of a file is permanently lost.
pub(super) fn is_data_loss_error(error: &lsm_tree::Error, has_bad_sectors: bool) -> bool {
    let lsm_tree::Error::Io(error) = error else {
        return true;
    };
    is_corrupt_file_error(error) || (has_bad_sectors && is_eio(error))
}

/// Copies the readable entries of a corrupt SSTable. Returns the copy, and the unreadable key ranges.
fn copy_readable_entries(
    drafts: &Path,
    file: &File,
    has_bad_sectors: bool,
) -> Result<(RewrittenSstable, Vec<KeyRange>), RepairError> {
    // If only the index or the filter is corrupt, nothing is lost.
    match file.scan().and_then(|entries| RewrittenSstable::write(drafts, file, entries)) {
        Ok(draft) => return Ok((draft, Vec::new())),
        Err(error) if is_data_loss_error(&error, has_bad_sectors) => {}
        Err(error) => return Err(error.into()),
    }
    let mut lost = Vec::new();
    let draft =
        RewrittenSstable::write(drafts, file, readable_entries(file, has_bad_sectors, &mut lost))?;
    Ok((draft, lost))
}

/// Iterates over an SSTable, skips its unreadable blocks, and adds their key ranges to `lost`.
fn readable_entries(
    file: &File,
    has_bad_sectors: bool,
    lost: &mut Vec<KeyRange>,
) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> {
    let keys = &file.metadata.key_range;
    let mut previous = keys.min().clone();
    let mut is_in_loss = false;
    file.iter().take(sstable_iteration_limit(file)).filter(move |entry| match entry {
        Ok(entry) => {
            previous = entry.key.user_key.clone();
            // The lost block may have had a newer version of this key.
            if mem::take(&mut is_in_loss)
                && let Some(range) = lost.last_mut()
            {
                range.end = store_key_successor(&previous).into();
            }
            true
        }
        Err(error) => {
            if !mem::replace(&mut is_in_loss, true) {
                lost.push(previous.to_vec()..store_key_successor(keys.max()).into());
            }
            !is_data_loss_error(error, has_bad_sectors)
        }
    })
}

/// Bounds an iteration. fjall skips a corrupt data block, but repeats a corrupt index's error indefinitely.
fn sstable_iteration_limit(file: &File) -> usize {
    usize::try_from(file.metadata.item_count + file.metadata.data_block_count).unwrap_or(usize::MAX)
}

impl SstableCorruption {
    /// Fails unless the same blocks are still unreadable. The loss is recorded correctly only if they are.
    fn check_still_unreadable(&self, keyspace: &Keyspace) -> Result<(), RepairError> {
        let mut lost = Vec::new();
        let version = keyspace.tree.current_version();
        if let Some(file) = version.iter_tables().find(|file| *file.path == self.file) {
            readable_entries(file, self.bad_sectors.is_some(), &mut lost)
                .try_for_each(|entry| entry.map(drop))?;
        }
        // Additional failures are harmless: those blocks were cached in the first pass, and are in the copy.
        let still_fails =
            |old: &KeyRange| lost.iter().any(|new| new.start <= old.start && old.end <= new.end);
        if !self.lost.iter().all(still_fails) {
            return Err(RepairError::Io("the disk fails intermittently".to_owned()));
        }
        Ok(self.bad_sectors.iter().try_for_each(BadSectors::check_still_unreadable)?)
    }
}

fn record_data_loss(
    fjall: &FjallAdapter,
    writer: &mut Writer,
    corruption: &SstableCorruption,
) -> Result<(), RepairError> {
    let SstableCorruption { file, lost, .. } = corruption;
    let (keyspace, view) = (fjall.database_and_keyspace()?.1, fjall.read_view());
    let mut batch = Vec::new();
    for range in lost {
        for entry in possibly_overwritten_values(&keyspace, writer.directory.path(), file, range)? {
            let value = Bytes::copy_from_slice(&entry.value);
            batch.extend(block_loss::stale_row_cleanup_writes(&*view, &entry.key.user_key, &value));
        }
    }
    batch.extend(block_loss::data_loss_marker_writes(writer, &*view, &*view, lost)?);
    drop(view);
    corruption.check_still_unreadable(&keyspace)?;
    if !fjall.has_disk_space(batch.iter().map(Write::size_bytes).sum()) {
        return Err(RepairError::NoSpace);
    }
    Ok(writer.record_data_loss(&batch)?)
}

/// Returns the values in older SSTables that a block of the file `corrupt` may have overwritten or deleted.
fn possibly_overwritten_values(
    keyspace: &Keyspace,
    dir: &Path,
    corrupt: &Path,
    lost: &KeyRange,
) -> Result<Vec<InternalValue>, RepairError> {
    let mut newest = BTreeMap::new();
    // Newer SSTables and newer versions come first.
    for file in keyspace.tree.current_version().iter_tables() {
        let range = fjall::Slice::from(&lost.start[..])..lost.end[..].into();
        let mut failure = None;
        let listed = file.range(range).take(sstable_iteration_limit(file));
        let mut entries: Vec<_> =
            listed.filter_map(|entry| entry.map_err(|error| failure = Some(error)).ok()).collect();
        if let Some(error) = failure.filter(|_| *file.path != corrupt) {
            if !is_data_loss_error(&error, BadSectors::find(dir, &file.path)?.is_some()) {
                return Err(error.into());
            }
            // If only its index is corrupt, this file will keep all its entries.
            let scanned = file.scan().into_iter().flatten().map_while(Result::ok);
            entries.extend(scanned.filter(|entry| lost.contains(&entry.key.user_key.to_vec())));
        }
        for entry in entries {
            // A lookup avoids the corrupt block if a newer SSTable has the key, or if the Bloom filter shows
            // that the block lacks it.
            if !entry.is_tombstone() && keyspace.get(&entry.key.user_key).is_err() {
                newest.entry(entry.key.user_key.clone()).or_insert(entry);
            }
        }
    }
    Ok(newest.into_values().collect())
}

impl From<lsm_tree::Error> for RepairError {
    fn from(error: lsm_tree::Error) -> Self {
        if let lsm_tree::Error::Io(error) = error {
            error.into()
        } else {
            Self::Io(error.to_string())
        }
    }
}
