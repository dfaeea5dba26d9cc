//! Keys with all their values: as lines of JSON, read from a bucket, and written into one.

mod apply;
mod line;
mod pages;

pub(crate) use self::{
    apply::{ConflictPolicy, RecordResult, RecordWriter, RestoreStart, check_limits},
    line::{BulkRecord, bytes},
    pages::{Outline, Pages, ValuePage, still_exists},
};
