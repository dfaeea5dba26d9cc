//! Prints the totals of a backup, a verification or a restore.

use quorate_bulk::backup::BackupTotals;
use quorate_view::{data::BucketKeyView, quoting::format_key_and_sort};
use serde_json::{Value, json};

/// The maximum number of corrupt keys that the text output lists.
const CORRUPT_KEYS_SHOWN: usize = 20;

pub(super) fn totals_json(totals: &BackupTotals) -> Value {
    let corrupt = totals.corrupt.iter();
    let corrupt =
        corrupt.map(|(bucket, key)| quorate_view::to_json_value(BucketKeyView::new(bucket, key)));
    json!({
        "keys": totals.keys, "siblings": totals.siblings, "bytes": totals.bytes,
        "damaged": corrupt.collect::<Vec<_>>(),
        "damaged_unnamed": totals.corrupt_unnamed + totals.corrupt_unlisted,
        "damaged_files": totals.corrupt_files, "gaps": totals.gaps,
        "seconds": (totals.took.as_secs_f64() * 1e3).round() / 1e3,
    })
}

/// Returns the lines that list the gaps, and the corrupt files and keys.
pub(super) fn corruption_report_lines(totals: &BackupTotals) -> Vec<String> {
    let gaps = totals.gaps.iter();
    let mut lines: Vec<String> = gaps.map(|(bucket, gap)| describe_gap(bucket, gap)).collect();
    lines.extend(totals.corrupt_files.iter().map(|file| format!("corrupt file: {file}")));
    let keys = totals.corrupt.iter().take(CORRUPT_KEYS_SHOWN);
    lines.extend(
        keys.map(|(bucket, key)| format!("corrupt: {bucket} {}", format_key_and_sort(key))),
    );
    if totals.corrupt.len() > CORRUPT_KEYS_SHOWN {
        let more = totals.corrupt.len() - CORRUPT_KEYS_SHOWN;
        lines.push(format!("{more} more keys are corrupt; use --output json to list them"));
    }
    if totals.corrupt_unlisted != 0 {
        lines.push(format!(
            "{} further keys are corrupt, too many to list",
            totals.corrupt_unlisted
        ));
    }
    if totals.corrupt_unnamed != 0 {
        lines.push(format!(
            "{} more keys are corrupt, and their names are unreadable. Values in a base backup \
                 that they may have replaced are not restored",
            totals.corrupt_unnamed
        ));
    }
    lines
}

pub(super) fn describe_gap(bucket: &str, gap: &str) -> String {
    format!("the backup of bucket {bucket} is partial: {gap}")
}
