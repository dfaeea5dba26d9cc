//! The format of stored Merkle trees: an entry for each leaf, and a *seal*.
//!
//! ```text
//! leaf u32 -> (placement id, hash u64), sorted    the leaf has no entry if it has no records
//! leaf u32 -> nothing                             the hashes are unknown: read the records
//! 0 u8     -> version 2 | check u64 | buckets: (id u64), ascending
//! 255 u8 | store key -> hash u64 | name           a section of a collection, after the item with this name
//! 255 u8 | store key -> nothing                   its hash is unknown
//! ```
//!
//! The seal declares that the entries match the records. Without a seal, the entries are ignored. The
//! seal names all buckets whose records the hashes include.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_ring::Placement;

use super::{MERKLE_VALID_MARKER_KEY, RecordKey, Table, Write};

const VERSION: u8 = 2;
const LEAF_HASH_BYTES: usize = 9;
/// The key prefix of the rows that store the hashes of collection sections. They sort after all leaves.
pub const COLLECTION_SECTION_PREFIX: &[u8] = &[u8::MAX];

/// A decoded entry of the `Trees` table, which stores the leaves of the Merkle trees.
#[derive(Debug, PartialEq, Eq)]
pub enum TreeRow {
    /// Declares the stored Merkle leaves valid. Contains a hash that identifies the process which wrote
    /// this entry, and the id and placement of each bucket whose records the leaves include.
    Seal(u64, Vec<(u64, Placement)>),
    /// A Merkle leaf's number, and its hash in each tree; there is one tree per replica count
    /// (placement). The list is empty if the hashes are unknown.
    Leaf(u32, Vec<(Placement, u64)>),
}

/// Returns the write that stores a Merkle leaf's hashes, one for each replica count (placement). `None`
/// marks the hashes as unknown.
pub fn put_leaf_hashes(leaf: u32, hashes: Option<impl Iterator<Item = (Placement, u64)>>) -> Write {
    let table = Table::Trees;
    let key = Bytes::copy_from_slice(&leaf.to_be_bytes());
    let is_known = hashes.is_some();
    let mut value = Vec::with_capacity(LEAF_HASH_BYTES);
    for (placement, hash) in hashes.into_iter().flatten().filter(|(_, hash)| *hash != 0) {
        value.push(placement.id());
        value.extend_from_slice(&hash.to_le_bytes());
    }
    if is_known && value.is_empty() {
        return Write::Delete { table, key };
    }
    Write::Put { table, key, value: value.into() }
}

/// Returns the write that stores the *seal*: the entry which declares that every stored Merkle leaf is
/// either correct or marked as unknown.
pub fn mark_trees_valid(check: u64, buckets: impl Iterator<Item = (u64, Placement)>) -> Write {
    let mut value = BytesMut::new();
    value.put_u8(VERSION);
    value.put_u64_le(check);
    for (id, placement) in buckets {
        value.put_u64_le(id);
        value.put_u8(placement.id());
    }
    Write::Put {
        table: Table::Trees,
        key: Bytes::from_static(MERKLE_VALID_MARKER_KEY),
        value: value.freeze(),
    }
}

/// Returns the write that invalidates the stored Merkle trees, so that the next start rebuilds them from
/// the records. Every batch that changes records without their leaves must include this write.
pub fn invalidate_trees() -> Write {
    Write::Delete { table: Table::Trees, key: Bytes::from_static(MERKLE_VALID_MARKER_KEY) }
}

/// Decodes an entry of the `Trees` table. None if it is a seal of another format version, or malformed.
pub fn parse_tree_row(key: &[u8], mut value: &[u8]) -> Option<TreeRow> {
    if key == MERKLE_VALID_MARKER_KEY {
        let is_ours =
            !value.is_empty() && value.len().is_multiple_of(9) && value.get_u8() == VERSION;
        return is_ours.then(|| {
            let check = value.get_u64_le();
            let bucket =
                |&[hash @ .., id]: &[u8; 9]| (u64::from_le_bytes(hash), Placement::from_id(id));
            TreeRow::Seal(check, value.as_chunks::<9>().0.iter().map(bucket).collect())
        });
    }
    let leaf = u32::from_be_bytes(key.try_into().ok()?);
    let hashes = value.chunks(LEAF_HASH_BYTES).map(|mut bytes| {
        let is_whole = bytes.len() == LEAF_HASH_BYTES;
        is_whole.then(|| (Placement::from_id(bytes.get_u8()), bytes.get_u64_le()))
    });
    // If the entry is corrupt, treat the leaf's hashes as unknown.
    let hashes = hashes.collect::<Option<_>>().unwrap_or_default();
    Some(TreeRow::Leaf(leaf, hashes))
}

fn collection_section_key(end: &RecordKey) -> Bytes {
    [COLLECTION_SECTION_PREFIX, &end.store_key()[..]].concat().into()
}

/// Returns the write that stores the collection section ending at `end`, with its start and hash if `known`.
pub fn put_collection_section(end: &RecordKey, known: Option<(&RecordKey, u64)>) -> Write {
    let value = known.map(|(start, hash)| [&hash.to_le_bytes()[..], &start.key[..]].concat());
    Write::Put {
        table: Table::Trees,
        key: collection_section_key(end),
        value: value.unwrap_or_default().into(),
    }
}

/// Returns the write that removes the stored entry of the section that ends at `end`.
pub fn delete_collection_section(end: &RecordKey) -> Write {
    Write::Delete { table: Table::Trees, key: collection_section_key(end) }
}

/// Reverses [`put_collection_section`]. The section's start is returned as key bytes only, without token and
/// bucket.
pub fn parse_collection_section(
    key: &Bytes,
    value: &Bytes,
) -> Option<(RecordKey, Option<(Bytes, u64)>)> {
    let end =
        RecordKey::parse_store_key(&key.slice_ref(key.strip_prefix(COLLECTION_SECTION_PREFIX)?))?;
    let known = value.split_first_chunk();
    Some((end, known.map(|(hash, start)| (value.slice_ref(start), u64::from_le_bytes(*hash)))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(write: Write) -> (Bytes, Bytes) {
        let Write::Put { key, value, .. } = write else { unreachable!("expected a put") };
        (key, value)
    }

    #[test]
    fn merkle_rows_match_golden_bytes() {
        let by_placement = [(Placement::new(2), 5), (Placement::new(3), 0x0102)];
        let (key, value) = stored(put_leaf_hashes(0x1_0203, Some(by_placement.into_iter())));
        assert_eq!(key[..], [0, 1, 2, 3]);
        let hashes = [2, 5, 0, 0, 0, 0, 0, 0, 0, 3, 2, 1, 0, 0, 0, 0, 0, 0];
        assert_eq!(value[..], hashes);
        let item = TreeRow::Leaf(0x1_0203, by_placement.to_vec());
        assert_eq!(parse_tree_row(&key, &value), Some(item));
        let (key, value) = stored(mark_trees_valid(7, [(9, Placement::new(3))].into_iter()));
        assert_eq!(key[..], [0]);
        assert_eq!(value[..], [2, 7, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 3]);
        assert_eq!(
            parse_tree_row(&key, &value),
            Some(TreeRow::Seal(7, vec![(9, Placement::new(3))]))
        );
    }

    #[test]
    fn section_row_matches_golden_bytes() {
        let [start, end] =
            ["a", "b"].map(|name| RecordKey::new(1, crate::storage::BucketId(2), name.into()));
        let (key, value) = stored(put_collection_section(&end, Some((&start, 3))));
        assert_eq!(key[..], [255, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, b'b']);
        assert_eq!(value[..], [3, 0, 0, 0, 0, 0, 0, 0, b'a']);
        assert_eq!(parse_collection_section(&key, &value), Some((end, Some((start.key, 3)))));
    }

    #[test]
    fn corrupt_merkle_leaf_has_no_hashes_and_row_of_newer_format_is_ignored() {
        assert_eq!(parse_tree_row(&[0, 0, 0, 1], &[1; 10]), Some(TreeRow::Leaf(1, vec![])));
        assert_eq!(parse_tree_row(&[0, 0, 0, 1], &[]), Some(TreeRow::Leaf(1, vec![])));
        assert_eq!(parse_tree_row(&[0], &[3, 7, 0, 0, 0, 0, 0, 0, 0]), None);
        assert_eq!(parse_tree_row(&[0], &[]), None);
        assert_eq!(parse_tree_row(&[1, 2], &[]), None);
    }
}
