//! Samples of range reads and of their pages.

use super::*;
use crate::message::range_read::{BucketSizeSample, LastToken};

pub(super) fn requests() -> Vec<Message> {
    let bucket = BucketId(1);
    let interest = WatchScope { bucket, first: 2, last: 3, item: None };
    let kinds = [
        RangeReadPurpose::Keys { bucket, prefix: KEY },
        RangeReadPurpose::Items { collection: record_key(), values: true },
        RangeReadPurpose::Index(7),
        RangeReadPurpose::Changes(LogRequest {
            interest,
            after: Some(LogPosition(4, 5)),
            starts_watch: true,
        }),
        RangeReadPurpose::Inspection,
        RangeReadPurpose::Transfer {
            existing_hashes: [1, u64::MAX].into(),
            skipped_placements: vec![Placement::new(2)],
            only_bucket: None,
            bytes_max: 100,
        },
        RangeReadPurpose::Quarantine,
        RangeReadPurpose::Records { bucket, prefix: KEY, values: true },
        RangeReadPurpose::Digest { expected: 7, only_bucket: Some(bucket) },
        RangeReadPurpose::Sizes { ranges: 8, time_ms: 9 },
    ];
    let mut reads =
        kinds.map(|kind| ReadRange::new(kind, StoreRange { start: KEY, end: VALUE }, 9));
    reads[1].order = ScanOrder::Descending;
    reads[1].fence = EpochFence::Token(8);
    reads[4].fence = EpochFence::Off;
    let reads = reads.map(|read| Message::ReadRange {
        id: ID,
        epoch: RingEpoch::FIRST,
        request: Box::new(read),
    });
    let watch = |request| Message::Watch { id: ID, request };
    let others = [
        watch(WatchRequest::Begin(interest)),
        watch(WatchRequest::Renew(interest)),
        Message::Watching { id: ID },
        Message::FindAbsent {
            id: ID,
            epoch: RingEpoch::FIRST,
            request: FindAbsentKeys { keys: vec![record_key()] },
        },
        Message::FoundAbsent { id: ID, absent: vec![true] },
        Message::Notify { id: ID },
        Message::StaleIndexEntries { entries: vec![KEY] },
    ];
    reads.into_iter().chain(others).collect()
}

pub(super) fn pages() -> Vec<Message> {
    let row = Row { key: KEY, record: RECORD, digest: Some(5), is_deleted: true, is_suspect: true };
    let page = |extra| {
        Ok(RangePage {
            rows: vec![row.clone(), Row::default()],
            last_key: Some(KEY),
            extra: Some(extra),
        })
    };
    let position = LogPosition(4, 5);
    let pages = [
        Ok(RangePage::default()),
        page(PageExtra::Log(LogPage {
            directory: 7,
            entries: vec![(position, LoggedChange(record_key(), 6))],
            read_up_to: position,
            is_head: true,
        })),
        page(PageExtra::Inspection { bytes: 10, unreadable_range: Some(StoreRange::default()) }),
        page(PageExtra::Transfer {
            gc_epochs: vec![(3, GcEpoch::new(9))],
            time_share: 500,
            missing: <_>::default(),
        }),
        page(PageExtra::Digest { hashes: vec![7], time_share: 500 }),
        page(PageExtra::Sizes(vec![BucketSizeSample {
            bucket: BucketId(1),
            range_bytes: vec![(2, 3)],
            stopped_in: Some(LastToken { token: 4, bytes: 5 }),
        }])),
        Err(PageRejection::Busy),
        Err(PageRejection::Incomplete),
        Err(PageRejection::Gap),
        page(PageExtra::Transfer {
            gc_epochs: Vec::new(),
            time_share: 1,
            missing: MissingRanges { gaps: vec![LostTokenRange::new(2, 3)], is_incomplete: true },
        }),
        Err(PageRejection::NotVoting),
        Err(PageRejection::IndexBuilding),
        Err(PageRejection::NoLog),
        Err(PageRejection::LogTrimmed),
        Err(PageRejection::Unreadable("why".to_owned())),
    ];
    pages.map(|page| Message::RangePage { id: ID, page: Box::new(page) }).to_vec()
}
