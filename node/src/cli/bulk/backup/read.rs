//! Reads the records of a bucket from a backup and the earlier backups that it builds on.
//!
//! A compressed file is read whole, and decompressed one line at a time. Files and lines have limits, because
//! a few bytes of gzip can stand for gigabytes.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
    io::{BufRead as _, BufReader, Cursor, Read},
    iter::{self, Peekable},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use flate2::bufread::{GzDecoder, MultiGzDecoder};
use quorate_wire::{
    ErrorCode, Name,
    frame::VALUE_BYTES_MAX,
    name::{KEY_BYTES_MAX, SORT_BYTES_MAX},
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    encryption::{BackupKeys, RecipientArgs},
    folder::Folder,
    manifest::{FilePair, KeyPosition, Manifest},
};
use crate::cli::{
    bulk::record::{self, BulkRecord, Outline, RECORD_LINE_BYTES_MAX},
    failure::Failure,
};

/// The special hash value that marks a key as deleted in a backup's index file.
pub(super) const DELETED: u64 = 0;
/// The most that is read of a record file, and of an index file. Old releases wrote large ones.
const RECORD_FILE_BYTES_MAX: u64 = 2 << 30;
const INDEX_FILE_BYTES_MAX: u64 = 256 << 20;
/// More than the lines of a block without its last one, and more than the block's line in the index.
const BLOCK_BYTES_MAX: usize = 1 << 20;
/// More than one sibling in a line. JSON may escape one byte as six.
const SIBLING_BYTES_MAX: usize = 7 * VALUE_BYTES_MAX;
/// How a sibling begins. No string of JSON contains this.
const SIBLING_START: &[u8] = b"{\"value";

/// The options of every command that reads a backup.
#[derive(Debug, clap::Args)]
pub(super) struct ChainArgs {
    /// Decrypt backups with the private keys in this file of `age-keygen`; may be given several times.
    #[arg(short = 'i', long, value_name = "FILE")]
    pub(super) identity: Vec<PathBuf>,
    /// An earlier backup that is needed, and is not beside the one that builds on it; may be given several
    /// times.
    #[arg(long, value_name = "TARGET")]
    pub(super) base: Vec<PathBuf>,
}

impl ChainArgs {
    pub(super) fn folder(&self, target: &Path) -> Result<Folder, Failure> {
        let keys = BackupKeys::load(&RecipientArgs::default(), &self.identity)?;
        Folder::open(target, &Arc::new(keys))
    }

    /// Opens a finished backup, and all that it builds on.
    pub(super) fn open(&self, target: &Path) -> Result<BackupChain, Failure> {
        let folder = self.folder(target)?;
        let manifest = Manifest::open(&folder)?;
        let below = BackupChain::below(&folder, &manifest, &self.base)?;
        let mut layers = vec![(folder, manifest)];
        layers.extend(below.into_iter().flat_map(|chain| chain.layers));
        Ok(BackupChain { layers })
    }
}

/// What a backup's index file stores about one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct KeySummary {
    /// The hash of the key's JSON line in the record file, or [`DELETED`].
    pub(super) hash: u64,
    /// The digest and size of the key's values. `None` for a deleted key.
    pub(super) outline: Option<Outline>,
}

/// The result of reading one record from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoredRecord {
    /// The record is undamaged. A record without siblings marks a deleted key.
    Intact(BulkRecord),
    /// The record cannot be read.
    Damaged,
}

#[derive(Deserialize)]
struct IndexBlock {
    at: usize,
    keys: Vec<KeySummaryLine>,
}

#[derive(Deserialize)]
struct KeySummaryLine {
    key: Option<String>,
    key_base64: Option<String>,
    sort: Option<String>,
    sort_base64: Option<String>,
    hash: u64,
    outline: Option<Outline>,
}

/// A backup and the earlier backups that it builds on, the newest first.
#[derive(Debug)]
pub(super) struct BackupChain {
    pub(super) layers: Vec<(Folder, Manifest)>,
}

/// The damage that was found in the files of a bucket.
#[derive(Debug, Default)]
pub(super) struct BackupDamage {
    /// The number of damaged records whose keys are unknown, because the index is damaged too.
    pub(super) unnamed: u64,
    /// The damaged or missing files.
    pub(super) files: Vec<String>,
}

impl BackupChain {
    /// Opens the backups that `manifest` builds on, if any. Each is one of `bases`, which the user has named,
    /// or else is beside its successor.
    pub(super) fn below(
        folder: &Folder,
        manifest: &Manifest,
        bases: &[PathBuf],
    ) -> Result<Option<Self>, Failure> {
        let mut named = HashMap::new();
        for base in bases {
            let base = Folder::open(base, &folder.keys)?;
            let manifest = Manifest::open(&base)?;
            named.insert(manifest.id.clone(), (base, manifest));
        }
        let mut seen = BTreeSet::from([manifest.id.clone()]);
        let mut layers: Vec<(Folder, Manifest)> = Vec::new();
        loop {
            let (folder, manifest) = layers
                .last()
                .map_or((folder, manifest), |last| (&last.0, &last.1));
            let Some(since) = &manifest.since else {
                return Ok((!layers.is_empty()).then_some(Self { layers }));
            };
            if !seen.insert(since.id.clone()) {
                let message = format!(
                    "the backup in {} is damaged: it builds on itself",
                    folder.name()
                );
                return Err(Failure::new(ErrorCode::Internal, message));
            }
            let earlier = named
                .remove(&since.id)
                .map_or_else(|| since.open(folder), Ok)?;
            layers.push(earlier);
        }
    }

    /// The newest backup.
    pub(super) fn newest(&self) -> &Manifest {
        &self.layers[0].1
    }

    /// Returns the newest index entry of each key of a bucket, sorted by ring token and key.
    pub(super) fn known<'a>(
        &'a self,
        bucket: &'a str,
    ) -> impl Iterator<Item = (KeyPosition, KeySummary)> {
        let layers = self.layers.iter().map(|(folder, manifest)| {
            let files = manifest.part(bucket).map_or(&[][..], |part| &part.files);
            let blocks = files
                .iter()
                .filter_map(move |pair| index_file(folder, pair))
                .flat_map(blocks);
            let keys = blocks.flat_map(|(_, keys)| keys);
            keys.map(move |(key, known)| (manifest.position(bucket, key), known))
        });
        newest(layers.collect())
    }

    /// Returns a function that looks up the digest and size of a key's values in the backup. Call the
    /// function with keys sorted by ring token and key.
    pub(super) fn outlines<'a>(&'a self, bucket: &'a str) -> impl FnMut(&Name) -> Option<Outline> {
        let mut known = self.known(bucket).peekable();
        move |key| {
            let position = self.newest().position(bucket, key.clone());
            while known.next_if(|(there, _)| *there < position).is_some() {}
            known.next_if(|(there, _)| *there == position)?.1.outline
        }
    }

    /// Returns the newest record of each key of a bucket, sorted by ring token and key. Adds all
    /// damage that it meets to `damage`.
    pub(super) fn records<'a>(
        &'a self,
        bucket: &'a str,
        damage: &'a RefCell<BackupDamage>,
    ) -> impl Iterator<Item = (KeyPosition, StoredRecord)> {
        let layers = self.layers.iter().map(|(folder, manifest)| {
            let files = manifest.part(bucket).map_or(&[][..], |part| &part.files);
            let records = files
                .iter()
                .flat_map(move |pair| read(folder, pair, damage));
            records.map(move |(key, found)| (manifest.position(bucket, key), found))
        });
        newest(layers.collect())
    }
}

/// Checks that a backup can be resumed, or be the base of an incremental one: its keys can be read, and no
/// file is missing or truncated. For an unfinished backup, also verifies the hashes of the record files.
pub(super) fn check(folder: &Folder, manifest: &Manifest, advice: &str) -> Result<(), Failure> {
    for pair in manifest.buckets.iter().flat_map(|part| &part.files) {
        let records = pair.records_file();
        let is_whole = if manifest.ended.is_some() {
            folder.size(&records)? == Some(pair.bytes)
        } else {
            has_hash(&record_file(folder, pair)?, &pair.blake3)
        };
        let damaged = if !is_whole {
            records
        } else if intact_index(folder, pair).is_none() {
            pair.keys_file()
        } else {
            continue;
        };
        let message = format!("{} is damaged or missing; {advice}", folder.at(&damaged));
        return Err(Failure::new(ErrorCode::Internal, message));
    }
    Ok(())
}

/// Merges the sorted entries of several backups, given newest first. For each key, the newest entry wins.
fn newest<T>(
    layers: Vec<impl Iterator<Item = (KeyPosition, T)>>,
) -> impl Iterator<Item = (KeyPosition, T)> {
    let mut layers: Vec<Peekable<_>> = layers.into_iter().map(Iterator::peekable).collect();
    iter::from_fn(move || {
        let heads = layers.iter_mut().filter_map(Peekable::peek);
        let first = heads.map(|(position, _)| position).min()?.clone();
        let mut here = layers
            .iter_mut()
            .filter_map(|layer| layer.next_if(|(position, _)| *position == first));
        let found = here.next();
        here.for_each(drop);
        found
    })
}

/// A compressed block of a file of records: its offset, and the index entries of its keys.
type IndexedBlock = (usize, Vec<(Name, KeySummary)>);

fn has_hash(bytes: &[u8], hash: &str) -> bool {
    blake3::hash(bytes).to_string() == hash
}

/// Returns a compressed record file; nothing if it is missing.
fn record_file(folder: &Folder, pair: &FilePair) -> Result<Bytes, Failure> {
    // One byte more shows that a file has grown.
    let bytes_max = pair.bytes.min(RECORD_FILE_BYTES_MAX) + 1;
    Ok(folder
        .read(&pair.records_file(), bytes_max)?
        .unwrap_or_default()
        .into())
}

/// Returns a compressed index file, if its hash is right.
fn index_file(folder: &Folder, pair: &FilePair) -> Option<Bytes> {
    let bytes = folder
        .read(&pair.keys_file(), INDEX_FILE_BYTES_MAX)
        .ok()??;
    has_hash(&bytes, &pair.keys_blake3).then(|| bytes.into())
}

/// Returns a compressed index file, if it also lists as many keys as the manifest says, and no block twice.
fn intact_index(folder: &Folder, pair: &FilePair) -> Option<Bytes> {
    let index = index_file(folder, pair)?;
    let mut left = pair.records;
    let mut last = None;
    for (at, keys) in blocks(index.clone()) {
        left = left.checked_sub(keys.len() as u64)?;
        if last.replace(at) >= Some(at) {
            return None;
        }
    }
    (left == 0).then_some(index)
}

/// Parses an index file, up to its first bad line.
fn blocks(index: Bytes) -> impl Iterator<Item = IndexedBlock> {
    lines(MultiGzDecoder::new(Cursor::new(index)), BLOCK_BYTES_MAX).map_while(|line| {
        let block: IndexBlock = serde_json::from_slice(&line).ok()?;
        let keys = block.keys.into_iter().map(|known| {
            let key = record::name(
                [known.key, known.key_base64],
                [known.sort, known.sort_base64],
            );
            let KeySummaryLine { hash, outline, .. } = known;
            Some((key.ok().filter(fits)?, KeySummary { hash, outline }))
        });
        Some((block.at, keys.collect::<Option<Vec<_>>>()?))
    })
}

/// Reads a file of records. If the file is damaged, reads each block separately, and checks its
/// records against the index. `damage` is complete when the iterator has ended.
fn read<'a>(
    folder: &Folder,
    pair: &FilePair,
    damage: &'a RefCell<BackupDamage>,
) -> Box<dyn Iterator<Item = (Name, StoredRecord)> + 'a> {
    let data = record_file(folder, pair).unwrap_or_default();
    let is_whole = has_hash(&data, &pair.blake3);
    if !is_whole {
        damage
            .borrow_mut()
            .files
            .push(folder.at(&pair.records_file()));
    }
    match intact_index(folder, pair) {
        Some(index) if !is_whole => {
            return Box::new(blocks(index).flat_map(move |block| salvage(&data, block)));
        }
        Some(_) => {}
        None => damage.borrow_mut().files.push(folder.at(&pair.keys_file())),
    }
    // Each record counts as lost until it has been read.
    damage.borrow_mut().unnamed += pair.records;
    let lines = lines(
        MultiGzDecoder::new(Cursor::new(data)),
        RECORD_LINE_BYTES_MAX,
    );
    Box::new((0..pair.records).zip(lines).filter_map(move |(_, line)| {
        let record = BulkRecord::parse(&line)
            .ok()
            .filter(|record| fits(&record.key))?;
        damage.borrow_mut().unnamed -= 1;
        Some((record.key.clone(), StoredRecord::Intact(record)))
    }))
}

/// Reads one block of a damaged file.
fn salvage(data: &[u8], (at, keys): IndexedBlock) -> Vec<(Name, StoredRecord)> {
    let mut block = HashMap::new();
    let mut bytes = 0;
    for line in lines(
        GzDecoder::new(data.get(at..).unwrap_or_default()),
        RECORD_LINE_BYTES_MAX,
    ) {
        if let Ok(record) = BulkRecord::parse(&line) {
            block.insert(record.key.clone(), record);
        }
        bytes += line.len();
        if bytes > BLOCK_BYTES_MAX {
            break;
        }
    }
    let found = keys.into_iter().map(|(key, KeySummary { hash, .. })| {
        // Check the hash: the gzip decoder may return garbage before it notices the damage.
        let record = block.remove(&key).filter(|record| match hash {
            DELETED => record.siblings.is_empty(),
            hash => xxh3_64(&record.to_line()) == hash,
        });
        (
            key,
            record.map_or(StoredRecord::Damaged, StoredRecord::Intact),
        )
    });
    found.collect()
}

fn fits(name: &Name) -> bool {
    name.key.len() <= KEY_BYTES_MAX && name.sort.len() <= SORT_BYTES_MAX
}

/// Returns lines with their newline. Ends at an error, and at a line that goes on beyond `bytes_max`.
fn lines(text: impl Read, bytes_max: usize) -> impl Iterator<Item = Vec<u8>> {
    let mut text = BufReader::new(text);
    let step = bytes_max.min(SIBLING_BYTES_MAX);
    iter::from_fn(move || {
        let mut line = Vec::new();
        loop {
            let start = line.len();
            text.by_ref()
                .take(step as u64)
                .read_until(b'\n', &mut line)
                .ok()?;
            if line.ends_with(b"\n") {
                return Some(line);
            }
            // Only further siblings make a record this long.
            let mut windows = line[start..].windows(SIBLING_START.len());
            if line.len() >= bytes_max || !windows.any(|bytes| bytes == SIBLING_START) {
                return None;
            }
            line.try_reserve(step).ok()?;
        }
    })
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn an_endless_line_is_given_up_and_one_with_many_siblings_is_read() {
        let endless = b"first\n".chain(io::repeat(b'x'));
        assert_eq!(lines(endless, usize::MAX).count(), 1);
        let sibling = [SIBLING_START, &vec![b'x'; 6 * VALUE_BYTES_MAX]].concat();
        let long = [&sibling.repeat(3)[..], b"\n"].concat();
        assert_eq!(lines(&long[..], RECORD_LINE_BYTES_MAX).count(), 1);
        assert_eq!(lines(&long[..], sibling.len()).count(), 0);
    }
}
