//! Counts the results of one bucket's restore.

use quorate_view::data::BucketKeyView;
use quorate_wire::{ErrorCode, Name};
use serde_json::json;

use crate::{
    backup::totals::{BackupTotals, LISTED_CORRUPT_KEYS_MAX},
    failure::Failure,
    record::{BulkRecord, RecordWriteOutcome},
};

/// The number of keys with each outcome in one bucket's restore.
#[derive(Debug, Default)]
pub(super) struct RestoreCounts {
    pub(super) added: u64,
    pub(super) replaced: u64,
    pub(super) identical: u64,
    pub(super) kept_existing: u64,
    pub(super) expired: u64,
    pub(super) failure_count: usize,
    /// The first [`LISTED_CORRUPT_KEYS_MAX`] failures.
    pub(super) failed: Vec<(Name, Failure)>,
    /// The `--key` or `--prefix` arguments that matched nothing in the backup.
    pub(super) missing: Vec<Name>,
}

impl RestoreCounts {
    /// Counts the result of restoring one record, and returns the record's size in bytes.
    pub(super) fn count_result(
        &mut self,
        written: Result<(BulkRecord, Result<RecordWriteOutcome, Failure>), tokio::task::JoinError>,
        totals: &mut BackupTotals,
    ) -> Result<u64, Failure> {
        let (record, outcome) =
            written.map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))?;
        match outcome {
            Ok(RecordWriteOutcome::Added) => self.added += 1,
            Ok(RecordWriteOutcome::Replaced) => self.replaced += 1,
            Ok(RecordWriteOutcome::Identical) => self.identical += 1,
            Ok(RecordWriteOutcome::KeptExisting) => self.kept_existing += 1,
            Ok(RecordWriteOutcome::Expired) => {
                self.expired += 1;
                return Ok(record.size_bytes());
            }
            Err(failure)
                if matches!(failure.code, ErrorCode::Denied | ErrorCode::UnknownBucket) =>
            {
                return Err(failure);
            }
            Err(failure) => {
                let bytes = record.size_bytes();
                self.failure_count += 1;
                if self.failed.len() < LISTED_CORRUPT_KEYS_MAX {
                    self.failed.push((record.key, failure));
                }
                return Ok(bytes);
            }
        }
        totals.count_record(&record);
        Ok(record.size_bytes())
    }

    pub(super) fn to_json(&self, name: &str) -> serde_json::Value {
        let failed = self.failed.iter().map(|(key, failure)| {
            let mut json = quorate_view::to_json_value(BucketKeyView::new(name, key));
            json["code"] = json!(failure.code.as_str());
            json["message"] = json!(failure.message);
            json
        });
        let missing = self
            .missing
            .iter()
            .map(|key| quorate_view::to_json_value(BucketKeyView::new(name, key)));
        json!({
            "bucket": name, "added": self.added, "replaced": self.replaced, "same": self.identical,
            "kept": self.kept_existing, "expired": self.expired, "failed": failed.collect::<Vec<_>>(),
            "missing": missing.collect::<Vec<_>>(),
        })
    }
}
