//! Removes expired values.

use super::{
    held::encode_record,
    job::{ActiveKey, Waits},
    location::Location,
};

/// Removes a key's values that expired at or before `before_ms`, in unix milliseconds.
pub(super) fn expire(entry: &mut ActiveKey, location: &Location, before_ms: u64) -> Waits {
    let Some(mut version_set) = entry.latest.version_set().cloned() else {
        return Waits::ForPendingWrites;
    };
    if !version_set.expire(before_ms) {
        return Waits::ForPendingWrites;
    }
    entry.latest = encode_record(&location.key, version_set, entry.latest.is_suspect());
    Waits::ForNextWrite
}
