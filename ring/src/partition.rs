//! Partitions: the token space divided into Q equal ranges, where Q is a power of two.

use std::ops::RangeInclusive;

use crate::token::Token;

/// The minimum number of partitions in a ring.
pub const PARTITIONS_MIN: u32 = 8;
/// The maximum number of partitions in a ring.
pub const PARTITIONS_MAX: u32 = 65_536;

/// One range of the token space. Partitions are numbered from zero, in order of token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Partition(pub u32);

/// The number of partitions of a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionCount {
    bits: u32,
}

impl PartitionCount {
    /// Returns `count` as a number of partitions; `None` unless it is a power of two from 8 to 65,536.
    #[must_use]
    pub const fn new(count: u32) -> Option<Self> {
        if count.is_power_of_two() && count >= PARTITIONS_MIN && count <= PARTITIONS_MAX {
            Some(Self { bits: count.trailing_zeros() })
        } else {
            None
        }
    }

    /// Returns the number of partitions.
    #[must_use]
    pub const fn count(self) -> u32 {
        1 << self.bits
    }

    /// The partition that contains a token.
    #[must_use]
    pub const fn partition_of_token(self, token: Token) -> Partition {
        #[expect(clippy::cast_possible_truncation, reason = "at most 16 bits are left")]
        Partition((token.get() >> (64 - self.bits)) as u32)
    }

    /// The tokens of a partition.
    ///
    /// # Panics
    ///
    /// If the partition does not exist.
    #[must_use]
    pub fn token_range(self, partition: Partition) -> RangeInclusive<u64> {
        assert!(partition.0 < self.count(), "no such partition");
        let width = 64 - self.bits;
        let first = u64::from(partition.0) << width;
        first..=first + ((1 << width) - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_cover_token_space_without_gaps_or_overlaps() {
        for count in [8, 256, 65_536] {
            let partitions = PartitionCount::new(count).unwrap();
            let mut next = Some(0);
            for partition in (0..count).map(Partition) {
                let tokens = partitions.token_range(partition);
                assert_eq!(next, Some(*tokens.start()));
                assert_eq!(partitions.partition_of_token(Token::new(*tokens.start())), partition);
                assert_eq!(partitions.partition_of_token(Token::new(*tokens.end())), partition);
                next = tokens.end().checked_add(1);
            }
            assert_eq!(next, None);
        }
    }

    #[test]
    fn invalid_partition_counts_are_rejected() {
        for count in [0, 1, 4, 9, 100, 131_072] {
            assert_eq!(PartitionCount::new(count), None);
        }
    }
}
