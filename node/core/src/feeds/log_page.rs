//! Reads the entries of this node's feed log that follow a consumer's position, for the range server.

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{ScanBounds, change_log::LogEntry},
};
use quorate_runtime::{
    context::Cx,
    message::{
        change_feed::{LogPage, LogRequest},
        range_read::{PAGE_BYTES, PageRejection},
    },
};

use super::{cursor::data_directory_hash, log::FeedLogs};

/// Returns a page that reaches the present head of the log, and has no entries yet.
pub(crate) fn empty_page_at_head(
    cx: &Cx<'_>,
    logs: &FeedLogs,
    request: &LogRequest,
) -> Result<LogPage, PageRejection> {
    Ok(LogPage {
        directory: data_directory_hash(cx.replica.data_dir_identity().uuid),
        entries: Vec::new(),
        read_up_to: logs
            .readable_head_position(request.interest.bucket)
            .ok_or(PageRejection::NoLog)?,
        is_head: true,
    })
}

/// Returns the scan for up to `limit` entries before the present head; `None` if there are certainly none.
pub(crate) fn scan_bounds(
    logs: &FeedLogs,
    request: &LogRequest,
    limit: usize,
) -> Result<Option<ScanBounds>, PageRejection> {
    check_not_trimmed(logs, request)?;
    let bucket = request.interest.bucket;
    let head = logs.readable_head_position(bucket).ok_or(PageRejection::NoLog)?;
    let after =
        request.after.filter(|after| *after < head && logs.may_have_entries_after(bucket, *after));
    Ok(after.map(|after| {
        let start = store_key_successor(&after.store_key(bucket));
        let end = store_key_successor(&head.store_key(bucket));
        ScanBounds { is_urgent: true, ..ScanBounds::new(start, end, limit, PAGE_BYTES) }
    }))
}

/// Adds the scanned entries to a page. `more` is true if the scan has stopped before the head.
pub(crate) fn add_entries(
    page: &mut LogPage,
    logs: &FeedLogs,
    request: &LogRequest,
    pairs: &[(Bytes, Bytes)],
    more: bool,
) -> Result<(), PageRejection> {
    // The log may have been trimmed while the scan ran.
    check_not_trimmed(logs, request)?;
    for (key, value) in pairs {
        let entry = LogEntry::parse(key, value).ok_or(PageRejection::LogTrimmed)?;
        if more {
            page.read_up_to = entry.position;
            page.is_head = false;
        }
        if request.interest.covers_token(entry.change.0.token) {
            page.entries.push((entry.position, entry.change));
        }
    }
    Ok(())
}

fn check_not_trimmed(logs: &FeedLogs, request: &LogRequest) -> Result<(), PageRejection> {
    match request.after {
        Some(after) if !logs.has_all_entries_after(request.interest.bucket, after) => {
            Err(PageRejection::LogTrimmed)
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::storage::{
        BucketId, Write,
        change_log::{LogPosition, start_count_after_restore, store_trim_positions},
    };
    use quorate_runtime::{fixtures::shared_state, message::change_feed::WatchScope};

    use super::*;

    #[test]
    fn restore_from_snapshot_invalidates_all_earlier_positions() {
        // The same snapshot is restored twice, and then the node restarts.
        let [first, second] = [5_000, 9_000].map(|now_ms| start_count_after_restore(2, now_ms));
        let logs = FeedLogs::new(&shared_state(3).cluster, second + 1, None);
        let is_valid =
            |starts, number| logs.has_all_entries_after(BucketId(1), LogPosition(starts, number));
        assert!(!is_valid(1, 7) && !is_valid(3, 7) && !is_valid(first, 7));
        assert!(is_valid(second, 7) && is_valid(0, 0));
    }

    #[test]
    fn log_scan_overtaken_by_trim_is_rejected() {
        let bucket = BucketId(1);
        let Write::Put { value, .. } = store_trim_positions(&[(bucket, LogPosition(1, 5))].into())
        else {
            panic!("floors are stored");
        };
        let logs = FeedLogs::new(&shared_state(3).cluster, 2, Some(&value));
        for (after, outcome) in [(4, Err(PageRejection::LogTrimmed)), (5, Ok(()))] {
            let interest = WatchScope { bucket, first: 0, last: u64::MAX, item: None };
            let request =
                LogRequest { interest, after: Some(LogPosition(1, after)), starts_watch: false };
            assert_eq!(add_entries(&mut LogPage::default(), &logs, &request, &[], false), outcome);
        }
    }
}
