//! Reads fjall's SSTables and journals one by one. Their entries carry sequence numbers.

use std::{
    collections::BTreeMap,
    fs, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
};

use bytes::{Buf as _, Bytes};
use lsm_tree::{
    Cache, Checksum, CompressionType, DescriptorTable, InternalValue, Slice, Table, table::Scanner,
};
use xxhash_rust::xxh3::xxh3_64;

use super::source::{FirstErrorPerFile, SalvageSource, SalvagedEntry, files_with_extensions};

/// The last bytes of every batch in a journal.
const JOURNAL_BATCH_TRAILER: &[u8] = b"FJL\x03";
const CACHE_BYTES: u64 = 32 << 20;
const OPEN_FILES_MAX: usize = 256;

pub(super) fn open(
    engine: &Path,
    errors: &FirstErrorPerFile,
) -> io::Result<Vec<Box<dyn SalvageSource>>> {
    let cache = Arc::new(Cache::with_capacity_bytes(CACHE_BYTES));
    let descriptors = Arc::new(DescriptorTable::new(OPEN_FILES_MAX));
    let mut sources: Vec<Box<dyn SalvageSource>> = Vec::new();
    let mut buffered = InMemorySalvagedEntries::default();
    // Keyspace 0 holds fjall's own settings.
    for path in files_with_extensions(&engine.join("keyspaces/1/tables"), &[""])? {
        // The leading entries that the index can reach need not be kept in memory.
        let mut indexed = 0;
        if let Some(table) = open_sstable(&path, &cache, &descriptors) {
            let is_intact = table.iter().all(|entry| {
                indexed += usize::from(entry.is_ok());
                entry.is_ok()
            });
            sources.push(Box::new(SstableSource(table, errors.clone())));
            if is_intact {
                continue;
            }
        }
        errors.record_file_error(
            &path,
            "it is corrupt or truncated, and was read as far as possible".into(),
        );
        // The data blocks come first, and can be read in order without the index or the footer.
        let scanner = Scanner::new(&path, usize::MAX, CompressionType::Lz4, 0);
        buffered.extend(
            scanner.into_iter().flatten().map_while(Result::ok).skip(indexed).map(to_entry),
        );
    }
    for path in files_with_extensions(engine, &["jnl"])? {
        match fs::read(&path).map(|journal| read_journal(&journal, &mut buffered)) {
            Ok(0) => {}
            Ok(count) => errors.record_file_error(
                &path,
                format!("{count} corrupt or incomplete batches were skipped"),
            ),
            Err(error) => errors.record_file_error(&path, error.to_string()),
        }
    }
    sources.push(Box::new(buffered));
    Ok(sources)
}

fn open_sstable(
    path: &Path,
    cache: &Arc<Cache>,
    descriptors: &Arc<DescriptorTable>,
) -> Option<Table> {
    let recover = || {
        let (checksum, descriptors) = (Checksum::from_raw(0), Some(descriptors.clone()));
        Table::recover(path.to_owned(), checksum, 0, 0, cache.clone(), descriptors, false, true)
    };
    catch_unwind(AssertUnwindSafe(recover)).ok()?.ok()
}

fn to_entry(entry: InternalValue) -> SalvagedEntry {
    SalvagedEntry {
        key: Bytes::copy_from_slice(&entry.key.user_key),
        sequence: entry.key.seqno,
        value: (!entry.is_tombstone()).then(|| Bytes::copy_from_slice(&entry.value)),
    }
}

struct SstableSource(Table, FirstErrorPerFile);

impl SalvageSource for SstableSource {
    fn scan(&self, table: u8) -> Box<dyn Iterator<Item = SalvagedEntry> + '_> {
        let Self(file, errors) = self;
        // The iterator continues after a corrupt data block, but repeats the error of an index for ever.
        let steps = file.metadata.item_count + file.metadata.data_block_count;
        let entries = file.range(Slice::new(&[table])..).zip(0..steps);
        Box::new(entries.filter_map(|(entry, _)| {
            let entry =
                entry.inspect_err(|error| errors.record_file_error(&file.path, error.to_string()));
            entry.ok().map(to_entry)
        }))
    }

    fn get(&self, key: &[u8]) -> Option<(u64, Bytes)> {
        if !self.0.metadata.key_range.contains_key(key) {
            return None;
        }
        // Unlike a point read, this does not need the filter to be intact.
        let entries = self.0.range(Slice::new(key)..=Slice::new(key));
        entries
            .map_while(Result::ok)
            .find_map(|entry| Some((entry.key.seqno, to_entry(entry).value?)))
    }
}

/// The newest entries of the files that cannot be searched: journals and corrupt SSTables.
#[derive(Default)]
struct InMemorySalvagedEntries(BTreeMap<Bytes, SalvagedEntry>);

impl InMemorySalvagedEntries {
    fn extend(&mut self, entries: impl IntoIterator<Item = SalvagedEntry>) {
        for entry in entries {
            if self.0.get(&entry.key).is_none_or(|known| known.sequence <= entry.sequence) {
                self.0.insert(entry.key.clone(), entry);
            }
        }
    }
}

impl SalvageSource for InMemorySalvagedEntries {
    fn scan(&self, table: u8) -> Box<dyn Iterator<Item = SalvagedEntry> + '_> {
        Box::new(self.0.range(Bytes::from(vec![table])..).map(|(_, entry)| entry.clone()))
    }

    fn get(&self, key: &[u8]) -> Option<(u64, Bytes)> {
        let entry = self.0.get(key)?;
        Some((entry.sequence, entry.value.clone()?))
    }
}

/// Adds a journal's intact batches to `buffered`, and returns the number of corrupt batches skipped.
fn read_journal(mut journal: &[u8], buffered: &mut InMemorySalvagedEntries) -> usize {
    const ZEROS: [u8; 4096] = [0; 4096];
    let mut skipped = 0;
    // fjall allocates journals ahead, so they end with zeros.
    while !journal.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk)) {
        if let Some((entries, rest)) = read_batch(journal) {
            buffered.extend(entries);
            journal = rest;
        } else {
            skipped += 1;
            let end = journal
                .windows(JOURNAL_BATCH_TRAILER.len())
                .position(|bytes| bytes == JOURNAL_BATCH_TRAILER);
            journal = end.map_or(&[], |at| &journal[at + JOURNAL_BATCH_TRAILER.len()..]);
        }
    }
    skipped
}

/// Returns the entries of the first batch and the bytes after it, unless that batch is corrupt.
fn read_batch(journal: &[u8]) -> Option<(Vec<SalvagedEntry>, &[u8])> {
    const TAG_BATCH_START: &[u8] = &[1];
    const TAG_BATCH_ITEM: &[u8] = &[2];
    const TAG_BATCH_END: &[u8] = &[3];
    let mut rest = journal.strip_prefix(TAG_BATCH_START)?;
    let (count, sequence) = (rest.try_get_u32_le().ok()?, rest.try_get_u64_le().ok()?);
    let body = rest;
    let mut items = Vec::new();
    for _ in 0..count {
        rest = rest.strip_prefix(TAG_BATCH_ITEM)?;
        let mut header = rest.split_off(..20)?;
        let (is_deleted, is_compressed) = (header.get_u8() != 0, header.get_u8() != 0);
        let _keyspace = header.get_u64_le();
        let key = rest.split_off(..usize::from(header.get_u16_le()))?;
        let full_bytes = header.get_u32_le() as usize;
        let value = rest.split_off(..header.get_u32_le() as usize)?;
        items.push((key, value, is_deleted, is_compressed.then_some(full_bytes)));
    }
    let checksum = xxh3_64(&body[..body.len() - rest.len()]).to_le_bytes();
    let rest = rest
        .strip_prefix(TAG_BATCH_END)?
        .strip_prefix(&checksum)?
        .strip_prefix(JOURNAL_BATCH_TRAILER)?;
    let entries = items.into_iter().map(|(key, value, is_deleted, full_bytes)| {
        let value = match full_bytes {
            Some(bytes) => lz4_flex::block::decompress(value, bytes).ok()?,
            None => value.to_vec(),
        };
        Some(SalvagedEntry {
            key: Bytes::copy_from_slice(key),
            sequence,
            value: (!is_deleted).then(|| value.into()),
        })
    });
    Some((entries.collect::<Option<_>>()?, rest))
}
