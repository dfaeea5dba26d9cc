//! Counts the keys and values of a backup, and reports the corrupt keys and files.

use std::{collections::BTreeMap, time::Instant};

use quorate_view::{data::BucketKeyView, quoting::format_key_and_sort};
use quorate_wire::Name;
use serde_json::{Value, json};

use super::{
    manifest::{BucketBackup, decode_key_and_sort},
    read::BackupCorruption,
};
use crate::record::BulkRecord;

/// The maximum number of corrupt keys that the text output lists.
const CORRUPT_KEYS_SHOWN: usize = 20;
/// Limits on the number and total size of the corrupt keys that are listed. Further keys are only counted.
pub(super) const LISTED_CORRUPT_KEYS_MAX: usize = 100_000;
const LISTED_CORRUPT_KEY_BYTES_MAX: usize = 16 << 20;

/// The totals of a backup, a verification or a restore.
#[derive(Debug, Default)]
pub(super) struct BackupTotals {
    pub(super) keys: u64,
    pub(super) siblings: u64,
    pub(super) bytes: u64,
    /// Keys that cannot be read, each with its bucket.
    corrupt: Vec<(String, Name)>,
    name_bytes: usize,
    corrupt_unlisted: u64,
    corrupt_unnamed: u64,
    corrupt_files: Vec<String>,
    /// The buckets that may lack acknowledged writes, each with the reason.
    gaps: BTreeMap<String, String>,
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

    /// Returns the exit code: 1 if anything is missing or corrupt.
    pub(super) fn exit_code(&self) -> u8 {
        u8::from(self.has_corruption() || !self.gaps.is_empty())
    }

    pub(super) const fn has_corruption(&self) -> bool {
        !self.corrupt.is_empty() || self.corrupt_unnamed != 0 || !self.corrupt_files.is_empty()
    }

    pub(super) fn to_json(&self, began: Instant) -> Value {
        let corrupt = self.corrupt.iter();
        let corrupt = corrupt
            .map(|(bucket, key)| quorate_view::to_json_value(BucketKeyView::new(bucket, key)));
        json!({
            "keys": self.keys, "siblings": self.siblings, "bytes": self.bytes,
            "damaged": corrupt.collect::<Vec<_>>(),
            "damaged_unnamed": self.corrupt_unnamed + self.corrupt_unlisted,
            "damaged_files": self.corrupt_files, "gaps": self.gaps,
            "seconds": (began.elapsed().as_secs_f64() * 1e3).round() / 1e3,
        })
    }

    /// Returns the lines that list the gaps, and the corrupt files and keys.
    pub(super) fn corruption_report_lines(&self) -> Vec<String> {
        let gaps = self.gaps.iter();
        let mut lines: Vec<String> = gaps.map(|(bucket, gap)| describe_gap(bucket, gap)).collect();
        lines.extend(self.corrupt_files.iter().map(|file| format!("corrupt file: {file}")));
        let keys = self.corrupt.iter().take(CORRUPT_KEYS_SHOWN);
        lines.extend(
            keys.map(|(bucket, key)| format!("corrupt: {bucket} {}", format_key_and_sort(key))),
        );
        if self.corrupt.len() > CORRUPT_KEYS_SHOWN {
            let more = self.corrupt.len() - CORRUPT_KEYS_SHOWN;
            lines.push(format!("{more} more keys are corrupt; use --output json to list them"));
        }
        if self.corrupt_unlisted != 0 {
            lines.push(format!(
                "{} further keys are corrupt, too many to list",
                self.corrupt_unlisted
            ));
        }
        if self.corrupt_unnamed != 0 {
            lines.push(format!(
                "{} more keys are corrupt, and their names are unreadable. Values in a base backup \
                 that they may have replaced are not restored",
                self.corrupt_unnamed
            ));
        }
        lines
    }
}

pub(super) fn describe_gap(bucket: &str, gap: &str) -> String {
    format!("the backup of bucket {bucket} is partial: {gap}")
}
