//! The names, number and defaults of buckets, which nodes enforce and tools check in advance.

use quorate_wire::{ErrorBody, ErrorCode};

/// Maximum length of a bucket name in bytes.
pub const BUCKET_NAME_BYTES_MAX: usize = 64;
/// Maximum number of buckets in a cluster.
pub const BUCKETS_MAX: usize = 1_024;
/// Name of the bucket that always exists.
pub const DEFAULT_BUCKET: &str = "default";

/// The default replication factor (N) of a bucket.
pub const DEFAULT_REPLICAS: u8 = 3;

/// Checks the name of a bucket. The error says which names are valid.
pub fn check_bucket_name(name: &str) -> Result<(), ErrorBody> {
    check_name_syntax("a bucket", name)
}

/// Checks the name of `kind`, such as "an index".
pub fn check_name_syntax(kind: &str, name: &str) -> Result<(), ErrorBody> {
    let good = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    if name.is_empty() || name.len() > BUCKET_NAME_BYTES_MAX || !name.bytes().all(good) {
        return Err(ErrorBody::new(
            ErrorCode::InvalidArgument,
            format!(
                "{kind}'s name must be 1 to {BUCKET_NAME_BYTES_MAX} letters, digits, '.', '_' or '-'"
            ),
        ));
    }
    if matches!(name, "." | ".." | "_batch") {
        return Err(ErrorBody::new(
            ErrorCode::InvalidArgument,
            format!("{kind} cannot have the name {name:?}, which has a special meaning in a URL"),
        ));
    }
    Ok(())
}
