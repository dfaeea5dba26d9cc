//! A Merkle tree over the token space, with one hash for each token prefix.
//!
//! A leaf covers all tokens that share the first [`MerkleDepth`] bits. Its hash is the wrapping sum of its
//! records' hashes, and a prefix's hash is the sum over its leaves. Equal hashes mean equal *sets* of
//! records, in whatever order they were written and however the ring is partitioned. Record hashes are keyed,
//! so that nobody can construct two sets with the same hash, as would be easy with a plain XOR.
//!
//! The trie is sparse: a block of 256 leaves exists only if it has records. `replica::merkle_hash` hashes
//! records, and `anti_entropy::merkle` keeps the trie consistent with the store.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_ring::Member;
use serde::{Deserialize, Serialize};

use crate::key::RecordKey;

const LEAVES_PER_BLOCK_LOG2: u32 = 8;
const LEAVES_PER_BLOCK: u32 = 1 << LEAVES_PER_BLOCK_LOG2;
/// The bits that one level of the tree adds to a prefix.
const PREFIX_BITS_PER_LEVEL: u8 = 4;

/// How many leading bits of a token select its Merkle leaf: 20, 24 or 28.
///
/// A repair reads whole leaves. The more nodes share the token space, the deeper the tree must be, so that
/// a leaf stays a small part of one node's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MerkleDepth(u8);

impl MerkleDepth {
    /// The depth in a small cluster.
    pub const MIN: Self = Self(20);
    /// The depth in the largest clusters.
    pub const MAX: Self = Self(28);

    /// Returns the tree depth for these members, adding one level for each node count in `deepens_at` that
    /// every site has reached. Nodes are weighted relative to the heaviest in their site, because the node
    /// with the largest share must still fit its leaves into memory.
    #[must_use]
    pub fn for_cluster_size(members: &[Member], deepens_at: [u32; 2]) -> Self {
        let mut sites: LiteMap<&str, (u32, u32)> = LiteMap::new();
        for member in members {
            let (total, heaviest) = sites.entry(&member.site).or_insert((0, 1));
            *total += member.weight;
            *heaviest = member.weight.max(*heaviest);
        }
        let nodes = sites.values().map(|(total, heaviest)| total / heaviest);
        let nodes = nodes.min().unwrap_or(0);
        let reached = deepens_at.into_iter().filter(|size| *size <= nodes);
        reached.fold(Self::MIN, |depth, _| Self(depth.0 + PREFIX_BITS_PER_LEVEL))
    }

    /// Returns the number of bits.
    #[must_use]
    pub const fn bits(self) -> u8 {
        self.0
    }

    /// Returns the number of leaves in the whole token space.
    #[must_use]
    pub const fn leaf_count(self) -> u32 {
        1 << self.0
    }

    /// Returns the span of all leaves.
    #[must_use]
    pub const fn all_leaves(self) -> LeafRange {
        self.leaves_under_prefix(TokenPrefix::ROOT)
    }

    /// Returns the number of the leaf that covers a token.
    #[must_use]
    pub const fn leaf_of_token(self, token: u64) -> u32 {
        (token >> 32) as u32 >> (32 - self.0)
    }

    /// Returns the first token of a leaf; `None` past the last leaf.
    #[must_use]
    pub fn first_token_of_leaf(self, leaf: u32) -> Option<u64> {
        (leaf < self.leaf_count()).then(|| u64::from(leaf) << (64 - self.0))
    }

    /// Returns the token range covered by `span`, which must not be empty.
    #[must_use]
    pub fn token_range_of_leaves(self, span: LeafRange) -> RangeInclusive<u64> {
        let last = self.first_token_of_leaf(span.end).map_or(u64::MAX, |end| end - 1);
        self.first_token_of_leaf(span.first).unwrap_or(u64::MAX)..=last
    }

    /// Returns the lowest store key in a leaf; an empty one past the last leaf.
    #[must_use]
    pub fn leaf_start_key(self, leaf: u32) -> Bytes {
        self.first_token_of_leaf(leaf)
            .map_or_else(Bytes::new, |token| RecordKey::token_lower_bound(token).store_key())
    }

    /// Returns the leaves below a prefix. There are none if the prefix is longer than a leaf's.
    #[must_use]
    pub const fn leaves_under_prefix(self, prefix: TokenPrefix) -> LeafRange {
        match self.0.checked_sub(prefix.depth) {
            Some(width) => {
                LeafRange { first: prefix.bits << width, end: (prefix.bits + 1) << width }
            }
            None => LeafRange { first: 0, end: 0 },
        }
    }

    /// True if the prefix is a single leaf.
    #[must_use]
    pub const fn is_leaf(self, prefix: TokenPrefix) -> bool {
        prefix.depth == self.0
    }

    /// Returns the children of a prefix: 256 for the root, none for a leaf, and 16 otherwise.
    pub fn child_prefixes(
        self,
        prefix: TokenPrefix,
    ) -> impl ExactSizeIterator<Item = TokenPrefix> + Clone {
        let step = if prefix == TokenPrefix::ROOT {
            2 * PREFIX_BITS_PER_LEVEL
        } else {
            PREFIX_BITS_PER_LEVEL
        };
        let depth = prefix.depth + step;
        let count = if depth <= self.0 { 1_u32 << step } else { 0 };
        (0..count).map(move |child| TokenPrefix { depth, bits: prefix.bits << step | child })
    }
}

/// The leaves from `first` up to, but not including, `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeafRange {
    /// The first leaf.
    pub first: u32,
    /// The leaf after the last.
    pub end: u32,
}

/// A prefix of the token space: the leaves whose numbers begin with `bits`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "(u8, u32)", try_from = "(u8, u32)")]
pub struct TokenPrefix {
    /// Number of fixed bits, at most those of [`MerkleDepth::MAX`].
    pub depth: u8,
    /// Value of the fixed bits.
    pub bits: u32,
}

impl From<TokenPrefix> for (u8, u32) {
    fn from(prefix: TokenPrefix) -> Self {
        (prefix.depth, prefix.bits)
    }
}

impl TryFrom<(u8, u32)> for TokenPrefix {
    type Error = &'static str;

    fn try_from((depth, bits): (u8, u32)) -> Result<Self, Self::Error> {
        Self::new(depth, bits).ok_or("there is no such prefix")
    }
}

impl TokenPrefix {
    /// The whole token space.
    pub const ROOT: Self = Self { depth: 0, bits: 0 };

    /// A prefix of `depth` bits. None if `depth` is above [`MerkleDepth::MAX`] or `bits` does not fit.
    #[must_use]
    pub const fn new(depth: u8, bits: u32) -> Option<Self> {
        if depth <= MerkleDepth::MAX.0 && (bits as u64) < 1 << depth {
            Some(Self { depth, bits })
        } else {
            None
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct LeafBlock {
    hash: u64,
    /// One bit for each leaf in this block: set if the leaf's hash is not zero.
    nonzero_bitmap: [u64; LEAVES_PER_BLOCK as usize / 64],
    leaves: [u64; LEAVES_PER_BLOCK as usize],
}

impl LeafBlock {
    const EMPTY: Self = Self {
        hash: 0,
        nonzero_bitmap: [0; LEAVES_PER_BLOCK as usize / 64],
        leaves: [0; LEAVES_PER_BLOCK as usize],
    };

    fn set_leaf_hash(&mut self, offset: usize, hash: u64) {
        let old = std::mem::replace(&mut self.leaves[offset], hash);
        self.hash = self.hash.wrapping_sub(old).wrapping_add(hash);
        let bit = 1 << (offset % 64);
        if hash == 0 {
            self.nonzero_bitmap[offset / 64] &= !bit;
        } else {
            self.nonzero_bitmap[offset / 64] |= bit;
        }
    }

    fn is_empty(&self) -> bool {
        self.nonzero_bitmap.iter().all(|bits| *bits == 0)
    }

    /// Returns this block's leaves whose hash is not zero, in ascending order.
    fn nonzero_leaves(&self) -> impl Iterator<Item = (u32, u64)> + '_ {
        let words = (0_u32..).step_by(64).zip(self.nonzero_bitmap);
        let used = words.flat_map(|(first, mut bits)| {
            std::iter::from_fn(move || {
                let next = bits.trailing_zeros();
                bits &= bits.wrapping_sub(1);
                (next < 64).then_some(first + next)
            })
        });
        used.map(|offset| (offset, self.leaves[offset as usize]))
    }
}

/// A sparse Merkle tree over the token space, in which each hash is the sum of the record hashes below it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MerkleTrie {
    /// The blocks by their first leaf.
    blocks: BTreeMap<u32, Box<LeafBlock>>,
}

/// Returns the first leaf of a leaf's block, and the leaf's index in the block.
const fn block_and_offset_of_leaf(leaf: u32) -> (u32, usize) {
    let offset = leaf % LEAVES_PER_BLOCK;
    (leaf - offset, offset as usize)
}

impl MerkleTrie {
    /// Adds `delta` to the hash of a leaf: the new hash of a record minus its old one.
    pub fn add_to_leaf_hash(&mut self, leaf: u32, delta: u64) {
        self.update_leaf_hash(leaf, |hash| hash.wrapping_add(delta));
    }

    /// Sets one leaf's hash.
    pub fn set_leaf_hash(&mut self, leaf: u32, hash: u64) {
        self.update_leaf_hash(leaf, |_| hash);
    }

    fn update_leaf_hash(&mut self, leaf: u32, update: impl FnOnce(u64) -> u64) {
        let (at, offset) = block_and_offset_of_leaf(leaf);
        let block = self.blocks.entry(at).or_insert_with(|| Box::new(LeafBlock::EMPTY));
        block.set_leaf_hash(offset, update(block.leaves[offset]));
        if block.is_empty() {
            self.blocks.remove(&at);
        }
    }

    /// Returns the Merkle hash of one leaf.
    #[must_use]
    pub fn leaf_hash(&self, leaf: u32) -> u64 {
        let (at, offset) = block_and_offset_of_leaf(leaf);
        self.blocks.get(&at).map_or(0, |block| block.leaves[offset])
    }

    /// Returns the Merkle hash of a range of leaves.
    #[must_use]
    pub fn range_hash(&self, span: LeafRange) -> u64 {
        let parts = self.blocks_in_leaf_range(span).map(|(at, block)| {
            let first = span.first.saturating_sub(*at) as usize;
            let end = (span.end - at).min(LEAVES_PER_BLOCK) as usize;
            if end - first == block.leaves.len() {
                return block.hash;
            }
            block.leaves[first..end].iter().copied().fold(0, u64::wrapping_add)
        });
        parts.fold(0, u64::wrapping_add)
    }

    fn blocks_in_leaf_range(&self, span: LeafRange) -> impl Iterator<Item = (&u32, &LeafBlock)> {
        let blocks = self.blocks.range(block_and_offset_of_leaf(span.first).0..span.end);
        blocks.map(|(at, block)| (at, &**block))
    }

    /// Returns the Merkle hash of the leaves that lie both in `all` and in one of
    /// `spans`. The spans must be in ascending order.
    #[must_use]
    pub fn hash_of_intersection(&self, all: LeafRange, spans: &[LeafRange]) -> u64 {
        let from = spans.partition_point(|span| span.end <= all.first);
        let below = spans[from..].iter().take_while(|span| span.first < all.end);
        below.fold(0_u64, |sum, span| {
            let part = LeafRange { first: span.first.max(all.first), end: span.end.min(all.end) };
            sum.wrapping_add(self.range_hash(part))
        })
    }

    /// Returns the leaves in `span` whose hash is not zero, in ascending order.
    pub fn nonzero_leaves(&self, span: LeafRange) -> impl Iterator<Item = (u32, u64)> + '_ {
        let leaves = self.blocks_in_leaf_range(span).flat_map(|(at, block)| {
            let used = block.nonzero_leaves();
            used.map(move |(offset, hash)| (at + offset, hash))
        });
        leaves.filter(move |(leaf, _)| span.first <= *leaf && *leaf < span.end)
    }

    /// Memory used, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.blocks.len() * (size_of::<(u32, Box<LeafBlock>)>() + size_of::<LeafBlock>())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::limits::Limits;

    const DEPTH: MerkleDepth = MerkleDepth::MIN;
    const ALL: LeafRange = DEPTH.all_leaves();

    /// Generates a (token, record hash) pair. Tokens often fall into the same leaf or block of leaves.
    fn record() -> impl Strategy<Value = (u64, u64)> {
        let token = (0_u64..64, 0_u64..8).prop_map(|(high, low)| high << 58 | low << 44 | low);
        (token, 1..u64::MAX)
    }

    fn naive_hash(records: &BTreeMap<u64, u64>, span: LeafRange) -> u64 {
        let inside = records
            .iter()
            .filter(|(token, _)| (span.first..span.end).contains(&DEPTH.leaf_of_token(**token)));
        inside.fold(0, |sum: u64, (_, hash)| sum.wrapping_add(*hash))
    }

    fn build_trie(records: &BTreeMap<u64, u64>) -> MerkleTrie {
        let mut trie = MerkleTrie::default();
        for (token, hash) in records {
            trie.add_to_leaf_hash(DEPTH.leaf_of_token(*token), *hash);
        }
        trie
    }

    proptest! {
        #[test]
        fn incremental_updates_match_rebuilt_trie(
            writes in prop::collection::vec((record(), any::<bool>()), 0..60),
            depth in 0_u8..=20,
        ) {
            let mut records = BTreeMap::new();
            let mut trie = MerkleTrie::default();
            for ((token, hash), removes) in writes {
                let new = if removes { 0 } else { hash };
                let old = if removes { records.remove(&token) } else { records.insert(token, new) };
                trie.add_to_leaf_hash(DEPTH.leaf_of_token(token), new.wrapping_sub(old.unwrap_or(0)));
            }
            prop_assert_eq!(&trie, &build_trie(&records));
            let last = (1_u32 << depth) - 1;
            for bits in [0, last / 2, last] {
                let prefix = TokenPrefix::new(depth, bits).unwrap();
                prop_assert_eq!(
                    trie.range_hash(DEPTH.leaves_under_prefix(prefix)),
                    naive_hash(&records, DEPTH.leaves_under_prefix(prefix))
                );
                let children = DEPTH.child_prefixes(prefix)
                    .map(|child| trie.range_hash(DEPTH.leaves_under_prefix(child)));
                if !DEPTH.is_leaf(prefix) && depth % 4 == 0 {
                    let sum = children.fold(0, u64::wrapping_add);
                    prop_assert_eq!(sum, trie.range_hash(DEPTH.leaves_under_prefix(prefix)));
                }
            }
        }

        #[test]
        fn root_hash_depends_on_records_but_not_their_order(
            first in prop::collection::btree_map(record().prop_map(|r| r.0), 1..u64::MAX, 0..20),
            second in prop::collection::btree_map(record().prop_map(|r| r.0), 1..u64::MAX, 0..20),
        ) {
            let backwards = first.iter().rev().fold(MerkleTrie::default(), |mut trie, (token, hash)| {
                trie.add_to_leaf_hash(DEPTH.leaf_of_token(*token), *hash);
                trie
            });
            prop_assert_eq!(&backwards, &build_trie(&first));
            let same = build_trie(&first).range_hash(ALL) == build_trie(&second).range_hash(ALL);
            prop_assert_eq!(same, first == second);
        }

        #[test]
        fn partition_hashes_add_up_to_root_hash(
            records in prop::collection::btree_map(record().prop_map(|r| r.0), 1..u64::MAX, 0..40),
            bits in 3_u32..=16,
        ) {
            let trie = build_trie(&records);
            let width = u32::from(DEPTH.bits()) - bits;
            let spans: Vec<LeafRange> = (0..1_u32 << bits)
                .map(|p| LeafRange { first: p << width, end: (p + 1) << width })
                .collect();
            prop_assert_eq!(trie.hash_of_intersection(ALL, &spans), trie.range_hash(ALL));
            let half: Vec<LeafRange> = spans.iter().step_by(2).copied().collect();
            let expected = half.iter().fold(0, |sum: u64, span| {
                sum.wrapping_add(naive_hash(&records, *span))
            });
            prop_assert_eq!(trie.hash_of_intersection(ALL, &half), expected);
            let parts = DEPTH.child_prefixes(TokenPrefix::ROOT)
                .map(|child| trie.hash_of_intersection(DEPTH.leaves_under_prefix(child), &half));
            prop_assert_eq!(parts.fold(0, u64::wrapping_add), expected);
        }
    }

    fn members(site: &str, count: u32, weight: u32) -> Vec<Member> {
        let member = Member::new("n", "127.0.0.1:1", "z", weight).unwrap();
        vec![member.with_site(site).unwrap(); count as usize]
    }

    fn depth_of(members: &[Member]) -> MerkleDepth {
        MerkleDepth::for_cluster_size(members, Limits::default().tree_depth_thresholds)
    }

    #[test]
    fn leaves_per_node_stay_bounded_at_any_cluster_size() {
        for nodes in 3..=1_024 {
            let owned = 3 * depth_of(&members("a", nodes, 2)).leaf_count() / nodes;
            assert!((1 << 16..=1 << 20).contains(&owned), "{nodes}: {owned}");
        }
    }

    #[test]
    fn tree_depth_follows_node_with_largest_share() {
        for few in [members("b", 3, 1), members("a", 1, 100)] {
            assert_eq!(depth_of(&[members("a", 800, 1), few].concat()), MerkleDepth::MIN);
        }
    }

    #[test]
    fn prefix_deeper_than_tree_is_empty() {
        let prefix = TokenPrefix::new(24, 7).unwrap();
        assert_eq!(
            build_trie(&[(0, 1)].into())
                .hash_of_intersection(DEPTH.leaves_under_prefix(prefix), &[ALL]),
            0
        );
        assert_eq!(DEPTH.child_prefixes(prefix).len(), 0);
    }

    #[test]
    fn trie_uses_under_nine_bytes_per_key() {
        let mut trie = MerkleTrie::default();
        for (thousand, tokens) in [(1, 0..1_000), (1_000, 1_000..1_000_000_u64)] {
            for n in tokens {
                let token = n.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                trie.add_to_leaf_hash(DEPTH.leaf_of_token(token ^ (token >> 29)), n + 1);
            }
            eprintln!("{thousand} thousand keys: {} KiB", trie.memory_bytes() >> 10);
        }
        assert!(trie.memory_bytes() < 9_000_000);
    }

    #[test]
    fn trie_frees_empty_blocks() {
        let mut trie = MerkleTrie::default();
        let empty = trie.memory_bytes();
        trie.add_to_leaf_hash(7, 5);
        assert!(empty < trie.memory_bytes());
        trie.add_to_leaf_hash(7, 0_u64.wrapping_sub(5));
        assert_eq!(trie.memory_bytes(), empty);
        assert_eq!(trie, MerkleTrie::default());
    }
}
