//! Counts the results of one bucket's restore.

use quorate_wire::{ErrorCode, Name};

use crate::{
    backup::totals::{BackupTotals, LISTED_CORRUPT_KEYS_MAX},
    error::BulkError,
    record::{BulkRecord, RecordWriteOutcome},
};

/// The number of keys with each outcome in one bucket's restore.
#[derive(Debug, Default)]
pub struct RestoreCounts {
    /// The keys that were missing.
    pub added: u64,
    /// The keys that had other values, which were overwritten.
    pub replaced: u64,
    /// The keys that had the values of the backup already.
    pub identical: u64,
    /// The keys that have other values, and keep them.
    pub kept_existing: u64,
    /// The keys whose values have all expired.
    pub expired: u64,
    /// The keys that could not be written.
    pub failure_count: usize,
    /// The first of these keys, each with its error.
    pub failed: Vec<(Name, BulkError)>,
    /// The selected keys, or the prefix, that matched nothing in the backup.
    pub missing: Vec<Name>,
}

impl RestoreCounts {
    /// Counts the result of restoring one record, and returns the record's size in bytes.
    pub(super) fn count_result(
        &mut self,
        written: Result<
            (BulkRecord, Result<RecordWriteOutcome, BulkError>),
            tokio::task::JoinError,
        >,
        totals: &mut BackupTotals,
    ) -> Result<u64, BulkError> {
        let (record, outcome) = written?;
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
                if matches!(failure.code(), ErrorCode::Denied | ErrorCode::UnknownBucket) =>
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
}
