//! Set operations on ranges of tokens and buckets.

use std::collections::BTreeSet;

use quorate_model::storage::{
    BucketId,
    lost_range::{LostTokenRange, is_in_lost_range},
};
use quorate_ring::{PartitionCount, Token};

/// The buckets and partitions that exist. All operations return ranges in canonical form: sorted, as wide as
/// possible, and each with one existing bucket.
#[derive(Debug)]
pub struct RangeSets {
    /// The ids of all buckets.
    pub buckets: Vec<BucketId>,
    /// The ids of the strong buckets.
    pub strong_buckets: BTreeSet<BucketId>,
    /// The partitions of each ring.
    pub partitions: Vec<PartitionCount>,
}

impl RangeSets {
    /// Returns the parts of `ranges` whose tokens satisfy `keeps`, which may change only at the ends of
    /// partitions and of `boundaries`.
    pub fn filter(
        &self,
        ranges: &[LostTokenRange],
        boundaries: &[LostTokenRange],
        keeps: impl Fn(BucketId, u64) -> bool,
    ) -> Vec<LostTokenRange> {
        let mut ranges = ranges.to_vec();
        ranges.sort_unstable();
        let mut parts: Vec<LostTokenRange> = Vec::new();
        for &bucket in &self.buckets {
            let boundaries = boundaries.iter().filter(|edge| edge.affects_bucket(bucket));
            let ends: BTreeSet<u64> =
                boundaries.flat_map(|edge| [edge.first.wrapping_sub(1), edge.last]).collect();
            let mut next = Some(0);
            for range in ranges.iter().filter(|range| range.affects_bucket(bucket)) {
                while let Some(first) = next.map(|next| range.first.max(next))
                    && first <= range.last
                {
                    let last = (self.partitions.iter())
                        .map(|all| {
                            *all.token_range(all.partition_of_token(Token::new(first))).end()
                        })
                        .chain(ends.range(first..).next().copied())
                        .fold(range.last, u64::min);
                    next = last.checked_add(1);
                    if !keeps(bucket, first) {
                        continue;
                    }
                    let bucket = Some(bucket);
                    match parts.last_mut() {
                        Some(part) if part.bucket == bucket && part.last + 1 == first => {
                            part.last = last;
                        }
                        Some(_) | None => parts.push(LostTokenRange { first, last, bucket }),
                    }
                }
            }
        }
        parts.sort_unstable();
        parts
    }

    /// Returns what is in `a` or in `b`.
    pub fn union(&self, a: &[LostTokenRange], b: &[LostTokenRange]) -> Vec<LostTokenRange> {
        self.filter(&[a, b].concat(), &[], |_, _| true)
    }

    /// Returns what is in both `a` and `b`.
    pub fn intersection(&self, a: &[LostTokenRange], b: &[LostTokenRange]) -> Vec<LostTokenRange> {
        self.filter(a, b, |bucket, token| is_in_lost_range(b, bucket, token))
    }

    /// Returns what is in `a`, but not in `b`.
    pub fn difference(&self, a: &[LostTokenRange], b: &[LostTokenRange]) -> Vec<LostTokenRange> {
        self.filter(a, b, |bucket, token| !is_in_lost_range(b, bucket, token))
    }

    /// Returns the parts of `ranges` that are not in strong buckets.
    pub fn without_strong_buckets(&self, ranges: &[LostTokenRange]) -> Vec<LostTokenRange> {
        self.filter(ranges, &[], |bucket, _| !self.strong_buckets.contains(&bucket))
    }
}
