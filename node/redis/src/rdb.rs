//! Reads the snapshots (RDB files) of Redis and Valkey.
//!
//! A snapshot consists of a header, a sequence of entries, and a checksum. [`SnapshotReader`] streams the
//! entries, and [`RdbImportSettings`] converts each key into the records of a bucket. Length fields are
//! untrusted: memory is allocated only for bytes actually read, and only up to a limit.
//!
//! The checksum comes last, so a caller that must not act on a corrupt snapshot has to read it twice.

mod packed_encodings;
mod primitives;
mod reader;
#[cfg(test)]
mod tests;
mod to_records;
mod values;

pub use self::{
    primitives::{RdbError, RdbErrorAtOffset},
    reader::{SnapshotEntry, SnapshotKey, SnapshotReader, is_snapshot},
    to_records::{RdbImportSettings, SkipReason, SnapshotRecord},
};
