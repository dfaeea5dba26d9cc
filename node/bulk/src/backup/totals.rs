//! Counts the keys and values of a backup, and lists the corrupt keys and files.

use std::{collections::BTreeMap, time::Duration};

use quorate_wire::Name;

use super::{
    manifest::{BucketBackup, decode_key_and_sort},
    read::BackupCorruption,
};
use crate::record::BulkRecord;

/// Limits on the number and total size of the corrupt keys that are listed. Further keys are only counted.
pub(super) const LISTED_CORRUPT_KEYS_MAX: usize = 100_000;
const LISTED_CORRUPT_KEY_BYTES_MAX: usize = 16 << 20;

/// The totals of a backup, a verification or a restore.
#[derive(Debug, Default)]
pub struct BackupTotals {
    /// The number of intact keys.
    pub keys: u64,
    /// The number of their values.
    pub siblings: u64,
    /// The size of these keys and values.
    pub bytes: u64,
    /// Keys that cannot be read, each with its bucket.
    pub corrupt: Vec<(String, Name)>,
    name_bytes: usize,
    /// The number of further such keys, which are too many to list.
    pub corrupt_unlisted: u64,
    /// The number of corrupt keys whose names are unreadable too.
    pub corrupt_unnamed: u64,
    /// The corrupt or missing files.
    pub corrupt_files: Vec<String>,
    /// The buckets that may lack acknowledged writes, each with the reason.
    pub gaps: BTreeMap<String, String>,
    /// How long the operation took.
    pub took: Duration,
}

impl BackupTotals {
    pub(super) fn count_record(&mut self, record: &BulkRecord) {
        self.keys += 1;
        self.siblings += record.siblings.len() as u64;
        self.bytes += record.size_bytes();
    }

    pub(super) fn count_corrupt_key(&mut self, bucket: &str, key: Name) {
        if self.corrupt.len() < LISTED_CORRUPT_KEYS_MAX
            && self.name_bytes < LISTED_CORRUPT_KEY_BYTES_MAX
        {
            self.name_bytes += bucket.len() + key.byte_len();
            self.corrupt.push((bucket.to_owned(), key));
        } else {
            self.corrupt_unlisted += 1;
        }
    }

    pub(super) fn add_corruption(&mut self, corruption: BackupCorruption) {
        self.corrupt_unnamed += corruption.unknown_keys;
        self.corrupt_files.extend(corruption.files);
    }

    /// Adds the selected keys that could not be read when the backup was made, and the bucket's gap.
    pub(super) fn add_unreadable_keys(
        &mut self,
        part: &BucketBackup,
        is_selected: impl FnMut(&Name) -> bool,
    ) {
        self.gaps.extend(part.gap.clone().map(|gap| (part.settings.name.clone(), gap)));
        for key in part.unreadable.iter().map(|key| decode_key_and_sort(key)).filter(is_selected) {
            self.count_corrupt_key(&part.settings.name, key);
        }
    }

    /// Whether nothing is missing or corrupt.
    pub fn is_complete(&self) -> bool {
        !self.has_corruption() && self.gaps.is_empty()
    }

    /// Whether a key or a file cannot be read.
    pub const fn has_corruption(&self) -> bool {
        !self.corrupt.is_empty() || self.corrupt_unnamed != 0 || !self.corrupt_files.is_empty()
    }
}
