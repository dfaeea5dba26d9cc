//! Writes the records of one bucket into files.

use std::{
    io::Write as _,
    iter::Peekable,
    time::{Duration, Instant},
};

use flate2::{Compression, write::GzEncoder};
use quorate_view::{data::NameView, escape::escape_line};
use quorate_wire::Name;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    folder::BackupFolder,
    manifest::{
        BucketBackup, KeySortPosition, Manifest, RecordAndIndexFiles, ResumePoint,
        encode_key_and_sort,
    },
    read::{BackupChain, DELETION_MARKER_HASH, IndexEntry},
};
use crate::{
    error::BulkError,
    record::{BulkRecord, ValuePage},
};

/// Lines are compressed in blocks of about this size, so that a corrupt byte destroys only one block.
const BLOCK_BYTES: usize = 64 << 10;
/// A backup file is closed after about this many uncompressed bytes. A resumed backup then has to
/// redo only the file that was open.
const TARGET_FILE_BYTES: usize = 16 << 20;
/// A file is also closed after this time, so that a slow backup saves its progress too.
const FILE_ROTATION_INTERVAL: Duration = Duration::from_secs(30);

/// The reason for a gap can name many nodes, and is cut to this length in the manifest.
const GAP_REASON_BYTES_MAX: usize = 1 << 10;

/// One line of a backup's index file. It describes one compressed block of the record file.
#[derive(Serialize)]
struct IndexBlockJsonView<'a> {
    /// The offset of the block in the file of records.
    #[serde(rename = "at")]
    offset: usize,
    keys: Vec<IndexEntryJsonView<'a>>,
}

#[derive(Serialize)]
struct IndexEntryJsonView<'a> {
    #[serde(flatten)]
    key: NameView<'a>,
    #[serde(flatten)]
    entry: IndexEntry,
}

/// Writes the backup files of one bucket: the bucket that was added to the manifest last.
pub(super) struct BucketWriter<'a, I: Iterator<Item = (KeySortPosition, IndexEntry)>> {
    folder: &'a BackupFolder,
    file_suffix: String,
    manifest: &'a mut Manifest,
    base: Option<&'a BackupChain>,
    /// This bucket's index entries in the base backups, sorted by ring token and key.
    base_entries: Peekable<I>,
    /// The last key that the bucket's listing has returned so far.
    last_key: Name,
    lines: Vec<u8>,
    keys: Vec<(Name, IndexEntry)>,
    data: Vec<u8>,
    index: Vec<u8>,
    /// The number of records in the open file, and their uncompressed size.
    records: u64,
    bytes: usize,
    began: Instant,
}

impl<'a, I: Iterator<Item = (KeySortPosition, IndexEntry)>> BucketWriter<'a, I> {
    pub(super) fn new(
        folder: &'a BackupFolder,
        manifest: &'a mut Manifest,
        base: Option<&'a BackupChain>,
        base_entries: I,
    ) -> Self {
        let mut writer = Self {
            folder,
            file_suffix: folder.per_run_file_suffix(),
            manifest,
            base,
            base_entries: base_entries.peekable(),
            last_key: Name::default(),
            lines: Vec::new(),
            keys: Vec::new(),
            data: Vec::new(),
            index: Vec::new(),
            records: 0,
            bytes: 0,
            began: Instant::now(),
        };
        // When resuming an interrupted incremental backup, skip the base backup's keys that were
        // already compared.
        if let Some(next) = writer.current_bucket_entry().resume_at.clone()
            && !next.key().key.is_empty()
        {
            writer.last_key = next.key();
            let last = writer.key_sort_position(next.key());
            while writer.base_entries.next_if(|(position, _)| *position <= last).is_some() {}
        }
        writer
    }

    fn current_bucket_entry(&mut self) -> &mut BucketBackup {
        if self.manifest.buckets.is_empty() {
            self.manifest.buckets.push(BucketBackup::default());
        }
        let last = self.manifest.buckets.len() - 1;
        &mut self.manifest.buckets[last]
    }

    fn key_sort_position(&mut self, key: Name) -> KeySortPosition {
        let bucket = self.current_bucket_entry().settings.name.clone();
        self.manifest.key_sort_position(&bucket, key)
    }

    /// Writes the changed records of a page to the open file. The bucket's last page also closes the file.
    pub(super) fn append_page(&mut self, page: ValuePage) -> Result<(), BulkError> {
        if let Some(gap) = &page.gap {
            let part = self.current_bucket_entry();
            part.gap = Some(escape_line(gap, GAP_REASON_BYTES_MAX));
            // The feed would not show the next backup what this one has missed.
            part.feed_cursor = None;
        }
        let unreadable = page.corrupt.iter().map(|(key, _)| encode_key_and_sort(key));
        self.current_bucket_entry().unreadable.extend(unreadable);
        self.current_bucket_entry().keys_read += page.records.len() as u64;
        let mut records = page.records.into_iter().peekable();
        for (key, summary) in page.summaries {
            let mut entry = None;
            if self.base_entries.peek().is_some() {
                let position = self.key_sort_position(key.clone());
                self.write_deletion_markers_up_to(Some(&position))?;
                entry = self.base_entries.next_if(|(there, _)| *there == position);
            }
            if let Some(record) = records.next_if(|record| record.key == key) {
                let line = record.to_line();
                let hash = xxh3_64(&line);
                let summary = Some(summary);
                if entry.is_none_or(|(_, entry)| entry.hash != hash) {
                    self.append_record(record.key, IndexEntry { hash, summary }, &line)?;
                }
            }
            let part = self.current_bucket_entry();
            part.keys += 1;
            part.siblings = part.siblings.saturating_add(summary.siblings);
            part.bytes = part.bytes.saturating_add(summary.bytes);
            self.last_key = key;
        }
        if page.cursor.is_none() {
            self.write_deletion_markers_up_to(None)?;
        }
        // If an index of the base backup was unreadable, deletion markers are missing. Fail before the
        // manifest lists this file, because a resumed backup would keep it.
        if let Some(base) = self.base {
            base.fail_if_unreadable("the backup is unfinished, because its base cannot be read")?;
        }
        match page.cursor {
            Some(cursor)
                if self.bytes >= TARGET_FILE_BYTES
                    || self.began.elapsed() > FILE_ROTATION_INTERVAL =>
            {
                self.began = Instant::now();
                self.end_file(Some(&cursor))
            }
            Some(_) => Ok(()),
            None => self.end_file(None),
        }
    }

    /// Writes a deletion marker for each key that the base backup has, but the bucket no longer
    /// lists. Covers the keys before `position`, or all remaining keys if `position` is `None`.
    fn write_deletion_markers_up_to(
        &mut self,
        position: Option<&KeySortPosition>,
    ) -> Result<(), BulkError> {
        let before = |there: &KeySortPosition| position.is_none_or(|position| there < position);
        while let Some(((_, key), entry)) = self.base_entries.next_if(|(there, _)| before(there)) {
            let part = self.current_bucket_entry();
            let may_exist =
                part.gap.is_some() || part.unreadable.contains(&encode_key_and_sort(&key));
            if entry.hash != DELETION_MARKER_HASH && !may_exist {
                let record = BulkRecord { key, siblings: Vec::new() };
                let line = record.to_line();
                let hash = DELETION_MARKER_HASH;
                let summary = None;
                self.append_record(record.key, IndexEntry { hash, summary }, &line)?;
            }
        }
        Ok(())
    }

    fn append_record(
        &mut self,
        key: Name,
        entry: IndexEntry,
        line: &[u8],
    ) -> Result<(), BulkError> {
        self.lines.extend_from_slice(line);
        self.lines.push(b'\n');
        self.keys.push((key, entry));
        self.records += 1;
        self.bytes += line.len();
        if self.lines.len() >= BLOCK_BYTES {
            self.end_block()?;
        }
        // Split the file: a page can cause any number of deletion markers, and readers limit the file size.
        if self.bytes >= 4 * TARGET_FILE_BYTES {
            self.write_record_and_index_files()?;
        }
        Ok(())
    }

    fn end_block(&mut self) -> Result<(), BulkError> {
        if self.keys.is_empty() {
            return Ok(());
        }
        let keys = self
            .keys
            .iter()
            .map(|(key, entry)| IndexEntryJsonView { key: NameView::new(key), entry: *entry });
        let block = IndexBlockJsonView { offset: self.data.len(), keys: keys.collect() };
        let json = serde_json::to_vec(&block).map_err(|e| BulkError::invalid(e.to_string()))?;
        self.index.extend_from_slice(&json);
        self.index.push(b'\n');
        let data = std::mem::take(&mut self.data);
        self.data = compress(data, &self.lines)?;
        self.lines.clear();
        self.keys.clear();
        Ok(())
    }

    /// Closes the open file, and records that the backup can be resumed at `cursor`.
    fn end_file(&mut self, cursor: Option<&[u8]>) -> Result<(), BulkError> {
        self.write_record_and_index_files()?;
        self.current_bucket_entry().resume_at =
            cursor.map(|cursor| ResumePoint::new(cursor, &self.last_key));
        self.manifest.save_unfinished(self.folder)
    }

    fn write_record_and_index_files(&mut self) -> Result<(), BulkError> {
        self.end_block()?;
        let data = std::mem::take(&mut self.data);
        let index = std::mem::take(&mut self.index);
        let keys = compress(Vec::new(), &index)?;
        let records = std::mem::take(&mut self.records);
        self.bytes = 0;
        let folder = self.folder;
        let tag = self.file_suffix.clone();
        let part = self.current_bucket_entry();
        if records != 0 {
            let mut pair = RecordAndIndexFiles {
                name: format!("{}.{}{tag}", part.settings.name, part.files.len() + 1),
                records,
                bytes: 0,
                blake3: blake3::hash(&data).to_string(),
                keys_blake3: blake3::hash(&keys).to_string(),
            };
            pair.bytes = folder.write(&pair.records_file_name(), &data)?;
            folder.write(&pair.index_file_name(), &keys)?;
            part.files.push(pair);
        }
        Ok(())
    }
}

/// Compresses `bytes` as one gzip member, and appends it to `to`.
fn compress(to: Vec<u8>, bytes: &[u8]) -> Result<Vec<u8>, BulkError> {
    let mut encoder = GzEncoder::new(to, Compression::fast());
    encoder.write_all(bytes)?;
    Ok(encoder.finish()?)
}
