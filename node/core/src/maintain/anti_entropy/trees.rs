//! Bundles the local Merkle trees and the token ranges shared with peers, for use in comparisons.

use super::layout::Layout;
use crate::maintain::anti_entropy::merkle::{forest::Forest, sections::Sections};

/// This node's Merkle trees, and the ranges that it shares with each peer.
pub(crate) struct Trees<'a> {
    pub(crate) forest: &'a mut Forest,
    pub(crate) sections: &'a Sections,
    pub(crate) layout: &'a Layout,
}
