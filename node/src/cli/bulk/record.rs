//! Records (keys with all their values): their JSON lines, and reading and writing them in bulk.

mod apply;
mod line;
mod pages;
mod ranges;

pub(crate) use self::{
    apply::{
        Purpose, RecordResult, RecordWriter, RestoreStart, amount, counter::CounterExpiry,
        restore_request,
    },
    line::{BulkRecord, BulkSibling, RECORD_LINE_BYTES_MAX, name},
    pages::{Outline, Pages, ValuePage, bucket_id, still_exists},
};
