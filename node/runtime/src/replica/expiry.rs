//! Removes expired values.

use super::{
    key_job::{ActiveKey, AwaitedStoreWrite},
    local_record::encode_as_local_record,
    record_location::Location,
};

/// Removes a key's values that expired at or before `before_ms`, in Unix milliseconds.
pub(super) fn expire(
    entry: &mut ActiveKey,
    location: &Location,
    before_ms: u64,
) -> AwaitedStoreWrite {
    let Some(mut version_set) = entry.latest.version_set().cloned() else {
        return AwaitedStoreWrite::ForPendingWrites;
    };
    if !version_set.expire(before_ms) {
        return AwaitedStoreWrite::ForPendingWrites;
    }
    entry.latest =
        encode_as_local_record(&location.key, version_set, entry.latest.may_lack_writes());
    AwaitedStoreWrite::ForNextWrite
}
