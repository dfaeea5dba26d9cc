//! Merkle trees over the stored records, with one tree (a hash trie over tokens) for each placement in
//! use.
//!
//! Placements need separate trees because they have different replica sets. Two nodes that share a
//! partition at replication factor 3 do not necessarily share it at replication factor 2.

pub(crate) mod collection_section_hashes;
pub(crate) mod forest;
pub(crate) mod leaf_scan;
pub(crate) mod leaf_set;
