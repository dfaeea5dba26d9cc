//! Replaces a damaged SSTable by a copy of everything in it that can still be read.
//!
//! The keys of a damaged block are unknown; they lie between the entries before and after it. Before
//! the block is dropped, one commit makes sure that its loss is never read as an older state:
//!
//! | lost | the commit |
//! |---|---|
//! | objects | notes a gap, and overwrites older records in it with an empty, and so damaged, one |
//! | hints | overwrites older hints likewise; a damaged hint counts as lost |
//! | the node's own state | writes it again from memory. At a start there is no copy: that is amnesia |
//! | sums of Merkle trees | deletes their seal |
//! | entries of indexes | notes the smallest gap; after any gap, the node builds its indexes again |
//!
//! The damaged file stays in the data directory, under another name.

use std::{collections::BTreeSet, error::Error, fs, ops::RangeInclusive, thread, time::Duration};

use bytes::Bytes;
use fjall::{AbstractTree as _, Keyspace, Slice};
use lsm_tree::{SeqNo, Table as File, table::filter::standard_bloom::Builder};
use quorate_core::storage::{
    DATA_LOSS_KEY, SEAL_KEY, Table, Write, gap::Gap, quarantine::QUARANTINE_PREFIX,
};

use super::{
    adapter::Fjall,
    database::{WORKERS, is_damage},
    draft::Draft,
};
use crate::{
    disk::{
        layout::{self, engine_key, store_key},
        writer::{SharedWriter, Writer},
    },
    engine::Persist,
};

/// The error number of a sector that the disk cannot read.
const EIO: i32 = 5;
/// For how many seconds the disk must fail to read a file before its bad sectors count as lost.
const BAD_SECTOR_SECONDS: u32 = 20;

/// A range of fjall keys whose entries in a damaged SSTable may be lost.
type Lost = RangeInclusive<Slice>;

/// Looks for a damaged SSTable, first among those that cover the key `suspect`, and repairs it. Returns
/// false if none is damaged.
pub(super) fn repair(
    fjall: &Fjall,
    writer: &SharedWriter,
    suspect: &[u8],
) -> Result<bool, Box<dyn Error>> {
    let drafts = writer.lock().directory.drafts();
    let (db, keyspace) = fjall.handles()?;
    // Check newer SSTables first, because compactions read them most often.
    let mut files: Vec<File> = keyspace
        .tree
        .current_version()
        .iter_tables()
        .cloned()
        .collect();
    files.sort_by_key(|file| !file.metadata.key_range.contains_key(suspect));
    let Some(file) = files
        .into_iter()
        .find(|file| check(file, suspect).is_err_and(|error| loss(error).is_ok()))
    else {
        return Ok(false);
    };
    // A disk that is briefly detached fails in the same way as a bad sector, so wait and see.
    for _ in 0..BAD_SECTOR_SECONDS {
        match check(&file, suspect) {
            Err(error) if !is_bad_sector(&error) => break,
            Err(_) if !fjall.queue.state().stop => thread::sleep(Duration::from_secs(1)),
            Err(_) | Ok(()) => return Ok(false),
        }
    }
    let (draft, lost) = salvage(&drafts, &file)?;
    drop((file, keyspace, db));

    let mut writer = writer.lock();
    // Reopen without compaction threads: a compaction could hit the damage, and fjall would then refuse
    // the commit below.
    fjall.reopen(&writer, 0, || Ok(()))?;
    let keyspace = fjall.handles()?.1;
    let commit = lost
        .iter()
        .flat_map(|lost| make_up_for(&writer, &keyspace, lost))
        .collect::<Vec<_>>();
    drop(keyspace);
    writer.commit(&commit, Persist::Now)?;
    let kept = writer.directory.unused("engine.damaged-");
    let original = draft.original.clone();
    let kept = fs::hard_link(&original, &kept).ok().map(|()| kept);
    fjall.reopen(&writer, WORKERS, || draft.install())?;
    tracing::error!(
        file = %original.display(),
        lost_ranges = lost.len(),
        ?kept,
        "a store file was corrupt and has been replaced by its readable parts; the node will \
         rebuild the rest from the other replicas. The disk may be failing"
    );
    Ok(true)
}

/// Reads every part of an SSTable, and returns the first error.
fn check(file: &File, suspect: &[u8]) -> lsm_tree::Result<()> {
    file.scan()?.try_for_each(|entry| entry.map(drop))?;
    // A scan reads neither the index nor the Bloom filter, so also look keys up. A large filter has
    // many blocks, and each lookup reads only one of them.
    let get = |key: &[u8]| file.get(key, SeqNo::MAX, Builder::get_hash(key)).map(drop);
    file.iter()
        .try_for_each(|entry| get(&entry?.key.user_key))?;
    get(suspect)
}

fn is_bad_sector(error: &lsm_tree::Error) -> bool {
    matches!(error, lsm_tree::Error::Io(io) if io.raw_os_error() == Some(EIO))
}

/// Returns `Ok` if the error means that bytes are lost for good, and `Err` if another attempt may
/// succeed.
fn loss(error: lsm_tree::Error) -> fjall::Result<()> {
    let is_bad_sector = is_bad_sector(&error);
    let error = fjall::Error::Storage(error);
    if is_bad_sector || is_damage(&error) {
        Ok(())
    } else {
        Err(error)
    }
}

/// Copies the readable entries of a damaged SSTable. Returns the copy, and the unreadable key ranges.
fn salvage(drafts: &std::path::Path, file: &File) -> Result<(Draft, Vec<Lost>), Box<dyn Error>> {
    // If only the index or the filter is damaged, nothing is lost.
    if let Ok(draft) = file
        .scan()
        .and_then(|entries| Draft::write(drafts, file, entries))
    {
        return Ok((draft, Vec::new()));
    }
    let keys = &file.metadata.key_range;
    let blocks = file.metadata.data_block_count;
    if blocks > 1
        && (0..blocks)
            .zip(file.iter())
            .all(|(_, entry)| entry.is_err_and(|error| is_bad_sector(&error)))
    {
        return Err("no block of a store file can be read; the disk must be replaced".into());
    }
    let mut lost = Vec::new();
    let mut previous = keys.min().clone();
    let mut errors = 0;
    let mut is_lost = false;
    let mut failure = None;
    // fjall's iterator continues after a damaged data block, but repeats the error for a damaged index
    // for ever. So stop after more errors than the SSTable has blocks.
    let entries = file.iter().map_while(|entry| match entry.map_err(loss) {
        Ok(entry) => {
            let key = entry.key.user_key.clone();
            if std::mem::take(&mut is_lost) {
                lost.push(previous.clone()..=key.clone());
            }
            previous = key;
            Some(Some(Ok(entry)))
        }
        Err(Ok(())) => {
            is_lost = true;
            errors += 1;
            (errors <= blocks).then_some(None)
        }
        Err(Err(error)) => {
            failure = Some(error);
            None
        }
    });
    let draft = Draft::write(drafts, file, entries.flatten())?;
    if let Some(error) = failure {
        return Err(error.into());
    }
    if is_lost {
        lost.push(previous..=keys.max().clone());
    }
    Ok((draft, lost))
}

/// Returns the writes that record the loss of the key range `lost`. They must be durable before the
/// damaged SSTable is replaced.
fn make_up_for(writer: &Writer, keyspace: &Keyspace, lost: &Lost) -> Vec<Write> {
    let put = |table, key: &[u8], value| Write::Put {
        table,
        key: Bytes::copy_from_slice(key),
        value,
    };
    let delete = |table, key: &[u8]| Write::Delete {
        table,
        key: Bytes::copy_from_slice(key),
    };
    let open = |gap: Gap| {
        gap.distinct_from(&writer.earlier_gaps)
            .into_iter()
            .map(Gap::open)
    };
    let first = lost.start();
    let end = lost.end();
    let meets = |table: Table| first[0] <= table as u8 && table as u8 <= end[0];
    let mut batch = Vec::new();
    for key in hidden(keyspace, lost) {
        let table = Table::ALL.into_iter().find(|table| *table as u8 == key[0]);
        match table {
            Some(table) if table.holds_records() => {
                batch.push(put(table, store_key(&key), Bytes::new()));
            }
            Some(Table::Meta) if writer.meta.is_some() => {
                batch.push(delete(Table::Meta, store_key(&key)));
            }
            Some(_) | None => {}
        }
    }
    for table in [Table::Objects, Table::Pieces]
        .into_iter()
        .filter(|table| meets(*table))
    {
        let buckets = writer.reader.buckets().list();
        let gaps = layout::gaps(table, &first[..]..=&end[..], buckets.as_deref());
        batch.extend(gaps.into_iter().flat_map(open));
    }
    let quarantine = engine_key(Table::Meta, QUARANTINE_PREFIX);
    if meets(Table::Meta) && !(first.starts_with(&quarantine) && end.starts_with(&quarantine)) {
        if let Some(meta) = &writer.meta {
            batch.extend(
                meta.iter()
                    .map(|(key, value)| put(Table::Meta, key, value.clone())),
            );
        } else {
            let reason = Bytes::from_static(b"a block with its own state is damaged");
            batch.push(put(Table::Meta, DATA_LOSS_KEY, reason));
        }
    }
    // Any gap invalidates the derived tables. The Merkle sums need none: they are whole in memory.
    let needs_gap = |table: Table| table.is_derived() && table != Table::Trees && meets(table);
    if Table::ALL.into_iter().any(needs_gap) {
        batch.extend(open(Gap::new(0, 0)));
    }
    if meets(Table::Trees) {
        batch.push(delete(Table::Trees, SEAL_KEY));
    }
    batch
}

/// Returns the keys in the range that have a value in an older table. The damaged block may have
/// replaced or deleted these values.
fn hidden(keyspace: &Keyspace, lost: &Lost) -> BTreeSet<Slice> {
    let mut keys = BTreeSet::new();
    for file in keyspace.tree.current_version().iter_tables() {
        let steps = file.metadata.item_count + file.metadata.data_block_count;
        let entries = file
            .range(lost.clone())
            .zip(0..steps)
            .filter_map(|(entry, _)| entry.ok());
        let values = entries.filter(|entry| !entry.is_tombstone());
        let older = values.map(|entry| entry.key.user_key);
        // A read fails only if it reaches the damaged block: no newer SSTable has the key, and the
        // damaged SSTable's Bloom filter contains it.
        keys.extend(older.filter(|key| keyspace.get(key).is_err()));
    }
    keys
}
