//! The limit `record_bytes`: how large a client's write may make a record.
//!
//! The limits of each mode count values and fields. `record_bytes` measures the encoded result, so it also
//! covers the metadata of each mode. It does not apply to merges, which must lose no acknowledged write.
//!
//! Strong keys need no check: a record has one value and a bounded list of operations, and is never merged.

use bytes::Bytes;
use quorate_model::{
    storage::{
        RecordKey,
        format::{self, Record},
    },
    versions::VersionSet,
};

use super::{key_job::Rejection, local_record::StoredRecord};

/// Even a write that only removes data adds its operation id, and possibly an entry to the version vector.
const WRITE_OVERHEAD_BYTES: usize = 4 << 10;

/// The size of a record in bytes.
#[derive(Clone, Copy, Default)]
struct RecordSize {
    /// The encoding, without expired siblings. A client cannot remove those, and they have their own limit.
    encoded: usize,
    /// The values and conflicts of a complete read, as a backup stores them.
    visible: usize,
}

impl RecordSize {
    fn measure(state: &VersionSet, encoded: usize, now_ms: u64) -> Self {
        let visible = state.mode_behavior().conflicts(0).total_bytes;
        let mut size = Self { encoded, visible };
        for (_, sibling) in state.siblings() {
            let bytes = sibling.value.as_ref().map_or(0, Bytes::len);
            if sibling.is_live_value(now_ms) || state.mode_behavior().has_computed_value() {
                size.visible += bytes;
            } else {
                size.encoded -= bytes;
            }
        }
        size
    }
}

/// Rejects a write that leaves its record above `bytes_max`, unless it makes an oversized record smaller.
pub(super) fn check_record_size(
    key: &RecordKey,
    before: Option<&VersionSet>,
    after: &StoredRecord,
    bytes_max: usize,
    now_ms: u64,
) -> Result<(), Rejection> {
    let new = RecordSize::measure(&after.record.version_set, after.bytes.len(), now_ms);
    let bytes = new.encoded.max(new.visible);
    if bytes <= bytes_max {
        return Ok(());
    }
    let old = before.map_or_else(RecordSize::default, |before| {
        let encoded = format::encode(key, &Record::from_version_set(before.clone()));
        RecordSize::measure(before, encoded.len(), now_ms)
    });
    let shows_less = new.visible < old.visible
        && new.encoded <= bytes_max.max(old.encoded + WRITE_OVERHEAD_BYTES);
    let stores_less = new.encoded < old.encoded && new.visible <= bytes_max.max(old.visible);
    if shows_less || stores_less {
        return Ok(());
    }
    Err(Rejection::RecordTooLarge { bytes, bytes_max })
}
