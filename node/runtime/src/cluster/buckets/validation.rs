//! Checks the names, settings and indexes of buckets.

use quorate_model::{
    bucket_rules::{BUCKET_NAME_BYTES_MAX, check_name_syntax},
    versions::mode,
};
use quorate_wire::{BucketInfo, BucketOptions, ErrorBody, ErrorCode, IndexInfo};

use crate::cluster::strong_version_floors::VERSION_FLOOR_MAX;

/// Maximum number of indexes of one bucket.
pub const INDEXES_MAX: usize = 8;
/// Maximum length of the JSON pointer of an index, in bytes.
pub(super) const JSON_POINTER_BYTES_MAX: usize = 256;
/// The highest value to which a bucket's limit on the siblings of a key (`siblings_max`) can be set.
pub const SIBLINGS_MAX: u32 = 1_000;
/// The highest value to which a bucket's limit on the size of a value (`value_bytes_max`) can be set.
pub const VALUE_BYTES_MAX: u32 = 4 << 20;

pub(super) fn invalid_argument_error(message: impl Into<String>) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}

pub(super) fn truncate_name(name: &str) -> String {
    name.chars().take(BUCKET_NAME_BYTES_MAX).collect()
}

/// Validates a new index for a bucket.
pub(super) fn check_index(bucket: &BucketInfo, index: &IndexInfo) -> Result<(), ErrorBody> {
    check_name_syntax("an index", &index.name)?;
    let pointer = &index.pointer;
    let mut escapes = pointer.split('~').skip(1);
    let is_pointer = (pointer.is_empty() || pointer.starts_with('/'))
        && escapes.all(|rest| rest.starts_with(['0', '1']));
    if !is_pointer || pointer.len() > JSON_POINTER_BYTES_MAX {
        return Err(invalid_argument_error(format!(
            "{:?} is not a JSON pointer of at most {JSON_POINTER_BYTES_MAX} bytes, such as \
             /address/city. In a field's name, write ~0 for ~ and ~1 for /",
            truncate_name(pointer)
        )));
    }
    mode::bucket_rules(bucket).supports_indexes.map_err(invalid_argument_error)?;
    if bucket.indexes.len() >= INDEXES_MAX {
        return Err(invalid_argument_error(format!(
            "a bucket can have at most {INDEXES_MAX} indexes"
        )));
    }
    Ok(())
}

/// Rejects an excessive version floor, and quorum or sibling options on a strong bucket.
pub(super) fn check_requested_options(
    info: &BucketInfo,
    options: &BucketOptions,
) -> Result<(), ErrorBody> {
    if options.version_floor > Some(VERSION_FLOOR_MAX) {
        return Err(invalid_argument_error(format!(
            "version_floor must be at most {VERSION_FLOOR_MAX}"
        )));
    }
    let quorums = [options.r, options.w, options.pr, options.pw];
    let siblings = options.siblings_warn.or(options.siblings_max);
    let set = quorums.iter().any(Option::is_some) || options.sloppy.is_some() || siblings.is_some();
    if set && !mode::bucket_rules(info).has_tunable_quorums() {
        return Err(invalid_argument_error(
            "a strong bucket has no quorum or sibling options: it always uses a majority of the \
             replicas",
        ));
    }
    Ok(())
}

pub(super) fn apply_options(info: &mut BucketInfo, options: &BucketOptions) {
    info.r = options.r.unwrap_or(info.r);
    info.w = options.w.unwrap_or(info.w);
    info.pr = options.pr.unwrap_or(info.pr);
    info.pw = options.pw.unwrap_or(info.pw);
    info.feed_ms = options.feed_ms.unwrap_or(info.feed_ms);
    info.sloppy = options.sloppy.unwrap_or(info.sloppy);
    info.ttl_ms = options.ttl_ms.unwrap_or(info.ttl_ms);
    info.value_bytes_max = options.value_bytes_max.unwrap_or(info.value_bytes_max);
    info.siblings_warn = options.siblings_warn.unwrap_or(info.siblings_warn);
    info.siblings_max = options.siblings_max.unwrap_or(info.siblings_max);
}

pub(super) fn check_resulting_settings(
    info: &BucketInfo,
    replicas_limit: u8,
) -> Result<(), ErrorBody> {
    let n = info.n;
    if n == 0 || (replicas_limit < n && info.placed.is_none()) {
        return Err(invalid_argument_error(format!(
            "n must be 1 to {replicas_limit} in this cluster, not {n}; the maximum is the setting \
             `replicas_max`"
        )));
    }
    check_quorum_in_range("r", info.r, 1, n)?;
    check_quorum_in_range("w", info.w, 1, n)?;
    check_quorum_in_range("pr", info.pr, 0, n)?;
    check_quorum_in_range("pw", info.pw, 0, n)?;
    if info.value_bytes_max == 0 || info.value_bytes_max > VALUE_BYTES_MAX {
        return Err(invalid_argument_error(format!(
            "value_bytes_max must be 1 to {VALUE_BYTES_MAX}, not {}",
            info.value_bytes_max
        )));
    }
    if info.siblings_max == 0 || info.siblings_max > SIBLINGS_MAX {
        return Err(invalid_argument_error(format!(
            "siblings_max must be 1 to {SIBLINGS_MAX}, not {}",
            info.siblings_max
        )));
    }
    Ok(())
}

/// Checks that a quorum is within its range.
///
/// # Errors
///
/// `invalid_argument`, with the valid range.
pub fn check_quorum_in_range(name: &str, value: u8, min: u8, n: u8) -> Result<(), ErrorBody> {
    if value < min || n < value {
        return Err(invalid_argument_error(format!(
            "{name} must be {min} to {n} for this bucket, not {value}"
        )));
    }
    Ok(())
}
