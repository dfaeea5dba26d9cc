//! Decides under which key an engine stores an entry.
//!
//! ```text
//! records        table u8 | bucket u64 | store key
//! other tables   table u8 | store key
//! ```
//!
//! Each bucket is thus one range, with its records in token order. Chunks are never scanned, so they stay in
//! token order across buckets, which minimises the token range lost with a corrupt block.

use std::ops::Range;

use quorate_model::{
    key::prefix_upper_bound,
    storage::{
        BucketId, KEY_BYTES_MAX, ScanBounds, Table,
        lost_range::LostTokenRange,
        scan::{bucket_of_store_key, token_of_store_key},
    },
};

/// The key that stores the number of the last commit. No table has this prefix.
pub(crate) const LAST_COMMIT_NUMBER_KEY: [u8; 1] = [0];

/// A range of the engine's keys.
pub(crate) type KeyRange = Range<Vec<u8>>;

/// Returns the table of an engine's key, or `None` for the keys that count commits.
pub(crate) fn table_of_engine_key(engine_key: &[u8]) -> Option<Table> {
    Table::ALL.into_iter().find(|table| engine_key.starts_with(&[*table as u8]))
}

/// Returns the engine's key for a store key.
pub(crate) fn engine_key(table: Table, key: &[u8]) -> Vec<u8> {
    engine_key_in_bucket(table, bucket_of_store_key(key), key)
}

/// Reverses [`engine_key`].
pub(crate) fn engine_key_to_store_key(engine_key: &[u8]) -> &[u8] {
    let is_record = engine_key.first() == Some(&(Table::Objects as u8));
    let prefix_bytes = if is_record { 9 } else { 1 };
    engine_key.get(prefix_bytes..).unwrap_or_default()
}

/// Returns the engine's key for a key or a bound. Only the table of records has buckets.
pub(crate) fn engine_key_in_bucket(table: Table, bucket: BucketId, key: &[u8]) -> Vec<u8> {
    // Truncate long bounds, which may come from a client's cursor and make fjall panic. The result is the
    // same, because the truncated bound is still longer than any stored key.
    let key = &key[..key.len().min(KEY_BYTES_MAX + 1)];
    let mut full = Vec::with_capacity(9 + key.len());
    full.push(table as u8);
    if table == Table::Objects {
        full.extend_from_slice(&bucket.0.to_be_bytes());
    }
    full.extend_from_slice(key);
    full
}

/// Returns the engine's keys for a scan. A scan of records must name its bucket.
pub(crate) fn engine_range_for_scan(table: Table, bounds: &ScanBounds) -> KeyRange {
    let key = |bound: &[u8]| {
        engine_key_in_bucket(table, bounds.only_bucket.unwrap_or(BucketId(0)), bound)
    };
    let end = match &bounds.end[..] {
        [] => prefix_upper_bound(&key(&[])).to_vec(),
        end => key(end),
    };
    key(&bounds.start)..end
}

/// Returns the engine's keys for the records of a bucket that have the tokens of `gap`.
pub(crate) fn engine_range_for_tokens(bucket: BucketId, gap: LostTokenRange) -> KeyRange {
    let key = |token: u64| engine_key_in_bucket(Table::Objects, bucket, &token.to_be_bytes());
    key(gap.first)..prefix_upper_bound(&key(gap.last)).into()
}

/// Returns the part of `range` whose keys begin with `prefix`, unless it is empty.
pub(crate) fn clamp_range_to_prefix(range: &KeyRange, prefix: &[u8]) -> Option<KeyRange> {
    let part = range.start.clone().max(prefix.into())
        ..range.end.clone().min(prefix_upper_bound(prefix).into());
    (!part.is_empty()).then_some(part)
}

/// Returns the range of the 64-bit numbers that follow `prefix` in `range`. Its bounds may be partial keys.
pub(crate) fn u64_range_after_prefix(range: &KeyRange, prefix: &[u8]) -> LostTokenRange {
    let token = |key: &[u8]| key.strip_prefix(prefix).map(token_of_store_key);
    LostTokenRange::new(token(&range.start).unwrap_or(0), token(&range.end).unwrap_or(u64::MAX))
}

/// Returns the token ranges of the records in `lost`. `buckets` lists all non-empty buckets, if known.
pub(crate) fn lost_record_token_ranges(
    lost: &KeyRange,
    buckets: Option<&[BucketId]>,
) -> Vec<LostTokenRange> {
    let gap_in = |bucket: BucketId| {
        let prefix = engine_key_in_bucket(Table::Objects, bucket, &[]);
        let tokens = u64_range_after_prefix(&clamp_range_to_prefix(lost, &prefix)?, &prefix);
        Some(LostTokenRange { bucket: Some(bucket), ..tokens })
    };
    let ids = u64_range_after_prefix(lost, &[Table::Objects as u8]);
    match buckets {
        _ if ids.first == ids.last => Vec::from_iter(gap_in(BucketId(ids.first))),
        Some(buckets) => buckets.iter().copied().filter_map(gap_in).collect(),
        // A whole bucket may have been in the range.
        None => vec![LostTokenRange::new(0, u64::MAX)],
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::storage::RecordKey;

    use super::*;

    fn key(bucket: u64, token: u64) -> Vec<u8> {
        let key = RecordKey::new(token, BucketId(bucket), "k".into());
        engine_key(Table::Objects, &key.store_key())
    }

    #[test]
    fn record_engine_key_matches_golden_bytes() {
        let golden = b"\x01\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03k";
        assert_eq!(key(3, 2), golden);
        assert_eq!(engine_key_to_store_key(golden), &golden[9..]);
    }

    #[test]
    fn lost_range_across_buckets_is_split_per_bucket() {
        const END: u64 = u64::MAX;
        let buckets = [1, 3, 5].map(BucketId);
        let known = Some(&buckets[..]);
        for (low, high, buckets, expected) in [
            (key(1, 4), key(1, 7), None, vec![(4, 7)]),
            (key(1, 9), key(3, 2), None, vec![(0, END)]),
            (key(1, 9), key(3, 2), known, vec![(9, END), (0, 2)]),
            (key(1, 9), key(5, 2), known, vec![(9, END), (0, END), (0, 2)]),
            (vec![0], key(1, 2), known, vec![(0, 2)]),
            (key(5, 9), engine_key(Table::Meta, b"a"), known, vec![(9, END)]),
        ] {
            let found = lost_record_token_ranges(&(low..high), buckets);
            let found: Vec<_> = found.iter().map(|gap| (gap.first, gap.last)).collect();
            assert_eq!(found, expected);
        }
    }
}
