//! The limits `record_bytes` and `index_bytes`: how large a client's write may make a record and its index
//! entries.
//!
//! The limits of each mode count values and fields. `record_bytes` measures the encoded result, so it also
//! covers the metadata of each mode. Neither limit applies to merges, which must lose no acknowledged write.
//!
//! Strong keys need no check: a record has one value and a bounded list of operations, and is never merged.

use bytes::Bytes;
use quorate_model::{
    limits::RECORD_METADATA_BYTES,
    storage::{
        RecordKey,
        format::{self, Record},
        secondary_index::{TERM_BYTES_MAX, TERMS_PER_VALUE_MAX, terms_by_index},
    },
    versions::VersionSet,
};
use quorate_wire::IndexInfo;

use super::{
    key_job::Rejection,
    local_record::{ENTRY_OVERHEAD_BYTES, StoredRecord},
};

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

/// Rejects a write or restore that grows the index entries of a record beyond twice the limit on its size.
///
/// Each write of a record writes all its entries, and each entry repeats the key. So siblings with many short
/// terms can cost thousands of times their size. `values_max` is the limit on the total size of siblings.
pub(super) fn check_index_entries_size(
    key: &RecordKey,
    indexes: &[IndexInfo],
    before: Option<&VersionSet>,
    after: &VersionSet,
    values_max: usize,
) -> Result<(), Rejection> {
    let bytes_max = 2 * (values_max + RECORD_METADATA_BYTES);
    let entry_bytes = |term_bytes| ENTRY_OVERHEAD_BYTES + key.key.len() + term_bytes;
    // Nearly always the siblings are too few to reach the limit, and need not be parsed.
    let terms_max = after.siblings().len() * indexes.len() * (TERMS_PER_VALUE_MAX + 1);
    if terms_max * entry_bytes(TERM_BYTES_MAX) <= bytes_max {
        return Ok(());
    }
    let measure = |state: &VersionSet| -> usize {
        let values = state.siblings().filter_map(|(_, sibling)| sibling.value.as_ref());
        let terms = values.flat_map(|value| terms_by_index(indexes, value)).flatten();
        terms.map(|term| entry_bytes(term.len().min(TERM_BYTES_MAX))).sum()
    };
    let bytes = measure(after);
    if bytes <= bytes_max || bytes <= before.map_or(0, measure) {
        return Ok(());
    }
    Err(Rejection::Invalid(format!(
        "its siblings would have {bytes} bytes of index entries, and the limit is {bytes_max} \
         (index_bytes), so merge them first"
    )))
}
