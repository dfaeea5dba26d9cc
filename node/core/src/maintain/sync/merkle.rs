//! Merkle trees of the stored records: one hash trie for each placement in use.
//!
//! Records of buckets with different placements need separate tries, since two nodes that share a partition
//! for n = 3 may not share it for n = 2.

pub(crate) mod forest;
pub(crate) mod leaf_set;
pub(crate) mod leaves;
pub(crate) mod sections;
