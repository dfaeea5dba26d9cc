//! A copy of the node's metadata (the `Meta` table), in a file outside the engine.
//!
//! No other replica has this metadata. Without the copy, a corrupt block found at startup could cost the node
//! its identity, and with it all its data. The file is not synced: the [commit marker](crate::commit_marker)
//! holds its hash for as long as it is current, so a torn or outdated copy is ignored.

use std::{collections::BTreeMap, fs, io::Write as _, path::Path};

use bytes::Bytes;
use quorate_model::storage::BucketId;
use xxhash_rust::xxh3::xxh3_64;

/// The rows of the `Meta` table, without quarantined records.
pub(super) type MetaRows = BTreeMap<Bytes, Bytes>;

/// Writes the rows and the buckets that have records. Returns the file's hash, or `None` after an error.
pub(super) fn save(path: &Path, rows: &MetaRows, buckets: &[BucketId]) -> Option<u64> {
    let bytes = rmp_serde::to_vec(&(rows, buckets)).ok()?;
    // Truncating the file first would make ext4 flush it, and delay the next sync of the WAL.
    let mut file =
        fs::OpenOptions::new().write(true).create(true).truncate(false).open(path).ok()?;
    file.write_all(&bytes).ok()?;
    file.set_len(bytes.len() as u64).ok()?;
    Some(xxh3_64(&bytes))
}

/// Reads what [`save`] has written. Returns `None` unless the file has this hash.
pub(super) fn read(path: &Path, hash: u64) -> Option<(MetaRows, Vec<BucketId>)> {
    let bytes = fs::read(path).ok().filter(|bytes| xxh3_64(bytes) == hash)?;
    rmp_serde::from_slice(&bytes).ok()
}
