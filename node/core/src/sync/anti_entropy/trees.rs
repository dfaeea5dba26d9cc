//! The Merkle trees and shared ranges that anti-entropy lends to its comparisons and to its answers.

use super::layout::Layout;
use crate::sync::merkle::forest::Forest;

/// This node's Merkle trees, and the ranges that it shares with each peer.
pub(crate) struct Trees<'a> {
    pub(crate) forest: &'a mut Forest,
    pub(crate) layout: &'a Layout,
}
