//! Records (keys with all their values): their JSON lines, and reading and writing them in bulk.

mod apply;
mod conflicts;
mod line;
mod pages;
mod parts;
mod ranges;

pub(crate) use self::{
    apply::{
        ConflictPolicy, RecordResult, RecordWriter, RestoreStart, amount, check_limits,
        counter::CounterExpiry,
    },
    conflicts::conflict_layers,
    line::{BulkRecord, BulkSibling, RECORD_LINE_BYTES_MAX, name},
    pages::{Outline, Pages, ValuePage, bucket_id, still_exists},
};
