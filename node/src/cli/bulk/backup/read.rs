//! Reads the records of a bucket from a backup and the earlier backups that it builds on.

use std::{
    cell::RefCell,
    collections::HashMap,
    io::Read,
    iter::{self, Peekable},
};

use flate2::bufread::{GzDecoder, MultiGzDecoder};
use quorate_wire::{ErrorCode, Name};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    folder::Folder,
    manifest::{FilePair, KeyPosition, Manifest},
};
use crate::cli::{
    bulk::record::{self, BulkRecord, Outline},
    failure::Failure,
};

/// The special hash value that marks a key as deleted in a backup's index file.
pub(super) const DELETED: u64 = 0;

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
    pub(super) fn open(folder: Folder) -> Result<Self, Failure> {
        let manifest = Manifest::open(&folder)?;
        let mut layers = vec![(folder, manifest)];
        while let Some((folder, manifest)) = layers.last()
            && let Some(since) = &manifest.since
        {
            let earlier = since.open(folder)?;
            layers.push(earlier);
        }
        Ok(Self { layers })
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
                .flat_map(move |pair| blocks(folder, pair).unwrap_or_default());
            let keys = blocks.flat_map(|(_, keys)| keys);
            keys.map(move |(key, known)| (manifest.place(bucket, key), known))
        });
        newest(layers.collect())
    }

    /// Returns a function that looks up the digest and size of a key's values in the backup. Call the
    /// function with keys sorted by ring token and key.
    pub(super) fn outlines<'a>(&'a self, bucket: &'a str) -> impl FnMut(&Name) -> Option<Outline> {
        let mut known = self.known(bucket).peekable();
        move |key| {
            let place = self.newest().place(bucket, key.clone());
            while known.next_if(|(there, _)| *there < place).is_some() {}
            known.next_if(|(there, _)| *there == place)?.1.outline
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
                .flat_map(move |pair| read(folder, pair, &mut damage.borrow_mut()));
            records.map(move |(key, found)| (manifest.place(bucket, key), found))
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
            let data = folder.read(&records)?;
            data.is_some_and(|data| blake3::hash(&data).to_string() == pair.blake3)
        };
        let damaged = if !is_whole {
            records
        } else if blocks(folder, pair).is_none() {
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
        let first = heads.map(|(place, _)| place).min()?.clone();
        let mut here = layers
            .iter_mut()
            .filter_map(|layer| layer.next_if(|(place, _)| *place == first));
        let found = here.next();
        here.for_each(drop);
        found
    })
}

/// The compressed blocks of a file of records: the offset of each, and the index entries of its
/// keys.
type Blocks = Vec<(usize, Vec<(Name, KeySummary)>)>;

fn blocks(folder: &Folder, pair: &FilePair) -> Option<Blocks> {
    let bytes = folder.read(&pair.keys_file()).ok()??;
    if blake3::hash(&bytes).to_string() != pair.keys_blake3 {
        return None;
    }
    let mut text = Vec::new();
    let mut decoder = MultiGzDecoder::new(&bytes[..]);
    decoder.read_to_end(&mut text).ok()?;
    let lines = text
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty());
    let block = |line| {
        let block: IndexBlock = serde_json::from_slice(line).ok()?;
        let keys = block.keys.into_iter().map(|known| {
            let key = record::name(
                [known.key, known.key_base64],
                [known.sort, known.sort_base64],
            )
            .ok()?;
            let KeySummaryLine { hash, outline, .. } = known;
            Some((key, KeySummary { hash, outline }))
        });
        Some((block.at, keys.collect::<Option<_>>()?))
    };
    lines.map(block).collect()
}

/// Reads a file of records. If the file is damaged, reads each block separately, and checks its
/// records against the index.
fn read(folder: &Folder, pair: &FilePair, damage: &mut BackupDamage) -> Vec<(Name, StoredRecord)> {
    let data = folder.read(&pair.records_file()).ok().flatten();
    let whole = data
        .as_ref()
        .is_some_and(|data| blake3::hash(data).to_string() == pair.blake3);
    let blocks = blocks(folder, pair);
    if !whole {
        damage.files.push(folder.at(&pair.records_file()));
    }
    if blocks.is_none() {
        damage.files.push(folder.at(&pair.keys_file()));
    }
    let data = data.unwrap_or_default();
    let Some(blocks) = blocks.filter(|_| !whole) else {
        let found = lines(MultiGzDecoder::new(&data[..]));
        damage.unnamed += pair.records.saturating_sub(found.len() as u64);
        return found
            .into_iter()
            .map(|record| (record.key.clone(), StoredRecord::Intact(record)))
            .collect();
    };
    let mut found = Vec::new();
    for (at, keys) in blocks {
        let block = lines(GzDecoder::new(data.get(at..).unwrap_or_default()));
        let block = block.into_iter().map(|record| (record.key.clone(), record));
        let mut block: HashMap<Name, BulkRecord> = block.collect();
        for (key, KeySummary { hash, .. }) in keys {
            // Check the hash: the gzip decoder may return garbage before it notices the damage.
            let record = block.remove(&key).filter(|record| match hash {
                DELETED => record.siblings.is_empty(),
                hash => xxh3_64(&record.to_line()) == hash,
            });
            found.push((
                key,
                record.map_or(StoredRecord::Damaged, StoredRecord::Intact),
            ));
        }
    }
    found
}

/// Parses records from lines, and skips the lines that are damaged.
fn lines(mut text: impl Read) -> Vec<BulkRecord> {
    let mut bytes = Vec::new();
    let _ = text.read_to_end(&mut bytes);
    let lines = bytes
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty());
    lines
        .filter_map(|line| BulkRecord::parse(line).ok())
        .collect()
}
