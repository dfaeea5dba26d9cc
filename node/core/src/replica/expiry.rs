//! Removes expired values.

use super::{
    job::{ActiveKey, JobWait},
    local_record::encode_record,
    location::Location,
};

/// Removes a key's values that expired at or before `before_ms`, in Unix milliseconds.
pub(super) fn expire(entry: &mut ActiveKey, location: &Location, before_ms: u64) -> JobWait {
    let Some(mut version_set) = entry.latest.version_set().cloned() else {
        return JobWait::ForPendingWrites;
    };
    if !version_set.expire(before_ms) {
        return JobWait::ForPendingWrites;
    }
    entry.latest = encode_record(&location.key, version_set, entry.latest.is_suspect());
    JobWait::ForNextWrite
}
