//! Records (keys with all their values): their JSON lines, and reading and writing them in bulk.

mod coverage;
pub(crate) mod existing_values;
mod json_line;
mod parallel_listing;
mod scan;
mod writer;

pub(crate) use self::{
    coverage::{ScanCoverage, UNREACHABLE_TIMEOUT},
    json_line::{BulkRecord, BulkSibling, RECORD_LINE_BYTES_MAX, decode_key},
    scan::{BucketScan, ValuePage, ValueSummary, bucket_id, check_bucket_not_dropped},
    writer::{
        ClusterTimeAtStart, RecordWriteOutcome, RecordWriter, WritePurpose, build_restore_request,
        counter::CounterExpiry, parse_counter,
    },
};
