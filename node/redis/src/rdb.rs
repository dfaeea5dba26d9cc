//! Reads the snapshots (RDB files) of Redis and Valkey.
//!
//! A snapshot is a header, a sequence of entries, and a checksum. [`SnapshotReader`] reads the entries one by
//! one from the bytes that its caller provides, and [`ImportTarget`] says which records a key becomes in a bucket.
//! No length in the file is trusted: memory grows only with bytes that are there, and up to a limit.
//!
//! The checksum comes last. A caller that must not act on a damaged snapshot reads it twice.

mod convert;
mod input;
mod packed;
mod reader;
#[cfg(test)]
mod tests;
mod values;

pub use self::{
    convert::{ImportTarget, SkipReason, SnapshotRecord},
    input::{RdbError, SnapshotError},
    reader::{SnapshotEntry, SnapshotKey, SnapshotReader, is_snapshot},
};
