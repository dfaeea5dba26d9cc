//! Records (keys with all their values): their JSON lines, and reading and writing them in bulk.

mod apply;
mod line;
mod pages;
mod ranges;

pub(crate) use self::{
    apply::{
        WritePurpose, RecordResult, RecordWriter, RestoreStart, parse_counter, counter::CounterExpiry,
        restore_request,
    },
    line::{BulkRecord, BulkSibling, RECORD_LINE_BYTES_MAX, decode_key},
    pages::{Outline, BucketScan, ValuePage, bucket_id, check_same_bucket},
};
