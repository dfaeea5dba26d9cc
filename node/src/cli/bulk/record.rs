//! Records (keys with all their values): their JSON lines, and reading and writing them in bulk.

mod writer;
mod json_line;
mod scan;
mod parallel_listing;

pub(crate) use self::{
    writer::{
        WritePurpose, RecordResult, RecordWriter, RestoreStart, parse_counter, counter::CounterExpiry,
        restore_request,
    },
    json_line::{BulkRecord, BulkSibling, RECORD_LINE_BYTES_MAX, decode_key},
    scan::{ValueSummary, BucketScan, ValuePage, bucket_id, check_same_bucket},
};
