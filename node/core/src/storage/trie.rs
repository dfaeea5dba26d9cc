//! A hash trie over the token space: the sum of record hashes for each token prefix.
//!
//! A leaf covers all tokens that share the first [`LEAF_BITS`] bits. It holds the wrapping sum of
//! the hashes of its records, and each prefix has the sum of its leaves. Equal sums mean equal
//! *sets* of records, in whatever order they were written, and a partition has the same sum for
//! every number of partitions. The hashes are keyed, so that nobody can construct two sets with the
//! same sum, as would be easy with a plain xor.
//!
//! The trie is sparse: a block of 256 leaves exists only if it has records. Not decided here: what
//! is hashed, and how the trie is kept in step with the store (`sync::merkle`).

use serde::{Deserialize, Serialize};

/// How many leading bits of a token select its Merkle leaf. With a million keys, a leaf has about one
/// key. With a hundred million, it has about a hundred, whose clocks still fit into one message.
pub const LEAF_BITS: u32 = 20;
/// Number of leaves in a Merkle tree.
pub const LEAVES: u32 = 1 << LEAF_BITS;

const BLOCK_BITS: u32 = 8;
const BLOCK_LEAVES: u32 = 1 << BLOCK_BITS;
const BLOCKS: usize = 1 << (LEAF_BITS - BLOCK_BITS);

/// Returns the number of the Merkle leaf that covers a token.
#[must_use]
pub const fn leaf_of(token: u64) -> u32 {
    (token >> (64 - LEAF_BITS)) as u32
}

/// The first token of a leaf. None if `leaf` is `LEAVES` or more.
#[must_use]
pub fn first_token(leaf: u32) -> Option<u64> {
    (leaf < LEAVES).then(|| u64::from(leaf) << (64 - LEAF_BITS))
}

/// The leaves from `first` up to, but not including, `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first leaf.
    pub first: u32,
    /// The leaf after the last.
    pub end: u32,
}

/// A prefix of the token space: the leaves whose numbers begin with `bits`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "(u8, u32)", try_from = "(u8, u32)")]
pub struct Prefix {
    /// Number of fixed bits, at most [`LEAF_BITS`].
    pub depth: u8,
    /// Value of the fixed bits.
    pub bits: u32,
}

impl From<Prefix> for (u8, u32) {
    fn from(prefix: Prefix) -> Self {
        (prefix.depth, prefix.bits)
    }
}

impl TryFrom<(u8, u32)> for Prefix {
    type Error = &'static str;

    fn try_from((depth, bits): (u8, u32)) -> Result<Self, Self::Error> {
        Self::new(depth, bits).ok_or("there is no such prefix")
    }
}

impl Prefix {
    /// The whole token space.
    pub const ROOT: Self = Self { depth: 0, bits: 0 };

    /// A prefix of `depth` bits. None if `depth` is above `LEAF_BITS` or `bits` does not fit.
    #[must_use]
    pub const fn new(depth: u8, bits: u32) -> Option<Self> {
        if depth as u32 <= LEAF_BITS && (bits as u64) < 1 << depth {
            Some(Self { depth, bits })
        } else {
            None
        }
    }

    /// Returns the range of Merkle leaves below this prefix.
    #[must_use]
    pub fn span(self) -> Span {
        let width = LEAF_BITS - u32::from(self.depth);
        Span {
            first: self.bits << width,
            end: (self.bits + 1) << width,
        }
    }

    /// True if this prefix is a single leaf.
    #[must_use]
    pub const fn is_leaf(self) -> bool {
        self.depth as u32 == LEAF_BITS
    }

    /// Returns the child prefixes in the Merkle tree: 256 for the root, none for a leaf, and 16 otherwise.
    pub fn children(self) -> impl ExactSizeIterator<Item = Self> + Clone {
        let step: u8 = match self.depth {
            0 => 8,
            _ if self.is_leaf() => 0,
            _ => 4,
        };
        let count = if self.is_leaf() { 0 } else { 1_u32 << step };
        (0..count).map(move |child| Self {
            depth: self.depth + step,
            bits: self.bits << step | child,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Block {
    sum: u64,
    /// One bit for each leaf in this block: set if the leaf's sum of record hashes is not zero.
    used: [u64; BLOCK_LEAVES as usize / 64],
    leaves: [u64; BLOCK_LEAVES as usize],
}

impl Block {
    const EMPTY: Self = Self {
        sum: 0,
        used: [0; BLOCK_LEAVES as usize / 64],
        leaves: [0; BLOCK_LEAVES as usize],
    };

    fn set(&mut self, within: usize, sum: u64) {
        let old = std::mem::replace(&mut self.leaves[within], sum);
        self.sum = self.sum.wrapping_sub(old).wrapping_add(sum);
        let bit = 1 << (within % 64);
        if sum == 0 {
            self.used[within / 64] &= !bit;
        } else {
            self.used[within / 64] |= bit;
        }
    }

    fn is_empty(&self) -> bool {
        self.used.iter().all(|bits| *bits == 0)
    }

    /// Returns this block's leaves whose sum of record hashes is not zero, in ascending order.
    fn nonzero_leaves(&self) -> impl Iterator<Item = (u32, u64)> + '_ {
        let words = (0_u32..).step_by(64).zip(self.used);
        let used = words.flat_map(|(first, mut bits)| {
            std::iter::from_fn(move || {
                let next = bits.trailing_zeros();
                bits &= bits.wrapping_sub(1);
                (next < 64).then_some(first + next)
            })
        });
        used.map(|within| (within, self.leaves[within as usize]))
    }
}

/// A sparse Merkle tree that holds the sum of record hashes for every token prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trie {
    blocks: Vec<Option<Box<Block>>>,
}

impl Default for Trie {
    fn default() -> Self {
        Self {
            blocks: vec![None; BLOCKS],
        }
    }
}

fn position(leaf: u32) -> (usize, usize) {
    let block = leaf >> BLOCK_BITS;
    let within = leaf & (BLOCK_LEAVES - 1);
    (block as usize, within as usize)
}

impl Trie {
    /// Adds `delta` to the sum of a leaf: the new hash of a record minus its old one.
    pub fn add(&mut self, leaf: u32, delta: u64) {
        self.set(leaf, self.leaf(leaf).wrapping_add(delta));
    }

    /// Sets one leaf's sum of record hashes.
    pub fn set(&mut self, leaf: u32, sum: u64) {
        let (at, within) = position(leaf);
        let slot = &mut self.blocks[at];
        if slot.is_none() && sum == 0 {
            return;
        }
        let block = slot.get_or_insert_with(|| Box::new(Block::EMPTY));
        block.set(within, sum);
        if block.is_empty() {
            *slot = None;
        }
    }

    /// Returns the sum of the record hashes in one leaf.
    #[must_use]
    pub fn leaf(&self, leaf: u32) -> u64 {
        let (at, within) = position(leaf);
        self.blocks[at]
            .as_ref()
            .map_or(0, |block| block.leaves[within])
    }

    /// Returns the sum of the record hashes in a range of leaves.
    #[must_use]
    pub fn sum(&self, span: Span) -> u64 {
        let mut sum = 0_u64;
        let mut leaf = span.first;
        while leaf < span.end {
            let (at, within) = position(leaf);
            let end = span.end.min((leaf | (BLOCK_LEAVES - 1)) + 1);
            let count = (end - leaf) as usize;
            if let Some(block) = &self.blocks[at] {
                let part = if count == BLOCK_LEAVES as usize {
                    block.sum
                } else {
                    let leaves = block.leaves[within..within + count].iter();
                    leaves.fold(0_u64, |sum, leaf| sum.wrapping_add(*leaf))
                };
                sum = sum.wrapping_add(part);
            }
            leaf = end;
        }
        sum
    }

    /// Returns the sum of the record hashes in the leaves that lie both below `prefix` and in one of
    /// `spans`. The spans must be in ascending order.
    #[must_use]
    pub fn sum_within(&self, prefix: Prefix, spans: &[Span]) -> u64 {
        let all = prefix.span();
        let from = spans.partition_point(|span| span.end <= all.first);
        let below = spans[from..].iter().take_while(|span| span.first < all.end);
        below.fold(0_u64, |sum, span| {
            let part = Span {
                first: span.first.max(all.first),
                end: span.end.min(all.end),
            };
            sum.wrapping_add(self.sum(part))
        })
    }

    /// Returns the leaves in `span` whose sum of record hashes is not zero, in ascending order.
    pub fn used(&self, span: Span) -> impl Iterator<Item = (u32, u64)> + '_ {
        let end = span.end.saturating_sub(1) >> BLOCK_BITS;
        let blocks = (span.first >> BLOCK_BITS)..=end;
        let blocks = blocks.filter_map(|at| Some((at, self.blocks[at as usize].as_ref()?)));
        let leaves = blocks.flat_map(|(at, block)| {
            let used = block.nonzero_leaves();
            used.map(move |(within, sum)| (at << BLOCK_BITS | within, sum))
        });
        leaves.filter(move |(leaf, _)| span.first <= *leaf && *leaf < span.end)
    }

    /// Memory used, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let blocks = self.blocks.iter().flatten().count();
        size_of::<Self>()
            + self.blocks.len() * size_of::<Option<Box<Block>>>()
            + blocks * size_of::<Block>()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const ALL: Span = Span {
        first: 0,
        end: LEAVES,
    };

    /// Generates a (token, record hash) pair. Tokens often fall into the same leaf or block of leaves.
    fn record() -> impl Strategy<Value = (u64, u64)> {
        let token = (0_u64..64, 0_u64..8).prop_map(|(high, low)| high << 58 | low << 44 | low);
        (token, 1..u64::MAX)
    }

    fn naive(records: &BTreeMap<u64, u64>, span: Span) -> u64 {
        let inside = records
            .iter()
            .filter(|(token, _)| (span.first..span.end).contains(&leaf_of(**token)));
        inside.fold(0, |sum: u64, (_, hash)| sum.wrapping_add(*hash))
    }

    fn built(records: &BTreeMap<u64, u64>) -> Trie {
        let mut trie = Trie::default();
        for (token, hash) in records {
            trie.add(leaf_of(*token), *hash);
        }
        trie
    }

    proptest! {
        #[test]
        fn kept_in_step_is_as_built_anew(
            writes in prop::collection::vec((record(), any::<bool>()), 0..60),
            depth in 0_u8..=20,
        ) {
            let mut records = BTreeMap::new();
            let mut trie = Trie::default();
            for ((token, hash), removes) in writes {
                let new = if removes { 0 } else { hash };
                let old = if removes { records.remove(&token) } else { records.insert(token, new) };
                trie.add(leaf_of(token), new.wrapping_sub(old.unwrap_or(0)));
            }
            prop_assert_eq!(&trie, &built(&records));
            let last = (1_u32 << depth) - 1;
            for bits in [0, last / 2, last] {
                let prefix = Prefix::new(depth, bits).unwrap();
                prop_assert_eq!(trie.sum(prefix.span()), naive(&records, prefix.span()));
                let children = prefix.children().map(|child| trie.sum(child.span()));
                if !prefix.is_leaf() && depth % 4 == 0 {
                    let sum = children.fold(0, u64::wrapping_add);
                    prop_assert_eq!(sum, trie.sum(prefix.span()));
                }
            }
        }

        #[test]
        fn the_order_of_updates_changes_nothing_and_other_sets_have_other_roots(
            first in prop::collection::btree_map(record().prop_map(|r| r.0), 1..u64::MAX, 0..20),
            second in prop::collection::btree_map(record().prop_map(|r| r.0), 1..u64::MAX, 0..20),
        ) {
            let backwards = first.iter().rev().fold(Trie::default(), |mut trie, (token, hash)| {
                trie.add(leaf_of(*token), *hash);
                trie
            });
            prop_assert_eq!(&backwards, &built(&first));
            let same = built(&first).sum(ALL) == built(&second).sum(ALL);
            prop_assert_eq!(same, first == second);
        }

        #[test]
        fn partitions_of_any_number_add_up_to_the_same(
            records in prop::collection::btree_map(record().prop_map(|r| r.0), 1..u64::MAX, 0..40),
            bits in 3_u32..=16,
        ) {
            let trie = built(&records);
            let width = LEAF_BITS - bits;
            let spans: Vec<Span> = (0..1_u32 << bits)
                .map(|p| Span { first: p << width, end: (p + 1) << width })
                .collect();
            prop_assert_eq!(trie.sum_within(Prefix::ROOT, &spans), trie.sum(ALL));
            let half: Vec<Span> = spans.iter().step_by(2).copied().collect();
            let expected = half.iter().fold(0, |sum: u64, span| {
                sum.wrapping_add(naive(&records, *span))
            });
            prop_assert_eq!(trie.sum_within(Prefix::ROOT, &half), expected);
            let parts = Prefix::ROOT.children().map(|child| trie.sum_within(child, &half));
            prop_assert_eq!(parts.fold(0, u64::wrapping_add), expected);
        }
    }

    #[test]
    fn a_million_keys_take_less_than_nine_bytes_each() {
        let mut trie = Trie::default();
        for (thousand, tokens) in [(1, 0..1_000), (1_000, 1_000..1_000_000_u64)] {
            for n in tokens {
                let token = n.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                trie.add(leaf_of(token ^ (token >> 29)), n + 1);
            }
            eprintln!("{thousand} thousand keys: {} KiB", trie.bytes() >> 10);
        }
        assert!(trie.bytes() < 9_000_000);
    }

    #[test]
    fn an_empty_trie_takes_no_blocks_and_an_emptied_one_gives_them_back() {
        let mut trie = Trie::default();
        let empty = trie.bytes();
        trie.add(7, 5);
        assert!(empty < trie.bytes());
        trie.add(7, 0_u64.wrapping_sub(5));
        assert_eq!(trie.bytes(), empty);
        assert_eq!(trie, Trie::default());
    }
}
