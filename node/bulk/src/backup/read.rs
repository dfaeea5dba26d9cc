//! Reads the records of a bucket from a backup and the earlier backups that it builds on.
//!
//! A compressed file is read into memory, and decompressed one line at a time. Files and lines have size
//! limits, as a defence against decompression bombs.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
    io::{self, BufRead as _, BufReader, Cursor, Read},
    iter,
    path::PathBuf,
    sync::OnceLock,
};

use bytes::Bytes;
use flate2::bufread::{GzDecoder, MultiGzDecoder};
use quorate_wire::{
    Name,
    record_name::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX},
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    folder::BackupFolder,
    manifest::{BucketBackup, KeySortPosition, Manifest, RecordAndIndexFiles, decode_key_and_sort},
};
use crate::{
    error::{BulkError, ErrorKind},
    record::{self, BulkRecord, RECORD_LINE_BYTES_MAX, ValueSummary},
};

/// The special hash value that marks a key as deleted in a backup's index file.
pub(super) const DELETION_MARKER_HASH: u64 = 0;
/// The size limits for reading a record file and an index file. Old releases wrote large files.
const RECORD_FILE_BYTES_MAX: u64 = 2 << 30;
const INDEX_FILE_BYTES_MAX: u64 = 256 << 20;
/// An upper bound on a block's uncompressed size (excluding its last line), and on its line in the index.
const BLOCK_BYTES_MAX: usize = 1 << 20;
/// The prefix of every record's JSON line.
const RECORD_LINE_PREFIX: &[u8] = b"{\"key";

/// What a backup's index file stores about one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct IndexEntry {
    /// The hash of the key's JSON line in the record file, or [`DELETION_MARKER_HASH`].
    pub(super) hash: u64,
    /// The digest and size of the key's values. `None` for a deleted key.
    #[serde(rename = "outline")]
    pub(super) summary: Option<ValueSummary>,
}

/// The result of reading one record from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RecordReadResult {
    /// The record is intact. A record without siblings marks a deleted key.
    Intact(BulkRecord),
    /// The record cannot be read.
    Corrupt,
}

#[derive(Deserialize)]
struct IndexBlock {
    #[serde(rename = "at")]
    offset: usize,
    keys: Vec<IndexEntryLine>,
}

#[derive(Deserialize)]
struct IndexEntryLine {
    key: Option<String>,
    key_base64: Option<String>,
    sort: Option<String>,
    sort_base64: Option<String>,
    hash: u64,
    #[serde(rename = "outline")]
    summary: Option<ValueSummary>,
}

/// A backup and the earlier backups that it builds on, the newest first.
#[derive(Debug)]
pub(super) struct BackupChain {
    pub(super) layers: Vec<(BackupFolder, Manifest)>,
    /// The first failure to read a file while iterating over the chain, on any thread.
    read_failure: OnceLock<BulkError>,
}

/// The corruption found in the backup files of a bucket.
#[derive(Debug, Default)]
pub(super) struct BackupCorruption {
    /// The number of corrupt records whose keys are unknown, because the index is corrupt too.
    pub(super) unknown_keys: u64,
    /// The corrupt or missing files.
    pub(super) files: Vec<String>,
}

impl BackupChain {
    pub(super) const fn new(layers: Vec<(BackupFolder, Manifest)>) -> Self {
        Self { layers, read_failure: OnceLock::new() }
    }

    /// Opens the chain of base backups of `manifest`, if any. Each base is looked up among the user's `bases`
    /// first, and then in the parent directory of the backup that refers to it.
    pub(super) fn open_base_backups(
        folder: &BackupFolder,
        manifest: &Manifest,
        bases: &[PathBuf],
    ) -> Result<Option<Self>, BulkError> {
        let mut named = HashMap::new();
        for base in bases {
            let base = folder.open_with_same_settings(base)?;
            let manifest = Manifest::open(&base)?;
            named.insert(manifest.id.clone(), (base, manifest));
        }
        let mut seen = BTreeSet::from([manifest.id.clone()]);
        let mut layers: Vec<(BackupFolder, Manifest)> = Vec::new();
        loop {
            let (folder, manifest) =
                layers.last().map_or((folder, manifest), |last| (&last.0, &last.1));
            let Some(since) = &manifest.since else {
                return Ok((!layers.is_empty()).then(|| Self::new(layers)));
            };
            if !seen.insert(since.id.clone()) {
                let message = format!(
                    "the backup in {} is corrupt: its chain of base backups forms a cycle",
                    folder.name()
                );
                return Err(BulkError::new(ErrorKind::Corrupt, message));
            }
            let earlier = named.remove(&since.id).map_or_else(|| since.open(folder), Ok)?;
            layers.push(earlier);
        }
    }

    pub(super) fn newest_manifest(&self) -> &Manifest {
        &self.layers[0].1
    }

    /// Returns the backups of a bucket, newest first, as long as they have the same key order. Files with
    /// different orders cannot be merged, so the first backup after a change of order is a full one.
    pub(super) fn backups_of_bucket<'a>(
        &'a self,
        bucket: &'a str,
    ) -> impl Iterator<Item = (&'a BackupFolder, &'a Manifest, &'a BucketBackup)> {
        let mut newest = None;
        self.layers
            .iter()
            .filter_map(move |(folder, manifest)| {
                Some((folder, manifest, manifest.bucket(bucket)?))
            })
            .take_while(move |(_, manifest, _)| {
                let order = manifest.key_order_settings(bucket);
                *newest.get_or_insert(order) == order
            })
    }

    /// Returns the newest index entry of each key of a bucket, sorted by ring token and key.
    ///
    /// It ends at an unusable index file, so call [`Self::fail_if_unreadable`] before saving any result.
    pub(super) fn index_entries<'a>(
        &'a self,
        bucket: &'a str,
    ) -> impl Iterator<Item = (KeySortPosition, IndexEntry)> {
        let layers = self.backups_of_bucket(bucket).map(|(folder, manifest, part)| {
            let files = &part.files;
            let blocks = files
                .iter()
                .map_while(move |pair| {
                    self.read_unless_earlier_failure(|| read_index_file(folder, pair))
                })
                .flat_map(parse_index_blocks);
            let keys = blocks.flat_map(|(_, keys)| keys);
            keys.map(move |(key, entry)| Some((manifest.key_sort_position(bucket, key), entry)))
        });
        merge_newest_wins(layers.collect(), |entry| entry)
    }

    /// Remembers the first failure, and then reads nothing more, because each read could wait for minutes.
    fn read_unless_earlier_failure<T>(
        &self,
        read: impl FnOnce() -> Result<T, BulkError>,
    ) -> Option<T> {
        let result = self.read_failure.get().is_none().then(read)?;
        result.map_err(|failure| self.read_failure.get_or_init(|| failure)).ok()
    }

    /// Fails if an iterator has ended early because it could not read a file. `outcome` begins the message.
    pub(super) fn fail_if_unreadable(&self, outcome: &str) -> Result<(), BulkError> {
        self.read_failure.get().map_or(Ok(()), |failure| {
            Err(BulkError::new(failure.kind, format!("{outcome}: {failure}")))
        })
    }

    /// Returns a function that looks up the digest and size of a key's values in the backup. Call the
    /// function with keys sorted by ring token and key.
    pub(super) fn value_summary_lookup<'a>(
        &'a self,
        bucket: &'a str,
    ) -> impl FnMut(&Name) -> Option<ValueSummary> {
        let mut entries = self.index_entries(bucket).peekable();
        move |key| {
            let position = self.newest_manifest().key_sort_position(bucket, key.clone());
            while entries.next_if(|(there, _)| *there < position).is_some() {}
            entries.next_if(|(there, _)| *there == position)?.1.summary
        }
    }

    /// Returns the newest record of each key of a bucket, sorted by ring token and key. Corrupt files and
    /// lost records are added to `corruption`. Afterwards, call [`Self::fail_if_unreadable`].
    pub(super) fn newest_records<'a>(
        &'a self,
        bucket: &'a str,
        corruption: &'a RefCell<BackupCorruption>,
    ) -> impl Iterator<Item = (KeySortPosition, RecordReadResult)> {
        let layers = self.backups_of_bucket(bucket).map(|(folder, manifest, part)| {
            let files = &part.files;
            let records = files
                .iter()
                .map_while(move |pair| {
                    self.read_unless_earlier_failure(|| {
                        read_or_salvage_records(folder, pair, corruption)
                    })
                })
                .flatten();
            records.map(move |entry| {
                entry.map(|(key, found)| (manifest.key_sort_position(bucket, key), found))
            })
        });
        // Omit the keys that the newest backup could not read, because their base values may be stale.
        let unreadable =
            self.newest_manifest().bucket(bucket).into_iter().flat_map(|part| &part.unreadable);
        let unreadable: BTreeSet<Name> = unreadable.map(|key| decode_key_and_sort(key)).collect();
        merge_newest_wins(layers.collect(), |_| RecordReadResult::Corrupt)
            // The unreadable file may hold newer values for the remaining keys of the other backups.
            .take_while(|_| self.read_failure.get().is_none())
            .filter(move |((_, key), _)| !unreadable.contains(key))
    }
}

/// Reads all files of a backup, but not of its bases, and checks their hashes. A backup must pass before it
/// is resumed, becomes the base of an incremental one, or replaces an older one.
pub(super) fn check_backup_files_intact(
    folder: &BackupFolder,
    manifest: &Manifest,
    advice: &str,
) -> Result<(), BulkError> {
    for pair in manifest.buckets.iter().flat_map(|part| &part.files) {
        let corrupt = if !matches_hash(&read_record_file(folder, pair)?, &pair.blake3) {
            pair.records_file_name()
        } else if read_validated_index(folder, pair)?.is_none() {
            pair.index_file_name()
        } else {
            continue;
        };
        let message = format!("{} is corrupt or missing; {advice}", folder.display_path(&corrupt));
        return Err(BulkError::new(ErrorKind::Corrupt, message));
    }
    Ok(())
}

/// Merges the sorted entries of several backups, given newest first. For each key, the newest entry wins.
///
/// `None` is a gap: entries whose keys are unknown. An older entry that falls into a gap may be outdated, and
/// is passed through `mark_stale`.
fn merge_newest_wins<T>(
    layers: Vec<impl Iterator<Item = Option<(KeySortPosition, T)>>>,
    mark_stale: fn(T) -> T,
) -> impl Iterator<Item = (KeySortPosition, T)> {
    let mut layers: Vec<_> = layers.into_iter().map(|layer| (layer.peekable(), false)).collect();
    iter::from_fn(move || {
        for (layer, is_in_gap) in &mut layers {
            while layer.next_if(Option::is_none).is_some() {
                *is_in_gap = true;
            }
        }
        let heads = layers.iter_mut().filter_map(|(layer, _)| layer.peek()?.as_ref());
        let first = heads.map(|(position, _)| position).min()?.clone();
        let mut found = None;
        let mut may_be_stale = false;
        for (layer, is_in_gap) in &mut layers {
            let here = layer.next_if(|head| head.as_ref().is_some_and(|(at, _)| *at == first));
            if let Some((_, entry)) = here.flatten() {
                *is_in_gap = false;
                found.get_or_insert_with(|| if may_be_stale { mark_stale(entry) } else { entry });
            }
            may_be_stale |= *is_in_gap;
        }
        Some((first, found?))
    })
}

/// A compressed block of a file of records: its offset, and the index entries of its keys.
type IndexedBlock = (usize, Vec<(Name, IndexEntry)>);

type FileRecords<'a> = Box<dyn Iterator<Item = Option<(Name, RecordReadResult)>> + 'a>;

fn matches_hash(bytes: &[u8], hash: &str) -> bool {
    blake3::hash(bytes).to_string() == hash
}

/// Returns a compressed record file, or empty bytes if it is missing or malformed.
fn read_record_file(folder: &BackupFolder, pair: &RecordAndIndexFiles) -> Result<Bytes, BulkError> {
    // Read one extra byte, to detect a file that is longer than expected.
    let bytes_max = pair.bytes.min(RECORD_FILE_BYTES_MAX) + 1;
    match folder.read(&pair.records_file_name(), bytes_max) {
        Err(failure) if failure.is_corrupt() => {
            folder.env.note(&format!("warning: {failure}"));
            Ok(Bytes::new())
        }
        bytes => Ok(bytes?.unwrap_or_default().into()),
    }
}

/// Returns a compressed index file. Fails if it is missing or its hash does not match.
fn read_index_file(folder: &BackupFolder, pair: &RecordAndIndexFiles) -> Result<Bytes, BulkError> {
    let file = pair.index_file_name();
    let bytes = folder.read(&file, INDEX_FILE_BYTES_MAX)?;
    let intact = bytes.filter(|bytes| matches_hash(bytes, &pair.keys_blake3));
    intact.map(Bytes::from).ok_or_else(|| {
        let message = format!("{} is corrupt or missing", folder.display_path(&file));
        BulkError::new(ErrorKind::Corrupt, message)
    })
}

/// Like [`read_index_file`], but also checks the key count against the manifest, and that block offsets
/// increase. Returns `None` if the file is corrupt.
fn read_validated_index(
    folder: &BackupFolder,
    pair: &RecordAndIndexFiles,
) -> Result<Option<Bytes>, BulkError> {
    let index = match read_index_file(folder, pair) {
        Err(failure) if failure.is_corrupt() => return Ok(None),
        index => index?,
    };
    let mut last = None;
    let left = parse_index_blocks(index.clone()).try_fold(pair.records, |left, (at, keys)| {
        left.checked_sub(keys.len() as u64).filter(|_| last.replace(at) < Some(at))
    });
    Ok((left == Some(0)).then_some(index))
}

/// Parses an index file, up to its first bad line.
fn parse_index_blocks(index: Bytes) -> impl Iterator<Item = IndexedBlock> {
    length_limited_lines(MultiGzDecoder::new(Cursor::new(index)), BLOCK_BYTES_MAX).map_while(
        |line| {
            let block: IndexBlock = serde_json::from_slice(&line).ok()?;
            let keys = block.keys.into_iter().map(|entry| {
                let key = record::decode_key(
                    [entry.key, entry.key_base64],
                    [entry.sort, entry.sort_base64],
                );
                let IndexEntryLine { hash, summary, .. } = entry;
                Some((key.ok().filter(has_valid_key_length)?, IndexEntry { hash, summary }))
            });
            Some((block.offset, keys.collect::<Option<Vec<_>>>()?))
        },
    )
}

/// Reads a record file. If the file is corrupt, decodes each block separately and checks its records against
/// the index. Yields `None` for lost records whose keys are unknown. `corruption` is complete only after the
/// iterator is exhausted.
fn read_or_salvage_records<'a>(
    folder: &BackupFolder,
    pair: &RecordAndIndexFiles,
    corruption: &'a RefCell<BackupCorruption>,
) -> Result<FileRecords<'a>, BulkError> {
    let data = read_record_file(folder, pair)?;
    let is_intact = matches_hash(&data, &pair.blake3);
    if !is_intact {
        corruption.borrow_mut().files.push(folder.display_path(&pair.records_file_name()));
    }
    match read_validated_index(folder, pair)? {
        Some(index) if !is_intact => {
            let mut blocks = parse_index_blocks(index).peekable();
            let salvaged = iter::from_fn(move || {
                let (start, keys) = blocks.next()?;
                // Stop at the next block, or overlapping blocks could all decompress the same bytes.
                let end = blocks.peek().map_or(data.len(), |(next, _)| data.len().min(*next));
                Some(salvage_block(data.get(start..end).unwrap_or_default(), keys))
            });
            return Ok(Box::new(salvaged.flatten().map(Some)));
        }
        Some(index) => {
            let mut records = parse_compressed_records(data);
            let keys = parse_index_blocks(index).flat_map(|(_, keys)| keys);
            return Ok(Box::new(keys.map(move |(key, _)| {
                let record = records.next().flatten().filter(|record| record.key == key);
                Some((key, record.map_or(RecordReadResult::Corrupt, RecordReadResult::Intact)))
            })));
        }
        None => corruption.borrow_mut().files.push(folder.display_path(&pair.index_file_name())),
    }
    // The index is unusable. Count all records as lost, and subtract each one that can be read.
    corruption.borrow_mut().unknown_keys += pair.records;
    let records = parse_compressed_records(bytes_before_corrupt_block(&data)).chain([None]);
    Ok(Box::new((0..pair.records).zip(records).map(move |(_, record)| {
        let record = record.filter(|record| has_valid_key_length(&record.key))?;
        corruption.borrow_mut().unknown_keys -= 1;
        Some((record.key.clone(), RecordReadResult::Intact(record)))
    })))
}

/// Returns the record in each line of a compressed file, or `None` for an invalid line.
fn parse_compressed_records(data: Bytes) -> impl Iterator<Item = Option<BulkRecord>> {
    length_limited_lines(MultiGzDecoder::new(Cursor::new(data)), RECORD_LINE_BYTES_MAX)
        .map(|line| BulkRecord::parse(&line).ok())
}

/// Returns a compressed file up to the first block whose checksum is wrong.
fn bytes_before_corrupt_block(data: &Bytes) -> Bytes {
    let mut rest = &data[..];
    while !rest.is_empty() {
        let mut block = GzDecoder::new(rest);
        if io::copy(&mut block, &mut io::sink()).is_err() {
            break;
        }
        rest = block.into_inner();
    }
    data.slice(..data.len() - rest.len())
}

/// Recovers the intact records from one block of a corrupt file.
fn salvage_block(data: &[u8], keys: Vec<(Name, IndexEntry)>) -> Vec<(Name, RecordReadResult)> {
    let mut block = HashMap::new();
    let mut bytes = 0;
    for line in length_limited_lines(GzDecoder::new(data), RECORD_LINE_BYTES_MAX) {
        if let Ok(record) = BulkRecord::parse(&line) {
            block.insert(record.key.clone(), record);
        }
        bytes += line.len();
        if bytes > BLOCK_BYTES_MAX {
            break;
        }
    }
    let found = keys.into_iter().map(|(key, IndexEntry { hash, .. })| {
        // Check the hash: the gzip decoder may return garbage before it detects the corruption.
        let record = block.remove(&key).filter(|record| match hash {
            DELETION_MARKER_HASH => record.siblings.is_empty(),
            hash => xxh3_64(&record.to_line()) == hash,
        });
        (key, record.map_or(RecordReadResult::Corrupt, RecordReadResult::Intact))
    });
    found.collect()
}

fn has_valid_key_length(name: &Name) -> bool {
    name.key.len() <= KEY_BYTES_MAX && name.sort.len() <= SORT_KEY_BYTES_MAX
}

/// Yields lines including their newline, and stops at the first read error. A line is replaced by an empty
/// one if it exceeds `bytes_max`, or if it exceeds [`BLOCK_BYTES_MAX`] and is not a record.
fn length_limited_lines(text: impl Read, bytes_max: usize) -> impl Iterator<Item = Vec<u8>> {
    let mut text = BufReader::new(text);
    iter::from_fn(move || {
        let mut line = Vec::new();
        loop {
            let mut step = text.by_ref().take(BLOCK_BYTES_MAX as u64);
            step.read_until(b'\n', &mut line).ok().filter(|bytes| *bytes > 0)?;
            if line.ends_with(b"\n") {
                return Some(line);
            }
            if line.len() >= bytes_max
                || !line.starts_with(RECORD_LINE_PREFIX)
                || line.try_reserve(BLOCK_BYTES_MAX).is_err()
            {
                return text.skip_until(b'\n').ok().map(|_| Vec::new());
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use quorate_ring::Token;

    use super::*;

    #[test]
    fn corrupt_part_of_incremental_backup_hides_only_same_range_of_base_backup() {
        let layers = [("b?d", '2'), ("c?", '1'), ("abcde", '0')].map(|(keys, age)| {
            keys.bytes().map(move |key| {
                let position = ((Token::for_key(0, "b", b"k"), usize::from(key)), Name::from("k"));
                (key != b'?').then_some((position, age))
            })
        });
        let merged = merge_newest_wins(layers.into(), |_| '?').map(|(_, age)| age);
        assert_eq!(merged.collect::<String>(), "02?2?");
    }

    #[test]
    fn oversized_line_does_not_affect_other_lines() {
        let long = [&vec![b'x'; 3 * BLOCK_BYTES_MAX][..], b"\n"].concat();
        let text = [&long[..], RECORD_LINE_PREFIX, &long[..], b"last\n"].concat();
        let kept = |bytes_max| -> Vec<bool> {
            length_limited_lines(&text[..], bytes_max).map(|line| !line.is_empty()).collect()
        };
        assert_eq!(kept(RECORD_LINE_BYTES_MAX), [false, true, true]);
        assert_eq!(kept(2 * BLOCK_BYTES_MAX), [false, false, true]);
    }
}
