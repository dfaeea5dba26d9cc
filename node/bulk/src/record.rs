//! Records (keys with all their values): their JSON lines, and reading and writing them in bulk.

mod coverage;
pub(crate) mod existing_values;
mod json_line;
mod parallel_listing;
mod scan;
mod writer;

pub(crate) use self::{
    coverage::{ScanCoverage, UNREACHABLE_TIMEOUT},
    json_line::{RECORD_LINE_BYTES_MAX, decode_key},
    scan::{ValueSummary, listing_cursors},
    writer::{RecordWriteOutcome, RecordWriter, WritePurpose, counter::CounterExpiry},
};
pub use self::{
    json_line::{BulkRecord, BulkSibling},
    scan::{BucketScan, ValuePage, check_bucket_not_dropped},
    writer::{ClusterTimeAtStart, build_restore_request, parse_counter},
};
