//! Describes the records that a store has lost in a corrupt block.
//!
//! The keys of a corrupt block are unknown; only the keys before and after it are known. The store
//! drops the block, and records that range of tokens as a *gap* in the `Meta` table. While a gap exists,
//! every store reports an absent key in it as unreadable. Records that are present are read as usual,
//! and scans return them.
//!
//! A loss of derived rows is recorded as a gap in a bucket that cannot exist, so that it affects no record.
//!
//! The node tells losses apart by their gaps, so a store never opens the same gap twice in one process.
//!
//! `lost_range_refill` decides when the node deletes a gap's marker.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    BucketId, RecordKey, Table, UnreadableError, Write,
    scan::{bucket_of_store_key, token_of_store_key},
};

/// Key prefix in [`Table::Meta`] of the entries that record gaps: token ranges with lost records.
pub const MARKER_KEY_PREFIX: &[u8] = b"gap/";

/// The advice for a request that has failed because replicas have gaps or corrupt records.
pub const CORRUPTION_ADVICE: &str = "A replica has corrupt data. Try again after the automatic \
    repair. If no replica can restore the data, `quorate cluster status` says so, and the error lasts \
    until you run `quorate accept-loss`";

/// The bucket of a gap that stands for any rows of all derived tables. Release 0.5.0 records no other kind.
const ALL_DERIVED_ROWS: BucketId = BucketId(u64::MAX);

/// A range of tokens in which the store may have lost records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LostTokenRange {
    /// The first token.
    pub first: u64,
    /// The last token, included.
    pub last: u64,
    /// The only bucket that has lost records, if known. One block of a small bucket spans many tokens.
    pub bucket: Option<BucketId>,
}

/// An event that removes records from the store, bypassing the replica's write path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordLossEvent {
    /// The store has dropped a corrupt block, which may have held records of this range and any derived rows.
    Gap(LostTokenRange),
    /// A quarantine has set aside all records that have another owner.
    Quarantine,
}

/// The lost token ranges (gaps) whose markers one write batch adds and removes.
#[derive(Clone, Debug, Default)]
pub struct LostRangeChanges {
    /// The gaps whose markers the batch writes.
    pub opened: Vec<LostTokenRange>,
    /// The gaps whose markers the batch deletes.
    pub closed: Vec<LostTokenRange>,
}

impl LostRangeChanges {
    /// Collects the gap markers that a batch writes or deletes, and ignores its other writes.
    pub fn from_write_batch(batch: &[Write]) -> Self {
        let mut change = Self::default();
        for write in batch.iter().filter(|write| write.table() == Table::Meta) {
            match write {
                Write::Put { key, .. } => {
                    change.opened.extend(LostTokenRange::parse_marker_key(key));
                }
                Write::Delete { key, .. } => {
                    change.closed.extend(LostTokenRange::parse_marker_key(key));
                }
            }
        }
        change
    }
}

/// True if one of the gaps contains this token of this bucket.
pub fn is_in_lost_range(gaps: &[LostTokenRange], bucket: BucketId, token: u64) -> bool {
    gaps.iter().any(|gap| gap.overlaps(token, token) && gap.affects_bucket(bucket))
}

impl LostTokenRange {
    /// The gap of a store that has [lost its last commits](super::lost_log_tail). Unlike in other gaps, the
    /// records that are present may be outdated.
    pub const WHOLE_STORE: Self = Self::new(0, u64::MAX);

    /// Returns the gap of all buckets in the token range `first..=last`.
    #[must_use]
    pub const fn new(first: u64, last: u64) -> Self {
        Self { first, last, bucket: None }
    }

    /// Returns the smallest gap that contains a key.
    #[must_use]
    pub const fn of_key(key: &RecordKey) -> Self {
        Self { first: key.token, last: key.token, bucket: Some(key.bucket) }
    }

    /// Returns the gap that records the loss of the rows of a derived table whose keys begin with a 64-bit
    /// number in `first..=last`, such as the id of an index.
    #[must_use]
    pub const fn of_derived_rows(table: Table, first: u64, last: u64) -> Self {
        Self { first, last, bucket: Some(BucketId(ALL_DERIVED_ROWS.0 - table as u64)) }
    }

    /// True if a derived table may have lost rows whose keys begin with the number `id`.
    #[must_use]
    pub fn affects_derived_rows(self, table: Table, id: u64) -> bool {
        self.bucket == Some(ALL_DERIVED_ROWS)
            || self.bucket == Self::of_derived_rows(table, id, id).bucket && self.overlaps(id, id)
    }

    /// True if this bucket may have lost records.
    #[must_use]
    pub fn affects_bucket(self, bucket: BucketId) -> bool {
        self.bucket.is_none_or(|only| only == bucket)
    }

    /// Parses a key of the `Meta` table. Returns `None` if the key does not describe a gap.
    #[must_use]
    pub fn parse_marker_key(key: &[u8]) -> Option<Self> {
        let (first, rest) = key.strip_prefix(MARKER_KEY_PREFIX)?.split_first_chunk()?;
        let (last, rest) = rest.split_first_chunk()?;
        let bucket = match rest {
            [] => None,
            id => Some(BucketId(u64::from_be_bytes(id.try_into().ok()?))),
        };
        Some(Self { first: u64::from_be_bytes(*first), last: u64::from_be_bytes(*last), bucket })
    }

    /// Returns the write that records this range of lost records in the `Meta` table.
    #[must_use]
    pub fn put_marker(self) -> Write {
        Write::Put { table: Table::Meta, key: self.marker_key(), value: Bytes::new() }
    }

    /// Returns gaps that together cover this one, and of which none is in `earlier`.
    ///
    /// A gap that equals an earlier one would be closed by the refill of the earlier loss, which may already
    /// have passed the newly lost records. So the gap is widened, or split if it has all tokens.
    #[must_use]
    pub fn cover_with_unrecorded_ranges(mut self, earlier: &BTreeSet<Self>) -> Vec<Self> {
        while earlier.contains(&self) {
            if self.last < u64::MAX {
                self.last += 1;
            } else if self.first > 0 {
                self.first -= 1;
            } else {
                let (mut lower, mut upper) = (self, self);
                lower.last = u64::MAX / 2;
                upper.first = lower.last + 1;
                return [
                    lower.cover_with_unrecorded_ranges(earlier),
                    upper.cover_with_unrecorded_ranges(earlier),
                ]
                .concat();
            }
        }
        vec![self]
    }

    /// Returns the write that closes this gap. Missing keys in its token range then count as absent again,
    /// not as unreadable.
    #[must_use]
    pub fn delete_marker(self) -> Write {
        Write::Delete { table: Table::Meta, key: self.marker_key() }
    }

    /// Checks that a key which the `Objects` table lacks is really absent, and not possibly lost.
    ///
    /// # Errors
    ///
    /// If the key's token lies in this range of lost records.
    pub fn check_key_not_lost(self, object_key: &[u8]) -> Result<(), UnreadableError> {
        let token = token_of_store_key(object_key);
        if self.overlaps(token, token) && self.affects_bucket(bucket_of_store_key(object_key)) {
            let reason = "the record may have been in a corrupt block".to_owned();
            return Err(UnreadableError { reason });
        }
        Ok(())
    }

    /// True if this gap overlaps the token range `first..=last`.
    #[must_use]
    pub const fn overlaps(self, first: u64, last: u64) -> bool {
        first <= self.last && self.first <= last
    }

    fn marker_key(self) -> Bytes {
        let first = self.first.to_be_bytes();
        let last = self.last.to_be_bytes();
        let mut key = [MARKER_KEY_PREFIX, &first, &last].concat();
        key.extend(self.bucket.iter().flat_map(|bucket| bucket.0.to_be_bytes()));
        key.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GAP: LostTokenRange = LostTokenRange::new(2, 4);

    #[test]
    fn lost_range_marker_matches_golden_bytes() {
        let golden = b"gap/\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x04";
        assert_eq!(&GAP.put_marker().key()[..], golden);
        assert_eq!(LostTokenRange::parse_marker_key(golden), Some(GAP));
        assert_eq!(LostTokenRange::parse_marker_key(&golden[..19]), None);
    }

    #[test]
    fn lost_range_in_one_bucket_does_not_affect_others() {
        let gap = LostTokenRange { bucket: Some(BucketId(7)), ..GAP };
        assert_eq!(gap.marker_key()[20..], [0, 0, 0, 0, 0, 0, 0, 7]);
        assert_eq!(LostTokenRange::parse_marker_key(&gap.marker_key()), Some(gap));
        let key = |id| RecordKey::new(3, BucketId(id), "k".into()).store_key();
        assert_eq!([7, 8].map(|id| gap.check_key_not_lost(&key(id)).is_ok()), [false, true]);
    }

    #[test]
    fn each_repeated_loss_of_range_gets_distinct_markers_that_cover_it() {
        for lost in [GAP, LostTokenRange::new(1, u64::MAX), LostTokenRange::new(0, u64::MAX)] {
            let mut earlier = BTreeSet::new();
            for _ in 0..5 {
                let gaps = lost.cover_with_unrecorded_ranges(&earlier);
                assert!(gaps[0].first <= lost.first && lost.last <= gaps[gaps.len() - 1].last);
                assert!(gaps.windows(2).all(|two| two[1].first - 1 <= two[0].last));
                assert!(gaps.into_iter().all(|gap| earlier.insert(gap)));
            }
        }
    }

    #[test]
    fn loss_of_derived_rows_affects_only_its_table_and_ids() {
        let affected = |gap: LostTokenRange| {
            [(Table::Index, 2), (Table::Index, 5), (Table::Feed, 2)]
                .map(|(table, id)| gap.affects_derived_rows(table, id))
        };
        let gap = LostTokenRange::of_derived_rows(Table::Index, 2, 4);
        assert_eq!(affected(gap), [true, false, false]);
        assert_eq!(affected(GAP), [false; 3]);
        let of_old_release = LostTokenRange { first: 0, last: 0, bucket: Some(BucketId(u64::MAX)) };
        assert_eq!(affected(of_old_release), [true; 3]);
    }

    #[test]
    fn lost_range_includes_both_bounds() {
        let is_absent = |token| {
            GAP.check_key_not_lost(&RecordKey::token_lower_bound(token).store_key()).is_ok()
        };
        assert_eq!([1, 2, 4, 5].map(is_absent), [true, false, false, true]);
    }
}
