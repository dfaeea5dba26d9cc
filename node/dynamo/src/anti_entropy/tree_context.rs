//! Bundles the local Merkle trees and the token ranges shared with peers, for use in comparisons.

use super::shared_ranges::SharedRanges;
use crate::anti_entropy::merkle::{
    collection_section_hashes::SectionHashIndex, forest::MerkleForest,
};

/// This node's Merkle trees, and the ranges that it shares with each peer.
pub(crate) struct TreesAndSharedRanges<'a> {
    pub(crate) forest: &'a mut MerkleForest,
    pub(crate) sections: &'a SectionHashIndex,
    pub(crate) shared_ranges: &'a SharedRanges,
}
